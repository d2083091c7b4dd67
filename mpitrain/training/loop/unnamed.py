"""The folder of a program that names none: a new one, which a restart or a requeue of the same job finds again.

In such a job the folder's name ends in a key: of the job, of the program's command line, and of the call of `fit`.
Two trainings may have one key and yet differ, as by a factor in their loss; and a program that starts again may skip
the first. So each checkpoint has the loss of its weights on a few held-out samples. A later start loads them on trial,
and takes over the folder only if it computes that loss, too, and that of no other folder with the key.
"""

import glob
import json
import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from enum import Enum, auto
from hashlib import blake2b
from pathlib import Path
from typing import Any

from mpitrain.engines.agreement import first_rank, from_rank_0
from mpitrain.generators import seeded
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.record import JobRecord
from mpitrain.log import logger
from mpitrain.tape.refusals import users_frame
from mpitrain.training.description.changes import changes
from mpitrain.training.description.options import Options
from mpitrain.training.loop.start import OpenFolder, notes_of, open_folder
from mpitrain.training.store.experiment import Experiment, plain_settings
from mpitrain.training.store.run_folder import MANIFEST, RunFolder
from mpitrain.training.store.snapshots import newest_state
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.evaluation import evaluate
from mpitrain.training.trainer.purity import is_pure
from mpitrain.training.trainer.same_data import fingerprint
from mpitrain.training.trainer.state import loaded_on_trial

SAMPLES = 32
"""Held-out samples at most, whose loss a checkpoint stores."""

MOST_TRIED = 16
"""Folders. If more look alike, a training begins anew."""

SAME_ARITHMETIC, OTHER_ARITHMETIC = 1e-5, 2e-2
"""By how much of a loss two computations of it may differ: on other ranks, on a GPU or in a half type by the second."""

TAKEN = ".taken"
"""The file in a folder that names the start of the job in which a training has it."""

REMEDY = "give fit a path, or settings= that tell it from other trainings and are the same in each start"


class Match(Enum):
    """Whether a folder holds the training of a trainer."""

    SAME = auto()
    PERHAPS = auto()
    UNSAVED = auto()
    OTHER = auto()


class UnnamedRun:
    """The search for the folder of a `trainer`, whose `model` has that name. The other arguments are those of `fit`.

    `has_callbacks` says that code of the program runs between the steps, and may have changed the loss meanwhile.
    """

    def __init__(self, trainer: BaseTrainer, model: str, start: str | Path | None, settings: Any, has_callbacks: bool):
        self._trainer, self._start, self._settings, self._has_callbacks = trainer, start, settings, has_callbacks
        self._name = re.sub(r"\W+", "-", model.lower()).strip("-") or "run"
        self._of_program = self._this_start = ""
        self._first_loss: list[float] | None = None

    def open(self) -> OpenFolder:
        """Open the folder that an earlier start of this job has made for this training, or else a new one."""
        world, runs = self._trainer.world, Options.run_dir
        is_in_job, earlier = from_rank_0(world, self._list_earlier)
        if is_in_job and self._has_callbacks:
            self._first_loss = self._loss_of_few()
        matches = {path: self._match(Path(path), is_alike) for path, is_alike in earlier[: MOST_TRIED + 1]}
        paths = {match: [path for path in matches if matches[path] is match] for match in Match}
        found = paths[Match.SAME] or paths[Match.PERHAPS] or paths[Match.UNSAVED][:1]
        taken = Path(found[0]) if len(found) == 1 and len(earlier) <= MOST_TRIED else None
        start = None if self._start is None else Path(self._start)
        folder = open_folder(world, lambda: RunFolder.at(taken) if taken else RunFolder.dated(runs, self._name), start)
        folder.again = f"to continue in another job, give fit the path {folder.files.path}"
        folder.identify = self.notes if is_in_job else None
        if self._this_start:
            with suppress(OSError):  # the run's own files meet the same fault, and report it
                (folder.files.path / TAKEN).write_text(self._this_start)
            self._warn(taken, matches.get(str(taken)))
        return folder

    def notes(self, evaluated: float | None, is_last: bool) -> dict[str, Any]:
        """Return what a checkpoint stores to be known by. Collective.

        A loss that may have a state is not called for this, unless it `is_last` in this process. That of an evaluation
        serves instead, if these weights were `evaluated`.
        """
        loss = self._loss_of_few(is_last)
        if loss is None and evaluated is not None and isinstance(self._trainer, Trainer):
            loss = [self._trainer.held_out_count, evaluated]
        return {"known_by": loss, "first_known_by": self._first_loss}

    def _list_earlier(self) -> tuple[bool, list[tuple[str, bool]]]:
        """Return whether this is a job that may start again, and the folders with this key that nobody has taken.

        With each goes whether it has this trainer's data and steps. If some have, the others are left out.
        """
        trainer, attempt, record = self._trainer, current_attempt(), JobRecord.current()
        if not (job := record.name or (attempt and attempt.job)):
            return False, []
        named = None if self._settings is None else sorted(plain_settings(self._settings).items())
        identity = trainer.options.seed, trainer.options.lr, trainer._shapes, self._start, named
        launched, caller = environment_rank(os.environ), users_frame(sys._getframe())
        self._of_program = _digest(job, sys.argv, launched and launched.rank)
        self._name += f"-{self._of_program}{_digest(identity, caller and (caller.f_code.co_name, caller.f_lineno))}"
        if (start := (record.start, 1 if attempt is None else attempt.number)) == (0, 1):
            return True, []
        self._this_start = _digest(start, attempt and attempt.job)
        if not (runs := self._untaken(self._name)):
            return True, []
        data = fingerprint(trainer.samples, trainer.shown, trainer.options)
        alike = [run for run in runs if _data_and_steps(run) in (None, (data, trainer.batches.last))]
        has_saved = any(run.saved_steps for run in alike)
        others = [run for run in runs if not (has_saved or run in alike or run.summary.exists())]
        return True, [(str(run.path), run in alike) for run in (*alike, *others)]

    def _untaken(self, key: str) -> list[RunFolder]:
        """Return the folders with a `key` in their names that no training of this start has."""
        found = []
        for name in sorted(glob.glob(f"*-{key}*", root_dir=Options.run_dir)):
            mark = Options.run_dir / name / TAKEN
            if not (mark.exists() and mark.read_text() == self._this_start):
                found.append(RunFolder(mark.parent))
        return found

    def _match(self, path: Path, is_alike: bool) -> Match:
        """Try the newest state in a folder. The trainer stays as it is. Collective."""
        trainer, world = self._trainer, self._trainer.world
        if (saved := newest_state(world, RunFolder(path), current_attempt())) is None:
            return Match.UNSAVED
        if first_rank(world, any(changes(saved.origin.description, trainer.description))) is not None:
            return Match.OTHER
        notes = notes_of(world, saved)
        if not (known := notes.get("known_by")) or known[0] > trainer.held_out_count:
            return Match.SAME if self._settings is not None and is_alike and not known else Match.PERHAPS
        with loaded_on_trial(trainer, saved.state):
            loss = self._loss_of(known[0])
        if _is_close(loss, known[1], SAME_ARITHMETIC):
            return Match.SAME if is_alike else Match.PERHAPS
        is_rounding = (
            saved.origin.ranks != world.size or not trainer.device.on_host or "16" in trainer.options.precision
        )
        tolerance = OTHER_ARITHMETIC if is_rounding else SAME_ARITHMETIC
        first, now = notes.get("first_known_by"), self._first_loss
        began_alike = bool(first and now and _is_close(now[1], first[1], tolerance))
        return Match.PERHAPS if began_alike or _is_close(loss, known[1], tolerance) else Match.OTHER

    def _loss_of_few(self, is_last: bool = False) -> list[float] | None:
        """Return a number of held-out samples, and their loss. None if there is none, or to ask might change it."""
        trainer = self._trainer
        if not (isinstance(trainer, Trainer) and trainer.held_out_count):
            return None
        objective = trainer.replica.objective
        has_state = not (objective.is_built_in or is_last or all(map(is_pure, _functions_of(objective))))
        if first_rank(trainer.world, has_state) is not None:
            return None
        count = min(SAMPLES, trainer.held_out_count, trainer.global_batch or SAMPLES)
        return [count, self._loss_of(count)]

    def _loss_of(self, count: int) -> float:
        """Return rank 0's loss of the first held-out samples. No generator and no statistic changes. Collective."""
        trainer = self._trainer
        with ExitStack() as stack:
            stack.enter_context(trainer._main.statistics_kept())
            if getattr(trainer.world, "engine", "") != "virtual":  # whose ranks share the generators
                stack.enter_context(seeded((trainer.options.seed, TAKEN)))
            loss = evaluate(trainer, count).loss
        return float(from_rank_0(trainer.world, lambda: loss))

    def _warn(self, taken: Path | None, match: Match | None) -> None:
        """Say so if the training begins anew though it may have begun before, or goes on from a doubtful folder."""
        if taken is None:
            cut = [run for run in self._untaken(self._of_program) if not run.summary.exists()]
            if others := self._untaken(self._name) or cut:
                text = "fit begins a new run, since it cannot tell that this training is that of %s; to continue it, %s"
                logger.warning(text, others[-1].path, REMEDY)
        elif match is Match.PERHAPS:
            logger.warning("fit takes this training for that of %s, but cannot confirm it; %s", taken, REMEDY)
        elif self._settings is None and RunFolder(taken).summary.exists():
            text = "fit returns the result of %s, whose weights give the same loss; if that is another training, %s"
            logger.warning(text, taken, REMEDY)


def _data_and_steps(run: RunFolder) -> tuple[str, int] | None:
    """Return the checksum of a run's data, and its last step. None if its files do not say."""
    with suppress(OSError, ValueError, LookupError):
        manifest = json.loads((run.saved[max(run.saved)] / MANIFEST).read_bytes())
        return manifest["data"], Experiment.read(run).steps
    return None


def _functions_of(objective: Any) -> Sequence[Any]:
    """Return the functions of the program that a loss calls."""
    own: Mapping[str, Any] = vars(objective.function) if objective.is_taped else {"": objective.function}
    return list(own.values())


def _is_close(found: float, stored: float, tolerance: float) -> bool:
    return math.isclose(found, stored, rel_tol=tolerance, abs_tol=1e-7) or (math.isnan(found) and math.isnan(stored))


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=4).hexdigest()
