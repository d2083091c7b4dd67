"""The folder of a program that names none: a new one, which a restart or a requeue of the same job finds again.

In such a job the folder's name ends in a key: of the job, of the program's command line, and of the call of `fit`.
Two trainings may have one key and yet differ, as by a factor in their loss; and a program that starts again may skip
the first. So a later start tries each folder with its key: the stored weights must give the stored held-out loss. It
takes over a folder only if that leaves no other.

A run stores only losses that it has computed anyway, or when it is about to end. So nothing calls the program's code
more often than outside a job.
"""

import glob
import json
import math
import os
import re
import sys
from contextlib import ExitStack, suppress
from enum import Enum, auto
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.process.global_generators import put_back
from mpitrain.engines.agreement import first_rank, from_rank_0
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.record import JobRecord
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.replay.guards import Settings
from mpitrain.ops.changes import checksum
from mpitrain.ops.tape.refusals import users_frame
from mpitrain.training.description.changes import changes
from mpitrain.training.description.changes import stored as stored_description
from mpitrain.training.description.forward import differing, sketch_of
from mpitrain.training.description.options import Options
from mpitrain.training.description.reach import Reach
from mpitrain.training.loop.start import OpenFolder, newest_state, notes_of, open_folder, stored_summary
from mpitrain.training.store.experiment import plain_settings
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.summary_file import without_added
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.evaluation import evaluate
from mpitrain.training.trainer.replay import roots_of
from mpitrain.training.trainer.same_data import fingerprint
from mpitrain.training.trainer.state import loaded_on_trial

SAMPLES = 32
"""Held-out samples at most, whose loss a run computes when a signal ends it."""

MOST_TRIED = 16
"""Folders. If more look alike, a training begins anew."""

ROUNDING, ROUGH_ROUNDING = 1e-5, 5e-3
"""By how much of a loss two computations of it may differ; on a GPU or with 16 bits, by the second."""

MARK = ".training"
"""The file in a folder that says how its training has begun, and which start of the job has last taken it."""

REMEDY = "give fit a path, or settings= that tell it from other trainings and are the same in each start"


class Match(Enum):
    """What a trial says of a folder: it has the training of a trainer, has no loss to try, or has another training."""

    SAME = auto()
    UNKNOWN = auto()
    OTHER = auto()


class StoredLoss:
    """What the checkpoints of a `trainer` store to be known by. It `varies` if the program changes the loss."""

    def __init__(self, trainer: BaseTrainer, varies: bool):
        self._trainer, self._varies = trainer, varies
        self._settings: Settings | None = None

    def watch(self) -> None:
        """Take the settings of the model and the loss as they are after the first step, before any callback."""
        roots = roots_of(self._trainer.replica) if isinstance(self._trainer, Trainer) else []
        self._settings = Settings(
            [(name, one) for name, one in roots if not (isinstance(one, Layer) and is_built_in(one))]
        )

    def notes(self, evaluated: float | None, is_last: bool) -> dict[str, Any]:
        """Return the loss of weights that were `evaluated`, or else of a few samples if this `is_last`. Collective."""
        trainer = self._trainer
        self._varies |= first_rank(trainer.world, bool(self._settings and self._settings.changed())) is not None
        if self._varies or not (isinstance(trainer, Trainer) and trainer.held_out_count):
            return {"loss_varies": True}
        if evaluated is not None:
            return {"known_by": [trainer.held_out_count, evaluated]}
        count = min(SAMPLES, trainer.held_out_count, trainer.global_batch or SAMPLES)
        return {"known_by": [count, _loss_of(trainer, count)]} if is_last else {}


class UnnamedRun:
    """The search for the folder of a `trainer`, whose `model` has that name. The other arguments are those of `fit`."""

    def __init__(self, trainer: BaseTrainer, model: str, start: str | Path | None, settings: Any):
        self._trainer, self._start, self._settings = trainer, start, settings
        self._name = re.sub(r"\W+", "-", model.lower()).strip("-") or "run"
        self._of_program = ""
        self._mark: dict[str, Any] = {}  # on rank 0, in a job

    def open(self) -> OpenFolder:
        """Open the folder that an earlier start of this job has made for this training, or else a new one."""
        trainer, world = self._trainer, self._trainer.world
        is_in_job = from_rank_0(world, self._name_by_job)
        earlier = []
        if is_in_job:
            own = checksum(one.strategy.masters for one in trainer._learners.values())
            weights = int(world.allreduce(np.array([own]))[0])
            earlier = from_rank_0(world, lambda: self._list_earlier(weights))
        matches = {Path(path): self._match(Path(path)) for path, _ in earlier}
        possible = [(Path(path), is_alike) for path, is_alike in earlier if matches[Path(path)] is not Match.OTHER]
        taken, is_alike = possible[0] if len(possible) == 1 else (None, False)
        start = None if self._start is None else Path(self._start)
        folder = open_folder(
            world, lambda: RunFolder.at(taken) if taken else RunFolder.dated(Options.run_dir, self._name), start
        )
        folder.again = f"to continue in another job, give fit the path {folder.files.path}"
        if is_in_job:
            varies = folder.saved is not None and notes_of(world, folder.saved).get("loss_varies", False)
            folder.stored_loss = StoredLoss(trainer, varies)
        if self._mark:
            with suppress(OSError):  # the run's own files meet the same fault, and report it
                (folder.files.path / MARK).write_text(json.dumps(self._mark))
            if taken is None:
                self._warn_of_new_run()
            elif folder.saved is not None and not folder.is_branching:
                self._warn_of_doubt(folder.files, is_alike, matches[taken])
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
        """Return the folders with this key that are worth a trial, each with whether it has begun as this one does.

        That is on the same data, for as many steps, and from `weights` with this checksum. If some have, only they are.
        """
        trainer = self._trainer
        shown = " ".join(f"{number:.4g}" for number in trainer.shown)
        sharing = f"weights on {trainer.mesh} with {trainer.options.shard}"  # on other ranks they have another checksum
        begun = {"data": shown, "steps": trainer.batches.last, sharing: weights}
        rates = _sketch_rates(trainer)
        self._mark |= {"begun": begun, "rates": rates}
        runs = [run for run in self._untaken(self._name) if not any(differing(_mark_of(run).get("rates", {}), rates))]
        alike = [
            run
            for run in runs
            if all(_mark_of(run).get("begun", {}).get(key, one) == one for key, one in begun.items())
        ]
        found = _each_result_once(alike or runs)
        return [(str(run.path), bool(alike)) for run in found] if len(found) <= MOST_TRIED else []

    def _untaken(self, key: str) -> list[RunFolder]:
        """Return the folders with a `key` in their names that earlier starts have had, and this one has not taken."""
        names = [] if self._mark["start"] == "first" else sorted(glob.glob(f"*-{key}*", root_dir=Options.run_dir))
        runs = (RunFolder(Options.run_dir / name) for name in names)
        return [run for run in runs if _mark_of(run).get("start") != self._mark["start"]]

    def _match(self, path: Path) -> Match:
        """Try the newest state in a folder. The trainer stays as it is. Collective."""
        trainer, world, run = self._trainer, self._trainer.world, RunFolder(path)
        if (saved := newest_state(world, run)) is None:
            return Match.UNKNOWN
        if (
            first_rank(world, any(changes(saved.origin.description, stored_description(trainer.description))))
            is not None
        ):
            return Match.OTHER
        notes, summary = notes_of(world, saved), stored_summary(world, run)
        if summary is not None and from_rank_0(world, lambda: saved.origin.data != self._data()) and not self._settings:
            return Match.OTHER
        if summary is not None and "known_by" not in notes and "loss_varies" not in notes and _mark_of(run):
            notes["known_by"] = trainer.held_out_count, without_added(summary).get("test_loss")
        count, stored = notes.get("known_by", (0, None))
        if stored is None or not 0 < count <= trainer.held_out_count:
            return Match.UNKNOWN if stored is None else Match.OTHER
        is_rough = not trainer.device.on_host or "16" in trainer.options.precision
        with ExitStack() as stack:
            stack.enter_context(loaded_on_trial(trainer, saved.state))
            if getattr(world, "engine", "") != "virtual":  # whose ranks share the generators
                stack.enter_context(put_back())
            if _is_close(loss := _loss_of(trainer, count), stored, ROUGH_ROUNDING if is_rough else ROUNDING):
                return Match.SAME
            is_random = not _is_close(_loss_of(trainer, count), loss, ROUNDING)
        return Match.UNKNOWN if is_random else Match.OTHER

    def _data(self) -> str:
        return fingerprint(self._trainer.samples, self._trainer.shown, self._trainer.options)

    def _warn_of_new_run(self) -> None:
        """Say so if the training may have begun before."""
        cut = [run for run in self._untaken(self._of_program) if not run.summary.exists()]
        if others := self._untaken(self._name) or cut:
            text = "fit begins a new run, since it cannot tell that this training is that of %s; to continue it, %s"
            logger.warning(text, others[-1].path, REMEDY)

    def _warn_of_doubt(self, run: RunFolder, is_alike: bool, match: Match) -> None:
        """Warn if a folder has begun otherwise, or of any two: no settings, no loss to try, no steps left."""
        if not is_alike:
            doubt = "though it has other data, steps or initial weights"
        elif sum((self._settings is None, match is Match.UNKNOWN, run.summary.exists())) > 1:
            doubt = "whose loss it cannot try" if match is Match.UNKNOWN else "whose weights give the same loss"
        else:
            return
        action = "returns the result of" if run.summary.exists() else "continues"
        logger.warning("fit %s %s, %s; if that is another training, %s", action, run.path, doubt, REMEDY)


def _loss_of(trainer: BaseTrainer, count: int) -> float:
    """Return rank 0's loss of the first held-out samples. No running statistic changes. Collective."""
    with trainer._main.statistics_kept():
        loss = evaluate(trainer, count).loss
    return float(from_rank_0(trainer.world, lambda: loss))


def _sketch_rates(trainer: BaseTrainer) -> dict[str, Any]:
    """Return the constants of the program's functions for the learning rate. To call them might change their state."""
    functions = {f"{name} lr": one.given.lr for name, one in trainer._learners.items() if callable(one.given.lr)}
    reach = Reach(functions, ["__call__"])
    numbers = {
        name: reach.found[name] for name in reach.certain if isinstance(reach.found[name], int | float | np.number)
    }
    return {name: sketch_of(number) for name, number in numbers.items()}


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


def _is_close(found: float, stored: float, tolerance: float) -> bool:
    return math.isclose(found, stored, rel_tol=tolerance, abs_tol=1e-7) or (math.isnan(found) and math.isnan(stored))


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=4).hexdigest()
