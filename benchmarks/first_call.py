"""What a rank of a large job pays for its first call of a kind: to choose the algorithm, and to lower its program.

    python benchmarks/first_call.py 512x8 4096x8 1x128 32x128

No job is started: one process does the work of rank 0, anew for each call. It prints the CPU seconds of the dearest
size from 8 B to 4 MiB, each the least of three tries. On one node they include the table of a plan.
"""

import multiprocessing
import sys
import time

import numpy as np

from mpitrain.base.messages.sizes import KIB, MIB, format_size
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import find
from mpitrain.engines.call import Call
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.scheduled_world import fitted
from mpitrain.engines.shared.engine import IN_PLACE_FROM
from mpitrain.engines.shared.tables import Limits, in_place_table, ordinary_table
from mpitrain.engines.wire.tables import Geometry, table_of
from mpitrain.engines.wire.transport import Link
from mpitrain.tuning import Tuning, cheapest, choose  # noqa: F401 - loaded before the clock starts
from mpitrain.tuning.choose import CHOSEN
from mpitrain.tuning.measured import JobShape

SIZES = (8, 2 * KIB, 8 * KIB, 64 * KIB, 512 * KIB, 4 * MIB)


def call_of(collective: str, nbytes: int, ranks: int) -> Call:
    """Return rank 0's call on about so many bytes; where each rank has a block, on one number each at least."""
    block = max(nbytes // 4 // ranks, 1)
    given, received = {"gather": (1, ranks), "scatter": (ranks, 1), "alltoall": (ranks, ranks)}.get(collective, (0, 0))
    if not given:
        return Call(collective, 0, ranks, np.zeros(1 if collective == "barrier" else nbytes // 4, np.float32))
    return Call(collective, 0, ranks, np.zeros(given * block, "f4"), received=np.zeros(received * block, "f4"))


def first_call(collective: str, nbytes: int, nodes: int, width: int) -> tuple[float, str]:
    """Choose and lower one call. Return the CPU seconds, and the algorithm."""
    ranks = nodes * width
    tuning = Tuning(JobShape("any", ranks, nodes, width, False), node_sizes=(width,) * nodes)
    members = tuple(tuple(range(first, first + width)) for first in range(0, ranks, width))
    call = call_of(collective, nbytes, ranks)
    began = time.process_time()
    choice = choose(collective, call.nbytes, tuning, engines=("shared",) if nodes == 1 else ("mpi",))
    if isinstance(algorithm := find(collective, choice.algorithm), Algorithm):
        shape = shape_of(call, fitted(algorithm, call.nbytes, tuning.node_sizes), meets=False)
        if nodes == 1:
            ordinary_table(shape, Limits(16 * KIB * ranks, transfer=True))
            if call.nbytes >= IN_PLACE_FROM:
                in_place_table(shape, 16 * KIB * ranks)
        else:
            table_of(shape, Geometry(Link(MIB, 3, 63 * KIB), members, shares=True))
    return time.process_time() - began, choice.algorithm


def main(jobs: list[str]) -> None:
    """Print a row for each job, such as 512x8, and each collective."""
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        for job in jobs:
            shape = tuple(map(int, job.split("x")))
            for collective in CHOSEN:
                seconds, algorithm, nbytes = max(
                    (*min(pool.apply(first_call, (collective, nbytes, *shape)) for _ in range(3)), nbytes)
                    for nbytes in SIZES
                )
                print(f"{job:8} {collective:15} {seconds:5.2f} s  at {format_size(nbytes)}: {algorithm}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or ["512x8", "4096x8", "1x128", "32x128"])
