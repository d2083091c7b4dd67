"""Fine-tune a published model with LoRA on chats by `fit`, in the folder that the first argument names."""

import sys

import mpitrain
from mpitrain.models import NEXT_TOKEN, pretrained
from mpitrain.optim import AdamW

with mpitrain.init() as world:
    model = pretrained("inputs/tiny-llama", lora=2)
    samples = mpitrain.data.load("inputs/chats.jsonl", preprocessing=model.preprocessing)
    trainer = mpitrain.Trainer(world, model, NEXT_TOKEN, samples, AdamW, lr=0.01, global_batch=8, epochs=3)
    mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")
