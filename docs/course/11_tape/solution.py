"""Lesson 11: a model solution."""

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


def gathered(comm, part):
    """The rows of all ranks."""
    whole = np.empty((len(part) * comm.size, part.shape[1]))
    comm.Allgather(part, whole)
    return whole


def own_sum(comm, whole):
    """This rank's rows of the sum over all ranks."""
    part = np.empty((len(whole) // comm.size, whole.shape[1]))
    comm.Reduce_scatter_block(whole, part)
    return part


def all_gather(comm, tape, x):
    """All ranks use x, so its gradient is the sum of theirs."""
    y = Value(gathered(comm, x.array))

    def backward():
        x.gradient += own_sum(comm, y.gradient)

    tape.append(backward)
    return y


def reduce_scatter(comm, tape, x):
    """Each row of x is a term of one sum, and gets the gradient of that sum."""
    y = Value(own_sum(comm, x.array))

    def backward():
        x.gradient += gathered(comm, y.gradient)

    tape.append(backward)
    return y


def two_layers(comm, tape, x, w, v):
    """Nothing is sent between the layers, neither forward nor backward."""
    whole = all_gather(comm, tape, x)
    hidden = relu(tape, matmul(tape, whole, w))
    return reduce_scatter(comm, tape, matmul(tape, hidden, v))
