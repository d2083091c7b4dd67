"""What is made of a `Communicator` has its algorithms and checks, and is still what mpi4py makes."""

import numpy as np
import pytest

import mpitrain
from mpitrain import CollectiveMismatch

pytestmark = [pytest.mark.mpi]


def ring(comm):
    """Return the index and the edges of a graph in which each rank has its two neighbours."""
    edges = [(rank + step) % comm.size for rank in range(comm.size) for step in (-1, 1)]
    return list(range(2, 2 * comm.size + 1, 2)), edges


def grid(comm):
    return comm.Create_cart([comm.size, 1], [False, True], reorder=True)


def of_grid(make):
    def made(comm):
        first = grid(comm)
        second = make(first)
        first.Free()
        return second

    return made


def waited(pair):
    pair[1].Wait()
    return pair[0]


MAKERS = {
    "Create_cart": grid,
    "Create_cart of fewer": lambda comm: comm.Create_cart([max(comm.size - 1, 1)]),
    "Create_graph": lambda comm: comm.Create_graph(*ring(comm), reorder=True),
    "Create_dist_graph": lambda comm: comm.Create_dist_graph([comm.rank], [1], [(comm.rank + 1) % comm.size]),
    "Create_dist_graph_adjacent": lambda comm: comm.Create_dist_graph_adjacent(
        [(comm.rank - 1) % comm.size], [(comm.rank + 1) % comm.size], reorder=True
    ),
    "Sub": of_grid(lambda comm: comm.Sub([True, False])),
    "Sub to one rank": of_grid(lambda comm: comm.Sub(remain_dims=[False, True])),
    "Dup": of_grid(lambda comm: comm.Dup()),
    "Clone": of_grid(lambda comm: comm.Clone()),
    "Idup": of_grid(lambda comm: waited(comm.Idup())),
    "Split": of_grid(lambda comm: comm.Split(np.int8(0), -comm.rank)),
    "Create": of_grid(lambda comm: comm.Create(comm.Get_group().Excl([0]))),
    "Create_group": of_grid(lambda comm: comm.Create_group(comm.Get_group())),
    "Create_cart of a grid": of_grid(lambda comm: comm.Create_cart([comm.size], [True])),
}


@pytest.fixture(scope="module")
def by_ring(mpi):
    comm = mpitrain.Communicator(mpi.COMM_WORLD, {"allreduce": "ring"})
    yield comm
    comm.free()


def neighbours(comm):
    """Return what a communicator with a topology says of it, and gets from its neighbours."""
    found = np.full(comm.indegree, -1)
    comm.Neighbor_allgather(np.array([comm.rank]), found)
    return comm.topology, comm.inoutedges, getattr(comm, "topo", None), found.tolist(), comm.neighbor_allgather("a")


@pytest.mark.parametrize("name", MAKERS)
def test_it_is_ours_and_mpi4pys(by_ring, plain, mpi, name):
    ours, theirs = MAKERS[name](by_ring), MAKERS[name](plain)
    assert isinstance(ours, type(theirs)) and bool(ours) == bool(theirs)
    if not theirs:
        return
    assert isinstance(ours, mpitrain.Communicator)
    assert isinstance(ours, mpi.Topocomm) == isinstance(theirs, mpi.Topocomm)
    assert ours.Compare(theirs) == mpi.CONGRUENT
    if isinstance(theirs, mpi.Topocomm):
        assert neighbours(ours) == neighbours(theirs)
    heard = []
    ours.calls.world.observe(lambda event: heard.append(event.operation.algorithm))
    total = np.array([ours.rank + 1.0])
    ours.Allreduce(mpi.IN_PLACE, total)
    assert total[0] == ours.size * (ours.size + 1) / 2 and set(heard) <= {"ring"}
    if ours.size > 1:
        assert heard
        with pytest.raises(CollectiveMismatch, match="dtype"):
            ours.Allreduce(mpi.IN_PLACE, np.ones(4, np.int64 if ours.rank else np.float64))
    ours.Free()
    theirs.Free()
    assert ours == mpi.COMM_NULL and ours.calls is None


@pytest.mark.gate
def test_a_stencil_on_a_grid_that_was_made_before(plain, mpi):
    theirs = plain.Create_cart([plain.size], [False])
    line = mpitrain.Communicator(theirs)
    before, after = line.Shift(0, 1)
    assert isinstance(line, mpi.Cartcomm) and line.Get_coords(line.rank) == [line.rank]
    halo = np.full(1000, -1.0)
    line.Sendrecv(np.full(1000, float(line.rank)), after, 0, halo, before)
    assert (before == mpi.PROC_NULL) == (line.rank == 0) and (halo == line.rank - 1).all()
    assert line.calls is not None
    line.Free()


def test_a_group_that_has_no_communicator_of_ours_is_not_waited_for(by_ring, plain):
    if plain.size == 1:
        pytest.skip("an intercommunicator needs two groups")
    ours, theirs = by_ring.Split(plain.rank % 2), plain.Split(plain.rank % 2)
    half = theirs if plain.rank % 2 else ours
    between = half.Create_intercomm(0, plain, 1 - plain.rank % 2)
    whole = between.Merge()
    assert whole.allreduce(1) == plain.size
    for made in (whole, between, ours, theirs):
        made.Free()
