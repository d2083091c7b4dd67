"""Lesson 7: networks that are too large for one rank.

Fill in the three functions. Then run: mpitrain teach check my_parallel.py

A layer computes x @ w. The matrix w is cut into parts, and each rank has one of them.

    comm.Allreduce(MPI.IN_PLACE, array)      the array becomes the sum of the arrays of all ranks
    comm.allgather(array)                    returns the arrays of all ranks, in a list
"""

import numpy as np
from mpi4py import MPI


def by_columns(comm, x, w):
    """Each rank has all of x, and some columns of w: the first ones are at rank 0, the next ones at rank 1, ...

    Return x @ (the whole w) on all ranks.
    """
    raise NotImplementedError


def by_rows(comm, x, w):
    """Each rank has some columns of x, and the same rows of w. Return (the whole x) @ (the whole w) on all ranks."""
    raise NotImplementedError


def my_pipeline(stage, stages, microbatches):
    """The layers are cut into stages, one for each rank. Yield what this stage does, in order.

        yield "F3"      forward of microbatch 3; the previous stage must have finished its F3
        yield "B3"      backward of microbatch 3; the next stage must have finished its B3

    A backward takes twice as long as a forward. All stages together are to be as fast as possible. And a stage keeps a
    microbatch from its forward until its backward: it may never keep more of them than there are stages.
    """
    raise NotImplementedError
    yield "F0"
