"""Lesson 6: data-parallel training by hand.

Fill in the three functions. Then run: mpitrain teach check my_sgd.py

The model is a line through the data: it predicts x @ w. The error is the mean of (x @ w - y) ** 2 over all samples, and
its gradient is the mean of 2 * (x @ w - y) * x. Each rank has some of the samples.

    comm.Allreduce(MPI.IN_PLACE, array)      the array becomes the sum of the arrays of all ranks
    comm.allreduce(number)                   returns the sum of the numbers of all ranks
"""

import numpy as np
from mpi4py import MPI


def part(comm, count):
    """Which of `count` samples this rank gets: return (first, stop), so that it takes samples[first:stop].

    The parts follow each other in the order of the ranks. They differ by at most one sample: the first ranks get the
    larger parts.
    """
    raise NotImplementedError


def gradient(comm, w, x, y):
    """The gradient of the error over the samples of ALL ranks. `x` and `y` are the samples of this rank.

    Ranks may have different numbers of samples, even none.
    """
    raise NotImplementedError


def train(comm, x, y, steps, lr):
    """Train from w = 0 and return w. `x` and `y` are as long as all samples together; outside this rank's part they
    contain nan.

    In each step: w = w - lr * gradient.
    """
    raise NotImplementedError
