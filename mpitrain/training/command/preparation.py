"""All ranks of a world as the team that prepares data, with a progress bar.

Each rank works through its share of the tasks in threads. Meanwhile the ranks meet several times a second, to add up
what is done. So a task may take hours, and no rank seems to stall.
"""

import json
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.data.catalogue import explained
from mpitrain.data.loading.team import Team
from mpitrain.data.samples.protocols import DescribedSamples
from mpitrain.engines.agreement import agreed, decode_error, encode_error, gathered_values, text_of
from mpitrain.engines.cores import blas_threads
from mpitrain.errors import UsageError
from mpitrain.training.bar import Bar
from mpitrain.training.loop.signals import END_TOGETHER, Signals
from mpitrain.world import World

MEETING = 0.1  # seconds between two
MOST_THREADS = 8


class RankTasks:
    """The tasks of one rank, which its threads work through in order. No task after the `last` is begun."""

    def __init__(self, function: Callable[[Any], Any], tasks: Sequence[Any], places: range, source: Path, threads: int):
        self.function, self.tasks, self.source = function, tasks, source
        self.results: dict[int, Any] = {}
        self.faults: dict[int, BaseException] = {}
        self.last = len(tasks)
        self._places = iter(places)
        count = min(len(places), threads)
        self._threads = [threading.Thread(target=self._work, name="prepare", daemon=True) for _ in range(count)]
        for thread in self._threads:
            try:
                thread.start()
            except RuntimeError:
                self.last = -1
                raise UsageError(f"{source}: cannot start a thread to read it; raise ulimit -v, or ulimit -u") from None

    def wait(self, seconds: float) -> bool:
        """Wait for the threads, at most so long. Return True if they have ended."""
        end = time.monotonic() + seconds
        for thread in self._threads:
            thread.join(max(0, end - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    def _work(self) -> None:
        for place in self._places:
            if place > self.last:
                return
            try:
                self.results[place] = self.function(self.tasks[place])
            except BaseException as fault:  # the rank's main thread raises it
                self.faults[place] = (
                    explained(self.source, fault) if isinstance(fault, OSError | MemoryError) else fault
                )
                self.last = min(self.last, place)


class Ranks(Team):
    """The ranks of a world as a team. `source` is named in errors of the system; `progress` is as --progress.

    If `signals` ask the run to end, long work is interrupted: there is nothing to save yet.
    """

    def __init__(self, world: World, source: Path, progress: str, signals: Signals | None = None):
        self.world, self.size, self.source, self.signals = world, world.size, source, signals
        self.threads = min(MOST_THREADS, blas_threads())  # the rank's share of the cores
        self.progress = progress if world.rank == 0 else "none"

    def map(self, title: str, function: Callable[[Any], Any], tasks: Sequence[Any]) -> list[Any]:
        share = RankTasks(function, tasks, range(self.world.rank, len(tasks), self.size), self.source, self.threads)
        bar = Bar(title, len(tasks), self.progress)
        try:
            while not self._meet(share, bar):
                pass
        except BaseException:
            share.last = -1
            raise
        finally:
            bar.close()
        share.last = min([share.last, *share.faults])
        if share.last < len(tasks):
            fault = encode_error(share.faults[share.last]) if share.last in share.faults else ""
            raise decode_error(text_of(self.world, fault, share.last % self.size))
        own = [result for _, result in sorted(share.results.items())]
        every = gathered_values(self.world, own) if len(tasks) > 1 else [own] * (self.world.rank == 0)
        results = [every[place % self.size][place // self.size] for place in range(len(tasks))] if every else []
        return list(json.loads(text_of(self.world, json.dumps(results))))

    def _meet(self, share: RankTasks, bar: Bar) -> bool:
        """Wait a while, and learn how far all ranks are. Return True if all have ended."""
        ended = share.wait(MEETING)
        for fault in list(share.faults.values()):
            if not isinstance(fault, UsageError):
                raise fault
        agreed(self.world, lambda: None)  # a rank whose reader has failed outside of a task says so here
        stop = self.signals is not None and self.signals.is_overdue(END_TOGETHER)
        own = [not ended, -min([len(share.tasks), *share.faults]), stop]
        busy, minus_last, stop = self.world.allreduce(np.array(own, np.int64), "max").tolist()
        if self.signals is not None and stop:
            self.signals.end_together(f"interrupted while {self.source} was prepared")
        share.last = min(share.last, -minus_last)
        bar.show(int(self.world.allreduce(np.array([len(share.results)]))[0]))
        return not busy


def read_together(
    world: World,
    source: Path | None,
    progress: str,
    read: Callable[[Team], DescribedSamples],
    signals: Signals | None = None,
) -> DescribedSamples:
    """Return `read(team)` for the team of a world. A `UsageError` of any rank is raised on all. Collective.

    `source` is the file or folder; None for embedded data. Those need no team, and virtual ranks share one process.
    Nor do the trials of a sweep, whose data are prepared by then: so a process reads them once for all its trials.
    """
    in_a_sweep = signals is not None and signals.are_deferred
    if source is None or getattr(world, "engine", "") == "virtual" or in_a_sweep:
        return agreed(world, lambda: read(Team()))
    try:
        samples = read(Ranks(world, source, progress, signals))
    except UsageError as error:
        if error.agreed:
            raise
        fault = error

        def fail() -> DescribedSamples:
            raise fault

        return agreed(world, fail)
    return agreed(world, lambda: samples)
