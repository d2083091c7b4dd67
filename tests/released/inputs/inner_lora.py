"""Train a network that has a model with LoRA as a layer. Up to 0.4.0, all of its weights learn."""

import sys

import mpitrain
from mpitrain.models import NEXT_TOKEN, pretrained
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import AdamW


def network():
    return Sequential(inner=pretrained("inputs/tiny-llama", lora=2), last=Linear(53, 53))


if __name__ == "__main__":
    with mpitrain.init() as world:
        model = network()
        samples = mpitrain.data.load(
            "inputs/letters.txt", preprocessing=model.layers["inner"].preprocessing, sequence=12
        )
        trainer = mpitrain.Trainer(world, model, NEXT_TOKEN, samples, AdamW, lr=0.01, global_batch=8, epochs=2)
        mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")
