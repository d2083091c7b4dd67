"""Where ranks share a node's port: the virtual world, where flows share it at every moment, lies between the bounds."""

from fractions import Fraction

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.analysis.price import estimate, nodes_of
from mpitrain.collectives.catalogue import find
from mpitrain.interconnect import Network

pytestmark = pytest.mark.thorough

NEAR, FAR, GAMMA = (Fraction(1), Fraction(1, 50)), (Fraction(3), Fraction(1, 16)), Fraction(1, 100)
NETWORK = Network.nodes(4, NEAR, FAR, GAMMA)
ELEMENTS = 3 << 9
SLACK = 1 + 1e-9
"""The virtual world's rates are floats."""


def virtual_seconds(name, size):
    def main(world):
        world.allreduce(np.ones(ELEMENTS, np.int64), algorithm=name)

    return float(virtual.run(main, ranks=size, network=NETWORK).seconds)


def estimates(name, size):
    """As there are few ranks, and as if there were too many to walk."""
    algorithm = find("allreduce", name).fitted(segments=1, ranks_per_node=nodes_of(NETWORK, size))
    return [estimate(algorithm.schedule(size), NETWORK, **limits) for limits in ({}, {"quick": 0, "most": 0})]


@pytest.mark.parametrize(
    "name",
    [
        "ring", "bidirectional_ring", "recursive_doubling", "halving_doubling", "swing", "recursive_multiplying",
        "torus", "hierarchical", "direct", "binomial_tree", "double_tree", "linear",
    ],
)  # fmt: skip
@pytest.mark.parametrize("size", [8, 12, 16, 32])
def test_the_virtual_world_lies_between_the_bounds(name, size):
    took, n = virtual_seconds(name, size), ELEMENTS * 8
    for found in estimates(name, size):
        assert float(found.lower.at(n)) <= took * SLACK
        assert found.upper is None or took <= float(found.upper.at(n)) * SLACK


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
    assert found.lower.at(n) == 10 * 4 * n * FAR[1]


def test_many_ranks_are_not_walked():
    """A tree's upper bound is left away where it is not had from a few ranks; the others have one."""
    unknown = set()
    for name in ("ring", "halving_doubling", "swing", "torus", "hierarchical", "double_tree"):
        algorithm = find("allreduce", name).fitted(segments=64, ranks_per_node=4)
        found = estimate(algorithm.schedule(4096), NETWORK)
        assert found.how in ("alike", "bounds", "at least")
        if found.how == "at least":
            unknown.add(name)
    assert unknown == {"double_tree"}
