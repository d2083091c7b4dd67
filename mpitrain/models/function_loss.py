"""A loss of which the user writes only the forward: one number for each sample. The tape finds its gradient."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.process.capturing import one_call
from mpitrain.errors import UsageError
from mpitrain.models.loss import Loss, name_of_function
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.loss import Scored
from mpitrain.nn.modules.module import Module
from mpitrain.ops.cast import widened
from mpitrain.ops.tape.grad import differentiated
from mpitrain.ops.tape.traced import constant, flattened, is_array, is_inexact, local_part, mapped, plain


@dataclass(frozen=True)
class FunctionLoss:
    """The `loss` of `Task.from_function`. `function` and `score` take outputs and targets.

    If it `omits_unread`, those of several outputs that the loss does not read get None as their gradient, not zeros.
    """

    function: Callable[..., Any]
    score: Callable[..., Any] | None = None
    omits_unread: bool = False

    def __call__(
        self,
        output: Any,
        targets: Any,
        scale: float | None,
        counted: np.ndarray | None = None,
        count: float | None = None,
    ) -> Scored:
        """Return the sums of a batch, and the gradient of `scale` times that of the loss; none if `scale` is None.

        Args:
            output: The network's output: an array, or tuples and dicts of arrays.
            targets: An array, a dict of arrays, or None; on the same device.
            scale: The factor of the gradient.
            counted: On the host: True for the targets that count. None if all do.
            count: The number by which the caller divides the sums, if not by that of the function's results that count.
        """
        given, nested = flattened(output, local=False)
        xp, samples = namespace(local_part(given[0])), len(given[0]) if given[0].ndim else 0
        if any(one.shape[:1] != (samples,) for one in (*given, *flattened(targets)[0]) if one is not None):
            shapes = ", ".join(str(one.shape) for one in given)
            raise UsageError(f"the model's outputs have shape {shapes}, expected one row for each sample in each")
        floats = [at for at, one in enumerate(given) if is_inexact(one.dtype)]
        gives_zeros = not self.omits_unread or len(floats) < 2
        if not samples or (counted is not None and not counted.any()):
            zeros = (
                mapped(xp.zeros_like, one) if gives_zeros and at in floats else None for at, one in enumerate(given)
            )
            return Scored(0.0, 0.0, None if scale is None else nested(zeros))
        wide, rows = mapped(widened, given), None
        if counted is not None:
            if not (has_any := counted.reshape(samples, -1).any(axis=1)).all():
                rows, counted = xp.asarray(np.flatnonzero(has_any)), counted[has_any]
            wide, targets = mapped(lambda one: one if one is None or rows is None else one[rows], (wide, targets))
            targets, counted = (targets, None) if counted.all() else (_filled(targets, counted), counted)
        dtype = next((one.dtype for one in wide if one.dtype.kind == "f"), np.dtype(np.float32))

        def total(function: Callable[..., Any], arrays: list[Array]) -> tuple[Array, float]:
            """Return the function's numbers, of which those that do not count are 0, and the weight of each."""
            own = mapped(lambda one: one if one is None else constant(_as_floats(one, dtype)), targets)
            numbers = function(nested(arrays), own)
            mask = _mask_of(numbers, name_of_function(function), len(wide[0]), targets, counted)
            weight = 1.0 if count is None else count / (numbers.size if mask is None else np.count_nonzero(mask))
            return numbers if mask is None else np.where(constant(xp.asarray(mask)), numbers, 0), weight

        def scaled(watched: dict[int, Array]) -> tuple[Array, Any]:
            numbers, weight = total(
                self.function, [watched.get(at, mapped(constant, one)) for at, one in enumerate(wide)]
            )
            return numbers.sum() * ((scale or 0.0) * weight), _sum(numbers, weight)

        score_sum = 0.0 if self.score is None else _sum(*total(self.score, mapped(constant, wide)))
        if scale is None:
            return Scored(scaled({})[1], score_sum, None)
        (_, loss_sum), found = differentiated(scaled, 0, True, gives_zeros)({at: wide[at] for at in floats})
        gradients = (
            mapped(partial(_like, output=local_part(one), rows=rows), found[at]) if found.get(at) is not None else None
            for at, one in enumerate(given)
        )
        return Scored(loss_sum, score_sum, nested(gradients))


def for_model(loss: Loss, model: Layer) -> Loss:
    """Return a loss that gives unread outputs no gradient, if the `model` ends in a module: that skips their layers."""
    while declaration_of(model).joins == "chain" and model.children():
        *_, model = model.children().values()
    if isinstance(model, Module) and isinstance(loss.function, FunctionLoss):
        return replace(loss, function=replace(loss.function, omits_unread=True))
    return loss


def _as_floats(targets: Array, dtype: np.dtype[Any]) -> Array:
    return targets.astype(dtype, copy=False) if targets.dtype.kind == "f" else targets


def _filled(targets: Array, counted: np.ndarray) -> Array:
    """Return the targets with one that counts in the place of all others, which may be NaN or no class."""
    xp, first = namespace(targets), tuple(map(int, np.unravel_index(counted.argmax(), counted.shape)))
    mask = counted.reshape(*counted.shape, *(1,) * (targets.ndim - counted.ndim))
    return xp.where(xp.asarray(mask), targets, targets[first])


def _mask_of(numbers: Any, name: str, samples: int, targets: Any, counted: np.ndarray | None) -> np.ndarray | None:
    """Return which of a function's `numbers` count; None if all do. Raise `UsageError` if they have a wrong shape."""
    whole = targets.shape if is_array(targets) else (samples,)
    shapes = [whole[:axes] for axes in range(1, len(whole) + 1)]
    if not is_array(numbers) or numbers.shape not in shapes or numbers.dtype.kind == "c":
        found = f"{numbers.dtype} of shape {numbers.shape}" if is_array(numbers) else f"a {type(numbers).__name__}"
        others = f", or for each target, {' or '.join(map(str, shapes[1:]))}" if shapes[1:] else ""
        is_one = isinstance(numbers, float) or getattr(numbers, "shape", None) == ()
        remedy = "leave out the mean or sum over the samples" if is_one else "sum over the other axes"
        raise UsageError(
            f"{name} returns {found}, expected a real number for each sample, {shapes[0]}{others}; {remedy}"
        )
    if counted is None:
        return None
    if numbers.ndim >= counted.ndim:
        mask = counted.reshape(*counted.shape, *(1,) * (numbers.ndim - counted.ndim))
        return np.broadcast_to(mask, numbers.shape).copy()
    within = counted.reshape(*numbers.shape, -1)
    if (within != within[..., :1]).any():
        raise UsageError(
            f"{name} returns shape {numbers.shape}, but only some of the targets behind one such number count: "
            f"expected a number for each target, {counted.shape}; leave out the sum over that axis"
        )
    return within[..., 0].copy()


def _sum(numbers: Array, weight: float) -> Any:
    """Return a weighted sum as `Scored` has it."""
    total = plain(mapped(plain, numbers).sum(dtype=np.float64)) * weight
    return one_call(float, total) if namespace(total) is np else total


def _like(gradient: Array, output: Array, rows: Array | None) -> Array:
    """Return the gradient of some `rows` of an output, or of all, in the shape and the type of that output."""
    gradient = gradient.astype(output.dtype, copy=False)
    if rows is None:
        return one_call(namespace(gradient).ascontiguousarray, gradient)
    whole = namespace(output).zeros(output.shape, output.dtype)
    whole[rows] = gradient
    return whole
