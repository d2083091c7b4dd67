"""Lesson 10: a model solution."""

import numpy as np


def passed_on(comm, block):
    """Send a block to the next rank, and return that of the rank before."""
    theirs = np.empty_like(block)
    comm.Sendrecv(block, dest=(comm.rank + 1) % comm.size, recvbuf=theirs, source=(comm.rank - 1) % comm.size)
    return theirs


def ring_attention(comm, q, k, v):
    """Two sums grow block by block. They shrink whenever the highest score rises."""
    highest, top, bottom = -np.inf, 0, 0
    for step in range(comm.size):
        if step > 0:
            k, v = passed_on(comm, k), passed_on(comm, v)
        scores = q @ k.T / np.sqrt(q.shape[1])
        new = np.maximum(highest, scores.max(axis=1, keepdims=True))
        shrink, weights = np.exp(highest - new), np.exp(scores - new)
        top = top * shrink + weights @ v
        bottom = bottom * shrink + weights.sum(axis=1, keepdims=True)
        highest = new
    return top / bottom


def causal_attention(comm, q, k, v):
    """The rank's own block comes first, so each query has seen a key before any block is hidden from it."""
    highest, top, bottom = -np.inf, 0, 0
    queries = comm.rank * len(q) + np.arange(len(q))
    for step in range(comm.size):
        if step > 0:
            k, v = passed_on(comm, k), passed_on(comm, v)
        keys = (comm.rank - step) % comm.size * len(k) + np.arange(len(k))
        scores = q @ k.T / np.sqrt(q.shape[1])
        scores[keys > queries[:, None]] = -np.inf
        new = np.maximum(highest, scores.max(axis=1, keepdims=True))
        shrink, weights = np.exp(highest - new), np.exp(scores - new)
        top = top * shrink + weights @ v
        bottom = bottom * shrink + weights.sum(axis=1, keepdims=True)
        highest = new
    return top / bottom


def route(comm, x, chosen, w):
    """One alltoall takes the tokens to their experts, and another brings the results back."""
    came = comm.alltoall([x[chosen == expert] for expert in range(comm.size)])
    back = comm.alltoall([tokens @ w for tokens in came])
    y = np.empty((len(x), w.shape[1]))
    for expert, results in enumerate(back):
        y[chosen == expert] = results
    return y
