"""A trainer's starting point, and the weights that a model already has when a trainer receives it.

A model's weights are in its layers' `values`, in files, or in pieces on the ranks of an earlier trainer. The pieces
are joined in the world of the new trainer, so the earlier trainer may be open, closed or deleted.
"""

import json
import math
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import differs, first_text, text_of
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, joined, leaves, owners_of
from mpitrain.nn.layer import Guarded, Layer
from mpitrain.nn.marks import marks_of
from mpitrain.nn.modules.outline import own_parameters
from mpitrain.nn.notes import notes_on
from mpitrain.nn.stored_weights import ValuesOnDemand
from mpitrain.ops.cast import cast, converted, is_half, wide_type
from mpitrain.ops.changes import checksum
from mpitrain.parallel.pieces import Joined, Piece
from mpitrain.world import World


class Start(NamedTuple):
    """A trainer's starting point: some or all parameters and buffers by name, and samples normalised for them.

    `notes` and `warnings` are for the user. `split` is the data split of the weights' run (batches/held_out.py).
    """

    weights: Mapping[str, Array]
    samples: Any
    notes: Sequence[str] = ()
    warnings: Sequence[str] = ()
    split: Mapping[str, Any] = MappingProxyType({})


class Share(NamedTuple):
    """The part of one layer's weights that a trainer keeps on this rank. It is stored in the layer's `WeightNotes`.

    Attributes:
        pieces: Parameters and buffers by name, where the layer's arrays are incomplete or rounded.
        is_divided: Whether other ranks have other pieces.
        dtype: The type to which the layer's `values` are rounded; None if they cannot be read.
        buffers_differ: Whether each rank keeps separate running statistics.
        attributes: For a custom layer that computes on this rank, the digests of its attributes at the start.
    """

    pieces: Mapping[str, Piece]
    is_divided: bool = False
    dtype: Any = None
    buffers_differ: bool = False
    attributes: Mapping[str, str] | None = None


def share_of(layer: Layer) -> Share | None:
    """Return the `Share` of a layer's weights that a trainer keeps; None if no trainer holds the weights."""
    share = notes_on(layer).share
    return share if isinstance(share, Share) else None


def own_buffers(layer: Layer) -> list[str]:
    """Return the names of a layer's buffers, without the buffers of its child layers."""
    children = layer.children()
    return [one.name for one in layer.buffers() if one.name.partition(".")[0] not in children]


def stored_weights(model: Layer) -> dict[str, Array]:
    """Return the weights that `pretrained` has found for the layers in files."""
    stored = ((path, notes_on(layer).stored or {}) for path, layer in leaves(model))
    return {joined(path, name): array for path, own in stored for name, array in own.items()}


def schema_of_weights(model: Layer) -> Schema | None:
    """Return the schema of the data that the first layer with weights was trained on, if that is known."""
    for _, layer in leaves(model):
        notes = notes_on(layer)
        if notes.stored and isinstance(layer.values, ValuesOnDemand):
            return None
        if notes.schema is not None and layer.parameters():
            return notes.schema
    return None


class _Found(NamedTuple):
    """One array of a model on this rank.

    Attributes:
        array: The array as its layer returns it; None if it cannot be read.
        share: The part of the layer's weights that a trainer keeps.
        piece: The piece of this array in `share`.
        is_own: Whether each rank may have different values, so that their mean is used.
        is_in_file: Whether the array is the unchanged one in a weights file.
    """

    array: Array | None
    share: Share | None = None
    piece: Piece | None = None
    is_own: bool = False
    is_in_file: bool = False

    @property
    def needs_others(self) -> bool:
        return self.is_own or (self.piece is not None and self.share is not None and self.share.is_divided)


def _found_in(model: Layer, layers: Collection[int] | None) -> Iterator[tuple[str, _Found]]:
    """Yield each parameter and buffer that has values. `layers` limits the search to the layers with these ids."""
    for path, layer in descendants(model):
        values, notes, share = vars(layer).get("values"), notes_on(layer), share_of(layer)
        if not isinstance(values, Mapping) or (layers is not None and id(layer) not in layers):
            continue
        pieces = {} if share is None else share.pieces
        if isinstance(values, ValuesOnDemand):
            values = {**(notes.stored or {}), **values.written()}
        elif isinstance(values, Guarded) or (pieces and share is not None and share.dtype is None):
            values = {}
        elif notes.as_stored is not None:
            values = notes.as_stored
        for name in own_parameters(layer):
            if name in values or name in pieces:
                array = values.get(name)
                is_own = notes.is_replica and name not in notes.frozen
                is_in_file = array is not None and array is (notes.stored or {}).get(name)
                yield joined(path, name), _Found(array, share, pieces.get(name), is_own, is_in_file)
        for name in own_buffers(layer):
            if name in pieces or name in layer.running:
                array = None if name in pieces else layer.running[name]
                is_own = share is not None and share.buffers_differ
                yield joined(path, name), _Found(array, share, pieces.get(name), is_own)


def weights_of(
    world: World, model: Layer, but: Collection[str] = (), layers: Collection[int] | None = None
) -> dict[str, Array]:
    """Return the weights that a model has, in full precision, on the host. Layers without values are omitted.

    Separate models of replicas, and per-rank running statistics, are averaged. The call is collective; with `layers`,
    only if the weights of these layers are stored on several ranks.

    Args:
        world: The ranks that make this call together.
        model: The model.
        but: The names of the weights that are not needed.
        layers: The ids of the only layers to look at. Their weights are not compared between the ranks.

    Raises:
        UsageError: The ranks have different weights, or some numbers are on none of them.
    """
    owners, found = owners_of(model), dict[str, _Found]()
    for name, one in _found_in(model, layers):
        if (owner := owners.get(name, name)) not in but:
            found.setdefault(owner, one)
    weights = {name: _on_this_rank(one) for name, one in found.items() if not one.needs_others}
    if layers is None:
        read = {name for name in weights if world.size > 1 and not found[name].is_in_file}
        _compare(
            world, {name: checksum([np.ascontiguousarray(weights[name])]) if name in read else 0 for name in found}
        )
    for name, one in found.items():
        if one.needs_others:
            weights[name] = _gathered(world, name, one)
    return weights | (marks_of(model) if weights and layers is None else {})


def checksum_of(weight: Array) -> int:
    """Return a checksum that identifies a weight, even after `load_weights`."""
    return checksum([np.ascontiguousarray(to_host(weight), np.float32)])


def _compare(world: World, checksums: Mapping[str, int]) -> None:
    """Raise `UsageError` unless all ranks have weights of the same names and `checksums`. Collective."""
    text = json.dumps(checksums)
    if world.size > 1 and differs(world, zlib.crc32(text.encode())):
        first = json.loads(text_of(world, text))
        name = next((name for name in first | dict(checksums) if first.get(name) != checksums.get(name)), None)
        raise _different(first_text(world, "" if name is None else f"{name} (first on rank {world.rank})"))


def _different(where: str) -> UsageError:
    return UsageError(
        f"the ranks' models have different weights in {where}: expected the same on all; load, draw or write them "
        f'alike on each rank, or draw them anew by reinitialise="*"',
        agreed=True,
    )


def _on_this_rank(found: _Found) -> Array:
    """Return the array of `found` on the host. This rank must hold all its values."""
    if found.piece is None:
        return _on_host(found.array)
    return _with_writes(to_host(found.piece.array).reshape(found.piece.shape), found)


def _on_host(array: Any) -> Array:
    """Return `array` on the host. An array in a file is not read."""
    return array if namespace(array) is np else to_host(array)


def _with_writes(exact: np.ndarray, found: _Found) -> np.ndarray:
    """Return a parameter's `exact` values, with the program's writes into the layer's rounded copy applied."""
    if found.array is None or found.share is None or is_half(exact.dtype) or not exact.size:
        return exact
    shown = np.asarray(to_host(found.array)).astype(exact.dtype, copy=False)
    rounded = converted(cast(exact, np.empty(exact.shape, found.share.dtype)), exact.dtype)
    return np.where(shown == rounded, exact, shown)


def _gathered(world: World, name: str, found: _Found) -> np.ndarray:
    """Assemble a whole array from the parts or the different versions that the ranks hold. Collective."""
    piece = found.piece
    if piece is None or found.share is None or not found.share.is_divided:
        whole = np.asarray(_on_this_rank(found))
        piece, found = Piece(whole.reshape(-1), whole.shape), found._replace(array=None)
    own, dtype = to_host(piece.array), wide_type(piece.array.dtype)
    bounds = np.full((2, *piece.shape), -np.inf, dtype)  # the highest that any rank has, and minus the lowest
    has = np.zeros(piece.shape, dtype)
    box = tuple(slice(0, side) for side in piece.shape)
    if own.size:
        own = converted(own, dtype)
        for numbers, block in (own, bounds[0, ...]), (-own, bounds[1, ...]), (np.ones_like(own), has):
            Joined([piece._replace(array=numbers)]).copy(box, block)
    total = np.where(has > 0, bounds[0], 0).astype(np.float64) if found.is_own else None
    if math.prod(piece.shape):
        world.allreduce(bounds.reshape(-1), "max")
    exact, lowest = bounds[0, ...], -bounds[1, ...]
    if (is_missing := exact < lowest).any():
        if found.array is None:
            raise UsageError(
                f"{name}: an earlier trainer has left parts of this weight on ranks that are not here, expected all of "
                f'it; give initial= that run\'s folder or dict(trainer.weights()), or draw it anew by reinitialise="*"',
                agreed=True,
            )
        exact = np.where(is_missing, to_host(found.array).astype(dtype), exact)
    if (differ := ~is_missing & (exact > lowest)).any():
        if total is None:
            raise _different(name)
        total, count = world.allreduce(np.stack([total, has]).reshape(-1)).reshape(2, *piece.shape)
        exact = np.where(differ, total / np.maximum(count, 1), exact).astype(dtype)
    exact = exact.astype(piece.array.dtype)
    return exact if found.is_own else _with_writes(exact, found)
