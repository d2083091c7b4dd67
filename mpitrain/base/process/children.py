"""A forked child is no rank: it inherits our objects, but must neither use nor close what belongs to its parent.

Objects say here what changes in a child. So the parent checks nothing in its calls, and pays nothing for a step.
"""

import ctypes
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any, NoReturn, TypeVar
from weakref import WeakValueDictionary

from mpitrain.errors import UsageError

Owner = TypeVar("Owner")

_owners = WeakValueDictionary[tuple[int, Callable[[Any], object]], Any]()


def in_children(owner: Owner, change: Callable[[Owner], object]) -> Owner:
    """Call `change(owner)` in each child that is forked while `owner` lives, and return `owner`."""
    _owners[id(owner), change] = owner
    return owner


def _change_owners() -> None:
    for (_, change), owner in list(_owners.items()):
        change(owner)


os.register_at_fork(after_in_child=_change_owners)


def fork_safe(lock: Owner) -> Owner:
    """Return a `Lock` or `RLock`, which from now on is free in a child if another thread held it at the fork."""
    return in_children(lock, _free)


def _free(lock: Any) -> None:
    if lock.acquire(blocking=False):
        lock.release()
    else:
        lock._at_fork_reinit()


def refuse_child(*_: object, **__: object) -> NoReturn:
    """Raise the error of a child that acts as the rank that has started it."""
    raise UsageError(
        f"process {os.getpid()} is a child of a rank, and cannot communicate or continue its run: expected this call "
        f"in the rank itself; let the child return its result, or give it mpitrain.init('solo')"
    )


def disable(owner: object, refused: Iterable[str] = (), skipped: Iterable[str] = ()) -> None:
    """Replace methods of an object, by their names: the `refused` raise an error, and the `skipped` do nothing."""
    vars(owner).update(dict.fromkeys(refused, refuse_child) | dict.fromkeys(skipped, lambda *_: None))


def only_here(function: Callable[[], object]) -> Callable[[], object]:
    """Return a function that calls `function` in this process, and does nothing in its children."""
    process = os.getpid()
    return lambda: function() if os.getpid() == process else None


class ParentStack(ExitStack):
    """An `ExitStack` that closes nothing in a child, which leaves its block by `sys.exit` or by an exception."""

    def __init__(self) -> None:
        super().__init__()
        self._process = os.getpid()

    def __exit__(self, *details: Any) -> bool | None:
        if os.getpid() == self._process:
            return super().__exit__(*details)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))  # for ever: to free a generator would run its `finally`
        return False
