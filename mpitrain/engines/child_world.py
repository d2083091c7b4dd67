"""The world of a process that a rank has started by `fork` or `multiprocessing`, and that calls `init` again.

A spawned child does so whenever it imports a main module that has the call at its top. It must not start MPI, which
would take it for its parent.
"""

import os
import signal
import sys
import threading
from typing import NoReturn

from mpitrain.base.process.children import refuse_child
from mpitrain.base.process.signal_handlers import take_signal
from mpitrain.errors import UsageError
from mpitrain.launch.environment import mark_rank, rank_above
from mpitrain.world import World

CANNOT_IMPORT = signal.SIGRTMIN + 2
"""Tells a rank that its child communicates while it imports the program. A pool would start another one, for ever."""

_ranks: list[int] = []  # the process that has called `expect_children`


class ChildWorld(World):
    """Has the `rank` and the `size` of the rank whose process is `parent`, and refuses to communicate."""

    def __init__(self, parent: int, rank: int, size: int):
        self._parent, self.rank, self.size = parent, rank, size

    def close(self) -> None:
        """Do nothing: the rank closes its world."""

    def _has_no(self, call: str) -> NoReturn:
        self.refuse()

    def refuse(self) -> NoReturn:
        """Raise `UsageError`. During the import of the program, also let the rank end the job."""
        if _is_importing():
            os.kill(self._parent, CANNOT_IMPORT)
        refuse_child()


def child_world() -> ChildWorld | None:
    """Return the world of a child of one of several ranks; None in any other process, such as a separate program."""
    above, module = rank_above(os.environ), sys.modules.get("multiprocessing")
    if above is not None and above[2] > 1 and (_ranks or _is_importing() or (module and module.parent_process())):
        return ChildWorld(*above)
    return None


def _is_importing() -> bool:
    """Return whether `multiprocessing` has spawned this process, which still imports the main module."""
    module = sys.modules.get("multiprocessing")
    return module is not None and getattr(module.current_process(), "_inheriting", False)


def expect_children(world: World) -> None:
    """Let the children of this rank know that they are none."""
    _ranks[:] = [os.getpid()]
    mark_rank(os.environ, world.rank, world.size)
    if world.size > 1 and threading.current_thread() is threading.main_thread():
        take_signal(CANNOT_IMPORT, _refuse_program)


def _refuse_program(number: int, frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # of the other children
    error = UsageError(
        "a spawned child imports the program again, and needs MPI: expected the training, all calls of the world "
        'and the import of Communicator under `if __name__ == "__main__":`'
    )
    sys.excepthook(UsageError, error, None)  # ours ends the job; a signal may come where errors are ignored
