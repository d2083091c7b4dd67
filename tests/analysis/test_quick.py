"""The rough price against exact ones: textbooks' formulas, `price`, and virtual ranks, whose clock is exact."""

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.analysis import card
from mpitrain.analysis.price import price
from mpitrain.analysis.price.curve import schedule_for
from mpitrain.analysis.price.quick import MEETING, Links, claimed, terms
from mpitrain.collectives.algorithm import segments_of
from mpitrain.collectives.catalogue import CATALOGUE, find, trusted
from mpitrain.collectives.steps import chunk_count
from mpitrain.interconnect import Network, read
from mpitrain.interconnect.topology import Wire
from mpitrain.tuning.cheapest import UNKNOWN
from mpitrain.tuning.choose import CHOSEN

FLAT = Links(Wire(1.5e-6, 8e-11), Wire(1.5e-6, 8e-11), 5e-11)
"""The network `flat`."""


def by_name(*call):
    return {found.algorithm: found for found in terms(*call)}


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [4, 12, 32])
@pytest.mark.parametrize(
    ("collective", "names"),
    [
        ("allreduce", ("ring", "torus", "recursive_doubling", "halving_doubling", "binomial_tree", "linear")),
        ("reduce_scatter", ("ring", "recursive_halving")),
        ("allgather", ("ring", "bruck", "recursive_doubling")),
        ("bcast", ("binomial_tree", "chain", "linear")),
        ("reduce", ("binomial_tree", "linear")),
    ],
)
def test_on_a_flat_network_it_is_the_price(collective, names, ranks):
    """Where all ranks do alike, or one of those that are looked at is the busiest."""
    for nbytes in (1 << 10, 1 << 20):
        found = by_name(collective, ranks, None, segments_of(nbytes))
        for name in names if ranks & (ranks - 1) == 0 else names[:1]:
            algorithm = CATALOGUE[collective][name].fitted(segments=segments_of(nbytes))
            exact = price(algorithm.schedule(ranks), nbytes, "flat")
            assert found[name].seconds(nbytes, FLAT) == pytest.approx(exact, rel=0.02), (name, nbytes)


def test_one_rank_alone_takes_no_time():
    assert all(found.seconds(1 << 20, FLAT) == 0 for collective in CATALOGUE for found in terms(collective, 1))


def test_messages_of_one_step_follow_each_other():
    """An allreduce of 4 ranks: a ring's 2 (p - 1) steps have a message each, direct's two steps p - 1 each."""
    found = by_name("allreduce", 4)
    assert (found["ring"].steps, found["ring"].far, found["ring"].near) == (6, 6, 0)
    assert found["ring"].ports == ((1.5, 0, 0.75),)
    assert (found["direct"].steps, found["direct"].far) == (2, 6)
    assert found["direct"].ports[0].far == pytest.approx(1.5 * MEETING)


def test_ranks_share_the_port_of_their_node():
    """Of a ring one rank sends to the next node; of lanes all do, a part of the data each."""
    found = by_name("allreduce", 8, (4, 4))
    assert [port.far for port in found["ring"].ports] == [0, 0, 0, pytest.approx(2 * 7 / 8)]
    assert [port.far for port in found["hierarchical"].ports] == pytest.approx([2 * 1 / 2] * 4)


CALLS = (
    ("allreduce", 64 << 10), ("allreduce", 1 << 20), ("bcast", 1 << 10), ("bcast", 256 << 10), ("reduce", 256 << 10),
    ("allgather", 64 << 10), ("reduce_scatter", 256 << 10),
)  # fmt: skip


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("network", ["flat", "cluster", "ethernet"])
def test_auto_is_close_to_the_best_algorithm(network):
    def seconds(collective, nbytes, algorithm):
        def main(world):
            getattr(world, collective)(np.zeros(nbytes, np.uint8), algorithm=algorithm)

        return virtual.run(main, 16, read(network)).seconds

    ratios = {call: seconds(*call, "auto") / min(seconds(*call, name) for name in trusted(call[0])) for call in CALLS}
    assert max(ratios.values()) <= 1.3, ratios
    assert sum(ratios.values()) / len(ratios) <= 1.1, ratios


@pytest.mark.thorough
@pytest.mark.parametrize(
    "network",
    [
        Network.torus((4, 4), 1e-6, 1e-10, 2e-11, ports="links"),
        Network.torus((16,), 1e-6, 1e-10, 2e-11),
        Network.dragonfly((4, 2, 2), 5e-7, 1e-10, 2e-11),
        Network.nodes(4, (5e-7, 2e-11), (2e-6, 1e-10), 2e-11, rails=4),
    ],
    ids=str,
)
def test_auto_follows_the_routes(network):
    for collective, nbytes in (("allreduce", 1 << 10), ("allreduce", 16 << 20), ("allgather", 1 << 20)):
        chosen = virtual.run(lambda world, call=(collective, nbytes): world.explain(*call), 16, network).results[0]
        times = {
            name: virtual.simulate(schedule_for(find(collective, name), 16, nbytes, network), nbytes, network)
            for name in (*CATALOGUE[collective], chosen.algorithm)
        }
        assert times[chosen.algorithm] <= 1.3 * min(times.values()), (chosen.algorithm, times)


@pytest.mark.parametrize(
    ("shape", "nbytes"),
    [
        ((4, 8), 256 << 10),
        *(
            pytest.param(shape, nbytes, marks=pytest.mark.thorough)
            for shape in ((8, 8), (4, 4, 4), (32,))
            for nbytes in (256 << 10, 1 << 20)
        ),
    ],
    ids=str,
)
def test_auto_broadcasts_well_on_a_torus(shape, nbytes):
    """`circulant` has the fewest steps, but its messages share links. Its ranks begin in different rounds."""
    network, ranks = Network.torus(shape, 1e-6, 1e-10, 5e-11), int(np.prod(shape))
    chosen = virtual.run(lambda world: world.explain("bcast", nbytes), ranks, network).results[0]
    times = {
        name: virtual.simulate(schedule_for(algorithm, ranks, nbytes, network), nbytes, network)
        for name, algorithm in CATALOGUE["bcast"].items()
    }
    assert times[chosen.algorithm] <= 1.35 * min(times.values()), (chosen.algorithm, times)


@pytest.mark.parametrize("segments", [1, 4, 64])
def test_a_chain_takes_all_its_steps(segments):
    """Pjesivac-Grbovic et al.: p - 2 + s messages, each of n / s bytes, until the last rank has everything."""
    chain = by_name("bcast", 64, None, segments)["chain"]
    assert (chain.far, chain.near) == (62 + segments, 0)
    assert chain.ports[0].far == pytest.approx((62 + segments) / segments)


def test_a_reduce_is_a_broadcast_backwards():
    """What a node with the root gets from others costs what it would cost to send it there."""
    bcast, reduce = (by_name(collective, 8, (4, 4))["binomial_tree"] for collective in ("bcast", "reduce"))
    assert (reduce.far, reduce.near) == (bcast.far, bcast.near)
    assert [port[:2] for port in reduce.ports] == [port[:2] for port in bcast.ports]


JOBS = [(1,) * 7, (2, 2), (3, 3, 3), (4, 1, 2), (2, 5, 5, 3), (8,) * 9]


def messages_of(steps):
    """Return the peer and the number of chunks of each message, and the chunks of local actions, step by step."""
    return [
        (
            [
                [(type(one[0]), one[0].peer, chunk_count(one)) for one in side]
                for side in (step.outgoing, step.incoming)
            ],
            sum(action.target.stop - action.target.start for action in step.local),
        )
        for step in steps
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("node_sizes", JOBS)
def test_an_outline_has_the_messages_of_the_program(node_sizes):
    for collective in ("allreduce", "reduce_scatter", "allgather", "alltoall"):
        for claims in claimed(collective, sum(node_sizes), node_sizes, 1, None):
            schedule = claims.algorithm.schedule(claims.ranks)
            for rank in range(min(claims.ranks, 15) if claims.name.startswith(("hierarchical", "bruck")) else 0):
                assert messages_of(card.outline(schedule, rank)) == messages_of(schedule.program(rank)), schedule


@pytest.mark.thorough
@pytest.mark.parametrize("node_sizes", JOBS)
def test_no_algorithm_is_ruled_out_by_its_card_at_the_time_that_its_programs_give(node_sizes):
    for collective in CHOSEN:
        for claims in claimed(collective, sum(node_sizes), node_sizes, 4, None):
            for nbytes in (0, 1 << 12, 1 << 30):
                seconds = claims.terms().seconds(nbytes, UNKNOWN) + claims.steps * UNKNOWN.step
                assert not claims.exceeds(seconds * (1 + 1e-9), nbytes, UNKNOWN), (claims.algorithm, nbytes)
