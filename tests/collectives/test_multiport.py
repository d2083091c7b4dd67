"""Trivance and Swing on all ports have the partners and the counts of their papers.

De Sensi, Bonato, Saam and Hoefler, Swing: short-cutting rings for higher bandwidth allreduce, NSDI 2024
Juerss, Addanki and Schmid, Trivance: latency-optimal allreduce by shortcutting multiport networks, arXiv 2602.17254
"""

from math import prod

import pytest

from mpitrain import virtual
from mpitrain.analysis import card
from mpitrain.analysis.prove import prove
from mpitrain.collectives import multiport_swing, trivance
from mpitrain.collectives.steps import chunk_count
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network

BOTH = pytest.mark.parametrize("algorithm", [trivance.allreduce, multiport_swing.allreduce], ids=str)
LARGER = [(3, 3), (4, 4), (4, 5), (6, 2), (7, 3), (9, 3), (1, 5), (2, 3, 2), (3, 3, 3), (4, 2, 5), (8, 8)]


def sent(algorithm, sides, rank=0):
    """Return, for each step, the chunks that a rank sends to each peer."""
    program = algorithm.schedule(prod(sides), sides=sides).program(rank)
    return [{message[0].peer: chunk_count(message) for message in step.outgoing} for step in program]


def seconds(algorithm, sides):
    """Return the time on a torus with a port for each link, as a multiple of what one link takes for all the data."""
    network = Network.torus(sides, 0, 1e-9, 0, ports="links")
    nbytes = 1024 * prod(sides) * 2 * len(sides)
    return virtual.simulate(algorithm.schedule(prod(sides), sides=sides), nbytes, network) / (nbytes * 1e-9)


@BOTH
@pytest.mark.parametrize("sides", [(2, 3), *(pytest.param(one, marks=pytest.mark.thorough) for one in LARGER)], ids=str)
def test_proved_on_tori(algorithm, sides):
    schedule = algorithm.schedule(prod(sides), sides=sides)
    card.check(schedule, prove(schedule))


@BOTH
def test_sides_must_fit_the_ranks(algorithm):
    with pytest.raises(ScheduleError, match=r"^sides=2\+4 at size 6: expected sides whose product is 6$"):
        algorithm.schedule(6, sides=(2, 4)).program(0)
    assert algorithm.schedule(6, sides=6).programs == algorithm.schedule(6).programs


def test_trivance_triples_the_distance_and_takes_log3_steps():
    halves = [{1: 27, 80: 27}, {3: 9, 78: 9}, {9: 3, 72: 3}, {27: 1, 54: 1}]
    assert sent(trivance.allreduce, (81,)) == halves + halves[::-1]
    assert all(len(step.send) == 2 for step in trivance.allreduce.schedule(81).program(5))


def test_trivance_on_8_ranks_sends_what_the_authors_simulator_shows():
    """Its README: of 2,048 bytes, rank 6 first sends 768 to rank 7 and 512 to rank 5; it sends 3,584 in all."""
    steps = sent(trivance.allreduce, (8,), rank=6)
    assert {peer: 256 * chunks for peer, chunks in steps[0].items()} == {7: 768, 5: 512}
    assert sum(256 * chunks for step in steps for chunks in step.values()) == 3584


@pytest.mark.parametrize(("sides", "load"), [((9,), 2 / 3), ((3, 3), (1 / 3 + 1 / 9) / 2)], ids=str)
def test_trivance_loads_a_link_with_a_third_of_the_data_in_each_step(sides, load):
    """On a ring, 3^s messages of n / 3^(s + 1) share a link. On a torus, a part is n / D, and distances grow later."""
    assert seconds(trivance.allreduce, sides) == pytest.approx(2 * load)


def test_swing_begins_with_each_link_of_a_torus():
    """Figure 4: on 4 x 4, node 0 meets 1 and 4, and in the mirrored collectives 3 and 12."""
    steps = sent(multiport_swing.allreduce, (4, 4))
    assert steps[0] == {1: 8, 4: 8, 3: 8, 12: 8} and len(steps) == 2 * 4


def test_in_swing_an_odd_rank_stands_aside():
    """Figure 3: of 7 nodes, the last sends a block to 0, 1 and 2, then to 3 and 4, then to 5."""
    program = multiport_swing.allreduce.schedule(7).program(6)[:3]
    assert [[send.peer for send in step.send if send.chunks.start < 7] for step in program] == [[0, 1, 2], [3, 4], [5]]


@pytest.mark.parametrize("sides", [(16,), (4, 4), pytest.param((8, 8), marks=pytest.mark.thorough)], ids=str)
def test_swing_takes_the_time_of_section_4_1(sides):
    """Each half takes n / 2D times the sum of delta(s // D) / 2^(s + 1)."""
    distances, dimensions = (1, 1, 3, 5), len(sides)
    steps = range(prod(sides).bit_length() - 1)
    half = sum(distances[step // dimensions] / 2 ** (step + 1) for step in steps) / (2 * dimensions)
    assert seconds(multiport_swing.allreduce, sides) == pytest.approx(2 * half)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("sides", "deficiency"), [((512, 512), 1.19), ((32, 32, 32), 1.03), ((16,) * 4, 1.008)], ids=str
)
def test_swing_has_the_congestion_of_table_2(sides, deficiency):
    """That is how far a rank's bytes travel on average, on large tori."""
    strides = [prod(sides[axis + 1 :]) for axis in range(len(sides))]

    def hops(peer):
        return sum(
            min(peer // stride % side, -(peer // stride) % side) for stride, side in zip(strides, sides, strict=True)
        )

    messages = [message for step in sent(multiport_swing.allreduce, sides) for message in step.items()]
    mean = sum(hops(peer) * chunks for peer, chunks in messages) / sum(chunks for _, chunks in messages)
    assert mean == pytest.approx(deficiency, abs=0.011 if len(sides) < 4 else 0.001)
