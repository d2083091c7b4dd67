"""Lesson 11: gradients of collectives.

Fill in the last three functions. Then run: mpitrain teach check my_tape.py

An operation takes Values and returns a Value. It also puts its backward on the tape, which is a list. The check sets
the gradient of your result, and calls the tape's functions from the last to the first. The gradients of your inputs
begin at 1, not at 0: other operations have added to them before.

Both calls write into their second array, which you make with np.empty. The check counts their bytes.

    comm.Allgather(part, whole)                 whole becomes the parts of all ranks, one below the other
    comm.Reduce_scatter_block(whole, part)      part becomes this rank's rows of the sum of all ranks' wholes
"""

import numpy as np


class Value:
    """Given: an array, and the gradient of the error for that array."""

    def __init__(self, array):
        self.array = array
        self.gradient = np.zeros_like(array)


def matmul(tape, x, w):
    """Given: x @ w."""
    y = Value(x.array @ w.array)

    def backward():
        x.gradient += y.gradient @ w.array.T
        w.gradient += x.array.T @ y.gradient

    tape.append(backward)
    return y


def relu(tape, x):
    """Given: negative numbers become 0."""
    y = Value(np.maximum(0, x.array))

    def backward():
        x.gradient += y.gradient * (x.array > 0)

    tape.append(backward)
    return y


def all_gather(comm, tape, x):
    """x has this rank's rows. Return a Value with the rows of all ranks, and put the backward on the tape."""
    raise NotImplementedError


def reduce_scatter(comm, tape, x):
    """x has all rows. Return a Value with this rank's rows of the sum of all ranks' x.

    Put the backward on the tape here, too. The number of rows can be divided by comm.size.
    """
    raise NotImplementedError


def two_layers(comm, tape, x, w, v):
    """Return this rank's rows of relu(X @ W) @ V. Use only the four operations above: the tape does the backward.

    x has this rank's rows of X. w has its columns of W, and v its rows of V.
    """
    raise NotImplementedError
