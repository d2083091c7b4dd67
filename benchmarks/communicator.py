"""What a `Communicator` adds to a World's call, and gains over mpi4py's: mpirun -n 2 python benchmarks/communicator.py

Under `mpitrain run -n 2 exec` it measures that command's COMM_WORLD instead, also for messages and pickled objects.
The last rows compare a Cartesian communicator with the one that it was made of.
The sides take turns; a row has their medians in microseconds.
"""

from collections.abc import Callable, Iterator

import numpy as np
from mpi4py import MPI

import mpitrain
from mpitrain.tools.measure.alternating import calls_in_a_row, take_turns

SIZES = (8, 4096, 100_000, 1 << 20, 32 << 20)
ROUNDS = 15

Call = Callable[[], object]


def calls_of(comm: MPI.Intracomm, data: np.ndarray, other: np.ndarray) -> dict[str, Call]:
    peer = (comm.rank + 1) % comm.size
    return {
        "Allreduce": lambda: comm.Allreduce(MPI.IN_PLACE, data),
        "Allreduce out of place": lambda: comm.Allreduce(other, data),
        "Bcast": lambda: comm.Bcast(data),
        "Alltoall": lambda: comm.Alltoall(other, data),
        "Iallreduce": lambda: comm.Iallreduce(MPI.IN_PLACE, data).Wait(),
        "Sendrecv": lambda: comm.Sendrecv(other, peer, 0, data),
        "allreduce of an int": lambda: comm.allreduce(1),
    }


def rows(world: mpitrain.World, plain: MPI.Intracomm, ours: MPI.Intracomm) -> Iterator[tuple[str, int, np.ndarray]]:
    for nbytes in SIZES:
        data, other = np.zeros((2, max(nbytes // 8 // world.size, 1) * world.size))
        of_world = {
            "Allreduce": lambda data=data: world.allreduce(data),
            "Bcast": lambda data=data: world.bcast(data),
            "Alltoall": lambda data=data, other=other: world.alltoall(other, data),
        }
        theirs = calls_of(plain, data, other)
        for name, call in calls_of(ours, data, other).items():
            ways = [theirs[name], call, *([of_world[name]] if name in of_world else [])]
            seconds = take_turns(world, ways, ROUNDS, calls_in_a_row(nbytes), written=[[data, other]] * len(ways))
            yield name, data.nbytes, 1e6 * np.median(seconds, axis=0)


def on_a_grid(world: mpitrain.World, plain: MPI.Intracomm, ours: MPI.Intracomm) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the times of an Allreduce on mpi4py's Cartesian communicator, on ours, and on the one it was made of."""
    comms = [plain.Create_cart([world.size]), ours.Create_cart([world.size]), ours]
    for nbytes in SIZES:
        data = np.zeros(nbytes // 8)
        ways = [calls_of(comm, data, data)["Allreduce"] for comm in comms]
        seconds = take_turns(world, ways, ROUNDS, calls_in_a_row(nbytes), written=[[data]] * len(ways))
        yield nbytes, 1e6 * np.median(seconds, axis=0)


def main() -> None:
    with mpitrain.init() as world:
        plain, job = MPI.Intracomm(MPI.COMM_WORLD).Dup(), MPI.COMM_WORLD
        comms = plain, job if isinstance(job, mpitrain.Communicator) else mpitrain.Communicator(job)
        if world.rank == 0:
            print(f"{'call':24}{'bytes':>12}{'mpi4py':>11}{'ours':>11}{'ratio':>7}{'ours - World':>14}")
        for name, nbytes, (theirs, ours, *of_world) in rows(world, *comms):
            added = f"{ours - of_world[0]:+14.2f}" if of_world else ""
            if world.rank == 0:
                print(f"{name:24}{nbytes:12,}{theirs:11.2f}{ours:11.2f}{theirs / ours:7.2f}{added}", flush=True)
        if world.rank == 0:
            print(
                f"\n{'Allreduce on a grid':24}{'bytes':>12}{'mpi4py':>11}{'ours':>11}{'ratio':>7}{'ours / parent':>14}"
            )
        for nbytes, (theirs, ours, parent) in on_a_grid(world, *comms):
            if world.rank == 0:
                print(f"{'':24}{nbytes:12,}{theirs:11.2f}{ours:11.2f}{theirs / ours:7.2f}{ours / parent:14.2f}")


if __name__ == "__main__":
    main()
