"""The outer steps of SparseLoCo and NoLoCo are those of their papers' formulas.

Rank r has the gradient x - b(r), and takes steps of plain SGD.
"""

from functools import partial
from itertools import product

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.analysis.consensus import mixed, rounds_of
from mpitrain.collectives.catalogue import gossip_named
from mpitrain.collectives.mixing import mean_of, push
from mpitrain.collectives.steps import Step
from mpitrain.errors import UsageError
from mpitrain.nn import Linear, Sequential
from mpitrain.nn.layout import Layout
from mpitrain.optim import SGD
from mpitrain.parallel import Mesh, strategy_named
from mpitrain.parallel.compressors import ChunkedTopK
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.traffic import Traffic
from mpitrain.parallel.update import Update

RATE, EVERY, COUNT = 0.1, 3, 70 * 71


def wanted(size):
    return np.random.default_rng(size).standard_normal((size, COUNT))


def trained(strategy, size, steps, first=0, start=0.0):
    """Return each rank's parameters after the steps from the `first` on, and the bytes that rank 0 has sent."""
    places = wanted(size)

    def program(world):
        model, traffic = Sequential(fc=Linear(70, 70)), Traffic()
        partition = ModelPartition(model, Mesh(world), "1f1b", None, np.empty)
        updating = partial(Update, world=world, partition=partition, optimiser=partial(SGD, momentum=0.0))
        own = strategy(traffic.around(world), Layout.of(model), updating, dtype=np.float64, every=EVERY)
        for vector in own.masters, own.start:
            vector[...] = start
        with traffic:
            for step in range(first, steps):
                own.begin(step)
                own.gradients[...] = own.values - places[world.rank]
                own.scored(0.0, 0)
                own.step(RATE)
        own.close()
        return own.values, traffic.sent[0]

    results = virtual.run(program, size).results
    return np.array([values for values, _ in results]), results[0][1]


def after_steps(models, count):
    return wanted(len(models)) + (models - wanted(len(models))) * (1 - RATE) ** count


def weights_of(graph, size):
    graph = gossip_named(graph)
    return [mixed(graph.schedule(size, round=number)) for number in range(max(1, rounds_of(graph, size)))]


def largest_in_two_bits(vector, kept):
    sent = np.zeros(len(vector))
    for start in range(0, len(vector), 4096):
        places = start + np.argsort(-abs(vector[start : start + 4096]))[:kept]
        places = places[vector[places] != 0]
        is_large = abs(vector[places]) > abs(vector[places]).sum() / max(1, len(places))
        for some in (one for one in (places[is_large], places[~is_large]) if len(one)):
            sent[some] = np.sign(vector[some]) * abs(vector[some]).mean()
    return sent


@pytest.mark.parametrize("count", [1, 5, 4096, 4097, 9001, pytest.param(1_100_000, marks=pytest.mark.thorough)])
@pytest.mark.parametrize(("share", "zeros"), [(1 / 32, 0), (0.0001, 0), (1, 0.5), (0.1, 0.99), (0.1, 1)])
def test_14_bits_for_each_number_that_is_sent_and_zeros_stay_zeros(count, share, zeros):
    random = np.random.default_rng(count)
    vector = (random.standard_normal(count) * (random.random(count) >= zeros)).astype(np.float32)
    compressor = ChunkedTopK(Layout.of(Linear(count, 1, bias=False)), 0, share)
    packed, found, kept = compressor.pack(vector), np.ones_like(vector), min(count, max(1, round(share * 4096)))
    compressor.add(packed, found, 0.5)
    np.testing.assert_allclose(found, 1 + 0.5 * largest_in_two_bits(vector, kept), atol=1e-6)
    chunks = -(-count // 4096)
    assert packed.dtype == np.uint8 and 0 <= packed.size - chunks * (8 + kept * 14 / 8) < 7


@pytest.mark.parametrize(
    ("graph", "size", "kept"),
    [("", 1, 128), ("", 3, 128), ("ring", 1, 128), ("ring", 5, 128), ("one_peer_exponential", 4, 64)],
)
def test_sparse_loco_follows_its_paper_and_on_a_graph_adds_chocos_pull(graph, size, kept):
    """Sarfi et al. 2025, algorithm 1."""
    weights = np.mean(weights_of(graph or "direct", size), axis=0)
    if graph and size > 1:
        weights = np.eye(size) + (weights - np.eye(size)) * min(1, 0.5 / (1 - weights[0, 0]))
    start, shown, error = np.zeros((3, size, COUNT))
    for _ in range(4):
        error = 0.95 * error + start - after_steps(start, EVERY) + (0.1 / 0.8 if graph else 0) * (shown - start)
        sent = np.array([largest_in_two_bits(one, kept) for one in error])
        error, shown, start = error - sent, shown - 0.8 * sent, start - 0.8 * weights @ sent
    found, _ = trained(partial(strategy_named("diloco(outer_lr=0.8)", "topk"), graph=graph), size, 4 * EVERY)
    np.testing.assert_allclose(found, start, atol=1e-6)


def pairs(rank, size):
    for number in range(5):
        order = np.random.default_rng(number).permutation(size).tolist()
        yield mean_of([peer := order[order.index(rank) ^ 1]], [peer])


def onwards(rank, size):
    yield mean_of([(rank + 1) % size], [(rank - 1) % size])


@pytest.mark.parametrize(
    ("graph", "size", "gamma"), [(pairs, 6, 0.75), ("ring", 1, 1), ("ring", 5, 1), ("one_peer_exponential", 5, 0.75)]
)
def test_diloco_on_a_graph_takes_nolocos_step_one_step_late(graph, size, gamma):
    """Kolehmainen et al. 2025: delta = alpha delta + beta mean(theta - phi) - gamma (phi - mean(phi)); phi += delta."""
    rounds, (phi, delta) = weights_of(graph, size), np.zeros((2, size, COUNT))
    theta = after_steps(phi, 1)
    for number in range(1, 8):
        theta, mean = after_steps(theta, EVERY - 1), rounds[number % len(rounds)]
        delta = 0.5 * delta + 0.7 * mean @ (theta - phi) - gamma * (phi - mean @ phi)
        phi = phi + delta
        theta = phi + after_steps(theta, 1) - theta
    found, _ = trained(partial(strategy_named("diloco(fragments=1)"), graph=graph), size, 7 * EVERY + 1)
    np.testing.assert_allclose(found, theta, atol=1e-12)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("graph", "compress"),
    [*product([onwards, "exponential", "one_peer_exponential", "torus"], [None, "topk"]), ("base(1)", None)],
)
def test_momentum_is_stable_on_directed_and_changing_graphs(graph, compress):
    found, _ = trained(partial(strategy_named("diloco", compress), graph=graph), 9, 200 * EVERY)
    assert np.std(found - wanted(9).mean(axis=0)) < 2


@pytest.mark.parametrize("compress", [None, "topk"])
@pytest.mark.parametrize("graph", ["ring", "one_peer_exponential"])
def test_a_ranks_bytes_do_not_grow_with_the_ranks(graph, compress):
    few, many = (trained(strategy_named(f"diloco(graph={graph})", compress), size, EVERY)[1] for size in (3, 9))
    assert many == pytest.approx(few, rel=0.1)


def test_a_first_step_at_which_a_fragment_is_due_keeps_the_weights():
    found, _ = trained(strategy_named("diloco(graph=ring)"), 3, EVERY + 1, first=EVERY, start=5.0)
    np.testing.assert_allclose(found, after_steps(np.full((3, COUNT), 5.0), 1), atol=1e-12)


@pytest.mark.parametrize(("name", "compress"), [("diloco", None), ("diloco", "topk"), ("local", "sign")])
def test_replicas_that_exchange_only_changes_begin_with_one_model(name, compress):
    def program(world):
        model = Sequential(fc=Linear(3, 2))
        partition = ModelPartition(model, Mesh(world), "1f1b", None, np.empty)
        updating = partial(Update, world=world, partition=partition, optimiser=SGD)
        own = strategy_named(name, compress)(world, Layout.of(model), updating, seed=world.rank)
        own.close()
        return np.array([own.values, own.start])

    first, *others = virtual.run(program, 3).results
    np.testing.assert_array_equal(others, [first, first])


def uneven(rank, size):
    yield push([(rank + 1) % size, *([2] if rank == 0 else [])], [(rank - 1) % size, *([0] if rank == 2 else [])])


@pytest.mark.parametrize(
    ("compress", "options", "fault"),
    [
        ("qsgd", {"graph": "ring"}, "expected the compressor topk, or none"),
        (None, {"graph": "ring", "algorithm": "tree"}, "omit the algorithm"),
        ("topk", {"graph": uneven}, r"diloco\(graph=uneven\): its ranks do not take means"),
        (None, {"graph": lambda rank, size: [Step()]}, "expected a graph that joins all$"),
    ],
)
def test_refusals(compress, options, fault):
    with pytest.raises(UsageError, match=f"(?m){fault}"):
        trained(partial(strategy_named("diloco", compress), **options), 4, 0)
