"""mpi4py's communicator and requests on real ranks: a report can say for which message a rank waits.

mpi4py's calls are made in C, where nobody can look. Here each goes through a method in Python, whose frame holds its
arguments: the watch reads them once the rank has waited for long (`engines.watch.whereabouts`).
"""

import copyreg
import time
from collections.abc import Mapping
from functools import partial, wraps
from typing import Any, NamedTuple

import mpi4py

from mpitrain.base.messages.rank_names import named as named_peer
from mpitrain.engines.communicator import NEIGHBOURS, Communicator, Settings, Topology
from mpitrain.engines.communicator.choice import Algorithms, algorithms_of
from mpitrain.engines.communicator.describe import COLLECTIVES, begun
from mpitrain.engines.communicator.methods import size_of
from mpitrain.engines.communicator.requests import CollectiveRequest
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import LEAVING, MPI, run_endings
from mpitrain.engines.mpi.watchdog import QUIET
from mpitrain.engines.progress import Progress
from mpitrain.engines.watch.recorder import Note
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.tally import OPEN
from mpitrain.engines.watch.whereabouts import ANYBODY, TELLERS, Told
from mpitrain.programs.mpi.place import StandIn
from mpitrain.programs.mpi.report import Report
from mpitrain.programs.starting import starts_at_import


class Ends(NamedTuple):
    """Which argument of a call names the peer; the next one is the tag."""

    verb: str
    place: int
    peer: str
    tag: str = "tag"

    def of(self, args: tuple[Any, ...], named: Mapping[str, Any]) -> tuple[int, int]:
        """Peer and tag of a call with these arguments."""
        anything = (MPI.ANY_SOURCE, MPI.ANY_TAG) if self.verb == "from" else (MPI.PROC_NULL, 0)
        given = args[self.place :]
        peer = given[0] if given else named.get(self.peer, anything[0])
        return peer, given[1] if len(given) > 1 else named.get(self.tag, anything[1])


SENDS = Ends("to", 1, "dest")

ENDS = {
    **dict.fromkeys(("Send", "Ssend", "Bsend", "Rsend", "Isend", "Issend", "Ibsend", "Irsend"), SENDS),
    **dict.fromkeys(("send", "ssend", "bsend", "isend", "issend", "ibsend"), SENDS),
    **dict.fromkeys(("Recv", "recv", "Irecv", "irecv"), Ends("from", 1, "source")),
    **dict.fromkeys(("Probe", "probe", "Mprobe", "mprobe"), Ends("from", 0, "source")),
    **dict.fromkeys(("Sendrecv", "sendrecv"), Ends("from", 4, "source", "recvtag")),
    "Sendrecv_replace": Ends("from", 3, "source", "recvtag"),
}
"""Of calls of a communicator."""


class Call(NamedTuple):
    name: str
    args: tuple[Any, ...]
    named: Mapping[str, Any]

    def told(self) -> tuple[str, int]:
        """In words, and the rank that it waits for."""
        ends = ENDS[self.name]
        peer, tag = ends.of(self.args, self.named)
        anybody = peer == MPI.ANY_SOURCE
        size = size_of(self.args[0]) if self.args and ends.place else -1
        length = f" of {size:,} bytes" if size >= 0 else ""
        whom = named_peer(None if anybody else peer, None if tag == MPI.ANY_TAG else tag)
        return f"{self.name}{length} {ends.verb} {whom}", ANYBODY if anybody else peer


def point(name: str, ends: Ends) -> Any:
    """A method of a communicator's."""
    library, starts = getattr(Communicator, name), name[0] in "Ii"
    place, keyword, (nobody, _) = ends.place, ends.peer, ends.of((), {})

    def method(self: "Watched", *args: Any, **named: Any) -> Any:
        peer = args[place] if len(args) > place else named.get(keyword, nobody)
        note = self.of_messages.get((name, peer)) or self.note_of(name, peer)
        noted = note.begin()
        try:
            found = library(self, *args, **named)
        finally:
            note.end(noted)
        if starts:
            found = Request(found)
            found.call, found.progress = (name, args, named), self.progress
        return found

    return wraps(library)(method)


OF_OBJECTS = {
    "barrier": None, "bcast": 1, "gather": 1, "scatter": 1, "allgather": None, "alltoall": None, "reduce": 2,
    "allreduce": None, "scan": None, "exscan": None,
}  # fmt: skip
"""Collectives that pickle, and which argument is the root, if one is."""


def _root_of(name: str, args: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    place = OF_OBJECTS[name]
    return None if place is None else args[place] if len(args) > place else named.get("root", 0)


def _op_of(name: str, args: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    if name not in ("reduce", "allreduce", "scan", "exscan"):
        return None
    return args[1] if len(args) > 1 else named.get("op", MPI.SUM)


def collective(name: str) -> Any:
    library = getattr(MPI.Intracomm, name)

    def method(self: "Watched", *args: Any, **named: Any) -> Any:
        if self.calls is None or self.notes is None:
            return library(self, *args, **named)
        note = self.notes[name]
        noted = note.begin()
        try:
            self.calls.announce(name, _root_of(name, args, named), _op_of(name, args, named))
            return library(self, *args, **named)
        finally:
            note.end(noted)

    return wraps(library)(method)


PREDEFINED = {name: getattr(MPI, name) for name in ("COMM_WORLD", "COMM_SELF")}
"""The library's own communicators, whose names ours take."""


class Watched(Communicator):
    """Whose calls the watch can read."""

    progress = Progress(time.perf_counter, WORKS)
    of_messages: dict[tuple[str, int], Note] = {}  # noqa: RUF012 - belongs to that progress

    def note_of(self, name: str, peer: int) -> Note:
        """Return what records a message with this peer."""
        note = self.progress.tally.note_message(name, None if peer == MPI.ANY_SOURCE else peer, 0)
        return self.of_messages.setdefault((name, peer), note)

    def __init__(self, comm: MPI.Comm | None = None):
        """Be another name for `comm`. As in mpi4py this is not collective."""
        if isinstance(comm, Watched):
            vars(self).update(vars(comm))

    @classmethod
    def fromhandle(cls, handle: int) -> "Watched":
        known = (comm for comm in (MPI.COMM_WORLD, MPI.COMM_SELF) if comm.handle == handle)
        return cls(next(known, None) or super().fromhandle(handle))

    def free(self) -> None:
        """Free it as mpi4py does: a predefined communicator stays, and another name for it becomes null."""
        if self is not MPI.COMM_WORLD and self is not MPI.COMM_SELF:
            MPI.Intracomm.free(self)

    def __reduce__(self) -> Any:
        for name in PREDEFINED:
            if self is getattr(MPI, name):
                return _predefined, (name,)
        return Watched, super().__reduce__()[1][1:]

    def _begin(self, settings: Settings) -> "Watched":
        super()._begin(settings)
        if self.calls is not None:
            MPI.Intracomm(self).reduce(0)  # mpi4py's first one holds all threads, also that which would report it
            self.progress, self.of_messages = self.calls.world.progress, {}
        return self


for name, ends in ENDS.items():
    setattr(Watched, name, point(name, ends))
for name in OF_OBJECTS:
    setattr(Watched, name, collective(name))


def stand_in(algorithms: Algorithms) -> None:
    """Whoever imports mpi4py from now on gets these. Collective, for all ranks of the job."""
    copyreg.pickle(MPI.Intracomm, _reduce_intracomm)
    for ours in (Request, File):
        copyreg.pickle(ours.__base__, partial(_reduce_by, ours))
    settings = Settings(algorithms_of(algorithms), "auto", Watched, MPI.COMM_WORLD.Get_group())
    alone = Watched(MPI.COMM_SELF)
    alone._settings = settings  # it needs no engine itself, but a `Merge` may join it to other ranks
    vars(MPI).update(COMM_WORLD=settings.adopt(MPI.COMM_WORLD), COMM_SELF=alone, File=File, Request=Request)
    start = Start()
    for name in ("Init", "Init_thread", "Is_initialized", "Finalize"):
        setattr(MPI, name, wraps(getattr(MPI, name))(partial(getattr(start, name))))
    mpi4py.rc(initialize=True, finalize=None)  # its defaults, for the program to change
    for tally in OPEN.values():
        tally.count_anew()


def _predefined(name: str) -> MPI.Intracomm:
    return getattr(MPI, name)


def _reduce_intracomm(comm: MPI.Intracomm) -> Any:
    """Tell pickle to copy a communicator of the library's; a predefined one as ours that has its name."""
    found = ((_predefined, (name,)) for name, library in PREDEFINED.items() if comm is library)
    return next(found, None) or comm.__reduce__()


def _reduce_by(ours: type, handle: Any) -> Any:
    """Tell pickle to copy an object of the library's class without that class's name, which `ours` has now."""
    found = handle.__reduce__()
    return found if isinstance(found, str) else (_of_library, (ours, *found[1][1:]))


def _of_library(ours: Any, constant: Any) -> Any:
    return ours.__base__(constant)


class Start:
    """The start and the end of MPI for a program that makes them itself, though mpitrain has started it already."""

    def __init__(self) -> None:
        self._called, self._finalize = False, MPI.Finalize

    def Init(self) -> None:
        self._called = True

    def Init_thread(self, required: int = MPI.THREAD_MULTIPLE) -> int:
        self._called = True
        return MPI.Query_thread()

    def Is_initialized(self) -> bool:
        return self._called or starts_at_import()

    def Finalize(self) -> None:
        """Let mpitrain's threads end first: none may be in MPI when that ends."""
        run_endings()
        if LEAVING.is_set():  # other ranks wait for this one in vain, which has been reported
            raise SystemExit(1)
        self._finalize()


def of_one(name: str) -> Any:
    library = getattr(MPI.Request, name)

    def method(self: "Request", *args: Any, **named: Any) -> Any:
        return library(self, *args, **named) if args or named else library(self)

    return wraps(library)(method)


def of_several(name: str) -> Any:
    library = getattr(MPI.Request, name)

    def method(cls: type, requests: Any, *args: Any, **named: Any) -> Any:
        if WORKS.under_way and name.endswith("all"):  # else only a thread would move them, which wakes up late
            for request in requests if isinstance(requests, list | tuple) else ():
                if isinstance(request, CollectiveRequest) and request.run is not None:
                    request.run.wait()
        return library(requests, *args, **named)

    return classmethod(wraps(library.__func__)(method))


class Request(MPI.Request, metaclass=StandIn):
    """`call` has the fields of the `Call` that began it."""

    __module__ = MPI.__name__  # the library's own are requests, too
    call: tuple[Any, ...] | None = None
    progress: Progress

    @classmethod
    def fromhandle(cls, handle: int) -> "Request":
        return cls(super().fromhandle(handle))

    Wait, wait = of_one("Wait"), of_one("wait")
    Waitall, waitall = of_several("Waitall"), of_several("waitall")
    Waitany, waitany = of_several("Waitany"), of_several("waitany")
    Waitsome, waitsome = of_several("Waitsome"), of_several("waitsome")


class File(MPI.File, metaclass=StandIn):
    """While one is open, the watch is quiet."""

    __module__ = MPI.__name__
    opened = 0

    @classmethod
    def fromhandle(cls, handle: int) -> "File":
        return cls(super().fromhandle(handle))

    @classmethod
    def Open(
        cls, comm: MPI.Intracomm, filename: Any, amode: int = MPI.MODE_RDONLY, info: MPI.Info = MPI.INFO_NULL
    ) -> "File":
        if not File.opened:
            QUIET.acquire()
        File.opened += 1
        try:
            return super().Open(comm, filename, amode, info)
        except BaseException:
            File._closed()
            raise

    def Close(self) -> None:
        super().Close()
        File._closed()

    @staticmethod
    def _closed() -> None:
        File.opened -= 1
        if not File.opened:
            QUIET.release()


def told(values: Mapping[str, Any]) -> Told | None:
    """What a frame of this file tells the watch."""
    name = getattr(values.get("library"), "__name__", None)  # other functions have none
    if name is None:
        return None
    if name in OF_OBJECTS:
        return name, None, Signature.of(name, {"root": _root_of(name, values["args"], values["named"])})
    if name in ENDS:
        return *Call(name, values["args"], values["named"]).told(), None
    requests = values.get("requests", [values.get("self")])
    calls = [request.call for request in requests if getattr(request, "call", None) is not None]
    if not calls:
        return None
    words = [Call(*call).told() for call in calls[:3]] + [("...", 0)] * (len(calls) > 3)
    return f"{name} of {', '.join(text for text, _ in words)}", words[0][1], None


TELLERS[__file__] = told


# What calls cost, if somebody wants to know.


class Meter:
    """Of this rank: it has the report, and what a report asks of a rank."""

    def __init__(self, number: int):
        self.number, self.messages, self.nbytes = number, 0, 0
        self.report, self._inside, self.begun = Report(), False, False

    def now(self) -> float:
        return time.perf_counter()

    def of_call(self, name: str, method: Any) -> Any:
        sends = ENDS.get(name) is SENDS or name in ("Sendrecv", "sendrecv", "Sendrecv_replace")
        gives = sends or name in (*COLLECTIVES, *NEIGHBOURS)

        def counted(*args: Any, **named: Any) -> Any:
            self.messages += sends
            self.nbytes += max(size_of(args[1]), 0) if len(args) > 1 and gives else 0
            return method(*args, **named)

        def call(*args: Any, **named: Any) -> Any:
            if self._inside:
                return method(*args, **named)
            self._inside = True
            try:
                return self.report.measured(self, name, partial(counted, *args, **named))
            finally:
                self._inside = False

        return wraps(method)(call)

    def begin(self) -> None:
        """From now on it hears of every call."""
        self.begun = True
        calls = [*ENDS, *OF_OBJECTS, *COLLECTIVES, *map(begun, COLLECTIVES), "Alltoallw"]
        among = [*NEIGHBOURS, *(begun(name) for name in NEIGHBOURS if not name.islower())]
        for kind, names in ((Watched, calls), (Topology, among), (Request, ("Wait", "wait", "Test", "test"))):
            for name in names:
                setattr(kind, name, self.of_call(name, getattr(kind, name)))
        for name in ("Waitall", "waitall", "Waitany", "waitany", "Waitsome", "waitsome"):
            method = vars(Request)[name].__func__
            setattr(Request, name, classmethod(self.of_call(name, method)))

    def gathered(self) -> Report | None:
        """That of all ranks, at rank 0; None elsewhere, and if nothing was measured. Collective."""
        if not self.begun or LEAVING.is_set() or MPI.Is_finalized():
            return None
        reports = MPI.Intracomm(MPI.COMM_WORLD).gather(self.report)
        for report in reports or ():
            self.report.costs.update(report.costs)
        return None if reports is None else self.report
