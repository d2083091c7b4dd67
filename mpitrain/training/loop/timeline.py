"""timeline.json: what each rank did when, in as many whole steps as fit, and how all steps divide their time.

Steps are chosen after each epoch, from all parts of it, the same on all ranks. An epoch may take its share of the
file's size; where that is too little for anything, several epochs share it. Writing takes a small part of the time of
the steps.
"""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import combined, gathered_bytes, rows
from mpitrain.engines.perfetto import Counter, TraceFile, as_text, event_of, events_of
from mpitrain.errors import UsageError
from mpitrain.training.store.folder_lock import check_attempt
from mpitrain.training.trainer.base import StepDone
from mpitrain.world import Activity, Event, World

MOST_BYTES = 48_000_000
AN_EVENT = 160
"""Bytes of an event, about."""

COSTS, AT_MOST = 20e-6, 0.005
"""Seconds that a rank needs to write an event, at most, and which part of the steps' time that may take. A model's time
costs nothing."""

GOLDEN = (math.sqrt(5) - 1) / 2

KEPT = 256
"""Steps of an epoch at most."""

WINDOWS = 10
"""Parts of an epoch, of which the file has all ranks' shares."""

A_STEP, MEMORY = "ms a step", "memory"
"""The counters in the file."""

OF_WHICH_DATA = "of which data"
"""Among the parts of a step in the first counter: the part of computing in which a rank waited for its data."""

Heard = tuple[Event, tuple[int, ...]]
"""A collective, and its ranks if they are not all."""


class Timeline:
    """`worlds`: all whose collectives are to be seen, the one of all ranks first; `path`: where rank 0 writes, behind
    what an earlier part of the run has written; `epochs`: how many are still to come. Collective."""

    def __init__(self, worlds: Sequence[World], path: Path | None, epochs: int):
        self.world, self.file = worlds[0], None
        if path is not None:
            with self._giving_up():
                self.file = TraceFile(path, self.world.size)
        before = (self.file.seconds, self.file.nbytes) if self.file else (0.0, 0)
        seconds, nbytes, minus_earliest = combined(self.world, [*before, -float(self.world.now())], "max")
        self.zero: float = -minus_earliest - seconds
        self._share = (MOST_BYTES - nbytes) / epochs / self.world.size / AN_EVENT  # events of a rank, of an epoch
        self._room = 0.0
        self._times: list[np.ndarray] = []  # (1 + parts, steps): when they began, and where their time went
        self._events: list[Heard] = []
        self._kept: list[tuple[StepDone, list[Heard]]] = []
        self._share_kept = 1.0
        self._unobserved = []
        for world in worlds:
            members = () if world is self.world else tuple(rows(world, np.array([self.world.rank]))[:, 0].tolist())
            self._unobserved.append(world.observe(partial(self._heard, members)))

    @contextmanager
    def _giving_up(self) -> Iterator[None]:
        """A full disk is nothing that a training should end for."""
        try:
            yield
        except OSError as error:
            self.file = None
            logger.warning("mpitrain: no timeline any more: %s", error.strerror)

    def _heard(self, members: tuple[int, ...], event: Event) -> None:
        self._events.append((event, members))

    def add(self, done: StepDone) -> None:
        events, self._events = self._events, []
        if place(done.step) >= self._share_kept:
            return
        self._kept.append((done, events))
        if len(self._kept) > KEPT:
            self._share_kept /= 2
            self._kept = [kept for kept in self._kept if place(kept[0].step) < self._share_kept]

    @property
    def a_step(self) -> float:
        """Events that this rank has to show of a step."""
        return sum(len(events) + 4 + len(done.waits) for done, events in self._kept) / max(1, len(self._kept))

    def write(self, steps: Sequence[StepDone], parts: Mapping[str, np.ndarray], a_step: float, seconds: float) -> None:
        """Where the time of all `steps` went, and what was done in some of them. `a_step` is the most that a rank has
        to show, and `seconds` what the steps took. Collective."""
        kept, self._kept, self._share_kept, self._events = self._kept, [], 1.0, []
        self._times.append(np.vstack([[step.begun for step in steps], *parts.values()]))
        self._room += self._share
        windows = int(min(WINDOWS, self._room // 2))
        if windows < 1:  # the room is negative if the last events were longer than expected
            return
        times, self._times = np.hstack(self._times), []
        by_size = int((self._room - windows - 1) / max(1.0, a_step))  # so many steps fit
        by_time = max(1, int(AT_MOST * seconds / COSTS / max(1.0, a_step))) if self._measured else by_size
        chosen = sorted(kept, key=lambda one: place(one[0].step))[: min(by_size, by_time)]
        activities = [a for done, events in chosen for a in self._activities(done, events)]
        own = as_text([*events_of(activities), *map(event_of, self._counters(list(parts), times, windows))])
        written = gathered_bytes(self.world, own)
        self._room -= combined(self.world, len(own), "max") / AN_EVENT
        if self.file is not None:
            with self._giving_up(), suppress(UsageError):  # while the disk is absent
                check_attempt()
                self.file.add(b"".join(written))

    def _activities(self, done: StepDone, events: Sequence[Heard]) -> Iterator[Activity]:
        """Of one step: it computes unless it waits."""
        rank, begun, ended = self.world.rank, done.begun - self.zero, done.ended - self.zero
        yield Activity("step", rank, begun, ended, what=f"step {done.step}")
        waits = [*done.waits, (done.exchanged.arrived, done.exchanged.ended)]
        for event, members in events:
            if event.ended is None or event.ended <= done.begun:
                continue
            operation = event.operation
            what = f"{operation.collective} {operation.algorithm}"
            times = event.begun - self.zero, event.ended - self.zero
            yield Activity("collective", rank, *times, nbytes=operation.nbytes, what=what, ranks=members)
            if event.awaited is not None:
                waits.append((event.awaited, event.ended))
        at = begun
        for start, stop in joined(waits):
            if stop - self.zero > at:
                if start - self.zero > at:
                    yield Activity("compute", rank, at, start - self.zero)
                yield Activity("wait", rank, max(at, start - self.zero), at := min(ended, stop - self.zero))
        if ended > at:
            yield Activity("compute", rank, at, ended)
        for start, stop in done.data_waits:
            if stop - start > (ended - begun) / 100:
                yield Activity("data", rank, start - self.zero, stop - self.zero)

    @property
    def _measured(self) -> bool:
        """Time is real, and this rank a process."""
        return self.world.engine != "virtual"

    def _counters(self, parts: Sequence[str], times: np.ndarray, windows: int) -> Iterator[Counter]:
        """What a step took in each of some windows, in milliseconds, and this process's memory now."""
        rank, edges = self.world.rank, np.linspace(0, times.shape[1], min(windows, times.shape[1]) + 1).astype(int)
        for first, stop in pairwise(edges.tolist()):
            means = (float(f"{1e3 * mean:.5g}") for mean in times[1:, first:stop].mean(axis=1).tolist())
            told = dict(zip(parts, means, strict=True)) | {"steps": stop - first}
            yield Counter(A_STEP, rank, float(times[0, first]) - self.zero, told)
        if self._measured:
            yield Counter(MEMORY, rank, self.world.now() - self.zero, {"MiB": resident() >> 20})

    def close(self) -> None:
        for end in self._unobserved:
            end()
        if self.file is not None:
            self.file.close()


def place(step: int) -> float:
    """From 0 to 1. Steps below any bound lie in all parts of an epoch, and keep no step with a strategy's rounds."""
    return step * GOLDEN % 1


def joined(spans: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the spans in ascending order, with those that overlap as one."""
    found: list[tuple[float, float]] = []
    for start, stop in sorted(spans):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(found[-1][1], stop)
        else:
            found.append((start, stop))
    return found


def resident() -> int:
    """Bytes of memory that this process has in use."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
