"""Blocking calls, works and plans of one node. All are tables that a channel runs.

The calls of a world share one channel; each plan has its own, so that plans may start in any order. Data are staged,
unless they are large and in the arena on all ranks (`World.empty`): then the ranks work in each other's arrays.
"""

import ctypes
import os
import time
from array import array
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

import numpy as np

from mpitrain import native
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import INPUT, OUTPUT
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.buffers import address
from mpitrain.engines.cache import Outcome, Shortcut
from mpitrain.engines.call import Call
from mpitrain.engines.check import Check, Comparison
from mpitrain.engines.execute import Messenger
from mpitrain.engines.plan import EngineWork, ReplayedPlan
from mpitrain.engines.progress import Progress
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.arena import Arena
from mpitrain.engines.shared.channel import Channel, Run, announcement_of
from mpitrain.engines.shared.protocol import CALL, NO_OFFER, Layout, Offer, Table
from mpitrain.engines.shared.tables import (
    ANNOUNCING,
    MEETING,
    NEGOTIATION,
    Limits,
    Shape,
    in_place_table,
    ordinary_table,
)
from mpitrain.engines.watch.recorder import RECORDER, Note
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.watch.sites import call_site
from mpitrain.errors import CollectiveMismatch
from mpitrain.world import Operation

DEPTH, PLAN_DEPTH = 32, 4
"""By how many calls a rank that only sends may be ahead of the others."""

BUFFER_BYTES, CROWDED_BUFFER_BYTES, CELL_BYTES = 128 << 10, 512 << 10, 16 << 10
"""Bytes of a staging buffer, so that it stays in a core's cache; its bytes where ranks outnumber cores, and every wait
costs a switch between processes; and the least that it has for each rank."""

IN_PLACE_FROM, PLANS_IN_PLACE_FROM = 512 << 10, 8 << 10
"""Bytes from which it pays to work in each other's arrays. A call without a plan must first find them."""

PATIENCE, BRIEF = 100_000, 20_000
"""Nanoseconds that the executor waits in one place before Python gets a turn; less if other works need moving on."""

LINGERING = 0.2
"""Seconds that a rank that only sends waits for the others in its first call of a kind, to report a mistake at once."""

VARIANTS = 16
"""How many variants of one call are kept."""

DECLINED: Offer = (-1, -1)
"""The offer of a rank that would rather let the MPI library make the call."""

Array = np.ndarray | None


class SharedEngine:
    """The channels of some ranks of one node. Collective to make; `allgather` returns a value of each of these ranks.

    `crowded`: ranks outnumber cores. `fence` is a full memory barrier. `OSError` on all ranks if the system does not
    let one reach the others' memory.
    """

    def __init__(
        self, rank: int, allgather: Callable[[Any], list[Any]], progress: Progress, crowded: bool,
        fence: Callable[[], object], mismatch: Mismatch,
    ):  # fmt: skip
        self.rank, self.allgather, self.progress = rank, allgather, progress
        processes, fault = allgather(arena.this_process()), ""
        self.size, self._settings = len(processes), (crowded, fence, mismatch, [each.number for each in processes])
        try:
            self.arena = Arena(processes)
        except OSError as error:
            fault = f"rank {rank}: {error}"
        if faults := [*filter(None, allgather(fault))]:
            raise OSError(faults[0])
        self.buffer_bytes = max(CROWDED_BUFFER_BYTES if crowded else BUFFER_BYTES, CELL_BYTES * self.size)
        self.limits = Limits(self.buffer_bytes, all(allgather(all(map(arena.may_transfer, processes)))), crowded)
        self._channels: list[Channel] = []  # all that some rank may still use
        self._freed: list[Channel] = []
        self.in_long_waits: Callable[[], None] | None = None  # may raise why the other ranks will never come
        self.arrays_at = lru_cache(256)(partial(_arrays_at, self.arena))
        self.channel = self.new_channel(DEPTH, self.buffer_bytes)

    def new_channel(self, depth: int, buffer_bytes: int) -> Channel:
        """Return another channel. Collective."""
        for channel in [each for each in self._freed if each.leave()]:
            self._freed.remove(channel)
            self._channels.remove(channel)
        layout = Layout.of(self.size, depth, buffer_bytes)
        own = arena.empty(layout.nbytes)
        own[: layout.slots] = 0
        own[layout.slots : layout.buffers].view(np.int64).reshape(depth, -1)[:, CALL] = 0
        positions = self.allgather(arena.place_of(own))
        regions = [own if r == self.rank else self.arena.view(r, at, own.size) for r, at in enumerate(positions)]
        self._channels.append(Channel(self.rank, regions, layout, *self._settings))
        return self._channels[-1]

    def free(self, channel: Channel, failed: bool = False) -> None:
        """Leave a channel. Its memory is given back once all ranks have left."""
        channel.leave(failed)
        if channel not in self._freed:
            self._freed.append(channel)

    def leave(self) -> bool:
        """Leave all channels; return whether all ranks have."""
        return all([channel.leave() for channel in self._channels])

    def finish(self, channel: Channel, run: Run) -> None:
        """Queue a run, wait until it is done, and raise its error."""
        try:
            channel.queue.append(run)
            self.wait(channel, run)
        except BaseException:
            channel.give_up(run)
            raise
        if run.error is not None:
            raise run.error

    def wait(self, channel: Channel, run: Run) -> None:
        """Return once a run of the queue is done."""
        while not channel.advance(run, BRIEF if len(self.progress.under_way) > 1 else PATIENCE):
            self.pause()

    def pause(self) -> None:
        """Let other works and MPI's messages move on: other ranks may wait for them."""
        works = self.progress.works
        works.raise_if_stopped()
        if works.under_way:
            works.move_on()
        works.polled()
        if self.in_long_waits is not None:
            self.in_long_waits()

    def look(self, channel: Channel, run: Run) -> bool:
        """Move a run on, and wait only briefly, for ranks that are in the same call. Return True if it is done."""
        return channel.advance(run, 0) or (channel.has_met(run) and channel.advance(run, BRIEF))


def _arrays_at(memory: Arena, offers: tuple[Offer, ...], nbytes: tuple[int, ...]) -> tuple[list[np.ndarray], bytes]:
    """Return every rank's input and output, of so many bytes, and their addresses."""
    arrays = [memory.view(at // 2, offers[at // 2][at % 2], count) for at, count in enumerate(nbytes)]
    return arrays, array("q", map(address, arrays)).tobytes()


class SharedRoutine:
    """A kind of call of the world's channel, prepared for any arrays. As it is, it only compares the call.

    `method` is the name that reports give it, if the program calls it by one of mpi4py's.
    """

    table, patience, _large = MEETING, PATIENCE, False

    def __init__(self, engine: SharedEngine, called: Signature, note: Note, method: str | None = None):
        self.method = method
        self.engine, self.progress, self.called, self.note = engine, engine.progress, called, note
        self.announcement = announcement_of(called, engine.size)

    def staged_run(self, source: Array, target: Array, site: bytes) -> Run:
        return Run(self.table, self.announcement, site)

    def finish(self, run: Run) -> None:
        self.engine.finish(self.engine.channel, run)

    def resume(self, source: Array, target: Array, site: bytes) -> None:
        """Finish a call that the shortcut has begun."""
        run = self.staged_run(source, target, site)
        run.number = self.engine.channel.state.call
        self.finish(run)

    def shortcut(self, outcome: Outcome) -> Shortcut:
        """Return how the cache makes this call without Python."""
        run, ranges = self.staged_run(None, None, b""), arena.RANGES if self._large else None
        return self.engine.channel.shortcut(run, self.note, self.patience, self.resume, outcome, ranges)

    def linger(self) -> None:
        """Wait a moment for the ranks that have not entered the last call yet, and raise what is wrong with it."""
        channel, deadline = self.engine.channel, time.monotonic() + LINGERING
        while not channel.settle(channel.state.call - 1) and time.monotonic() < deadline:
            self.engine.pause()
            os.sched_yield()
        channel.raise_earlier()


class Announcer(SharedRoutine):
    """Compares a call that may not wait for other ranks: at once with those that have made it, with the others later.

    Of two ranks that disagree, the later raises the error. So those that go on to make the call all agree.
    """

    table, patience = ANNOUNCING, 0

    def finish(self, run: Run) -> None:
        channel = self.engine.channel
        channel.queue.append(run)
        while not channel.advance(run, 0) and run.number and channel.state.entered:  # it has seen an odd rank
            self.engine.pause()
        run.watched = False  # if it is too far ahead to enter, it does so with a later call
        if run.error is not None:
            raise run.error


class SharedCollective(SharedRoutine):
    """A collective of one shape. `shifts` are those of `ordinary_table`."""

    def __init__(
        self, engine: SharedEngine, shape: Shape, operation: Operation, called: Signature,
        shifts: tuple[int, int] = (0, 0),
    ):  # fmt: skip
        self.shape, self.operation, self._shifts = shape, operation, shifts
        self._reduction = shape.dtype, shape.op
        self._told = shape.lengths.exchanged is not None  # the others' counts are learned from their announcements
        self._large = not any(shifts) and (self._told or operation.nbytes >= IN_PLACE_FROM)
        self.table = NEGOTIATION if self._told else ordinary_table(shape, engine.limits, shifts)
        note: Any = engine.progress.tally.note(operation)
        super().__init__(engine, called, note)
        self._variants: dict[object, SharedCollective] = {}
        self._tables = lru_cache(4)(partial(_table_of, shape, engine.limits, shifts))

    def variant(self, element: str | None, shifts: tuple[int, int], method: str | None) -> "SharedCollective":
        """Return the same call on bytes that hold such elements, and on other parts of arrays."""
        if len(self._variants) >= VARIANTS:
            self._variants.clear()
        if (key := (element, shifts, method)) not in self._variants:
            signature = replace(self.called, element=element)
            self._variants[key] = SharedCollective(self.engine, self.shape, self.operation, signature, shifts)
            self._variants[key].method = method
        return self._variants[key]

    def run_unless_all_decline(self, source: Array, target: Array, site: bytes, prepare: Callable[[], Any]) -> bool:
        """Only compare the call if all ranks do this; else call `prepare`, make the call, and return True."""

        def choose(run: Run) -> None:
            details = partial(self.engine.channel.interpreter.details, call=run.number)
            if all(details(rank).offer == DECLINED for rank in range(self.engine.size)):
                run.table = MEETING
            else:
                prepare()
                run.table = self.table

        run = self.staged_run(source, target, site)
        run.table, run.offer, run.choose = NEGOTIATION, DECLINED, choose
        self.finish(run)
        return run.table is not MEETING

    def offer(self, source: Array, target: Array) -> Offer:
        """Return the positions of the arrays, if other ranks can work in them."""
        if self.shape.algorithm.kind.in_place != (source is target):  # not as the schedule has them
            return NO_OFFER
        first = 1 if source is None else arena.position_of(source)
        second = first if target is source else 1 if target is None else arena.position_of(target)
        return NO_OFFER if first is None or second is None else (first or 1, second or 1)

    def new_run(self, source: Array, target: Array, site: bytes) -> Run:
        run = self.staged_run(source, target, site)
        if self._large and (offer := self.offer(source, target)) != NO_OFFER:
            run.table, run.offer = NEGOTIATION, offer
        return run

    def staged_run(self, source: Array, target: Array, site: bytes) -> Run:
        return Run(self.table, self.announcement, site, source, target, self._reduction, NO_OFFER, self.choose)

    def resume(self, source: Array, target: Array, site: bytes) -> None:
        super().resume(source, target, site)
        self.engine.channel.raise_earlier()

    def choose(self, run: Run) -> None:
        """Give the run its table, now that all ranks have entered."""
        interpreter, ranks = self.engine.channel.interpreter, range(self.engine.size)
        offers, _, texts, _ = zip(*(interpreter.details(rank, run.number) for rank in ranks), strict=True)
        self.bind(run, offers, texts)

    def bind(self, run: Run, offers: tuple[Offer, ...], texts: tuple[bytes, ...]) -> None:
        """Give the run its table and its peers' arrays, by what all ranks have announced."""
        in_place = min(offers) > NO_OFFER
        if not (in_place or self._told):
            run.table = self.table
            return
        run.table, nbytes = self._tables(in_place, texts if self._told else ())
        if in_place:
            run.peers, run.addresses = self.engine.arrays_at(offers, nbytes)

    def run(self, source: Array, target: Array, result: Any = None, site: bytes = b"") -> Any:
        """Make the call, wait until it is done, and return `result`."""
        engine, progress = self.engine, self.progress
        noted = self.note.begin()
        begun = progress.now() if progress.observers else None
        try:
            engine.finish(engine.channel, self.new_run(source, target, site or RECORDER.site_of(noted)))
        finally:
            self.note.end(noted)
        if begun is not None:
            progress.tell_of(self.operation, begun)
        engine.channel.raise_earlier()
        return result

    def start(self, source: Array, target: Array, result: Any) -> EngineWork:
        """Start the call; its work returns `result`."""
        return SharedPlan(self, self.engine.channel, self.new_run(source, target, b""), "", result).start()


def shape_of(call: Call, algorithm: Algorithm, meets: bool) -> Shape:
    """Return what the table of a call depends on."""
    lengths = call.layout(schedule_of(algorithm, call.size, call.root).chunks)
    if call.collective == "barrier":  # the flags say all that its token would
        lengths = lengths._replace(lengths=[0] * len(lengths.lengths))
    computes = call.reduces or call.collective == "gossip"
    return Shape(
        algorithm, call.rank, call.size, lengths, call.dtype, call.op if computes else None, call.divisor, meets
    )


def _table_of(
    shape: Shape, limits: Limits, shifts: tuple[int, int], in_place: bool, texts: tuple[bytes, ...]
) -> tuple[Table, tuple[int, ...]]:
    """Return a table, and the bytes of every rank's input and output. `texts` tell the counts of an alltoall."""
    if texts:
        counts: Any = [Signature.decoded(text).exchanged for text in texts]
        shape = shape._replace(lengths=shape.lengths._replace(exchanged=counts))
    table = in_place_table(shape, limits.buffer_bytes) if in_place else ordinary_table(shape, limits, shifts)
    spaces, ranks = (INPUT, OUTPUT), range(shape.size)
    return table, tuple(shape.dtype.itemsize * sum(shape.lengths.of(rank, each)) for rank in ranks for each in spaces)


class SharedPlan(ReplayedPlan):
    """A collective bound to its arrays. `run` is the pattern of its runs; a plan that is kept has its own channel."""

    def __init__(self, routine: SharedCollective, channel: Channel, run: Run, why: str, result: Any):
        super().__init__(routine.progress, routine.operation, why, result, routine.note)
        self.routine, self.engine_of_node, self.channel, self.called = routine, routine.engine, channel, routine.called
        self._pattern, self._kept = run, channel is not routine.engine.channel

    @classmethod
    def once(cls, routine: SharedCollective, call: Call, why: str) -> "SharedPlan":
        """Return the plan of one call without a plan."""
        run = routine.new_run(call.array, call.received, call_site().encode(errors="replace"))
        return cls(routine, routine.engine.channel, run, why, call.result)

    @classmethod
    def kept(cls, routine: SharedCollective, call: Call, why: str) -> "SharedPlan":
        """Return a plan to run many times, whose call the ranks have compared. Collective."""
        engine, run = routine.engine, routine.new_run(call.array, call.received, b"")
        large = call.exchanged is not None or call.nbytes >= PLANS_IN_PLACE_FROM
        run.offer = routine.offer(call.array, call.received) if large else NO_OFFER
        offers, texts = zip(*engine.allgather((run.offer, routine.called.encoded())), strict=True)
        routine.bind(run, offers, texts)
        run.announcement, run.offer = announcement_of(Signature("plan", {}), engine.size), NO_OFFER
        plan = cls(routine, engine.new_channel(PLAN_DEPTH, run.table.staged), run, why, call.result)
        shortcut = plan.channel.shortcut(run, routine.note, PATIENCE, plan._resume, Outcome(0, 1))
        progress = plan.progress
        state = plan.run, plan.result, progress.under_way, progress.observers, run.input, run.output, shortcut
        plan.run = native.bound("run", ctypes.addressof(shortcut), *state) or plan.run  # type: ignore[method-assign]
        return plan

    def _resume(self, *_: object) -> None:
        """Finish a run that the shortcut has begun."""
        run = self.new_run()
        run.number = self.channel.state.call
        try:
            self.engine_of_node.finish(self.channel, run)
        except BaseException:
            self.fail()
            raise

    def new_run(self) -> Run:
        run = self._pattern
        return Run(
            run.table, run.announcement, run.site, run.input, run.output, run.reduction, run.offer, run.choose,
            run.peers, run.addresses,
        )  # fmt: skip

    def run(self) -> Any:
        if self._kept:
            return super().run()
        self.routine.run(self._pattern.input, self._pattern.output, None, self._pattern.site)
        self.routine.linger()
        return self.result

    def replay(self) -> None:
        self.engine_of_node.finish(self.channel, self.new_run())

    def begin(self) -> "SharedWork":
        self.check_may_start()
        work = SharedWork(self)
        self.work = work if self._kept else None
        return work

    def fail(self) -> None:
        super().fail()
        self._leave()

    def _leave(self) -> None:
        if self._kept and not self.channel.errors:
            self.channel.errors.append(ValueError())  # which keeps a shortcut that somebody still holds from running
            vars(self).pop("run", None)
            self.engine_of_node.free(self.channel, self.failed)

    def free(self) -> None:
        self.check_idle("it is freed")
        self._leave()
        self._pattern, self.work, self.result = Run(MEETING, b"", b""), None, None
        self.freed, self.ready = True, False


class SharedWork(EngineWork):
    """A plan under way."""

    def __init__(self, plan: SharedPlan):
        super().__init__(plan)
        self._plan, self._engine, self._channel, self._run = plan, plan.engine_of_node, plan.channel, plan.new_run()
        self._run.site = self._run.site or RECORDER.site_of(self._noted)
        self._channel.queue.append(self._run)
        self.move_on()

    def wait_and_move(self) -> None:
        self._engine.wait(self._channel, self._run)
        self.move_on()

    def move_on(self) -> None:
        if not self.done and self._engine.look(self._channel, self._run):
            self._error = self._run.error
            if self._error is not None:
                self._plan.fail()
            self.end()


class SharedCheck(Check):
    """Comparisons in the channel of the world's calls, so that any two calls that differ meet there."""

    counts_mistakes = True  # other ranks may be in calls that count themselves before they are compared

    def __init__(self, engine: SharedEngine, messenger: Messenger, every: bool):
        super().__init__(messenger, every)
        self._engine = engine

    def _run(self, called: Signature) -> Run:
        site = RECORDER.caller() if called.site is None else called.site.encode(errors="replace")
        return Run(MEETING, announcement_of(called, self._engine.size), site)

    def agree(self, called: Signature) -> None:
        self.settle()
        try:
            self._engine.finish(self._engine.channel, self._run(called))
        except CollectiveMismatch:
            self._engine.progress.tally.collectives += 1
            raise

    def comparison(self, called: Signature) -> Comparison:
        request = RunRequest(self._engine, self._engine.channel, self._run(called))
        request.queue()  # now, in the order of the calls

        def compared() -> Comparison:
            yield [request]
            assert request.run.error is None or isinstance(request.run.error, Exception)
            return request.run.error

        return compared()


class RunRequest:
    """A run that is asked for as MPI's requests are."""

    def __init__(self, engine: SharedEngine, channel: Channel, run: Run):
        self.engine, self.channel, self.run = engine, channel, run

    def queue(self) -> None:
        self.channel.queue.append(self.run)

    def Test(self) -> bool:
        if not self.engine.look(self.channel, self.run):
            self.engine.progress.works.polled()
        return self.run.done
