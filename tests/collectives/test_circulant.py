"""The circulant algorithms have the facts of their paper, for every number of ranks.

Traeff, Optimal, non-pipelined reduce-scatter and allreduce algorithms, arXiv 2410.14234, 2024
Traeff, Optimal broadcast schedules in logarithmic time, arXiv 2407.18004, 2024
"""

from math import ceil, log2

import pytest

from mpitrain.analysis.price import price
from mpitrain.analysis.price.estimate import estimate
from mpitrain.analysis.price.quick import Links, terms
from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import rounds
from mpitrain.collectives import circulant, hierarchical
from mpitrain.collectives.steps import Reduce, chunk_count, scratch_chunks
from mpitrain.interconnect import Network
from mpitrain.interconnect.topology import Wire


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("algorithm", "halves", "sums"),
    [(circulant.reduce_scatter, 1, 1), (circulant.allgather, 1, 0), (circulant.allreduce, 2, 1)],
    ids=str,
)
def test_each_half_takes_log_p_rounds_and_moves_p_minus_1_blocks(algorithm, halves, sums):
    for size in range(1, 34):
        for program in algorithm.schedule(size).programs:
            assert len(program) == halves * ceil(log2(size))
            assert all(len(step.outgoing) == len(step.incoming) == 1 for step in program)
            assert sum(chunk_count(step.send) for step in program) == halves * (size - 1)
            received = [receive for step in program for receive in step.recv]
            assert chunk_count(received) == halves * (size - 1)
            assert chunk_count(receive for receive in received if isinstance(receive, Reduce)) == sums * (size - 1)
            assert scratch_chunks(program) == 0


def test_skips_are_halved_and_rounded_up():
    for rank, program in enumerate(circulant.allreduce.schedule(22).programs):
        assert [(step.send[0].peer - rank) % 22 for step in program[:5]] == [11, 6, 3, 2, 1]
        assert [(rank - step.send[0].peer) % 22 for step in program[5:]] == [1, 2, 3, 6, 11]


@pytest.mark.parametrize(("collective", "halves"), [("reduce_scatter", 1), ("allgather", 1), ("allreduce", 2)])
@pytest.mark.parametrize("nodes", [6, 12])
def test_a_rank_sends_log_m_messages_to_other_nodes(collective, halves, nodes):
    """The quick price counts as many. For the plain circulant on a flat network, it is the exact price."""
    algorithm = getattr(hierarchical, collective).with_given(ranks_per_node=2, outer="circulant")
    schedule, expected = algorithm.schedule(2 * nodes), halves * ceil(log2(nodes))
    for rank, program in enumerate(schedule.programs):
        assert sum(first.peer // 2 != rank // 2 for step in program for first, *_ in step.outgoing) == expected
    between = {found.algorithm: found for found in terms(collective, 2 * nodes, (2,) * nodes)}
    assert between["hierarchical(outer=circulant)"].far == expected
    [alone] = [found for found in terms(collective, nodes) if found.algorithm == "circulant"]
    exact = price(getattr(circulant, collective).schedule(nodes), 1 << 16, "flat")
    assert alone.seconds(1 << 16, Links(Wire(1.5e-6, 8e-11), Wire(1.5e-6, 8e-11), 5e-11)) == pytest.approx(exact)


@pytest.mark.parametrize("sizes", [(2, 3, 5, 8, 17), pytest.param((*range(2, 40), 129), marks=pytest.mark.thorough)])
def test_a_broadcast_of_n_blocks_takes_n_minus_1_plus_log_p_rounds(sizes):
    """In a round a rank sends one block and receives one, and all use the same log p skips."""
    for size in sizes:
        for blocks in (1, 2, 11):
            schedule = circulant.bcast.schedule(size, segments=blocks, root=size // 2)
            prove(schedule)
            assert rounds(schedule) == blocks - 1 + ceil(log2(size))
            skips = set()
            for rank, program in enumerate(schedule.programs):
                assert all(chunk_count(step.send) <= 1 >= chunk_count(step.recv) for step in program)
                assert sum(len(step.recv) for step in program) == blocks * (rank != schedule.root)
                skips |= {(send.peer - rank) % size for step in program for send in step.send}
            assert len(skips) == ceil(log2(size))


def test_auto_does_not_price_what_nobody_has_measured():
    priced = {f"{one.algorithm}.{name}" for name in ("allreduce", "bcast") for one in terms(name, 6)}
    assert "circulant.allreduce" in priced
    assert not priced & {"circulant.bcast", "trivance.allreduce", "multiport_swing.allreduce"}


@pytest.mark.parametrize("size", [5, 11, 33])
def test_the_price_of_a_broadcast_is_that_of_its_rounds(size):
    """Also where it is found from the first segments alone, as on many ranks."""
    found = estimate(circulant.bcast.schedule(size, segments=64), Network.flat(1, 1, 0), quick=0)
    assert found.lower.at(64) == found.upper.at(64) == 2 * (64 - 1 + ceil(log2(size)))
