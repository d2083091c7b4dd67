"""Lesson 6: data-parallel training by hand.

Fill in the first three functions; the last two are extra. Then run: mpitrain teach check my_sgd.py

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


# Extra: buckets and overlap. These two functions have 5 points of their own.


def bucket_sum(comm, gradients):
    """`gradients` is a list of arrays of different shapes. Return a list with the sum of each over all ranks.

    Make only ONE call of MPI: Allreduce, which sends fewer bytes than allreduce.
    """
    raise NotImplementedError


def overlapped(comm, backward, each):
    """`for gradient in backward:` gives a vector for each layer. Each takes some time to compute.

    A bucket holds `each` of these gradients; the last bucket may hold fewer. Start to sum a bucket over all ranks as
    soon as it is full, and let the backward go on. Return all sums in one long vector, in the order of the gradients.

        request = comm.Iallreduce(MPI.IN_PLACE, array)      starts the sum, and returns at once
        request.Wait()                                      after this, the array has the sum
    """
    raise NotImplementedError
