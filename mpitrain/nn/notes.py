"""What is known of the weights that a layer is bound to: where they come from, and which are frozen or shared.

The notes belong to the mapping in `layer.values`, not to the layer. So whoever saves and restores that mapping, or
copies or pickles the layer, takes them along. They are never changed in place: shallow copies of a layer share the
mapping. The notes about a network as a whole are with the values of its outermost layer, which may have no arrays.
"""

from collections.abc import Mapping
from copy import copy
from typing import TYPE_CHECKING, Any, NamedTuple

from mpitrain.array import Array

if TYPE_CHECKING:
    from mpitrain.nn.layer import Layer


class WeightNotes(NamedTuple):
    """The notes on the values of one layer. The last two stay when it is bound to other arrays; see `rebind`.

    Attributes:
        frozen: The parameters that do not learn: nobody reads their gradients.
        shared: The parameters whose gradient a later layer has already written (tied weights).
        loaded: Of a whole network: `load_weights` has bound it, and no trainer since.
        schema: If `mpitrain.load` has bound them, the `Schema` of that run's data. The next trainer starts from them.
        stored: Weights in files, from which every trainer starts; see stored_weights.py.
        scaling: Of a whole network: the `Scaling` of its training data, for `predict`.
    """

    frozen: frozenset[str] = frozenset()
    shared: frozenset[str] = frozenset()
    loaded: bool = False
    schema: Any = None
    stored: Mapping[str, Any] | None = None
    scaling: Any = None


NO_NOTES = WeightNotes()


class NotedValues(dict[str, Array]):
    """The values of a layer, with notes. Mappings that are no dicts have an attribute `notes` of their own."""

    notes = NO_NOTES


def notes_on(layer: "Layer") -> WeightNotes:
    """Return what is known of the weights that the layer has now."""
    return getattr(layer.values, "notes", NO_NOTES)


def annotate(layer: "Layer", **notes: Any) -> None:
    """Give the layer the same values, with these fields of their `WeightNotes` replaced."""
    old, values = notes_on(layer), layer.values
    # Nothing is stored for a container of a user that has something else by the name `values`, such as a layer.
    if isinstance(values, Mapping) and any(getattr(old, name) is not note for name, note in notes.items()):
        noted: Any = copy(values) if hasattr(values, "notes") else NotedValues(values)
        noted.notes = old._replace(**notes)
        layer.values = noted


def rebind(layer: "Layer", *arrays: Mapping[str, Array]) -> None:
    """Bind the layer to values, gradients and buffers. Keep only the notes that are not about the earlier arrays."""
    old = notes_on(layer)
    if old is NO_NOTES:
        layer.bind(*arrays)
        return
    annotate(layer, **NO_NOTES._asdict())  # the `bind` of a container leaves its own values as they are
    layer.bind(*arrays)
    annotate(layer, stored=old.stored, scaling=old.scaling)
