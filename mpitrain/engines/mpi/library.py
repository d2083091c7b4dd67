"""The MPI library's own collectives, behind the same calls: opaque, to run and to compare with."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.call import Call, finish
from mpitrain.engines.chunks import cuts_of
from mpitrain.engines.execute import BoundStep, Messages, Requests, StagedPlan, StagedWork
from mpitrain.engines.mpi import messages
from mpitrain.engines.mpi.messages import MPIMessenger, as_bytes, as_words
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.window import BY_NAME
from mpitrain.engines.plan import Again
from mpitrain.engines.reductions import MPI_TYPES, OPS, Op, may_lose_nan, may_saturate
from mpitrain.errors import ScheduleError
from mpitrain.world import Operation

LIBRARY_OPS = BY_NAME | {"mean": MPI.SUM}  # of which it does the first half


class LibraryCall(Messages):
    """A nonblocking call of the library, in the place of a stage's messages."""

    def __init__(self, starting: Callable[[], MPI.Request | Requests]):
        self._starting = starting

    def post(self) -> Requests:
        return _listed(self._starting())


def _listed(started: MPI.Request | Requests) -> Requests:
    return started if isinstance(started, list) else [started]


class LibraryRoutine:
    """A kind of blocking call of the library, prepared for any array. `shows(array)` is what MPI is given."""

    def __init__(self, messenger: MPIMessenger, comm: MPI.Intracomm, call: Call, operation: Operation):
        self.method, progress = (method := _method(call)), messenger.progress
        self._progress, self.operation, self._note = progress, operation, progress.tally.note(operation)
        self._blocking, self.shows = method.of(comm), method.shows
        self._blocks = messenger.may_block
        if not self._blocks:
            start = method.of(comm, blocking=False)
            self._blocking = lambda given: messenger.wait(_listed(start(given)))
        self._plain, self.finish = method.shown is None, finish(call)

    def make_recorded(self, given: Any, array: np.ndarray) -> Any:
        """Make and record one call, whose result is stored in `array`."""
        progress, noted = self._progress, self._note.begin()
        begun = progress.now() if progress.observers else None
        try:
            if progress.under_way and self._blocks:
                with progress.works.blocked():
                    self._blocking(given)
            else:
                self._blocking(given)
            result = array if self.finish is None else self.finish(array)
        finally:
            self._note.end(noted)
        if begun is not None:
            progress.tell_of(self.operation, begun)
        return result

    def again(self, array: np.ndarray) -> Any:
        """One more on any array, for a collective in place, at the least cost: small calls are made by the thousand."""
        progress = self._progress
        if progress.under_way or progress.observers or not self._plain:
            return self.make_recorded(self.shows(array), array)
        noted = self._note.begin()
        try:
            self._blocking(array)
        finally:
            self._note.end(noted)
        return array if self.finish is None else self.finish(array)


class LibraryPlan(StagedPlan):
    """`run` is the library's blocking call, `start` the one that returns a request."""

    def __init__(self, messenger: MPIMessenger, comm: MPI.Intracomm, call: Call, operation: Operation, why: str):
        self.routine = LibraryRoutine(messenger, comm, call, operation)
        self._array, self._given = call.array, self.routine.shows(call.array)
        after = [partial(self.routine.finish, call.array)] if self.routine.finish else []
        starting = partial(self.routine.method.of(comm, blocking=False), self._given)
        super().__init__(messenger, [BoundStep((), LibraryCall(starting), after)], operation, why, call.result)

    def begin(self) -> StagedWork:
        work = super().begin()
        if self.called is not None and not self.called.call.startswith("start_"):
            self.called = replace(self.called, call=f"start_{self.called.call}")
        work.called = self.called  # reports tell it from a call that blocks, which it never meets
        return work

    def run(self) -> Any:
        self.check_may_start()
        self.routine.make_recorded(self._given, self._array)
        return self.result

    def again(self, started: bool) -> Again | None:
        return self.routine.again if KINDS[self.operation.collective].in_place and not started else None


class BareCall(NamedTuple):
    """mpi4py's own method bound to its arguments, and the memory in which its result will lie."""

    run: Callable[[], None]
    result: np.ndarray


def bare_call(
    collective: str,
    array: np.ndarray | None,
    root: int = 0,
    comm: MPI.Intracomm = MPI.COMM_WORLD,
    received: np.ndarray | None = None,
) -> BareCall:
    """What somebody without mpitrain would call, in place if that goes, to sum or to copy: what we are compared with.

    Without a record, without an epilogue. `ScheduleError` where the library cannot do it.
    """
    call = Call(collective, comm.Get_rank(), comm.Get_size(), array, root=root, received=received)
    method = _method(call)
    result = call.array[: call.block.size] if collective == "reduce_scatter" else call.received
    return BareCall(partial(method.of(comm), method.shows(call.array)), result)


def bare_ping_pong(buffer: np.ndarray) -> None:
    """A message from rank 0 to rank 1 and back, by mpi4py's own methods; the other ranks do nothing."""
    comm = MPI.COMM_WORLD
    rank = comm.Get_rank()
    if rank == 0:
        comm.Send(buffer, 1)
        comm.Recv(buffer, 1)
    elif rank == 1:
        comm.Recv(buffer, 0)
        comm.Send(buffer, 0)


def library_version() -> str:
    """Name and version of the MPI library, such as "Open MPI v5.0.11"."""
    return " ".join(re.split("[,\n]", MPI.Get_library_version())[0].replace("Version:", "").split())


class Method(NamedTuple):
    """mpi4py's method as its users write it, in place: `name(*before, array, **named)`.

    `shown` makes of the array what stands in its place; None where that is the array itself. `in_pieces`: it makes
    a list of pieces, and each gets a call.
    """

    name: str
    before: tuple[Any, ...] = ()
    named: Mapping[str, Any] = {}
    shown: Callable[[np.ndarray], Any] | None = None
    takes_array: bool = True
    in_pieces: bool = False

    def of(self, comm: MPI.Intracomm, blocking: bool = True) -> Callable[[Any], Any]:
        """To be called with what stands for the array."""
        method = getattr(comm, self.name.capitalize() if blocking else f"I{self.name}")
        call = partial(method, *self.before, **self.named) if self.takes_array else lambda array: method()
        return (lambda pieces: [call(piece) for piece in pieces]) if self.in_pieces else call

    def shows(self, array: np.ndarray) -> Any:
        return array if self.shown is None else self.shown(array)


def _method(call: Call) -> Method:
    method = _counting_method(call)
    return method if call.nbytes <= messages.MOST_BYTES else _for_any_size(method, call)


def _for_any_size(method: Method, call: Call) -> Method:
    """Return the method for data whose counts may not fit an int. `ScheduleError` if the library has no such call."""
    if call.kind.by_element:
        each = messages.MOST_BYTES // call.dtype.itemsize
        starts = range(0, call.count, each)
        return method._replace(
            shown=lambda array: [as_words(array.reshape(-1)[at : at + each]) for at in starts], in_pieces=True
        )
    if not call.reduces and len(set(call.counts)) == 1:

        def counting(array: Any) -> Any:
            if not isinstance(array, np.ndarray):
                return array
            block = call.nbytes // call.size
            return [as_bytes(array)[0], *messages.counted(block)]

        named = {name: counting(value) for name, value in method.named.items()}
        return method._replace(named=named, shown=lambda array: counting(method.shows(array)))
    if MPI.Get_version() < (4, 0) and call.count > messages.MOST_BYTES:
        raise ScheduleError(
            f"the MPI library cannot count the {call.count:,} elements of this {call.collective}: choose auto, or one "
            f"of our algorithms"
        )
    return method


def _counting_method(call: Call) -> Method:
    name, root = call.collective, call.root
    words = None if call.dtype.char in MPI_TYPES and call.dtype.isnative else as_words
    if name == "barrier":
        return Method(name, takes_array=False)
    if name == "bcast":
        return Method(name, (), {"root": root}, words)
    if name == "allgather":
        if len(set(call.counts)) == 1:
            return Method(name, (MPI.IN_PLACE,), {}, words)
        return Method("allgatherv", (MPI.IN_PLACE,), {}, partial(_blocks, call.counts))
    if not call.kind.in_place:
        return _moving(call)
    op = _op(call.op, call.dtype)
    if name == "reduce_scatter":
        return Method(name, (MPI.IN_PLACE,), {"recvcounts": call.counts, "op": op})
    if name == "reduce" and call.rank != root:
        return Method(name, (), {"recvbuf": None, "op": op, "root": root})
    if name == "reduce":
        return Method(name, (MPI.IN_PLACE,), {"op": op, "root": root})
    return Method(name, (MPI.IN_PLACE,), {"op": op})


def _moving(call: Call) -> Method:
    """Of gather, scatter and alltoall: from one buffer to another."""
    name, at_root = call.collective, {"root": call.root} if call.kind.rooted else {}
    equal = len(set(call.counts)) == 1 and call.exchanged is None
    given, received = call.exchanged or (call.counts, call.counts)
    shown: Callable[[np.ndarray], Any] = as_words if equal else partial(_blocks, given)
    arrives: Any = as_words(call.received) if equal else _blocks(received, call.received)
    if name == "gather":
        shown, arrives = as_words, arrives if call.rank == call.root else None
        if call.rank == call.root and np.may_share_memory(call.array, call.received):
            shown = _in_its_place
    if name == "scatter":
        shown, arrives = (shown if call.rank == call.root else _nothing), as_words(call.received)
        if call.rank == call.root and np.may_share_memory(call.array, call.received):
            arrives = MPI.IN_PLACE
    return Method(name if equal else f"{name}v", (), {"recvbuf": arrives, **at_root}, shown)


def _blocks(counts: Sequence[int], array: np.ndarray) -> list[Any]:
    """As MPI's v-forms want it."""
    words = as_words(array)
    counts = [count * (array.itemsize // words.itemsize) for count in counts]
    return [words, counts, cuts_of(counts)[:-1], MPI.Datatype.fromcode(words.dtype.char)]


def _in_its_place(array: np.ndarray) -> Any:
    return MPI.IN_PLACE


def _nothing(array: np.ndarray) -> None:
    """What others than the root give to a scatter."""


def library_can(call: Call) -> bool:
    """Return True if `auto` may take the library: it does what our algorithms do, on all ranks.

    It may lose a NaN where it looks for the largest number. Its counts end at 2 GiB, and no rank knows whether those of
    an alltoall with counts do on another rank.
    """
    if call.nbytes > messages.MOST_BYTES or call.exchanged is not None:
        return False
    if not call.reduces or call.collective == "barrier":
        return True
    if may_lose_nan(call.op.name, call.dtype) or may_saturate(call.op.name, call.dtype):
        return False
    try:
        _op(call.op, call.array.dtype)
    except ScheduleError:
        return False
    return True


def _op(op: Op, dtype: np.dtype) -> MPI.Op:
    if op is not OPS.get(op.name):
        names = ", ".join(LIBRARY_OPS)
        raise ScheduleError(f"the MPI library does not know your own operation {op.name!r}: expected one of {names}")
    if (dtype.itemsize == 2 and dtype.kind not in "iu") or dtype.kind == "b" or not dtype.isnative:
        raise ScheduleError(f"the MPI library cannot reduce {dtype}: choose one of our algorithms")
    if dtype.kind == "c" and op.name in ("min", "max"):
        raise ScheduleError(f"the MPI library knows no {op.name} of {dtype}: choose one of our algorithms")
    return LIBRARY_OPS[op.name]
