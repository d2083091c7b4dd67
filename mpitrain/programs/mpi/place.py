"""The job that runs, and where each of its ranks stands in its communicators."""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial, wraps
from itertools import count
from pathlib import Path
from threading import get_ident
from time import thread_time
from types import FunctionType
from typing import Any

import numpy as np

from mpitrain.base.scalars import native
from mpitrain.engines.communicator.calls import Calls
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.fabric import Fabric, Own
from mpitrain.engines.virtual.job import Job
from mpitrain.engines.virtual.rank import Rank, Request
from mpitrain.engines.virtual.world import VirtualWorld
from mpitrain.programs.mpi.report import Report
from mpitrain.programs.spawned import refuse
from mpitrain.world import AlgorithmLike


def noted(error: Exception, text: str) -> Exception:
    """With what MPI's own text does not say."""
    error.add_note(text)
    return error


class Place:
    """A rank's in one communicator, and the shape that this was given, if any. `process` is the rank itself."""

    def __init__(self, comm: Any, world: VirtualWorld, topology: Any, algorithms: Mapping[str, AlgorithmLike]):
        self.world, self.topology = world, topology
        self.messenger, self.fabric, self.process = world.messenger, world.messenger.fabric, world.messenger.rank
        self.rank, self.size, self.members = world.rank, world.size, tuple(world.messenger.members)
        self.calls = Calls(world, comm, dict(algorithms))
        self._collectives, self.tags, self.typed_calls = count(), count(), count()
        self.inner: Any = None  # a communicator of the same ranks for mpi4py's own collectives
        self.made: dict[Any, int] = {}  # how many communicators of each group, by its ranks alone

    def anew(self) -> VirtualWorld:
        """Another world of the same ranks. Collective."""
        found = self.world.split(0, self.rank)
        assert found is not None
        return found

    def member(self, rank: int) -> int:
        """Its number in the whole job; an error of MPI's if there is none."""
        if not 0 <= rank < self.size:
            raise noted(MPI.Exception(MPI.ERR_RANK), f"rank {rank}: expected 0 to {self.size - 1}")
        return self.members[int(rank)]

    def context(self, tag: int | None) -> Own:
        return Own(self.messenger.world, native(tag))

    def world_of_collective(self) -> Any:
        """For the contexts of messages between ranks that all make the same call."""
        return self.messenger.world, next(self._collectives)

    def send(self, peer: int, context: Own, data: np.ndarray, asks: bool = False) -> Request:
        request = self.fabric.send(self.process.number, self.member(peer), context, data, asks)
        request.site = in_program()
        return request

    def receive(self, peer: int | None, context: Own, data: np.ndarray | None) -> Request:
        """Into `data`, or whatever comes; from anybody if no peer is given."""
        member = None if peer is None else self.member(peer)
        request = self.fabric.recv(self.process.number, member, context, data)
        request.site = in_program()
        return request


@dataclass
class Running:
    """A job whose ranks run a program. Messages of up to `eager` bytes do not wait for their receivers.

    `places`: by the handle of a communicator and the rank; all ranks share the objects COMM_WORLD and COMM_SELF.
    `open`: receives and collectives that nobody has waited for. `timed`: computing takes the time that it really takes,
    counted since `since`; `inside` are the ranks that are in a call. `entered` returns the rank whose modules are in
    place.
    """

    job: Job
    eager: int = -1
    places: dict[tuple[int, int], Place] = field(default_factory=dict)
    attached: dict[int, Any] = field(default_factory=dict)
    windows: dict[Any, Any] = field(default_factory=dict)
    report: Report | None = None
    open: dict[Any, tuple[int, str, tuple[str, int] | None]] = field(default_factory=dict)
    timed: bool = False
    since: float = 0.0
    inside: set[int] = field(default_factory=set)
    buffers: dict[Any, list[Any]] = field(default_factory=dict)  # of collectives that not all ranks have called yet
    started: set[int] = field(default_factory=set)  # ranks that have called MPI.Init
    finalized: set[int] = field(default_factory=set)
    thread: int = field(default_factory=get_ident)
    entered: Callable[[], int | None] = lambda: None

    @property
    def fabric(self) -> Fabric:
        return self.job.fabric

    def charge(self) -> None:
        """The rank has computed."""
        if self.timed:
            here().compute(thread_time() - self.since)
            self.resumed()

    def resumed(self) -> None:
        """The program goes on after a call, in which others may have computed."""
        self.since = thread_time()

    def measured(self, name: str, call: Callable[[], Any]) -> Any:
        """One call may make others."""
        rank = here()
        if rank.number in self.inside:
            return call()
        self.charge()
        self.inside.add(rank.number)
        try:
            return call() if self.report is None else self.report.measured(rank, name, call)
        finally:
            self.inside.discard(rank.number)
            self.resumed()


_running: list[Running] = []


def begin(running: Running) -> None:
    _running[:] = [running]


def end() -> None:
    _running.clear()


def _after_fork() -> None:
    """Let a forked child ask for its parent's rank, but not communicate: it would run its own copy of all ranks."""
    for found in _running:
        kernel, rank = found.job.kernel, found.entered()
        if rank is not None:
            found.thread, found.timed, found.report = get_ident(), False, None
            kernel.current = found.job.ranks[rank].tasks[0]
            vars(kernel).update(at=refuse, wait=refuse)


os.register_at_fork(after_in_child=_after_fork)


def is_running(any_thread: bool = False) -> bool:
    """Return whether a job runs, and a rank's own thread asks, or `any_thread`."""
    return bool(_running) and (any_thread or get_ident() == _running[0].thread)


def running() -> Running:
    """The job that runs now. `RuntimeError` in other threads than the ranks'."""
    if not _running:
        raise RuntimeError("MPI was called after the program's end: virtual ranks are gone then")
    found = _running[0]
    if get_ident() != found.thread:
        raise RuntimeError(
            "MPI was called from a thread of the program's: virtual ranks cannot; call it in the main one"
        )
    return found


def here() -> Rank:
    """The rank whose program makes this call."""
    job = running().job
    return job.ranks[job.kernel.task.rank]


def in_program() -> tuple[str, int] | None:
    """File and line of the program's own call."""
    frame = sys._getframe(1)
    while frame is not None and frame.f_code.co_filename.startswith(PROGRAMS):
        frame = frame.f_back  # type: ignore[assignment]
    return None if frame is None else (frame.f_code.co_filename, frame.f_lineno)


def place_of(comm: Any) -> Place:
    """Return this rank's place in a communicator; an error of MPI's if that was freed.

    A persistent request passes the place itself, since it may outlive the communicator.
    """
    if type(comm) is Place:
        return comm
    job = running()
    place = job.places.get((comm.handle, job.job.kernel.task.rank))
    if place is None:
        raise MPI.Exception(MPI.ERR_COMM)
    return place


def forget(comm: Any) -> None:
    """Drop the place in a communicator that is being freed; an error of MPI's if it is predefined.

    The garbage collector may do this while another rank or thread runs, or after the job.
    """
    if comm in (MPI.COMM_NULL, MPI.COMM_WORLD, MPI.COMM_SELF):
        raise MPI.Exception(MPI.ERR_COMM)
    for job in _running:
        for rank in job.job.ranks:
            if (place := job.places.pop((comm.handle, rank.number), None)) and place.inner:
                place.inner.Free()


PROGRAMS = str(Path(__file__).parents[1])

PUBLIC = {*dir(MPI.Cartcomm), *dir(MPI.Prequest), *dir(MPI.Message), *dir(MPI.Win)}
"""Names that programs call."""


def reported(kind: type) -> type:
    """A class of whose calls the report hears, if there is one."""
    for name, method in list(vars(kind).items()):
        if name not in PUBLIC or name.startswith("_"):
            continue
        if isinstance(method, FunctionType):
            setattr(kind, name, _reported(name, method))
        elif isinstance(method, classmethod):
            setattr(kind, name, classmethod(_reported(name, method.__func__)))
    return kind


def _reported(name: str, method: Any) -> Any:
    def call(*args: Any, **named: Any) -> Any:
        job = _running[0] if is_running() else None  # without one, only calls that free something succeed
        if job is None or (job.report is None and not job.timed):
            return method(*args, **named)
        return job.measured(name, partial(method, *args, **named))

    call.__code__ = call.__code__.replace(co_name=name)  # for who reads the stack
    return wraps(method)(call)


class StandIn(type(MPI.Comm)):  # type: ignore[misc]
    """Of a class in whose place another one stands: the library's own objects are of this one, too."""

    def __instancecheck__(cls, thing: object) -> bool:
        return type.__instancecheck__(cls.__mro__[1] if cls.__module__ == MPI.__name__ else cls, thing)

    def __subclasscheck__(cls, kind: type) -> bool:
        return type.__subclasscheck__(cls.__mro__[1] if cls.__module__ == MPI.__name__ else cls, kind)


def constant_of(thing: Any) -> str | tuple[Any, ...]:
    """For pickle: predefined communicators, groups and so on by their names. Others belong to their process."""
    names = sys.modules["mpi4py.MPI"]
    for name in (
        "COMM_WORLD",
        "COMM_SELF",
        "GROUP_NULL",
        "GROUP_EMPTY",
        "REQUEST_NULL",
        "MESSAGE_NULL",
        "MESSAGE_NO_PROC",
    ):
        found = getattr(names, name)
        if found is thing:
            return name
        if type(found) in type(thing).__mro__ and found == thing:
            return type(thing), (found,)
    raise ValueError(f"cannot serialize '{type(thing).__module__}.{type(thing).__name__}' instance")


def world_of(name: Any, members: Sequence[int]) -> VirtualWorld:
    """That of this rank among others who name it alike."""
    job = running().job
    return VirtualWorld(job, job.group(name, members), members.index(here().number))
