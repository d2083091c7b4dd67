"""A communicator of MPI whose collectives run our schedules: mpi4py programs run on them by changing one line.

    comm = mpitrain.Communicator(MPI.COMM_WORLD)

arguments, datatypes, memory   what mpi4py's arguments mean, and the caller's memory as flat arrays
describe, operations           a call in our engines' words
choice                         who makes it, an algorithm or the library
calls, requests                how an engine makes it: at once, in the background, many times
methods, dispatch              from mpi4py's methods through the cache of calls, to an engine or the library
"""

import os
from typing import Any

import numpy as np

from mpitrain.engines.communicator.choice import Algorithms, algorithms_of
from mpitrain.engines.communicator.describe import COLLECTIVES, begun
from mpitrain.engines.communicator.dispatch import Dispatch
from mpitrain.engines.communicator.methods import announced, cached, persistent
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.world import MPIWorld, check_launcher
from mpitrain.engines.watch.endings import end_job_on_failure, has_plain_hook
from mpitrain.engines.watch.recorder import Notes
from mpitrain.world import AlgorithmLike

ULFM = "OMPI_MCA_mpi_ft_enable"
"""What `mpirun --with-ft ulfm` sets."""

CACHED = (*COLLECTIVES, *map(begun, COLLECTIVES))
"""The methods that go straight to the cache of calls."""


class Communicator(MPI.Intracomm):
    """An mpi4py communicator whose collectives run mpitrain's algorithms.

    It has all methods of `MPI.Intracomm`, with the same arguments. To MPI it is the same communicator, with the same
    messages. It is collective to make, duplicate, split and free. Made of all ranks of a job, it ends the job if one of
    them raises an exception that nobody catches.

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
    _settings: tuple[dict[str, AlgorithmLike], str] = {}, "auto"

    def __new__(
        cls, comm: MPI.Intracomm | None = None, algorithm: Algorithms = "auto", engine: str = "auto"
    ) -> "Communicator":
        of_virtual_ranks = getattr(comm, "with_algorithms", None)  # whose collectives are ours already
        if of_virtual_ranks is not None:
            return of_virtual_ranks(algorithms_of(algorithm))
        return super().__new__(cls, comm)

    def __init__(self, comm: MPI.Intracomm | None = None, algorithm: Algorithms = "auto", engine: str = "auto"):
        if engine not in ("auto", "mpi", "shared"):
            raise ValueError(f"engine {engine!r}: expected auto, mpi or shared")
        self._begin(algorithms_of(algorithm), engine)
        if self.calls is not None and self.size == MPI.COMM_WORLD.size and has_plain_hook():
            end_job_on_failure(self.calls.world)

    def _begin(self, algorithms: dict[str, AlgorithmLike], engine: str) -> "Communicator":
        self._settings = algorithms, engine
        if self != MPI.COMM_NULL:
            check_launcher()
            comm = MPI.Intracomm(self)
            if engine == "auto" and os.environ.get(ULFM, "0") not in ("0", "false"):
                engine = "mpi"  # only the library notices a rank that has died, and tells the survivors
            self.calls = Dispatch(MPIWorld(comm, engine=engine), comm, algorithms)
            self.notes = self.calls.notes
            self.calls.cache.serve(self, Communicator, CACHED)
        return self

    def explain(self, collective: str | None = None, nbytes: int = 0) -> Any:
        """Say which algorithm runs for which sizes, and why.

        Args:
            collective: the name of one collective, or None for all.
            nbytes: the size of the whole data in bytes, such as that of all blocks of an Allgather.

        Returns:
            A `Choice` for one collective and size; text for all.
        """
        if self.calls is None:
            raise MPI.Exception(MPI.ERR_COMM)
        if collective is None:
            return "\n".join(self.calls.choices.told())
        return self.calls.choices.explained(collective, nbytes)

    def empty(self, count: int, dtype: Any = "float32") -> np.ndarray:
        """Return an array on which large calls in place are fastest: on one node, in memory that all ranks share.

        Collective; the memory is given back when the communicator is freed.

        Args:
            count: the number of elements.
            dtype: the NumPy type of the elements.
        """
        if self.calls is None:
            raise MPI.Exception(MPI.ERR_COMM)
        return self.calls.empty(count, dtype)

    def Dup(self, info: MPI.Info | None = None) -> "Communicator":
        return super().Dup(info)._begin(*self._settings)

    def Dup_with_info(self, info: MPI.Info) -> "Communicator":
        return super().Dup_with_info(info)._begin(*self._settings)

    def Clone(self) -> "Communicator":
        return super().Clone()._begin(*self._settings)

    def Idup(self, info: MPI.Info | None = None) -> tuple["Communicator", MPI.Request]:
        """Duplicate the communicator. Unlike MPI's own call, this waits for the other ranks, as `Dup` does.

        Args:
            info: hints for the MPI library.

        Returns:
            The duplicate, and a null request.
        """
        return self.Dup(info), MPI.Request(MPI.REQUEST_NULL)

    def Idup_with_info(self, info: MPI.Info) -> tuple["Communicator", MPI.Request]:
        return self.Idup(info)

    def Split(self, color: int = 0, key: int = 0) -> MPI.Intracomm:
        """Divide the ranks into smaller communicators, which keep the algorithms and the engine.

        Args:
            color: ranks with the same color form a communicator. `MPI.UNDEFINED`: this rank joins none.
            key: orders the ranks of a new communicator.

        Returns:
            This rank's new communicator, or `MPI.COMM_NULL`.
        """
        return self._alike(super().Split(color, key))

    def Split_type(self, split_type: int, key: int = 0, info: MPI.Info = MPI.INFO_NULL) -> MPI.Intracomm:
        return self._alike(super().Split_type(split_type, key, info))

    def Create(self, group: MPI.Group) -> MPI.Intracomm:
        return self._alike(super().Create(group))

    def Create_group(self, group: MPI.Group, tag: int = 0) -> MPI.Intracomm:
        return self._alike(super().Create_group(group, tag))

    def _alike(self, comm: Any) -> MPI.Intracomm:
        if comm == MPI.COMM_NULL:
            return comm
        return type(self).__new__(type(self), comm)._begin(*self._settings)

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
        """Free the communicator, unless it is freed already. Collective.

        Of one that MPI itself has made, such as `MPI.COMM_WORLD`, only what mpitrain has added is freed.
        """
        if self.handle in (MPI.COMM_NULL.handle, MPI.COMM_WORLD.handle, MPI.COMM_SELF.handle):
            self._end()
        else:
            self.Free()

    def _end(self) -> None:
        calls, self.calls = self.calls, None
        for name in CACHED:
            vars(self).pop(name, None)
        if calls is not None:
            calls.close()


for name, described in COLLECTIVES.items():
    setattr(Communicator, name, cached(name))
    setattr(Communicator, begun(name), cached(begun(name)))
    setattr(Communicator, f"{name}_init", persistent(f"{name}_init", described))
Communicator.Alltoallw = announced("Alltoallw")  # type: ignore[method-assign]
