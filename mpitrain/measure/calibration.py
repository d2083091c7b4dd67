"""What `mpitrain calibrate` finds out: the flat network whose prices come nearest to what messages take here.

A few algorithms are measured that do all that there is to do: sum and copy, send one way and both ways, work alone
while others wait and all at once.
"""

from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

import numpy as np

from mpitrain.analysis.price import price
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import find
from mpitrain.collectives.schedule import Schedule
from mpitrain.engines.scheduled_world import fitted
from mpitrain.errors import UsageError
from mpitrain.interconnect import Network
from mpitrain.measure.alternating import QUANTILE, calls_in_a_row, take_turns
from mpitrain.measure.contenders import BENCHED, Memory, our_contender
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


class Sample(NamedTuple):
    """Seconds of a call, one of several in a row; `nbytes` are those of the whole buffer."""

    schedule: Schedule
    nbytes: int
    seconds: float


def measure(world: World, sizes: Sequence[int], rounds: int) -> Iterator[Sample]:
    """Of plans that send messages, `rounds` times in turns. Collective, and alike on all ranks."""
    dtype = np.dtype(np.float32)
    for nbytes, (collective, names) in product(sizes, MEASURED.items()):
        kind = BENCHED[collective]
        count = kind.elements(nbytes, dtype.itemsize, world.size)
        memory = Memory.of(world, collective, np.zeros(kind.room(count), dtype), count)
        ways, schedules = [], []
        for name in names:
            try:
                ways.append(our_contender(world, collective, memory, name, "mpi", adhoc=False))
            except UsageError:  # it does not apply at this number of ranks
                continue
            algorithm = find(collective, name)
            assert isinstance(algorithm, Algorithm)
            schedules.append(fitted(algorithm, nbytes, world.tuning.node_sizes).schedule(world.size))
        # The first call of a sample finds another algorithm's data in the caches.
        found = take_turns(world, [way.run for way in ways], rounds, calls_in_a_row(nbytes), uncounted=1)
        for way, schedule, seconds in zip(ways, schedules, np.quantile(found, QUANTILE, axis=0), strict=True):
            way.free()
            yield Sample(schedule, nbytes, float(seconds))


class Flat(NamedTuple):
    """Seconds a message, a byte sent, and a byte reduced."""

    alpha: float
    beta: float
    gamma: float


AXES = (Network.flat(1.0, 0.0, 0.0), Network.flat(0.0, 1.0, 0.0), Network.flat(0.0, 0.0, 1.0))


def flat_network(samples: Sequence[Sample]) -> Flat:
    """With which the samples' prices come nearest to what was measured, relatively: least squares, none below 0."""
    rows = np.array([[float(price(s.schedule, s.nbytes, axis)) / s.seconds for axis in AXES] for s in samples])
    fits = []
    for used in list(product((False, True), repeat=len(AXES)))[1:]:  # the best is that of some of them alone
        found = np.zeros(len(AXES))
        found[list(used)] = np.linalg.lstsq(rows[:, used], np.ones(len(rows)), rcond=None)[0]
        if found.min() >= 0:
            fits.append(found)
    return Flat(*min(fits, key=lambda fit: float(np.linalg.norm(rows @ fit - 1))).tolist())
