"""Many trainings in one job. The ranks form groups, and a group that is free takes the next trial.

    group 0   | trial 0      | trial 3         | trial 4  |
    group 1   | trial 1            | trial 5       | idle |
    group 2   | trial 2         | trial 6    |    idle    |

No rank hands out the trials. A group takes one by making a folder of its number, which only one can do. A counter in
a window of MPI would do the same, but on some networks its owner must stop computing to answer, and some libraries have
no windows between nodes. A file system that all ranks see is there anyway, for the runs.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.data.account import log_account
from mpitrain.data.catalogue import notes_of
from mpitrain.engines.agreement import agreed, from_rank_0, texts
from mpitrain.engines.cores import blas_threads, limit_blas_threads
from mpitrain.errors import Diverged, UsageError
from mpitrain.launch.machine_faults import report_machine_fault
from mpitrain.tools.sweeps.sources import Sources, SourceState
from mpitrain.training.command.config import Config
from mpitrain.training.command.pretrained import with_model
from mpitrain.training.command.reading import samples_for
from mpitrain.training.command.train import check_start, run_training
from mpitrain.training.loop.signals import Signals, is_requeued
from mpitrain.training.store.run_folder import cannot_write
from mpitrain.world import World

LOOK = 0.005
"""Seconds between two looks of a rank that waits for other groups."""

CLOSED = "closed"
"""The ticket that says that no further trial is to start."""


class Trial(NamedTuple):
    """One training of many. Its run starts or continues in `folder`; without one, in a new folder of --run-dir."""

    name: str
    config: Config
    folder: Path | None = None


Result = dict[str, Any] | Diverged | UsageError
"""The summary of a trial, or the error that has ended it."""


class TrialSignals(Signals):
    """Signals that are only noted from the first trial to the end of the last one, also between two trials.

    Else a rank that is between two trials would end the job while others still save theirs.
    """

    @contextmanager
    def seen_to(self) -> Iterator[None]:
        if self.are_deferred:
            self.stuck = False
            yield
        else:
            with super().seen_to():
                yield

    def _is_stuck(self) -> bool:
        return self.stuck and is_requeued()  # each group knows only its own part of the job's history

    def answer(self, text: str) -> None:
        """Say `text`, unless it is the answer of a single trial: the job answers once for all."""
        if not self.are_deferred:
            super().answer(text)


def check_group_size(ranks: int, ranks_per_trial: int) -> None:
    """Raise `UsageError` if a job of so many `ranks` cannot run a single trial."""
    if ranks < ranks_per_trial:
        raise UsageError(
            f"--ranks-per-trial {ranks_per_trial}: expected at most the {ranks} of this job; start more ranks with "
            f"mpitrain run -n N sweep ..., or use --virtual N",
            agreed=True,
        )


class Groups:
    """The ranks of a world, in groups of `size` neighbours. Ranks that are left over have none. Collective to make."""

    def __init__(self, world: World, size: int, signals: TrialSignals):
        check_group_size(world.size, size)
        self.world, self.signals = world, signals
        self.count, self.number = world.size // size, world.rank // size
        self.own = world if size == world.size else world.split(self.number if self.number < self.count else None)
        self._progressed = False
        self.sources = Sources({}, Path())

    def watch(self, trials: Sequence[Trial], results: Path, known: Callable[[], dict[str, SourceState]] = dict) -> None:
        """Let a trial fail from now on if its sources have changed. Collective.

        Args:
            trials: The same on all ranks.
            results: The folder of their runs.
            known: Returns, on rank 0, the states that some of the sources must have instead of their present ones.
        """

        def states() -> dict[str, SourceState]:
            sources = Sources(known(), results)
            sources.add(trial.config for trial in trials)
            return sources.states

        found = from_rank_0(self.world, states)
        self.sources = Sources({path: SourceState(*state) for path, state in found.items()}, results)

    def check(self, trials: Sequence[Trial]) -> None:
        """Raise `UsageError` on all ranks if one of these new trials could not start. Collective.

        All ranks prepare the data together, for the cache. Then each group builds its share of the trainers.
        """
        if not trials:
            return
        world, signals, first = self.world, self.signals, trials[0]
        signals.stuck = True
        config = with_model(world, replace(first.config, progress="auto"), signals=signals)
        samples = samples_for(world, config, first.folder, signals=signals)
        for note in notes_of(samples) if world.rank == 0 else ():
            logger.info("%s", note)
        if world.rank == 0:
            log_account(samples)
        distinct: dict[Config, Trial] = {}
        for trial in trials:  # no seed and no rate keeps a trainer from being built
            distinct.setdefault(replace(trial.config, name=None, seed=0, lr=None), trial)
        with self._apart():
            fault = self._first_fault([*distinct.values()][self.number :: self.count])
        for text in filter(None, texts(world, fault)):
            raise UsageError(text, agreed=True)

    def train(self, trials: Sequence[Trial], tickets: Path | None, ended: Callable[[Trial, Result], None]) -> None:
        """Train all trials, or until a signal comes: then all ranks know of it, and the runs are saved. Collective.

        Args:
            trials: The same on all ranks.
            tickets: An empty folder that all ranks see. A single group needs none.
            ended: Called on one rank of its group for each trial that finishes, diverges or fails.
        """
        world, signals, threads = self.world, self.signals, blas_threads()
        with signals.seen_to():
            with self._apart():
                for number in self._numbers(len(trials), tickets):
                    self._train(trials[number], ended)
                    limit_blas_threads(threads)  # a run that continues takes as many as it had
            ending, progressed = world.allreduce(np.array([signals.ending, self._progressed]), "max").tolist()
            signals.ending, signals.stuck = ending, not progressed

    def close(self) -> None:
        """Free the world of this rank's group. Collective."""
        if self.own is not None and self.own is not self.world:
            self.own.close()

    def _first_fault(self, trials: Sequence[Trial]) -> str:
        """Return what is wrong with the first trial that this group cannot build; nothing if it can build all."""
        if self.own is None:
            return ""
        for trial in trials:
            try:
                check_start(self.own, trial.config, self.signals, trial.folder)
            except UsageError as error:
                if not self._is_known_to_group(error):
                    raise UsageError(f"{trial.name}: {error}") from None
                return f"{trial.name}: {error}"
        return ""

    def _train(self, trial: Trial, ended: Callable[[Trial, Result], None]) -> None:
        group = self.own
        assert group is not None
        result: Result | None
        try:
            agreed(group, lambda: self._check_sources(trial) if group.rank == 0 else None)
            result = run_training(group, trial.config, None, self.signals, trial.folder)
        except (Diverged, UsageError) as error:
            if report_machine_fault(error):
                raise
            if not self._is_known_to_group(error):  # the others of the group will wait for this rank
                ended(trial, error)
                raise
            result = error.with_traceback(None)  # which holds the trainer
        self._progressed |= result is not None or not self.signals.stuck
        if result is not None and group.rank == 0:
            ended(trial, result)

    def _check_sources(self, trial: Trial) -> None:
        if (source := self.sources.changed([trial.config])) is not None:
            raise UsageError(
                f"{source} has changed since the first trial began, expected the same for all, whose results are "
                f"compared; restore it, and start the command again"
            )

    def _is_known_to_group(self, error: Diverged | UsageError) -> bool:
        return error.agreed or (self.own is not None and self.own.size == 1)

    def _numbers(self, count: int, tickets: Path | None) -> Iterator[int]:
        """Yield the numbers of the trials that this group takes, each when it is free. Collective for the group."""
        group, number = self.own, self.number
        if group is None:
            return
        free = (later for later in range(self.count, count) if tickets is None or _take(tickets / str(later)))
        while number < count:
            yield number
            if group.allreduce(np.array([self.signals.ending]), "max")[0]:
                if tickets is not None:
                    _take(tickets / CLOSED)
                return
            is_open = group.rank == 0 and not (tickets is not None and (tickets / CLOSED).exists())
            number = int(group.bcast(np.array([next(free, count) if is_open else count]))[0])

    @contextmanager
    def _apart(self) -> Iterator[None]:
        """Let the groups work by themselves, without the notes of single runs; then wait until all are done."""
        quiet = _Warnings()
        logger.addFilter(quiet)
        try:
            yield
            self._meet()
        finally:
            logger.removeFilter(quiet)

    def _meet(self) -> None:
        """Wait for the other groups. That may take hours, and is no stall: the watch does not count a sleep."""
        if self.own is self.world or getattr(self.world, "engine", "") == "virtual":
            self.world.barrier()
            return
        barrier = self.world.start_barrier()
        while not barrier.test():
            self.world.sleep(LOOK)
        barrier.wait()


class _Warnings(logging.Filter):
    """Lets only warnings and errors pass."""

    def filter(self, record: logging.LogRecord) -> bool:
        return record.levelno >= logging.WARNING


def _take(ticket: Path) -> bool:
    """Return True if nobody has taken this ticket before. To make a folder is atomic, also on NFS."""
    try:
        ticket.mkdir()
    except FileExistsError:
        return False
    except OSError as error:
        raise cannot_write(ticket, error) from None
    return True
