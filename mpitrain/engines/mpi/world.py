"""The world that mpirun or srun makes: real ranks that exchange messages over mpi4py."""

import os
import time
from dataclasses import replace
from typing import Any, NoReturn

import numpy as np

from mpitrain.collectives.algorithm import KINDS, Algorithm, Opaque
from mpitrain.collectives.catalogue import LIBRARY
from mpitrain.engines.agreement import rows
from mpitrain.engines.buffers import flat
from mpitrain.engines.call import Call, Counts
from mpitrain.engines.mpi.clock import clock_offset
from mpitrain.engines.mpi.library import AlikeLibraryCalls, LibraryPlan, library_can
from mpitrain.engines.mpi.messages import Message, MessageWork, MPIMessenger, as_bytes, envelope, wildcards
from mpitrain.engines.mpi.nodes import File, Tables, agreed_tables, place, tuning_of
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.repeated import COPIED_BYTES, Copied, Repeated
from mpitrain.engines.mpi.start import CROWDED, MANY_THREADS, MPI
from mpitrain.engines.mpi.survivors import survivors_of
from mpitrain.engines.mpi.tags import Tags
from mpitrain.engines.mpi.window import MPIWindow
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.progress import Progress
from mpitrain.engines.scheduled_world import SHARED, ScheduledWorld
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.calls import AlikeCalls, CallPlan
from mpitrain.engines.shared.engine import SharedEngine
from mpitrain.engines.watch.check import Check, wanted
from mpitrain.engines.watch.endings import BEFORE_ABORT, say
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.tally import new_name
from mpitrain.errors import UsageError
from mpitrain.launch.environment import SURVIVE
from mpitrain.launch.wrong_launcher import WrongLauncher, wrong_launcher
from mpitrain.tuning import Choice, choose
from mpitrain.tuning.defaults import UNCOMPARED_BYTES
from mpitrain.world import AlgorithmLike, Array, Envelope, Operation, Window, Work, World

NAMES = (str, Algorithm)
"""What algorithms are asked for by."""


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
            if self.size > 1:
                self.check = Check(self._talk, self.messenger, every=any(checked))
        self.strands_from = self.messenger.strands_from
        self.engines = ("mpi",) if self.shared is None else (SHARED,) if engine == SHARED else (SHARED, "mpi")
        self.engine = self.engines[0]
        self._repeated, self._closing = Repeated(), False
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
                return SharedEngine(self._talk, self.progress, self.crowded)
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
        if algorithm != "auto":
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
            super().close()
            self._repeated.clear()
            with WORKS.blocked():
                self._talk.Barrier()  # until now others may look at our flags
            self._release()

    def leave(self) -> bool:
        """Close without waiting for the other ranks; nothing may be under way. Return whether the world is closed.

        If not, others may still read this rank's memory: keep the world, and call this again later.
        """
        if not self.closed and (self.shared is None or self.shared.leave()):
            super().close()
            self._repeated.clear()
            self._release()
        return self.closed

    def _release(self) -> None:
        with WORKS.blocked():
            for comm in (self._comm, self._talk, self._large):
                comm.Free()
        if self.check is not None:
            self.check.every = False  # its plans may still be asked
        if self.shared is not None:
            self.shared.release()
        self.check = self.shared = None
        self.progress.tally.close()

    def survivors(self, error: Exception) -> World | None:
        comms = (self._comm, self._talk, self._large)  # all that others may wait in
        left = survivors_of(error, comms) if SURVIVE in os.environ else None
        if left is None:
            return None
        self.closed = True
        if self.check is not None:
            self.check.every = False
        return MPIWorld(left, self._clock_offset, self._engine_asked, self.tuning.tables)

    def abort(self, code: int = 1) -> NoReturn:
        for prepare in BEFORE_ABORT:
            prepare()
        MPI.COMM_WORLD.Abort(code)
        raise SystemExit(code)

    def _run(
        self,
        collective: str,
        buffer: Array | None,
        algorithm: AlgorithmLike,
        op: Any = "sum",
        root: int = 0,
        counts: Counts = None,
        received: Array | None = None,
        received_counts: Counts = None,
    ) -> Any:
        """A call like an earlier one is made without finding out anew what to do: most calls of a program are."""
        known = type(op) is str and type(root) is int and type(algorithm) in NAMES  # others may be wrong, or no keys
        if type(buffer) is not np.ndarray or not known or counts is not None or received is not None:
            return super()._run(collective, buffer, algorithm, op, root, counts, received, received_counts)
        kind = (collective, algorithm, op, root, buffer.dtype, buffer.size)
        again = self._repeated.get(kind)
        try:
            if again is not None and buffer.flags.carray:
                return again(buffer)
            plan = self._bound(collective, buffer, algorithm, op, root)
            result = plan.run()
        except MPI.Exception as error:
            if self.check is not None and not self.check.every:
                error.add_note("Do all ranks make the same call? With MPITRAIN_CHECK=1 those that differ are named.")
            raise
        again = plan.again(started=False)
        if again is None and buffer.nbytes <= COPIED_BYTES and KINDS[collective].in_place:
            again = Copied(self, *kind)
        if again is not None:
            self._repeated.remember(kind, again)
        return result

    def _start(
        self,
        collective: str,
        buffer: Array | None,
        algorithm: AlgorithmLike,
        op: Any = "sum",
        root: int = 0,
        counts: Counts = None,
        received: Array | None = None,
        received_counts: Counts = None,
    ) -> Work:
        known = type(op) is str and type(root) is int and type(algorithm) in NAMES  # others may be wrong, or no keys
        if type(buffer) is not np.ndarray or not known or counts is not None or received is not None:
            return super()._start(collective, buffer, algorithm, op, root, counts, received, received_counts)
        kind = ("start", collective, algorithm, op, root, buffer.dtype, buffer.size)
        again = self._repeated.get(kind)
        if again is not None and buffer.flags.carray:
            self._check_open()
            return again(buffer)
        plan = self._bound(collective, buffer, algorithm, op, root, started=True)
        work = plan.start()
        again = plan.again(started=True)
        if again is not None:
            self._repeated.remember(kind, again)
        return work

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

    def _plan(self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool) -> EnginePlan:
        if operation.engine != SHARED:
            return super()._plan(call, algorithm, operation, choice, kept)
        assert self.shared is not None and self.check is not None
        elsewhere, library = choice.elsewhere, None
        if elsewhere is not None:
            other = replace(operation, algorithm=elsewhere.algorithm, engine=elsewhere.engine)
            assert kept or other.algorithm == LIBRARY, "only plans can turn to our messages"
            library = None if kept else AlikeLibraryCalls(self.messenger, self._comm, call, other)
        alike = AlikeCalls(self.shared, call, algorithm, operation, self.check.mismatch, library, once=not kept)
        if not kept:
            return CallPlan(alike, call.buffers, choice.reason, call.result)
        if plan := alike.plan(choice.reason, arena_only=elsewhere is not None):
            return plan
        assert elsewhere is not None
        found, _ = self._chosen(call, other.algorithm, other.engine, once=False)
        if isinstance(found, Opaque):
            return self._opaque(call, other, elsewhere.reason)
        return super()._plan(call, found, other, elsewhere, kept)

    def _opaque(self, call: Call, operation: Operation, why: str) -> LibraryPlan:
        comm = self._large if call.nbytes > UNCOMPARED_BYTES or call.exchanged is not None else self._comm
        return LibraryPlan(self.messenger, comm, call, operation, why)


_SAID: set[str] = set()


def _say_once(text: str) -> None:
    """Print a line on stderr, unless an earlier world of this process has printed one."""
    if not _SAID:
        say(text)
    _SAID.add(text)


def without_library(world: World) -> World:
    """From now on no call of ranks that share a node goes to the MPI library, which does not compare what they call."""
    if isinstance(world, MPIWorld) and world.shared is not None:
        world.engines = (SHARED,)
    return world


def check_launcher() -> None:
    """`UsageError` if another MPI's launcher started us, so that every process believes itself alone."""
    if trap := wrong_launcher(os.environ, MPI.Get_library_version(), MPI.COMM_WORLD.Get_size()):
        raise WrongLauncher(trap, agreed=True)
