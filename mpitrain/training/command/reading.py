"""The samples of a configuration, read by all ranks; and the schema of a run, also of one that has stored none."""

from dataclasses import replace
from pathlib import Path

from mpitrain.data.catalogue import locate
from mpitrain.data.editions import EDITION
from mpitrain.data.loading.request import Purpose
from mpitrain.data.samples.protocols import DescribedSamples
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.training.command.config import Config
from mpitrain.training.command.preparation import read_together
from mpitrain.training.loop.signals import Signals
from mpitrain.training.store.checkpoint import Checkpoint, read_schema
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.world import World


def samples_for(
    world: World,
    config: Config,
    run: Path | None = None,
    schema: Schema | None = None,
    purpose: Purpose = "train",
    edition: int = EDITION,
    signals: Signals | None = None,
) -> DescribedSamples:
    """Return the data of a configuration, as `Config.load` does. The cache is beside `run`, if given. Collective."""
    runs = config.run_dir if run is None else RunFolder(run).path.absolute().parent
    source = None if config.is_embedded else agreed(world, lambda: locate(config.recipe.data, config.data_dir))
    return read_together(
        world, source, config.progress, lambda team: config.load(schema, purpose, edition, team, runs), signals
    )


def schema_of(world: World, config: Config, run: Path, checkpoint: Checkpoint) -> Schema | None:
    """Return the schema of a run. Collective.

    A checkpoint before format 4 has none. It is then made of the run's own data, if they are still there and have the
    stored shape, else of the little that the checkpoint says. None: that is nothing, as in format 1.
    """
    schema, form = agreed(world, lambda: read_schema(checkpoint)), checkpoint.origin.samples
    if schema is not None:
        return schema
    try:
        own = samples_for(world, replace(config, progress="none"), run, edition=1)
    except UsageError:
        return None if form is None else Schema.of_form(form)
    schema = replace(own.schema, edition=1)  # type: ignore[attr-defined]
    if form is None:
        return schema
    if (own.shape, own.classes, getattr(own, "cardinalities", ())) != (form.shape, form.classes, form.cardinalities):
        return Schema.of_form(form)
    return replace(schema, mean=form.mean, deviation=form.deviation) if form.mean else schema
