"""Every call of `World` and `Communicator` beside mpi4py: small and large, with sizes that repeat and that change.

    mpirun -n 2 python benchmarks/every_call.py [PATTERN ...]      only the cases whose group or name matches one

A ratio is mpi4py's time over ours, and the median of some turns. Before a row is timed, the results of both sides must
be equal. Where sizes change, no call has the size of an earlier one. Small calls follow each other at once; from 4 KiB
on, the arrays are written before each call. Under `mpitrain run -n 2 exec`, `comm` is that command's COMM_WORLD.
"""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import repeat
from pathlib import Path
from typing import Annotated, Any

import cyclopts
import numpy as np
from call_cases import Arguments, Case, Way, cases, freed
from mpi4py import MPI

import mpitrain
from mpitrain.base.files import write_json
from mpitrain.tools.measure.alternating import environment, take_turns

SIZES = (96, 40_000, 4_000_000)
WRITTEN_FROM = 4096  # bytes
TURN = 0.001  # seconds of the slower side, about
MOST_CALLS = 50  # of a turn

Sides = tuple[Any, MPI.Intracomm]
"""Our world or communicator, and mpi4py's."""


def check(world: mpitrain.World, case: Case, sides: Sides, block: int) -> None:
    """Raise `RuntimeError` unless both sides have the same result. Collective."""
    results = []
    for way, side in zip((case.ours, case.theirs), sides, strict=True):
        memory = np.resize(np.arange(251, dtype=np.float32) + world.rank, (2, block * world.size))
        memory[1] = -1
        arguments = Arguments(world.rank, world.size, block, memory)
        with way.setup(side, arguments) as subject:
            results.append(np.array(case.result(arguments, way.call(subject, arguments))))
    if not np.array_equal(*results):
        raise RuntimeError(f"{case.name} of {4 * block * world.size} bytes: our result differs from mpi4py's")


def on_each(way: Way, subject: Any, arguments: Iterator[Arguments]) -> Callable[[], object]:
    """Return a function that makes the call on the next arguments."""
    call = way.call
    return lambda: call(subject, next(arguments))


def measure(world: mpitrain.World, case: Case, sides: Sides, block: int, changing: bool, rounds: int) -> np.ndarray:
    """Return the seconds of a call, with a row for each round: ours, and mpi4py's. Collective."""
    most = 2 + (1 + rounds) * MOST_CALLS
    memory = np.zeros((2, (block + most * changing + 1) * world.size), np.float32)
    first = Arguments(world.rank, world.size, block, memory)
    written = [[first.x, first.y]] * 2 if first.x.nbytes >= WRITTEN_FROM else None
    each = [Arguments(world.rank, world.size, block + 1 + more, memory) for more in range(most * changing)]
    with ExitStack() as stack:
        ways = [
            on_each(way, stack.enter_context(way.setup(side, first)), iter(each) if changing else repeat(first))
            for way, side in zip((case.ours, case.theirs), sides, strict=True)
        ]
        calls = int(np.clip(TURN / take_turns(world, ways, 1, written=written).max(), 1, MOST_CALLS))
        return take_turns(world, ways, rounds, calls, written=written)


@contextmanager
def new_sides(world: mpitrain.World, comm: MPI.Intracomm, case: Case) -> Iterator[Sides]:
    """Give a case its own world or communicator, which has seen no size yet."""
    ours = freed(comm.Dup()) if case.name.startswith("comm.") else world.split(0)
    with ours as side, freed(MPI.Intracomm(comm).Dup()) as plain:
        yield side, plain


def rows_of(
    world: mpitrain.World, comm: MPI.Intracomm, case: Case, sizes: Sequence[int], rounds: int
) -> Iterator[dict[str, Any]]:
    """Check and time a case, and yield a record for each of its rows. Collective."""
    with new_sides(world, comm, case) as sides:
        for nbytes in sizes[:1] if case.sizes == "none" else sizes:
            block = max(nbytes // 4 // world.size, 2)
            check(world, case, sides, block)
            for changing in (False, True) if case.sizes == "any" else (False,):
                seconds = measure(world, case, sides, block, changing, rounds)
                ours, library = 1e6 * np.median(seconds, axis=0)
                yield {
                    "group": case.group,
                    "call": case.name,
                    "nbytes": 0 if case.sizes == "none" else nbytes,
                    "changing": changing,
                    "median_us": ours,
                    "library_median_us": library,
                    "ratio": np.median(seconds[:, 1] / seconds[:, 0]),
                }


def line_of(rows: Sequence[dict[str, Any]], sizes: Sequence[int]) -> str:
    """Return a case's line: for each size that repeats, then for each that changes, the ratio and our microseconds."""
    cells = [""] * 2 * len(sizes)
    for row in rows:
        place = row["changing"] * len(sizes) + (sizes.index(row["nbytes"]) if row["nbytes"] else 0)
        cells[place] = f"{row['ratio']:.2f} {row['median_us']:7.1f}"
    return f"{rows[0]['call'][:38]:38}" + "".join(f"{cell:>15}" for cell in cells).rstrip()


def main(
    *patterns: str,
    nbytes: Annotated[tuple[int, ...], cyclopts.Parameter(consume_multiple=True, negative="")] = SIZES,
    rounds: int = 5,
    json: Path | None = None,
) -> None:
    """Print a line for each call, with the ratio and our microseconds at each size.

    Parameters
    ----------
    patterns
        Regular expressions. Choose the cases whose group or name matches one. Default: all.
    nbytes
        The sizes of the whole data.
    rounds
        Turns of each side.
    json
        Write all numbers to this file.
    """
    chosen = [case for case in cases() if any(re.search(one, f"{case.group} {case.name}") for one in patterns or [""])]
    if not chosen:
        sys.exit(f"{' '.join(patterns)}: expected a part of a call's name, such as allreduce or comm.Bcast")
    with mpitrain.init() as world:
        job, records = MPI.COMM_WORLD, []
        comm = job if isinstance(job, mpitrain.Communicator) else mpitrain.Communicator(job)
        if world.rank == 0:
            print(f"{'ratio, our us':38}", *(f"{f'{kind} {size}':>14}" for kind in ("same", "new") for size in nbytes))
        for case in chosen:
            records += (rows := list(rows_of(world, comm, case, nbytes, rounds)))
            if world.rank == 0:
                print(line_of(rows, nbytes), flush=True)
        if world.rank == 0 and json is not None:
            write_json(json, {"environment": environment(world), "records": records})


if __name__ == "__main__":
    cyclopts.run(main)
