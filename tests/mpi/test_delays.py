"""Ranks in shared memory, each stopped at random between any two of its reads, writes and flags: sums stay right.

Here every action first reads its source and then writes its target, with pauses before, between and after.
"""

import random
import time
from functools import partial

import numpy as np
import pytest
from cases import EVERY, case, contributions
from mpi4py import MPI

from mpitrain.analysis.consensus import mixed
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import binding as tiles

pytestmark = pytest.mark.mpi

SEEDS = 40


class Pauses:
    """Mostly none, so that races are run; sometimes long, so that others overtake."""

    def __init__(self, rank):
        self.rank = rank
        self.seed(0)

    def seed(self, seed):
        self.random = random.Random(seed * 64 + self.rank)
        self.share = self.random.choice((0.02, 0.2))  # some ranks are slow throughout

    def __call__(self):
        if self.random.random() < self.share:
            time.sleep(self.random.random() ** 3 * 3e-4)


@pytest.fixture
def pausing(monkeypatch):
    """A world on the shared engine that pauses everywhere, on very small tiles, and its pauses.

    Not in checked mode: to compare calls keeps the ranks in step, and would hide waits that are missing.
    """
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    world = MPIWorld(MPI.COMM_WORLD, engine="shared") if MPI.COMM_WORLD.size > 1 else None
    if world is None:
        yield None, None
        return
    pauses, bound, sync = Pauses(world.rank), tiles._bound, world.shared.fence

    def act(held, source, action):
        pauses()
        held[...] = source
        pauses()
        action()

    def pausing_bound(action, source, target, op):
        held = np.empty_like(source)
        return partial(act, held, source, bound(action, held, target, op))

    def pausing_sync():  # after a wait, and before a flag
        pauses()
        sync()

    monkeypatch.setattr(tiles, "_bound", pausing_bound)
    monkeypatch.setattr(world.shared, "fence", pausing_sync)
    yield world, pauses
    monkeypatch.undo()
    world.close()


def wrong_results(world, pauses, collective, algorithm):
    """For how many seeds this rank's result is not what NumPy says. Nothing but the call itself keeps ranks in step."""
    size, rank, root = world.size, world.rank, world.size - 1
    count = 2 * size
    given, room, arguments, _ = case(collective, contributions(size, count), rank, root, equal_blocks=True)
    buffer, into = world.empty(count, "float64")[: np.size(given)], world.empty(count, "float64")[: room or 0]
    received = {} if room is None else {"received": into}
    plan = world.plan(collective, None if given is None else buffer, algorithm=algorithm, **received, **arguments)
    weights = mixed(CATALOGUE[collective][algorithm].schedule(size))[rank] if collective == "gossip" else None
    wrong = 0
    for seed in range(SEEDS):
        pauses.seed(seed)
        given, *_, wanted = case(collective, contributions(size, count, seed), rank, root, equal_blocks=True)
        if given is not None:
            buffer[:] = given
        got = plan.run()
        if weights is not None:
            wrong += not np.allclose(got, weights @ contributions(size, count, seed), atol=1e-9)
        elif wanted is not None and not np.array_equal(got, wanted):
            wrong += 1
    plan.free()
    return wrong


@pytest.mark.parametrize(("collective", "algorithm"), EVERY)
def test_sums_stay_right_however_ranks_are_delayed(pausing, collective, algorithm):
    world, pauses = pausing
    if world is None:
        return
    assert wrong_results(world, pauses, collective, algorithm) == 0
