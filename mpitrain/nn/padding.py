"""Padding masks: which one fits an input, how real positions are moved, and what stands behind a layer.

A mask is (batch, length) bool, True at the real positions. It belongs to axis 1 of one array. A container gives each
layer the mask of its input, which `Layer.mask_after` of the layer before returns.
"""

import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Call, Layer, all_layers, named
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.program_state import state_put_back
from mpitrain.ops.tape.primitive import copied
from mpitrain.ops.tape.traced import mapped, plain

WILD = 256.0
"""A number in the padding from this size on may overflow in half precision, and 0 times infinity is NaN."""

DEFINE_MASK_AFTER = (
    "give its class mask_after(self, mask), which returns the mask of its result: `return mask` if the positions stay"
)

BEHIND: ContextVar[Sequence[Layer] | None] = ContextVar("layers behind", default=None)
"""The layers that get the mask of the layer that runs now. None outside the forward of a padded batch."""

POOLED: ContextVar[bool] = ContextVar("pooled", default=False)
"""Whether the layer that runs now stands behind one that has removed the positions of a padded batch."""

_ON_HOST: dict[int, np.ndarray] = {}  # the copy of each mask on a device, by its id, as long as it exists
_TRIED: dict[int, dict[bool, bool]] = {}  # likewise for a layer: the outcome of its trial, with and without holes
_POOLS: dict[int, bool] = {}  # likewise for a module: whether its last padded forward has removed the positions


def keep_host_copy(placed: Array, mask: np.ndarray) -> Array:
    """Remember that `placed`, which must not change later, is a copy of `mask` on a device. Return it."""
    if placed is not mask:
        _ON_HOST[id(placed)] = mask
        weakref.finalize(placed, _ON_HOST.pop, id(placed), None)
    return placed


def known_on_host(mask: Array) -> np.ndarray | None:
    """Return a mask on the host, or None if that would wait for a device."""
    return mask if namespace(mask) is np else _ON_HOST.get(id(mask))


def on_host(mask: Any) -> np.ndarray:
    """Return a mask, which may be traced or have a last axis of 1, as a plain array of bool on the host."""
    known = known_on_host(mask := plain(mask))
    real = np.asarray(to_host(mask) if known is None else known, bool)
    return real[:, :, 0] if real.shape[2:] == (1,) else real


def has_holes(real: np.ndarray) -> bool:
    """Return whether some padding stands before a real position."""
    return bool((real[:, 1:] > real[:, :-1]).any())


def fits(mask: Array, x: Any) -> bool:
    """Return whether `x` is an array with the samples and positions of a mask."""
    return mask.shape in (positions := getattr(x, "shape", ())[:2], (*positions, 1))


def checked_mask(layer: Layer, x: Array, mask: Array | None) -> Array | None:
    """Return the mask of a layer's input as (batch, length) bool on its device; None if it has no padding to mark.

    Raises:
        UsageError: The mask marks padding, and has other positions than the input.
    """
    if mask is None or x.ndim < 3:
        return None
    if fits(mask, x):
        return mask if mask.ndim == 2 and mask.dtype == bool else mask.reshape(x.shape[:2]) != 0
    if on_host(mask).all():
        return None
    raise UsageError(
        f"{named(layer)} gets an input of shape {x.shape}, expected the positions of the padding mask, {mask.shape}; "
        f"if a layer of your own has changed them, {DEFINE_MASK_AFTER}; in a module, call it with the mask of that "
        f"input, as in layer(x, mask=own), or with mask=None"
    )


def filled(x: Array, mask: Array, fill: float = 0.0) -> Array:
    """Return a copy of `x` that has the number `fill` in its padding."""
    if (xp := namespace(x)) is np:  # several times as fast as np.where
        y = copied(x)
        y[np.logical_not(mask).reshape(x.shape[:2])] = fill
        return y
    y = xp.where(xp.asarray(mask).reshape(*x.shape[:2], *(1,) * (x.ndim - 2)), x, x.dtype.type(fill))
    return y.astype(x.dtype, copy=False)  # CuPy's `where` widens bfloat16


def first_positions(counts: np.ndarray, length: int) -> np.ndarray:
    """Return the mask of sequences of so many positions, padded at the end to a `length`."""
    return np.arange(length) < counts[:, np.newaxis]


class Move(NamedTuple):
    """Takes the real positions of one mask to those of another. Both are on the host, with as many in each sample."""

    source: np.ndarray
    target: np.ndarray

    def apply(self, x: Array, fill: float = 0.0) -> Array:
        """Return a copy of `x` with its real positions moved, and the number `fill` in its padding."""
        if np.array_equal(self.source, self.target):
            return filled(x, self.target, fill)
        xp, origins = namespace(x), np.zeros(self.target.size, np.int64)
        origins[self.target.ravel()] = np.flatnonzero(self.source)
        taken = x.reshape(self.source.size, *x.shape[2:])[xp.asarray(origins)]
        return filled(taken.reshape(*self.target.shape, *x.shape[2:]), self.target, fill)

    def undo(self, dy: Array) -> Array:
        """Return the gradient of the argument of `apply`."""
        return Move(self.target, self.source).apply(dy)


def move_to_join(layer: Layer, y: Array, mask: Array | None, joined: Array | None) -> Move | None:
    """Return the move that gives the result `y` of a branch, which has a `mask`, that of the `joined` result.

    Raises:
        UsageError: Without its padding, a sample would have different lengths in the branches.
    """
    if mask is joined or mask is None or joined is None or y.ndim < 3 or not (fits(mask, y) and fits(joined, y)):
        return None
    source, target = on_host(mask), on_host(joined)
    for own, wanted in zip(source.sum(axis=1), target.sum(axis=1), strict=True):
        if own != wanted:
            raise UsageError(
                f"{named(layer)}: a padded sequence has {own} real positions in one branch and {wanted} in another, "
                f"expected as many; use lengths that the strides divide"
            )
    return None if np.array_equal(source, target) else Move(source, target)


def _all_in(*layers: Layer) -> Iterator[Layer]:
    return (one for layer in layers for one in all_layers(layer))


def needs_mask(*layers: Layer) -> bool:
    """Return whether one of some layers, or one in them, is ours and gives wrong results with a wrong mask."""
    return any(getattr(one, "_needs_mask", False) for one in _all_in(*layers))


def are_positions_gone(layers: Iterable[Layer], were_gone: bool = False) -> bool:
    """Return whether the batch's positions are gone behind some layers. One's own `mask_after` brings them back."""
    for layer in layers:
        removes = _POOLS.get(id(layer)) or getattr(layer, "_removes_positions", False)
        were_gone = (were_gone or removes) and not has_own_mask_after(layer)
    return were_gone


def note_pooling(module: Layer, has_pooled: bool) -> None:
    """Remember whether a module has returned a result without the positions of its padded input."""
    if id(module) not in _POOLS:
        weakref.finalize(module, _POOLS.pop, id(module), None)
    _POOLS[id(module)] = has_pooled


def is_features(x: Any, mask: Array | None) -> bool:
    """Return whether `x` is rows of features, which cannot be the flattened sequences of a mask."""
    is_rows = mask is not None and getattr(x, "ndim", 0) == 2 and x.dtype.kind not in "biu"
    return is_rows and x.shape[1] % mask.shape[1] != 0  # type: ignore[union-attr]


def is_all_ours(layer: Layer) -> bool:
    """Return whether a layer has no custom code in it, and nothing that follows the rule of an earlier release."""
    return all(is_built_in(one) and not getattr(one, "_marks", ()) for one in all_layers(layer))


def tamed(model: Layer, x: Any, mask: Array) -> Any:
    """Return the input of a model without huge numbers and NaN in its padding. They would spoil the gradients."""

    def tame(one: Any) -> Any:
        if getattr(one, "ndim", 0) < 3 or one.dtype.kind in "biu" or mask.shape != one.shape[:2]:
            return one
        xp, limit = namespace(one), WILD if one is x else np.inf  # of several inputs, some may have no padding
        with np.errstate(invalid="ignore"):
            if xp is np and (abs(one[np.logical_not(mask)]) < limit).all():
                return one
            if any(getattr(layer, "_marks", ()) for layer in _all_in(model)):  # it may read the padding
                return one
            is_real = xp.asarray(mask, bool).reshape(*mask.shape, *(1,) * (one.ndim - 2))
            return xp.where(is_real | (abs(one) < limit), one, one.dtype.type(0)).astype(one.dtype, copy=False)

    return x if BEHIND.get() is not None else mapped(tame, x) if isinstance(x, tuple) else tame(x)


def check_targets(model: Layer, mask: Array, counted: Array) -> None:
    """Raise `UsageError` if a target of a position is `counted`, and the model's result is padding there."""
    if namespace(mask) is not np or counted.shape[:2] != mask.shape or (after := model.mask_after(mask)) is mask:
        return
    if after is not None and after.shape == mask.shape and counted[np.logical_not(after)].any():
        raise UsageError(
            "the model changes the length of a padded sequence and back, and has no prediction for some of its "
            "targets: expected lengths that the strides divide, with the padding at one end; or put those layers "
            "into nn.Skip"
        )


def reads_mask_on_host(model: Layer) -> bool:
    """Return whether the forward of a padded batch may need the numbers of its mask, which a CUDA graph cannot read.

    Windows and group norms do, and recurrent layers whose input a module may reverse.
    """
    readers = [one for one in _all_in(model) if getattr(one, "_needs_mask", False)]
    has_code = any(one._runs_on_tape and not is_built_in(one) for one in _all_in(model))
    return any(hasattr(one, "_padding_number") or (has_code and hasattr(one, "gates")) for one in readers)


def has_own_mask_after(layer: Layer) -> bool:
    """Return whether the class of a custom layer defines `mask_after`."""
    return not type(layer).mask_after.__module__.startswith("mpitrain.")


def states_its_mask(layer: Layer) -> bool:
    """Return whether `mask_after` of a layer is certain: it is ours or its own, or the layer is `positionwise`."""
    return is_built_in(layer) or layer.positionwise or type(layer).mask_after is not Layer.mask_after


def keeps_padding_apart(layer: Layer, x: Any, call: Call) -> bool:
    """Return False if a custom layer's result at the real positions depends on the padding. It is tried once.

    Then its positions may have moved. Containers, modules and layers that communicate are not tried.
    """
    if states_its_mask(layer) or layer.children() or layer._runs_on_tape or layer.communicates(call):
        return True
    real = None if call.mask is None or call.positions is not None else known_on_host(call.mask)
    if real is None or real.shape != getattr(x, "shape", ())[:2] or real.all():
        return True
    if id(layer) not in _TRIED:
        weakref.finalize(layer, _TRIED.pop, id(layer), None)
    tried, kind = _TRIED.setdefault(id(layer), {}), has_holes(real)
    if kind not in tried:
        other = filled(x, real, x.max() if x.dtype.kind in "biu" else 1.5)
        first, second = (_tried_on(layer, one, call) for one in (filled(x, real, 0), other))
        is_sequence = np.ndim(first) > 2 and first.shape[:2] == real.shape
        tried[kind] = not is_sequence or np.allclose(first[real], second[real], rtol=1e-3, atol=1e-5, equal_nan=True)
    return tried[kind]


def check_custom(layer: Layer, x: Any, call: Call, behind: Sequence[Layer]) -> None:
    """Raise `UsageError` if a custom layer moves or mixes the padding of `x`, and one `behind` it needs the mask."""
    if not states_its_mask(layer) and needs_mask(*behind) and not keeps_padding_apart(layer, x, call):
        raise UsageError(
            f"{named(layer)} moves the padding, or mixes it into the real positions, expected the mask of its result "
            f"for {named(next(filter(needs_mask, behind)))}; {DEFINE_MASK_AFTER}"
        )


def _tried_on(layer: Layer, x: Array, call: Call) -> Any:
    """Return a layer's result in an evaluation, on the host, and leave its state as it was. None if it is no array."""
    with state_put_back(layer):
        y = layer.forward(x, call._replace(training=False, forgetting=True, recomputing=True, loads=None))[0]
    return to_host(y).astype(np.float64) if hasattr(y, "shape") else None
