"""What a trainer starts from, and the weights that a model has before any trainer gets it."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from mpitrain.base.array import Array
from mpitrain.data.samples.schema import Schema
from mpitrain.nn.container import joined, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.marks import marks_of
from mpitrain.nn.notes import notes_on


class Start(NamedTuple):
    """What a trainer starts from: some or all parameters and buffers by name, and its samples, normalised for them.

    `notes` and `warnings` are for the user.
    """

    weights: Mapping[str, Array]
    samples: Any
    notes: Sequence[str] = ()
    warnings: Sequence[str] = ()


def loaded_weights(model: Layer) -> tuple[Mapping[str, Array], Schema | None]:
    """Return the weights that `load` or `pretrained` has given to layers, and the schema of the first's run."""
    weights, schema = dict[str, Array](), None
    for path, layer in leaves(model):
        notes = notes_on(layer)
        own = notes.stored or {}
        if notes.schema is not None and layer.values:
            own, schema = {**layer.values, **layer.running, **marks_of(layer)}, schema if weights else notes.schema
        weights |= {joined(path, name): array for name, array in own.items()}
    return weights, schema
