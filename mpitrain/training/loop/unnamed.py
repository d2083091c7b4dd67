"""The folder of a program that names none: a new one, which a restart or a requeue of the same job finds again.

In such a job the folder's name ends in a key: of the job, of the program's command line, and of the call of `fit`.
Two trainings may have one key and yet differ, as by a factor in their loss; and a program that starts again may skip
the first. So a later start tries each folder with its key (edits.py), and takes one only if that leaves no other.
"""

import glob
import json
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import write_at_once
from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import first_rank, from_rank_0, path_of_rank_0
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.record import JobRecord
from mpitrain.nn.layer import described
from mpitrain.ops.changes import checksum
from mpitrain.ops.tape.refusals import users_frame
from mpitrain.training.batches.same_data import data_differ
from mpitrain.training.description.changes import changes
from mpitrain.training.description.changes import stored as stored_description
from mpitrain.training.description.options import Options
from mpitrain.training.loop.edits import ProgramTrials
from mpitrain.training.loop.start import OpenFolder, newest_state, notes_of, open_folder, stored_summary
from mpitrain.training.store.experiment import plain_settings
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.state import loaded_on_trial

MOST_TRIED = 16
"""Folders. If more look alike, a training begins anew."""

MARK = ".training"
"""The file in a folder that says how its training has begun, and which start of the job has last taken it."""

REMEDY = "give fit a path, or settings= that tell it from other trainings and are the same in each start"


class UnnamedRun:
    """The search for the folder of a `trainer` by its `trials`. `model` is a name; the rest are arguments of `fit`."""

    def __init__(
        self,
        trainer: BaseTrainer,
        trials: ProgramTrials,
        model: str,
        start: str | Path | None,
        settings: Any,
        callbacks: Sequence[object],
    ):
        self._trainer, self._trials, self._start, self._settings = trainer, trials, start, settings
        self._callbacks = [described(one) for one in callbacks if hasattr(one, "__dict__")]
        self._name = re.sub(r"\W+", "-", model.lower()).strip("-") or "run"
        self._of_program = ""
        self._mark: dict[str, Any] = {}  # on rank 0, in a job

    def open(self) -> OpenFolder:
        """Open the folder that an earlier start of this job has made for this training, or else a new one."""
        trainer, world = self._trainer, self._trainer.world
        earlier = []
        if from_rank_0(world, self._name_by_job):
            own = checksum(one.strategy.masters for one in trainer.bound_learners.values())
            weights = int(world.allreduce(np.array([own]))[0])
            earlier = from_rank_0(world, lambda: self._list_earlier(weights))
        found = [(path_of_rank_0(world, path), is_known) for path, is_known in earlier]
        possible = [(path, is_known) for path, is_known in found if self._may_be_own(RunFolder(path))]
        taken, is_known = possible[0] if len(possible) == 1 else (None, True)
        if not is_known:
            raise UsageError(
                f"fit cannot tell whether {taken} has this training: it began with other data, steps or weights; "
                f"{REMEDY}",
                agreed=True,
            )
        start = None if self._start is None else Path(self._start)
        folder = open_folder(
            world, lambda: RunFolder.at(taken) if taken else RunFolder.dated(Options.run_dir, self._name), start
        )
        folder.again = f"to continue in another job, give fit the path {folder.files.path}"
        if self._mark:
            with suppress(OSError):  # the run's own files meet the same fault, and report it
                write_at_once(folder.files.path / MARK, [json.dumps(self._mark).encode()])
            if taken is None:
                self._warn_of_new_run()
        return folder

    def _name_by_job(self) -> bool:
        """Add the key to the folder's name, if this is a job that may start again. Return whether it is."""
        trainer, attempt, record = self._trainer, current_attempt(), JobRecord.current()
        if not (job := record.name or (attempt and attempt.job)):
            return False
        named = None if self._settings is None else sorted(plain_settings(self._settings).items())
        identity = trainer.options.seed, trainer.options.lr, trainer._shapes, self._start, named
        launched, caller = environment_rank(os.environ), users_frame(sys._getframe())
        self._of_program = _digest(job, sys.argv, launched and launched.rank)
        self._name += f"-{self._of_program}{_digest(identity, caller and (caller.f_code.co_name, caller.f_lineno))}"
        start = record.start, 1 if attempt is None else attempt.number
        self._mark = {"start": "first" if start == (0, 1) else _digest(start, attempt and attempt.job)}
        return True

    def _list_earlier(self, weights: int) -> list[tuple[str, bool]]:
        """Return the folders with this key that are worth a trial, each with whether it may be taken if it passes.

        One may if settings name it, or if it has begun on the same data, for as many steps, and from `weights` with
        this checksum. If some have, only they are worth it. A result is taken only with the same callbacks, too.
        """
        trainer, is_named = self._trainer, self._settings is not None
        shown = " ".join(f"{number:.4g}" for number in trainer.shown)
        sharing = f"weights on {trainer.mesh} with {trainer.options.shard}"  # on other ranks they have another checksum
        begun = {"data": shown, "steps": trainer.batches.last, sharing: weights}
        ended = {"callbacks": self._callbacks}
        self._mark |= {"begun": begun, "ended": ended, "trials": self._trials.first_notes}

        def fits(run: RunFolder, *parts: str) -> bool:
            found = _mark_of(run)
            return all(
                found.get(part, {}).get(key, one) == one for part in parts for key, one in self._mark[part].items()
            )

        runs = [run for run in self._untaken(self._name) if self._trials.begin_as(_mark_of(run).get("trials", {}))]
        runs = [run for run in runs if is_named or not run.summary.exists() or fits(run, "begun", "ended")]
        alike = [run for run in runs if fits(run, "begun")]
        found = _each_result_once(alike or runs)
        is_known = is_named or bool(alike)
        return (
            [(str(run.path), is_known) for run in found if is_known or run.saved_steps]
            if len(found) <= MOST_TRIED
            else []
        )

    def _untaken(self, key: str) -> list[RunFolder]:
        """Return the folders with a `key` in their names that earlier starts have had, and this one has not taken."""
        names = [] if self._mark["start"] == "first" else sorted(glob.glob(f"*-{key}*", root_dir=Options.run_dir))
        runs = (RunFolder(Options.run_dir / name) for name in names)
        return [run for run in runs if _mark_of(run).get("start") != self._mark["start"]]

    def _may_be_own(self, run: RunFolder) -> bool:
        """Try the newest state in a folder. The trainer stays as it is. Collective."""
        trainer, world = self._trainer, self._trainer.world
        if (saved := newest_state(world, run)) is None:
            return True
        found = changes(saved.origin.description, stored_description(trainer.description))
        if first_rank(world, any(found)) is not None:
            return False
        stored, summary = notes_of(world, saved).get("trials", {}), stored_summary(world, run)
        is_unnamed = summary is not None and self._settings is None
        if is_unnamed and data_differ(world, trainer.samples, trainer.shown, saved.origin.data, trainer.options):
            return False
        with loaded_on_trial(trainer, saved.state):
            edits = self._trials.edits_of_models(stored)
            return not (edits or (summary and self._trials.other_result(stored, summary)))

    def _warn_of_new_run(self) -> None:
        """Say so if the training may have begun before."""
        cut = [run for run in self._untaken(self._of_program) if not run.summary.exists()]
        if others := self._untaken(self._name) or cut:
            text = "fit begins a new run, since it cannot tell that this training is that of %s; to continue it, %s"
            logger.warning(text, others[-1].path, REMEDY)


def _mark_of(run: RunFolder) -> dict[str, Any]:
    """Return the content of a folder's `MARK`; nothing if an earlier release has made the folder."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((run.path / MARK).read_bytes()))
    return {}


def _each_result_once(runs: list[RunFolder]) -> list[RunFolder]:
    """Return the runs without those that have ended with the same weights as an earlier one."""
    found: dict[Any, RunFolder] = {}
    for run in runs:
        result: Any = run.path
        with suppress(OSError, ValueError, LookupError, TypeError):
            result = str(json.loads(run.summary.read_bytes())["parameters_sha256"])
        found.setdefault(result, run)
    return list(found.values())


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=4).hexdigest()
