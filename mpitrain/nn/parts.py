"""Layers inside a layer that is no container, such as the projections of an attention.

The owner has them in a dict `parts`. To the rest of the package it is one layer and one unit, with parameters such as
`qkv.weight`. A part is never bound. For each use, `bound_part` shows it what the owner's arrays are at that moment.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from mpitrain.base.array import Array
from mpitrain.nn.layer import Layer, Parameter
from mpitrain.nn.notes import NO_NOTES, WeightNotes


def parameters_of_parts(parts: Mapping[str, Layer]) -> tuple[Parameter, ...]:
    """Return the parameters of all parts, each behind the name of its part."""
    return tuple(Parameter(f"{name}.{one.name}", *one[1:]) for name, part in parts.items() for one in part.parameters())


def names_within(names: Iterable[str], prefix: str) -> frozenset[str]:
    """Return the rest of each name that starts with the `prefix`."""
    return frozenset([name.removeprefix(prefix) for name in names if name.startswith(prefix)])


def bound_part(owner: Any, name: str) -> Layer:
    """Return a copy of `owner.parts[name]` that uses the owner's values and gradients."""
    part, prefix = owner.parts[name], f"{name}."
    bound: Layer = object.__new__(type(part))
    values = owner.values
    notes = getattr(values, "notes", NO_NOTES)
    if notes.frozen or notes.shared:
        notes = notes._replace(
            frozen=names_within(notes.frozen, prefix),
            shared=names_within(notes.shared, prefix),
            as_stored=None if notes.as_stored is None else _Within(notes.as_stored, prefix),
        )
    bound.__dict__ = vars(part) | {
        "values": _Within(values, prefix, notes),
        "gradients": _Within(owner.gradients, prefix),
    }
    return bound


class _Within(Mapping[str, Array]):
    """The arrays whose names start with a prefix, by the rest of their names."""

    def __init__(self, arrays: Mapping[str, Array], prefix: str, notes: WeightNotes = NO_NOTES):
        self._arrays, self._prefix, self.notes = arrays, prefix, notes

    def __getitem__(self, name: str) -> Array:
        return self._arrays[self._prefix + name]

    def __iter__(self) -> Iterator[str]:
        return (name.removeprefix(self._prefix) for name in self._arrays if name.startswith(self._prefix))

    def __len__(self) -> int:
        return len(names_within(self._arrays, self._prefix))
