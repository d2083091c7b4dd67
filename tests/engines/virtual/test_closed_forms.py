"""Virtual time is what the schedule costs: on a flat network to the last digit, exact numbers on both sides.

That these costs are the closed forms of the literature, tests/analysis/test_price.py shows.
"""

from fractions import Fraction

import numpy as np
import pytest
from clocked_price import clocked
from virtual_worlds import ALPHA, BETA, FLAT

from mpitrain import virtual
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network

SIZES = (2, 3, 4, 5, 6, 7, 8, 9, 13, 16, 17)
MANY_MESSAGES = 300
"""Of schedules with more than so many only one is run, at the first size that has them."""

NODES = ["hierarchical(ranks_per_node=2)", "hierarchical(ranks_per_node=4,inner=ring,outer=halving_doubling)"]
EVERY = [(c, name) for c, family in CATALOGUE.items() if c != "gossip" for name in family]
EVERY += [("allreduce", name) for name in (*NODES, "torus(rows=2)", "segmented_ring(segments=3)")]
EVERY += [("allreduce", "double_tree(segments=4)"), ("bcast", "chain(segments=5)"), ("reduce", "chain(segments=5)")]


def seconds_of(collective, algorithm, size, elements, network=FLAT, root=0):
    """The virtual time of one call, of so many float64s in all."""
    share = elements // size

    def main(world):
        if collective == "barrier":
            world.barrier(algorithm=algorithm)
        elif collective == "gather":
            world.gather(np.ones(share), root=root, algorithm=algorithm)
        elif collective == "scatter":
            everything = np.ones(elements) if world.rank == root else None
            world.scatter(everything, np.ones(share), root=root, algorithm=algorithm)
        elif collective in ("bcast", "reduce"):
            getattr(world, collective)(np.ones(elements), root=root, algorithm=algorithm)
        else:
            getattr(world, collective)(np.ones(elements), algorithm=algorithm)

    return virtual.run(main, ranks=size, network=network).seconds


@pytest.mark.thorough
@pytest.mark.parametrize(("collective", "name"), EVERY, ids=[f"{name}.{collective}" for collective, name in EVERY])
def test_every_algorithm_takes_its_price(collective, name):
    """Which is worked out from the programs alone, by another piece of code."""
    compared = 0
    for size in SIZES:
        # What the engine fits to little data, where each rank is a node of its own.
        algorithm = find(collective, name).fitted(segments=1, ranks_per_node=(1,) * size)
        try:
            schedule = algorithm.schedule(size)
            programs = schedule.programs
        except ScheduleError:
            continue  # it is not made for this size
        root = size - 1 if algorithm.rooted else 0
        if root:
            schedule = algorithm.schedule(size, root=root)
        nbytes = 1 if collective == "barrier" else 16 * schedule.chunks
        found = seconds_of(collective, find(collective, name), size, 2 * schedule.chunks, root=root)
        assert found == clocked(schedule, nbytes, FLAT), f"{size} ranks"
        assert isinstance(found, Fraction)
        compared += 1
        if sum(len(step.send) for program in programs for step in program) > MANY_MESSAGES:
            break
    assert compared >= 3


def test_long_data_are_cut_into_the_segments_that_fit_them():
    """128 KiB each: a chain of 5 ranks passes 512 KiB on in 4 pieces."""
    elements = 4 * (128 << 10) // 8
    found = seconds_of("bcast", "chain", 5, elements)
    assert found == (5 - 2 + 4) * (ALPHA + BETA * (128 << 10))


def test_two_nodes_take_the_near_and_the_far_time():
    """Two nodes of two ranks: a ring of all, whose every step waits for the far message."""
    network = Network.nodes(2, (Fraction(1), Fraction(1, 8)), (Fraction(10), Fraction(1)), Fraction(0))
    assert seconds_of("allreduce", "ring", 4, 8, network) == 6 * (10 + 16)
    # Within the nodes, across them (two ranks share a port of one rank's width), and within again.
    hierarchical = find("allreduce", "hierarchical(inner=ring,outer=ring)")
    assert seconds_of("allreduce", hierarchical, 4, 8, network) == 2 * (1 + 4) + 2 * (10 + 16 * 2)
