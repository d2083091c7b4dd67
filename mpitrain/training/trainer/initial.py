"""The weights that a trainer starts from: given ones, those of a run or a file, or those that `load` has bound."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import Array
from mpitrain.data.array_files import open_safetensors
from mpitrain.data.labelled import Labelled
from mpitrain.data.normalise import Statistics
from mpitrain.data.samples import Form
from mpitrain.data.scaling import Scaling
from mpitrain.data.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.log import logger
from mpitrain.nn.container import joined, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.notes import notes_on
from mpitrain.nn.selection import select
from mpitrain.training.store.checkpoint import Checkpoint, Weights, newest_in, read_schema
from mpitrain.training.store.run_folder import RunFolder

Initial = Mapping[str, Array] | str | PathLike[str] | None


class Start(NamedTuple):
    """Some or all parameters and buffers by name, and the normalisation of the inputs that they were trained on."""

    weights: Mapping[str, Array]
    normalisation: Statistics | None = None


class Without(Mapping[str, Array]):
    """The `arrays` without some `names`. An array is read only when it is asked for."""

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


def start_of(model: Layer, initial: Initial, reinitialise: str | Sequence[str], where: str = "initial") -> Start:
    """Return what the network starts from. Raise `UsageError`, which names `where`, if that does not fit it."""
    layout, start = Layout.of(model), _loaded(model) if initial is None else _read(initial)
    drawn = set(select(model, reinitialise, "reinitialise") if reinitialise else ())
    layers = {name.rpartition(".")[0] for name in drawn}
    drawn |= {buffer.name for buffer in layout.buffers if buffer.name.rpartition(".")[0] in layers}
    weights = Without(start.weights, drawn) if drawn else start.weights
    if initial is not None:
        kept = layout.only(layout.parameters.keys() - drawn)
        kept = replace(kept, buffers=tuple(buffer for buffer in layout.buffers if buffer.name not in drawn))
        try:
            kept.check(weights, where if isinstance(initial, Mapping) else str(initial))
        except UsageError as error:
            if "expected shape" not in str(error):
                raise
            raise UsageError(f"{error}; to draw a layer anew, such as a head, name it in reinitialise") from None
    return start._replace(weights=weights)


def _read(initial: Initial) -> Start:
    if not isinstance(initial, str | PathLike):
        return Start(initial or {})
    path = Path(initial)
    run = path if path.is_dir() else path.parent
    if not path.is_dir() and not RunFolder(run).saved_steps:
        return Start(open_safetensors(path))
    checkpoint = newest_in(run)
    weights = Weights(checkpoint).lazy() if path.is_dir() else open_safetensors(path)
    return Start(weights, Scaling.of(checkpoint.origin.samples, None).of_inputs)


def schema_of_run(checkpoint: Checkpoint, form: Form | None) -> Schema:
    """Return what is known of the data of a run: its stored schema, or as much as their `form` says."""
    schema = read_schema(checkpoint)
    if schema is None:
        return Schema(kind="features") if form is None else Schema.of_form(form)
    return replace(schema, mean=form.mean, deviation=form.deviation) if form is not None and form.mean else schema


def _loaded(model: Layer) -> Start:
    start = Start({})
    for path, layer in leaves(model):
        notes = notes_on(layer)
        if (schema := notes.schema) is not None and layer.values:
            own = {joined(path, name): array for name, array in {**layer.values, **layer.running}.items()}
            statistics = Statistics(np.array(schema.mean), np.array(schema.deviation)) if schema.mean else None
            start = Start({**start.weights, **own}, start.normalisation if start.weights else statistics)
        elif notes.stored:
            own = {joined(path, name): array for name, array in notes.stored.items()}
            start = start._replace(weights={**start.weights, **own})
    return start


def describe_start(model: Layer, start: Start) -> None:
    """Say what a trainer without `initial` does with the weights that its network has."""
    names = [parameter.name for parameter in model.parameters()]
    if any(notes_on(layer).stored for _, layer in leaves(model)):
        return  # as everybody expects of a published model
    if taken := sum(name in start.weights for name in names):
        logger.info("the training starts from the loaded weights, for %d of %d parameters", taken, len(names))
    elif notes_on(model).loaded:
        logger.warning("the training starts from random weights: to keep those of load_weights, pass them as initial=")


def normalised_as_before(samples: Any, start: Start, speak: bool) -> Any:
    """Return the samples with the normalisation that the starting weights were trained with, if they can take it."""
    before = start.normalisation
    if before is None or not start.weights:
        return samples
    own = samples.statistics if isinstance(samples, Labelled) else None
    if own is not None and np.shape(own.mean) == np.shape(before.mean):
        return replace(samples, normalisation=before)
    if speak and own is None:
        logger.warning(
            "the starting weights were trained on inputs with the mean %s and the deviation %s, normalised; these "
            "samples are not: do that yourself, or use Features, Images or Series",
            *(np.array2string(numbers, precision=4, threshold=8) for numbers in before),
        )
    return samples
