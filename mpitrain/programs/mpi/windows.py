"""Windows: each rank has a real one, in which the process is alone, and a call on a rank's memory is made on its.

An access takes the time of a message to that rank, and has ended when it returns.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, Literal

import numpy as np

from mpitrain.engines.communicator.arguments import simple
from mpitrain.engines.mpi.start import MPI
from mpitrain.errors import UsageError
from mpitrain.programs.mpi.groups import Group
from mpitrain.programs.mpi.messages import called
from mpitrain.programs.mpi.place import Place, StandIn, here, is_running, place_of, reported, running
from mpitrain.programs.mpi.requests import Pending, Request


class Shared:
    """What the ranks of a window share."""

    def __init__(self) -> None:
        self.windows: dict[int, Win] = {}
        self.locks: defaultdict[int, list[tuple[int, int]]] = defaultdict(
            list
        )  # on a rank's: by whom, and of which type
        self.posted: Counter[tuple[int, int]] = Counter()  # (whose memory, for whom), until it is used
        self.completed: Counter[tuple[int, int]] = Counter()
        self.accesses = count()

    def changed(self) -> None:
        """Ranks may wait for it."""
        for rank in running().job.ranks:
            if rank.listening:
                rank.kernel.at(rank.kernel.now, rank.tell)


def access(name: str, target: int) -> Any:
    """Argument number `target` is the rank."""
    library = getattr(MPI.Win, name)

    def method(self: "Win", *args: Any) -> Request | None:
        rank = args[target]
        if rank == MPI.PROC_NULL:
            library(self, *args)
        else:
            self.place.member(rank)
            self._travel(rank, simple(args[0], written=False).nbytes)
            peer = self.shared.windows[rank]
            request = library(peer, *args[:target], 0, *args[target + 1 :])
            MPI.Win.Flush(peer, 0)
            if request is not None:
                MPI.Request.Wait(request)
        return Request.of(Pending()) if name.startswith("R") else None

    return called(name, method)


@contextmanager
def _in_one_process(call: str) -> Iterator[None]:
    """Turn a library's failure to make a window for one process, as Open MPI 4.1's, into a `UsageError`."""
    try:
        yield
    except MPI.Exception as error:
        if error.Get_error_class() != MPI.ERR_WIN:
            raise
        raise UsageError(
            f"Win.{call} on virtual ranks: this MPI library makes no such window for one process: use Win.Allocate, "
            f"or Open MPI 5.0 or later, or MPICH"
        ) from None


@reported
class Win(MPI.Win, metaclass=StandIn):
    """Memory of each rank that the others reach."""

    place: Place
    shared: Shared

    def __new__(cls, win: "Win | None" = None) -> "Win":
        made = super().__new__(cls, win)
        vars(made).update(getattr(win, "__dict__", {}))
        return made

    def _opened(self, comm: MPI.Comm) -> "Win":
        """Collective."""
        self.place = Place(comm, place_of(comm).anew(), None, {})  # it may outlive the communicator
        self.shared = running().windows.setdefault(self.place.context(0), Shared())
        self.shared.windows[self.place.rank] = self
        self._started: tuple[int, ...] = ()
        self._posted: tuple[int, ...] = ()
        MPI.Win.Lock_all(self)
        self.place.world.barrier()
        return self

    @classmethod
    def Create(
        cls, memory: Any, disp_unit: int = 1, info: MPI.Info = MPI.INFO_NULL, comm: MPI.Comm = MPI.COMM_SELF
    ) -> "Win":
        with _in_one_process("Create"):
            made = super().Create(memory, disp_unit, info, MPI.COMM_SELF)
        return made._opened(comm)

    @classmethod
    def Allocate(
        cls, size: int, disp_unit: int = 1, info: MPI.Info = MPI.INFO_NULL, comm: MPI.Comm = MPI.COMM_SELF
    ) -> "Win":
        return super().Allocate(size, disp_unit, info, MPI.COMM_SELF)._opened(comm)

    @classmethod
    def Allocate_shared(
        cls, size: int, disp_unit: int = 1, info: MPI.Info = MPI.INFO_NULL, comm: MPI.Comm = MPI.COMM_SELF
    ) -> "Win":
        return super().Allocate_shared(size, disp_unit, info, MPI.COMM_SELF)._opened(comm)

    @classmethod
    def Create_dynamic(cls, info: MPI.Info = MPI.INFO_NULL, comm: MPI.Comm = MPI.COMM_SELF) -> "Win":
        with _in_one_process("Create_dynamic"):
            made = super().Create_dynamic(info, MPI.COMM_SELF)
        return made._opened(comm)

    def Free(self) -> None:
        if is_running():  # a `__del__` may come after the job
            self.place.world.barrier()
        MPI.Win.Unlock_all(self)
        super().Free()
        self.place.world.close()

    def Get_group(self) -> Group:
        return Group.of(self.place.members)

    group = property(Get_group)
    group_size, group_rank = property(lambda self: self.place.size), property(lambda self: self.place.rank)

    def Shared_query(self, rank: int) -> tuple[Any, int]:
        """Of the first rank that has memory, if it names none."""
        windows = self.shared.windows
        if rank == MPI.PROC_NULL:
            rank = next((other for other in sorted(windows) if windows[other].attrs[1]), 0)
        self.place.member(rank)
        return MPI.Win.Shared_query(windows[rank], 0)

    Put = access("Put", 1)
    Get = access("Get", 1)
    Accumulate = access("Accumulate", 1)
    Get_accumulate = access("Get_accumulate", 2)
    Fetch_and_op = access("Fetch_and_op", 2)
    Compare_and_swap = access("Compare_and_swap", 3)
    Rput = access("Rput", 1)
    Rget = access("Rget", 1)
    Raccumulate = access("Raccumulate", 1)
    Rget_accumulate = access("Rget_accumulate", 2)

    def _travel(self, rank: int, nbytes: int) -> None:
        """Let as much time pass as a message there takes, whose receiver does nothing for it."""
        own, peer, fabric = here(), self.place.members[rank], running().fabric
        context = ("access", id(self.shared), next(self.shared.accesses))
        arriving = fabric.recv(peer, own.number, context, None)
        arriving.rank = own  # who waits for it
        fabric.send(own.number, peer, context, np.empty(nbytes, np.uint8), asks=False)
        self.place.world.messenger.wait([arriving])

    # When others may reach this rank's memory. Each access has ended when it returns, so that nothing is left to flush;
    # but who looks at its memory again and again lets time pass.

    def Fence(self, assertion: int = 0) -> None:
        self.place.world.barrier()

    def Lock(self, rank: int, lock_type: int = MPI.LOCK_EXCLUSIVE, assertion: int = 0) -> None:
        if rank == MPI.PROC_NULL:
            return
        held = self.shared.locks[self.place.member(rank)]
        here().until(lambda: not held or held[0][1] == lock_type == MPI.LOCK_SHARED)
        held.append((here().number, lock_type))

    def Unlock(self, rank: int) -> None:
        if rank == MPI.PROC_NULL:
            return
        held = self.shared.locks[self.place.member(rank)]
        mine = next((lock for lock in held if lock[0] == here().number), None)
        if mine is None:
            raise MPI.Exception(MPI.ERR_RMA_SYNC)
        held.remove(mine)
        self.shared.changed()

    def Lock_all(self, assertion: int = 0) -> None:
        for rank in range(self.place.size):
            self.Lock(rank, MPI.LOCK_SHARED)

    def Unlock_all(self) -> None:
        for rank in range(self.place.size):
            self.Unlock(rank)

    def Flush(self, rank: int) -> None:
        here().works.polled()

    def Flush_all(self) -> None:
        here().works.polled()

    def Sync(self) -> None:
        here().works.polled()

    Flush_local, Flush_local_all = Flush, Flush_all

    def Post(self, group: Group, assertion: int = 0) -> None:
        """These may access this rank's memory."""
        self._posted = group.ranks()
        self.shared.posted.update((here().number, other) for other in self._posted)
        self.shared.changed()

    def Start(self, group: Group, assertion: int = 0) -> None:
        """This rank will access the memory of these."""
        own, self._started = here().number, group.ranks()
        here().until(lambda: all(self.shared.posted[other, own] for other in self._started))
        self.shared.posted.subtract((other, own) for other in self._started)

    def Complete(self) -> None:
        self.shared.completed.update((other, here().number) for other in self._started)
        self._started = ()
        self.shared.changed()

    def Wait(self) -> Literal[True]:
        here().until(self._all_completed)
        return self.Test()  # type: ignore[return-value]

    def Test(self) -> bool:
        done = self._all_completed()
        if done:
            self.shared.completed.subtract((here().number, other) for other in self._posted)
            self._posted = ()
        else:
            here().works.polled()
        return done

    def _all_completed(self) -> bool:
        return all(self.shared.completed[here().number, other] for other in self._posted)
