"""What an exchange takes: closed forms, prices of whole schedules, and which algorithm is the cheapest."""

import pytest

from mpitrain.analysis.scaling.step import cheapest
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network

ALPHA, BETA, GAMMA = 1e-6, 1e-10, 5e-11
FLAT = Network.flat(ALPHA, BETA, GAMMA)
RING = {"ring": CATALOGUE["allreduce"]["ring"]}


@pytest.mark.thorough(except_for=["411058176-512"])
@pytest.mark.parametrize("ranks", [2, 3, 8, 512, 4096])
@pytest.mark.parametrize("nbytes", [0, 1 << 20, 411_058_176])
def test_a_ring_takes_what_its_closed_form_says(ranks, nbytes):
    """Patarasuk and Yuan: 2 (p - 1) messages of n / p, of which p - 1 are summed."""
    found = cheapest(RING, ranks, FLAT)(nbytes)
    share = nbytes / ranks
    assert found.seconds == pytest.approx((ranks - 1) * (2 * (ALPHA + share * BETA) + share * GAMMA))
    assert found.algorithm == "ring"


@pytest.mark.thorough
@pytest.mark.parametrize("near", [(1e-7, 1e-11), (1e-7, 3e-10), (5e-6, 1e-11)])
@pytest.mark.parametrize("ranks", [8, 12, 512])
def test_a_ring_through_nodes_goes_as_fast_as_its_slower_links(ranks, near):
    network = Network.nodes(4, near=near, far=(ALPHA, BETA), gamma=GAMMA)
    for nbytes in (1 << 10, 1 << 24):
        slower = max((near, (ALPHA, BETA)), key=lambda wire: wire[0] + wire[1] * nbytes / ranks)
        alone = cheapest(RING, ranks, Network.flat(*slower, GAMMA))(nbytes)
        assert cheapest(RING, ranks, network)(nbytes).seconds == pytest.approx(alone.seconds)


def test_within_one_node_only_its_own_links_count():
    network = Network.nodes(4, near=(1e-7, 1e-11), far=(ALPHA, BETA), gamma=GAMMA)
    alone = cheapest(RING, 4, Network.flat(1e-7, 1e-11, GAMMA))(1 << 20)
    assert cheapest(RING, 4, network)(1 << 20).seconds == pytest.approx(alone.seconds)


def test_the_cheapest_is_taken_for_each_size():
    """Few messages for little, few bytes for much."""
    found = cheapest({name: CATALOGUE["allreduce"][name] for name in ("recursive_doubling", "ring")}, 16, FLAT)
    assert [found(nbytes).algorithm for nbytes in (1 << 10, 1 << 26)] == ["recursive_doubling", "ring"]


def test_what_does_not_work_for_so_many_is_left_out_and_alone_refused():
    torus = CATALOGUE["allreduce"]["torus"].with_given(rows=5)
    assert cheapest({"torus(rows=5)": torus, "ring": CATALOGUE["allreduce"]["ring"]}, 16, FLAT)(8).algorithm == "ring"
    with pytest.raises(ScheduleError, match="torus: rows=5 at size 16: expected a divisor of 16"):
        cheapest({"torus(rows=5)": torus}, 16, FLAT)


def test_a_ring_through_nodes_is_exact_at_any_size():
    network = Network.nodes(4, near=(ALPHA, BETA), far=(ALPHA, BETA), gamma=GAMMA)
    assert cheapest(RING, 4096, network)(1 << 24).exact
