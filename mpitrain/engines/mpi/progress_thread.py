"""A thread that moves this process's works on while the program computes, or is blocked inside the MPI library.

It sleeps while nothing needs it, and else looks again and again, with pauses: meanwhile the operating system goes on
sending what lies in its buffers, and the core computes. NumPy and BLAS let go of Python's lock while they work, so
that the thread gets its turn; a program that computes in Python itself hands that lock over every
`sys.getswitchinterval()` seconds, 0.005 unless it says otherwise.
"""

import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress

from mpitrain.base.process.children import fork_safe, in_children
from mpitrain.engines.executor.driver import Driver
from mpitrain.engines.mpi.start import MANY_THREADS, MPI, before_finalize
from mpitrain.engines.progress import RANK_GPU, Works

PAUSE = 0.0002
"""Seconds between two looks. A link of 10 Gb/s brings 250 kB in that time, which its socket holds."""


class ThreadMover:
    """The `Mover` of real ranks. Its thread starts when it is first woken."""

    def __init__(self, works: Works, driver: Driver):
        self._works, self._driver = works, driver
        self._thread: threading.Thread | None = None
        self._asleep = self._over = False
        self._woken = threading.Lock()  # the thread takes it to sleep, and who wakes the thread releases it
        self._woken.acquire()

    def wake(self) -> None:
        with self._works.lock:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="mpitrain progress", daemon=True)
                self._thread.start()
            elif self._asleep:
                self._asleep = False
                self._woken.release()

    def end(self) -> None:
        """Return once the thread has ended: no thread may be in MPI when that ends."""
        self._over = True
        if self._thread is not None:
            self.wake()
            self._thread.join()

    def _run(self) -> None:
        while not self._over:
            self._driver.await_news()
            RANK_GPU.select()
            with self._works.lock:
                self._works.move_on()
                self._asleep = sleep = not self._works.need_mover() and not self._over
            if sleep:
                self._woken.acquire()


class Attendant:
    """A thread that does some duties again and again, for as long as there are any: those of open windows."""

    def __init__(self) -> None:
        self._duties: dict[object, Callable[[], None]] = {}
        self._lock = fork_safe(threading.Lock())  # held during the duties
        self._thread: threading.Thread | None = None
        in_children(self, lambda attendant: attendant._duties.clear())

    def add(self, owner: object, duty: Callable[[], None]) -> None:
        with self._lock:
            self._duties[owner] = duty
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="mpitrain windows", daemon=True)
                self._thread.start()

    def remove(self, owner: object) -> None:
        """Return once the owner's duty, if it has one, will never run again."""
        with self._lock:
            self._duties.pop(owner, None)

    def end(self) -> None:
        """Return once no duty will run again: no thread may be in MPI when that ends."""
        with self._lock:
            self._duties.clear()

    def _run(self) -> None:
        while True:
            time.sleep(PAUSE)
            RANK_GPU.select()
            with self._lock:
                try:
                    for duty in dict.fromkeys(self._duties.values()):
                        duty()
                except Exception:  # without this thread, other ranks would wait for ever
                    traceback.print_exc()
                    MPI.COMM_WORLD.Abort(1)
                if not self._duties:
                    self._thread = None
                    return


class ProcessWorks(Works):
    """What this process has under way; on virtual ranks, which share a process, each has its own."""

    def __init__(self) -> None:
        super().__init__()
        self.in_polls: Callable[[], None] | None = None  # what another thread would do, if MPI allowed it
        self._job = MPI.Intracomm(MPI.COMM_WORLD)
        self._never_sent = self._job.Get_rank(), self._job.Get_attr(MPI.TAG_UB) or 32767

    def polled(self) -> None:
        """Let MPI move its messages on: others may wait for one of the program's own.

        A probe does so only if it finds nothing; and under MPICH 4 and later, not in a communicator of one rank.
        """
        with suppress(MPI.Exception):  # a program that uses ULFM has revoked the communicator
            self._job.Iprobe(*self._never_sent)
        if self.in_polls is not None:
            self.in_polls()


WORKS = ProcessWorks()

ATTENDANT = Attendant()
before_finalize(ATTENDANT.end)

DRIVER = Driver() if MANY_THREADS else None
"""Moves started calls on. The mover then only has to notice that they have ended."""

if DRIVER is not None:
    before_finalize(DRIVER.end)
    WORKS.mover = mover = ThreadMover(WORKS, DRIVER)
    before_finalize(mover.end)
