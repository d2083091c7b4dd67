"""A run of the command line: from its options to a trainer and callbacks, which it gives to `fit`."""

import math
import os
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any, Literal

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import as_flags
from mpitrain.base.process import set_to
from mpitrain.base.process.ownership import HAS_PROGRAM
from mpitrain.data.catalogue import notes_of
from mpitrain.data.editions import EDITION
from mpitrain.data.samples.protocols import DescribedSamples
from mpitrain.device import Device
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.launch.record import JobRecord, shown_path
from mpitrain.nn.declaration import is_pretrained
from mpitrain.training.command.build import build, is_fetched
from mpitrain.training.command.config import Config
from mpitrain.training.command.reading import samples_for
from mpitrain.training.command.resuming import without_obsolete
from mpitrain.training.description.changes import changes, stored
from mpitrain.training.description.options import ARRANGED
from mpitrain.training.loop import Interrupted, fit
from mpitrain.training.loop.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.training.loop.run import Run
from mpitrain.training.loop.signals import Signals
from mpitrain.training.loop.start import OpenFolder, open_folder
from mpitrain.training.loop.summary import ranks_as
from mpitrain.training.store.checkpoint import Checkpoint, Weights, read_schema
from mpitrain.training.store.run_folder import RunFolder, cannot_write, tensorboard_writer
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.devices import on_device
from mpitrain.training.trainer.ingredients import ranks_of, shield
from mpitrain.world import World

EVALUATED_TOKENS = 1 << 20
"""An evaluation takes about so many tokens of a text by default."""

BYTES_AT_ONCE = 2 << 30
"""The memory for a microbatch of gpt on a CPU, by default."""


@as_flags()
def run_training(
    world: World,
    config: Config,
    resumed: Path | None = None,
    signals: Signals | None = None,
    into: Path | None = None,
    first_ranks: int | None = None,
) -> dict[str, Any] | None:
    """Train as configured, or continue the run in the folder `resumed`; return the summary. Collective.

    `signals` may ask the run to save itself and end before its last step: then there is no summary, None. `into`: the
    folder of the run, which starts there or branches from `resumed`, or continues.
    `first_ranks`: those that set the global batch, if the job had more before a failure.

    `UsageError` on every rank for what the user can mend, `Diverged` on every rank for a loss that is NaN.
    """
    signals = signals or Signals()
    shield(world)  # until the strategy is known
    with (
        # Strategies, algorithms and graphs may come from a user's file. No other code of a user runs here.
        set_to(HAS_PROGRAM, ".py" in config.toml()),
        on_device(world, config.device) as (world, device),
        ExitStack() as at_the_end,
    ):
        began = world.now()
        folder, key = None, ""
        if into is None and resumed is None:
            key = blake2b(config.toml().encode(), digest_size=8).hexdigest()
            earlier = from_rank_0(world, partial(_run_of_job, key))
            into = Path(earlier) if earlier else None
        if into is not None or resumed is not None:
            folder = open_folder(world, partial(_lock_folder, resumed, into), into and resumed)
            at_the_end.callback(folder.files.close)
            if folder.saved is None and into is None:
                raise UsageError(f"--resume {resumed}: the run has not saved itself yet: start it again", agreed=True)
            signals.stuck = folder.saved is None
            folder.note_opened(world, signals)
        saved = folder.saved if folder else None
        run = resumed if folder and folder.is_branching else into or resumed
        config, trainer = _build_trainer(world, device, config, run, saved, signals, first_ranks, folder)
        if folder is None:
            if config.tensorboard:
                agreed(world, lambda: tensorboard_writer() if world.rank == 0 else None)  # before there is a folder
            folder = open_folder(world, partial(RunFolder.create, config))
        elif saved is None or folder.is_branching:
            from_rank_0(world, folder.files.keep_given_config)
        if key and world.rank == 0:
            JobRecord.current().note("made", key, os.path.abspath(folder.files.path))
        folder.options = replace(config, **{name: getattr(trainer.options, name) for name in ARRANGED})
        folder.signals = signals
        folder.began = began
        folder.again = f"continue with --resume {folder.files.path}"
        folder.network = None if config.virtual is None else config.network or "flat"
        announcer = Announcer(config, new=folder.saved is None)
        score = trainer.task.judged_by.key
        mode: Literal["min", "max"] = "max" if trainer.task.higher_is_better(score) else "min"
        stopping = [] if config.patience is None else [EarlyStopping(score, config.patience, mode=mode)]
        try:
            summary = fit(
                trainer,
                folder,
                callbacks=[announcer, *stopping, KeepBest(score, mode=mode)],
                eval_every=config.eval_every,
                save_every=config.save_every,
                keep=config.keep,
                progress=config.progress,
                tensorboard=config.tensorboard,
                profile=config.profile,
            )
        except Interrupted:
            return None
        trainer.close()
        trainer.mesh.close()
        return summary


@as_flags()
def check_start(world: World, config: Config, signals: Signals, into: Path | None) -> None:
    """Raise the `UsageError` that `run_training` would raise before a new run's first step. Make no run. Collective."""
    with on_device(world, config.device) as (reaching, device):
        _, trainer = _build_trainer(reaching, device, config, into, None, signals)
        trainer.close()
        trainer.mesh.close()


def _run_of_job(key: str) -> str:
    """Return the folder in which a requeued job has saved the training whose options have this `key`; or ""."""
    path = JobRecord.current().earlier_run(key)
    return shown_path(path) if path and RunFolder(Path(path)).saved else ""


def _lock_folder(resumed: Path | None, into: Path | None) -> RunFolder:
    """Lock the folder of the run: `into`, which is made if it is not there, or else the one that is `resumed`."""
    if into is not None:
        return RunFolder.at(into)
    assert resumed is not None
    return RunFolder(resumed).lock()


def _build_trainer(
    world: World,
    device: Device,
    config: Config,
    run: Path | None,
    saved: Checkpoint | None,
    signals: Signals,
    first_ranks: int | None = None,
    folder: OpenFolder | None = None,
) -> tuple[Config, Trainer]:
    """Read the data and make the trainer, as the checkpoint `saved` needs them. Return the completed options, too."""
    if saved is not None:
        config = replace(config, global_batch=config.global_batch or saved.origin.global_batch)
        config = replace(config, replica_weights=config.replica_weights or saved.origin.replica_weights)
    # A run stores its rate as a step takes it. Those up to format 17 go on with one that is scaled.
    keeps_scaling = saved is not None and saved.origin.description.get("options", {}).get("scale_lr")
    if saved is not None and config.global_batch and config.scale_lr and not keeps_scaling:
        config = config.with_rate_for(config.global_batch)
    if saved is not None or first_ranks is not None:
        config, notes = agreed(world, lambda: without_obsolete(config, run, ranks_of(world)))
        for note in notes if world.rank == 0 else ():
            logger.info("%s", note)
    if saved is not None and folder is not None:
        # Before a changed option could ask for anything. A larger batch may yet be cut to the number of samples.
        least = min(config.global_batch or 0, saved.origin.global_batch or 0) or config.global_batch
        asked = replace(config, global_batch=least)
        found = changes(saved.origin.description, stored(asked.described(), asked))
        agreed(world, lambda: folder.allowed(found))
    if config.is_published:
        from mpitrain.training.command.pretrained import with_model

        config = with_model(world, config, None if saved is None else run, signals)
    schema = None if saved is None else agreed(world, lambda: read_schema(saved))
    edition = 1 if saved is not None and schema is None else EDITION
    samples = samples_for(world, config, run, schema, edition=edition, signals=signals)
    for note in notes_of(samples) if world.rank == 0 else ():
        logger.info("%s", note)
    config, batch = sized_for(world, config, samples, first_ranks, is_new=saved is None)
    trainer = build(world, config, samples, device, None if saved is None else Weights(saved, latest=True).stand_ins())
    # From now on the batch is the same on any number of ranks.
    config = config if keeps_scaling else config.with_rate_for(batch)
    return replace(config, global_batch=trainer.global_batch, chosen=trainer.options.chosen), trainer


def sized_for(
    world: World, config: Config, samples: DescribedSamples, first_ranks: int | None = None, is_new: bool = True
) -> tuple[Config, int]:
    """Return the options with the defaults that follow from the samples, and the global batch. Collective."""
    has_microbatches = config.microbatches is not None
    config = agreed(world, lambda: config.suited(samples))
    batch = config.global_batch_on(first_ranks or world.size, samples.count)
    if first_ranks is not None:
        config = replace(config, global_batch=batch)
    if config.model == "gpt" and samples.kind == "text" and not has_microbatches:
        config = config.with_microbatches_for(world.size, batch, samples.shape[0], _tokens_at_once(config, samples))
    if is_new and samples.kind == "text" and config.eval_samples is None:
        most = math.ceil(EVALUATED_TOKENS / samples.shape[0])
        config = replace(config, eval_samples=most if most < samples.test_count else None)
    return config, batch


def _tokens_at_once(config: Config, samples: DescribedSamples) -> int:
    """Return how many tokens a microbatch of gpt has at most by default."""
    size = config.recipe.gpt_size
    of_a_token = 64 * size.layers * size.width + 8 * (samples.classes or 0)  # activations, and logits with gradients
    return (BYTES_AT_ONCE if config.device == "cpu" else 4 * BYTES_AT_ONCE) // of_a_token


class Announcer(Callback):
    """Writes the options of a run from the command line into its folder, and says what starts."""

    def __init__(self, config: Config, new: bool):
        self._config, self._new = config, new

    def on_start(self, run: Run) -> None:
        config, trainer = self._config, run.trainer
        agreed(run.world, lambda: self._write(run.files) if run.world.rank == 0 else None)
        if run.world.rank != 0:
            return
        if config.progress != "none":
            if self._new:
                ranks = ranks_as(run.world.size, str(trainer.mesh))
                logger.info("%s on %s, ranks: %s, in %s", config.model, trainer.batches.name, ranks, run.folder)
                if is_pretrained(trainer.model):
                    for note in trainer.model.notes:
                        logger.info("%s", note)
                if config.is_published and trainer.frozen:
                    _say_frozen(trainer)
            _say_rate(config, trainer.global_batch)
        if config.explain:
            logger.info("%s", trainer.strategy.explain())

    def _write(self, files: RunFolder) -> None:
        config = self._config
        files.write_config(config)
        if os.path.abspath(files.config) in (record := JobRecord.current()).options:
            record.keep_options(files.config)
        if self._new and is_fetched(config):
            try:
                config.published.copy_into(files.pretrained, config.takes_weights, config.lora is not None)
            except OSError as error:
                raise cannot_write(files.pretrained, error) from None


def _say_frozen(trainer: BaseTrainer) -> None:
    whole = trainer.partition.whole
    frozen = whole.only(trainer.frozen).size
    logger.info("%s of %s parameters learn; the others are frozen", f"{whole.size - frozen:,}", f"{whole.size:,}")


def _say_rate(config: Config, batch: int) -> None:
    """Say so if the learning rate is the recipe's for another optimiser."""
    rate, usual = config.with_rate_for(batch).lr, replace(config, lr=None, optimiser=None).with_rate_for(batch)
    optimiser = usual.recipe.optimiser
    if rate == usual.lr and config.optimiser != optimiser:
        logger.info("--lr %.3g is the recipe's for %s: %s may need another one", rate, optimiser, config.optimiser)
