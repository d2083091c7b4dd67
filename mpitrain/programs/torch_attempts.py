"""Attempts: pieces of a PyTorch program that may fail on some ranks, after which all go on together.

Each attempt ends with a meeting, to which every rank brings its outcome. A thread listens to the other ranks:

    one has failed          this rank's operations raise an error; other code is interrupted by a signal
    all wait, or have left  the same, after the seconds of stall-warn: it is a deadlock

After a meeting with a failure, the groups get new worlds (`torch/renewal.py`).
"""

import math
import os
import signal
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any, NamedTuple

from mpitrain.base.messages.rank_names import listed
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MPI, before_finalize
from mpitrain.engines.progress import RANK_GPU
from mpitrain.engines.watch import starting
from mpitrain.engines.watch.sites import INSIDE
from mpitrain.engines.watch.stacks import outwards
from mpitrain.engines.watch.tally import stamp
from mpitrain.engines.watch.whereabouts import place_of, waiting_of
from mpitrain.torch.engine import ENGINE, WORLD
from mpitrain.torch.renewal import ProcessGroupNames, Renewal, own_groups

LOOK = 0.005
"""Seconds between two looks for messages."""

GRACE = 1.0
"""Seconds in which a rank may end a failed attempt by itself, before a signal interrupts it."""

INTERRUPT = signal.SIGRTMIN + 2


class AttemptFailed(RuntimeError):
    """The attempt cannot succeed any more."""


class AttemptOutcome(NamedTuple):
    """What a rank brings to a meeting. `dragged`: it has failed only after another rank had."""

    content: Any
    failed: bool
    dragged: bool
    groups: ProcessGroupNames


class Joining(NamedTuple):
    """A rank is about to make a group of these ranks."""

    ranks: tuple[int, ...]


class Stall(NamedTuple):
    """A rank has waited in one call for long; `text` is None once it goes on."""

    text: str | None


def culprit(outcomes: Sequence[AttemptOutcome], suspects: Sequence[int] = ()) -> int | None:
    """Return the lowest rank that has failed by itself, else the lowest that has failed; None if none has.

    If there are `suspects`, it is one of them.
    """
    failed = suspects or [rank for rank, one in enumerate(outcomes) if one.failed]
    return min(failed, key=lambda rank: (outcomes[rank].dragged, rank), default=None)


class Attempts:
    """This rank's part in all attempts of the job. Collective to make; the first attempt begins."""

    def __init__(self) -> None:
        self._comm = MPI.Intracomm(MPI.COMM_WORLD).Dup()
        self._renewal = Renewal(self._join)
        self._limit = starting.asked[0].warn
        self._stderr = os.dup(2)  # pytest takes the other one
        self._news = threading.Condition()
        self._inboxes = [deque[AttemptOutcome | Joining]() for _ in range(WORLD.size)]
        self._sent: list[MPI.Request] = []
        self._stalls: dict[int, str | None] = {}
        self._thread = threading.get_ident()
        self._stamp: object = None
        self._moved = self._heard = time.monotonic()
        self._stopped = self._signalled = math.inf  # when this attempt was stopped, and its last signal
        self._meeting = self._dragged = self._interruptible = self._reporting = self._over = False
        signal.signal(INTERRUPT, self._interrupt)
        self._listener = threading.Thread(target=self._listen, name="mpitrain attempts", daemon=True)
        self._listener.start()
        before_finalize(self._end)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Mark code whose caller catches every exception."""
        before = self._thread, self._interruptible
        self._thread, self._interruptible = threading.get_ident(), True
        try:
            yield
        finally:
            self._thread, self._interruptible = before

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Mark code that ends by itself, but may be slow on a busy machine: its time does not end the job."""
        self._reporting = True
        try:
            yield
        finally:
            self._reporting = False

    def meet(self, contents: Sequence[Any], failed: bool) -> list[AttemptOutcome]:
        """End this attempt, and begin the next. Each rank gets one of `contents`; return the outcome of each."""
        with self._news:
            self._meeting, groups = True, own_groups()
            for rank, content in enumerate(contents):
                self._send(AttemptOutcome(content, failed or ENGINE.stopped is not None, self._dragged, groups), rank)
            self._news.wait_for(lambda: None not in self._outcomes())
            outcomes = [self._take_outcome(inbox) for inbox in self._inboxes]
        if any(one.failed for one in outcomes):
            ENGINE.stopped = "the test has failed"
            while ENGINE.under_way:
                time.sleep(LOOK)
            self._renewal.renew([one.groups for one in outcomes])
        with self._news:
            ENGINE.stopped = WORKS.stopped = None
            self._meeting = self._dragged = False
            self._stopped = self._signalled = math.inf
        return outcomes

    def _outcomes(self) -> list[AttemptOutcome | None]:
        """Return what each rank has brought to the next meeting; None if it has not come yet."""
        return [next((one for one in inbox if isinstance(one, AttemptOutcome)), None) for inbox in self._inboxes]

    @staticmethod
    def _take_outcome(inbox: deque[AttemptOutcome | Joining]) -> AttemptOutcome:
        while not isinstance(message := inbox.popleft(), AttemptOutcome):
            pass
        return message

    def _join(self, ranks: Sequence[int]) -> None:
        """Return once all these ranks make their group: inside MPI no wait can be interrupted.

        All of them look at the same messages, so either all go on or none.
        """
        joining, inboxes = Joining(tuple(ranks)), {rank: self._inboxes[rank] for rank in ranks}

        def absent() -> list[int]:
            return [rank for rank, inbox in inboxes.items() if inbox and inbox[0] != joining]

        with self._news:
            if ENGINE.stopped is None:
                for rank in ranks:
                    self._send(joining, rank)
                self._news.wait_for(lambda: all(inboxes.values()) or absent() or self._is_deadlock())
                if all(inboxes.values()) and not absent():
                    for inbox in inboxes.values():
                        inbox.popleft()
                    return
                self._look()
                self._stop(f"rank {(absent() or ranks)[0]} does not make this group")
            raise AttemptFailed(f"the group of ranks {list(ranks)}: {ENGINE.stopped}")

    def _send(self, message: object, rank: int) -> None:
        self._sent.append(self._comm.isend(message, rank))

    def _end(self) -> None:
        """End the listener: no thread may be in MPI when that ends."""
        self._over = True
        self._listener.join()
        MPI.Request.waitall(self._sent)

    # The listener.

    def _listen(self) -> None:
        status = MPI.Status()
        while not self._over:
            RANK_GPU.select()
            with self._news:
                while self._comm.Iprobe(status=status):  # no other thread receives here
                    message, self._heard = self._comm.recv(source=status.Get_source()), time.monotonic()
                    if isinstance(message, Stall):
                        self._stalls[status.Get_source()] = message.text
                    else:
                        self._inboxes[status.Get_source()].append(message)
                self._sent = [request for request in self._sent if not request.Test()]
                self._tell_stall()
                if not self._meeting:
                    self._look()
                    self._press()
                self._news.notify_all()
            time.sleep(LOOK)

    def _tell_stall(self) -> None:
        """Tell all ranks when this one has waited in one call for long, and when it goes on."""
        now, latest = time.monotonic(), stamp()
        if latest != self._stamp or self._meeting:
            self._stamp, self._moved = latest, now
        waiting = waiting_of(self._thread) if now - self._moved > self._limit else None
        text = None if waiting is None else f"waiting in {waiting.call}, called at {waiting.site}"
        if text != self._stalls.get(WORLD.rank):
            self._stalls[WORLD.rank], self._heard = text, now
            for rank in set(range(WORLD.size)) - {WORLD.rank}:
                self._send(Stall(text), rank)

    def _states(self) -> dict[int, str | None]:
        """Return why each rank does nothing; None if it may be at work."""
        return {
            rank: self._stalls.get(rank) if outcome is None else "has come to the end of the test"
            for rank, outcome in enumerate(self._outcomes())
        }

    def _is_deadlock(self) -> bool:
        return None not in self._states().values() and time.monotonic() - self._heard > max(GRACE, self._limit / 2)

    def _look(self) -> None:
        """Stop this rank's attempt if it cannot succeed any more."""
        failed = [rank for rank, outcome in enumerate(self._outcomes()) if outcome is not None and outcome.failed]
        if failed:
            self._stop(f"rank {failed[0]} has failed", dragged=True)
        elif WORKS.stopped is not None:  # the watch has found that ranks make different calls
            self._stop(str(WORKS.stopped))
            WORKS.stopped = None
        elif self._is_deadlock():
            states = {rank: str(state) for rank, state in self._states().items()}
            self._stop("\n".join(["deadlock: no rank can continue", *listed(states)]))

    def _stop(self, why: str, dragged: bool = False) -> None:
        if ENGINE.stopped is None:
            ENGINE.stopped, self._dragged = why, dragged
            self._stopped = self._signalled = time.monotonic()

    def _press(self) -> None:
        """Interrupt an attempt that goes on although it was stopped. End the job if that does not help."""
        now = time.monotonic()
        if self._reporting:
            self._stopped = max(self._stopped, now)
        if now - self._stopped > max(self._limit, 10 * GRACE):
            where = place_of(self._thread)
            text = f"mpitrain: the job ends: {ENGINE.stopped}, and rank {WORLD.rank} cannot be interrupted at {where}\n"
            os.write(self._stderr, text.encode())
            WORLD.abort(1)
        if now - self._signalled > GRACE and self._thread == threading.main_thread().ident:
            self._signalled = now
            signal.pthread_kill(self._thread, INTERRUPT)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        """Raise `AttemptFailed`, unless the rank is in the midst of our own code."""
        ours = frame is None or any(one.f_code.co_filename.startswith((*INSIDE, __file__)) for one in outwards(frame))
        if self._interruptible and ENGINE.stopped is not None and not ours:
            raise AttemptFailed(ENGINE.stopped)
