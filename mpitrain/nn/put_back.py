"""Trials of a model that leave no trace in it."""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.process.ownership import is_ours, package_of
from mpitrain.nn.attributes import attributes_of, generator_state, is_followed, is_numbers, set_generator_state
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Layer
from mpitrain.nn.layer_attributes import holder_of, internal_names
from mpitrain.ops.tape.traced import Traced

Undo = Callable[[], None]


@contextmanager
def state_put_back(model: Layer) -> Iterator[None]:
    """Undo at the end what a block does to the attributes of a model's custom layers, and to all its buffers.

    That includes the contents of arrays, lists, dicts and the program's objects, and the states of generators that the
    layers keep. It omits the parameters, to which arrays the layers are bound, and the global generators.
    """
    undos, seen = list[Undo](), set[int]()
    for _, layer in descendants(model):
        for array in layer.running.values() if not layer.children() else ():
            undos += _undos(array, seen, "")
        if not is_ours(type(layer)) and id(holder := holder_of(layer)) not in seen:
            seen.add(id(holder))
            omitted = internal_names(holder) - {"_draws_outside"}
            kept = {name: value for name, value in vars(holder).items() if name not in omitted}
            undos.append(partial(_put_attributes, holder, kept, omitted))
            for value in kept.values():
                undos += _undos(value, seen, package_of(type(holder)))
    try:
        yield
    finally:
        for undo in undos:
            undo()


def _undos(value: Any, seen: set[int], package: str) -> Iterator[Undo]:
    """Yield the functions that give a value, and all in it, the present content again."""
    if isinstance(value, bool | int | float | str | np.generic | None) or id(value) in seen:
        return
    seen.add(id(value))
    parts: list[Any] = []
    if type(value) is Traced:
        yield partial(_put_attributes, value, {name: getattr(value, name) for name in ("value", "tape", "place")}, None)
        parts = [value.value]
    elif is_numbers(value):
        if getattr(value.flags, "writeable", True):
            yield partial(_put_numbers, value, value.copy())
    elif (state := generator_state(value)) is not None:
        yield partial(set_generator_state, value, state)
    elif is_followed(type(value), package):
        if isinstance(value, dict | list | deque | set):
            yield partial(_put_items, value, list(value.items() if isinstance(value, dict) else value))
        if isinstance(value, dict | list | deque | tuple):
            parts = list(value.values() if isinstance(value, dict) else value)
        yield partial(_put_attributes, value, attributes_of(value), ())
        parts += attributes_of(value).values()
    for part in parts:
        yield from _undos(part, seen, package)


def _put_attributes(thing: Any, kept: dict[str, Any], omitted: Any) -> None:
    """Give a thing the attributes that it has `kept`, and remove those that are new and not `omitted`."""
    space = getattr(thing, "__dict__", {})
    for name in [name for name in space if name not in kept and name not in omitted]:
        del space[name]
    for name, value in kept.items():
        if hasattr(thing, "__dict__"):
            space[name] = value
        else:
            object.__setattr__(thing, name, value)


def _put_numbers(array: Array, kept: Array) -> None:
    if to_host(array).tobytes() != to_host(kept).tobytes():  # others may share a constant, and be reading it
        array[...] = kept


def _put_items(container: Any, items: list[Any]) -> None:
    container.clear()
    if isinstance(container, dict):
        for key, value in items:
            container[key] = value
    else:
        (container.update if isinstance(container, set) else container.extend)(items)
