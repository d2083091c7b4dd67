"""Runs a layer that mixes positions so that each padded sequence gets the result that it has without its padding.

    batch    . . a a a .        the layer gets    a a a 0 0 0        or, length by length    a a a
             b b . b b b                          b b b b b 0                                b b b b b

The first way is one call. It serves a layer whose own padding is one number, such as the zeros of a convolution. The
results then go to the real positions of the layer's `mask_after`. Their padding is 0, and so is its gradient.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple, TypeVar

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Call, named
from mpitrain.nn.padding import Move, checked_mask, first_positions, on_host

Kind = TypeVar("Kind", bound=type)
Method = Callable[..., Any]


class Group(NamedTuple):
    """The samples that a layer gets in one call: their `rows`, and their positions in its input and in its result."""

    rows: Any
    taken: int
    given: int


class Unpadded(NamedTuple):
    """The context of a padded batch: the moves `before` and `after` the layer, and its context for each group."""

    before: Move
    after: Move
    groups: list[Group]
    contexts: list[Any]
    gradients: list[Array] | None = None  # of each group's result, once the backward has begun


def is_padded(layer: Any, x: Any, call: Call) -> bool:
    """Return whether a layer has padding to leave out of `x`. Raise `UsageError` if the mask does not fit."""
    if call.mask is None or not layer._needs_mask or checked_mask(layer, x, call.mask) is None:
        return False
    return not on_host(call.mask).all()


def without_padding(kind: Kind) -> Kind:
    """Make the passes that a `Marked` class defines leave out the padding. Without a mask they run as they are.

    Its method `_padding_number` returns what the padding must hold in a call for all lengths, or None if none serves.
    """
    own = vars(kind)
    prepare = own.get("prepare_backward", lambda layer, context, dy: (context, dy))

    def prepared(layer: Any, context: Unpadded, dy: Array) -> Any:
        if context.gradients is not None:
            return context
        dy = context.after.undo(dy)
        pairs = zip(context.groups, context.contexts, strict=True)
        each = [prepare(layer, one, dy[group.rows, : group.given]) for group, one in pairs]
        return context._replace(contexts=[one for one, _ in each], gradients=[one for _, one in each])

    def forward(layer: Any, x: Array, call: Call) -> Any:
        if call.mask is not None and is_padded(layer, x, call):
            return _forward(layer, plain_forward, x, call)
        return plain_forward(layer, x, call)

    def prepare_backward(layer: Any, context: Any, dy: Array) -> Any:
        return (prepared(layer, context, dy), dy) if type(context) is Unpadded else prepare(layer, context, dy)

    def backward_input(layer: Any, context: Any, dy: Array) -> Array:
        if type(context) is not Unpadded:
            return plain_input(layer, context, dy)
        context = prepared(layer, context, dy)
        parts = [plain_input(layer, *pair) for pair in zip(context.contexts, context.gradients, strict=True)]
        return context.before.undo(_joined(parts, context.groups, context.before.target.shape))

    def backward_weights(layer: Any, context: Any, dy: Array, accumulate: bool = False) -> None:
        if type(context) is not Unpadded:
            plain_weights(layer, context, dy, accumulate)
            return
        context = prepared(layer, context, dy)
        for number, pair in enumerate(zip(context.contexts, context.gradients, strict=True)):
            plain_weights(layer, *pair, accumulate or number > 0)

    plain_forward, plain_input = own["forward"], own["backward_input"]
    plain_weights: Any = own.get("backward_weights")
    methods: tuple[Method, ...] = forward, prepare_backward, backward_input, backward_weights
    for method in methods:
        if (name := method.__name__) in own:
            setattr(kind, name, wraps(own[name])(method))
    return kind


def _forward(layer: Any, forward: Method, x: Array, call: Call) -> tuple[Array, Unpadded]:
    """Run the `forward` of a layer on the real positions of a padded batch."""
    real = on_host(call.mask)
    of_result = layer.mask_after(real)
    taken, given = real.sum(axis=1), of_result.sum(axis=1)
    if (is_lost := (taken > 0) & (given == 0)).any():
        raise UsageError(
            f"{named(layer)}: a padded sequence has {taken[is_lost][0]} real positions, expected enough for one "
            f"window; leave out such samples, or give the layer more padding"
        )
    before = Move(real, first_positions(taken, real.shape[1]))
    after = Move(first_positions(given, of_result.shape[1]), of_result)
    groups = [Group(slice(None), real.shape[1], of_result.shape[1])]
    if (number := layer._padding_number()) is None and taken.any():
        each = (np.flatnonzero(taken == length) for length in np.unique(taken[taken > 0]))
        groups = [Group(namespace(x).asarray(rows), int(taken[rows[0]]), int(given[rows[0]])) for rows in each]
    x, call = before.apply(x, number or 0.0), call._replace(mask=None)
    parts, contexts = zip(*(forward(layer, x[group.rows, : group.taken], call) for group in groups), strict=True)
    return after.apply(_joined(parts, groups, of_result.shape)), Unpadded(before, after, groups, list(contexts))


def _joined(parts: Any, groups: list[Group], shape: tuple[int, ...]) -> Array:
    """Return the arrays of all groups as one batch with the positions of this `shape`, padded at the end."""
    if type(groups[0].rows) is slice:
        return parts[0]
    whole = namespace(parts[0]).zeros((*shape, *parts[0].shape[2:]), parts[0].dtype)
    for group, part in zip(groups, parts, strict=True):
        whole[group.rows, : part.shape[1]] = part
    return whole
