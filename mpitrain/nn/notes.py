"""What is known of the weights that a layer is bound to: where they come from, and which are frozen or shared.

The notes belong to the mapping in `layer.values`, not to the layer. So whoever saves and restores that mapping, or
copies or pickles the layer, takes them along. They are never changed in place: shallow copies of a layer share the
mapping. The notes about a network as a whole are with the values of its outermost layer, which may have no arrays.
"""

from collections.abc import Iterator, Mapping
from copy import copy
from typing import Any, NamedTuple, Protocol

from mpitrain.base.array import Array
from mpitrain.base.process.ownership import is_ours
from mpitrain.ops.cast import converted


class HasValues(Protocol):
    """A layer, as far as its notes go."""

    values: Any


class WeightNotes(NamedTuple):
    """The notes on the values of one layer. Some stay when it is bound to other arrays; see `rebind`.

    Attributes:
        frozen: The parameters that do not learn: nobody reads their gradients.
        shared: The parameters whose gradient a later layer has already written (tied weights).
        as_stored: The values, if some are frozen: those may be of a half type. See `as_stored`.
        dtype: With those, the type in which the layer computes.
        is_replica: They are those of one replica among several that train models of their own.
        schema: If a trainer or `mpitrain.load` has bound them, the `Schema` of that run's data.
        split: If `fit` has trained them or `mpitrain.load` has bound them, the run's; see batches/held_out.py.
        stored: The weights that it was given in files; see stored_weights.py.
        scaling: Of a whole network: the `Scaling` of its training data, for `predict`.
        precision: Of a whole network: that in which `predict` computes.
        input_shapes: Of a whole network: the shape and the type of each input of one sample of its trainer.
        share: If a trainer has bound them, what it keeps of them on this rank; see weights/start.py.
    """

    frozen: frozenset[str] = frozenset()
    shared: frozenset[str] = frozenset()
    as_stored: Mapping[str, Array] | None = None
    dtype: Any = None
    is_replica: bool = False
    schema: Any = None
    split: Mapping[str, Any] | None = None
    stored: Mapping[str, Any] | None = None
    scaling: Any = None
    precision: str = "fp32"
    input_shapes: tuple[tuple[tuple[int, ...], str], ...] = ()
    share: Any = None


NO_NOTES = WeightNotes()


class NotedValues(dict[str, Array]):
    """The values of a layer, with notes. Mappings that are no dicts have an attribute `notes` of their own."""

    notes = NO_NOTES


class Converting(Mapping[str, Array]):
    """The values of a layer in the type in which it computes. One that is stored in another is converted when read."""

    def __init__(self, stored: Mapping[str, Array], dtype: Any, notes: WeightNotes):
        self._stored, self._dtype = stored, dtype
        self.notes = notes._replace(as_stored=stored, dtype=dtype)

    def __getitem__(self, name: str) -> Array:
        array = self._stored[name]
        if array.dtype != self._dtype:
            array = converted(array, self._dtype)
            array.flags.writeable = False  # a change would be lost
        return array

    def __contains__(self, name: object) -> bool:
        return name in self._stored

    def __iter__(self) -> Iterator[str]:
        return iter(self._stored)

    def __len__(self) -> int:
        return len(self._stored)


def as_stored(layer: HasValues, name: str) -> Array:
    """Return a parameter without converting it: a frozen matrix may be of a half type, which `matmul` takes as b."""
    values = layer.values
    notes = getattr(values, "notes", NO_NOTES)
    stored = notes.as_stored
    return stored[name] if stored is not None and name in notes.frozen and name in stored else values[name]


class ShapeOnly(NamedTuple):
    """What a layer keeps of an input whose numbers no gradient needs."""

    shape: tuple[int, ...]


def is_built_in(layer: HasValues) -> bool:
    """Return whether the layer's own class is one of mpitrain's. What holds for that need not hold for a subclass."""
    return is_ours(type(layer))


def kept_for_weight(layer: HasValues, x: Array) -> Any:
    """Return the input `x`, or only its shape if the layer's `weight` is frozen. A user's subclass may need more."""
    is_needless = "weight" in notes_on(layer).frozen and is_built_in(layer)
    return ShapeOnly(x.shape) if is_needless else x


def notes_on(layer: HasValues) -> WeightNotes:
    """Return what is known of the weights that the layer has now."""
    return getattr(layer.values, "notes", NO_NOTES)


def annotate(layer: HasValues, **notes: Any) -> None:
    """Give the layer the same values, with these fields of their `WeightNotes` replaced."""
    old, values = notes_on(layer), layer.values
    # Nothing is stored for a container of a user that has something else by the name `values`, such as a layer.
    if isinstance(values, Mapping) and any(getattr(old, name) is not note for name, note in notes.items()):
        noted: Any = copy(values) if hasattr(values, "notes") else NotedValues(values)
        noted.notes = old._replace(**notes)
        layer.values = noted


def rebind(layer: Any, *arrays: Mapping[str, Array]) -> None:
    """Bind the layer to values, gradients and buffers. Keep only the notes that are not about the earlier arrays."""
    old = notes_on(layer)
    if old is NO_NOTES:
        layer.bind(*arrays)
        return
    annotate(layer, **NO_NOTES._asdict())  # the `bind` of a container leaves its own values as they are
    layer.bind(*arrays)
    annotate(layer, stored=old.stored, scaling=old.scaling, input_shapes=old.input_shapes)
