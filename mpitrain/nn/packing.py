"""No work on padding: a block gets the real positions of all samples back to back, as one sequence.

    batch   a a a . . .         packed   a a a b b b b b b c
            b b b b b b
            c . . . . .

Products and norms just see fewer rows. Attention, rotary positions and dropout learn from `Call.positions` where each
sample begins. So samples never see each other, and the random numbers are those of the padded batch.

Only the padding behind a sample's last real position is skipped. Its results are zeros, so `skippable` allows this
only where nothing reads them. Each block packs and unpacks by itself, so what is between blocks, such as the messages
of a pipeline, keeps its shape.

The host has calls for each sample. A device has one launch for all, which reads tables of indices. These are made once
for a microbatch, from the host's copy of its mask, so the host never waits. Without `announce_mask` nothing is packed.
"""

import math
import weakref
from collections.abc import Collection, Sequence
from copy import copy
from functools import cached_property
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.container import Container, Wrapper, descendants, joined, with_layers
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.shape import has_wide_window
from mpitrain.nn.modules.outline import Inlined
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.padding import keep_host_copy
from mpitrain.nn.positions import DEVICE_PADDINGS, Heads, Positions, spans
from mpitrain.ops.attention import Bounds, Variant
from mpitrain.ops.gather import Origins, gather

if TYPE_CHECKING:
    from mpitrain.nn.layers.attention import Attention

# Below either of these, packing costs more than it saves.
LEAST_SHARE = 0.02  # of the positions that are skipped: the others are copied
LEAST_SAVED = 1 << 20  # skipped positions of the mean sample, times parameters: each sample has its own calls

# The same for a device, from data sheets: about 500 Tflop/s and 3 TB/s. A block of width w has 72 w^2 operations for a
# position, and the four gathers move 16 w bytes: they take 5 % of its time at w = 768. Their launches take some 50
# microseconds, as long as the 6 operations for each of 2^32 positions times parameters.
LEAST_SHARE_ON_DEVICE = 0.05
DEVICE_AS_SAMPLES = 1 << 12  # the launches for any batch count as the calls of so many samples


class PackedSamples(Positions):
    """The first `lengths` positions of each sample of a batch that is padded to some `length`."""

    def __init__(self, length: int, lengths: Sequence[int]):
        super().__init__(length, [range(own) for own in lengths])

    def take(self, whole: Array) -> Array:
        """Return these positions of an array (batch, length, width) as (1, positions, width)."""
        packed = empty((1, sum(map(len, self.pieces)), whole.shape[2]), whole.dtype)
        for row, (piece, span) in zip(whole, spans(self.pieces), strict=True):
            packed[0, span] = row[: len(piece)]
        return packed

    def padded(self, packed: Array) -> Array:
        """Undo `take`, with zeros as padding."""
        whole = empty((len(self.pieces), self.length, packed.shape[2]), packed.dtype)
        for row, (piece, span) in zip(whole, spans(self.pieces), strict=True):
            row[: len(piece)] = packed[0, span]
            row[len(piece) :] = 0
        return whole

    def samples_of(self, number: int) -> slice:
        return slice(number, number + 1)

    def attend(self, layer: "Attention", heads: Heads, mask: Array | None, variant: Variant) -> tuple[Array, Array]:
        q = heads[0]
        mixed, sums = empty(q.shape, q.dtype), []
        for number, (_, span) in enumerate(spans(self.pieces)):
            own_mask, own_variant = self._of_sample(number, mask, variant)
            mixed[:, span], logsumexp = layer.attend(_within(heads, span), own_mask, layer.causal, own_variant)
            sums.append(logsumexp)
        return mixed, np.concatenate(sums, axis=2)

    def attend_backward(
        self, layer: "Attention", heads: Heads, mask: Array | None, variant: Variant, result: Heads, gradients: Heads
    ) -> None:
        mixed, logsumexp, dy = result
        for number, (_, span) in enumerate(spans(self.pieces)):
            own_mask, own_variant = self._of_sample(number, mask, variant)
            own = mixed[:, span], logsumexp[..., span], dy[:, span]
            layer.attend_backward(
                _within(heads, span), own_mask, layer.causal, own_variant, own, _within(gradients, span)
            )

    def _of_sample(self, number: int, mask: Array, variant: Variant) -> tuple[Array | None, Variant]:
        """Return the mask and the variant of one sample. It has a mask only if padding is left in it."""
        sample = self.samples_of(number)
        if (dropout := variant.dropout) is not None:
            variant = variant._replace(dropout=dropout._replace(samples=dropout.samples[sample]))
        real = mask[sample, : len(self.pieces[number])]
        return None if real.all() else real, variant


def _within(heads: Heads, span: slice) -> Heads:
    q, k, v = heads
    return q[:, span], k[:, span], v[:, span]


class _PackedOnDevice(Positions):
    """Does what `PackedSamples` does, with one launch for all samples. `has_holes`: some padding is left in them."""

    origins: Origins

    def __init__(self, xp: ModuleType, length: int, lengths: np.ndarray, has_holes: bool):
        super().__init__(length, [range(own) for own in lengths.tolist()])
        rows = np.flatnonzero(np.arange(length) < lengths[:, np.newaxis])
        places = np.full(len(lengths) * length, -1)
        places[rows] = np.arange(len(rows))
        tables = xp.asarray(np.concatenate([rows, places, [0], np.cumsum(lengths)], dtype=np.int32))  # one copy
        starts = len(rows) + len(places)
        self.origins, self._places = Origins(tables[: len(rows)], length), tables[len(rows) : starts]
        self._bounds, self._has_holes = Bounds(tables[starts:], int(lengths.max())), has_holes

    def take(self, whole: Array) -> Array:
        return gather(whole, self.origins.rows, (1, len(self.origins.rows)))

    def padded(self, packed: Array) -> Array:
        """Undo `take`, with zeros as padding."""
        return gather(packed, self._places, (len(self.pieces), self.length))

    def attend(self, layer: "Attention", heads: Heads, mask: Array | None, variant: Variant) -> tuple[Array, Array]:
        mask, variant = mask if self._has_holes else None, variant._replace(bounds=self._bounds)
        return layer.attend(heads, mask, layer.causal, variant)

    def attend_backward(
        self, layer: "Attention", heads: Heads, mask: Array | None, variant: Variant, result: Heads, gradients: Heads
    ) -> None:
        mask, variant = mask if self._has_holes else None, variant._replace(bounds=self._bounds)
        layer.attend_backward(heads, mask, layer.causal, variant, result, gradients)


class _Padding:
    """What packing needs to know of a `mask` on the host. `xp` is the module of the arrays that are to be packed."""

    def __init__(self, mask: np.ndarray, xp: ModuleType):
        self._xp, self._length = xp, mask.shape[1]
        self._lengths = (mask * np.arange(1, self._length + 1)).max(axis=1, initial=1)  # the first position stays
        computed = int(self._lengths.sum())
        self._skipped = mask.size - computed
        self.has_holes = computed > int(np.count_nonzero(mask))
        self._is_much = self._skipped > (LEAST_SHARE if xp is np else LEAST_SHARE_ON_DEVICE) * mask.size
        self._calls = len(mask) if xp is np else DEVICE_AS_SAMPLES

    def is_worth_skipping(self, parameters: int) -> bool:
        """Return whether a layer with so many `parameters` is faster without the padding."""
        return self._is_much and self._skipped * parameters >= LEAST_SAVED * self._calls

    @cached_property
    def positions(self) -> PackedSamples | _PackedOnDevice:
        """The positions to compute."""
        if self._xp is np:
            return PackedSamples(self._length, self._lengths.tolist())
        return _PackedOnDevice(self._xp, self._length, self._lengths, self.has_holes)


def announce_mask(placed: Array, mask: np.ndarray) -> None:
    """Let `Packed` layers skip the padding of `placed`, a copy of `mask` on a device. That must not change later."""
    if (xp := namespace(placed)) is not np and mask.ndim == 2:
        DEVICE_PADDINGS[id(keep_host_copy(placed, mask))] = _Padding(mask, xp)
        weakref.finalize(placed, DEVICE_PADDINGS.pop, id(placed), None)


class Packed(Wrapper):
    """Runs a layer that `is_packable` without the padding. Its result is zero there."""

    @cached_property
    def _size(self) -> int:
        return sum(math.prod(parameter.shape) for parameter in self.parameters())

    def _positions(self, x: Array, mask: Array | None) -> PackedSamples | _PackedOnDevice | None:
        """Return the positions to compute, or None for all."""
        if mask is None or not isinstance(x, namespace(mask).ndarray) or x.shape[:-1] != mask.shape or not mask.size:
            return None
        padding = _Padding(mask, np) if isinstance(mask, np.ndarray) else DEVICE_PADDINGS.get(id(mask))
        return padding.positions if padding is not None and padding.is_worth_skipping(self._size) else None

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if (positions := self._positions(x, call.mask)) is None:
            y, context = self.layer.forward(x, call)
            return y, (None, context)
        samples = np.arange(len(x)) if call.samples is None else call.samples
        y, context = self.layer.forward(positions.take(x), call._replace(samples=samples, positions=positions))
        return positions.padded(y), (positions, context)

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        positions, own = context
        if positions is None:
            return self.layer.backward(own, dy, *how, **options)
        dx = self.layer.backward(own, positions.take(dy), *how, **options)
        return None if dx is None else positions.padded(dx)


def is_divisible(layer: Layer) -> bool:
    """Return whether the layer's own forward mixes no positions, other than by attention."""
    if has_wide_window(layer):
        return False
    return layer.positionwise or declaration_of(layer).mixes in ("nothing", "channels", "sequence")


def is_packable(layer: Layer) -> bool:
    """Return whether the layer, and all in it, can compute packed samples. Experts skip the padding themselves."""
    return all(declaration_of(one).packs for _, one in descendants(layer))


def _roles(layer: Layer) -> set[str]:
    return {declaration_of(one).role for _, one in descendants(layer)}


def skippable(network: Layer, is_read: bool) -> set[str]:
    """Return the paths of the layers of a transformer that need not compute the padding.

    `is_read` says whether the loss may read the network's output at padded positions.
    """
    paths = set[str]()

    def reads_padding(layer: Layer, path: str, is_read: bool) -> bool:
        """Return whether the padding of the layer's input matters, given whether that of its result `is_read`."""
        if layer.ignores_padding and is_built_in(layer):
            return False
        if path and is_packable(layer):
            if not is_read and _roles(layer) & {"attention", "linear"}:
                paths.add(path)
            return is_read
        children = [(child, joined(path, name)) for name, child in layer.children().items()]
        joins = declaration_of(layer).joins
        if joins == "chain":
            for child in reversed(children):
                is_read = reads_padding(*child, is_read)
            return is_read
        if joins == "branches":
            return max(reads_padding(*child, is_read) for child in children)
        # A user's code may fail on zeros, as x / |x| does.
        return is_read or not all(
            is_divisible(one) and is_built_in(one) and not isinstance(one, Inlined) for _, one in descendants(layer)
        )

    if "attention" in _roles(network):
        reads_padding(network, "", is_read)
    return paths


def packed(layer: Layer, paths: Collection[str], path: str = "") -> Layer:
    """Return the same network, in which the layers at these `paths` are `Packed`. It may have wrappers."""
    if path in paths:
        return Packed(layer)
    if not any(one.startswith(f"{path}." if path else "") for one in paths):
        return layer
    if isinstance(layer, Wrapper):
        wrapper = copy(layer)
        wrapper.layer = packed(layer.layer, paths, path)
        return wrapper
    assert isinstance(layer, Container)
    return with_layers(layer, {name: packed(one, paths, joined(path, name)) for name, one in layer.layers.items()})
