"""Let a trainer continue a run as it was begun, where today's code reads its data or builds its network otherwise.

The command line builds its trainer from the checkpoint. A program has built its own before `fit` sees the folder. So
`upgrade` finds the run's samples, changes the network, and then gives each learner what has changed, in one step.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.data.catalogue import notes_of, reader_of
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.batch_norm import BatchNorm, SyncBatchNorm
from mpitrain.nn.layout import Layout, adapt_network
from mpitrain.training.batches.same_data import data_differ, fingerprint, known_by
from mpitrain.training.description.changes import Change, learners_of
from mpitrain.training.store.checkpoint import Checkpoint, Origin, Weights, read_schema
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.upgrade.run_texts import Built, text_changes
from mpitrain.training.upgrade.tables import has_same_options, resize
from mpitrain.training.weights.initial import schema_of_run
from mpitrain.training.weights.matching import scaled_as
from mpitrain.training.weights.start import Start

Say = Callable[[str], None]


def upgrade(trainer: BaseTrainer, saved: Checkpoint, notes: Mapping[str, Any], other_data: bool) -> None:
    """Adapt a trainer to the run of a checkpoint. Collective.

    `notes` are the checkpoint's `run_notes`. `other_data` says whether a program's samples differ from the run's.
    """

    def say(text: str) -> None:
        if trainer.world.rank == 0:
            logger.warning("%s: %s", saved.path, text)

    if saved.origin.description["caller"] == "program":
        _keep_equal_weights(trainer, saved.origin, say)
        _adapt(trainer, saved, other_data, say)
    _keep_whole_fields(trainer, notes, say)


def changes_of_text(trainer: BaseTrainer, text: str) -> Iterator[Change]:
    """Yield what differs between a trainer and a program's run of formats 2 to 7, which a `text` describes."""
    built = Built(trainer.model, trainer.update.plain, trainer.optimisation.groups)
    return text_changes(text, trainer.description, built)


def without_random_checksum(trainer: BaseTrainer, saved: Checkpoint) -> Checkpoint:
    """Drop the checksum of data that are drawn at random: up to 0.8.0, it may have had no seed. Collective."""
    own, other = (replace(trainer.options, seed=seed) for seed in (0, 1))
    shown, shown_other = (known_by(trainer.world, trainer.samples, None, one) for one in (own, other))
    checksum = fingerprint(trainer.samples, shown, own) if trainer.world.rank == 0 else ""
    is_random = data_differ(trainer.world, trainer.samples, shown_other, checksum, other)
    return saved._replace(origin=saved.origin._replace(data="")) if is_random else saved


def rolls_out_otherwise(trainer: BaseTrainer, saved: Checkpoint) -> bool:
    """Return whether the run treats missing cells in a rollout otherwise than the trainer's samples. Collective.

    Up to 0.5.0, the model's outputs filled them. The checksum of the data does not show that.
    """
    if not _keeps_missing(schema_in(trainer.samples)):
        return False
    return not _keeps_missing(agreed(trainer.world, lambda: read_schema(saved)))


def norms_begun_local(model: Layer, origin: Origin) -> list[BatchNorm]:
    """Return the batch norms that have taken the statistics of each rank in a stored run, and now would take all.

    Up to 0.7.0 they did so unasked, and a run stored no setting `local`. On one rank that was the whole batch.
    """
    norms = {path: one for path, one in descendants(model) if isinstance(one, BatchNorm) and one._sums_over_ranks}
    if not norms or origin.ranks == 1:
        return []
    stored = _stored_settings(origin)
    return [
        norm
        for path, norm in norms.items()
        if "local" not in stored.get(path, ()) and not isinstance(norm, SyncBatchNorm)
    ]


def _keeps_missing(schema: Schema | None) -> bool:
    """Return whether the data have a rollout, through which missing cells stay missing."""
    forecast = schema.forecast if schema else None
    return forecast is not None and forecast.rollout > 1 and forecast.keeps_missing


def _keep_equal_weights(trainer: BaseTrainer, origin: Origin, say: Say) -> None:
    """Let replicas count equally if they did in the run, unless the program says how they count."""
    if origin.replica_weights == "equal" and trainer.options.replica_weights is None:
        say("the run goes on with equal weights of its replicas; in a new run they count by their samples")
        for learner in trainer.bound_learners.values():
            learner.count_replicas_equally()


def _adapt(trainer: BaseTrainer, saved: Checkpoint, other_data: bool, say: Say) -> None:
    world, today, stored = trainer.world, trainer.samples, Weights(saved, latest=True)
    samples, shown = _samples_of_run(trainer, saved) if other_data else (today, trainer.shown)
    if _meaning(schema_in(samples)) != _meaning(schema_in(today)):
        say("the run goes on with its data as it has read them so far; a new run reads them otherwise")
    for note in (note for note in notes_of(samples) if note not in notes_of(today)):
        say(note)
    weights, is_resized = agreed(world, stored.stand_ins), False
    for learner in trainer.bound_learners.values():
        changed = agreed(world, partial(adapt_network, learner.model, weights))
        frozen = _frozen_in_run(learner, stored.frozen, saved.origin)
        if frozen != learner.frozen and not changed:
            say(f"the run keeps its {len(frozen)} frozen parameters; a new run has {len(learner.frozen)}")
        for layer in (gained := _gained_dropout(learner.model, saved.origin)):
            layer.dropout, changed = 0.0, True
        if gained:
            say("the run goes on without dropout of attention weights, as it began")
        for norm in (norms := norms_begun_local(learner.model, saved.origin)):
            norm._began_local, changed = True, True
        if norms:
            say("the run goes on with the batch statistics of each rank, as it began; a new run takes those of all")
        if _sizes(samples) != _sizes(today) and resize(learner.model, stored.shapes, schema_in(samples)):
            changed = is_resized = True
        if _keeps_missing(schema_in(samples)) != _keeps_missing(schema_in(today)):
            changed = True  # the rollout is a part of the network
        shapes = Layout.of(learner.model).shapes if changed else learner.partition.whole.shapes
        fits = all(name in weights and weights[name].shape == shape for name, shape in shapes.items())
        if not fits and _sizes(samples) != _sizes(today):
            raise _other_sizes(saved, samples)
        if fits and (changed or frozen != learner.frozen):
            try:
                learner.replace(Start({name: weights[name] for name in shapes}, samples), frozen)
            except ValueError as error:
                if not is_resized:
                    raise
                raise _other_sizes(saved, samples) from error  # the program's code has the size, too
        elif samples is not today:
            learner.take(samples, shown)
    trainer._connect()
    if is_resized and type(samples) is type(today):  # the program may yet give its own samples to the network
        for name in vars(today).keys() - vars(samples):
            vars(today).pop(name, None)
        vars(today).update(vars(samples))


def _other_sizes(saved: Checkpoint, samples: Any) -> UsageError:
    schema = schema_in(samples)
    keywords = f"edition={getattr(schema, 'edition', 1)}"
    if schema is not None and schema.field_axes is not None and schema.field_axes.axes:
        roles = (f"{axis.name}={axis.role}" for axis in schema.field_axes.axes if axis.role in ("space", "channel"))
        keywords += f", axes={','.join(roles)!r}"
    return UsageError(
        f"{saved.path}: its data were read with other inputs or classes than today, and the network cannot take those; "
        f"build it as it was, for load(..., {keywords})",
        agreed=True,
    )


def _samples_of_run(trainer: BaseTrainer, saved: Checkpoint) -> tuple[Any, tuple[float, ...]]:
    """Return the samples that the run has trained on, and the numbers that they are known by. Collective.

    They are the trainer's, read through the stored schema or with the stored normalisation. If the data have changed
    since, they are the trainer's as they are.
    """
    world, today, checksum = trainer.world, trainer.samples, saved.origin.data
    schema = agreed(world, lambda: read_schema(saved))
    for other in (
        partial(_read_again, today, schema),
        lambda: scaled_as(today, schema_of_run(saved, saved.origin.samples)),
        partial(_with_untamed_constants, today),
    ):
        if (samples := agreed(world, other)) is not None:
            shown = known_by(world, samples, None, trainer.options)
            if not data_differ(world, samples, shown, checksum, trainer.options):
                return samples, shown
    return today, trainer.shown


def _with_untamed_constants(samples: Any) -> Any:
    """Return a program's arrays as they were normalised up to 0.7.0; None if that is as today."""
    is_measured = isinstance(samples, Labelled) and samples.schema is None and samples.normalisation is None
    if not is_measured or samples.statistics is None:
        return None
    plain = Statistics.of(samples.train_inputs)
    return None if np.array_equal(plain, samples.statistics) else samples.normalised_by(plain)


def _read_again(samples: Any, schema: Schema | None) -> Any:
    """Return a program's samples, read through a run's `schema`; None if it has asked for others than the run's."""
    if (found := reader_of(samples)) is not None and (schema is None or has_same_options(found[1], schema)):
        with suppress(UsageError):
            return found[0](edition=1 if schema is None else schema.edition, schema=schema)
    return None


def _meaning(schema: Schema | None) -> tuple[Any, ...]:
    """Return what a reader has taken for the inputs and for the targets."""
    return () if schema is None else (schema.task, [column[:2] for column in schema.columns], schema.targets)


def _sizes(samples: Any) -> tuple[Any, ...]:
    """Return the sizes of samples on which any network depends. A length need not be among them."""
    if schema_in(samples) is None:
        return ()
    return samples.classes, samples.shape[-1:] if samples.kind not in ("text", "texts") else ()


def _frozen_in_run(learner: BoundLearner, stored: frozenset[str], origin: Origin) -> frozenset[str]:
    """Return the frozen parameters of a learner: in parts that declare theirs, those that the run has `stored` so."""
    options = origin.description.get("options")
    if options and not learner.description.own_step and options.get("freeze", []) != [*(learner.options.freeze or ())]:
        return learner.frozen  # the program has changed
    parts = [path for path, part in descendants(learner.model) if part.always_frozen or part.constant_layers]
    within = tuple(f"{path}." if path else "" for path in parts if learner.learns)
    others = frozenset(name for name in learner.frozen if not name.startswith(within))
    return others | {name for name in stored if name.startswith(within)}


def _gained_dropout(model: Layer, origin: Origin) -> list[Attention]:
    """Return the attentions that have dropout, and had none in the stored run, as `pretrained` built it up to 0.3.0."""
    had = {path for path, settings in _stored_settings(origin).items() if settings.get("dropout")}
    return [one for path, one in descendants(model) if isinstance(one, Attention) and one.dropout and path not in had]


def _stored_settings(origin: Origin) -> dict[str, Mapping[str, Any]]:
    """Return the settings of each layer of a stored run, by its path. Formats up to 7 have none."""
    return {
        joined(name, path): layer.get("settings", {})
        for name, learner in learners_of(origin.description).items()
        for path, layer in learner["network"].items()
    }


def _keep_whole_fields(trainer: BaseTrainer, notes: Mapping[str, Any], say: Say) -> None:
    """Let the loss stay a sum over each field, if a release up to 0.3.0 has begun the run."""
    if notes.get("whole_fields", True) and trainer.batches.count_whole_fields() and "whole_fields" not in notes:
        say(
            "the run keeps the loss that it began with, a sum over each field. Its RMSE so far was too large by the "
            "root of a field's size, and is right from here on"
        )
