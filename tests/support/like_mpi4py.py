"""Programs that end with plain mpi4py. Each takes the module MPI and a communicator of any size.

mpirun -n 3 python tests/support/like_mpi4py.py      runs them all on COMM_WORLD
"""

import gc
import re
from functools import partial

import numpy as np
from mpi4py_stubs import methods_of

LARGE = 40_000
"""So many float64 that `auto` gives an Iallreduce to our algorithms."""


def in_turn(comm, call):
    """Return the result of a call that each rank makes only after the one before it has returned from its own."""
    if comm.rank:
        comm.recv(source=comm.rank - 1, tag=99)
    result = call()
    if comm.rank + 1 < comm.size:
        comm.send(None, comm.rank + 1, 99)
    return result


def check_sum(MPI, comm):
    comm.Allreduce(MPI.IN_PLACE, total := np.ones(3))
    assert (total == comm.size).all()


def frees_are_local(MPI, comm):
    made = [comm.Dup(), comm.Split(comm.rank % 2), comm.Create_cart([comm.size])]
    for one in made:
        check_sum(MPI, one)
    for one in made[:: -1 if comm.rank % 2 else 1]:
        in_turn(comm, one.free if one.is_topo else one.Free)
        assert one == MPI.COMM_NULL
    check_sum(MPI, comm)


def the_garbage_collector_frees(MPI, comm):
    class Team:
        def __init__(self):
            self.comm = comm.Dup()
            self.cycle = self

        def __del__(self):
            self.comm.Free()

    team = Team()
    made = team.comm
    check_sum(MPI, made)
    del team
    comm.Barrier()
    in_turn(comm, gc.collect)  # on virtual ranks the first one collects the teams of all
    assert made == MPI.COMM_NULL


def attributes_are_deleted_by_the_free(MPI, comm):
    deleted = []
    key = MPI.Comm.Create_keyval(copy_fn=True, delete_fn=lambda comm, key, value: deleted.append(value))
    first = comm.Dup()
    first.Set_attr(key, 7)
    first.Dup().Free()
    first.Free()
    assert set(deleted) == {7}
    deleted.clear()
    for _ in range(2):
        comm.Dup().Free()
    assert not deleted
    MPI.Comm.Free_keyval(key)


def queries_are_local(MPI, comm):
    grid = comm.Create_cart([comm.size], [True])

    def ask():
        key, info, group = MPI.Comm.Create_keyval(), grid.Get_info(), grid.Get_group()
        grid.Set_name("grid")
        grid.Set_attr(key, 7)
        grid.Set_errhandler(MPI.ERRORS_RETURN)
        assert (grid.Get_name(), grid.Get_attr(key), grid.Compare(comm)) == ("grid", 7, MPI.CONGRUENT)
        assert grid.Shift(0, 1)[1] == grid.Get_cart_rank([comm.rank + 1]) and grid.Get_topo()[2] == [comm.rank]
        assert not grid.Iprobe()
        own = group.Incl([comm.rank])
        alone = grid.Create_group(own)
        check_sum(MPI, alone)
        grid.Delete_attr(key)
        MPI.Comm.Free_keyval(key)
        for thing in (own, group, info, alone, grid):
            thing.Free()

    in_turn(comm, ask)


def a_duplicate_starts_locally(MPI, comm):
    made, request = in_turn(comm, comm.Idup)
    request.Wait()
    assert isinstance(made, type(comm))
    total = np.ones(LARGE)
    in_turn(comm, partial(made.Iallreduce, MPI.IN_PLACE, total)).Wait()
    assert (total == comm.size).all()
    check_sum(MPI, made)
    in_turn(comm, made.Free)


def collectives_start_locally(MPI, comm):
    size, ones = comm.size, [1] * comm.size
    starts = [
        comm.Ibarrier,
        partial(comm.Ibcast, np.ones(3), size - 1),
        partial(comm.Iallreduce, np.ones(LARGE), np.ones(LARGE)),
        partial(comm.Igatherv, np.ones(1), [np.ones(size), ones]),
        partial(comm.Ialltoallv, [np.ones(size), ones], [np.ones(size), ones]),
        partial(comm.Ireduce_scatter, np.ones(size), np.ones(1), ones),
    ]

    MPI.Request.Waitall(in_turn(comm, lambda: [start() for start in starts]))


def messages_outlive_their_communicator(MPI, comm):
    made, left, right = comm.Dup(), (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    own, heard = np.array([comm.rank]), np.full((2, 1), -1)
    persistent = [made.Recv_init(heard[0], left, 1), made.Send_init(own, right, 1)]
    started = [made.Irecv(heard[1], left, 2), made.Isend(own, right, 2)]
    in_turn(comm, made.Free)
    MPI.Prequest.Startall(persistent)
    MPI.Request.Waitall([*started, *persistent])
    assert (heard == left).all()
    for request in persistent:
        in_turn(comm, request.Free)


def collectives_outlive_their_communicator(MPI, comm):
    """Only for our algorithms. MPI allows this, but Open MPI 5.0 crashes."""
    made, sums = comm.Dup(), [np.ones(LARGE), *np.ones((40, 2))]

    def start_and_free():
        requests = [made.Iallreduce(MPI.IN_PLACE, total) for total in sums]
        made.Free()
        if comm.rank == 0:
            comm.Create_group(comm.Get_group().Incl([0])).Free()  # a new communicator releases the freed ones
        return requests

    MPI.Request.Waitall(in_turn(comm, start_and_free))
    assert all((total == comm.size).all() for total in sums)


def a_persistent_collective_outlives_its_communicator(MPI, comm):
    """Only for our algorithms. MPI allows this, but Open MPI 5.0 crashes."""
    made, total = comm.Dup(), np.ones(LARGE)
    request = made.Allreduce_init(MPI.IN_PLACE, total)
    in_turn(comm, made.Free)
    for turn in (1, 2):
        comm.Dup().Free()
        in_turn(comm, request.Start)
        request.Wait()
        assert (total == comm.size**turn).all()
    in_turn(comm, request.Free)
    request.free()


def a_datatype_is_freed_early(MPI, comm):
    """Each call moves the first column of a matrix. The type is made of one that is freed at once."""
    left, right, size = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size, comm.size
    ring = comm.Create_dist_graph_adjacent([left], [right])

    def persistent(sent, received, column):
        requests = [comm.Recv_init(received, left), comm.Send_init(sent, right)]
        column.Free()
        MPI.Prequest.Startall(requests)
        return requests

    def matched(sent, received, column):
        return [comm.Isend(sent, right), comm.Mprobe(left, 0).Irecv(received)]

    def typed(sent, received, column):
        counts = ([int(rank == peer) for rank in range(size)] for peer in (right, left))
        pairs = zip((sent, received), counts, strict=True)
        return [comm.Ialltoallw(*([spec[0], count, [0] * size, [column] * size] for spec, count in pairs))]

    starts = [
        (left, lambda sent, received, _: [comm.Irecv(received, left), comm.Isend(sent, right)]),
        (left, persistent),
        (left, matched),
        (left, typed),
        (left, lambda sent, received, _: [ring.Ineighbor_allgather(sent, received)]),
        (0, lambda sent, received, _: [comm.Iscatter([sent[0].repeat(size, 0), 1, sent[2]], received)]),
    ]
    for source, start in starts:
        own, heard = np.full((4, 3), comm.rank + 1.0), np.zeros((4, 3))
        inner = MPI.DOUBLE.Create_vector(4, 1, 3)
        column = inner.Create_resized(0, own.nbytes).Commit()
        inner.Free()
        requests = start([own, 1, column], [heard, 1, column], column)
        column.free()
        other = MPI.INT.Create_contiguous(5).Commit()  # which gets the handle of one that is gone
        MPI.Request.Waitall(requests)
        assert heard.tolist() == [[source + 1, 0, 0]] * 4
        for thing in (other, *requests):
            thing.free()
    ring.Free()


def an_operation_is_freed_early(MPI, comm):
    """Only for our algorithms. MPI allows this, but mpi4py forgets the function at once."""

    def add(source, target, datatype):
        assert datatype.handle == handle
        np.frombuffer(target)[:] += np.frombuffer(source)

    op, pair, total = MPI.Op.Create(add, commute=True), MPI.DOUBLE.Create_contiguous(2).Commit(), np.ones(6)
    handle = pair.handle

    def start_and_free():
        request = comm.Iallreduce(MPI.IN_PLACE, [total, 3, pair], op)
        op.Free()
        pair.Free()
        return request

    in_turn(comm, start_and_free).Wait()
    assert (total == comm.size).all()


MOVES_DATA = re.compile("send|recv|cast|gather|scatter|alltoall|reduce|scan|barrier", re.IGNORECASE)


def every_argument_has_its_keyword(MPI, comm):
    """Call each method that moves data with all its keywords, and with the required ones, on a ring of one rank."""
    alone = comm.Split(comm.rank)
    ring = alone.Create_dist_graph_adjacent([0], [0])
    peers = {"dest": MPI.PROC_NULL, "source": MPI.PROC_NULL}
    fixed = {"obj": 5, "sendobj": [5], "root": 0, "op": MPI.SUM, "recvcounts": [1], "info": MPI.INFO_NULL, **peers}
    fixed |= {"tag": 1, "sendtag": 2, "recvtag": 3, "status": MPI.Status()}
    for name, parameters in methods_of(type(ring)).items():
        is_new = name.endswith("_init") or name.startswith("Isendrecv")  # old libraries lack those of MPI 4
        if not MOVES_DATA.search(name) or name.startswith("P") or (is_new and MPI.get_vendor()[1] < (5,)):
            continue
        for with_optional in (True, False):
            arrays = {"buf": np.ones(1), "sendbuf": np.ones(1), "recvbuf": np.zeros(1)}
            values = {
                key: [array, [1], [0], [MPI.DOUBLE]] if "allw" in name else array for key, array in arrays.items()
            }
            values = fixed | (dict.fromkeys(arrays) if name.islower() else values)
            given = {key: values[key] for key, optional in parameters if with_optional or not optional or key in peers}
            result = getattr(ring, name)(**given)
            if name.endswith("_init"):
                result.Start()
            if isinstance(result, MPI.Request):
                result.Wait()
                result.free()
            if "sendbuf" in given and "dest" not in given and "xscan" not in name:
                assert arrays["recvbuf"][0] == 1, name
    ring.Free()
    alone.Free()


PROGRAMS = (
    frees_are_local,
    the_garbage_collector_frees,
    attributes_are_deleted_by_the_free,
    queries_are_local,
    a_duplicate_starts_locally,
    collectives_start_locally,
    messages_outlive_their_communicator,
    a_datatype_is_freed_early,
    every_argument_has_its_keyword,
)

FOR_OUR_ALGORITHMS = (
    collectives_outlive_their_communicator,
    a_persistent_collective_outlives_its_communicator,
    an_operation_is_freed_early,
)

if __name__ == "__main__":
    from mpi4py import MPI

    for program in PROGRAMS:
        program(MPI, MPI.COMM_WORLD)

    class AtExit:
        def __init__(self):
            self.comm = MPI.COMM_WORLD.Dup()
            self.request = self.comm.Recv_init(np.ones(1))

        def __del__(self):
            self.request.Free()
            self.comm.Free()

    last = AtExit()
    check_sum(MPI, last.comm)
