"""How every run starts or continues, from the command line and from a program alike.

1. `open_folder` locks the folder and finds its newest whole checkpoint, or that of the run from which it branches.
   The command line builds its trainer from that.
2. `resume` checks that the checkpoint is of the same run, and loads it. If not, upgrade/runs.py may adapt the trainer.

description/changes.py and edits.py say what makes it another run. The learning rate, the clipping and the training
samples may change, but only if steps are left: else the stored result would pass for that of the new ones.
"""

import os
import signal
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpitrain.base.files import read_json
from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import agreed, first_rank, from_rank_0, path_of_rank_0
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.machine_faults import STEP
from mpitrain.launch.record import JobRecord
from mpitrain.training.batches.held_out import holds_out_others, refuse_trained_on, split_of, with_earlier
from mpitrain.training.batches.same_data import data_differ
from mpitrain.training.description.changes import Change, changes, stored
from mpitrain.training.description.options import Options
from mpitrain.training.loop.notebook import is_in_notebook
from mpitrain.training.loop.signals import PROCESS, Signals
from mpitrain.training.store.checkpoint import Checkpoint, Weights, newest, newest_in, run_notes
from mpitrain.training.store.damage import reading
from mpitrain.training.store.experiment import Experiment, plain_settings
from mpitrain.training.store.folder_lock import check_attempt, watch_lock
from mpitrain.training.store.rounds import refuse_joined
from mpitrain.training.store.run_folder import MANIFEST, RunFolder
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.cleanup import close_when_unused
from mpitrain.training.trainer.state import load_saved
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.loop.edits import ProgramTrials

UNNAMED_NETWORK = "as modelled"
"""Stands for the interconnect of a program's virtual ranks, which no file need describe."""


@dataclass
class OpenFolder:
    """The folder of a run that is about to start or continue. `files` are locked by rank 0, which alone writes them.

    The command line also sets its `options`, which say all that the run is; the `signals` that it already listens to;
    how to continue (`again`); and the modelled `network` of virtual ranks. A program's run has its `trials`.
    """

    files: RunFolder
    saved: Checkpoint | None
    began: float  # on the world's clock
    options: Options | None = None
    signals: Signals | None = None
    again: str = "start it again to continue"
    network: str | None = None
    new_data: bool = False  # they have changed since the checkpoint
    experiment: Experiment = field(default_factory=Experiment)  # only rank 0's has what is stored
    trials: "ProgramTrials | None" = None
    split: dict[str, Any] = field(default_factory=dict)  # see `held_out.split_of`

    @property
    def is_branching(self) -> bool:
        """Whether the checkpoint is that of another run."""
        return self.saved is not None and self.files.path not in (self.saved.path.parent, self.saved.path.parent.parent)

    def description_of(self, trainer: BaseTrainer) -> dict[str, Any]:
        """Return the description that this folder's checkpoints store of a trainer's run."""
        return stored(trainer.description, self.options)

    def allowed(self, found: Iterable[Change]) -> list[str]:
        """Return a sentence for each change. Raise `UsageError` for one that makes it another run than the stored."""
        sentences = []
        for was, now, allowed in found:
            if not allowed and self.saved is not None and self.is_branching:
                raise UsageError(
                    f"a branch from {self.saved.path} must be the same run: that was saved with {was}, found {now}; "
                    f"undo that change, or start a new run with that checkpoint as its initial weights"
                )
            if not allowed:
                raise UsageError(
                    f"{self.files.path} holds another run: it was saved with {was}, found {now}; undo that change, or "
                    f"choose another folder"
                )
            sentences.append(f"{was} has changed to {now}")
        return sentences

    def note_opened(self, world: World, signals: Signals) -> None:
        """Tell the job's history of this folder, and of the step that it has. Collective."""
        step = 0 if self.saved is None or self.is_branching else self.saved.origin.step
        STEP[0] = 0 if self.saved is None else self.saved.origin.step
        signals.note(world, "opened", os.path.abspath(self.files.path), step)

    def note_left(self, world: World, signals: Signals, step: int, summary: Mapping[str, Any] | None) -> int:
        """Tell it that the run was saved at a `step`, or has ended with a `summary`. Return as `Signals.note` does."""
        path = os.path.abspath(self.files.path)
        result = "" if summary is None else summary.get("parameters_sha256") or path
        return signals.note(world, "left", path, step, result)

    def has_ended_in_job(self, world: World, step: int) -> bool:
        """Return whether an earlier start of this job has ended a training here, at this `step`. Collective."""

        def look() -> bool:
            record, own = JobRecord.current(), [os.path.abspath(self.files.path), step]
            return any(one[0] < record.start and one[2:4] == own and one[4] for one in record.entries("left"))

        return from_rank_0(world, look)

    def note_given_up(self, world: World, step: int, loss: object) -> None:
        """Tell it that the program has left the run at a `step` with this `loss`: by an error, or by a `break`."""
        PROCESS.is_stuck = False  # until the ranks have met again
        if world.rank == 0:
            JobRecord.current().note("left", os.path.abspath(self.files.path), step, f"{step} {loss}")

    def end_after_signal(self, world: World, signals: Signals, step: int, summary: Mapping[str, Any]) -> None:
        """Note that a program's run has ended. End the program, too, if a signal has come that late. Collective."""
        ending = self.note_left(world, signals, step, summary)
        if ending and not (ending == signal.SIGINT and is_in_notebook()):  # which gets its result
            signals.ending = ending
            if world.rank == 0:
                signals.answer(f"mpitrain: {self.files.path} has ended; a signal now ends the program")
            signals.leave(world)

    def take_settings(self, world: World, settings: Any) -> list[str]:
        """Note a program's settings, if it has given any. Return a sentence for each that has changed. Collective."""

        def take() -> list[str]:
            given = plain_settings(settings)
            changed = self.allowed(self.experiment.changes(given))
            self.experiment.settings = given
            return changed

        return list(from_rank_0(world, lambda: [] if settings is None else take()))

    def prepare(self, step: int, last: int, changes: Iterable[str], evaluation_due: bool = False) -> None:
        """Make the files ready for the steps from `step` to `last`, and warn of the run's `changes`; on rank 0."""
        files = self.files
        if self.saved is not None:
            for change in changes:
                logger.warning("%s: %s; the run continues with that", self.saved.path, change)
            origin = f", from {self.saved.path}" if self.is_branching else ""
            logger.info("%s continues at step %d of %d%s", files.path, step, last, origin)
            files.keep_format1()
            check_attempt()
            files.summary.unlink(missing_ok=True)  # by which an ended run is known
        if self.is_branching:
            files.take_history(RunFolder(Path(self.experiment.start)), step)
        files.forget_after(step, evaluation_due)  # also of a run that died before it had saved itself
        self.experiment.steps, self.experiment.first_step = last, step
        self.experiment.write(files)


def newest_state(world: World, run: RunFolder) -> Checkpoint | None:
    """Return the newest checkpoint of a run; after a restart under --survive, perhaps a later snapshot. Collective."""
    attempt = current_attempt()
    if attempt is None or attempt.number == 1:
        return newest(world, run)
    from mpitrain.training.survive.snapshots import newest_snapshot

    return newest_snapshot(world, run, attempt)


def open_folder(world: World, lock: Callable[[], RunFolder], start: Path | None = None) -> OpenFolder:
    """Open the folder that `lock` gives at rank 0, with its newest checkpoint or snapshot. Collective.

    If it has none, it gets the checkpoint `start` of another run, if that is given. The caller closes its `files`.
    Raise `UsageError` if the folder is in use, or holds what a new run would overwrite.
    """
    began = world.now()
    locked = agreed(world, lambda: lock() if world.rank == 0 else None)
    files = locked or RunFolder(Path())
    try:
        path = path_of_rank_0(world, files.path)
        start = None if start is None else path_of_rank_0(world, start)
        files = locked or RunFolder(path)
        watch_lock(files.path)
        for run in (files, *([] if start is None else [RunFolder(start)])):
            from_rank_0(world, partial(refuse_joined, run))
        saved, experiment = newest_state(world, files), Experiment()
        if saved is not None:
            experiment = agreed(world, lambda: _stored_experiment(locked, start) if locked else experiment)
        else:
            agreed(world, lambda: locked.check_unused() if locked else None)
            if start is not None:
                saved = newest_in(start, world)
                experiment = _stored_experiment(RunFolder(start)) if locked else experiment
                is_format1 = saved.path == RunFolder(start).format1
                experiment.start, experiment.profile = str(start if is_format1 else saved.path), []
                experiment.start_sha256 = _checksum(saved.path) if locked else ""
    except BaseException:
        files.close()
        raise
    return OpenFolder(files, saved, began, experiment=experiment)


def _stored_experiment(run: RunFolder, start: Path | None = None) -> Experiment:
    """Return what a run has stored of itself. Raise `UsageError` if it has not branched from a given `start`."""
    try:
        found = Experiment.read(run)
    except UsageError as error:
        logger.warning("%s", error)
        return Experiment(start=str(start or ""))
    if start is None:
        return found
    if not found.start or not _is_origin(RunFolder(start), found):
        began = f"has branched from another checkpoint, {found.start}" if found.start else "began by itself"
        raise UsageError(
            f"{run.path} holds a run that {began}, expected a new folder for a branch from {start}; choose one, or "
            f"continue that run without naming a start"
        )
    return found


def _is_origin(start: RunFolder, branch: Experiment) -> bool:
    """Return whether a run or checkpoint is the origin of a branch: by its content, or if that is gone, by its name."""
    origin = Path(os.path.abspath(branch.start))
    is_checkpoint = origin.parent.name == start.checkpoints.name
    if is_checkpoint and start.step is not None and str(start.step) != origin.name:
        return False
    if is_checkpoint and (checksum := _checksum(start.checkpoints / origin.name)):
        return checksum == branch.start_sha256
    return Path(os.path.abspath(start.path)) in (origin, origin.parent.parent if is_checkpoint else origin)


def _checksum(checkpoint: Path) -> str:
    """Return the hash of a checkpoint's manifest, which has those of its files; "" if it cannot be read."""
    with suppress(OSError):
        return sha256((checkpoint / MANIFEST).read_bytes()).hexdigest()
    return ""


def resume(trainer: BaseTrainer, folder: OpenFolder) -> list[str]:
    """Load the folder's checkpoint into the trainer, if there is one; return what has changed since. Collective."""
    saved, world = folder.saved, trainer.world
    changed = [] if saved is None else _load(trainer, folder, saved)
    earlier = with_earlier(
        trainer.main_learner.split_at_start if saved is None else notes_of(world, saved).get("split", {})
    )
    folder.split = from_rank_0(world, lambda: split_of(trainer.samples, earlier))
    return changed


def _load(trainer: BaseTrainer, folder: OpenFolder, saved: Checkpoint) -> list[str]:
    """Do what `resume` does for a folder that has a checkpoint."""
    world = trainer.world
    if (was := saved.origin.description).get("caller") != (now := folder.description_of(trainer))["caller"]:
        agreed(world, lambda: folder.allowed(changes(was, now)))  # no upgrade makes that fit
    notes = notes_of(world, saved)
    if "seeded" not in notes:
        from mpitrain.training.upgrade.runs import without_random_checksum

        saved = without_random_checksum(trainer, saved)
    found = _changes(trainer, folder, saved, notes)
    changed = agreed(world, lambda: folder.allowed(found))
    if folder.options is None:  # the command has given its trainer the stored choice
        _keep_chosen_mesh(trainer, saved)
    if saved.origin.ranks == world.size:  # else the bits differ anyway
        limit_blas_threads(saved.origin.blas_threads)

    first, own = saved.origin.instruction_set, "" if trainer.parts is None else trainer.parts.instruction_set
    if first != own and world.rank == 0:
        logger.warning(
            "%s: computed on %s, and continues on %s: its bits will differ from now on", saved.path, first, own
        )

    readings = notes.get("trials", {})
    has_ended = saved.origin.step >= trainer.batches.last
    of_steps = [] if folder.trials is None else folder.trials.edits_of_steps(readings, has_ended)  # before the load

    def load() -> list[str]:
        try:
            return load_saved(trainer, saved.state, Weights(saved).marks, run=saved.origin.description)
        except UsageError as error:
            raise UsageError(f"{saved.path}: {error}") from None

    left = agreed(world, load)
    if left and world.rank == 0:
        logger.warning("%s: not carried over, since this strategy has none that fits: %s", saved.path, ", ".join(left))
    have_changed = data_differ(world, trainer.samples, trainer.shown, saved.origin.data, trainer.options)
    if folder.is_branching:
        refuse_trained_on(world, trainer.samples, notes.get("split", {}))
    elif from_rank_0(world, lambda: holds_out_others(trainer.samples, notes.get("split", {}), have_changed)):
        raise UsageError(
            f"{folder.files.path}: the data have changed: other samples are held out than before, and the run may have "
            f"trained on them; expected the same data, split as before; restore them, or train anew in another folder",
            agreed=True,
        )
    if have_changed:
        changed.append("the data have changed since")
        folder.new_data = True
    return changed + _edits(folder, readings, [] if folder.new_data else of_steps)


def _edits(folder: OpenFolder, stored: Mapping[str, Any], known: list[str]) -> list[str]:
    """Return what a program has changed in a run that it has loaded. Only a branch may compute something else.

    `known` are the edits that were found before the load.
    """
    if (trials := folder.trials) is None:
        return []
    trials.renew()
    other_samples = not folder.new_data and trials.changed_samples(stored)
    schedules = trials.changed_schedules(stored)
    edits = [] if other_samples or schedules else known  # either may explain another first step
    edits += [*trials.edits_at_start(stored, folder.new_data), *trials.edits_of_streams(stored)]
    edits += trials.edits_of_models(stored)
    if edits and not folder.is_branching:
        raise edited(folder, edits[0])
    folder.new_data |= bool(edits)  # so that earlier results are not compared with later ones
    return edits + schedules + (["the training samples have changed"] if other_samples else [])


def edited(folder: OpenFolder, edit: str) -> UsageError:
    """Return the error for a program that is no longer the one that has trained the run in a `folder`."""
    return UsageError(
        f"{folder.files.path} holds a run of another program: {edit}; undo that edit, choose another folder, or train "
        f"on from its weights by fit(trainer, NEW_FOLDER, start={str(folder.files.path)!r})",
        agreed=True,
    )


def _keep_chosen_mesh(trainer: BaseTrainer, saved: Checkpoint) -> None:
    """Go back to the run's choice of mesh="auto": microbatches and replicas may change the result. Collective."""
    chosen, now = saved.origin.description.get("options", {}).get("chosen"), trainer.options.chosen
    if now and chosen not in (None, now) and saved.origin.ranks == trainer.world.size:
        trainer.main_learner.plan_again(chosen, agreed(trainer.world, Weights(saved, latest=True).stand_ins))
        trainer._connect()
        close_when_unused(trainer.world, trainer, trainer.resources.close, trainer.mesh)


def notes_of(world: World, saved: Checkpoint) -> dict[str, Any]:
    """Return the plain values that the loop has saved; none if they are damaged, which the loop reports. Collective."""
    return run_notes(saved.state.broadcast(world, {"run"} & set(saved.state.keys)).get("run"))


def _changes(trainer: BaseTrainer, folder: OpenFolder, saved: Checkpoint, notes: Mapping[str, Any]) -> Iterable[Change]:
    """Return what differs between a trainer and a stored run, after an upgrade if they do not fit. Collective."""
    was, world = saved.origin.description, trainer.world
    from mpitrain.training.upgrade.runs import changes_of_text, norms_begun_local, rolls_out_otherwise, upgrade

    other_data = was["caller"] == "program" and (
        data_differ(world, trainer.samples, trainer.shown, saved.origin.data, trainer.options)
        or (trainer.description.task.rollout > 1 and rolls_out_otherwise(trainer, saved))
    )
    is_old = notes.get("whole_fields") is not False or "text" in was or norms_begun_local(trainer.model, saved.origin)
    if not other_data and not is_old:
        found = list(changes(was, folder.description_of(trainer)))
        if first_rank(world, not all(change.allowed for change in found)) is None:
            return found
    upgrade(trainer, saved, notes, other_data)
    if "text" in was and not trainer.description.own_step:
        return changes_of_text(trainer, was["text"])
    return changes(was, folder.description_of(trainer))


def stored_summary(world: World, files: RunFolder) -> dict[str, Any] | None:
    """Return the summary of a run that has ended and written all its files; else None. Collective."""

    def read() -> str:
        with reading(files.summary):
            whole = files.weights.exists() and files.summary.exists()
            return files.summary.read_text(errors="replace") if whole else ""

    text = from_rank_0(world, read)
    try:
        return dict(read_json(text))
    except (ValueError, TypeError, RecursionError):
        return None  # the end of the run writes it again
