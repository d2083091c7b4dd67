"""On every kind of network an exact price is the time of virtual ranks, and bounds are bounds."""

from math import inf, lcm
from random import Random

import pytest
from networks import KINDS, random_network, virtual_seconds
from suites import FULL

from mpitrain import virtual
from mpitrain.analysis.price import bound, curve, rounds
from mpitrain.analysis.price.curve import schedule_for
from mpitrain.analysis.price.estimate import estimate_between
from mpitrain.analysis.price.walk import Sample
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Cable, Network

ALGORITHMS = [(collective, name) for collective, family in CATALOGUE.items() for name in family]
ROUNDING = 1e-9


def check(collective, name, kind, seed):
    """Run one call by its name, as a program would, and hold all that is said of its time against it."""
    random = Random(f"{collective} {name} {kind} {seed}")
    ports, eager = random.choice(["one", "links"]), random.choice([None, None, None, 0, 1000])
    network, ranks = random_network(kind, random, ports, eager)
    algorithm, nbytes = CATALOGUE[collective][name], random.choice([1, 3000, 30_000, 300_000])
    try:
        nbytes += -nbytes % (4 * lcm(ranks, schedule_for(algorithm, ranks, nbytes, network).chunks))
        nbytes = 1 if collective == "barrier" else nbytes
        schedule, priced = schedule_for(algorithm, ranks, nbytes, network), curve(name, algorithm, ranks, network)
    except ScheduleError:
        return  # it is not made for so many ranks
    case = f"{schedule}, {nbytes} bytes, eager {eager}, {network}"
    took = virtual_seconds(collective, name, ranks, nbytes, network, seed)
    times = [took, virtual.simulate(schedule, nbytes, network, seed)]
    sampled = estimate_between(schedule, network, (nbytes, nbytes), quick=0, most=0)  # as if there were many ranks
    for found in (priced.at(nbytes), sampled):
        assert float(found.lower.at(nbytes)) <= min(times) * (1 + ROUNDING), (found.how, case)
        assert found.upper is None or max(times) <= float(found.upper.at(nbytes)) * (1 + ROUNDING), (found.how, case)
        assert found.exact == (found.how not in ("bounds", "at least"))
    assert priced.at(nbytes).upper is not None, case
    least = bound(collective, ranks, network)
    assert least is None or least.at(nbytes) <= min(times) * (1 + ROUNDING), case


@pytest.mark.thorough
@pytest.mark.parametrize(("collective", "name"), ALGORITHMS)
def test_an_exact_price_is_the_virtual_time_and_bounds_are_bounds(collective, name):
    for kind in KINDS:
        for seed in range(2 if FULL else 1):
            check(collective, name, kind, seed)


@pytest.mark.parametrize("kind", KINDS)
def test_some_of_these_cases(kind):
    for collective, name in Random(kind).sample(ALGORITHMS, 2):
        check(collective, name, kind, seed=2)


LARGER = {
    "nodes": (Network.nodes(4, (5e-7, 1e-10), (2e-6, 1e-9), 3e-10), 64),
    "a node that is not full": (Network.nodes(8, (5e-7, 2e-9), (2e-6, 1e-9), 0, rails=2, ports="links"), 60),
    "torus": (Network.torus((8, 8), 1e-6, 1e-9, 3e-10), 64),
    "torus with ports": (Network.torus((4, 2, 8), 1e-6, 1e-9, 0, hop=3e-7, ports="links"), 64),
    "torus of threes": (Network.torus((9, 6), 1e-6, 1e-9, 0, ports="links"), 54),
    "slow link": (Network.torus((6, 8), 1e-6, 1e-9, 0, links=[Cable(20, 21, beta=5e-9)]), 48),
    "fat tree": (Network.fat_tree((4, 2), 1e-6, 1e-9, 0, (2, 2), hop=2e-7), 64),
    "dragonfly": (Network.dragonfly((8, 4, 2), 1e-6, 1e-9, 0), 64),
    "direct dragonfly": (Network.dragonfly((8, 8), 1e-6, 1e-9, 0, far=(1e-6, 2e-9), ports="links"), 64),
    "rows across switches": (Network.fat_tree((4,), 1e-6, 1e-9, 0, (4,)), 60),
    "rows across nodes": (Network.nodes(6, (1e-6, 1e-9), (1e-6, 1e-9), 0), 81),
    "a dragonfly that is not full": (Network.dragonfly((11, 3, 2), 1e-6, 1e-9, 0), 64),
}


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("kind", LARGER)
def test_some_ranks_speak_for_all(kind, monkeypatch):
    """With more ranks than a sample has, priced as if they were too many to follow, and then too many to watch."""
    (network, ranks), nbytes = LARGER[kind], 100_000
    for collective, name in ALGORITHMS if FULL else [*Random(kind).sample(ALGORITHMS, 20), ("allgather", "ring")]:
        try:
            schedule = schedule_for(CATALOGUE[collective][name], ranks, nbytes, network)
            found, of_some = sampled_prices(schedule, network, nbytes, monkeypatch)
        except ScheduleError:
            continue
        if found.upper is not None and (found.messages < ranks // 2 or (collective, name) == ("allgather", "ring")):
            took = virtual.simulate(schedule, nbytes, network)
            assert holds(found, nbytes, took) and holds(of_some, nbytes, took), schedule


def sampled_prices(schedule, network, nbytes, monkeypatch):
    """Return two estimates that follow no single messages: with room to watch all ranks, and without."""
    found = estimate_between(schedule, network, (nbytes, nbytes), quick=0, most=0)
    with monkeypatch.context() as patch:
        patch.setattr(rounds, "MESSAGES", Sample(schedule).weight * (schedule.size - 1))
        return found, estimate_between(schedule, network, (nbytes, nbytes), quick=0, most=0)


def holds(found, nbytes, took):
    lower, upper = (inf if lines is None else float(lines.at(nbytes)) for lines in found[:2])
    return lower <= took * (1 + ROUNDING) and took <= upper * (1 + ROUNDING)


@pytest.mark.thorough(except_for=["halving_doubling", "False"])
@pytest.mark.parametrize(
    ("name", "ranks", "radix", "exact"),
    [("torus", 48, 6, False), ("torus", 36, 3, True), ("halving_doubling", 32, 4, True)],
)
def test_some_switches_give_an_exact_price_only_if_the_messages_repeat(name, ranks, radix, exact, monkeypatch):
    """Rows of 8 end within some switches of 6. Those send twice as much as the first, the middle and the last one."""
    network, nbytes = Network.fat_tree((radix,), 1e-6, 1e-9, 0, (radix,)), 1 << 20
    schedule = schedule_for(CATALOGUE["allreduce"][name], ranks, nbytes, network)
    took = virtual.simulate(schedule, nbytes, network)
    for found in sampled_prices(schedule, network, nbytes, monkeypatch):
        assert holds(found, nbytes, took) and found.exact == exact
