"""A program that has left its loop by `break` or `return` has lost steps, so it must not end with exit code 0.

The loop's generator cannot raise an error while it is closed. An exception is the program's own affair: it gives the
exit code, or the program catches it.
"""

import atexit
import ctypes
import gc
import inspect
import os
import sys
from pathlib import Path
from types import TracebackType

from mpitrain.engines.watch.endings import say
from mpitrain.launch.lifeline import tell
from mpitrain.training.loop.notebook import is_in_notebook

CLOSING = "mpitrain.", "contextlib"
"""How the names of the modules begin whose functions pass on the closing of a loop."""

_LEFT: dict[str, bool] = {}
"""The folders of the runs that were left and not opened again, each with whether this process is to say so."""


def fail_at_exit(folder: Path, speaks: bool) -> None:
    """Note that the generator of a run's loop is being closed, unless that is for an exception."""
    if not (_is_raising() or is_in_notebook() or hasattr(sys, "ps1")):
        _LEFT[os.path.abspath(folder)] = speaks or _LEFT.get(os.path.abspath(folder), False)


def forget_leaving(folder: Path) -> None:
    """Undo `fail_at_exit`, since the program goes on with that run."""
    _LEFT.pop(os.path.abspath(folder), None)


def _is_raising() -> bool:
    """Return whether an exception is passing through the caller of the generators that are being closed.

    Python hides it from them, but its traceback already has that frame.
    """
    frame = sys._getframe()
    while frame.f_back and (
        frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_globals.get("__name__", "").startswith(CLOSING)
    ):
        frame = frame.f_back
    return any(isinstance(one, TracebackType) for one in gc.get_referrers(frame))


@atexit.register
def _fail() -> None:
    """Exit with code 1 once all of Python and MPI have ended: the program's files are then closed on all ranks."""
    if not _LEFT or hasattr(sys, "last_value"):  # an uncaught exception has its own code
        return
    for folder in (folder for folder, speaks in _LEFT.items() if speaks):
        say(f"mpitrain: {folder} has not ended, since the program has left its loop; expected state.stop() for that")
    tell("failed")
    library = ctypes.CDLL(None)
    library.__cxa_atexit(library._exit, ctypes.c_void_p(1), None)
