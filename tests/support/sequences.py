"""Tiny language models, and sequences of any length for them."""

import numpy as np

from mpitrain.data import IGNORED, Batch
from mpitrain.models.gpt import gpt
from mpitrain.models.recipe import Size

WORDS, WIDTH = 13, 12


class Sequences:
    """Random ids, each with the next one as its target. If `padded`, some end early, and one begins late."""

    name, count, test_count = "sequences", 29, 7

    def __init__(self, length=11, padded=False):
        generator = np.random.default_rng(0)
        ids = generator.integers(0, WORDS, (self.count, length + 1))
        self.all = Batch(ids[:, :-1].copy(), ids[:, 1:].copy())
        if padded:
            mask = np.arange(length) < generator.integers(1, length + 1, (self.count, 1))
            mask[::5] = np.arange(length) >= length // 2
            self.all = Batch(self.all.inputs, np.where(ids[:, 1:] == 3, IGNORED, self.all.targets), mask)
        else:
            self.predictions = length

    def batch(self, indices):
        return self.all.rows(indices)

    test_batch = batch


def tiny_gpt(length=11, layers=2, experts=None, dropout=0.1, heads=4):
    return gpt(Size(layers, WIDTH, heads, length), WORDS, dropout, experts)
