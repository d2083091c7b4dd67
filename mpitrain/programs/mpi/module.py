"""The module that programs import as `mpi4py.MPI`: the names that are ours, and those that the library keeps.

What neither can do on virtual ranks is there, too, and says so when it is called: the library's own would run on the
one process that it knows, and be wrong.
"""

import types
from collections.abc import Iterable
from contextlib import nullcontext
from inspect import getattr_static
from typing import Any, NoReturn

from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.job import Job
from mpitrain.programs.mpi.communicators import Intracomm, attach, detach, made
from mpitrain.programs.mpi.groups import Group
from mpitrain.programs.mpi.messages import NO_PROCESS_MESSAGE, Message
from mpitrain.programs.mpi.place import StandIn, here, is_running, place_of, running
from mpitrain.programs.mpi.requests import Pending, Prequest, Request
from mpitrain.programs.mpi.topologies import Cartcomm, Distgraphcomm, Graphcomm, Topocomm
from mpitrain.programs.mpi.windows import Win
from mpitrain.programs.starting import starts_at_import

OF_ONE_RANK = {
    "Comm": """Call_errhandler Create_errhandler Create_keyval Delete_attr Free_keyval Get_attr Get_errhandler Get_info
        Get_name Get_topology Is_inter Is_intra Set_attr Set_errhandler Set_info Set_name f2py fromhandle fromint handle
        info is_inter is_intra is_topo name py2f toint topology""",
    "Win": """Attach Call_errhandler Create_errhandler Create_keyval Delete_attr Detach Free_keyval Get_attr
        Get_errhandler Get_info Get_name Set_attr Set_errhandler Set_info Set_name attrs f2py flavor free fromhandle
        fromint handle info model name py2f toint tomemory""",
}
"""What the library may do for the process itself."""

MISSING = (
    "Open_port", "Close_port", "Publish_name", "Unpublish_name", "Lookup_name", "Register_datarep",
)  # fmt: skip


def missing(name: str) -> Any:
    def refuse(*args: Any, **named: Any) -> NoReturn:
        raise NotImplementedError(f"{name} does not exist on virtual ranks: run this program with mpirun")

    return refuse


class Comm(MPI.Comm, metaclass=StandIn):
    """What all communicators are."""

    @classmethod
    def fromhandle(cls, handle: int) -> MPI.Comm:
        return _ours(MPI.Comm.fromhandle(handle))

    @classmethod
    def fromint(cls, arg: int) -> MPI.Comm:
        return _ours(MPI.Comm.fromint(arg))

    @classmethod
    def f2py(cls, arg: int) -> MPI.Comm:
        return _ours(MPI.Comm.f2py(arg))


def _ours(comm: MPI.Comm) -> MPI.Comm:
    kinds = {kind.__name__: kind for kind in (Intracomm, Cartcomm, Graphcomm, Distgraphcomm)}
    kind = kinds.get(type(comm).__name__)
    return comm if kind is None else kind(comm)


class Intercomm(MPI.Intercomm, metaclass=StandIn):
    """Between two groups: missing."""


class File(MPI.File):
    """Missing."""


class Session(MPI.Session):
    """Missing."""


def complete(kind: type, kept: Iterable[str]) -> None:
    """Give a class of ours all public names of the library's that it has not, to say that they are missing."""
    library = getattr(MPI, kind.__name__)
    ours = {name for base in kind.__mro__ if base is not getattr(MPI, base.__name__, None) for name in vars(base)}
    for name in dir(library):
        if not name.startswith("_") and name not in ours and name not in kept and not hasattr(object, name):
            setattr(kind, name, classmethod(missing(f"{library.__name__}.{name}")))


OURS: dict[str, type] = {kind.__name__: kind for kind in (
    Comm, Intracomm, Topocomm, Cartcomm, Graphcomm, Distgraphcomm, Intercomm, Request, Prequest, Message, Group, Win,
    File, Session,
)}  # fmt: skip

for name, one in OURS.items():
    like = "Comm" if issubclass(one, Intracomm) else "Request" if issubclass(one, Request) else name
    if one is not Comm:
        complete(one, OF_ONE_RANK.get(like, "").split())
    one.__module__ = MPI.__name__  # where pickle looks for them, and people, too

for name in dir(MPI.Comm):  # some call MPI.Comm.Probe(comm)
    if not name.startswith("_") and name not in vars(Comm):
        setattr(Comm, name, getattr_static(Intracomm, name))


def Wtime() -> float:
    """Virtual seconds. To look takes a tick, so that no time is ever zero."""
    running().charge()
    rank = here()
    rank.idle(Wtick())
    running().resumed()
    return rank.now()


def Wtick() -> float:
    return 1e-6


def Get_processor_name() -> str:
    return processor_of(running().job, here().number)


def processor_of(job: Job, rank: int) -> str:
    """Return the name of the node on which a rank runs."""
    return f"node{job.network.node(rank)}"


def Init() -> None:
    running().started.add(here().number)


def Init_thread(required: int = MPI.THREAD_MULTIPLE) -> int:
    Init()
    return MPI.THREAD_FUNNELED


def Is_initialized() -> bool:
    return starts_at_import() or not is_running() or here().number in running().started


def Finalize() -> None:
    if is_running():
        running().finalized.add(here().number)


def Is_finalized() -> bool:
    """Return True after the job, too: then libraries that clean up know that they must not call MPI."""
    return not is_running(any_thread=True) or (is_running() and here().number in running().finalized)


def Query_thread() -> int:
    return MPI.THREAD_FUNNELED


def collective_context(comm: MPI.Comm) -> tuple[MPI.Comm, int]:
    """For mpi4py.util: a communicator and a tag for the messages of one collective. Collective."""
    place = place_of(comm)
    if place.inner is None:
        place.inner = made(comm, Intracomm, place.anew())
    return place.inner, next(place.tags)


def nothing() -> None:
    """Do nothing: no message waits in a buffer."""


def module() -> types.ModuleType:
    """For one job: with its COMM_WORLD."""
    module = types.ModuleType("mpi4py.MPI", MPI.__doc__)
    vars(module).update({name: value for name, value in vars(MPI).items() if name != "__name__"})
    vars(module).update(
        COMM_WORLD=Intracomm(MPI.COMM_WORLD), COMM_SELF=Intracomm(MPI.COMM_SELF), REQUEST_NULL=Request(),
        MESSAGE_NULL=Message(), MESSAGE_NO_PROC=NO_PROCESS_MESSAGE, GROUP_NULL=Group(), GROUP_EMPTY=Group.of(()),
        Init=Init, Init_thread=Init_thread, Finalize=Finalize, Query_thread=Query_thread,
        Is_initialized=Is_initialized, Is_finalized=Is_finalized,
        Wtime=Wtime, Wtick=Wtick, Get_processor_name=Get_processor_name,
        Attach_buffer=attach, Detach_buffer=detach, Flush_buffer=nothing, Iflush_buffer=lambda: Request.of(Pending()),
        _comm_lock=lambda comm, key=None: nullcontext(),  # for mpi4py.util: a rank has one thread
        _commctx_intra=collective_context,
    )  # fmt: skip
    vars(module).update(OURS, **{name: missing(name) for name in MISSING})
    return module
