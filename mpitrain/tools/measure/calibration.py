"""The measurements of `mpitrain calibrate`, and the flat network whose prices come nearest to them.

A few algorithms are measured that do all that there is to do: sum and copy, send one way and both ways, work alone
while others wait and all at once.
"""

from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

import numpy as np

from mpitrain.analysis.price import price
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import find
from mpitrain.collectives.schedule import Schedule
from mpitrain.engines.scheduled_world import fitted
from mpitrain.interconnect import Network
from mpitrain.tools.measure.alternating import QUANTILE, calls_in_a_row, take_turns, uncounted
from mpitrain.tools.measure.contenders import BENCHED, Memory, our_contenders, time_contenders
from mpitrain.tools.measure.costs.file import Flat, alike
from mpitrain.tools.measure.costs.model import Sample, nonnegative
from mpitrain.world import World

MEASURED = {
    "allreduce": ("direct", "recursive_doubling", "linear"),
    "reduce_scatter": ("pairwise",),
    "allgather": ("bruck",),
    "bcast": ("scatter_allgather", "chain"),
    "reduce": ("linear",),
    "alltoall": ("linear",),
    "scan": ("recursive_doubling",),
}

TURNS = 5
"""How often all is measured. Of a turn the samples' lower quartile counts, and of turns the median, so that neither do
short bursts of other programs nor what lasts for some seconds."""

BARRIERS = 200
"""How many in a row are timed, to see how near ranks are to each other just now."""

Key = tuple[str, str, str]
"""Engine, collective and algorithm."""


class Turn(NamedTuple):
    """Seconds of all ways on data of one size, and of barriers before and after."""

    nbytes: int
    seconds: dict[Key, float]
    barriers: tuple[float, float]


def measure(
    world: World, engines: Sequence[str], sizes: Sequence[int], rounds: int
) -> tuple[dict[str, list[Sample]], float]:
    """Time each algorithm `rounds` times. Return the samples by engine, and the seconds of a barrier. Collective."""
    dtype = np.dtype(np.float32)
    most = max(BENCHED[name].room(BENCHED[name].elements(max(sizes), dtype.itemsize, world.size)) for name in MEASURED)
    window = world.empty(most, dtype)
    window[:] = 0
    turns = []
    for number in range(min(TURNS, rounds)):
        turns += [_turn(world, engines, window, nbytes, len(range(number, rounds, TURNS))) for nbytes in sizes]
    barrier, counted = steady(turns)
    samples: dict[str, list[Sample]] = {engine: [] for engine in engines}
    for nbytes, (engine, collective, name) in (
        (turn.nbytes, key) for turn in turns[: len(sizes)] for key in turn.seconds
    ):
        found = [turn.seconds[engine, collective, name] for turn in counted if turn.nbytes == nbytes]
        schedule = schedule_of(world, collective, name, nbytes)
        samples[engine].append(Sample(schedule, nbytes, float(np.median(found))))
    return samples, barrier


def steady(turns: Sequence[Turn]) -> tuple[float, list[Turn]]:
    """Return the usual seconds of a barrier, and the turns whose barriers took that; all of a size that has none."""
    usual = median_low(barrier for turn in turns for barrier in turn.barriers)
    good = [turn for turn in turns if all(alike(barrier, usual) for barrier in turn.barriers)]
    covered = {turn.nbytes for turn in good}
    return usual, good + [turn for turn in turns if turn.nbytes not in covered]


def barrier_seconds(world: World) -> float:
    """Return the seconds that a barrier takes now. Collective.

    On virtual machines cores that shared a cache a minute ago may have been moved apart since.
    """
    return float(np.quantile(take_turns(world, [world.barrier], 15, BARRIERS), QUANTILE))


def schedule_of(world: World, collective: str, name: str, nbytes: int) -> Schedule:
    """Return the schedule that a plan of this algorithm runs on this many bytes."""
    algorithm = find(collective, name)
    assert isinstance(algorithm, Algorithm)
    return fitted(algorithm, nbytes, world.tuning.node_sizes).schedule(world.size)


def _turn(world: World, engines: Sequence[str], window: np.ndarray, nbytes: int, rounds: int) -> Turn:
    before, seconds = barrier_seconds(world), dict[Key, float]()
    for collective, names in MEASURED.items():
        count = BENCHED[collective].elements(nbytes, window.dtype.itemsize, world.size)
        memory = Memory.of(world, collective, window, count)
        ways = our_contenders(world, collective, memory, [(name, engine) for engine in engines for name in names])
        calls = calls_in_a_row(nbytes)
        found = time_contenders(world, ways, rounds, calls, uncounted(calls))
        for way, quartile in zip(ways, np.quantile(found, QUANTILE, axis=0).tolist(), strict=True):
            seconds[way.engine, collective, way.algorithm] = quartile
            way.free()
    return Turn(nbytes, seconds, (before, barrier_seconds(world)))


AXES = (Network.flat(1.0, 0.0, 0.0), Network.flat(0.0, 1.0, 0.0), Network.flat(0.0, 0.0, 1.0))


def flat_network(samples: Sequence[Sample]) -> Flat:
    """Return the flat network with the least squares of relative errors on the samples; no number is negative."""
    rows = [[float(price(s.schedule, s.nbytes, axis)) / s.seconds for axis in AXES] for s in samples]
    return Flat(*nonnegative(np.array(rows), np.ones(len(rows))).tolist())


def network_text(flat: Flat, comment: str) -> str:
    """Return the file of a flat network, as --network takes it."""
    costs = "".join(f"{name} = {value:.4g}\n" for name, value in flat._asdict().items())
    return f'# {comment}\ntopology = "flat"\n{costs}'
