"""What a rank pays to learn where the ranks of a new world are."""

import pytest
from python_steps import steps_of_python

pytest.importorskip("mpi4py.MPI", reason="needs an MPI library")

from mpitrain.engines.mpi import link, nodes
from mpitrain.engines.placement import placement


class LastRank:
    """The last rank's communicator, where all others say the same. It cannot gather, and counts its calls."""

    def __init__(self, size):
        self.size, self.calls = size, 0

    def Get_rank(self):
        return self.size - 1

    def Get_size(self):
        return self.size

    def bcast(self, content):
        self.calls += 1
        return content

    def Allreduce(self, _, array, op):
        self.calls += 1
        assert array.nbytes <= 16


def cost_of_placing(size):
    """Return the collective calls, and the lines of Python."""
    comm, found = LastRank(size), []

    def place():
        ranks = nodes.place(comm)
        link.link_of(comm, ranks.nodes)
        found.extend((ranks, nodes.tuning_of(comm, ranks, False, ()).place, ranks.members()))

    steps = steps_of_python(place)
    ranks, shape, members = found
    assert ranks[:4] == (size // 8 - 1, 7, 8, (8,) * (size // 8))
    assert (shape.nodes, shape.ranks_per_node, members[-1]) == (size // 8, 8, tuple(range(size - 8, size)))
    return comm.calls, steps


def test_full_nodes_are_found_at_one_cost_for_any_number(monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", "8")
    monkeypatch.setattr(link, "_known", [link.FAST])
    cost_of_placing(16)  # fills Python's caches
    assert cost_of_placing(64) == cost_of_placing(1024) == cost_of_placing(32768)


def test_ranks_that_are_dealt_out_to_uneven_nodes():
    ranks = placement([0, 1, 2, 0, 2, 0], 4)
    assert ranks == (2, 1, 2, None, (0, 1, 2, 0, 2, 0))
    assert ranks.members() == [(0, 3, 5), (1,), (2, 4)]
