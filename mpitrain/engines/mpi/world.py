"""The world that mpirun or srun makes: real ranks that exchange messages over mpi4py."""

import os
import sys
import time
from collections.abc import Hashable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from operator import index
from typing import Any, NoReturn
from weakref import WeakMethod

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.base.process.children import disable, in_children
from mpitrain.collectives.algorithm import KINDS, Algorithm, Opaque
from mpitrain.collectives.catalogue import LIBRARY
from mpitrain.engines.agreement import rows
from mpitrain.engines.arguments import outcome_of, spelled_out, with_plain_arrays
from mpitrain.engines.buffers import flat
from mpitrain.engines.cache import CallCache, Entry, is_on_container, key_of
from mpitrain.engines.call import Call
from mpitrain.engines.check import wanted
from mpitrain.engines.execute import BoundStep, StagedPlan, call_each
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.executor.routines import Collective, Engine, TableCheck, TablePlan
from mpitrain.engines.formulas import pinned, value_of
from mpitrain.engines.mpi.clock import clock_offset
from mpitrain.engines.mpi.library import LibraryCall, LibraryPlan, library_can
from mpitrain.engines.mpi.messages import Message, MPIMessenger, envelope, receive, start_receive, start_send, wildcards
from mpitrain.engines.mpi.nodes import (
    File,
    Tables,
    agreed_tables,
    any_of,
    place,
    shared_engine,
    tuning_of,
    wire_engine,
)
from mpitrain.engines.mpi.port import Port
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import CROWDED, MANY_THREADS, MPI
from mpitrain.engines.mpi.tags import Tags
from mpitrain.engines.mpi.transport import MPITransport
from mpitrain.engines.mpi.window import MPIWindow
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.progress import Progress, mode_of
from mpitrain.engines.scheduled_world import SHARED, ScheduledWorld
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.engine import SharedEngine
from mpitrain.engines.shared.forks import copied_at_fork
from mpitrain.engines.watch.endings import BEFORE_ABORT, say
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.tally import new_name
from mpitrain.errors import UsageError
from mpitrain.launch.lifeline import tell
from mpitrain.launch.wrong_launcher import WrongLauncher, wrong_launcher
from mpitrain.tuning import Choice, choose
from mpitrain.tuning.choose import band_of
from mpitrain.world import Array, Envelope, Operation, Plan, Window, Work, World

CACHED = (
    "_run", "_start",
    *(verb + name for name in KINDS if name != "gossip" for verb in ("", "start_")),
)  # fmt: skip
"""The methods that go straight to the cache of calls."""

THROUGH_HOST = ("allreduce", "bcast", "gossip")
"""The calls that also take CuPy's arrays, by a copy. For other calls, and for speed, there is `reach_devices`."""


class MPIWorld(ScheduledWorld):
    """The ranks of an mpi4py communicator. Works on duplicates of it, never on the caller's own. Collective to make."""

    has_library = True

    def __init__(self, comm: MPI.Intracomm, clock_offset: float = 0.0, engine: str = "auto", tables: Tables = None):
        """`engine` "mpi" or "shared" insists on messages, or on memory that all ranks share. `tables`: of tuning."""
        comm = MPI.Intracomm(comm)  # the library's own, where `mpitrain exec` has put others in their place
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self._clock_offset, self._engine_asked = clock_offset, engine
        self.messenger: MPIMessenger
        with WORKS.blocked():
            # `Dup` would copy the caller's attributes, and `leave` would call their callbacks at any later time.
            self._comm = MPI.Intracomm(comm.Split(0, self.rank))  # of the library's collectives, and of devices
            self._talk = self._comm.Dup()  # of the caller's messages, and what the ranks tell each other
            self._tables = self._comm.Dup()  # of the messages of our algorithms
            super().__init__(MPIMessenger(self._comm, Progress(self.now if clock_offset else time.perf_counter, WORKS)))
            ranks = place(self._comm)
            self.node, self.node_rank, self.node_size, self.node_sizes, _ = ranks
            self.progress.mode = mode_of(os.environ, self.node_size < self.size, MANY_THREADS)
            self.crowded, one_thread, checked = any_of(self._comm, CROWDED, not MANY_THREADS, wanted(os.environ))
            self.messenger.may_block = not one_thread
            name = self._comm.bcast(new_name(MPI.COMM_WORLD.Get_rank()))
            self.tuning = tuning_of(self._talk, ranks, self.crowded, tables)
            self.shared = self._shared_engine(engine)
            self._node_comm = None
            if engine != "mpi" and 0 < max(ranks.nodes) < self.size - 1:
                self._node_comm = MPI.Intracomm(self._talk.Split(self.node, self.rank))
            self._transport = MPITransport(self._tables)
            self.wire = wire_engine(self._comm, self._transport, self._node_comm, ranks, self.progress, self.crowded)
            self.executor: Engine = self.shared or self.wire  # in whose channel all calls are compared
            if self.size > 1:
                self.check = TableCheck(self.executor, self.messenger, checked)
        self.engines = ("mpi",) if self.shared is None else (SHARED,) if engine == SHARED else (SHARED, "mpi")
        self.engine = self.engines[0]
        self.cache, self._closing = CallCache(self._first_call, self._prepare, self.progress), False
        self.cache.serve(self, MPIWorld, CACHED)
        self._probed = MPI.Status()
        self._port = Port(self._talk, self.messenger)
        self._port.serve(self, MPIWorld)
        self.tags = Tags(self._transport.most_tag, self.progress)
        self.progress.tally.open(name, self.rank)
        self.progress.tally.last_call = WeakMethod(self.wire.channel.last_call)
        in_children(self, MPIWorld._leave_to_parent)

    def _leave_to_parent(self) -> None:
        """Refuse all communication with other ranks, in a forked child."""
        disable(self, skipped=["close", "leave"])
        vars(self)["abort"] = lambda code=1: os._exit(code)
        self.shared = None  # so that `empty` gives private memory
        if self.size > 1 and not self.closed:
            self._port.size = 0
            disable(self, ["_check_open"])
            disable(self.messenger, ["test", "wait", "pause"])
            for plan in self._plans.values():
                disable(plan, ["run", "start"], ["free"])
            for channel in (*self.executor.channels, *self.wire.channels):
                disable(channel, ["advance"], ["give_up"])
                channel.errors.append(ChildProcessError())  # which keeps compiled code off the channel
            self.check = None
            self.cache.clear()

    @classmethod
    def of_job(cls, engine: str = "auto", tuning: File = None) -> "MPIWorld":
        """All ranks that the launcher started. `UsageError` if it was another MPI's launcher."""
        check_launcher()
        job = MPI.Intracomm(MPI.COMM_WORLD)
        return cls(job, clock_offset(job), engine, agreed_tables(job, tuning))

    @classmethod
    def of_communicator(cls, comm: MPI.Intracomm, engine: str = "auto", tuning: File = None) -> "MPIWorld":
        """Return a world of the ranks of a program's communicator, on which it sends no message. Collective."""
        with WORKS.blocked():
            own = MPI.Intracomm(comm.Split(0, comm.Get_rank()))  # the clock's messages must not meet the program's
            try:
                world = cls(own, clock_offset(own), engine, agreed_tables(own, tuning))
            finally:
                own.Free()
        # The program may block in its own call of MPI while other ranks wait for one that it has started here.
        world.progress.mode = mode_of(os.environ, several_nodes=True, threads=MANY_THREADS)
        return world

    @property
    def library_comm(self) -> MPI.Intracomm:
        """These ranks, for calls of the MPI library's own collectives."""
        return self._comm

    def _shared_engine(self, asked: str) -> SharedEngine | None:
        """The engine of one node, if the ranks are on one, and may reach each other's memory."""
        if asked == "mpi" or self.size == 1:
            return None
        if self.node_size == self.size:
            try:
                return shared_engine(self._talk, self.progress, self.crowded)
            except OSError as error:
                why = f"{error}: are the ranks in separate containers?"
                if asked != SHARED and self.rank == 0 and not _SAID:
                    _SAID.add(why)
                    say(f"mpitrain: the ranks cannot share memory, so they send messages, which is slower: {why}")
        else:
            why = f"the {self.size} ranks are on several nodes"
        if asked == SHARED:
            raise UsageError(
                f"engine shared: {why}; expected one node whose ranks reach each other's memory; use engine auto or "
                f"mpi",
                agreed=True,
            )
        return None

    def empty(self, count: int, dtype: Any = "float32") -> np.ndarray:
        """Aligned to 64 bytes, a cache line; on one node, in memory that all ranks share."""
        return super().empty(count, dtype) if self.shared is None else copied_at_fork(arena.empty(index(count), dtype))

    def reach(self, buffer: Array) -> list[Array]:
        self._check_open()
        buffer = flat("reach", buffer)
        if self.size == 1:
            return [buffer]
        if self.shared is None:
            raise UsageError(
                f"shared memory: expected {self.size} ranks on one node, and engine auto or shared; the engine is "
                f"{self.engine}",
                agreed=True,
            )
        position = arena.position_of(buffer)
        places = rows(self, np.array([-1 if position is None else position, buffer.size])).tolist()
        if min(places)[0] < 0:
            raise UsageError("reach: memory that other ranks cannot see: expected that of World.empty", agreed=True)
        view, dtype = self.shared.arena.view, buffer.dtype
        return [
            buffer if rank == self.rank else copied_at_fork(view(rank, place, count, dtype))
            for rank, (place, count) in enumerate(places)
        ]

    def _agree(self, call: str, **arguments: Any) -> None:
        """All ranks are about to make this call, which is none of the catalogue's."""
        self._check_open()
        if self.check is not None:
            self.check.agree(replace(Signature.of(call, arguments), earlier=self.progress.tally.uncompared))
        self.progress.tally.collectives += 1

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        peer, tag = self._check_peer("send", peer, tag)
        array = flat("send", buffer, written=False).view("u1")
        return start_send(self.messenger, self._talk, array, Message("send", peer, tag, array.size), peer == self.rank)

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        peer, tag = self._check_peer("recv", peer, tag)
        array = flat("recv", buffer).view("u1")
        return start_receive(self.messenger, self._talk, array, buffer, Message("recv", peer, tag, array.size))

    def recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Array:
        peer, tag = self._check_peer("recv", peer, tag)
        array = flat("recv", buffer).view("u1")
        return receive(self.messenger, self._talk, array, buffer, Message("recv", peer, tag, array.size))

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        if self.closed or not (type(peer) is type(tag) is int and 0 <= peer < self.size and tag >= 0):
            peer, tag = wildcards(*self._check_peer("probe", peer, tag))
        if WORKS.under_way:
            WORKS.poll()
        return envelope(self._probed) if self._talk.Iprobe(peer, tag, self._probed) else None

    def window(self, count: int, dtype: Any = "float32") -> Window:
        return self._window_of_some(count, dtype, holds=True)

    def _window_of_some(self, count: int, dtype: Any, holds: bool) -> Window:
        with self._telling("window"):
            count, kind = index(count), np.dtype(dtype)
        self._agree("window", count=count, dtype=kind.name)
        with WORKS.blocked():
            return MPIWindow(self._talk, count, kind, one_node=self.node_size == self.size, holds=holds)

    def now(self) -> float:
        return time.perf_counter() + self._clock_offset

    def split(self, color: int | None, key: int = 0) -> World | None:
        with self._telling("split"):
            self._check_color(color)
        self._agree("split")
        with WORKS.blocked():
            part = self._talk.Split(MPI.UNDEFINED if color is None else color, key)
        if part == MPI.COMM_NULL:
            return None
        world = type(self)(MPI.Intracomm(part), self._clock_offset, self._engine_asked, self.tuning.tables)
        part.Free()
        world.is_guest = self.is_guest
        if self.is_guest:
            world.progress.mode = self.progress.mode
        world._node_rank_in_job = self.node_rank if self._node_rank_in_job is None else self._node_rank_in_job
        return world

    def close(self) -> None:
        if not self.closed and self.wire.channel.broken:  # other ranks may not know yet, and may never come
            super().close()
            _OUT_OF_STEP.append(self.wire)
            self._end()
        elif not self.closed:
            if not self._closing:  # else an error has ended the first try
                self._agree("close")
                self._closing = True
            self.executor.channel.raise_earlier()
            super().close()
            while not self.wire.leave():
                self.wire.pause()
                os.sched_yield()
            with WORKS.blocked():
                self._talk.Barrier()  # until now others may look at our flags
                self._release()

    def is_idle(self) -> bool:
        """Return True if no call is under way or still to be compared, and no plan is left. Waits for no other rank."""
        if any(work.progress is self.progress for work in tuple(self.progress.under_way)):
            return False
        channel = self.executor.channel
        if channel.queue and not channel.advance(channel.queue[-1], 0):
            return False
        is_compared = self.shared is None or self.shared.channel.settle(channel.state.call - 1)
        return is_compared and all(plan.freed for plan in self._plans.values())

    def leave(self) -> bool:
        """Close without waiting for the other ranks; nothing may be under way. Return whether the world is closed.

        If not, others may still read this rank's memory: keep the world, and call this again later.
        """
        if not self.closed and all([self.shared is None or self.shared.leave(), self.wire.leave()]):
            super().close()
            self._release()
        return self.closed

    def _release(self) -> None:
        self._transport.free()
        for comm in filter(None, (self._comm, self._talk, self._node_comm)):
            comm.Free()
        self._end()

    def _end(self) -> None:
        if self.check is not None:
            self.check.every = False  # its plans may still be asked
        self.cache.clear()
        self._port.size = 0
        self.check = self.shared = None
        del self.executor, self.wire  # with their memory
        self.progress.tally.close()

    def abort(self, code: int = 1) -> NoReturn:
        if not isinstance(sys.exc_info()[1] or getattr(sys, "last_value", None), MPI.Exception):
            tell("failed")
        call_each(BEFORE_ABORT)
        MPI.COMM_WORLD.Abort(code)
        raise SystemExit(code)

    def _first_call(self, key: Hashable, arrays: list[np.ndarray], given: tuple[Any, ...], named: Any) -> Any:
        """Make a call that the cache does not know, and remember it."""
        if is_on_container(given, named):  # the cache then gets each of the calls that this makes
            return getattr(World, given[0])(self, *given[1:], **named)
        started, collective, arguments = spelled_out(given[0], given[1:], named)
        if (plain := with_plain_arrays(arguments)) is not arguments:
            return (self._start if started else self._run)(collective, *plain)
        if namespace(arguments[0]) is not np and collective in THROUGH_HOST and not started:
            array: Array = flat(collective, arguments[0])
            array.set(self._run(collective, array.get(), *arguments[1:]))
            return arguments[0]
        plan = self._bound(collective, *arguments, started=started)
        result = plan.start() if started else plan.run()
        self._remember(key, arrays, arguments, plan, started)
        return result

    def _prepare(self, arrays: list[np.ndarray], given: tuple[Any, ...], named: Any) -> Entry:
        """Return the entry of a call that has a shortcut, and do not make the call."""
        started, collective, arguments = spelled_out(given[0], given[1:], named)
        plan: Any = self._bound(collective, *arguments, started=started)
        return plan.routine.entry(outcome_of(self, plan.operation, arrays, arguments))

    def routine(self, collective: str, *arguments: Any, started: bool = False) -> Collective | None:
        """Return a call, prepared for any arrays like these; None unless the world's `executor` runs it."""
        key, arrays = key_of(("_start" if started else "_run", collective, *arguments), {})
        if (entry := self.cache.entries.get(key)) is not None:
            return entry.routine
        plan = (
            self._bound(collective, *arguments, started=started) if self._is_executors(collective, arguments) else None
        )
        if not isinstance(plan, TablePlan):
            return None
        self._remember(key, arrays, arguments, plan, started)
        return plan.routine

    def _is_executors(self, collective: str, arguments: tuple[Any, ...]) -> bool:
        with self._telling(collective):
            call = Call(collective, self.rank, self.size, arguments[0], *arguments[2:])
            found, choice = self._chosen(call, arguments[1], "auto", once=True)
            return isinstance(found, Algorithm) and choice.engine == self.engine

    def _remember(
        self, key: Hashable, arrays: list[np.ndarray], arguments: tuple[Any, ...], plan: Any, started: bool
    ) -> None:
        outcome = None if key is None or self.closed else outcome_of(self, plan.operation, arrays, arguments)
        if outcome is None:
            return
        if isinstance(plan, TablePlan):
            self.cache.remember(key, plan.routine.entry(outcome))
        elif (repeat := plan.again(started)) is not None:
            self.cache.remember(key, Entry(lambda arrays, *_: repeat(arrays[0] if arrays else np.zeros(1, np.uint8))))

    def _tag(self, called: Signature | None, kept: bool) -> int:
        """Return the tag of a call on arrays of a device, whose messages Python posts."""
        if kept:
            return self.tags.of_plan()
        assert called is not None
        if self.check is not None and not self.check.every:
            tally = self.progress.tally
            tally.uncompared = (tally.uncompared + called.number) % (1 << 32)
        return self.tags.of_call(called.number)

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        engines = self.engines if engine == "auto" else (self._asked(engine),)
        if call.get("once"):  # so that one formula serves all sizes of a band
            band = band_of(collective, value_of(nbytes), self.tuning)
            nbytes = band * pinned(-(-nbytes // band))
        return choose(collective, nbytes, self.tuning, engines=engines, **call)

    def _engine_for(self, algorithm: Algorithm | Opaque, engine: str) -> str:
        if isinstance(algorithm, Opaque):
            return "mpi"
        return self.engine if engine == "auto" else self._asked(engine)

    def _asked(self, engine: str) -> str:
        """An engine that a plan insists on; one rank alone needs none."""
        if engine == SHARED and self.shared is None and self.size > 1:
            raise ValueError("engine shared: these ranks do not reach each other's memory: expected auto or mpi")
        return engine if self.size > 1 else self.engine

    def _library_can(self, call: Call) -> bool:
        return library_can(call)

    def _compares_first(self, call: Call, operation: Operation, kept: bool) -> bool:
        assert self.check is not None
        if operation.algorithm == LIBRARY:
            return True
        return self.check.every if kept else operation.engine != self.engine  # else its own table compares it

    def _plan(self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool) -> EnginePlan:
        assert call.called is not None
        engine = self.executor if operation.engine == self.engine else self.wire
        started = engine is self.shared and call.called.call.startswith("start_")
        meets = not kept and (started or (self.check is not None and self.check.every))
        with nullcontext() if kept else self._telling(call.collective):
            routine = engine.collective(shape_of(call, algorithm, meets), operation, call.called)
        return (TablePlan.kept if kept else TablePlan.once)(routine, call, choice.reason)

    def _opaque(self, call: Call, operation: Operation, why: str) -> LibraryPlan:
        return LibraryPlan(self.messenger, self._comm, call, operation, why)

    def plan_of_method(self, name: str, arguments: tuple[Any, ...], named: Any, called: Signature) -> Plan:
        """Return a plan that starts a nonblocking method of mpi4py's, once the ranks have compared the call."""
        operation = Operation(called.call.removeprefix("start_"), LIBRARY, "mpi", None, "uint8", 0, 0)
        step = BoundStep((), LibraryCall(partial(getattr(self._comm, name), *arguments, **named)), ())
        plan = StagedPlan(self.messenger, [step], operation, "requested", None)
        plan.called = called
        return plan if self.check is None else self.check.plan(plan, called, None)


_OUT_OF_STEP: list[Engine] = []
"""The engines of worlds that were closed with their ranks in different calls. Others may still read their memory."""

_SAID: set[str] = set()
"""Why ranks could not share memory, once a world of this process has printed it."""


def check_launcher() -> None:
    """`UsageError` if another MPI's launcher started us, so that every process believes itself alone."""
    if trap := wrong_launcher(os.environ, MPI.Get_library_version(), MPI.COMM_WORLD.Get_size()):
        raise WrongLauncher(trap, agreed=True)
