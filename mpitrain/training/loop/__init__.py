"""`fit`: a run from its start to its summary. The command line calls it, too."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mpitrain.base.messages.log import logger, notes_hidden
from mpitrain.base.process.children import ParentStack
from mpitrain.base.process.ownership import is_ours
from mpitrain.base.scalars import native
from mpitrain.data.account import log_account
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.lifeline import tell
from mpitrain.nn.notes import annotate
from mpitrain.training.description.changes import learners_of, stored
from mpitrain.training.description.options import Options, every
from mpitrain.training.description.rules import check_ranges
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.float_errors import users_errors_only
from mpitrain.training.loop.run import Run
from mpitrain.training.loop.signals import Interrupted as Interrupted
from mpitrain.training.loop.signals import Signals, begin_training, listening_to
from mpitrain.training.loop.start import (
    UNNAMED_NETWORK,
    OpenFolder,
    edited,
    notes_of,
    open_folder,
    resume,
    stored_summary,
)
from mpitrain.training.loop.steps import Periods, TrainingLoop
from mpitrain.training.store.experiment import options_of_program
from mpitrain.training.store.run_folder import RunFolder, tensorboard_writer
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.cleanup import close_when_unused


def fit(
    trainer: BaseTrainer,
    path: str | Path | OpenFolder | None = None,
    *,
    start: str | Path | None = None,
    join: str | Path | None = None,
    settings: Mapping[str, Any] | None = None,
    callbacks: Sequence[Callback] = (),
    eval_every: int | None = None,
    save_every: str | int = "10m",
    keep: int = 2,
    progress: str = "auto",
    tensorboard: bool = False,
    profile: bool = False,
) -> dict[str, Any]:
    """Train to the end, and keep metrics, checkpoints and weights in a folder. Collective.

    If the folder has a checkpoint, the run continues from there, on any number of ranks. A signal (Ctrl-C, SIGTERM,
    SIGUSR1) saves the run and ends the program. Afterwards the trainer has the last weights, for `trainer.predict`.

    Args:
        trainer: What to train.
        path: The folder of the run. All ranks must see it. Default: a new one in runs/, which a restart under
            `--survive` and a requeued job of SLURM find again.
        start: A checkpoint of another run, such as RUN/checkpoints/24. Until `path` has one of its own, the run goes
            on from there: with the optimiser's state and the order of the data. The other run is only read.
        join: Instead of `path`: a folder in which several jobs train one model, and come and go. The trainer's
            strategy, "diloco" or "local", then says how the jobs meet. Its ranks train synchronously from then on.
        settings: Your hyperparameters by name, as rank 0 has them. `mpitrain runs` and `report` show which differ
            between runs. A resume warns of those that have changed.
        callbacks: Code to run after steps and evaluations: see `mpitrain.callbacks`.
        eval_every: Evaluate every so many steps, and at the end. Default: after each epoch.
        save_every: Steps such as 500, or a time such as "30s", "10m" or "2h". The run is also saved after each epoch
            and each evaluation; but at most every 10 s if an epoch has one step and `keep` is 2.
        keep: How many checkpoints stay, the newest.
        progress: "live" for a bar, "plain" for a line after each epoch, "auto" for a bar on a terminal, or "none",
            which prints nothing to stdout.
        tensorboard: Write the metrics for TensorBoard, too.
        profile: Time five of the first steps by layer, for a table and for the report.

    Returns:
        The summary, as in summary.json, and the "folder". Of a run that had ended before: its stored summary.

    Raises:
        UsageError: The folder holds another run, as of a program with another model or loss; or an argument is wrong.
    """
    world, callbacks = trainer.world, list(callbacks)
    eval_every, keep = native((eval_every, keep))
    options = Options(eval_every=eval_every, save_every=str(save_every), keep=keep, progress=progress)
    agreed(world, lambda: check_ranges(options))
    if current_attempt() is not None and world.rank == 0:
        tell(f"fit {world.size if trainer.options.non_iid else world.size // trainer.mesh.sides['data']}")
    periods = Periods(eval_every, every(options.save_every))
    if tensorboard:
        agreed(world, lambda: tensorboard_writer() if world.rank == 0 else None)
    with ParentStack() as at_the_end:
        at_the_end.enter_context(users_errors_only())
        is_quiet = progress == "none" and not isinstance(path, OpenFolder)  # whoever has opened it has notes to print
        if is_quiet:
            at_the_end.enter_context(notes_hidden())
        if world.rank == 0 and (shared := getattr(world, "shared_gpus", "")):
            logger.info("%s, and take turns there", shared)
        virtual = getattr(world, "engine", "") == "virtual"  # ranks of one process
        given = path.signals if isinstance(path, OpenFolder) else None
        signals = given or Signals()
        if given is None:
            begin_training(world)
            at_the_end.enter_context(listening_to(world, signals))
        at_the_end.enter_context(trainer.driven_by_fit())
        if join is not None:
            options = replace(options, tensorboard=tensorboard, profile=profile)
            return _fit_joined(trainer, join, path or start, settings, callbacks, signals, options)
        model = ", ".join(name or type(trainer.model).__name__ for name in trainer.bound_learners)
        folder = _open(trainer, model, path, start, settings, callbacks)
        signals.stuck = folder.saved is None
        at_the_end.callback(folder.files.close)
        at_the_end.callback(lambda: trainer.batches.close())
        close_when_unused(world, trainer, trainer.resources.close, trainer.mesh)
        folder.note_opened(world, signals)
        at_the_end.push(
            lambda kind, error, trace: (
                folder.note_given_up(world, trainer.done, trainer.last_loss) if isinstance(error, Exception) else None
            )
        )
        changes = resume(trainer, folder) + folder.take_settings(world, settings)
        folder.experiment.model = model
        run = TrainingLoop(trainer, folder, callbacks)
        if (summary := _ended_before(run, folder, changes, is_quiet)) is None:
            agreed(world, lambda: _prepare(run, folder, changes, tensorboard) if world.rank == 0 else None)
            folder.network = folder.network or (UNNAMED_NETWORK if virtual else None)
            summary = run.run_to_end(signals, periods, keep, progress, profile)
        if summary is not None and folder.trials is not None and folder.split.get("marks"):
            annotate(trainer.model, split=folder.split)
        folder.files.is_interrupted = summary is None
        if summary is not None and given is None:
            folder.end_after_signal(world, signals, run.step, summary)
        else:
            folder.note_left(world, signals, run.step, summary)
        if summary is None:
            signals.leave(world)
    return summary | {"folder": str(run.folder)}


def _fit_joined(
    trainer: BaseTrainer,
    folder: str | Path,
    other_folder: object,
    settings: Any,
    callbacks: list[Callback],
    signals: Signals,
    options: Options,
) -> dict[str, Any]:
    """Do what `fit` does for a member of the joined run in a `folder`. `options` are those of `fit`. Collective."""
    from mpitrain.training.loop.joined import Joining
    from mpitrain.training.loop.joined.admission import check_program, rule_of

    world = trainer.world
    main = trainer.main_learner
    if other_folder is not None:
        raise UsageError("join=: expected no other folder and no start= with it, since it names the run", agreed=True)
    agreed(world, lambda: check_program(trainer, callbacks))
    of_fit = {name: getattr(options, name) for name in ("tensorboard", "profile", "save_every")}
    making = main.between_jobs or main.given.strategy
    joining = Joining(
        world, folder, agreed(world, lambda: rule_of(making, replace(trainer.options, **of_fit))), callbacks
    )
    joining.admit(trainer, joining.open(trainer, settings))
    if main.between_jobs is None:
        main.train_synchronously()
        trainer._connect()
    close_when_unused(world, trainer, trainer.resources.close, trainer.mesh)
    summary = joining.train(trainer, signals, options)
    return signals.leave(world) if summary is None else summary


def _open(
    trainer: BaseTrainer, model: str, path: Any, start: str | Path | None, settings: Any, callbacks: list[Callback]
) -> OpenFolder:
    """Open the folder `path`, or one for a training that has none. The command has opened its own. Collective."""
    if isinstance(path, OpenFolder):
        return path
    from mpitrain.training.loop.edits import ProgramTrials
    from mpitrain.training.loop.unnamed import UnnamedRun

    trials = ProgramTrials(trainer, not all(is_ours(type(one)) for one in callbacks))
    if path is None:
        folder = UnnamedRun(trainer, trials, model, start, settings, callbacks).open()
    else:
        folder = open_folder(trainer.world, lambda: RunFolder.at(Path(path)), None if start is None else Path(start))
    folder.trials = trials
    return folder


def _ended_before(run: Run, folder: OpenFolder, changes: Sequence[str], is_quiet: bool) -> dict[str, Any] | None:
    """Return the stored summary if nothing is left to do, and say so. Else None. Collective.

    A run that `is_quiet` says so in a warning, since its notes are hidden.
    """
    done, last = run.step, run.trainer.batches.last
    if folder.saved is None or (done < last and run.stopped is None):
        return None
    if folder.is_branching and (changes or done > last):
        state = f"the run ends at step {last}" if run.stopped is None else f"the run was stopped there: {run.stopped}"
        raise UsageError(
            f"{folder.saved.path}: {state}, expected steps that are left for a branch; train for longer, or start from "
            f"an earlier checkpoint",
            agreed=True,
        )
    starts = [
        learners_of(one).get("", {}).get("start")
        for one in (folder.saved.origin.description, stored(run.trainer.description))
    ]
    if folder.trials is not None and all(starts) and starts[0] != starts[1]:
        changes = [*changes, "the weights to start from have changed"]
    is_passed = folder.has_ended_in_job(run.world, last)  # then a later stage may have made changes
    if changes and not is_passed:
        raise UsageError(
            f"{run.folder} has ended at step {done}, and {' and '.join(changes)}: expected the same run; choose "
            f"another folder, or train for longer",
            agreed=True,
        )
    summary = stored_summary(run.world, folder.files)
    if summary is None and done <= last:
        return None
    if summary and folder.trials is not None and not (is_passed and done > last):
        trials = notes_of(run.world, folder.saved).get("trials", {})
        if edit := folder.trials.other_result(trials, summary):
            raise edited(folder, edit)
    if run.world.rank == 0:
        state = f"is at step {done}, the run ends at {last}: there is nothing left to do"
        if run.stopped is not None:
            state = (
                f"was stopped at step {done}: {run.stopped}; to go on, change what stopped it, such as the patience, "
                f"or remove that callback"
            )
        logger.log(logging.WARNING if is_quiet else logging.INFO, "%s %s", run.folder, state)
    return summary or {}


def _prepare(run: TrainingLoop, folder: OpenFolder, changes: Sequence[str], tensorboard: bool) -> None:
    """Make the folder ready for the next step, at rank 0."""
    if folder.saved is None:
        log_account(run.trainer.samples)
    if folder.options is None:  # else config.toml has them
        folder.experiment.options = options_of_program(stored(run.trainer.description))
    folder.prepare(run.step, run.trainer.batches.last, changes, run.evaluation_due)
    if tensorboard:
        folder.files.show_in_tensorboard()
