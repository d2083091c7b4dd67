"""Collectives: of buffers by our schedules, as `mpitrain.Communicator` makes them; of objects, pickled, by the same."""

from collections.abc import Callable, Sequence
from functools import partial
from functools import reduce as folded
from typing import Any

import numpy as np

from mpitrain.engines.communicator.arguments import in_place, typed
from mpitrain.engines.communicator.datatypes import held
from mpitrain.engines.communicator.describe import COLLECTIVES, Bound, Describe, begun
from mpitrain.engines.communicator.memory import Action, Region
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.fabric import Own
from mpitrain.engines.virtual.rank import Request
from mpitrain.programs.mpi.buffer_errors import compare_types
from mpitrain.programs.mpi.messages import Start, as_object, blocking, called, dumped, loaded, nonblocking
from mpitrain.programs.mpi.place import Place, place_of, reported
from mpitrain.programs.mpi.requests import Pending, Prequest
from mpitrain.world import Plan


def at_once(name: str, described: Describe) -> Any:
    def method(self: Any, *args: Any) -> None:
        place = place_of(self)
        description = place.calls.described(name, described, args, {})
        compare_types(place, name, args)
        place.calls.run(description)

    return called(name, method)


def start_plan(plan: Plan, bound: Bound) -> Pending:
    """Prepare the buffers of a collective, and start its plan."""
    for action in bound.before:
        action()
    return Pending(work=plan.start(), after=bound.after)


def starting(name: str, described: Describe) -> Start:
    def start(comm: MPI.Comm, *args: Any) -> Pending:
        calls = place_of(comm).calls
        return start_plan(*calls.bound(calls.described(name, described, args, {})))

    return start


# Blocks that go straight to their ranks.

Blocks = Sequence[tuple[int, Region]]
"""To or from whom, and where they lie."""


def exchanged(place: Place, call: Any, given: Blocks, taken: Blocks, opposite: bool = False) -> Pending:
    """Between two ranks the first block given is the first one taken, and so on. `opposite`: what goes to the left
    comes from the right, as in a grid, where both may be one rank. `call` names it alike on all ranks."""
    messages: list[Request] = []
    after: list[Action] = []
    for number, (peer, region) in enumerate(given):
        if peer != MPI.PROC_NULL:
            data = region.worked(read=True, written=False)
            for action in data.before:
                action()
            messages.append(place.send(peer, Own(call, number ^ 1 if opposite else 0), data.array.copy()))
    for number, (peer, region) in enumerate(taken):
        if peer != MPI.PROC_NULL:
            room = region.worked(read=True, written=True)
            for action in room.before:
                action()
            messages.append(place.receive(peer, Own(call, number if opposite else 0), room.array))
            after += room.after
    return Pending(place, messages, after)


def exchanged_objects(
    place: Place, destinations: Sequence[int], given: Sequence[Any], sources: Sequence[int], opposite: bool
) -> list[Any]:
    """The same with objects; None from nobody."""
    call = place.world_of_collective()
    for number, (peer, one) in enumerate(zip(destinations, given, strict=True)):
        if peer != MPI.PROC_NULL:
            place.send(peer, Own(call, number ^ 1 if opposite else 0), dumped(one))
    coming = [
        Pending() if peer == MPI.PROC_NULL
        else as_object(place, None, partial(place.receive, peer, Own(call, number if opposite else 0)))
        for number, peer in enumerate(sources)
    ]  # fmt: skip
    return [pending.wait() for pending in coming]


def alltoallw(comm: MPI.Comm, sendbuf: Any, recvbuf: Any, call: Any = None) -> Pending:
    place = place_of(comm)
    taken = typed(recvbuf, True, place.size)
    given = taken if in_place(sendbuf) else typed(sendbuf, False, place.size)
    return exchanged(place, call or place.world_of_collective(), list(enumerate(given)), list(enumerate(taken)))


def kept(name: str, described: Describe) -> Any:
    """Ranks may start such calls in another order than they have made them."""

    def method(self: Any, *args: Any) -> Prequest:
        calls = place_of(self).calls
        plan, bound = calls.kept(calls.described(name, described, args[:-1], {}))  # without `info`
        return Prequest.of_call(partial(start_plan, plan, bound))

    return called(name, method)


def kept_exchange(name: str, start: Start) -> Any:
    """The same for blocks that go straight to their ranks."""

    def method(self: Any, *args: Any) -> Prequest:
        place = place_of(self)
        return Prequest.of_call(partial(start, place, *held(args[:-1]), call=place.world_of_collective()))

    return called(name, method)


# Objects: their lengths first, then their bytes.


def lengths(place: Place, own: int) -> list[int]:
    """Of all ranks."""
    found = np.zeros(place.size, np.int64)
    found[place.rank] = own
    return place.world.allgather(found).tolist()


def parts(data: np.ndarray, counts: Sequence[int]) -> list[Any]:
    return [loaded(part) for part in np.split(data, np.cumsum(counts)[:-1])]


def check_root(place: Place, root: int) -> None:
    if not 0 <= root < place.size:
        raise MPI.Exception(MPI.ERR_ROOT)


def listed(place: Place, objects: Any) -> list[np.ndarray]:
    """One for each rank, pickled."""
    found = [None] * place.size if objects is None else list(objects)
    if len(found) != place.size:
        raise ValueError(f"expecting {place.size} items, got {len(found)}")
    return [dumped(one) for one in found]


@reported
class Collectives:
    """The calls of a communicator that concern all its ranks."""

    for name, described in COLLECTIVES.items():
        locals()[name] = at_once(name, described)
        locals()[begun(name)] = nonblocking(begun(name), starting(name, described))
        locals()[f"{name}_init"] = kept(f"{name}_init", described)
    del name, described

    Alltoallw, Ialltoallw = blocking("Alltoallw", alltoallw), nonblocking("Ialltoallw", alltoallw)
    Alltoallw_init = kept_exchange("Alltoallw_init", alltoallw)

    def barrier(self) -> None:
        place_of(self).world.barrier()

    def bcast(self, obj: Any, root: int = 0) -> Any:
        place = place_of(self)
        check_root(place, root)
        data = dumped(obj) if place.rank == root else None
        length = np.array([0 if data is None else data.size])
        place.world.bcast(length, root)
        return loaded(place.world.bcast(np.empty(length[0], np.uint8) if data is None else data.copy(), root))

    def gather(self, sendobj: Any, root: int = 0) -> list[Any] | None:
        place = place_of(self)
        check_root(place, root)
        data = dumped(sendobj)
        counts = lengths(place, data.size)
        found = place.world.gather(data, root=root, counts=counts)
        return None if found is None else parts(found, counts)

    def scatter(self, sendobj: Sequence[Any] | None, root: int = 0) -> Any:
        place = place_of(self)
        check_root(place, root)
        given = listed(place, sendobj) if place.rank == root else None
        counts = np.zeros(place.size, np.int64) if given is None else np.array([one.size for one in given])
        counts = place.world.bcast(counts, root).tolist()
        data = None if given is None else np.concatenate(given)
        return loaded(place.world.scatter(data, np.empty(counts[place.rank], np.uint8), root, counts))

    def allgather(self, sendobj: Any) -> list[Any]:
        place = place_of(self)
        data = dumped(sendobj)
        counts = lengths(place, data.size)
        room, start = np.empty(sum(counts), np.uint8), sum(counts[: place.rank])
        room[start : start + data.size] = data
        return parts(place.world.allgather(room, counts), counts)

    def alltoall(self, sendobj: Sequence[Any] | None) -> list[Any]:
        place = place_of(self)
        given = listed(place, sendobj)
        counts = np.array([one.size for one in given])
        coming = place.world.alltoall(counts).tolist()
        room = np.empty(sum(coming), np.uint8)
        return parts(place.world.alltoall(np.concatenate(given), room, counts.tolist(), coming), coming)

    def reduce(self, sendobj: Any, op: Callable[[Any, Any], Any] = MPI.SUM, root: int = 0) -> Any:
        """In rank order, so that an operation need not commute."""
        found = self.gather(sendobj, root)
        return None if found is None else folded(op, found)

    def allreduce(self, sendobj: Any, op: Callable[[Any, Any], Any] = MPI.SUM) -> Any:
        return self.bcast(self.reduce(sendobj, op))

    def scan(self, sendobj: Any, op: Callable[[Any, Any], Any] = MPI.SUM) -> Any:
        return folded(op, self.allgather(sendobj)[: place_of(self).rank + 1])

    def exscan(self, sendobj: Any, op: Callable[[Any, Any], Any] = MPI.SUM) -> Any:
        found = self.allgather(sendobj)[: place_of(self).rank]
        return folded(op, found) if found else None
