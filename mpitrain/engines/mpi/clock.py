"""One clock for all ranks.

On one host every process reads the same monotonic clock. Rank 0's time passes down a tree: a rank on another host than
its parent asks it, and takes half of the round trip for the way back, as NTP does. The quickest of several rounds
counts.

    Cristian, Probabilistic clock synchronization, Distributed Computing 3(3), 1989
"""

import time

from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.tree import CLOCK, children, parent

ROUNDS = 10


def clock_offset(comm: MPI.Intracomm) -> float:
    """Seconds to add to `time.perf_counter` so that it reads like rank 0's. Collective."""
    rank, host = comm.Get_rank(), MPI.Get_processor_name()
    first_host, offset = host, 0.0
    if rank != 0:
        first_host, parents_host, offset = comm.recv(source=parent(rank), tag=CLOCK)
        if host == first_host:
            offset = 0.0
        elif host != parents_host:
            offset += min(_ask(comm, parent(rank)) for _ in range(ROUNDS))[1]
        comm.send(False, parent(rank), CLOCK)
    for child in children(rank, comm.Get_size()):
        comm.send((first_host, host, offset), child, CLOCK)
        while comm.recv(source=child, tag=CLOCK):
            comm.send(time.perf_counter(), child, CLOCK)
    return offset


def _ask(comm: MPI.Intracomm, rank: int) -> tuple[float, float]:
    """Return the seconds of a round trip to a rank, and those by which its clock is ahead."""
    asked = time.perf_counter()
    comm.send(True, rank, CLOCK)
    told = comm.recv(source=rank, tag=CLOCK)
    answered = time.perf_counter()
    return answered - asked, told - (asked + answered) / 2
