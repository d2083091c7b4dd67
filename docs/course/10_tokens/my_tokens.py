"""Lesson 10: long sequences and experts.

Fill in the last three functions. Then run: mpitrain teach check my_tokens.py

Each token is one row of an array. Rank 0 has the first tokens, rank 1 the next ones, and so on.

    comm.Sendrecv(mine, dest=..., recvbuf=theirs, source=...)     sends one array, and receives into another one
    comm.alltoall(items)       sends items[r] to rank r; returns a list with the item that each rank has sent

The check also counts the bytes that a rank sends, and those that its variables keep.
"""

import numpy as np


def attention(q, k, v):
    """Given: attention on one rank. Each query takes a weighted mean of all values."""
    scores = q @ k.T / np.sqrt(q.shape[1])
    weights = np.exp(scores - scores.max(axis=1, keepdims=True))
    return weights @ v / weights.sum(axis=1, keepdims=True)


def ring_attention(comm, q, k, v):
    """q, k and v belong to this rank's tokens. Return their rows of the attention over the tokens of ALL ranks.

    All ranks have equally many tokens. Pass k and v on to the next rank, by Sendrecv, and keep only a few blocks at one
    time. Scores may be so large that np.exp(scores) overflows.
    """
    raise NotImplementedError


def causal_attention(comm, q, k, v):
    """The same, but a token sees only itself and the tokens before it, in the whole sequence."""
    raise NotImplementedError


def route(comm, x, chosen, w):
    """Each rank has one expert, which computes x @ w. This rank's token x[i] has chosen the expert of rank chosen[i].

    Return an array whose row i is what that expert makes of x[i]. The tokens travel, and the weights stay. An expert
    may get no tokens, and a rank may have none. w need not be square.
    """
    raise NotImplementedError
