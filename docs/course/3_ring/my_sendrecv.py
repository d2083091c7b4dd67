"""Lesson 3.2: the ring and a tree, with real messages.

Fill in the two functions. This file is plain mpi4py. Then:

    mpitrain teach check my_sendrecv.py       marks it on virtual ranks: results, messages and bytes
    mpitrain draw my_sendrecv.py -n 4         draws its messages
    mpitrain teach time my_sendrecv.py -n 4   times it on real ranks, beside the library's Allreduce

`x` is a vector of float64, equally long on all ranks. You may change it. Use these calls:

    comm.Sendrecv(array, dest, recvbuf=other, source=source)       sends one array, and receives into another
    comm.Send(array, dest)
    comm.Recv(array, source)
"""

import numpy as np
from mpi4py import MPI


def ring_allreduce(comm, x):
    """Return the sum of all ranks' x. A rank sends 2 (size - 1) messages, of one chunk each.

    np.array_split(x, comm.size) gives the chunks. They are views: `chunk += other` changes x. Their lengths may differ.
    """
    raise NotImplementedError


def tree_allreduce(comm, x):
    """Return the sum of all ranks' x: add whole arrays up a tree to rank 0, and pass the total down again.

    A rank sends at most log2(size) messages, rounded up. The size need not be a power of two.
    """
    raise NotImplementedError


if __name__ == "__main__":
    print(ring_allreduce(MPI.COMM_WORLD, np.arange(8.0)))
