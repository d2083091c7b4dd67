"""Lesson 3.2: a model solution."""

import numpy as np
from mpi4py import MPI


def ring_allreduce(comm, x):
    rank, size = comm.rank, comm.size
    left, right = (rank - 1) % size, (rank + 1) % size
    chunks = np.array_split(x, size)
    for k in range(1, size):
        mine = chunks[(rank - k - 1) % size]
        theirs = np.empty_like(mine)
        comm.Sendrecv(chunks[(rank - k) % size], right, recvbuf=theirs, source=left)
        mine += theirs
    for k in range(size - 1):
        comm.Sendrecv(chunks[(rank - k) % size], right, recvbuf=chunks[(rank - k - 1) % size], source=left)
    return x


def tree_allreduce(comm, x):
    rank, size = comm.rank, comm.size
    children, distance = [], 1
    while distance < size and rank % (2 * distance) == 0:
        if rank + distance < size:
            children.append(rank + distance)
        distance *= 2
    theirs = np.empty_like(x)
    for child in children:
        comm.Recv(theirs, child)
        x += theirs
    if rank > 0:
        comm.Send(x, rank - distance)
        comm.Recv(x, rank - distance)
    for child in reversed(children):  # the largest subtree first: it has the longest way to go
        comm.Send(x, child)
    return x


if __name__ == "__main__":
    print(ring_allreduce(MPI.COMM_WORLD, np.arange(8.0)))
