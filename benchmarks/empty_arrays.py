"""Calls without a plan on arrays of `world.empty`: mpirun -n 2 python benchmarks/empty_arrays.py [COLLECTIVE]

Four ways take turns in one job: the MPI library's call on an ordinary array, ours on an ordinary array, ours on an
array of `world.empty`, and a plan on that array. Each result is checked before it is timed.
"""

import statistics
from pathlib import Path
from typing import Annotated

import cyclopts
import numpy as np

import mpitrain
from mpitrain.cli.arguments import sizes_of
from mpitrain.files import write_json
from mpitrain.measure.alternating import calls_in_a_row, take_turns, uncounted
from mpitrain.measure.contenders import BENCHED, Memory, check, library_contender, our_contender

WAYS = ("library", "ordinary", "empty", "plan")


def microseconds(world: mpitrain.World, collective: str, nbytes: int, rounds: int) -> np.ndarray:
    """Return the time of a call, with a row for each round and a column for each of the `WAYS`."""
    kind = BENCHED[collective]
    count = kind.elements(nbytes, 4, world.size)
    ordinary = Memory.of(world, collective, np.empty(kind.room(count), np.float32), count)
    shared = Memory.of(world, collective, world.empty(kind.room(count)), count)
    ways = [
        library_contender(world, collective, ordinary),
        our_contender(world, collective, ordinary, "auto", "auto", adhoc=True),
        our_contender(world, collective, shared, "auto", "auto", adhoc=True),
        our_contender(world, collective, shared, "auto", "auto", adhoc=False),
    ]
    for way in ways:
        check(world, collective, way, seed=0)
    calls = calls_in_a_row(nbytes)
    seconds = take_turns(world, [way.run for way in ways], rounds, calls, uncounted(calls))
    for way in ways:
        way.free()
    return 1e6 * seconds


def main(
    collective: str = "allreduce",
    *,
    nbytes: str = "64K,256K,1M,4M,16M,64M",
    rounds: int = 9,
    minima: Annotated[bool, cyclopts.Parameter(negative="")] = False,
    json: Path | None = None,
) -> None:
    """Print the microseconds of each way, and the times of the library and of the plan over that of `empty`.

    Parameters
    ----------
    collective
        What to measure.
    nbytes
        Sizes of the whole buffer.
    rounds
        Samples to take of each way.
    minima
        Take the shortest sample instead of the median, for a machine that is busy.
    json
        Write all numbers to this file.
    """
    with mpitrain.init() as world:
        records = []
        for size in sizes_of([nbytes]):
            times = (np.min if minima else np.median)(microseconds(world, collective, size, rounds), axis=0)
            records.append({"nbytes": size, **dict(zip(WAYS, times.tolist(), strict=True))})
        if world.rank:
            return
        print(f"{'bytes':>11}", *(f"{way:>10}" for way in WAYS), "library/empty", "plan/empty")
        for record in records:
            library, plan = (record[way] / record["empty"] for way in ("library", "plan"))
            print(f"{record['nbytes']:11,}", *(f"{record[way]:10.1f}" for way in WAYS), f"{library:13.2f} {plan:10.2f}")
        means = (statistics.geometric_mean(record["library"] / record[way] for record in records) for way in WAYS)
        print("library/way", *(f"{mean:10.2f}" for mean in means), "(geometric means)")
        if json is not None:
            write_json(json, {"records": records})


if __name__ == "__main__":
    cyclopts.run(main)
