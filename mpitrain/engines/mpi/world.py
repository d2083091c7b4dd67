"""The world that mpirun or srun makes: real ranks that exchange messages over mpi4py."""

import os
import time
from collections.abc import Hashable
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import numpy as np

from mpitrain.collectives.algorithm import KINDS, Algorithm, Opaque
from mpitrain.collectives.catalogue import LIBRARY
from mpitrain.collectives.steps import Program
from mpitrain.engines.agreement import rows
from mpitrain.engines.arguments import outcome_of, spelled_out, with_plain_arrays
from mpitrain.engines.buffers import flat
from mpitrain.engines.cache import CallCache, Entry, key_of
from mpitrain.engines.call import Call
from mpitrain.engines.check import wanted
from mpitrain.engines.execute import BoundStep
from mpitrain.engines.mpi.buffered import COPIED_BYTES, BufferedRoutine
from mpitrain.engines.mpi.check import MessageCheck
from mpitrain.engines.mpi.clock import clock_offset
from mpitrain.engines.mpi.library import LibraryPlan, library_can
from mpitrain.engines.mpi.messages import Message, MessageWork, MPIMessenger, as_bytes, envelope, wildcards
from mpitrain.engines.mpi.nodes import File, Tables, agreed_tables, mismatch_among, place, shared_engine, tuning_of
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import CROWDED, MANY_THREADS, MPI
from mpitrain.engines.mpi.survivors import survivors_of
from mpitrain.engines.mpi.tags import Tags
from mpitrain.engines.mpi.window import MPIWindow
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.progress import Progress
from mpitrain.engines.scheduled_world import SHARED, ScheduledWorld
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.engine import SharedCheck, SharedCollective, SharedEngine, SharedPlan, shape_of
from mpitrain.engines.shared.nodes import Node
from mpitrain.engines.watch.endings import BEFORE_ABORT, say
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.tally import new_name
from mpitrain.errors import UsageError
from mpitrain.launch.environment import SURVIVE
from mpitrain.launch.wrong_launcher import WrongLauncher, wrong_launcher
from mpitrain.tuning import Choice, choose
from mpitrain.tuning.defaults import UNCOMPARED_BYTES
from mpitrain.world import AlgorithmLike, Array, Envelope, Operation, Window, Work, World

CACHED = (
    "_run", "_start", "start_barrier",
    *(verb + name for name in KINDS if name not in ("barrier", "gossip") for verb in ("", "start_")),
)  # fmt: skip
"""The methods that go straight to the cache of calls."""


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
            self._comm = comm.Dup()  # of the schedules' messages, and the library's own collectives
            self._talk = comm.Dup()  # of the caller's messages, and what the ranks tell each other
            self._large = comm.Dup()  # of the library's large collectives, which are compared and begin later
            super().__init__(MPIMessenger(self._comm, Progress(self.now if clock_offset else time.perf_counter, WORKS)))
            ranks = place(self._comm)
            self.node, self.node_rank, self.node_size, self.node_sizes, nodes = ranks
            self.messenger.know_nodes(nodes)
            own = CROWDED, MANY_THREADS, wanted(os.environ), new_name(MPI.COMM_WORLD.Get_rank())
            crowded, threads, checked, names = zip(*self._comm.allgather(own), strict=True)
            self.crowded, self.messenger.may_block = any(crowded), all(threads)
            self.tuning = tuning_of(self._talk, ranks, self.crowded, tables)
            self.shared = self._shared_engine(engine)
            self._node: Node | None = None
            self._node_comm = MPI.COMM_NULL
            if self.shared is not None:
                self.check = SharedCheck(self.shared, self.messenger, any(checked))
            elif self.size > 1:
                self.check = MessageCheck(self._talk, self.messenger, any(checked), mismatch_among(self._talk))
                if engine != "mpi" and 1 < len(self.node_sizes or ()) < self.size:
                    self._share_node()
        self.strands_from = self.messenger.strands_from
        self.engines = ("mpi",) if self.shared is None else (SHARED,) if engine == SHARED else (SHARED, "mpi")
        self.engine = self.engines[0]
        self.cache, self._closing = CallCache(self._first_call, self.progress), False
        self.cache.serve(self, MPIWorld, CACHED if self.shared is None else (*CACHED, "barrier"))
        self.tags = Tags(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767, self.progress)  # others may not say
        self.progress.tally.open(names[0], self.rank)
        self._barrier = self.progress.tally.note(Operation("barrier", "library", "mpi", None, "", 0, 0))

    @classmethod
    def of_job(cls, engine: str = "auto", tuning: File = None) -> "MPIWorld":
        """All ranks that the launcher started. `UsageError` if it was another MPI's launcher."""
        check_launcher()
        job = MPI.Intracomm(MPI.COMM_WORLD)
        return cls(job, clock_offset(job), engine, agreed_tables(job, tuning))

    def _shared_engine(self, asked: str) -> SharedEngine | None:
        """The engine of one node, if the ranks are on one, and may reach each other's memory."""
        if asked == "mpi" or self.size == 1:
            return None
        if self.node_size == self.size:
            try:
                return shared_engine(self._talk, self.progress, self.crowded)
            except OSError as error:
                why = f"{error}: are the ranks in separate containers?"
                if asked != SHARED and self.rank == 0:
                    _say_once(f"mpitrain: the ranks cannot share memory, so they send messages, which is slower: {why}")
        else:
            why = f"the {self.size} ranks are on several nodes"
        if asked == SHARED:
            raise UsageError(
                f"engine shared: {why}; expected one node whose ranks reach each other's memory; use engine auto or "
                f"mpi",
                agreed=True,
            )
        return None

    def _share_node(self) -> None:
        """Let the ranks of this node share memory for the steps of hierarchical algorithms, if they can. Collective."""
        self._node_comm = MPI.Intracomm(self._talk.Split(self.node, self.rank))
        first = self.rank - self.node_rank
        if self.node_size > 1:
            with suppress(OSError):  # then they send messages, as to other nodes
                engine = shared_engine(self._node_comm, self.progress, self.crowded)
                self._node = Node(engine, range(first, first + self.node_size))

    def empty(self, count: int, dtype: Any = "float32") -> np.ndarray:
        """Aligned to 64 bytes, a cache line; on one node, in memory that all ranks share."""
        return super().empty(count, dtype) if self.shared is None else arena.empty(count, dtype)

    def reach(self, buffer: Array) -> list[Array]:
        self._check_open()
        buffer = flat("reach", buffer)
        if self.size == 1:
            return [buffer]
        if self.shared is None:
            raise UsageError(
                f"shared memory: expected {self.size} ranks on one node, and engine auto or shared; the engine is mpi",
                agreed=True,
            )
        position = arena.position_of(buffer)
        places = rows(self, np.array([-1 if position is None else position, buffer.size])).tolist()
        if min(places)[0] < 0:
            raise UsageError("reach: memory that other ranks cannot see: expected that of World.empty", agreed=True)
        view, dtype = self.shared.arena.view, buffer.dtype
        return [
            buffer if rank == self.rank else view(rank, place, count, dtype)
            for rank, (place, count) in enumerate(places)
        ]

    def barrier(self, *, algorithm: AlgorithmLike = "auto") -> None:
        if self.shared is not None or algorithm != "auto":
            return super().barrier(algorithm=algorithm)
        self._check_open()
        if self.check is not None and self.check.every:
            self.check.agree(Signature("barrier", {}))
        noted = self._barrier.begin()
        if not self.messenger.may_block:
            self.messenger.wait([self._comm.Ibarrier()])
        elif WORKS.under_way:
            with WORKS.blocked():
                self._comm.Barrier()
        else:
            self._comm.Barrier()
        self._barrier.end(noted)
        return None

    def _agree(self, call: str, **arguments: Any) -> None:
        """All ranks are about to make this call, which is none of the catalogue's."""
        self._check_open()
        if self.check is not None:
            self.check.agree(replace(Signature.of(call, arguments), earlier=self.progress.tally.uncompared))
        self.progress.tally.collectives += 1

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        self._check_peer("send", peer, tag)
        array = flat("send", buffer, written=False).view("u1")
        message = Message("send", peer, tag, array.size)
        return MessageWork(self.messenger, self._talk.Isend(as_bytes(array), peer, tag), None, message)

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        self._check_peer("recv", peer, tag)
        array = flat("recv", buffer).view("u1")
        message = Message("recv", peer, tag, array.size)
        return MessageWork(self.messenger, self._talk.Irecv(as_bytes(array), *wildcards(peer, tag)), buffer, message)

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        self._check_peer("probe", peer, tag)
        WORKS.poll()
        status = MPI.Status()
        return envelope(status) if self._talk.Iprobe(*wildcards(peer, tag), status) else None

    def window(self, count: int, dtype: Any = "float32") -> Window:
        with self._telling("window"):
            kind = np.dtype(dtype)
        self._agree("window", count=count, dtype=kind.name)
        with WORKS.blocked():
            return MPIWindow(self._talk, count, kind, one_node=self.node_size == self.size)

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
        world = MPIWorld(MPI.Intracomm(part), self._clock_offset, self._engine_asked, self.tuning.tables)
        part.Free()
        return world

    def close(self) -> None:
        if not self.closed:
            if not self._closing:  # else a work's error has ended the first try, and the others wait below
                self._agree("close")
                self._closing = True
            if self.shared is not None:
                self.shared.channel.raise_earlier()
            super().close()
            with WORKS.blocked():
                self._talk.Barrier()  # until now others may look at our flags
            self._release()

    def leave(self) -> bool:
        """Close without waiting for the other ranks; nothing may be under way. Return whether the world is closed.

        If not, others may still read this rank's memory: keep the world, and call this again later.
        """
        engine = self.shared if self._node is None else self._node.engine
        if not self.closed and (engine is None or engine.leave()):
            super().close()
            self._release()
        return self.closed

    def _release(self) -> None:
        with WORKS.blocked():
            for comm in filter(None, (self._comm, self._talk, self._large, self._node_comm)):
                comm.Free()
        if self.check is not None:
            self.check.every = False  # its plans may still be asked
        self.cache.clear()
        self.check = self.shared = self._node = None
        self.progress.tally.close()

    def survivors(self, error: Exception) -> World | None:
        comms = (self._comm, self._talk, self._large)  # all that others may wait in
        left = survivors_of(error, comms) if SURVIVE in os.environ else None
        if left is None:
            return None
        self.closed = True
        self.cache.clear()
        if self.check is not None:
            self.check.every = False
        return MPIWorld(left, self._clock_offset, self._engine_asked, self.tuning.tables)

    def abort(self, code: int = 1) -> NoReturn:
        for prepare in BEFORE_ABORT:
            prepare()
        MPI.COMM_WORLD.Abort(code)
        raise SystemExit(code)

    def _first_call(self, key: Hashable, arrays: list[np.ndarray], given: tuple[Any, ...], named: Any) -> Any:
        """Make a call that the cache does not know, and remember it."""
        started, collective, arguments = spelled_out(given[0], given[1:], named)
        if (plain := with_plain_arrays(arguments)) is not arguments:
            return (self._start if started else self._run)(collective, *plain)
        plan = self._bound(collective, *arguments, started=started)
        try:
            result = plan.start() if started else plan.run()
        except MPI.Exception as error:
            if self.shared is None and self.check is not None and not self.check.every:
                error.add_note("Do all ranks make the same call? With MPITRAIN_CHECK=1 those that differ are named.")
            raise
        self._remember(key, arrays, arguments, plan, started)
        return result

    def routine(self, collective: str, *arguments: Any) -> SharedCollective | None:
        """Return a blocking call, prepared for any arrays like these; None unless it runs in shared memory."""
        key, arrays = key_of(("_run", collective, *arguments), {})
        if (entry := self.cache.entries.get(key)) is not None:
            return entry.routine
        plan = self._bound(collective, *arguments) if self._is_shared(collective, arguments) else None
        if not isinstance(plan, SharedPlan):
            return None
        self._remember(key, arrays, arguments, plan, started=False)
        return plan.routine

    def _is_shared(self, collective: str, arguments: tuple[Any, ...]) -> bool:
        with self._telling(collective):
            call = Call(collective, self.rank, self.size, arguments[0], *arguments[2:])
            return self._chosen(call, arguments[1], "auto", once=True)[1].engine == SHARED

    def _remember(
        self, key: Hashable, arrays: list[np.ndarray], arguments: tuple[Any, ...], plan: Any, started: bool
    ) -> None:
        collective = plan.operation.collective
        outcome = None if key is None or self.closed else outcome_of(self, plan.operation, arrays, arguments)
        if outcome is None:
            return
        if isinstance(plan, SharedPlan):
            routine = plan.routine
            again = outcome.again(routine.start if started else routine.run)
            self.cache.remember(key, Entry(again, None if started else routine.shortcut(outcome), routine))
        elif (repeat := plan.again(started)) is not None:
            self.cache.remember(key, Entry(lambda arrays, *_: repeat(arrays[0] if arrays else np.zeros(1, np.uint8))))
        elif not started and arrays and KINDS[collective].in_place and arrays[0].nbytes <= COPIED_BYTES:
            rest, tag = arguments[1:], partial(self._tag, kept=False)
            buffered = BufferedRoutine(arrays[0], lambda own: self._bound(collective, own, *rest), tag)
            self.cache.remember(key, Entry(outcome.again(buffered.run), nbytes=arrays[0].nbytes))

    def _tag(self, called: Signature | None, kept: bool) -> int:
        if kept:
            return self.tags.of_plan()
        assert called is not None
        if self.check is not None and not self.check.every:
            tally = self.progress.tally
            tally.uncompared = (tally.uncompared + called.number) % (1 << 32)
        return self.tags.of_call(called.number)

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        engines = self.engines if engine == "auto" else (self._asked(engine),)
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
        if self.shared is None:
            return super()._compares_first(call, operation, kept)
        assert self.check is not None
        if kept:  # our plans have channels or tags of their own
            return self.check.every or operation.algorithm == LIBRARY
        return operation.engine != SHARED

    def _plan(self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool) -> EnginePlan:
        if operation.engine != SHARED:
            return super()._plan(call, algorithm, operation, choice, kept)
        assert self.shared is not None and self.check is not None and call.called is not None
        meets = not kept and (self.check.every or call.called.call.startswith("start_"))
        with nullcontext() if kept else self._telling(call.collective):
            routine = SharedCollective(self.shared, shape_of(call, algorithm, meets), operation, call.called)
        return (SharedPlan.kept if kept else SharedPlan.once)(routine, call, choice.reason)

    def _around(self, call: Call, algorithm: Algorithm, kept: bool) -> tuple[BoundStep, Program, BoundStep] | None:
        return None if self._node is None else self._node.around(call, algorithm, kept)

    def _opaque(self, call: Call, operation: Operation, why: str) -> LibraryPlan:
        comm = self._large if call.nbytes > UNCOMPARED_BYTES or call.exchanged is not None else self._comm
        return LibraryPlan(self.messenger, comm, call, operation, why)


_SAID: set[str] = set()


def _say_once(text: str) -> None:
    """Print a line on stderr, unless an earlier world of this process has printed one."""
    if not _SAID:
        say(text)
    _SAID.add(text)


def check_launcher() -> None:
    """`UsageError` if another MPI's launcher started us, so that every process believes itself alone."""
    if trap := wrong_launcher(os.environ, MPI.Get_library_version(), MPI.COMM_WORLD.Get_size()):
        raise WrongLauncher(trap, agreed=True)
