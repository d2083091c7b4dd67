"""Train on tags whose first column numbers the sentences. 0.4.0 takes these numbers for the words."""

import sys

import mpitrain
from mpitrain.models import pretrained
from mpitrain.optim import AdamW


def network():
    return pretrained("inputs/tiny-bert", task="tags", classes=["O", "B-DISH"])


if __name__ == "__main__":
    with mpitrain.init() as world:
        model = network()
        samples = mpitrain.data.load("inputs/numbered.conll", preprocessing=model.preprocessing)
        trainer = mpitrain.Trainer(world, model, model.task, samples, AdamW, lr=0.01, global_batch=8, epochs=2)
        mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")
