"""The calls of a communicator of real ranks: each kind is described once, given to an engine or to the MPI library, and
remembered in the cache. The ranks compare the library's calls first."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np

from mpitrain.base.scalars import native
from mpitrain.collectives.catalogue import LIBRARY
from mpitrain.engines.buffers import address
from mpitrain.engines.cache import Again, CallCache, Entry, Outcome
from mpitrain.engines.communicator.calls import Calls
from mpitrain.engines.communicator.choice import AUTO, BY_LIBRARY
from mpitrain.engines.communicator.datatypes import held
from mpitrain.engines.communicator.describe import COLLECTIVES, Bound, Description, begun
from mpitrain.engines.communicator.memory import Region
from mpitrain.engines.communicator.methods import without_hints
from mpitrain.engines.communicator.operations import name_of
from mpitrain.engines.communicator.requests import AnnouncedRequest, CollectivePrequest, CollectiveRequest, Run
from mpitrain.engines.execute import call_each
from mpitrain.engines.executor.routines import Announcer, Collective, Routine, TableCheck
from mpitrain.engines.formulas import NoFormula, least, most
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.progress import NONE
from mpitrain.engines.watch.recorder import RECORDER, Note, Notes
from mpitrain.engines.watch.signature import Signature, Size
from mpitrain.errors import CollectiveMismatch
from mpitrain.world import AlgorithmLike, Work

BLOCKING_NAMES = {begun(name): name for name in COLLECTIVES}
"""By the names of the nonblocking methods."""

PERSISTENT = {f"{name}_init": describe for name, describe in COLLECTIVES.items()}
"""What describes each persistent method's call."""

CONSTANTS = frozenset(id(each) for each in vars(MPI).values() if isinstance(each, MPI.Op | MPI.Datatype))
"""The identities of MPI's own operations and datatypes. Others may be freed."""

ANNOUNCE = "announce"
"""In the place of a method's name: only compare the name, root and operation that follow."""

_FREED: list["Dispatch"] = []
"""The calls of communicators that this rank has freed. Their requests may go on, and others may read their memory."""

Arguments = tuple[Any, ...]


class Dispatch(Calls):
    """`call(name, *args, **named)` makes the call of mpi4py's method of that name."""

    world: MPIWorld

    def __init__(self, world: MPIWorld, comm: MPI.Intracomm, algorithms: dict[str, AlgorithmLike]):
        super().__init__(world, comm, algorithms)
        self.notes = Notes(world.progress.tally)
        self.cache = CallCache(self._first_call, self._prepare, world.progress)
        self.call = self.cache.call
        self._library_starts = world.progress.mode == NONE or WORKS.mover is None  # nobody would move ours on
        self._library_in_step, self._revoked = True, False
        world.executor.in_long_waits = world.wire.in_long_waits = self._raise_if_revoked

    def note_revocation(self) -> bool:
        """Return True if a rank has revoked the communicator. Then the library gets all calls, to refuse them."""
        with suppress(NotImplementedError):  # a library without ULFM
            if not self._revoked and self._place.comm.Is_revoked():
                self._revoked = True
                self.cache.clear()
        return self._revoked

    def _raise_if_revoked(self) -> None:
        if self.note_revocation():
            raise MPI.Exception(MPI.ERR_REVOKED)

    def close(self) -> None:
        """Leave the world to `release_freed`.

        This takes no lock and sends nothing: the garbage collector may call it within any other call, or at the exit.
        """
        self.cache.clear()
        if not self.world.closed:
            self.world.executor.in_long_waits = self.world.wire.in_long_waits = None  # the communicator may be freed
            if self._revoked:
                self.world.executor.channel.leave(failed=True)
            _FREED.append(self)

    def release(self) -> bool:
        """Give back the world's memory and communicators, and return True, unless some rank may still need them."""
        return self.world.closed or ((self._revoked or self.world.is_idle()) and self.world.leave())

    def by_library(self, description: Description, kept: bool = False, started: bool = False) -> bool:
        """Return True if mpi4py's own method is to make this call. Alike on all ranks."""
        if started and not self._library_in_step:
            return False
        nobody_moves = started and self._library_starts and description.library
        return nobody_moves or self._way(description, kept, started) is BY_LIBRARY

    def empty(self, count: int, dtype: Any) -> np.ndarray:
        if not self.choices.lent:
            self.cache.clear()  # some of the library's persistent calls become ours
        self.choices.lend()
        return self.world.empty(count, dtype)

    def announce(self, name: str, root: Any = None, op: Any = None) -> None:
        """Compare the name, root and operation of a call of the library. On one node this waits for no other rank."""
        if self.world.check is not None and not self._revoked:
            root = native(root) if root is None or isinstance(root, int | np.integer) else str(root)
            self.call(ANNOUNCE, name, root, None if op is None else name_of(op))

    def _first_call(self, key: Any, arrays: list[np.ndarray], given: Arguments, named: Mapping[str, Any]) -> Any:
        name, args = cast(str, given[0]), given[1:]
        if name == ANNOUNCE:
            return self._remembered(key, self._announcing(*args))(arrays, args, named)
        if self._revoked:
            return self._by_library(name, args, named)
        if name in PERSISTENT:
            return self._first_persistent(key, arrays, given, named)
        started = name in BLOCKING_NAMES
        description = self.described(name, COLLECTIVES[BLOCKING_NAMES.get(name, name)], args, named)
        if not _key_tells_all(description, arrays, (*args, *named.values())):
            key = None
        if self.by_library(description, started=started):
            entry = self._starting(name, description) if started else self._blocking(name, description)
            return self._remembered(key, entry)(arrays, given, named)
        way = self._way(description, started=started)
        if started and (description.nbytes is None or way.engine not in (AUTO, self.world.engine)):
            return self.start(description)
        bound = description.bind()
        arguments = self._arguments(description, way, bound, self._told(description))
        routine = self.world.routine(*arguments, started=started)
        places = None if routine is None else _places(description, routine)
        if started and places is None:
            return self.start(description)
        if routine is None:
            return self._run(bound, arguments)
        if places is None:
            return self._with_copies(name, description, bound, routine, (args, named))
        (source, target), shifts = places
        routine = self._variant(routine, name, description, shifts)
        if key is not None and description.nbytes is not None:
            self.cache.remember(key, routine.entry(Outcome(_number_of(source, arrays), _number_of(target, arrays))))
        if started:
            return routine.start(source, target)
        routine.run(source, target)
        return routine.engine.linger()

    def _first_persistent(self, key: Any, arrays: list[np.ndarray], given: Arguments, named: Mapping[str, Any]) -> Any:
        """Make a persistent request. Only how the library makes one is remembered."""
        name, args = given[0], given[1:]
        description = self.described(name, PERSISTENT[name], *without_hints(args, named))
        if not self.by_library(description, kept=True):
            return CollectivePrequest(self.world.progress, *self.kept(description))
        if not _key_tells_all(description, arrays, (*args, *named.values())):
            key = None
        return self._remembered(key, self._blocking(name, description, "plan of "))(arrays, given, named)

    def _prepare(self, arrays: list[np.ndarray], given: Arguments, named: Mapping[str, Any]) -> Entry:
        """Return the entry of a call that has a shortcut, and do not make the call."""
        name, started = cast(str, given[0]), given[0] in BLOCKING_NAMES
        if name in PERSISTENT:
            description = PERSISTENT[name](self._place, *given[1:], **without_hints((), named)[1])
            if not self.by_library(description, kept=True):
                raise NoFormula
            return self._blocking(name, description, "plan of ")
        description = COLLECTIVES[BLOCKING_NAMES.get(name, name)](self._place, *given[1:], **named)
        if self.by_library(description, started=started):
            return self._starting(name, description) if started else self._blocking(name, description)
        way = self._way(description, started=started)
        arguments = self._arguments(description, way, description.bind(), description.counts)
        routine: Any = self.world.routine(*arguments, started=started)
        memories, shifts = cast(Any, _places(description, routine))
        outcome = Outcome(*(_number_of(memory, arrays) for memory in memories))  # type: ignore[arg-type]
        return self._variant(routine, name, description, shifts).entry(outcome)

    def _variant(self, routine: Collective, name: str, description: Description, shifts: tuple[int, int]) -> Collective:
        """Return a routine of the world as the call of this method needs it."""
        is_named = description.collective in self.choices.algorithms  # then reports of hangs show that algorithm
        routine = routine.variant(description.element, shifts, None if is_named else name)
        routine.as_request = self._request_of if name in BLOCKING_NAMES else None
        return routine

    def _told(self, description: Description) -> list[int] | None:
        world = self.world
        if description.exchanged and description.received_counts is None and world.check:
            world.check.agree(self._signature(description))  # before the root's counts go through the library
        return super()._told(description)

    def _remembered(self, key: Any, entry: Entry) -> Again:
        self.cache.remember(key, entry)
        return entry.again

    def _with_copies(
        self, name: str, description: Description, bound: Bound, routine: Collective,
        given: tuple[Arguments, Mapping[str, Any]],
    ) -> None:  # fmt: skip
        """Make a call whose data must be packed or fetched from a device. If all ranks' must, the library does it."""
        routine = self._variant(routine, name, description, (0, 0))
        arrays = bound.buffer, bound.buffer if bound.received is None else bound.received
        prepare = partial(call_each, bound.before)
        if description.library and self._way(description).algorithm == AUTO and not description.overwritten:
            noted = self.notes[name].begin()
            try:
                if not routine.run_unless_all_decline(*arrays, RECORDER.site_of(noted), prepare):
                    return self._by_library(name, *given)
            finally:
                self.notes[name].end(noted)
        else:
            prepare()
            routine.run(*arrays)
        call_each(bound.after)
        return routine.engine.linger()

    def _by_library(self, name: str, args: Arguments, named: Mapping[str, Any]) -> Any:
        method = getattr(self._place.comm, name)
        if not WORKS.under_way:
            return method(*args, **named)
        with WORKS.blocked():
            return method(*args, **named)

    def _signature(self, description: Description, verb: str = "") -> Signature:
        combination, counts = description.combination, description.counts
        arguments = {
            "nbytes": None if description.nbytes is None else Size(description.nbytes),
            "counts": Size(counts) if description.nbytes is not None and not _are_equal(counts) else None,
            "dtype": None if combination is None else combination.dtype,
            "op": None if combination is None else getattr(combination.op, "name", combination.op),
            "algorithm": LIBRARY,
            "root": description.root,
        }
        signature = Signature.of(verb + description.collective, arguments)
        return replace(signature, exchanged=description.exchanged, rank=self._place.rank, element=description.element)

    def _blocking(self, name: str, description: Description, verb: str = "") -> Entry:
        """Return how the library makes a blocking call, once the ranks have compared it."""
        world, note, signature = self.world, self.notes[name], self._signature(description, verb)
        routine = Routine(world.executor, signature, note, name)

        def again(arrays: object, args: Arguments, named: Mapping[str, Any]) -> Any:
            noted = note.begin()
            try:
                routine.finish(routine.staged_run(None, None, RECORDER.site_of(noted)))
                result = self._by_library(name, args[1:], named)
            finally:
                note.end(noted)
            routine.engine.channel.raise_earlier()
            return result

        return Entry(again, routine.shortcut(Outcome(then=getattr(self._place.comm, name))), routine)

    def _starting(self, name: str, description: Description) -> Entry:
        """Return how the library starts a nonblocking call, unless a rank is known to make another."""
        shared, note, method = self.world.shared, self.notes[name], getattr(self._place.comm, name)
        signature = self._signature(description, "start_")
        check = self.world.check
        if shared is None and check is not None and (check.every or not self._library_starts):
            meeting = _Meeting(self.world.executor, signature, note, partial(self._start_once_compared, name))
            outcome = Outcome(then=getattr(self.world.library_comm, name))
            return Entry(meeting.start, meeting.shortcut(outcome), meeting)
        routine = _Starter(self.world.executor, signature, note, self._out_of_step)

        def library(*args: Any, **named: Any) -> Any:
            request = method(*args, **named)
            if shared is None or shared.channel.is_settled():
                return request
            return AnnouncedRequest(request, shared.channel, self._out_of_step)

        def again(arrays: object, args: Arguments, named: Mapping[str, Any]) -> Any:
            note.end(noted := note.begin())
            routine.finish(routine.staged_run(None, None, RECORDER.site_of(noted)))
            return library(*args[1:], **named)

        return Entry(again, routine.shortcut(Outcome(then=library)), routine)

    def _start_once_compared(self, name: str, meeting: Routine, begun: bool, /, *args: Any, **named: Any) -> Any:
        """Compare a nonblocking call by messages, if need be in the background, and then let the library start it."""
        if cast(TableCheck, self.world.check).agrees_at_once(meeting, begun):
            return getattr(self.world.library_comm, name)(*args, **named)
        plan = self.world.plan_of_method(name, held(args), held(named), meeting.called)
        return self._request_of(plan.start())

    def _request_of(self, work: Work) -> CollectiveRequest:
        return CollectiveRequest(Run(work, (), self.world.progress))

    def _out_of_step(self) -> None:
        """Some rank may have started a call of the library that others have not: it would meet their next one."""
        self._library_in_step = False
        self.cache.clear()

    def _announcing(self, name: str, root: Any, op: str | None) -> Entry:
        kind = Routine if self.world.shared is None else Announcer  # by messages, nobody sees a call that has left
        signature = Signature.of(name, {"op": op, "root": root})
        routine = kind(self.world.executor, signature, Note.silent(self.world.progress.tally))

        def again(*_: object) -> None:
            routine.finish(routine.staged_run(None, None, RECORDER.caller()))
            routine.engine.channel.raise_earlier()

        return Entry(again, routine.shortcut(Outcome()))


def release_freed() -> None:
    """Release the freed communicators that all their ranks have passed to this function. Waits for no other rank."""
    for _ in range(len(_FREED)):
        with suppress(IndexError):  # another thread has taken the last one
            if not (calls := _FREED.pop(0)).release():
                _FREED.append(calls)


class _Starter(Announcer):
    """Announces a nonblocking call of the library, and calls `refused` if it may not be made."""

    def __init__(self, engine: Any, signature: Signature, note: Note, refused: Any):
        super().__init__(engine, signature, note)
        self._refused = refused

    def finish(self, run: Any) -> None:
        try:
            super().finish(run)
        except CollectiveMismatch:
            self._refused()
            raise


class _Meeting(Routine):
    """Compares a nonblocking call of the library by messages. Unless a shortcut does that at once, `go_on` does."""

    def __init__(self, engine: Any, signature: Signature, note: Note, go_on: Any):
        super().__init__(engine, signature, note)
        self.patience, self._go_on = engine.patience_at_start(0), go_on

    def start(self, arrays: object, args: Arguments, named: Mapping[str, Any]) -> Any:
        return self._go_on(self, False, *args[1:], **named)

    def resume(self, *_: object) -> Any:
        return partial(self._go_on, self, True)


def _are_equal(counts: list[int] | None) -> bool:
    return not counts or least(*counts) == most(*counts)


def _key_tells_all(description: Description, arrays: list[np.ndarray], arguments: Arguments) -> bool:
    """Return True if every call with the same key is this call, on the `arrays` in the same places."""
    if not description.repeatable:
        return False
    known = {(address(array), array.nbytes) for array in arrays}
    memories = (region.memory.bytes for region in description.regions if region is not None and region.nbytes)
    used = {None if memory is None else (address(memory), memory.nbytes) for memory in memories}
    # An array without axes may be a root or a count, and a key has only its size.
    numbers = {(address(array), array.nbytes) for array in arrays if not array.ndim and array.dtype.kind in "iu"}
    return numbers <= used <= known and all(map(_is_constant, arguments))


def _is_constant(value: Any) -> bool:
    """Return True if what stands for this argument in a key will always mean the same."""
    if type(value) in (list, tuple):
        return all(map(_is_constant, value))
    if isinstance(value, MPI.Op | MPI.Datatype):
        return id(value) in CONSTANTS
    return (
        value is None or value is MPI.IN_PLACE or type(value) in (np.ndarray, int, str) or isinstance(value, np.integer)
    )


def _places(description: Description, routine: Collective) -> tuple[list[Any], tuple[int, int]] | None:
    """Return the caller's memory for input and output, and the shifts in it; None unless the data can stay there."""
    combination = description.combination
    if description.overwritten and not (
        description.nbytes is not None and _are_equal(description.counts) and routine.reads_all_first()
    ):
        return None
    memories: list[Any] = [None, None]
    shifts = [0, 0]
    for at, region in enumerate(description.regions):
        if isinstance(region, Region):
            if (flat := region.flat(None if combination is None else combination.dtype)) is None:
                return None
            if flat.size:
                memories[at] = region.memory.bytes
                shifts[at] = address(flat) - address(memories[at]) - description.starts[at]
    return memories, (shifts[0], shifts[1])


def _number_of(memory: np.ndarray | None, arrays: list[np.ndarray]) -> int:
    """Return which of a call's arrays has this memory."""
    if memory is None:
        return -1
    return [(address(array), array.nbytes) for array in arrays].index((address(memory), memory.nbytes))
