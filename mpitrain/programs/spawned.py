"""A process that a virtual rank has spawned: its mpi4py tells the rank and the size, and refuses to communicate.

`multiprocessing` runs the top of the program again in such a process. With the real mpi4py it would be rank 0 of 1.
"""

import sys
import time
from collections.abc import Callable
from dataclasses import astuple, dataclass
from functools import partial
from multiprocessing import spawn
from types import ModuleType
from typing import Any, NoReturn


class CalledInChild(RuntimeError):
    """MPI was called in a child process of a virtual rank."""


def refuse(*arguments: Any, **keywords: Any) -> NoReturn:
    """Raise `CalledInChild`, whatever the `arguments` and `keywords`."""
    raise CalledInChild(
        "MPI was called in a child process of a virtual rank, such as a worker of multiprocessing: it can only ask "
        'for its rank and size; call MPI in the rank itself, below if __name__ == "__main__"'
    )


@dataclass
class Parent:
    """A virtual rank, for a process that it spawns. To unpickle it there calls `stand_in`."""

    rank: int
    size: int
    processor: str

    def __reduce__(self) -> tuple[Any, ...]:
        return stand_in, astuple(self)


class ChildCommunicator:
    """Knows a rank and a size. All other methods refuse."""

    def __init__(self, rank: int, size: int):
        self.rank, self.size = rank, size

    def Get_rank(self) -> int:
        return self.rank

    def Get_size(self) -> int:
        return self.size

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return refuse


def stand_in(rank: int, size: int, processor: str) -> None:
    """Give this process an mpi4py with the library's constants and classes, without starting MPI."""
    import mpi4py

    mpi4py.rc.initialize = mpi4py.rc.finalize = False
    from mpi4py import MPI

    names = ModuleType(MPI.__name__)
    for name, thing in vars(MPI).items():
        setattr(names, name, refuse if callable(thing) and not isinstance(thing, type | MPI.Op) else thing)
    vars(names).update(
        COMM_WORLD=ChildCommunicator(rank, size),
        COMM_SELF=ChildCommunicator(0, 1),
        Get_processor_name=lambda: processor,
        Is_initialized=lambda: True,
        Is_finalized=lambda: False,
        Wtime=time.perf_counter,
    )
    mpi4py.MPI = sys.modules[MPI.__name__] = names
    spawn.prepare = partial(_prepare, spawn.prepare)


def _prepare(prepare: Callable[[Any], None], data: Any) -> None:
    """Run the top of the program. If it communicates, let every task fail: a pool would replace a dead worker."""
    try:
        prepare(data)
    except CalledInChild:
        main = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__mp_main__")
        vars(main)["__getattr__"] = _refusing


def _refusing(name: str) -> Callable[..., NoReturn]:
    if name.startswith("__"):
        raise AttributeError(name)
    return refuse
