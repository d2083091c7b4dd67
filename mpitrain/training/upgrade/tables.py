"""Programs whose table was read with other inputs or classes when their run began.

A program sizes its layers by its samples before `fit` sees the run. So these layers get the stored sizes.
"""

from collections.abc import Mapping
from itertools import combinations
from typing import Any

from mpitrain.data.loading.request import Options
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import folded
from mpitrain.nn.container import joined, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout

Shapes = Mapping[str, tuple[int, ...]]


def has_same_options(options: Options, schema: Schema) -> bool:
    """Return whether a run's data were read with these `options`. Of an older run, whether its `schema` allows that."""
    if schema.options is not None:
        differing = {*schema.options} ^ {*options.chosen()}
        return all(one.startswith("encoding=") for one in differing)  # earlier releases have guessed that
    kinds = {folded(column.name): column.kind for column in schema.columns}
    stored = set(map(folded, schema.targets))
    inputs, targets = set(map(folded, options.inputs)), set(map(folded, options.target))
    return (
        (not targets or not stored or targets == stored)
        and (not inputs or not kinds or inputs - stored == kinds.keys() - stored)
        and kinds.keys().isdisjoint(map(folded, options.ignore))
        and all(kinds.get(folded(name)) == "number" for name in options.numbers if kinds)
        and all(kinds.get(folded(name)) == "category" for name in options.categories if kinds.keys() >= {folded(name)})
        and (schema.kind != "text" or bool(kinds) or options.sequence in (None, *schema.shape[:1]))
    )


def other_sizes(model: Layer, shapes: Shapes, schema: Schema | None) -> dict[int, int]:
    """Return the stored size for each other one of a model, if an older table's inputs or classes explain them all.

    `shapes` are the stored ones. A size may be a multiple of these.
    """
    if schema is None or not schema.columns or (schema.options is not None and schema.edition == Schema.edition):
        return {}
    pairs = ((own, shapes.get(name, own)) for name, own in Layout.of(model).shapes.items())
    sizes = {(now, was) for own, stored in pairs for now, was in zip(own, stored, strict=False) if now != was}
    of_data = [(now, was) for now, was in sizes if was in (*schema.shape[-1:], len(schema.classes))]
    fits = all(any(now * then == was * today for today, then in of_data) for now, was in sizes)
    return dict(sizes) if fits else {}


def resize(model: Layer, shapes: Shapes, schema: Schema | None) -> bool:
    """Give a model the stored `shapes`, if it has `other_sizes`. Return True if any layer has changed."""
    sizes = other_sizes(model, shapes, schema)
    return bool(sizes) and any([_resize_layer(layer, path, shapes, sizes) for path, layer in leaves(model)])


def _resize_layer(layer: Layer, path: str, shapes: Shapes, sizes: Mapping[int, int]) -> bool:
    """Change as few attributes of a layer to other `sizes` as give it the stored shapes. Return True if it changes."""
    before, own = dict(vars(layer)), _shapes_of(layer)
    wanted = {name: shapes.get(joined(path, name), shape) for name, shape in own.items()}
    others = [(name, other) for name, value in before.items() if (other := _with_sizes(value, sizes)) is not value]
    for chosen in (some for count in range(1, 4) for some in combinations(others, count) if wanted != own):
        vars(layer).update(chosen)
        if _shapes_of(layer) == wanted:
            return True
        vars(layer).update(before)
    return False


def _shapes_of(layer: Layer) -> dict[str, tuple[int, ...]]:
    return {one.name: one.shape for one in layer.parameters()} | {one.name: one.shape for one in layer.buffers()}


def _with_sizes(value: Any, sizes: Mapping[int, int]) -> Any:
    """Return a number or a shape with other `sizes`; the same object if it has none of them."""
    if type(value) is tuple and any(type(one) is int and one in sizes for one in value):
        return tuple(_with_sizes(one, sizes) for one in value)
    return sizes.get(value, value) if type(value) is int else value
