"""Every call of a world on `count` bytes for each rank, against what it must give.

mpirun -n 2 python tests/support/any_size.py        on more than 2 GiB: needs 7 GiB for each rank
"""

import numpy as np
from deadlines import LIMIT

import mpitrain


def marked(count, first, blocks=1):
    """Return blocks of zeros but for their ends, which count up from `first`. Pages of zeros take no memory."""
    array = np.zeros((blocks, count), np.uint8)
    array[:, 0] = array[:, -1] = first + np.arange(blocks)
    return array.reshape(-1)


def marks(array, blocks=1):
    ends = array.reshape(blocks, -1)
    assert ends[:, 0].tolist() == ends[:, -1].tolist() and not ends[:, ends.shape[1] // 2].any()
    return ends[:, -1].tolist()


def check_collectives(world, count, algorithm, started=False):
    rank, size, everyone = world.rank, world.size, list(range(1, world.size + 1))

    def call(name, *arguments, **options):
        result = getattr(world, f"start_{name}" if started else name)(*arguments, **options, algorithm=algorithm)
        return result.wait() if started else result

    assert marks(call("bcast", marked(count, rank + 1), root=size - 1)) == [size]
    assert marks(call("allreduce", marked(count, rank + 1))) == [sum(everyone)]
    assert marks(call("scan", marked(count, rank + 1))) == [sum(everyone[: rank + 1])]
    found = call("reduce", marked(count, rank + 1), "max")
    assert rank or marks(found) == [size]
    found = call("gather", marked(count, rank + 1), None if rank else marked(count, 0, size))
    assert rank or marks(found, size) == everyone
    del found
    assert marks(call("scatter", None if rank else marked(count, 1, size), marked(count, 0))) == [rank + 1]
    assert marks(call("allgather", own(world, count)), size) == everyone
    half = count // 2 + 1
    found = call("alltoall", marked(half, 10 * rank, size), marked(half, 0, size))
    assert marks(found, size) == [10 * other + rank for other in range(size)]
    del found
    if algorithm != "library":  # whose calls with counts take ints
        assert marks(call("reduce_scatter", marked(half, 1, size))) == [size * (rank + 1)]
        given, wanted = [0] * size, [0] * size  # only ranks 0 and 1 know that it is large
        given[-1], wanted[0] = count * (rank == 0), count * (rank == size - 1)
        found = call("alltoall", marked(count, 7)[: sum(given)], marked(count, 0)[: sum(wanted)], given, wanted)
        assert rank != size - 1 or marks(found) == [7]


def own(world, count):
    array = marked(count, 100, world.size)
    array.reshape(world.size, -1)[world.rank, [0, -1]] = world.rank + 1
    return array


def check_messages(world, count):
    before, behind = (world.rank - 1) % world.size, (world.rank + 1) % world.size
    sent = world.start_send(marked(count, world.rank + 1), behind)
    received = world.start_recv(np.zeros(count + 5, np.uint8), before)
    assert marks(received.wait()[:count]) == [before + 1] and received.envelope.nbytes == count
    sent.wait()


def check_window(world, count):
    window, behind = world.window(count, np.uint8), (world.rank + 1) % world.size
    array = marked(count, 3)
    window.put(array, behind)
    window.flush()
    for op, first, expected in (("max", 9, 9), ("sum", 4, 13)):
        array[[0, -1]] = first
        window.accumulate(array, behind, op=op)
        window.flush()
        window.get(array, behind)
        window.flush()
        assert marks(array) == [expected]
    window.free()


if __name__ == "__main__":
    from mpi4py import MPI

    large = (1 << 31) + 8
    for engine, algorithms in (("auto", ("auto", "library")), ("mpi", ("auto",))):
        with mpitrain.init(engine, stall_warn=LIMIT) as world:
            for name in algorithms:
                check_collectives(world, large, name)
    with mpitrain.init(stall_warn=LIMIT) as world:
        check_messages(world, large)
        check_window(world, large)
    comm, array = mpitrain.Communicator(MPI.COMM_WORLD), marked(large, world.rank + 1)
    comm.Bcast(array)
    comm.Allreduce(MPI.IN_PLACE, array, MPI.SUM)
    assert marks(array) == [world.size]
