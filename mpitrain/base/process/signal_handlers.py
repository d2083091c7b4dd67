"""Our handlers of signals, which no child inherits.

We neither block nor ignore a signal while a user's code runs, since both outlive `exec`. A handler does not, and a
forked child gets back the one that ours has replaced. Only SIGUSR1 does not end it: SLURM sends that warning to all
processes of a job, and the rank may need its child to finish the step that it then saves.
"""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

_ours: list[object] = []
_replaced: dict[int, Any] = {}
_wakeup: dict[int, int] = {}  # what each of our descriptors has replaced
_kept: set[int] = set()
_forking = threading.local()


def take_signal(number: int, handler: Callable[[int, Any], object]) -> Any:
    """Set the handler of a signal for this process alone, and return the previous one. For the main thread."""
    if handler not in _ours:
        _ours.append(handler)
    if (before := signal.getsignal(number)) not in _ours:
        _replaced[number] = signal.SIG_DFL if before is None else before
    return signal.signal(number, handler)


def take_wakeup(descriptor: int) -> None:
    """Let Python write the number of each signal to a descriptor, in this process alone. For the main thread."""
    before = signal.set_wakeup_fd(descriptor, warn_on_full_buffer=False)
    _wakeup[descriptor] = _wakeup.get(before, before)


def keep(number: int, frame: object) -> None:
    """Handle a signal by keeping it for `raise_kept`."""
    _kept.add(number)


def raise_kept() -> None:
    """Give the signals that were kept to their present handlers."""
    for number in tuple(_kept):
        _kept.remove(number)
        signal.raise_signal(number)


def _block() -> None:
    """Hold signals back during a fork: the child would lose one that came before it has its handlers."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [*_replaced])


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _give_back() -> None:
    _kept.clear()
    for number, before in list(_replaced.items()):
        if signal.getsignal(number) in _ours:
            signal.signal(number, keep if (number, before) == (signal.SIGUSR1, signal.SIG_DFL) else before)
    if _wakeup:
        found = signal.set_wakeup_fd(-1)
        with suppress(OSError, ValueError):  # the program has closed its own
            signal.set_wakeup_fd(_wakeup.get(found, found))
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_give_back)
