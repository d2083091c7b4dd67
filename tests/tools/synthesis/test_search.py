"""Synthesised schedules are right, and as fast as the cuts and the diameter of their networks allow."""

from contextlib import suppress
from random import Random

import numpy as np
import pytest

from mpitrain import ScheduleError, prove, virtual
from mpitrain.analysis.price import bound
from mpitrain.analysis.price.curve import schedule_for
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.interconnect import Cable, Network
from mpitrain.tools.synthesis.search import PHASES, synthesise

ALPHA, BETA, GIB = 1e-6, 1e-10, 1 << 30


def torus(*shape, links=(), alpha=ALPHA, beta=BETA, gamma=0, **others):
    return Network.torus(shape, alpha, beta, gamma, links=links, ports="links", **others)


def dragonfly(*shape, far=None):
    return Network.dragonfly(shape, ALPHA, BETA, 0, far=far, ports="links")


def graph(ranks, links, **others):
    return Network.graph(ranks, links, 0, alpha=ALPHA, beta=BETA, ports="links", **others)


def broken(*pairs):
    return [Cable(*ends, broken=True) for ends in pairs]


def made(collective, network, nbytes=GIB):
    found = synthesise(collective, network.topology.ranks, network, nbytes).made
    prove(found.schedule)
    assert found.seconds == virtual.simulate(found.schedule, nbytes, network)
    return found


def large(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


TWO_TRIANGLES = [Cable(*ends) for ends in ((0, 1), (1, 2), (2, 0), (3, 4), (4, 5), (5, 3), (0, 3))]

CUTS = [
    (torus(2, 3), 5, 3),
    (torus(3, 3, links=broken((0, 1))), 8, 3),
    (graph(6, TWO_TRIANGLES), 3, 1),
    (graph(5, [Cable(rank, (rank + 1) % 5, one_way=True) for rank in range(5)]), 4, 1),
    (torus(5, links=[Cable(0, 1, beta=BETA / 0.4)]), 4, 1.4),
]
"""A network, and its narrowest cut: so many blocks must pass so many links of `BETA`."""

LARGE_CUTS = [
    ("allgather", torus(4, 4, 4), 63, 6),
    ("reduce_scatter", torus(2, 3, 10), 59, 5),
    ("allreduce", torus(8, 8), 63, 4),
    ("allreduce", torus(8, 8, links=broken((0, 1), (18, 26), (35, 36), (45, 53))), 63, 3),
    ("allgather", dragonfly(8, 8), 63, 7),
    ("allreduce", dragonfly(5, 4, far=(5e-6, BETA / 0.4)), 16, 1.6),
]


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(
    ("collective", "network", "blocks", "links"),
    [
        *(("allgather", *cut) for cut in CUTS),
        *(large(collective, *cut) for collective in ("reduce_scatter", "allreduce") for cut in CUTS),
        *(large(*cut) for cut in LARGE_CUTS),
    ],
    ids=lambda value: str(value)[:16],
)
def test_a_gibibyte_is_within_15_percent_of_the_narrowest_cut(collective, network, blocks, links):
    least = len(PHASES[collective]) * blocks * GIB / network.topology.ranks * BETA / links
    assert least <= made(collective, network).seconds <= 1.15 * least


def test_sums_add_their_own_time_and_no_more():
    sent, summed = GIB * 8 / 9 * BETA / 4, GIB * 8 / 9 * 2e-11
    assert made("reduce_scatter", torus(3, 3, gamma=2e-11)).seconds == pytest.approx(sent + summed, rel=0.02)


@pytest.mark.thorough
def test_few_bytes_take_as_many_steps_as_the_diameter():
    found = made("allgather", torus(4, 4, hop=ALPHA), nbytes=16)
    assert max(map(len, found.schedule.programs)) == 4
    assert found.seconds == pytest.approx(4 * ALPHA, rel=0.01)


def test_a_reduce_scatter_follows_links_that_are_fast_one_way_only():
    slow = [Cable((rank + 1) % 5, rank, beta=1000 * BETA, one_way=True) for rank in range(5)]
    assert made("reduce_scatter", torus(5, links=slow)).seconds < 1.02 * GIB * 4 / 5 * BETA


def test_each_block_crosses_once_between_two_switches():
    links = [*(Cable(rank, "ab"[rank % 2]) for rank in range(6)), Cable("a", "b", beta=10 * BETA)]
    assert made("allgather", graph(6, links, switches=["a", "b"])).seconds < 1.15 * GIB / 2 * 10 * BETA


@pytest.mark.thorough
def test_virtual_ranks_get_the_sum():
    network = torus(2, 3)
    algorithm = made("allreduce", network).schedule.algorithm

    def main(world):
        for count in (0, 1, 101):
            data = np.arange(count) * 10.0**world.rank
            world.allreduce(data, algorithm=algorithm)
            np.testing.assert_array_equal(data, np.arange(count) * 111111.0)

    virtual.run(main, 6, network=network)


def random_network(random, ranks):
    alpha, beta, gamma = random.choice([0, ALPHA]), random.choice([0, BETA, BETA, BETA]), random.choice([0, 2e-11])
    others = {"ports": random.choice(["one", "links"]), "eager": random.choice([None, None, 4096])}
    ends = random.sample([*range(ranks), "a", "b"], ranks + 2)
    pairs = {*zip(ends, [*ends[1:], ends[0]], strict=True), *(tuple(random.sample(ends, 2)) for _ in range(2 * ranks))}
    links = [Cable(*pair, beta=random.uniform(0.2, 5) * beta, one_way=True) for pair in sorted(pairs, key=str)]
    return random.choice(
        [
            Network.flat(alpha, beta, gamma, **others),
            Network.nodes(2, (alpha, beta / 8), (5 * alpha, beta), gamma, rails=random.choice([1, 2, 4]), **others),
            Network.fat_tree((2, 2), alpha, beta, gamma, oversubscription=(2, 2), **others),
            Network.torus((3, 3), alpha, beta, gamma, links=broken((0, 1)), **others),
            Network.dragonfly(random.choice([(3, 3), (2, 2, 2)]), alpha, beta, gamma, far=(alpha, 3 * beta), **others),
            Network.graph(ranks, links, gamma, switches=["a", "b"], alpha=alpha, **others),
        ]
    )


@pytest.mark.parametrize("seed", [*range(5), *map(large, range(5, 120))])
def test_any_network_gets_a_right_schedule_that_is_not_behind_the_catalogue(seed):
    random = Random(seed)
    ranks, collective = (1, 2, 3, 5, 8)[seed % 5], list(PHASES)[seed % 3]
    network, nbytes = random_network(random, ranks), random.choice([0, 1, 4099, 1 << 18, GIB])
    outcome = synthesise(collective, ranks, network, nbytes)
    prove(outcome.made.schedule)
    assert bound(collective, ranks, network).at(nbytes) <= outcome.best.seconds * (1 + 1e-9)
    for algorithm in CATALOGUE[collective].values():
        with suppress(ScheduleError):
            theirs = virtual.simulate(schedule_for(algorithm, ranks, nbytes, network), nbytes, network)
            assert outcome.best.seconds <= theirs * (1 + 1e-8), algorithm
