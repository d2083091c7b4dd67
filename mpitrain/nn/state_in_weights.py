"""Stores the attributes of custom layers among a model's weights: arrays, and plain values that training changes.

    block.mean                 an array, or a number, by the path of its attribute
    block.tables.0             one in a list
    block.stored_attributes    JSON, as bytes: how these form the attributes of `block`; see state_encoding.py

So the attributes go with the weights to checkpoints, best weights, exports and other trainers. A checkpoint has all.
In its JSON, `in_files` marks the part of an attribute that goes into weight files, which people share. If it is
`in_doubt` whether the outputs need the rest, such a file notes that it `lacks` the rest. Of a constant, it then has a
`checksum`, since the program that loads the file may have made the same arrays.
"""

import json
import zlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import parsing
from mpitrain.base.process.ownership import is_ours, package_of
from mpitrain.errors import UsageError
from mpitrain.nn.container import Wrapper, joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.state_encoding import (
    MISSING,
    OWN,
    Attributes,
    Decoder,
    Encoded,
    Encoder,
    digest_of,
    names_in,
    not_stored_by,
    public_tree,
)

INDEX = "stored_attributes"
FIELDS = ("tree", "arrays", "constant", "own_values")
DAMAGE = (KeyError, TypeError, AttributeError)

CHANGING = "_changing_attributes"
"""The name of a layer's dict of the attributes that training has changed, each with its initial value or None.

These attributes are stored even if the next training does not change them. None means that there was no initial value.
"""

BOUND = ("values", "gradients", "running", "path", "_draws_outside", CHANGING)
"""The names of the attributes that mpitrain sets on any layer."""


class Stored(NamedTuple):
    """A layer's attribute as stored among the weights. If ranks differ by design (`own_values`), no `value` is stored.

    `constants` names the arrays of a changing value that no training has changed. `in_files` is the tree of the part
    that a weight file gets; None if the file gets the whole value.
    """

    value: Encoded
    is_constant: bool
    own_values: bool = False
    constants: Collection[str] = ()
    in_files: Any = None
    is_in_doubt: bool = False


def holder_of(layer: Layer) -> Layer:
    """Return the object whose attributes a layer's code uses: for a trainer's copy of a module, the original."""
    return layer._source if layer._runs_on_tape else layer  # type: ignore[attr-defined]


def holders_in(model: Layer) -> dict[str, Layer]:
    """Return the object that holds the attributes (`holder_of`) of each custom layer, by the layer's first path."""
    found: dict[int, tuple[str, Layer]] = {}
    for path, layer in _layers_in(model, ""):
        if not is_ours(type(layer)):
            found.setdefault(id(holder_of(layer)), (path, holder_of(layer)))
    return dict(found.values())


def _layers_in(layer: Layer, path: str) -> Iterator[tuple[str, Layer]]:
    """Yield `layer` and all its descendants with their paths, looking through a trainer's wrappers."""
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


def note_changing(layer: Layer, made: Mapping[str, Encoded | None]) -> None:
    """Record that training has changed some attributes of a layer. `made` has their initial values by name."""
    if made:
        vars(layer)[CHANGING] = {**made, **vars(layer).get(CHANGING, {})}


def as_weights(path: str, attributes: Mapping[str, Stored], taken: Collection[str]) -> dict[str, np.ndarray]:
    """Return the weight entries that store one layer's `attributes`. Avoid the names already `taken`."""
    found, index = dict[str, np.ndarray](), {}
    for name, (value, is_constant, own_values, constants, in_files, is_in_doubt) in attributes.items():
        keys = {}
        for key, array in value.arrays.items():
            keys[key] = key
            while joined(path, keys[key]) in taken or joined(path, keys[key]) in found:
                keys[key] += "'"
            found[joined(path, keys[key])] = array
        tree = public_tree(value.tree, name)
        index[name] = {"tree": tree, "arrays": keys, "constant": is_constant, "own_values": own_values}
        index[name] |= {"constants": list(constants)} if constants else {}
        index[name] |= {} if in_files is None else {"in_files": public_tree(in_files, name), "in_doubt": is_in_doubt}
        index[name] |= {"checksum": _checksum(value)} if is_in_doubt and is_constant else {}
    return found | _as_entry(path, index)


def _checksum(value: Encoded) -> str:
    return digest_of([zlib.crc32(np.ascontiguousarray(one).data) for one in value.arrays.values()])


def _as_entry(path: str, index: Mapping[str, Any]) -> dict[str, np.ndarray]:
    return {joined(path, INDEX): np.frombuffer(json.dumps(index).encode(), np.uint8)} if index else {}


def _indexes(weights: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, dict[str, Any]]]]:
    """Yield the path of each layer that has attributes among `weights`, and their JSON descriptions by name."""
    for key in [key for key in weights if key.rpartition(".")[2] == INDEX]:
        with parsing(f"{key}: damaged", "expected it as it was stored; leave that array unchanged", *DAMAGE):
            stored = json.loads(np.asarray(weights[key]).astype(np.uint8).tobytes())
            index = {name: {field: one[field] for field in FIELDS} | one for name, one in stored.items()}
            index = {name: one | {"arrays": dict(one["arrays"].items())} for name, one in index.items()}
        yield key.rpartition(".")[0], index


def _arrays_in(tree: Any) -> Iterator[dict[str, Any]]:
    """Yield the trees of the arrays in a tree."""
    if isinstance(tree, dict) and tree["kind"] == "array":
        yield tree
    elif isinstance(tree, dict | list):
        parts = tree if isinstance(tree, list) else [*tree.get("items", ()), *tree.get("attributes", {}).values()]
        yield from (array for part in parts for array in _arrays_in(part))


def for_a_file(weights: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's `weights` for a weight file: without the attributes that only checkpoints may hold."""
    found = dict(weights)
    for path, index in _indexes(weights):
        for name, one in [(name, one) for name, one in index.items() if "in_files" in one]:
            tree = one.pop("in_files")
            kept = {array["name"] for array in _arrays_in(tree) if "fill" not in array}
            for key in one["arrays"].keys() - kept:
                found.pop(joined(path, one["arrays"].pop(key)), None)
            one |= {"tree": tree, "lacks": one.pop("in_doubt")}
            one["constants"] = [key for key in one.get("constants", ()) if key in kept]
            if tree == OWN and not one["lacks"]:
                del index[name]
        del found[joined(path, INDEX)]
        found |= _as_entry(path, index)
    return found


def refuse_lacking(weights: Mapping[str, Any], holders: Mapping[str, Layer] | None = None) -> None:
    """Raise `UsageError` if a file's `weights` lack an attribute that the layers `holders` (default: any) may need."""
    for path, index in _indexes(weights):
        for name, one in index.items():
            if one.get("lacks") and not _can_do_without(holders, path, name, one.get("checksum")):
                raise UsageError(
                    f"{joined(path, name)}: the outputs may need this attribute, but a file of weights lacks it, as "
                    f'it may hold samples; set as_stored = ("{name}",) in the class if they need it, or else '
                    f'not_stored = ("{name}",), and train one more step'
                )


def _can_do_without(holders: Mapping[str, Layer] | None, path: str, name: str, checksum: str | None) -> bool:
    """Return whether the layer at `path` stores no such attribute, or can have its own constant with that checksum."""
    if holders is None:
        return checksum is not None
    if (layer := holders.get(path)) is None or name in omitted_names(layer):
        return True
    own = Attributes({name: vars(layer).get(name)}, (), package_of(type(layer)), are_weights=True)
    return _checksum(own.made[name]) == checksum


def _stored_in(weights: Mapping[str, Any]) -> Iterator[tuple[str, str, Stored, list[str]]]:
    """Yield each attribute among `weights` as (layer path, attribute name, `Stored` value, names of its arrays)."""
    for path, index in _indexes(weights):
        for name, one in index.items():
            names = {own: joined(path, key) for own, key in one["arrays"].items() if joined(path, key) in weights}
            value = Encoded(one["tree"], {own: weights[key] for own, key in names.items()}, {})
            stored = Stored(value, one["constant"], one["own_values"], one.get("constants", ()))
            yield path, name, stored, list(names.values())


def attribute_arrays(weights: Mapping[str, Any]) -> list[str]:
    """Return the names of the arrays and numbers among some weights that belong to attributes."""
    return [key for *_, keys in _stored_in(weights) for key in keys]


def attribute_names(weights: Mapping[str, Any]) -> set[str]:
    """Return the names of all entries among some weights that are no parameters, buffers or marks."""
    return {*attribute_arrays(weights), *(key for key in weights if key.rpartition(".")[2] == INDEX)}


def take_attributes(model: Layer, weights: Mapping[str, Any], drawn: Collection[str] = ()) -> None:
    """Load the attributes among `weights` into a model's custom layers, except layers with all parameters `drawn`.

    Raises:
        UsageError: An attribute had different values on each rank, and training has changed them.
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
    """Load the attributes among `weights` into the layers `holders`, which are given by path.

    Args:
        xp: The array module for arrays that were on a device when they were stored.
        own: Whether the caller restores the per-rank values. If not, an attribute with such values is an error.
        copies: By path, the attributes of the layers that compute in the place of the holders.
        keeps_shapes: Whether an array of another shape stays even if it is no constant, as for a new head.
    """
    refuse_lacking(weights, holders)
    for path, name, (value, is_constant, own_values, constants, *_), _ in _stored_in(weights):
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
        fits = _shapes(value).items() <= _shapes(given).items()  # a file may have only some of the arrays
        if isinstance(present, Layer) or (keeps_shapes and given.has_arrays and not fits):
            continue
        is_wanted = name in vars(layer).get(CHANGING, ()) or name in names_in(layer, "as_stored")
        is_alike = is_constant and given.has_arrays and fits
        compared = [key for key, one in given.arrays.items() if is_alike or (key in constants and one.ndim)]
        if not (is_wanted or all(_is_close(given.arrays[key], value.arrays.get(key)) for key in compared)):
            raise UsageError(
                f"{joined(path, name)}: this model's array differs from the stored one, expected the same; give "
                f'{type(layer).__name__} as_stored = ("{name}",) to take the stored array, or not_stored = '
                f'("{name}",) to keep its own'
            )
        if is_constant and given.has_arrays:
            pairs = ((given.arrays[key], np.asarray(one)) for key, one in value.arrays.items())
            if not fits or all(mine.tobytes() == theirs.tobytes() for mine, theirs in pairs):
                continue  # with other shapes, the model was built for other inputs, such as a longer sequence
            value = given._replace(arrays=value.arrays, generators={})  # the rest of it is the program's to say
        with parsing(f"{joined(path, name)}: damaged", "expected the shape that it was stored with", *DAMAGE):
            restored = Decoder(package, xp, in_place=not is_constant).restored(value, present)
        if restored is not MISSING:
            space[name] = vars(layer)[name] = restored
            note_changing(layer, {} if is_constant else {name: None if present is MISSING else given})


def _shapes(value: Encoded) -> dict[str, tuple[int, ...]]:
    return {name: np.shape(array) for name, array in value.arrays.items()}


def _is_close(own: np.ndarray, stored: Any) -> bool:
    """Return True if two arrays differ only by rounding, as between processors or libraries, or cannot be compared."""
    if stored is None or own.shape != np.shape(stored):
        return True
    if own.dtype.kind != "f":
        return np.array_equal(own, stored)
    least = 1e-6 * min(1, abs(own[np.isfinite(own)]).max(initial=0))
    return np.allclose(own, np.asarray(stored), 1e-5, least, equal_nan=True)
