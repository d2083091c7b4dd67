"""Padded sequences with ignored targets, and a small transformer that sees in both directions."""

import numpy as np

from mpitrain.data import IGNORED, from_dataset
from mpitrain.models import CLASSES, Metric
from mpitrain.nn import Attention, Embedding, LayerNorm, LearnedPositions, Linear, Residual, Sequential, initialise

LENGTH, WORDS = 7, 11


def sentences(count, seed):
    """Return pairs of ids and a label for each, of 1 to LENGTH positions. A third of the labels are ignored."""
    generator, found = np.random.default_rng(seed), []
    for length in generator.integers(1, LENGTH + 1, count):
        ids = generator.integers(0, WORDS, length)
        found.append((ids, np.where(generator.random(length) < 1 / 3, IGNORED, np.roll(ids, 1) % 3)))
    return found


TRAIN, HELD_OUT = sentences(29, 0), sentences(13, 1)


def samples(length=LENGTH):
    return from_dataset(TRAIN, HELD_OUT, length=length, name="sentences")


def block():
    mlp = Sequential(norm=LayerNorm(8), up=Linear(8, 12, activation="gelu"), down=Linear(12, 8))
    return Sequential(attention=Residual(Attention(8, 4, bias=False)), mlp=Residual(mlp))


def tagger():
    embed, positions = Embedding(WORDS, 8, initialise.normal(1)), LearnedPositions(2 * LENGTH, 8)
    encoder = Sequential(embed=embed, positions=positions, block=block())
    return Sequential(encoder=encoder, first=block(), second=block(), norm=LayerNorm(8), head=Linear(8, 3))


def counts(logits, labels):
    predicted = logits.argmax(axis=1)
    return [np.sum((predicted == 1) & (labels == 1)), np.sum(predicted == 1) + np.sum(labels == 1)]


F1 = Metric("f1", counts, lambda total: 2 * total[0] / total[1], higher_is_better=True)
TASK = CLASSES.with_metrics(F1)
