"""A communicator of MPI whose collectives run our schedules: mpi4py programs run on them by changing one line.

    comm = mpitrain.Communicator(MPI.COMM_WORLD)

arguments, datatypes, memory   what mpi4py's arguments mean, and the caller's memory as flat arrays
describe, operations           a call in our engines' words
choice                         who makes it, an algorithm or the library
calls, requests                how an engine makes it: at once, in the background, many times
methods, dispatch              from mpi4py's methods through the cache of calls, to an engine or the library
receives                       messages that stay inside their buffers
"""

import os
from functools import cache, wraps
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.scalars import native
from mpitrain.engines.communicator.choice import Algorithms, Choices, algorithms_of
from mpitrain.engines.communicator.describe import COLLECTIVES, begun
from mpitrain.engines.communicator.dispatch import PERSISTENT, Dispatch, release_freed
from mpitrain.engines.communicator.methods import Method, announced, cached
from mpitrain.engines.communicator.receives import RECEIVES
from mpitrain.engines.mpi.bounded import OVERRUNS
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.world import MPIWorld, check_launcher
from mpitrain.engines.watch.endings import end_job_on_failure, has_plain_hook
from mpitrain.engines.watch.recorder import Notes
from mpitrain.world import AlgorithmLike

ULFM = "OMPI_MCA_mpi_ft_enable"
"""What `mpirun --with-ft ulfm` sets."""

CACHED = (*COLLECTIVES, *map(begun, COLLECTIVES), *PERSISTENT)
"""The methods that go straight to the cache of calls."""

NEIGHBOURS = (
    *(f"Neighbor_{name}" for name in ("allgather", "allgatherv", "alltoall", "alltoallv", "alltoallw")),
    "neighbor_allgather",
    "neighbor_alltoall",
)
"""The blocking collectives among the neighbours of a topology."""

CONSTRUCTORS = (
    "Dup", "Dup_with_info", "Clone", "Split", "Split_type", "Create", "Create_group", "Shrink",
    "Create_cart", "Create_graph", "Create_dist_graph", "Create_dist_graph_adjacent", "Create_intercomm", "Merge",
)  # fmt: skip
"""The methods of mpi4py's intracommunicators and intercommunicators that return a new communicator."""


class Settings(NamedTuple):
    """What a communicator hands down to those that are made of it.

    `kind` is its class, without a topology. `origin` has the ranks that have only our communicators, under `exec`.
    Any other rank may bring a plain one to a `Merge`, and would never help to make ours.
    """

    algorithms: dict[str, AlgorithmLike]
    engine: str
    kind: type["Communicator"]
    origin: MPI.Group = MPI.GROUP_EMPTY

    def adopt(self, comm: Any) -> Any:
        """Return a communicator that the library has just made as one of ours. Collective.

        It stays as it is if it is null, or reaches ranks that may not run mpitrain.
        """
        if comm == MPI.COMM_NULL:
            return comm
        if not isinstance(comm, MPI.Intercomm):
            return self.kind.__new__(self.kind, comm)._begin(self)
        remote = comm.Get_remote_group()
        foreign = MPI.Group.Difference(remote, self.origin)
        all_known = foreign.Get_size() == 0
        remote.free()
        foreign.free()
        if all_known:
            comm = Intercommunicator(comm)
            comm._settings = self
        return comm


class Communicator(MPI.Intracomm):
    """An mpi4py communicator whose collectives run mpitrain's algorithms.

    It has all methods of `MPI.Intracomm`, with the same arguments. To MPI it is the same communicator, with the same
    messages. It is collective to make; `Free` waits for no other rank. The communicators that are made of it, by `Dup`,
    `Split`, `Create_cart` and so on, have the same algorithms and engine. Made of all ranks of a job, it ends the job
    if one of them raises an exception that nobody catches.

    A call raises `ScheduleError` if an algorithm that you named cannot do it: another one is never taken instead.

        comm = mpitrain.Communicator(MPI.COMM_WORLD, algorithm="ring")
        comm.Allreduce(MPI.IN_PLACE, gradients)

    Args:
        comm: the communicator of mpi4py, such as `MPI.COMM_WORLD`.
        algorithm: a name of the catalogue, for every collective that has it; or a name for each collective, such as
            `{"allreduce": "ring", "bcast": "library"}`. What is not named is chosen by size, as `explain` shows.
        engine: "mpi" for messages, "shared" for memory that the ranks of one node share, or "auto".
    """

    calls: Dispatch | None = None
    notes: Notes | None = None  # for the records of what the MPI library does
    _settings: Settings | None = None
    _choices: Choices | None = None  # after `Idup`, and until it is set up, those of its parent

    def __new__(
        cls, comm: MPI.Intracomm | None = None, algorithm: Algorithms = "auto", engine: str = "auto"
    ) -> "Communicator":
        of_virtual_ranks = getattr(comm, "with_algorithms", None)  # whose collectives are ours already
        if of_virtual_ranks is not None:
            return of_virtual_ranks(algorithms_of(algorithm))
        topology = next((ours for theirs, ours in TOPOLOGIES.items() if isinstance(comm, theirs)), None)
        is_complete = topology is None or issubclass(cls, Topology)
        kind = cls if is_complete else _with_topology(cls, topology)  # type: ignore[arg-type]
        return MPI.Intracomm.__new__(kind, comm)

    def __init__(self, comm: MPI.Intracomm | None = None, algorithm: Algorithms = "auto", engine: str = "auto"):
        if engine not in ("auto", "mpi", "shared"):
            raise ValueError(f"engine {engine!r}: expected auto, mpi or shared")
        self._begin(Settings(algorithms_of(algorithm), engine, _without_topology(type(self))))
        if self.calls is not None and self.size == MPI.COMM_WORLD.size and has_plain_hook():
            end_job_on_failure(self.calls.world)

    def _begin(self, settings: Settings) -> "Communicator":
        self._settings, engine = settings, settings.engine
        if self != MPI.COMM_NULL:
            check_launcher()
            comm = MPI.Intracomm(self)
            if engine == "auto" and os.environ.get(ULFM, "0") not in ("0", "false"):
                engine = "mpi"  # only the library notices a rank that has died, and tells the survivors
            release_freed()
            self.calls = Dispatch(MPIWorld(comm, engine=engine), comm, settings.algorithms)
            release_freed()  # by now, the other ranks have done their part
            self.notes = self.calls.notes
            self._choices = self.calls.choices
            self.calls.cache.serve(self, Communicator, CACHED)
        return self

    def set_up(self) -> Dispatch | None:
        """Return what makes the calls; None if the communicator is null. After `Idup`, this is collective once."""
        if self.calls is None and self._choices is not None and self._settings is not None:
            self._begin(self._settings)
        return self.calls

    def explain(self, collective: str | None = None, nbytes: int = 0) -> Any:
        """Say which algorithm runs for which sizes, and why.

        Args:
            collective: the name of one collective, or None for all.
            nbytes: the size of the whole data in bytes, such as that of all blocks of an Allgather.

        Returns:
            A `Choice` for one collective and size; text for all.
        """
        if self._choices is None:
            raise MPI.Exception(MPI.ERR_COMM)
        if collective is None:
            return "\n".join(self._choices.told())
        return self._choices.explained(collective, native(nbytes))

    def empty(self, count: int, dtype: Any = "float32") -> np.ndarray:
        """Return an array on which large calls in place are fastest: on one node, in memory that all ranks share.

        Collective; the memory is given back when the array is dropped.

        Args:
            count: the number of elements.
            dtype: the NumPy type of the elements.
        """
        if (calls := self.set_up()) is None:
            raise MPI.Exception(MPI.ERR_COMM)
        return calls.empty(count, dtype)

    def Revoke(self) -> None:
        super().Revoke()
        if self.calls is not None:
            self.calls.note_revocation()

    def Free(self) -> None:
        super().Free()
        self._end()

    def Disconnect(self) -> None:
        super().Disconnect()
        self._end()

    def free(self) -> None:
        """Free the communicator, unless it is freed already.

        Of one that MPI itself has made, such as `MPI.COMM_WORLD`, only what mpitrain has added is freed.
        """
        if self.handle in (MPI.COMM_NULL.handle, MPI.COMM_WORLD.handle, MPI.COMM_SELF.handle):
            self._end()
        else:
            self.Free()

    def _end(self) -> None:
        calls = self.calls
        self.calls = self._choices = None
        for name in CACHED:
            vars(self).pop(name, None)
        if calls is not None:
            calls.close()


class Topology(MPI.Topocomm):
    """What a communicator of ours with a topology has besides: the ranks compare its calls among neighbours."""


class Cartesian(Topology, MPI.Cartcomm):
    """The topology of `Create_cart` and `Sub`."""


class Graph(Topology, MPI.Graphcomm):
    """The topology of `Create_graph`."""


class DistributedGraph(Topology, MPI.Distgraphcomm):
    """The topology of `Create_dist_graph` and `Create_dist_graph_adjacent`."""


TOPOLOGIES = {MPI.Cartcomm: Cartesian, MPI.Graphcomm: Graph, MPI.Distgraphcomm: DistributedGraph}


@cache
def _with_topology(kind: type, topology: type) -> Any:
    """Return the class that has the methods of a kind of communicator, and those of a topology."""
    return type(topology.__name__ + kind.__name__, (kind, topology), {"__module__": kind.__module__})


def _without_topology(kind: type) -> Any:
    """Return the class of a communicator, or the one to which its topology was added."""
    return next(base for base in kind.__mro__ if not issubclass(base, Topology))


class Intercommunicator(MPI.Intercomm):
    """An intercommunicator between two groups of ours. Its calls are the library's, but `Merge` gives one of ours."""

    _settings: Settings | None = None
    _choices = None


def _constructor(library: Method) -> Method:
    """Return a method that hands the settings down to the communicator that mpi4py's method makes."""

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> Any:
        made = library(self, *args, **named)
        return made if self._settings is None else self._settings.adopt(made)

    return method


def _nonblocking_constructor(library: Method) -> Method:
    """Return the same for a method that may not wait. Its communicator is set up by its first collective that may."""

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> Any:
        made, request = library(self, *args, **named)
        vars(made).update(_settings=self._settings, _choices=self._choices)
        return made, request

    return method


for name in CACHED:
    setattr(Communicator, name, cached(name))
Communicator.Alltoallw = announced("Alltoallw")  # type: ignore[method-assign]
for name in NEIGHBOURS:
    setattr(Topology, name, announced(name, MPI.Topocomm))
for ours in (Communicator, Intercommunicator):
    for name in CONSTRUCTORS:
        if hasattr(ours, name):
            setattr(ours, name, _constructor(getattr(ours, name)))
    for name in ("Idup", "Idup_with_info"):
        setattr(ours, name, _nonblocking_constructor(getattr(ours, name)))
Cartesian.Sub = _constructor(MPI.Cartcomm.Sub)  # type: ignore[method-assign]
if OVERRUNS:
    for name, receive in RECEIVES.items():
        setattr(Communicator, name, receive)
