"""The cases of every_call.py: each call of `World` and `Communicator`, and what a user of mpi4py writes for its result.

A call is a function of a world or communicator `c` and the arguments `d`. A `Communicator` gets the same function as
mpi4py. A started call is waited for at once. A message goes to the next rank of a ring.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from mpi4py.MPI import FLOAT, IN_PLACE


class Arguments:
    """One rank's arguments for a call with a `block` of numbers for each rank, as views of two rows of `memory`.

    `x` is the input and `y` the output, of all blocks; `x1` and `y1` are one block. Names that end in `v` are the same
    for unequal `counts`. `pairs` are the counts of an unequal alltoall, and `xp` and `yp` its arrays.
    """

    def __init__(self, rank: int, size: int, block: int, memory: np.ndarray):
        self.rank, self.size = rank, size
        self.left, self.right = (rank - 1) % size, (rank + 1) % size
        x, y = memory
        self.x, self.y = x[: block * size], y[: block * size]
        self.x1, self.y1 = x[:block], y[:block]
        self.counts = [block - other % 2 for other in range(size)]
        self.xv, self.yv = x[: sum(self.counts)], y[: sum(self.counts)]
        self.x1v, self.y1v = x[: self.counts[rank]], y[: self.counts[rank]]
        self.pairs = [block - (rank + other) % 2 for other in range(size)]
        self.xp, self.yp = x[: sum(self.pairs)], y[: sum(self.pairs)]
        self.layout = [block] * size, [4 * block * other for other in range(size)], [FLOAT] * size
        self.half = block * size // 2  # for each of two neighbours
        self.xh, self.x2h, self.y2h = x[: self.half], x[: 2 * self.half], y[: 2 * self.half]
        self.halves = [self.half] * 2, [0, 4 * self.half], [FLOAT] * 2


Call = Callable[[Any, Arguments], Any]
Setup = Callable[[Any, Arguments], AbstractContextManager[Any]]


class Way(NamedTuple):
    """A `call` on what `setup` makes of the world or communicator, before the clock runs."""

    call: Call
    setup: Setup = lambda c, d: nullcontext(c)


class Case(NamedTuple):
    """A call both ways. `result` picks what must be equal afterwards, from the arguments and the returned value.

    `name` begins with the methods that it times, joined by "+". `sizes` is "any", "fixed" by its setup, or "none".
    """

    group: str
    name: str
    ours: Way
    theirs: Way
    result: Callable[[Arguments, Any], Any] = lambda d, returned: (d.x, d.y)
    sizes: str = "any"


def on_root(d: Arguments, returned: Any) -> Any:
    return None if d.rank else d.x


def own_block(d: Arguments, returned: Any) -> Any:
    return returned if isinstance(returned, np.ndarray) else d.y1


def above_rank_0(d: Arguments, returned: Any) -> Any:
    return (d.x, d.y) if d.rank else None


def value(d: Arguments, returned: Any) -> Any:
    return returned


@contextmanager
def freed(thing: Any) -> Iterator[Any]:
    yield thing
    thing.free()


# Collectives on arrays. Each row is the text of its arguments, so that a call costs what it costs in a program.


def call_of(text: str) -> Call:
    """Return the function of `c` and `d` that evaluates this expression."""
    return eval(f"lambda c, d: {text}", globals())


OF_WORLD = {
    "barrier()": "Barrier()",
    "allreduce(d.x)": "Allreduce(IN_PLACE, d.x)",
    "reduce(d.x)": "Reduce(d.x if d.rank else IN_PLACE, None if d.rank else d.x)",
    "bcast(d.x)": "Bcast(d.x)",
    "reduce_scatter(d.x)": "Reduce_scatter_block(d.x, d.y1)",
    "allgather(d.x)": "Allgather(IN_PLACE, d.x)",
    "allgather(d.xv, counts=d.counts)": "Allgatherv(IN_PLACE, [d.xv, d.counts])",
    "gather(d.x1, received=d.y)": "Gather(d.x1, d.y)",
    "gather(d.x1v, received=d.yv, counts=d.counts)": "Gatherv(d.x1v, [d.yv, d.counts])",
    "scatter(d.x, received=d.y1)": "Scatter(d.x, d.y1)",
    "scatter(d.xv, received=d.y1v, counts=d.counts)": "Scatterv([d.xv, d.counts], d.y1v)",
    "alltoall(d.x, received=d.y)": "Alltoall(d.x, d.y)",
    "alltoall(d.xp, received=d.yp, counts=d.pairs, received_counts=d.pairs)": (
        "Alltoallv([d.xp, d.pairs], [d.yp, d.pairs])"
    ),
    "scan(d.x)": "Scan(IN_PLACE, d.x)",
    "exscan(d.x)": "Exscan(IN_PLACE, d.x)",
}

OF_COMMUNICATOR = (
    "Barrier()",
    "Allreduce(d.x, d.y)",
    "Reduce(d.x, d.y)",
    "Bcast(d.x)",
    "Reduce_scatter_block(d.x, d.y1)",
    "Reduce_scatter(d.xv, d.y1v, d.counts)",
    "Allgather(d.x1, d.y)",
    "Allgatherv(d.x1v, [d.yv, d.counts])",
    "Gather(d.x1, d.y)",
    "Gatherv(d.x1v, [d.yv, d.counts])",
    "Scatter(d.x, d.y1)",
    "Scatterv([d.xv, d.counts], d.y1v)",
    "Alltoall(d.x, d.y)",
    "Alltoallv([d.xp, d.pairs], [d.yp, d.pairs])",
    "Scan(d.x, d.y)",
    "Exscan(d.x, d.y)",
)

AMONG_NEIGHBOURS = (
    "Neighbor_allgather(d.xh, d.y2h)",
    "Neighbor_allgatherv(d.xh, [d.y2h, d.halves[0]])",
    "Neighbor_alltoall(d.x2h, d.y2h)",
    "Neighbor_alltoallv([d.x2h, d.halves[0]], [d.y2h, d.halves[0]])",
    "Neighbor_alltoallw([d.x2h, *d.halves], [d.y2h, *d.halves])",
)

RESULTS = {"reduce": on_root, "reduce_scatter": own_block, "exscan": above_rank_0, "Exscan": above_rank_0}
"""Of the collectives that leave a part of their arrays undefined."""


def started(text: str) -> str:
    """Return the nonblocking form of a call of mpi4py."""
    return f"I{text[0].lower()}{text[1:]}"


def traits(method: str) -> dict[str, Any]:
    """Return the fields of a collective's `Case` that differ from their defaults."""
    return (
        {"sizes": "none"} if method.lower() == "barrier" else {"result": RESULTS[method]} if method in RESULTS else {}
    )


def run_request(request: MPI.Prequest, d: Arguments) -> None:
    request.Start()
    request.Wait()


def run_once(plan: Any, run: Call, d: Arguments) -> Any:
    """Run a new plan or persistent request, and free it."""
    result = run(plan, d)
    plan.free()
    return result


def collectives_of_world() -> Iterator[Case]:
    for ours, theirs in OF_WORLD.items():
        method, _, arguments = ours.partition("(")
        name, fields = method + (" with counts" if "counts" in ours else ""), traits(method)
        blocking = Way(call_of(f"c.{theirs}"))
        yield Case("collectives", f"world.{name}", Way(call_of(f"c.{ours}")), blocking, **fields)
        ways = Way(call_of(f"c.start_{ours}.wait()")), Way(call_of(f"c.{started(theirs)}.Wait()"))
        yield Case("started", f"world.start_{name}", *ways, **fields)
        plan = call_of(f"freed(c.plan({method!r}, {'None)' if method == 'barrier' else arguments})")
        ways = Way(lambda plan, d: plan.run(), plan), blocking
        yield Case("plans", f"plan.run of {name}", *ways, **{"sizes": "fixed"} | fields)
    request = Way(run_request, lambda c, d: freed(c.Allreduce_init(IN_PLACE, d.x)))
    start = Way(lambda plan, d: plan.start().wait(), lambda c, d: freed(c.plan("allreduce", d.x)))
    yield Case("plans", "plan.start of allreduce", start, request, sizes="fixed")
    ours_once = Way(lambda c, d: run_once(c.plan("allreduce", d.x), lambda plan, d: plan.run(), d))
    theirs_once = Way(lambda c, d: run_once(c.Allreduce_init(IN_PLACE, d.x), run_request, d))
    yield Case("setup", "world.plan+plan.free and one run", ours_once, theirs_once)
    yield Case("setup", "comm.Allreduce_init and one run", theirs_once, theirs_once)
    yield Case("collectives", "world.gossip", Way(lambda c, d: c.gossip(d.x, 0)), Way(average), first_array)
    ways = Way(lambda c, d: c.start_gossip(d.x, 0).wait()), Way(start_average)
    yield Case("started", "world.start_gossip", *ways, first_array)


def first_array(d: Arguments, returned: Any) -> Any:
    return d.x


def average(c: MPI.Intracomm, d: Arguments) -> None:
    c.Sendrecv(d.x, d.right, 0, d.y, d.left)
    d.x += d.y
    d.x *= 0.5


def start_average(c: MPI.Intracomm, d: Arguments) -> None:
    MPI.Request.Waitall([c.Irecv(d.y, d.left), c.Isend(d.x, d.right)])
    d.x += d.y
    d.x *= 0.5


def same(group: str, name: str, way: Way, **fields: Any) -> Case:
    """Return the case of a method of `Communicator`, which is called as mpi4py's is."""
    return Case(group, f"comm.{name}", way, way, **fields)


def on_ring(c: MPI.Intracomm, d: Arguments) -> AbstractContextManager[MPI.Cartcomm]:
    return freed(c.Create_cart([d.size], [True]))


def collectives_of_communicator() -> Iterator[Case]:
    for text in OF_COMMUNICATOR:
        method, _, arguments = text.partition("(")
        fields = traits(method)
        yield same("collectives", method, Way(call_of(f"c.{text}")), **fields)
        yield same("started", started(method), Way(call_of(f"c.{started(text)}.Wait()")), **fields)
        way = Way(run_request, call_of(f"freed(c.{method}_init({arguments})"))
        yield same("plans", f"{method}_init, its runs", way, **{"sizes": "fixed"} | fields)
    yield same("collectives", "Allreduce in place", Way(lambda c, d: c.Allreduce(IN_PLACE, d.x)))
    yield same("collectives", "Allreduce on a grid", Way(lambda c, d: c.Allreduce(d.x, d.y), on_ring))
    yield same("collectives", "Alltoallw", Way(lambda c, d: c.Alltoallw([d.x, *d.layout], [d.y, *d.layout])))
    for text in AMONG_NEIGHBOURS:
        yield same("neighbours", text.partition("(")[0], Way(call_of(f"c.{text}"), on_ring))
    for text in ("neighbor_allgather(d.xh)", "neighbor_alltoall([d.xh, d.xh])"):
        yield same("neighbours", text.partition("(")[0], Way(call_of(f"c.{text}"), on_ring), result=value)
    for text in ("bcast(d.x)", "allreduce(d.x)", "allgather(d.x1)", "sendrecv(d.x, d.right)"):
        yield same("objects", text.partition("(")[0], Way(call_of(f"c.{text}")), result=value, sizes="fixed")


# Messages.


def in_turn(send: Call, receive: Call) -> Way:
    """Return a way in which even ranks send first, and odd ranks receive first."""

    def call(c: Any, d: Arguments) -> None:
        if d.rank % 2:
            receive(c, d)
        send(c, d)
        if not d.rank % 2:
            receive(c, d)

    return Way(call)


def halo_of_world(c: Any, d: Arguments) -> None:
    for work in (c.start_recv(d.y, d.left), c.start_send(d.x, d.right)):
        work.wait()


def halo_in_order(c: Any, d: Arguments) -> None:
    for work in (c.start_recv_in_order(d.y, d.left), c.start_send_in_order(d.x, d.right)):
        work.wait()


def halo(c: MPI.Intracomm, d: Arguments) -> None:
    for request in (c.Irecv(d.y, d.left), c.Isend(d.x, d.right)):
        request.Wait()


def receive_by_request(request: MPI.Prequest, c: MPI.Intracomm, d: Arguments) -> None:
    request.Start()
    c.Send(d.x, d.right)
    request.Wait()


def messages() -> Iterator[Case]:
    blocking = in_turn(lambda c, d: c.Send(d.x, d.right), lambda c, d: c.Recv(d.y, d.left))
    ours = in_turn(lambda c, d: c.send(d.x, d.right), lambda c, d: c.recv(d.y, d.left))
    yield Case("messages", "world.send+world.recv", ours, blocking)
    yield Case("messages", "world.start_send+world.start_recv", Way(halo_of_world), Way(halo))
    yield Case("messages", "world.start_send_in_order+world.start_recv_in_order", Way(halo_in_order), Way(halo))
    ways = Way(lambda c, d: c.probe(d.left, 7) is not None), Way(lambda c, d: c.Iprobe(d.left, 7, MPI.Status()))
    yield Case("messages", "world.probe", *ways, value, "none")
    yield same("messages", "Send+comm.Recv", blocking)
    yield same("messages", "Isend+comm.Irecv", Way(halo))
    for text in ("Sendrecv(d.x, d.right, 0, d.y, d.left)", "Sendrecv_replace(d.x, d.right, 0, d.left)"):
        yield same("messages", text.partition("(")[0], Way(call_of(f"c.{text}")))
        yield same("messages", started(text).partition("(")[0], Way(call_of(f"c.{started(text)}.Wait()")))
    once = Way(lambda c, d: run_once(c.Recv_init(d.y, d.left), lambda made, d: receive_by_request(made, c, d), d))
    yield same("messages", "Recv_init and one run", once)


# Windows.


@contextmanager
def open_window(c: MPI.Intracomm, d: Arguments) -> Iterator[MPI.Win]:
    """Make what `World.window` makes: zeros that all ranks may access at any time."""
    window = MPI.Win.Allocate(d.x.nbytes, 4, comm=c)
    np.frombuffer(window.tomemory(), np.float32)[:] = 0
    window.Lock_all(MPI.MODE_NOCHECK)
    c.Barrier()
    yield window
    window.Unlock_all()
    window.Free()


def window_of_world(c: Any, d: Arguments) -> AbstractContextManager[Any]:
    return freed(c.window(d.x.size))


def made_and_freed(setup: Setup) -> Way:
    def call(c: Any, d: Arguments) -> None:
        with setup(c, d):
            pass

    return Way(call)


ACCESSES = {
    "put+window.get+window.flush": (
        "c.put(d.x, d.right), c.flush(d.right), c.get(d.y, d.right), c.flush(d.right)",
        "c.Put(d.x, d.right), c.Flush(d.right), c.Get(d.y, d.right), c.Flush(d.right)",
    ),
    "accumulate+window.get": (
        "c.accumulate(d.x, d.right), c.flush(d.right), c.get(d.y, d.right), c.flush(d.right)",
        "c.Accumulate(d.x, d.right), c.Flush(d.right), c.Get(d.y, d.right), c.Flush(d.right)",
    ),
}


def fetch_add(window: MPI.Win, d: Arguments) -> float:
    window.Fetch_and_op(ONE, BEFORE, d.right)
    window.Flush(d.right)
    return BEFORE[0].item()


ONE, BEFORE = np.ones((2, 1), np.float32)


def windows() -> Iterator[Case]:
    for name, (ours, theirs) in ACCESSES.items():
        ways = Way(call_of(f"({ours})"), window_of_world), Way(call_of(f"({theirs})"), open_window)
        yield Case("windows", f"window.{name}", *ways, sizes="fixed")
    ways = Way(lambda c, d: c.fetch_add(1, d.right), window_of_world), Way(fetch_add, open_window)
    yield Case("windows", "window.fetch_add", *ways, value, "none")
    ways = made_and_freed(window_of_world), made_and_freed(open_window)
    yield Case("setup", "world.window+window.free", *ways, sizes="fixed")


# New communicators.

CONSTRUCTORS = {
    "Dup+comm.Free": "c.Dup()",
    "Dup_with_info": "c.Dup_with_info(MPI.INFO_NULL)",
    "Clone": "c.Clone()",
    "Idup": "awaited(*c.Idup())",
    "Idup_with_info": "awaited(*c.Idup_with_info(MPI.INFO_NULL))",
    "Split": "c.Split(0, -d.rank)",
    "Split_type": "c.Split_type(MPI.COMM_TYPE_SHARED)",
    "Create": "c.Create(c.group)",
    "Create_group": "c.Create_group(c.group)",
    "Create_cart": "c.Create_cart([d.size])",
    "Create_graph": "c.Create_graph([*range(1, d.size + 1)], [*range(1, d.size), 0])",
    "Create_dist_graph": "c.Create_dist_graph([d.rank], [1], [d.right])",
    "Create_dist_graph_adjacent": "c.Create_dist_graph_adjacent([d.left], [d.right])",
}


def awaited(made: MPI.Intracomm, request: MPI.Request) -> MPI.Intracomm:
    request.Wait()
    return made


def used_once(made: MPI.Intracomm) -> tuple[int, int]:
    """Make one call on a new communicator, and free it. Return the rank in it, and its size."""
    place = made.rank, made.size
    made.Barrier()
    made.Free()
    return place


def split_world(c: Any, d: Arguments) -> tuple[int, int]:
    with c.split(0, -d.rank) as made:
        made.barrier()
        return made.rank, made.size


def constructors() -> Iterator[Case]:
    ways = {name: Way(call_of(f"used_once({text})")) for name, text in CONSTRUCTORS.items()}
    yield Case("setup", "world.split+world.close", Way(split_world), ways["Split"], value, "none")
    ways["Sub"] = Way(lambda c, d: used_once(c.Sub([True])), on_ring)
    for name, way in ways.items():
        yield same("setup", name, way, result=value, sizes="none")


def cases() -> list[Case]:
    return [*collectives_of_world(), *collectives_of_communicator(), *messages(), *windows(), *constructors()]
