"""What `mpitrain bench` measures: our collective in turns with the MPI library's, after both have been checked."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.errors import ScheduleError
from mpitrain.tools.measure.alternating import QUANTILE, calls_in_a_row, spread, uncounted
from mpitrain.tools.measure.calibration import barrier_seconds
from mpitrain.tools.measure.contenders import (
    BENCHED,
    Contender,
    Memory,
    algorithm_bandwidth,
    bus_bandwidth,
    check,
    library_contender,
    named,
    our_contenders,
    time_contenders,
)
from mpitrain.world import World

Record = dict[str, Any]
"""One result of a measurement, fit for JSON."""


class Measurement(NamedTuple):
    """The calls to measure, as the options of `bench` name them. By default, the plain call on an ordinary array.

    With a `longest_sample`, in seconds, slow calls are repeated less often.
    """

    sizes: Sequence[int]
    rounds: int
    algorithm: str = "auto"
    dtype: str = "float32"
    memory: str | None = "foreign"
    call: str | None = "adhoc"
    seed: int = 0
    is_predicted: bool = False
    longest_sample: float | None = None


def records_of(world: World, collective: str, options: Measurement) -> Iterator[Record]:
    """Check and time a collective, and yield a record for each size and algorithm. Collective.

    Each size has its own arrays, as in real programs: a part of a much larger one may lie on huge pages, on which the
    kernel copies three times as fast.
    """
    import ml_dtypes  # noqa: F401 - from now on NumPy knows bfloat16

    dtype, kind = np.dtype(options.dtype), BENCHED[collective]
    sizes = [0] if kind.bus is None else options.sizes
    most = kind.room(kind.elements(max(sizes), dtype.itemsize, world.size))
    window = world.empty(most, dtype) if options.memory == "window" else None
    adhoc = options.call == "adhoc"
    for nbytes in sizes:
        count = kind.elements(nbytes, dtype.itemsize, world.size)
        room = kind.room(count)
        ours = np.empty(room, dtype) if window is None else window[:room]
        theirs = Memory.of(world, collective, np.empty(room, dtype), count)
        library, why_not = _library_or_reason(world, collective, theirs)
        names = named(world, collective, options.algorithm, adhoc, library is not None)
        ways = our_contenders(world, collective, Memory.of(world, collective, ours, count), names, adhoc)
        sides = ways if library is None else [*ways, library]
        for side in sides:
            check(world, collective, side, options.seed)
        calls = calls_in_a_row(nbytes)
        predicted = options.is_predicted
        if options.longest_sample is not None:
            calls = max(1, min(calls, int(options.longest_sample / time_contenders(world, sides, 1, 1).max())))
        before = barrier_seconds(world) if predicted else 0.0
        seconds = time_contenders(world, sides, options.rounds, calls, uncounted(calls) if predicted else 0)
        barrier = {"barrier_us": 1e6 * min(before, barrier_seconds(world))} if predicted else {}
        for number, way in enumerate(ways):
            way.free()
            yield _record(world, collective, options, way, calls, seconds[:, [number, -1]], why_not) | barrier


def _library_or_reason(world: World, collective: str, memory: Memory) -> tuple[Contender | None, str | None]:
    try:
        return library_contender(world, collective, memory), None
    except ScheduleError as error:
        return None, str(error).partition(":")[0]  # without the advice to take ours: we do


def _record(
    world: World,
    collective: str,
    options: Measurement,
    way: Contender,
    calls: int,
    seconds: np.ndarray,
    why_not: str | None,
) -> Record:
    """Return what --json writes of one algorithm; bandwidths are in GB/s. `seconds` has ours and the library's."""
    ours, nbytes = spread(seconds[:, 0] * 1e6), way.memory.nbytes
    library = spread(seconds[:, 1] * 1e6) if why_not is None else None
    return {
        "collective": collective,
        "ranks": world.size,
        "nbytes": nbytes,
        "count": way.memory.count,
        "dtype": options.dtype,
        "memory": options.memory,
        "call": options.call,
        "algorithm": way.algorithm,
        "engine": way.engine,
        "why": way.why,
        "rounds": options.rounds,
        "calls": calls,
        "quartile_us": float(np.quantile(seconds[:, 0], QUANTILE)) * 1e6,
        "median_us": ours.median,
        "min_us": ours.least,
        "max_us": ours.most,
        "algbw": algorithm_bandwidth(nbytes, ours.median / 1e6),
        "busbw": bus_bandwidth(collective, world.size, nbytes, ours.median / 1e6),
        "library_median_us": library and library.median,
        "library_min_us": library and library.least,
        "library_max_us": library and library.most,
        "ratio": library and library.median / ours.median,
        "why_no_ratio": why_not,
    }
