"""Fine-tune a GPT-2 with LoRA and its own dropout on a text by `fit`, in the folder that the first argument names."""

import sys

import mpitrain
from mpitrain.models import NEXT_TOKEN, pretrained
from mpitrain.optim import AdamW

with mpitrain.init() as world:
    model = pretrained("inputs/tiny-gpt2", lora=2)
    samples = mpitrain.data.load("inputs/letters.txt", preprocessing=model.preprocessing, sequence=12)
    trainer = mpitrain.Trainer(world, model, NEXT_TOKEN, samples, AdamW, lr=0.01, global_batch=8, epochs=1)
    mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")
