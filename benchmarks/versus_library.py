"""A `Communicator` beside the MPI library's, under any launcher: mpirun -n 2 python benchmarks/versus_library.py

Both take turns on the same arrays of float32, which are written before each call. Their results are compared first.
"""

import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path

import cyclopts
import numpy as np
from mpi4py import MPI

import mpitrain
from mpitrain.base.files import write_json
from mpitrain.tools.measure.alternating import calls_in_a_row, environment, take_turns

COUNTS = (4, 100, 1500, 11_000, 70_002, 300_000, 1_000_000, 2_000_004, 12_000_000)
"""From 16 bytes to 48 MB; not the powers of two at which both sides were tuned."""

CALLS = ("Allreduce", "Allreduce on world.empty", "Allgather", "Alltoall")


def measure(world: mpitrain.World, comm: MPI.Intracomm, call: str, count: int, rounds: int) -> dict[str, float]:
    """Return the median times of one of the `CALLS` by `comm` and by the library, and their ratio. Collective."""
    method, _, memory = call.partition(" on ")
    count += -count % world.size
    arrays = [(world.empty if memory else np.empty)(count, np.float32) for _ in range(1 + (method == "Alltoall"))]
    arguments = [MPI.IN_PLACE, *arrays][-2:]
    ways = [partial(getattr(side, method), *arguments) for side in (comm, MPI.COMM_WORLD)]

    def result_of(way: Callable[[], object]) -> np.ndarray:
        arrays[0][:] = np.resize(np.arange(251, dtype=np.float32) + world.rank, count)
        way()
        return arrays[-1].copy()

    if not np.array_equal(*map(result_of, ways)):
        raise RuntimeError(f"{call} of {count} numbers: our result differs from the library's")
    arrays[0][:] = 0
    seconds = take_turns(world, ways, rounds, calls_in_a_row(4 * count), uncounted=1, written=[arrays, arrays])
    ours, library = 1e6 * np.median(seconds, axis=0)
    return {"nbytes": 4 * count, "median_us": ours, "library_median_us": library, "ratio": library / ours}


def main(*, rounds: int = 9, json: Path | None = None) -> None:
    """Print the library's time over ours, for each call and size.

    Parameters
    ----------
    rounds
        Samples to take of each side.
    json
        Write all numbers to this file.
    """
    with mpitrain.init() as world:
        comm = mpitrain.Communicator(MPI.COMM_WORLD)
        records = [{"call": call, **measure(world, comm, call, count, rounds)} for call in CALLS for count in COUNTS]
        if world.rank:
            return
        print(f"{'bytes':25}", *(f"{4 * count:8}" for count in COUNTS), "    mean")
        for call in CALLS:
            ratios = [record["ratio"] for record in records if record["call"] == call]
            print(f"{call:25}", *(f"{ratio:8.2f}" for ratio in (*ratios, statistics.geometric_mean(ratios))))
        if json is not None:
            write_json(json, {"environment": environment(world), "records": records})


if __name__ == "__main__":
    cyclopts.run(main)
