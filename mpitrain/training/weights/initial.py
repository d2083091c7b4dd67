"""A trainer's initial weights: given as arrays, read from a run or a file, or taken from the model."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any

from mpitrain.base.array import Array
from mpitrain.base.messages.log import logger
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, leaves
from mpitrain.nn.declaration import is_pretrained
from mpitrain.nn.hooks import check_calls
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout, WrongShape, take_shapes
from mpitrain.nn.marks import take_marks
from mpitrain.nn.notes import notes_on
from mpitrain.nn.omitted_weights import completed
from mpitrain.nn.selection import select
from mpitrain.nn.state_in_weights import take_attributes
from mpitrain.training.batches.held_out import refuse_trained_on
from mpitrain.training.store.checkpoint import Checkpoint, Weights, newest_in, open_weights, read_schema, stored_split
from mpitrain.training.store.export_metadata import exported_schema
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.torch_state import refuse_torch
from mpitrain.training.upgrade.weights import with_marks, with_marks_of_export, with_own_adapters
from mpitrain.training.weights.start import Start, schema_of_weights, weights_of
from mpitrain.world import World

Initial = Mapping[str, Array] | str | PathLike[str] | None


class Without(Mapping[str, Array]):
    """A view of the mapping `arrays` that hides the given `names`. An array is read only on access."""

    def __init__(self, arrays: Mapping[str, Array], names: Collection[str]):
        self._arrays, self._names = arrays, dict.fromkeys(name for name in arrays if name not in names)

    def __getitem__(self, name: str) -> Array:
        if name not in self._names:
            raise KeyError(name)
        return self._arrays[name]

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def start_of(
    world: World,
    model: Layer,
    initial: Initial | Start,
    reinitialise: str | Sequence[str],
    samples: Any,
    matches: bool = True,
) -> Start:
    """Return the model's `Start`, or `initial` if that is one. The model's token tables may grow. Collective.

    If `matches` is true, the weights of a run are matched to the samples; see matching.py. That needs a model which
    takes the inputs and predicts the targets. Otherwise the weights must fit unchanged.

    Raises:
        UsageError: The `initial` weights cannot be read, or do not fit the model. Or the ranks' models differ. Or
            the weights were trained on samples that are now held out.
    """
    if isinstance(initial, Start):
        return initial
    agreed(world, lambda: check_calls(model, is_called=not matches))
    parts = [(path, part) for path, part in descendants(model) if is_pretrained(part)]
    for _, part in parts:
        part._shrink_tables()
    own = {} if initial is not None else weights_of(world, model, agreed(world, lambda: _drawn(model, reinitialise)))
    start = agreed(world, lambda: _own_start(model, initial, own, reinitialise, samples, matches))
    for path, part in parts:
        from mpitrain.training.weights.token_tables import with_grown_tables

        start = with_grown_tables(world, start, samples, model, path, part)
    take_marks(model, start.weights)
    split = from_rank_0(world, lambda: _split_of_run(model, initial)) if start.weights else {}
    refuse_trained_on(world, start.samples, split)
    return start._replace(split=split)


def _split_of_run(model: Layer, initial: Initial) -> Mapping[str, Any]:
    """Return the data split stored by the run that trained the initial weights; empty if there is no such run."""
    if initial is None:
        return next(filter(None, (notes_on(layer).split for _, layer in descendants(model))), {})
    if not isinstance(initial, str | PathLike):
        return {}
    if (path := Path(initial)).is_dir():
        return stored_split(newest_in(path))
    is_in_run = exported_schema(path) is None and RunFolder(path.parent).saved_steps
    return stored_split(newest_in(path.parent)) if is_in_run else {}


def _drawn(model: Layer, reinitialise: str | Sequence[str]) -> set[str]:
    """Return the names of the parameters that match `reinitialise`, and of the buffers of their layers."""
    drawn = set(select(model, reinitialise, "reinitialise") if reinitialise else ())
    layers = {name.rpartition(".")[0] for name in drawn}
    return drawn | {buffer.name for buffer in model.buffers() if buffer.name.rpartition(".")[0] in layers}


def _own_start(
    model: Layer,
    initial: Initial,
    own: Mapping[str, Array],
    reinitialise: str | Sequence[str],
    samples: Any,
    matches: bool,
) -> Start:
    """Build this rank's `Start` from the `initial` weights or, if these are None, from the model's weights, `own`."""
    weights, before = (own, schema_of_weights(model)) if initial is None else _read(initial)
    if initial is not None:
        take_shapes(model, weights)
    layout, where = Layout.of(model), "initial" if isinstance(initial, Mapping) else str(initial)
    weights = with_own_adapters(model, completed(model, weights, where))
    drawn = _drawn(model, reinitialise)
    start = Start(Without(weights, drawn) if drawn else weights, samples)
    if before is not None and start.weights and layout.parameters:
        from mpitrain.training.weights.matching import Matching, check_needs_no_matching

        if matches:
            matched = Matching(model, start.weights, before, samples)
            drawn |= matched.drawn
            weights = Without({**weights, **matched.changed}, drawn)
            start = Start(weights, matched.samples, matched.notes, matched.warnings)
        else:
            check_needs_no_matching(model, start.weights, before, samples)
    if initial is None:
        return _with_note(model, start)
    kept = layout.only(layout.parameters.keys() - drawn)
    kept = replace(kept, buffers=tuple(buffer for buffer in layout.buffers if buffer.name not in drawn))
    try:
        kept.check(start.weights, where)
    except WrongShape as error:
        raise UsageError(f"{error}; to draw a layer anew, such as a head, name it in reinitialise") from None
    take_attributes(model, weights, drawn)
    return start


def describe_start(start: Start) -> None:
    """Log the notes and warnings about the initial weights."""
    for note in start.notes:
        logger.info("%s", note)
    for warning in start.warnings:
        logger.warning("%s", warning)


def _read(initial: Initial) -> tuple[Mapping[str, Array], Schema | None]:
    """Return the `initial` weights, and the schema of their training data if they come from a run or its export."""
    if not isinstance(initial, str | PathLike):
        return initial or {}, None
    path = Path(initial)
    refuse_torch(path if path.is_dir() else path.parent)
    if path.is_dir():
        checkpoint = newest_in(path)
        return Weights(checkpoint).lazy(), schema_of_run(checkpoint, checkpoint.origin.samples)
    weights: Mapping[str, Array] = open_weights(path)
    schema = exported_schema(path)
    if schema is None and RunFolder(path.parent).saved_steps:
        checkpoint = newest_in(path.parent)
        weights = with_marks(weights, Weights(checkpoint).marks)
        schema = schema_of_run(checkpoint, checkpoint.origin.samples)
    elif schema is not None:
        weights = with_marks_of_export(weights, path)
    return weights, schema


def schema_of_run(checkpoint: Checkpoint, form: Form | None) -> Schema:
    """Return the schema of a stored run's data, completed from `form`."""
    return schema_of_data(read_schema(checkpoint), form)


def schema_of_data(schema: Schema | None, form: Form | None) -> Schema:
    """Return `schema` with the normalisation of `form`, if any. Without a schema, build one from `form`."""
    if schema is None:
        return Schema(kind="features") if form is None else Schema.of_form(form)
    return replace(schema, mean=form.mean, deviation=form.deviation) if form is not None and form.mean else schema


def _with_note(model: Layer, start: Start) -> Start:
    """Add the note that a trainer without `initial` starts from the weights that its model has."""
    if any(notes_on(layer).stored for _, layer in leaves(model)):
        return start  # as everybody expects of a pretrained model
    names = [parameter.name for parameter in model.parameters()]
    if taken := sum(name in start.weights for name in names):
        note = f"the training starts from the weights that the model has, for {taken} of {len(names)} parameters"
        return start._replace(notes=[note, *start.notes])
    return start
