"""Lesson 12: asynchronous SGD.

Fill in the four functions. Then run: mpitrain teach check my_async.py

You write the server, which runs on rank 0 only. The check runs the workers, ranks 1 to comm.size - 1. They begin with
the server's w, and some are slower than others. Each does this `steps` times:

    gradient = ...                                 of the worker's w
    comm.send((comm.rank, gradient), dest=0)       the push
    w = comm.recv(source=0)                        it waits for your answer

comm.recv() without a source returns the first message that comes, from any rank.
"""

import numpy as np


def serve(comm, w, lr, steps):
    """Take each gradient as soon as it comes: w = w - lr * gradient. Answer that worker at once, with the new w.

    Return w after the last gradient.
    """
    raise NotImplementedError


def staleness(order):
    """`order` lists the workers in the order of their pushes to `serve`. Return a list with each push's staleness.

    That is the number of steps that the server has taken since the worker got its w: [1, 2, 2, 1] gives [0, 1, 0, 2].
    """
    raise NotImplementedError


def serve_bounded(comm, w, lr, steps, bound):
    """Take each gradient at once, as `serve` does. But hold back the answer to a worker that is too far ahead.

    A worker's lead is its number of pushes, minus that of the slowest worker. Answer it as soon as its lead is at most
    `bound`, with the newest w. Return w after the last gradient.
    """
    raise NotImplementedError


def average_pairs(comm, w, pairs):
    """This runs on ALL ranks, each with its own model w. `pairs` lists who meets whom, in order: [[0, 2], [3, 0]].

    At a meeting both ranks replace their models by the mean of the two. No other rank waits. Return the last w.
    """
    raise NotImplementedError
