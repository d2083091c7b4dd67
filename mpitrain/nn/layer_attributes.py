"""The attributes of custom layers among a model's weights: their arrays, and the plain values that training changes.

    block.mean                 an array, or a number, by the path of its attribute
    block.tables.0             one in a list
    block.stored_attributes    JSON, as bytes: how these make the attributes of `block`; see attributes.py

So they travel with the weights, to checkpoints, best weights, exports and other trainers.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import parsing
from mpitrain.base.process.ownership import is_ours, package_of
from mpitrain.errors import UsageError
from mpitrain.nn.attributes import MISSING, Decoder, Encoded, Encoder, not_stored_by, public_tree
from mpitrain.nn.container import Wrapper, joined
from mpitrain.nn.layer import Layer

INDEX = "stored_attributes"

CHANGING = "_changing_attributes"
"""Names the attributes of a layer that some training has changed. They are stored even if the next leaves them."""

BOUND = ("values", "gradients", "running", "path", "_draws_outside", CHANGING)
"""What mpitrain sets on any layer."""


class Stored(NamedTuple):
    """An attribute among the weights. One whose ranks have `own_values` by design has no `value` there."""

    value: Encoded
    is_constant: bool
    own_values: bool = False


def holder_of(layer: Layer) -> Layer:
    """Return the object whose attributes a layer's code uses: for a trainer's copy of a module, the original."""
    return layer._source if layer._runs_on_tape else layer  # type: ignore[attr-defined]


def holders_in(model: Layer) -> dict[str, Layer]:
    """Return `holder_of` each custom layer of a model, by its first path."""
    found: dict[int, tuple[str, Layer]] = {}
    for path, layer in _layers_in(model, ""):
        if not is_ours(type(layer)):
            found.setdefault(id(holder_of(layer)), (path, holder_of(layer)))
    return dict(found.values())


def _layers_in(layer: Layer, path: str) -> Iterator[tuple[str, Layer]]:
    """Do as `descendants`, but look through a trainer's wrappers."""
    while isinstance(layer, Wrapper):
        layer = layer.layer
    yield path, layer
    for name, child in layer.children().items():
        yield from _layers_in(child, joined(path, name))


def internal_names(layer: Layer) -> set[str]:
    """Return the names of the attributes that mpitrain keeps on a layer."""
    ours = {name for base in type(layer).__mro__ if is_ours(base) for name in vars(base) if name.startswith("_")}
    return {*BOUND, *ours, "forward", *(("layers", "ties") if layer.children() and not layer._runs_on_tape else ())}


def omitted_names(layer: Layer) -> set[str]:
    """Return the names of the attributes of a layer that no run stores."""
    return internal_names(layer) | not_stored_by(layer)


def note_changing(layer: Layer, names: Collection[str]) -> None:
    """Note that a training has changed some attributes of a layer."""
    if names:
        vars(layer)[CHANGING] = frozenset({*names, *vars(layer).get(CHANGING, ())})


def as_weights(path: str, attributes: Mapping[str, Stored], taken: Collection[str]) -> dict[str, np.ndarray]:
    """Return the entries among the weights for the `attributes` of one layer. Other weights have `taken` some names."""
    found, index = dict[str, np.ndarray](), {}
    for name, (value, is_constant, own_values) in attributes.items():
        keys = {}
        for key, array in value.arrays.items():
            keys[key] = key
            while joined(path, keys[key]) in taken or joined(path, keys[key]) in found:
                keys[key] += "'"
            found[joined(path, keys[key])] = array
        tree = public_tree(value.tree, name)
        index[name] = {"tree": tree, "arrays": keys, "constant": is_constant, "own_values": own_values}
    return found | {joined(path, INDEX): np.frombuffer(json.dumps(index).encode(), np.uint8)} if index else {}


def _stored_in(weights: Mapping[str, Any]) -> Iterator[tuple[str, str, Stored, list[str]]]:
    """Yield each attribute among some weights: its layer's path, its name, itself, and the names of its arrays."""
    for key in [key for key in weights if key.rpartition(".")[2] == INDEX]:
        path = key.rpartition(".")[0]
        with parsing(f"{key}: damaged", "expected it as it was stored; leave that array unchanged", *DAMAGE):
            for name, one in json.loads(np.asarray(weights[key]).astype(np.uint8).tobytes()).items():
                names = {own: joined(path, key) for own, key in one["arrays"].items() if joined(path, key) in weights}
                value = Encoded(one["tree"], {own: weights[key] for own, key in names.items()}, {})
                yield path, name, Stored(value, one["constant"], one["own_values"]), list(names.values())


DAMAGE = (KeyError, TypeError, AttributeError)


def attribute_arrays(weights: Mapping[str, Any]) -> list[str]:
    """Return the names of the arrays and numbers among some weights that belong to attributes."""
    return [key for *_, keys in _stored_in(weights) for key in keys]


def attribute_names(weights: Mapping[str, Any]) -> set[str]:
    """Return the names of all entries among some weights that are no parameters, buffers or marks."""
    return {*attribute_arrays(weights), *(key for key in weights if key.rpartition(".")[2] == INDEX)}


def take_attributes(model: Layer, weights: Mapping[str, Any], drawn: Collection[str] = ()) -> None:
    """Give a model's custom layers the attributes among some `weights`; but not those whose parameters are all `drawn`.

    Raises:
        UsageError: The ranks of the training had values of their own in an attribute, and have changed them.
    """
    if not any(key.rpartition(".")[2] == INDEX for key in weights):
        return
    holders = holders_in(model)
    for path, layer in list(holders.items()) if drawn else ():
        if layer.parameters() and all(joined(path, one.name) in drawn for one in layer.parameters()):
            del holders[path]
    give_attributes(holders, weights, np, False, {}, keeps_shapes=bool(drawn))


def give_attributes(
    holders: Mapping[str, Layer],
    weights: Mapping[str, Any],
    xp: Any,
    own: bool,
    copies: Mapping[str, Any],
    keeps_shapes: bool = False,
) -> None:
    """Do the work of `take_attributes` for some `holders` by path.

    Args:
        xp: The module of the device to which arrays go that were on one.
        own: Whether each rank will get the values that it had of its own.
        copies: By path, the attributes of the layers that compute in the place of the holders.
        keeps_shapes: Whether an array of another shape stays even if it is no constant, as for a new head.
    """
    for path, name, (value, is_constant, own_values), _ in _stored_in(weights):
        if (layer := holders.get(path)) is None or name in omitted_names(layer) or name.startswith("__"):
            continue
        if own_values and not own:
            raise UsageError(
                f"{joined(path, name)}: each rank has trained its own, expected the same ranks and the run's folder to "
                f'go on; to keep the values that this model has, give {type(layer).__name__} not_stored = ("{name}",)'
            )
        if own_values:
            continue
        space, package = copies.get(path, vars(layer)), package_of(type(layer))
        present = space.get(name, MISSING)
        given = Encoder(package).encode(name, present)
        if isinstance(present, Layer) or (keeps_shapes and given.has_arrays and _shapes(given) != _shapes(value)):
            continue
        if is_constant and given.has_arrays:
            if not _needs_stored_arrays(given, value):
                continue
            value = given._replace(arrays=value.arrays, generators={})  # the rest of it is the program's to say
        with parsing(f"{joined(path, name)}: damaged", "expected the shape that it was stored with", *DAMAGE):
            restored = Decoder(package, xp, in_place=not is_constant).restored(value, present)
        if restored is not MISSING:
            space[name] = vars(layer)[name] = restored
            note_changing(layer, () if is_constant else [name])


def _shapes(value: Encoded) -> dict[str, tuple[int, ...]]:
    return {name: np.shape(array) for name, array in value.arrays.items()}


def _needs_stored_arrays(given: Encoded, stored: Encoded) -> bool:
    """Return whether a constant has other numbers than the stored one, in the same shapes.

    With other shapes the model was built for other inputs, such as a longer sequence, and keeps its own.
    """
    pairs = ((array, np.asarray(stored.arrays[name])) for name, array in given.arrays.items())
    return _shapes(given) == _shapes(stored) and any(own.tobytes() != theirs.tobytes() for own, theirs in pairs)
