"""The thread that moves started calls on while the program computes. It runs compiled code only, and needs no GIL.

A channel belongs either to Python or to the driver. Python hands it over with the calls of its queue, and takes it back
to add one, to wait, or to do a row that the driver has stopped at. The driver sleeps whenever nothing can move. On
one node, the last rank that enters a call wakes the drivers of the others.
"""

import ctypes
import threading
import time
from array import array
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any

from mpitrain.base import native
from mpitrain.engines.buffers import address
from mpitrain.engines.executor.channel import NO_OFFER, Channel, Run, State
from mpitrain.engines.progress import RANK_GPU

PAUSE = 200_000
"""Nanoseconds between two looks. A link of 10 Gb/s brings 250 kB in that time, which its socket holds."""

_NEW, _DRIVE, _HAND_OVER, _TAKE_BACK, _AWAIT_NEWS, _WAKE_NODE, _END = range(7)


class Driven(ctypes.Structure):
    """A channel that the driver has: `Driven` in wire.h. It has `count` calls from number `first` on.

    So many of them have `ended`. The driver has `stopped` if the next one needs Python.
    """

    _fields_ = tuple(
        (name, ctypes.c_int64) for name in ("channel", "calls", "first", "count", "ended", "stopped", "next")
    )


class Driver:
    """The driver of one process. Its thread starts with the first channel that it gets, and anew on another GPU."""

    def __init__(self) -> None:
        self._state = bytearray()
        self._thread: threading.Thread | None = None
        self._select_gpu: Callable[[], object] | None = None
        self._functions = [native.bound("driver", self._state, verb) for verb in range(_END + 1)]
        self._tell(_NEW, 0)
        self._held: dict[int, Any] = {}  # all that compiled code reads of each channel

    def hand_over(self, state: State, runs: Sequence[Run]) -> Driven:
        """Let the thread run these calls of a channel, the first of which is its current one."""
        if self._select_gpu is not RANK_GPU.select:
            self.end()
            self._select_gpu = RANK_GPU.select
            self._thread = threading.Thread(target=self._run, name="mpitrain driver", daemon=True)
            self._thread.start()
        calls = array("q", [word for run in runs for word in _call_of(run)])
        driven = Driven(ctypes.addressof(state), calls.buffer_info()[0], state.call, len(runs))
        self._held[ctypes.addressof(driven)] = driven, state, calls, tuple(runs)
        self._tell(_HAND_OVER, ctypes.addressof(driven))
        return driven

    def take_back(self, driven: Driven) -> None:
        """Return once the thread no longer touches a channel."""
        self._tell(_TAKE_BACK, ctypes.addressof(driven))
        self._held.pop(ctypes.addressof(driven), None)

    def wake_node(self, state: State) -> None:
        """Wake the drivers of all ranks of a channel in shared memory."""
        self._tell(_WAKE_NODE, ctypes.addressof(state))

    def await_news(self) -> None:
        """Sleep until a call has ended or needs Python, but for one `PAUSE` at most."""
        if self._thread is None:
            time.sleep(PAUSE * 1e-9)
        else:
            self._tell(_AWAIT_NEWS, PAUSE)

    def end(self) -> None:
        """Return once the thread has ended: no thread may be in MPI when that ends."""
        if self._thread is not None:
            self._tell(_END, 0)
            self._thread.join()

    def _run(self) -> None:
        RANK_GPU.select()
        self._tell(_DRIVE, PAUSE)

    def _tell(self, verb: int, value: int) -> None:
        if (function := self._functions[verb]) is not None:
            function(value)


def _call_of(run: Run) -> tuple[int, ...]:
    """Return the words of a `Call` in executor.h."""
    texts = map(_address_of, (run.table.packed, run.announcement, run.site))
    arrays = (0 if each is None else address(each) for each in (run.input, run.output))
    return *texts, len(run.site), *arrays, _address_of(run.addresses)


def _address_of(text: bytes) -> int:
    return ctypes.c_void_p.from_buffer(ctypes.c_char_p(text)).value or 0


class DrivenChannel(Channel):
    """A channel that the driver may have. Whoever uses its state takes it back first."""

    _driver: Driver
    _driven: Driven | None = None

    def hand_over(self, driver: Driver) -> None:
        """Let the driver move the queue on, if compiled code can."""
        with self._lock:
            if not self.queue or self._compiled is None or self._driven is not None or not self._may_be_driven():
                return
            runs = [run for run in self.queue if not 0 < run.number < self.state.call]  # it has done the others
            runs = list(takewhile(lambda run: run.offer is NO_OFFER, runs))
            for number, run in enumerate(runs, self.state.call):
                self._give_number(run, number)
            if runs:
                self._driver, self._driven = driver, driver.hand_over(self.state, runs)

    def is_driven(self, run: Run) -> bool:
        """Return True if the driver has this run and all others, and Python need do nothing for it now."""
        with self._lock:
            if self._driven is None or self._driven.stopped or self._has_ended(run) or not self.queue[-1].number:
                return False
            return not self._must_stop()

    def _claim(self, run: Run) -> None:
        if self._driven is None or run.done:
            return
        # The driver keeps later calls: a thread that took them back might never get the GIL to hand them over.
        if run is self.queue[-1] or not self.queue[-1].number or not self._has_ended(run):
            self._take_back()

    def give_up(self, run: Run) -> None:
        with self._lock:
            self._take_back()
            super().give_up(run)

    def leave(self, failed: bool = False) -> bool:
        with self._lock:
            self._take_back()
        return super().leave(failed)

    def _has_ended(self, run: Run) -> bool:
        """Return True if the driver has ended this run."""
        if self._driven is None or not (run.done or 0 < run.number < self._driven.first + self._driven.ended):
            return False
        self.fence()
        return True

    def _take_back(self) -> None:
        if self._driven is not None:
            self._driver.take_back(self._driven)
            self._driven = None
            state = self.state
            for run in self.queue:
                if run.number >= state.call + bool(state.entered or state.row):
                    run.number = 0

    def _give_number(self, run: Run, number: int) -> None:
        """Make a run the call of this number."""
        run.number = number

    def _may_be_driven(self) -> bool:
        return True

    def _must_stop(self) -> bool:
        """Return True if the current call waits in vain, which only Python can find out."""
        raise NotImplementedError
