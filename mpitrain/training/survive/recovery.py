"""A run's part in `mpitrain run --survive`: when it takes snapshots, and its account of failures and of lost time.

Rank 0 watches the clock, and asks the others to meet, as it does for a checkpoint. They meet once to begin a snapshot,
and again when its copies have arrived. Meanwhile they take steps.
"""

import json
import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.errors import Diverged
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.lifeline import tell
from mpitrain.launch.survive.hub import EVENTS, read_note, write_note
from mpitrain.training.store.checkpoint import Manifests
from mpitrain.training.store.folder_lock import tell_of_folder
from mpitrain.training.store.saveable import Saveable
from mpitrain.training.survive.disk_outage import DiskOutage
from mpitrain.training.survive.snapshots import SnapshotWriter, name_of

SHARE = 0.02
"""The share of the time that snapshots may take, with the comparisons of the hardware before them."""

SHORTEST = 2.0
"""Seconds between two snapshots, however little they cost."""

BYTES_A_SECOND, LONGEST_GUESS = 1e8, 120.0
"""Until a snapshot has been measured: the speed that is assumed for it, and the most seconds before it."""

ACCOUNT, LOGGED = "account", "logged"
"""The hub's notes: a run's `TimeAccount`; and the number of the job's events that the metrics of any run have."""


@dataclass
class TimeAccount:
    """The time of a run in one job, in seconds. It is *useful* unless it was lost, or a cost of --survive.

    Attributes:
        began: When the first step began, or a failure before it, as `time.time` has it.
        events: The number of the job's events that the metrics have, or those of an earlier run.
        useful: The useful time up to each of the latest states that were kept, by step.
        saved: The same for the last checkpoint.
        spent: The time that was not useful, up to the newest of these states.
    """

    began: float
    events: int
    useful: dict[str, float] = field(default_factory=dict)
    saved: float = 0.0
    spent: float = 0.0


class Recovery:
    """The snapshots of a `run` in one `attempt`. Collective to make; only rank 0 keeps the account.

    The run has loaded its state. The `manifests` describe its states.
    """

    def __init__(self, run: Saveable, attempt: Attempt, manifests: Manifests):
        self._run = run
        self._attempt = attempt
        self.world, self._first, self._name = run.world, run.step, name_of(run.files)
        self._writer = SnapshotWriter(run.world, attempt, run.files, manifests)
        self.takes_snapshots = True
        self.outage = DiskOutage(run.world, run.files)
        if run.world.rank == 0:
            run.files.begin_backlog()
        self._costs, self._cost, self._has_warned = deque[float](maxlen=3), 0.0, False
        self._step, self._has_asked = -1, False  # the step of the latest snapshot
        stored = self._note(ACCOUNT, self._name)
        self._is_first = stored is None
        self._account = TimeAccount(**stored) if stored else TimeAccount(math.inf, self._note(LOGGED) or 0)
        self._useful = self._account.useful.get(str(run.step), 0.0)  # up to `_since`
        self._since = self._began = self._due = self.world.now()
        self._interval, self._connecting = SHORTEST, 0.0  # to connect is a cost only if it has to be done again
        self._marks: dict[tuple[bool, int], tuple[float, float]] = {}  # useful and spent time, of unfinished states

    def start(self) -> None:
        """Begin the account of this attempt's steps, and plan its first snapshot."""
        account = self._account
        self._interval = min(max(SHORTEST, self._run.state_bytes() / BYTES_A_SECOND / SHARE), LONGEST_GUESS)
        self._since = self.world.now()
        self._due = self._since + (self._interval if self._is_first else SHORTEST)  # after a failure, copies are gone
        failed = [at for _, at, _ in (self._note(EVENTS) or [])[account.events :]]  # before the first step
        account.began = min([account.began, time.time(), *failed])
        lost = max(0.0, time.time() - account.began - self._useful - account.spent)
        account.spent += lost
        account.useful[str(self._first)] = self._useful
        self._log_events(lost)
        if self.world.rank == 0:
            tell_of_folder("trains", self._run.files.path)

    @property
    def seconds_unsaved(self) -> float:
        """The useful time of earlier attempts since the last checkpoint."""
        return max(0.0, self._useful - self._account.saved)

    def asks_to_meet(self) -> bool:
        """Return True, once until the ranks have met, if a snapshot is to begin or may be complete."""
        if self.world.rank != 0 or self._has_asked or not self.takes_snapshots:
            return False
        self._has_asked = not self._writer.is_waiting if self._writer.is_taking else self.world.now() >= self._due
        return self._has_asked

    def meet(self, may_begin: bool, at_once: bool) -> None:
        """Finish the snapshot if its copies are there; or begin one if that is due and it `may_begin`. Collective.

        `at_once`: wait for the copies, since it costs the ranks more to meet again.
        """
        self._has_asked, writer = False, self._writer
        with self.not_useful():
            own = [self.world.rank == 0 and self.world.now() >= self._due, writer.is_waiting]
            is_due, is_waiting = self.world.allreduce(np.array(own, int), "max").tolist()
            finishes = writer.is_taking and not is_waiting
            if not writer.is_taking and is_due and may_begin and self.takes_snapshots:
                self._begin()
                finishes = at_once
            if finishes:
                self._finish()

    def take_now(self) -> None:
        """Complete a snapshot of the present step, unless one was begun there. Collective."""
        if self._writer.is_taking:
            self._finish()
        if self._step != self._run.step and self.takes_snapshots:
            self._begin()
            self._finish()

    def _begin(self) -> None:
        self._step, self._began = self._run.step, self.world.now()
        self.mark(self._step, is_checkpoint=False)
        self._writer.connect()
        connected = self.world.now()
        self._writer.begin(*self._run.confirmed_state())
        self._cost, self._connecting = self.world.now() - connected, connected - self._began

    def _finish(self) -> None:
        began = self.world.now()
        beside, fault = self._writer.finish()
        self._costs.append(self._cost + self.world.now() - began + beside + self._connecting * bool(fault))
        self._interval = max(SHORTEST, median(self._costs) / SHARE)
        self._due = self._began + self._interval
        if self.world.rank == 0 and not fault:
            self.note_kept(self._step, is_checkpoint=False)
        elif self.world.rank == 0 and not self._has_warned:
            self._has_warned = True
            logger.warning("a snapshot has failed, so a failure may cost more steps: %s", fault)

    @contextmanager
    def not_useful(self) -> Iterator[None]:
        """Count the time of a block as a cost of --survive. Such blocks may be nested."""
        since, began = self._since, self.world.now()
        yield
        self._since = since + self.world.now() - began

    def mark(self, step: int, is_checkpoint: bool = True) -> None:
        """Take note of the time at which a snapshot or a checkpoint of a `step` begins."""
        useful = self._useful + self.world.now() - self._since
        if self.world.rank == 0:
            self._marks[is_checkpoint, step] = useful, time.time() - self._account.began - useful

    def note_kept(self, step: int, is_checkpoint: bool = True) -> None:
        """Take note, on rank 0, that the state after a `step` is complete. Tell `run`, which may end the attempt."""
        account = self._account
        useful, account.spent = self._marks[is_checkpoint, step]
        self._marks = {key: one for key, one in self._marks.items() if key[0] != is_checkpoint or key[1] >= step}
        account.useful = dict([*account.useful.items()][-7:]) | {str(step): useful}
        if is_checkpoint:  # which serves as well as a snapshot
            self.outage.note_success(step)
            account.saved = useful
            self._due = max(self._due, self._since + useful - self._useful + self._interval)
        with self.not_useful():
            self._log_events()
        if step > self._first:
            word = "snapshot" if self._run.has_steps_left else "progress"
            tell(f"{word} {json.dumps([self._name, step])}")

    def summary(self) -> dict[str, Any]:
        """Return the failures that the run has had, and the share of this job's time that was useful; on rank 0."""
        self._log_events()
        useful = self._useful + self.world.now() - self._since
        failures = [line["event"] for line in self._run.files.events() if line["kind"] == "failure"]
        share = min(1.0, useful / max(time.time() - self._account.began, 1e-9))
        return {"failures": failures, "useful_share": share, "snapshot_seconds": median(self._costs or [0.0]) or None}

    def forget(self) -> None:
        """Close the account of a run that has ended, on rank 0. A program may train in its folder again."""
        with suppress(OSError):
            write_note(self._attempt, ACCOUNT, None, self._name)

    def note_divergence(self, error: Diverged) -> None:
        """Withdraw the snapshot of a run that has diverged: seconds before that, its weights were already spoiled."""
        if self.world.rank == 0 or not error.agreed:
            self._writer.withdraw()

    def close(self, is_saved: bool) -> None:
        """Hang up on the keepers. If the run's last step `is_saved`, they drop its snapshots."""
        self._writer.close(is_needed=not is_saved)

    def _note(self, name: str, run: str = "") -> Any:
        """Return a note of the hub on rank 0; None on the others, or if the hub cannot be reached."""
        with suppress(OSError):
            return read_note(self._attempt, name, run) if self.world.rank == 0 else None
        return None

    def _log_events(self, lost_seconds: float | None = None) -> None:
        """Write the job's new events into the metrics, and leave the account at the hub; on rank 0.

        The last of them gets the `lost_seconds`, which may be those of several.
        """
        if self.world.rank != 0:
            return
        run, account = self._run, self._account
        if new := (self._note(EVENTS) or [])[account.events :]:
            is_start = lost_seconds is not None
            written = {line["time"] for line in run.files.events()} if is_start else ()  # by an attempt that failed
            last = max((place for place, event in enumerate(new) if event[0] == "failure"), default=len(new) - 1)
            for place, (kind, at, text) in enumerate(new):
                line = {"kind": kind, "step": run.step, "epoch": max(1, run.epoch), "time": at, "event": text}
                if at not in written:
                    run.files.log(line | {"lost_seconds": lost_seconds if place == last else None})
            account.events += len(new)
        with suppress(OSError):
            if new:
                write_note(self._attempt, LOGGED, account.events)
            write_note(self._attempt, ACCOUNT, asdict(account), self._name)
