"""`--join`: the command line's job as a member of a run that other jobs train, too."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import as_flags, spelled
from mpitrain.data.account import log_account
from mpitrain.data.catalogue import notes_of
from mpitrain.device import Device
from mpitrain.engines.agreement import agreed
from mpitrain.training.command.build import build, is_fetched
from mpitrain.training.command.config import Config
from mpitrain.training.command.reading import samples_for
from mpitrain.training.command.train import sized_for, stopping_of
from mpitrain.training.description.changes import Change
from mpitrain.training.loop.float_errors import users_errors_only
from mpitrain.training.loop.joined import Joining, Known, with_tuples
from mpitrain.training.loop.joined.admission import another_run, rule_of
from mpitrain.training.loop.signals import Signals
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.devices import on_device
from mpitrain.world import World

FROM_THE_RUN = ("epochs", "sequence", "image_size", "tokenizer")
"""The options that follow from a job's own data if they are omitted. A member takes those of the run instead."""


@as_flags()
def check_joining(config: Config) -> dict[str, Any]:
    """Return the rule of the rounds. Raise `UsageError` unless a job with these options can join a run."""
    return rule_of(config.making, config)


@as_flags()
def join_training(world: World, config: Config, path: Path, signals: Signals) -> dict[str, Any] | None:
    """Train as a member of the run in `path`, and return the summary; None if a signal has ended that. Collective."""
    with on_device(world, config.device) as (world, device), users_errors_only():
        joining = Joining(world, path, agreed(world, lambda: check_joining(config)))
        known = joining.look()
        filled, trainer = _build_member(world, device, config, joining, known, signals)
        found = joining.open(trainer, furnish=partial(_furnish, filled))
        if known is None and found.ledger.run != joining.name:  # another job was first, and its data say how to read
            trainer.close()
            filled, trainer = _build_member(world, device, config, joining, found, signals)
        if world.rank == 0:
            for note in notes_of(trainer.samples):
                logger.info("%s", note)
            log_account(trainer.samples)
        with trainer._driven_by_fit():
            joining.admit(trainer, found)
            summary = joining.train(trainer, stopping_of(filled, trainer), signals, filled.eval_every, filled.progress)
        trainer.close()
        trainer.mesh.close()
        return summary


def _build_member(
    world: World, device: Device, config: Config, joining: Joining, known: Known | None, signals: Signals
) -> tuple[Config, Trainer]:
    """Read the data as the run does, if it has begun, and make the trainer. Return the completed options, too."""
    if known is not None and known.description["caller"] == "command":
        stored = known.description["options"]
        if config.model not in ("auto", stored["model"]):  # else its data might be refused first
            raise another_run(joining.path, Change.of(spelled("model", one) for one in (stored["model"], config.model)))
        taken = {name: stored.get(name) for name in FROM_THE_RUN if getattr(config, name) is None}
        taken |= {"global_batch": known.ledger.terms.batch} if (config.batch or config.global_batch) is None else {}
        config = replace(config, **with_tuples(taken))
    if config.is_published:
        from mpitrain.training.command.pretrained import with_model

        config = with_model(world, config, None, signals)
    samples = samples_for(world, config, None, known and known.schema, signals=signals)
    config, batch = sized_for(world, config, samples)
    config = config.with_rate_for(batch if known is None else known.ledger.terms.batch)
    trainer = build(world, replace(config, strategy="sync"), samples, device)
    joining.options = config = replace(config, global_batch=trainer.global_batch)
    return config, trainer


def _furnish(config: Config, run: RunFolder) -> None:
    """Write the options of a new run, and the files of its pretrained model."""
    run.write_config(config)
    if is_fetched(config):
        config.published.copy_into(run.pretrained, config.takes_weights, config.lora is not None)
