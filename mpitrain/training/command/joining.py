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
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.training.command.build import build, is_fetched
from mpitrain.training.command.config import Config
from mpitrain.training.command.config_file import OF_A_FILE, options_of
from mpitrain.training.command.reading import samples_for
from mpitrain.training.command.train import sized_for
from mpitrain.training.description.changes import Change, stored, with_tuples
from mpitrain.training.description.fields import declarations
from mpitrain.training.description.options import DataOptions
from mpitrain.training.loop.float_errors import users_errors_only
from mpitrain.training.loop.joined import Joining, Known
from mpitrain.training.loop.joined.admission import another_run, refuse_differences, rule_of
from mpitrain.training.loop.signals import Signals
from mpitrain.training.store.checkpoint import Weights, newest_in
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.devices import on_device
from mpitrain.world import World

FROM_THE_RUN = ("epochs", "sequence", "image_size", "tokenizer")
"""The options that follow from a job's own data if they are omitted. A member takes those of the run instead,
also if that has begun after cli/option_files.py has looked for it."""


@as_flags()
def check_joining(config: Config) -> dict[str, Any]:
    """Return the rule of the rounds. Raise `UsageError` unless a job with these options can join a run."""
    return rule_of(config.making, config)


@as_flags()
def join_training(world: World, config: Config, path: Path, signals: Signals, given: Config) -> dict[str, Any] | None:
    """Train as a member of the run in `path`, and return the summary; None if a signal has ended that. Collective.

    `given` has the options as the user gave them, and `config` has them completed by the model's recipe.
    """
    with on_device(world, config.device) as (world, device), users_errors_only():
        joining = Joining(world, path, agreed(world, lambda: check_joining(config)))
        known = joining.look()
        build_for = partial(_build_member, world, device, config, joining, signals, given)
        filled, trainer = build_for(known)
        found = joining.open(trainer, write_others=partial(_write_others, filled))
        if known is None and found.ledger.run != joining.name:  # another job was first, and its data say how to read
            trainer.close()
            filled, trainer = build_for(found)
        if world.rank == 0:
            for note in notes_of(trainer.samples):
                logger.info("%s", note)
            log_account(trainer.samples)
        with trainer.driven_by_fit():
            joining.admit(trainer, found)
            summary = joining.train(trainer, signals, filled)
        trainer.close()
        trainer.mesh.close()
        return summary


def _build_member(
    world: World,
    device: Device,
    config: Config,
    joining: Joining,
    signals: Signals,
    given: Config,
    known: Known | None,
) -> tuple[Config, Trainer]:
    """Read the data as the run does, if it has begun, and make the trainer. Return the completed options, too."""
    if known is not None and known.description["caller"] != "command":
        raise another_run(joining.path, Change("a program", "the command line"))
    if known is not None:
        theirs = with_tuples(known.description["options"])
        for name in ("model", *(name for name in declarations(DataOptions) if name not in OF_A_FILE)):
            if (own := getattr(config, name)) not in (None, "auto", theirs.get(name)):  # before they read the data
                raise another_run(joining.path, Change.of(spelled(name, one) for one in (theirs.get(name), own)))
        if given.data is None and given.data_dir is None:  # the run has begun since the options were read
            data = from_rank_0(world, lambda: options_of(joining.path).get("data"))
            if data != config.data:  # else a built-in data set would count as one more site
                raise another_run(joining.path, Change(spelled("data", data), "no --data"))
        taken: dict[str, Any] = {name: theirs.get(name) for name in FROM_THE_RUN if getattr(config, name) is None}
        taken |= {"global_batch": known.ledger.rules.batch} if (config.batch or config.global_batch) is None else {}
        if given.lr is None:  # the run may have begun with other defaults than today's
            taken |= {"lr": theirs.get("lr"), "scale_lr": False}
        if given.weight_decay is None:
            taken["weight_decay"] = theirs.get("weight_decay")
        config = replace(config, **taken)
    if config.is_published:
        from mpitrain.training.command.pretrained import with_model

        config = with_model(world, config, known and joining.path, signals)
    samples = samples_for(world, config, None, known and known.schema, signals=signals)
    config, batch = sized_for(world, config, samples)
    config = config.with_rate_for(batch if known is None else known.ledger.rules.batch)
    initial = None
    if known is not None:  # as in a resume: the frozen weights are the run's, and no others are read
        asked = stored(config.described(), config)
        agreed(world, lambda: refuse_differences(joining.path, known.description, asked))
        initial = Weights(newest_in(joining.path, world)).stand_ins()
    trainer = build(world, replace(config, strategy="sync"), samples, device, initial)
    joining.options = config = replace(config, global_batch=trainer.global_batch)
    return config, trainer


def _write_others(config: Config, run: RunFolder) -> None:
    """Write the options of a new run, and the files of its pretrained model."""
    run.write_config(config)
    if is_fetched(config):
        config.published.copy_into(run.pretrained, config.takes_weights, config.lora is not None)
