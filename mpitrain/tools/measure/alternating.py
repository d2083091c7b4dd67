"""Measuring: two or more ways to do one thing take turns, so that all of them meet the same noise.

A sample is the mean of some calls; its time is that of the slowest rank. The turns are always taken in
the same order, round by round, and the first round only warms up. Every way has the same loop, barrier and number of
calls, and waits in the same process. That matters where ranks outnumber cores: the ranks leave the barrier one after
the other as they get a core, so that a sample holds some of that wait, on all sides alike. Medians, and
ratios of one run, are what to look at.

A collective's arrays are written before every call, as in a training, while the clock stands still. Data that nobody
touches would stay in the cache of the core that has read them last, and make shared memory look several times faster.
"""

import os
import platform
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from threadpoolctl import threadpool_info

from mpitrain import __version__
from mpitrain.base.process.resource_limits import cpu_model
from mpitrain.world import World

# What a measurement was made on: the facts without which its numbers say nothing.


def environment(world: World) -> dict[str, Any]:
    """Of this process and its machine; `mpi_library` is None in a world without MPI."""
    return {
        "ranks": world.size,
        "ranks_on_node": world.node_size,
        "cores": os.cpu_count(),
        "cpu": cpu_model(),
        "mpi_library": mpi_library(),
        "python": platform.python_version(),
        "numpy": np.__version__,
        "blas": blas(),
        "mpitrain": __version__,
    }


def machine_of(world: World) -> dict[str, Any]:
    """Return the facts of the machine that tuning tables and calibrations keep."""
    facts = environment(world)
    return {key: facts[key] for key in ("cores", "cpu", "python", "numpy", "mpitrain")}


def method_of(rounds: int) -> dict[str, Any]:
    """Return how and when the plans of a tuning table or a calibration are measured."""
    date = time.strftime("%Y-%m-%d")
    return {"date": date, "dtype": "float32", "memory": "world.empty", "arrays": "written", "rounds": rounds}


def mpi_library() -> str | None:
    """Name and version of the MPI that this process runs under, None if it started none."""
    if "mpi4py.MPI" not in sys.modules:
        return None
    from mpitrain.engines.mpi.library import library_version

    return library_version()


def blas() -> str:
    """The one that NumPy has loaded, such as "openblas 0.3.31 (SkylakeX)": its kernels are chosen by processor."""
    for pool in threadpool_info():
        if pool["user_api"] == "blas":
            kernels = f" ({pool['architecture']})" if pool.get("architecture") else ""
            return f"{pool['internal_api']} {pool['version']}{kernels}"
    return "a BLAS that threadpoolctl does not know"


QUANTILE = 0.25
"""Of samples, what counts: other programs only ever add to a time, so the lower ones tell more."""


def calls_in_a_row(nbytes: int) -> int:
    """Of one sample: enough that the clock and the way out of the barrier do not count for small data."""
    return max(1, min(100, (16 << 20) // max(nbytes, 1)))


def uncounted(calls: int) -> int:
    """Return how many calls go before a sample of so many: a short one would find another way's data in the caches."""
    return int(calls < 16)


class Spread(NamedTuple):
    """Of samples, in their unit."""

    median: float
    least: float
    most: float


def spread(samples: Iterable[float]) -> Spread:
    values = [float(value) for value in samples]
    return Spread(statistics.median(values), min(values), max(values))


def take_turns(
    world: World,
    ways: Sequence[Callable[[], object]],
    rounds: int,
    calls: int = 1,
    uncounted: int = 0,
    written: Sequence[Sequence[np.ndarray]] | None = None,
) -> np.ndarray:
    """Seconds a call on the slowest rank, a row a round and a column a way. Collective; the same ways on all ranks.

    The first `uncounted` calls of a sample are made before its clock runs: they find another way's data in the caches.
    `written` has the contiguous arrays of each way. They are written before each call, with the values that they have,
    and a barrier follows; neither is timed.
    """
    seconds = np.empty((1 + rounds, len(ways)))
    for row in seconds:
        for number, way in enumerate(ways):
            if written is None:
                row[number] = _sample(world, way, calls, uncounted)
            else:
                row[number] = _sample_written(world, way, calls, uncounted, written[number])
    return world.allreduce(seconds[1:].copy(), "max")


def _sample(world: World, way: Callable[[], object], calls: int, uncounted: int) -> float:
    world.barrier()
    for _ in range(uncounted):
        way()
    began = world.now()
    for _ in range(calls):
        way()
    return (world.now() - began) / calls


def _sample_written(
    world: World, way: Callable[[], object], calls: int, uncounted: int, arrays: Sequence[np.ndarray]
) -> float:
    views = [array.view(np.uint8) for array in arrays]
    now = world.now
    seconds = []
    for _ in range(uncounted + calls):
        for view in views:
            np.bitwise_or(view, 0, out=view)  # not `fill`, which may write past the caches
        world.barrier()
        began = now()
        way()
        seconds.append(now() - began)
    return statistics.fmean(seconds[uncounted:])
