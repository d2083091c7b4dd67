"""On a problem whose solution is known, each strategy goes where its theory says.

Rank r wants to be at b(r), all equally strongly: its gradient is x - b(r). So the best for all is the mean of b.
"""

from functools import partial

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.analysis.consensus import mixed, rounds_of
from mpitrain.collectives import exponential, one_peer_exponential, ring
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.mixing import push
from mpitrain.errors import UsageError
from mpitrain.nn import Linear, Sequential
from mpitrain.nn.layout import Layout
from mpitrain.optim import SGD
from mpitrain.parallel import Mesh
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.strategies.catalogue import strategy_named
from mpitrain.parallel.update import Update

pytestmark = pytest.mark.thorough

SIZES = [4, 8]
RATE = 0.1


def wanted(size):
    return np.random.default_rng(size).standard_normal((size, 12))


def trained(strategy, size, steps=300, momentum=0.0, wrong=None):
    """(size, 12): every rank's parameters after so many steps, and their mean as it is evaluated."""
    places = wanted(size)

    def program(world):
        model = Sequential(fc=Linear(3, 3))
        layout = Layout.of(model)
        partition = ModelPartition(model, Mesh(world), "1f1b", None, np.empty)
        updating = partial(Update, world=world, partition=partition, optimiser=partial(SGD, momentum=momentum))
        own = strategy(world, layout, updating, dtype=np.float64)
        own.load_state(own.state() | own.own_state() | {"values": np.zeros(own.masters.shape)})
        for step in range(steps):
            world.compute(seconds=1e-3)
            own.begin(step)
            own.gradients[...] = own.values - places[world.rank]
            if not own.of_own_samples:
                own.gradients /= size
            if wrong is not None and world.rank == 0:
                own.gradients[...] = wrong
            own.scored(0.0, 0)
            for unit in layout.units:
                own.finished(unit)
            own.step(RATE)
        own.rest()
        world.barrier()
        own.met()
        kept = own.values.copy()
        with own.consensus():
            together = own.values.copy()
        own.close()
        return kept, together

    found = virtual.run(program, size).results
    for _, together in found[1:]:
        np.testing.assert_allclose(together, found[0][1])
    return np.array([kept for kept, _ in found]), found[0][1]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(
    "name", ["sync", "local(every=1)", "local(every=8)", "server(staleness=0)", "dpsgd", "dpsgd(graph=exponential)"]
)
def test_the_mean_goes_down_the_mean_gradient(name, size):
    """Wherever the single models are: x' = x - rate (x - b), and (1 - rate)^k of the way is left after k steps."""
    _, mean = trained(strategy_named(name), size, steps=24)
    np.testing.assert_allclose(mean, (1 - 0.9**24) * wanted(size).mean(0), atol=1e-12)


def left(graph, size, adapt_first):
    """Where a gossip comes to rest: x = W x - rate (x - b), or x = W (x - rate (x - b))."""
    mix, one = mixed(graph.schedule(size)), np.eye(size)
    if adapt_first:
        return np.linalg.solve(one - (1 - RATE) * mix, RATE * mix @ wanted(size))
    return np.linalg.solve(one - mix + RATE * one, RATE * wanted(size))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("graph", [ring.gossip, exponential.gossip])
def test_gossips_rest_where_pulls_and_means_balance(graph, size):
    """Yuan, Ling and Yin 2016, section 2: a neighbourhood that shrinks with the rate."""
    for name, adapt_first in (("dpsgd", False), ("sgp", True)):
        found, _ = trained(strategy_named(f"{name}(graph={graph.name})"), size, 400)
        np.testing.assert_allclose(found, left(graph, size, adapt_first), atol=1e-9)


@pytest.mark.parametrize("size", SIZES)
def test_one_peer_at_a_time_ends_near_the_mean(size):
    """After a cycle of rounds all have exactly the mean of what they had, but for the steps in between."""
    found, mean = trained(strategy_named("sgp"), size, 400)
    rounds = rounds_of(one_peer_exponential.gossip, size)
    np.testing.assert_allclose(mean, wanted(size).mean(0), atol=1e-9)
    assert np.abs(found - mean).max() < RATE * rounds * np.abs(wanted(size)).max()


@collective("gossip", chunks=whole)
def uneven(rank, size):
    """Everyone sends to the right; rank 0 also to all others that are even."""
    to = {0: {1, *range(2, size, 2)}}.get(rank, {(rank + 1) % size})
    yield push(sorted(to), sorted({(rank - 1) % size, *([0] if rank and rank % 2 == 0 else [])}))


def left_by_push_sum(size):
    """x = P (x - rate (x / w - b)) with w = P w: all x / w come near one value, which no x does."""
    mix, one = mixed(uneven.schedule(size)), np.eye(size)
    weights = np.linalg.matrix_power(mix, 10_000) @ np.ones(size)
    found = np.linalg.solve(one - mix + RATE * mix / weights, RATE * mix @ wanted(size))
    return found / weights[:, None]


def test_push_sum_on_an_uneven_graph():
    for size in (4, 8):
        found, mean = trained(partial(strategy_named("sgp"), graph=uneven), size, 500)
        np.testing.assert_allclose(found, left_by_push_sum(size), atol=1e-9)
        np.testing.assert_allclose(mean, wanted(size).mean(0), atol=RATE * np.abs(wanted(size)).max())
        with pytest.raises(
            UsageError, match=r"dpsgd\(graph=uneven\): its ranks do not take means; use the strategy sgp"
        ):
            trained(partial(strategy_named("dpsgd"), graph=uneven), size, 1)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(
    ("name", "near"), [("diloco", 0.01), ("adpsgd", 2 * RATE), ("adpsgd(every=4)", 4 * RATE), ("server", RATE)]
)
def test_the_others_end_in_a_neighbourhood(name, near, size):
    _, mean = trained(strategy_named(name), size, 50 if name == "server" else 200)
    assert np.abs(mean - wanted(size).mean(0)).max() <= near * np.abs(wanted(size)).max()


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("size", [3, 4, 8])
@pytest.mark.parametrize("garbage", [1e30, np.nan, -np.inf])
@pytest.mark.parametrize("name", ["median", "trimmed_mean"])
def test_garbage_of_one_rank_does_not_spoil_the_run(name, garbage, size):
    """The result lies between what the others want; plain data parallel training is lost at once."""
    found, _ = trained(strategy_named(name), size, 100, wrong=garbage)
    others = wanted(size)[1:]
    assert (found[0] <= others.max(0) + 1e-3).all() and (found[0] >= others.min(0) - 1e-3).all()
