"""Lesson 9: a model solution."""

import numpy as np


def forward(w, x):
    """Given: the output of one layer."""
    return np.tanh(x @ w)


def backward(w, x, dy):
    """Given: from the gradient dy of a layer's output, return the gradients of its weights w and of its input x."""
    dz = dy * (1 - forward(w, x) ** 2)
    return x.T @ dz, dz @ w.T


def own_sum(comm, whole):
    """This rank's part of the sum over all ranks."""
    part = np.empty((len(whole) // comm.size, *whole.shape[1:]))
    comm.Reduce_scatter_block(whole, part)
    return part


def gathered(comm, part):
    """The parts of all ranks, one after the other."""
    whole = np.empty((len(part) * comm.size, *part.shape[1:]))
    comm.Allgather(part, whole)
    return whole


def sharded_step(comm, w, g, m, lr):
    """The two halves of an allreduce, with the step between them."""
    m = 0.9 * m + own_sum(comm, g)
    mine = np.split(w, comm.size)[comm.rank] - lr * m
    return gathered(comm, mine), m


def sharded_gradients(comm, weights, x, y):
    """Each gradient is summed at once, and only its part is kept."""
    inputs = []
    for w in weights:
        inputs.append(x)
        x = forward(w, x)
    dy, found = x - y, []
    for layer in reversed(range(len(weights))):
        dw, dy = backward(weights[layer], inputs[layer], dy)
        found.append(own_sum(comm, dw))
    return found[::-1]


def fully_sharded(comm, parts, x, y):
    """Each layer is gathered twice: for its forward, and for its backward."""
    inputs = []
    for part in parts:
        inputs.append(x)
        x = forward(gathered(comm, part), x)
    dy, found = x - y, []
    for layer in reversed(range(len(parts))):
        dw, dy = backward(gathered(comm, parts[layer]), inputs[layer], dy)
        found.append(own_sum(comm, dw))
    return found[::-1]
