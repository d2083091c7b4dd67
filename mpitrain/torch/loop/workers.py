"""The workers of a `DataLoader` must outlive a signal to all processes: their rank has a step to finish and to save.

They are started with the signals blocked. That is inherited through fork and exec, so it also holds while a spawned
worker imports the program, and for the server that forks workers. Then handlers take the place of the mask, which the
programs that a worker starts would inherit. A handler cannot see who has sent SIGTERM, so `terminate` uses a pipe.
"""

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from functools import cache, partial
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data._utils import signal_handling, worker

from mpitrain.base.process.children import only_here
from mpitrain.base.process.signal_handlers import keep, take_signal

SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1


@cache
def shield_workers() -> None:
    """Shield the workers that any loader starts from now on, by any method."""
    plain_start = BaseProcess.start

    def start(process: Any) -> None:
        target, method = process._target, process._start_method or multiprocessing.get_start_method()
        ends = None
        if target is worker._worker_loop or str(getattr(target, "__module__", "")).startswith("torchdata."):
            ends = multiprocessing.Pipe(duplex=False)
            process._target = partial(_work, target, ends[0], signal.pthread_sigmask(signal.SIG_BLOCK, ()))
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
        if ends is not None:
            process._popen.terminate = only_here(lambda: ends[1].send_bytes(b""))

    BaseProcess.start = start  # type: ignore[method-assign, assignment]
    resource_tracker._IGNORED_SIGNALS = SIGNALS  # type: ignore[attr-defined]


class _Unblocking:
    """Unblocks the signals in the process that unpickles it: the fork server's children are not all workers."""

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_UNBLOCK, SIGNALS)


def _work(loop: Callable[..., None], order: Connection, mask: set[int], /, *arguments: Any, **keywords: Any) -> None:
    """Run a worker's `loop` with the program's `mask` of signals, until an `order` to end comes."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # a fork server may be older than `State`
    signal_handling._set_worker_signal_handlers()
    signal_handling._set_worker_signal_handlers = lambda: None  # the loop would let SIGTERM end it again
    for number in SIGNALS:
        take_signal(number, keep)
        signal.siginterrupt(number, False)
    threading.Thread(target=_await_parent, args=(order,), daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    loop(*arguments, **keywords)


def _await_parent(order: Connection) -> None:
    """End this worker on its parent's `order`, or when its parent has ended."""
    parent: Any = multiprocessing.parent_process()
    wait([order, parent.sentinel])
    os._exit(0)
