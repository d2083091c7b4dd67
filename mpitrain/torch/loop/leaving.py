"""A program that has left its loop by `break` or `return` has lost steps, so it must not end with exit code 0.

The loop's generator cannot raise an error while it is closed. An exception is the program's own affair: it gives the
exit code, or the program catches it. Python tells nobody with which code it ends, so `sys.exit` is wrapped.
"""

import atexit
import ctypes
import gc
import inspect
import os
import sys
from functools import cache, wraps
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from mpitrain.engines.watch.endings import say
from mpitrain.launch.lifeline import tell
from mpitrain.training.loop.notebook import is_in_notebook

CLOSING = "mpitrain.", "contextlib"
"""How the names of the modules begin whose functions pass on the closing of a loop."""

_LEFT: dict[str, bool] = {}
"""The folders of the runs that were left and not opened again, each with whether this process is to say so."""

_CODES: list[Any] = []
"""What `sys.exit` has got since the last loop began."""


def watch_exits() -> None:
    """Note the codes that the program gives to `sys.exit` from now on."""
    _CODES.clear()
    _wrap_exit()


@cache
def _wrap_exit() -> None:
    @wraps(plain := sys.exit)
    def noting(code: Any = None, /) -> NoReturn:
        _CODES.append(code)
        plain(code)

    sys.exit = noting


def is_failing() -> bool:
    """Return whether the generator of a loop is being closed for an exception, other than that of `sys.exit(0)`."""
    return _is_raising() and not (_CODES and not _CODES[-1])


def fail_at_exit(folder: Path, speaks: bool) -> None:
    """Note that the generator of a run's loop is being closed, unless that is for an exception."""
    if not (is_failing() or is_in_notebook() or hasattr(sys, "ps1")):
        _LEFT[os.path.abspath(folder)] = speaks or _LEFT.get(os.path.abspath(folder), False)


def forget_leaving(folder: Path) -> None:
    """Undo `fail_at_exit`, since the program goes on with that run."""
    _LEFT.pop(os.path.abspath(folder), None)


def _is_raising() -> bool:
    """Return whether an exception is passing through the caller of the generators that are being closed.

    Python hides it from them, but its traceback already has that frame. So has that of an earlier exception, but at
    another instruction, and the program holds it.
    """
    frame = sys._getframe()
    while frame.f_back and (
        frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_globals.get("__name__", "").startswith(CLOSING)
    ):
        frame = frame.f_back
    tracebacks = [one for one in gc.get_referrers(frame) if isinstance(one, TracebackType)]
    holders, variables = gc.get_referrers(*tracebacks) if tracebacks else [], [*map(id, frame.f_locals.values())]
    for error in holders:  # one that passes a `finally` is raised again at another instruction
        is_loose = isinstance(error, BaseException) and id(error) not in variables and error is not sys.exception()
        if is_loose and len(gc.get_referrers(error)) == 1:
            return True
    return any(one.tb_lasti == frame.f_lasti for one in tracebacks)


@atexit.register
def _fail() -> None:
    """Exit with the program's code, or 1 for 0, once Python and MPI have ended: all ranks' files are then closed."""
    if not _LEFT or hasattr(sys, "last_value"):  # an uncaught exception has its own code
        return
    for folder in (folder for folder, speaks in _LEFT.items() if speaks):
        say(
            f"mpitrain: {folder} has not ended, since the program has left its loop; expected state.stop(), and that "
            f"the step runs to its end"
        )
    code = _CODES[-1] % 256 if _CODES and isinstance(_CODES[-1], int) else 0
    if not code:
        tell("failed")
    library = ctypes.CDLL(None)
    library.__cxa_atexit(library._exit, ctypes.c_void_p(code or 1), None)
