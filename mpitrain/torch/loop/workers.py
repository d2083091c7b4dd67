"""The workers of a `DataLoader` must outlive a signal to all processes: their rank has a step to finish and to save.

They are started with the signals blocked. That is inherited through fork and exec, so it also holds while a spawned
worker imports the program, and for the server that forks workers.
"""

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from functools import cache, partial
from multiprocessing import resource_tracker
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data._utils import worker

SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1


@cache
def shield_workers() -> None:
    """Shield the workers that any loader starts from now on, by any method."""
    plain_start = BaseProcess.start

    def start(process: Any) -> None:
        target, method = process._target, process._start_method or multiprocessing.get_start_method()
        if target is worker._worker_loop or str(getattr(target, "__module__", "")).startswith("torchdata."):
            process._target = partial(_work, target)
        elif method == "forkserver":
            process._unblocking = _Unblocking()
        else:
            return plain_start(process)
        if method != "fork":
            resource_tracker.ensure_running()  # its start unblocks signals
        before = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        try:
            plain_start(process)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    BaseProcess.start = start  # type: ignore[method-assign, assignment]
    resource_tracker._IGNORED_SIGNALS = SIGNALS  # type: ignore[attr-defined]


class _Unblocking:
    """Unblocks the signals in the process that unpickles it: the fork server's children are not all workers."""

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_UNBLOCK, SIGNALS)


def _work(loop: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # a fork server may be older than `State`
    threading.Thread(target=_await_parent, daemon=True).start()
    loop(*arguments, **keywords)


def _await_parent() -> None:
    """End this worker on its parent's SIGTERM, or soon after its parent has ended."""
    parent = multiprocessing.parent_process()
    while parent is not None and parent.is_alive():
        if (sent := signal.sigtimedwait([signal.SIGTERM], 1.0)) is not None and sent.si_pid == parent.pid:
            break
    os._exit(0)
