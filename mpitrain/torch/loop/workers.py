"""The workers of a `DataLoader` must outlive a signal to all processes: their rank has a step to finish and to save."""

import multiprocessing
import os
import signal
import threading
from functools import cache

from torch.utils.data._utils import signal_handling


@cache
def shield_forked_workers() -> None:
    """Shield the workers that any loader forks from now on."""
    set_handlers = signal_handling._set_worker_signal_handlers

    def set_and_shield() -> None:
        set_handlers()
        shield_worker()

    signal_handling._set_worker_signal_handlers = set_and_shield


def shield_worker(number: int = 0) -> None:
    """Let this worker take signals only from its parent. It still ends soon after that has."""
    for ignored in (signal.SIGINT, signal.SIGUSR1):
        signal.signal(ignored, signal.SIG_IGN)
    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
        threading.Thread(target=_await_parent, daemon=True).start()


def _await_parent() -> None:
    parent = multiprocessing.parent_process()
    while parent is not None and signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent.pid:
        pass
    os._exit(0)
