"""Lesson 9: sharding.

Fill in the last three functions. Then run: mpitrain teach check my_sharding.py

Each rank owns one part of an array: np.split(array, comm.size)[comm.rank]. The part of a matrix is some of its rows.
All lengths can be divided by comm.size. Both calls write into their second array, which you make with np.empty:

    comm.Reduce_scatter_block(whole, part)      part becomes this rank's part of the sum of all ranks' wholes
    comm.Allgather(part, whole)                 whole becomes the parts of all ranks, one after the other

The error is a sum over the samples of all ranks, so its gradient is a sum, too: nothing is divided. The check also
counts the bytes that a rank sends, and those that its variables keep.
"""

import numpy as np


def forward(w, x):
    """Given: the output of one layer."""
    return np.tanh(x @ w)


def backward(w, x, dy):
    """Given: from the gradient dy of a layer's output, return the gradients of its weights w and of its input x."""
    dz = dy * (1 - forward(w, x) ** 2)
    return x.T @ dz, dz @ w.T


def gradients(weights, x, y):
    """Given: the gradient of each layer, on one rank. Copy this as a start for your second function."""
    inputs = []
    for w in weights:
        inputs.append(x)
        x = forward(w, x)
    dy, found = x - y, []
    for layer in reversed(range(len(weights))):
        dw, dy = backward(weights[layer], inputs[layer], dy)
        found.append(dw)
    return found[::-1]


def sharded_step(comm, w, g, m, lr):
    """Stage 1: take a step with momentum. On one rank it is m = 0.9 * m + g, and then w = w - lr * m.

    w is the whole vector of parameters. g is as long, but it is the gradient of this rank's samples only. m is this
    rank's part of the momentum. Return (w, m): the whole new w, and this rank's part of the new m.
    """
    raise NotImplementedError


def sharded_gradients(comm, weights, x, y):
    """Stage 2: return a list with this rank's part of each layer's gradient, summed over all ranks.

    weights is a list with the whole matrix of each layer. x and y are this rank's samples. Keep at most a few whole
    gradients at one time.
    """
    raise NotImplementedError


def fully_sharded(comm, parts, x, y):
    """Stage 3: return the same as sharded_gradients. But parts has only this rank's part of each layer's matrix.

    Keep at most a few whole matrices at one time.
    """
    raise NotImplementedError
