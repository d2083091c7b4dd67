"""One `world.allreduce` of a list of arrays, beside a loop of mpi4py's `Allreduce` over them.

    mpirun -n 2 python benchmarks/many_arrays.py

Both sum float32 in place. The sides take turns, so that a busy machine slows both. A time is that of the slowest rank,
and the table shows the first decile of the rounds. The last column is the memory that our first call allocates.
"""

import time
import tracemalloc
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI

import mpitrain
from mpitrain.base.messages.sizes import KIB, MIB, format_size

CASES = ((100, 64), (100, KIB), (100, 4 * KIB), (100, 32 * KIB), (100, 128 * KIB), (4, 16 * MIB))
"""The number of arrays, and the bytes of each."""

ROUNDS = 200


def loop(comm: MPI.Intracomm, arrays: list[np.ndarray]) -> None:
    """Sum each array by a call of the MPI library."""
    for array in arrays:
        comm.Allreduce(MPI.IN_PLACE, array)


def deciles(comm: MPI.Intracomm, sides: list[Callable[[], Any]], rounds: int) -> np.ndarray:
    """Return the first decile of each side's seconds."""
    seconds = np.empty((rounds, len(sides)))
    for place in np.ndindex(seconds.shape):
        sides[place[1]]()  # so that the side before it leaves no trace in the caches
        comm.Barrier()
        began = time.perf_counter()
        sides[place[1]]()
        seconds[place] = time.perf_counter() - began
    comm.Allreduce(MPI.IN_PLACE, seconds, MPI.MAX)
    return np.quantile(seconds, 0.1, axis=0)


def allocated(call: Callable[[], Any]) -> int:
    """Return the most bytes of NumPy's and Python's memory that a call has at one time."""
    tracemalloc.start()
    call()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak


def main() -> None:
    comm = MPI.COMM_WORLD
    lines = ["| arrays | loop, µs | auto, µs | ratio | ring, µs | ratio | allocated |", "| --- |" + " ---: |" * 6]
    with mpitrain.init(comm) as world:
        world.allreduce([np.zeros(1)])  # loads the code
        for count, nbytes in CASES:
            arrays = [np.zeros(nbytes // 4, np.float32) for _ in range(count)]
            ours = [partial(world.allreduce, arrays, algorithm=name) for name in ("auto", "ring")]
            memory = allocated(ours[0])
            rounds = ROUNDS if count * nbytes < MIB else ROUNDS // 10
            theirs, *times = 1e6 * deciles(comm, [partial(loop, comm, arrays), *ours], rounds)
            cells = " | ".join(f"{one:,.0f} | {theirs / one:.1f}" for one in times)
            lines.append(f"| {count} of {format_size(nbytes)} | {theirs:,.0f} | {cells} | {format_size(memory)} |")
    if comm.rank == 0:
        print("\n".join(lines))


if __name__ == "__main__":
    main()
