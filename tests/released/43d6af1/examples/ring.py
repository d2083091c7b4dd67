"""A mistake that many people make: everyone sends first. python -m mpitrain exec --virtual 3 examples/ring.py"""

import numpy as np
from mpi4py import MPI

comm = MPI.COMM_WORLD
rank, size = comm.rank, comm.size
mine, other = np.full(1000, float(rank)), np.empty(1000)
comm.Send(mine, dest=(rank + 1) % size)
comm.Recv(other, source=(rank - 1) % size)
print("rank", rank, "has the numbers of rank", int(other[0]))
