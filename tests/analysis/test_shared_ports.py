"""Prices on many ranks that share links, against closed forms."""

from fractions import Fraction
from math import prod

import pytest

from mpitrain.analysis.price import estimate
from mpitrain.collectives.catalogue import find
from mpitrain.interconnect import Network

pytestmark = pytest.mark.thorough

NEAR, FAR, GAMMA = (Fraction(1), Fraction(1, 50)), (Fraction(3), Fraction(1, 16)), Fraction(1, 100)
NETWORK = Network.nodes(4, NEAR, FAR, GAMMA)


@pytest.mark.parametrize("ranks", [8, 12, 16, 64, 4096])
def test_a_ring_through_nodes_is_exact(ranks):
    """One message leaves a node at a time; every step waits for the slowest wire."""
    found, n = estimate(find("allreduce", "ring").schedule(ranks), NETWORK, quick=0, most=0), 3 * 10**6
    steps, share = ranks - 1, Fraction(n, ranks)
    step = FAR[0] + FAR[1] * share
    assert found.how == "alike"
    assert found.exact
    assert found.lower.at(n) == 2 * steps * step + steps * GAMMA * share


def test_what_leaves_a_node_passes_its_port():
    """Recursive doubling, after the two steps within a node: each rank's data, in each step."""
    found, n = estimate(find("allreduce", "recursive_doubling").schedule(4096), NETWORK, quick=0, most=0), 10**6
    assert found.exact
    assert found.lower.at(n) == 2 * (NEAR[0] + n * NEAR[1]) + 10 * (FAR[0] + 4 * n * FAR[1]) + 12 * n * GAMMA


def test_many_ranks_are_not_walked():
    """A few ranks give no upper bound for a tree without segments; the others have one."""
    unknown = set()
    for name in ("ring", "halving_doubling", "swing", "torus", "hierarchical", "double_tree", "binomial_tree"):
        algorithm = find("allreduce", name).fitted(segments=64, ranks_per_node=4)
        found = estimate(algorithm.schedule(8192), NETWORK)
        assert found.how in ("alike", "bounds", "at least")
        if found.how == "at least":
            unknown.add(name)
    assert unknown == {"binomial_tree"}


@pytest.mark.parametrize("shape", [(128,), (16, 16, 16)])
def test_a_ring_on_a_torus_shares_no_link(shape):
    ranks, n = prod(shape), 10**6
    found = estimate(find("allreduce", "ring").schedule(ranks), Network.torus(shape, *FAR, 0))
    assert found.exact
    assert found.lower.at(n) == 2 * (ranks - 1) * (FAR[0] + FAR[1] * n / ranks)


def test_recursive_doubling_on_a_large_torus():
    """Partners d places apart along a side share its middle link with d - 1 others (De Sensi et al., NSDI 2024)."""
    found = estimate(find("allreduce", "recursive_doubling").schedule(1 << 18), Network.torus((64, 64, 64), *FAR, 0))
    assert found.exact
    assert found.lower.at(1000) == 18 * FAR[0] + 3 * 63 * 1000 * FAR[1]
