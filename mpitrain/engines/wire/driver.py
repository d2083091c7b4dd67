"""The thread that moves started calls on while the program computes. It runs compiled code only, and needs no GIL.

A channel belongs either to Python or to the driver. Python hands it over with the calls of its queue, and takes it back
to add one, to wait, or to do a row that the driver has stopped at. The driver sleeps whenever nothing can move.
"""

import ctypes
import threading
from array import array
from collections.abc import Callable, Sequence
from typing import Any

from mpitrain.base import native
from mpitrain.engines.buffers import address
from mpitrain.engines.executor.channel import Run
from mpitrain.engines.progress import RANK_GPU
from mpitrain.engines.wire.protocol import WireState

PAUSE = 200_000
"""Nanoseconds between two looks. A link of 10 Gb/s brings 250 kB in that time, which its socket holds."""

_NEW, _DRIVE, _HAND_OVER, _TAKE_BACK, _END = range(5)


class Driver:
    """The driver of one process. Its thread starts with the first channel that it gets, and anew on another GPU."""

    def __init__(self) -> None:
        self._state = bytearray()
        self._thread: threading.Thread | None = None
        self._select_gpu: Callable[[], object] | None = None
        self._functions: list[Callable[[int], None] | None] = []
        self._held: dict[int, Any] = {}  # all that compiled code reads of each channel

    def hand_over(self, state: WireState, runs: Sequence[Run]) -> None:
        """Let the thread run these calls of a channel, the first of which is its current one."""
        if not self._functions:
            self._functions = [native.bound("driver", self._state, verb) for verb in range(_END + 1)]
            self._tell(_NEW, 0)
        if self._select_gpu is not RANK_GPU.select:
            self.end()
            self._select_gpu = RANK_GPU.select
            self._thread = threading.Thread(target=self._run, name="mpitrain driver", daemon=True)
            self._thread.start()
        calls = array("q", [word for run in runs for word in _call_of(run)])
        state.calls, state.first, state.count = calls.buffer_info()[0], state.call, len(runs)
        self._held[ctypes.addressof(state)] = state, calls, tuple(runs)
        self._tell(_HAND_OVER, ctypes.addressof(state))

    def take_back(self, state: WireState) -> None:
        """Return once the thread no longer touches a channel."""
        self._tell(_TAKE_BACK, ctypes.addressof(state))
        state.count = 0
        self._held.pop(ctypes.addressof(state), None)

    def end(self) -> None:
        """Return once the thread has ended: no thread may be in MPI when that ends."""
        if self._thread is not None:
            self._tell(_END, 0)
            self._thread.join()

    def _run(self) -> None:
        RANK_GPU.select()
        self._tell(_DRIVE, PAUSE)

    def _tell(self, verb: int, value: int) -> None:
        function = self._functions[verb]
        assert function is not None
        function(value)


def _call_of(run: Run) -> tuple[int, ...]:
    """Return the words of a `Call` in executor.h."""
    texts = (ctypes.cast(text, ctypes.c_void_p).value or 0 for text in (run.table.packed, run.announcement, run.site))  # type: ignore[arg-type]
    return *texts, len(run.site), *(0 if each is None else address(each) for each in (run.input, run.output)), 0
