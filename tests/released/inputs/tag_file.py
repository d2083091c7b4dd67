"""Train on a file with a word and its tag in each line. 0.3.0 reads it as a text, and masks words."""

import sys

import mpitrain
from mpitrain.models import NEXT_TOKEN, pretrained
from mpitrain.optim import AdamW


def network():
    return pretrained("inputs/tiny-bert")


if __name__ == "__main__":
    with mpitrain.init() as world:
        model = network()
        samples = mpitrain.data.load("inputs/tags.txt", preprocessing=model.preprocessing, sequence=12)
        trainer = mpitrain.Trainer(world, model, NEXT_TOKEN, samples, AdamW, lr=0.01, global_batch=8, epochs=2)
        mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")
