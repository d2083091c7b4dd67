"""The gossips for unequal data against their papers' formulas, written for all ranks at once.

Rank r has the gradient a(r) (x - b(r)), so the best model for all is sum(a b) / sum(a).
"""

from functools import partial

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.analysis.consensus import mixed, rounds_of
from mpitrain.collectives import one_peer_exponential, ring
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.double_tree import two_trees
from mpitrain.collectives.mixing import mean_of, push
from mpitrain.errors import UsageError
from mpitrain.nn import Linear, Sequential
from mpitrain.nn.layout import Layout
from mpitrain.optim import SGD, Adam, AdamW, Lion
from mpitrain.parallel import Mesh, strategy_named
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.strategies.longer_steps import LongerSteps
from mpitrain.parallel.update import Update

NAMES = ["gossip", "tracking", "d2", "quasi_global", "relaysum"]
RATES = [0.02, 0.05, *np.linspace(0.1, 0, 10).tolist()]
SIZES = [pytest.param(size, marks=[pytest.mark.thorough] * (size != 5)) for size in (1, 2, 3, 5, 8)]
PLAIN = partial(SGD, momentum=0.0)


def problem(size):
    random = np.random.default_rng(size)
    return random.uniform(0.2, 2, (size, 12)), random.standard_normal((size, 12))


def gradient(x):
    a, b = problem(len(x))
    return a * (x - b)


def best(size):
    a, b = problem(size)
    return np.tile((a * b).sum(0) / a.sum(0), (size, 1))


def trained(name, size, optimiser=PLAIN, rates=RATES, graph=None, overflows=(), dtype=np.float64, clip=np.inf):
    """Return all ranks' models. In the steps `overflows`, the gradient of rank 0 is not finite."""
    a, b = problem(size)

    def program(world):
        model = Sequential(fc=Linear(3, 3))
        partition = ModelPartition(model, Mesh(world), "1f1b", None, np.empty)
        updating = partial(Update, partition=partition, optimiser=optimiser, scaled=bool(overflows), clip=clip)
        own = strategy_named(name)(
            world, Layout.of(model), updating, dtype=dtype, **({"graph": graph} if graph else {})
        )
        own.masters[...] = 0
        for step, rate in enumerate(rates):
            own.begin(step)
            own.gradients[...] = own.update.scale * a[world.rank] * (own.masters - b[world.rank])
            if step in overflows and world.rank == 0:
                own.gradients[0] = np.inf
            own.scored(0.0, 0)
            own.step(rate)
        own.close()
        return own.masters.copy()

    return np.array(virtual.run(program, size).results)


def weights(size, step, graph=one_peer_exponential.gossip):
    return mixed(graph.schedule(size, round=step % rounds_of(graph, size))) if size > 1 else np.eye(1)


@pytest.mark.parametrize("size", SIZES)
def test_tracking_is_that_of_pu_and_nedic(size):
    x = np.zeros((size, 12))
    y = gradient(x)
    for step, rate in enumerate(RATES):
        new = weights(size, step) @ (x - rate * y)
        x, y = new, weights(size, step) @ y + gradient(new) - gradient(x)
    np.testing.assert_allclose(trained("tracking", size), x, atol=1e-13)


@pytest.mark.parametrize("size", SIZES)
def test_d2_is_exact_diffusion(size):
    x = last = np.zeros((size, 12))
    for rate in RATES:
        psi = x - rate * gradient(x)
        x, last = (np.eye(size) + weights(size, 0, ring.gossip)) / 2 @ (psi + x - last), psi
    np.testing.assert_allclose(trained("d2", size), x, atol=1e-13)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("nesterov", [False, True])
def test_quasi_global_is_that_of_lin_et_al(size, nesterov):
    x = quasi = np.zeros((size, 12))
    for step, rate in enumerate(RATES):
        slope = gradient(x) + 0.1 * x
        m = 0.8 * quasi + slope
        new = weights(size, step) @ (x - rate * (slope + 0.8 * m if nesterov else m))
        x, quasi = new, 0.7 * quasi + 0.3 * (x - new) / (rate or 1)
    optimiser = partial(SGD, momentum=0.8, nesterov=nesterov, weight_decay=0.1)
    np.testing.assert_allclose(trained("quasi_global(mu=0.7)", size, optimiser), x, atol=1e-13)


@pytest.mark.parametrize("size", SIZES)
def test_relaysum_takes_the_mean_of_models_as_old_as_their_ranks_are_far(size):
    hops = []
    for tree in two_trees(size):
        near = np.eye(size)[tree.parents]
        near = near + near.T + np.eye(size)
        hops.append(sum(np.linalg.matrix_power(near, power) == 0 for power in range(1, size + 1)))
    x, history = np.zeros((size, 12)), []
    for rate in RATES:
        history.insert(0, x - rate * gradient(x))
        for rank in range(size):
            for delays, half in zip(hops, (slice(0, 6), slice(6, 12)), strict=True):
                known = [history[age][peer, half] for peer, age in enumerate(delays[rank]) if age < len(history)]
                x[rank, half] = np.mean(known, axis=0)
    np.testing.assert_allclose(trained("relaysum", size), x, atol=1e-13)


@pytest.mark.parametrize("size", SIZES)
def test_gossip_is_its_formula(size):
    x = drift = np.zeros((size, 12))
    for step, (last, rate) in enumerate(zip([RATES[0], *RATES], RATES, strict=False)):
        drift = 0.998 * min(1, rate / last) * drift
        sent = x + drift - rate * gradient(x)
        x = weights(size, step) @ sent
        drift = drift + (x - sent) / 4
    np.testing.assert_allclose(trained("gossip", size), x, atol=1e-13)


def gossiped(size, rates, step_of):
    """Return the models after gossip around an optimiser, `step_of(x, gradients, step, rate, k)`."""
    x = drift = offset = sums = previous = np.zeros((size, 12))
    window, signal = {2: 9}.get(rounds_of(one_peer_exponential.gossip, size), 8), np.ones((size, 1))
    for step, (last, rate) in enumerate(zip([rates[0], *rates], rates, strict=False)):
        drift, corrected = 0.998 * min(1, rate / last) * drift, gradient(x) + offset
        sent, sums = step_of(x + drift, corrected, step, rate, np.minimum(1 / signal, size)), sums + corrected
        direction = corrected / np.linalg.norm(corrected, axis=1, keepdims=True)
        signal = 0.8 * signal + 0.2 * (abs((direction * previous).sum(1, keepdims=True)) if step else 0.5)
        previous = direction
        x = weights(size, step) @ sent
        drift = drift + (x - sent) / 4
        if step % window == window - 1:
            offset, sums = 0.998 * offset + (weights(size, step) @ sums - sums) / (2 * window), 0 * sums
    return x


LONG = np.linspace(0.1, 0.01, 35).tolist()


@pytest.mark.parametrize("size", SIZES[1:])
def test_under_gossip_adam_divides_by_the_moment_of_a_running_mean(size):
    mean, square, smoothed = np.zeros((3, size, 12))

    def adamw(x, gradients, step, rate, k):
        smoothed[...] += (gradients - smoothed) * 2 / (1 + k)
        mean[...], square[...] = 0.9 * mean + 0.1 * gradients, 0.999 * square + 0.001 * smoothed**2
        root = np.sqrt(square / (1 - 0.999 ** (step + 1)))
        return (1 - 0.01 * rate) * x - rate * mean / (1 - 0.9 ** (step + 1)) / (root + 1e-8)

    np.testing.assert_allclose(trained("gossip", size, AdamW, LONG), gossiped(size, LONG, adamw), atol=1e-11)


@pytest.mark.parametrize("size", SIZES[1:])
def test_under_gossip_lion_gets_a_higher_rate_and_decays_as_before(size):
    mean, factors = np.zeros((size, 12)), []

    def lion(x, gradients, step, rate, k):
        direction, mean[...] = np.sign(0.9 * mean + 0.1 * gradients), 0.99 * mean + 0.01 * gradients
        factors.append(np.min(k) ** 0.5)
        return (1 - 0.5 * rate) * x - k**0.5 * rate * direction

    found = trained("gossip", size, partial(Lion, weight_decay=0.5), LONG)
    np.testing.assert_allclose(found, gossiped(size, LONG, lion), atol=1e-11)
    assert max(factors) > 1.05


@pytest.mark.parametrize(("sign", "k"), [(0, 5), (1, 1), (-1, 1)], ids=["noise", "steady", "swinging"])
def test_steps_are_longer_only_for_noise(sign, k):
    longer = LongerSteps(np.zeros(1640, np.float32), 5, is_adam=True)
    for step in range(30):
        gradients = np.full(1640, sign**step) if sign else np.random.default_rng(step).normal(size=1640)
        gradients, norm = gradients.astype(np.float32), float(np.linalg.norm(gradients))
        longer.compare(gradients, norm)
        longer.measure_signal(gradients, norm, lambda vector: float(np.linalg.norm(vector)))
    assert (longer.newest_share, longer.rate(1.0)) == pytest.approx((2 / (1 + k), k**0.5), abs=1e-3)


@pytest.mark.thorough
@pytest.mark.parametrize("graph", ["one_peer_exponential", "ring", "torus", "exponential", "direct"])
@pytest.mark.parametrize("size", [2, 3, 6])
def test_each_model_of_gossip_ends_at_the_best_for_all_while_the_rate_stays(graph, size):
    run = partial(trained, size=size, optimiser=SGD, rates=[0.02] * 150)
    errors = [abs(run(f"{name}(graph={graph})") - best(size)).max() for name in ("gossip", "sgp")]
    assert errors[0] < max(errors[1] / 10, 2e-3)


@pytest.mark.thorough
def test_adam_ends_at_the_best_for_all_although_each_rank_normalises_its_gradient():
    run = partial(trained, size=5, optimiser=Adam, rates=[0.02] * 500)
    assert abs(run("gossip") - best(5)).max() < 0.02 < 0.2 < abs(run("sgp").mean(0) - best(5)).max()


@pytest.mark.thorough
@pytest.mark.parametrize("name", [*NAMES, "gossip with Adam"])
def test_a_rank_whose_step_is_skipped_still_exchanges(name):
    optimiser = Adam if " " in name else partial(SGD, momentum=0.5)
    found = trained(name.split()[0], 3, optimiser, [0.02] * 400, overflows=(0, 6, 7, 20))
    np.testing.assert_allclose(found, best(3), atol=0.1)


@pytest.mark.thorough
def test_a_rate_that_falls_to_nothing_and_restarts_blows_nothing_up():
    found = trained("gossip", 5, SGD, [0.05] * 9 + [1e-12] * 3 + [0.0] + [1e-12] + [0.05] * 3, dtype=np.float32)
    assert abs(found).max() < 2 * abs(problem(5)[1]).max()


@collective("gossip", chunks=whole)
def circle(rank, size):
    """Everyone sends to the right. With the usual gain, waves would grow along it."""
    yield mean_of([(rank + 1) % size], [(rank - 1) % size])


@collective("gossip", chunks=whole)
def star(rank, size):
    """Rank 0 talks to all."""
    peers = [0] if rank else range(1, size)
    yield push(peers, peers)


@pytest.mark.thorough
def test_gossip_lowers_its_gain_on_a_graph_that_needs_that():
    found = trained("gossip", 12, rates=[0.02] * 400, graph=circle)
    assert abs(found - best(12)).max() < abs(trained("sgp", 12, rates=[0.02] * 400, graph=circle) - best(12)).max() / 4


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("d2(graph=one_peer_exponential)", {}, "on 5 ranks it changes or is directed: expected one symmetric round"),
        ("d2(graph=exponential)", {}, "changes or is directed"),
        ("d2", {"graph": circle}, r"d2\(graph=circle\): on 5 ranks"),
        ("gossip", {"graph": star}, r"gossip\(graph=star\): its ranks do not take means"),
        ("quasi_global", {"optimiser": Adam}, "expected the optimiser SGD"),
    ],
)
def test_a_method_refuses_what_it_cannot_run_on(name, options, text):
    with pytest.raises(UsageError, match=text):
        trained(name, 5, **options)


def test_d2_takes_a_graph_that_is_symmetric_on_so_few_ranks():
    np.testing.assert_array_equal(trained("d2", 2, graph=circle), trained("d2(graph=one_peer_exponential)", 2))
