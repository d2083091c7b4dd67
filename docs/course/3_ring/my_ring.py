"""Lesson 3: ring allreduce.

Fill in the three functions. Then run: mpitrain teach check my_ring.py

The data are cut into as many chunks as there are ranks: `chunks=per_rank` says so. In each step a rank sends one chunk
to its right neighbour, and receives another one from its left neighbour:

    yield Step(send=[Send(right, 5)], recv=[Reduce(left, 4)])      add what comes to chunk 4
    yield Step(send=[Send(right, 5)], recv=[Copy(left, 4)])        replace chunk 4 by what comes

What a rank sends is what the chunk was before the step. Chunk r + 1, or another, may take the place of chunk r below.
"""

from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.steps import Copy, Reduce, Send, Step


@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    """At the end, chunk r of rank r is the sum of that chunk over all ranks. The other chunks do not matter."""
    left, right = (rank - 1) % size, (rank + 1) % size
    raise NotImplementedError
    yield Step(send=[Send(right, 0)], recv=[Reduce(left, 0)])


@collective("allgather", chunks=per_rank)
def my_allgather(rank, size):
    """At the start, rank r has chunk r only. At the end, all ranks have all chunks."""
    left, right = (rank - 1) % size, (rank + 1) % size
    raise NotImplementedError
    yield Step(send=[Send(right, 0)], recv=[Copy(left, 0)])


@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    """At the end, all ranks have the sum of all chunks. `yield from` runs one function after the other."""
    raise NotImplementedError
    yield Step()
