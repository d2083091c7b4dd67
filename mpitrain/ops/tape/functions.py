"""Differentiable functions that NumPy lacks, and the ways to cut a gradient or to give one. `mpitrain.nn` exports them.

Each takes plain and traced arrays, of any device.
"""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process import set_to
from mpitrain.base.process.capturing import CAPTURE, one_call, with_effects
from mpitrain.base.scalars import native
from mpitrain.ops.cast import widened
from mpitrain.ops.embedding import check_ids
from mpitrain.ops.indices import Site, checked_indices
from mpitrain.ops.rows import compiled_softmax
from mpitrain.ops.tape.primitive import copied, primitive, record_first_order, snapshot, tapes_in
from mpitrain.ops.tape.refusals import refusal, users_line
from mpitrain.ops.tape.rules.elementwise import exp, logistic, multiply, subtract
from mpitrain.ops.tape.rules.indexing import scatter
from mpitrain.ops.tape.rules.reductions import Axes, axes_of, kept_shape, sum_
from mpitrain.ops.tape.rules.shapes import as_operand, reshape
from mpitrain.ops.tape.tape import OPEN, Pull, Tape
from mpitrain.ops.tape.traced import (
    Distributed,
    Operand,
    any_traced,
    constant,
    first_distributed,
    flattened,
    is_array,
    is_inexact,
    local_part,
    mapped,
    plain,
    read_only,
    resolved,
)


def _floats(x: Array) -> Array:
    """Return a plain array in the type in which to compute with it."""
    return widened(x) if is_inexact(x.dtype) else x.astype(np.float64)


def _like(y: Array, x: Array) -> Array:
    return y.astype(x.dtype, copy=False) if is_inexact(x.dtype) else y


def sigmoid(x: Array) -> Array:
    """Compute 1 / (1 + exp(-x)) of each element.

    Args:
        x: An array of any shape.
    """
    return logistic(as_operand(x))


def _shifted(x: Array, axes: Axes) -> tuple[Array, Array, Array]:
    """Return the maxima, exp(x - maxima) and its sums. The shift keeps the powers from overflowing."""
    xp, wide = namespace(x), _floats(x)
    if not wide.size:
        top = xp.zeros(kept_shape(x.shape, axes), wide.dtype)
        return top, wide, top
    top = wide.max(axis=axes, keepdims=True)
    top = xp.where(xp.isfinite(top), top, 0)
    powers = xp.subtract(wide, top, out=empty(wide.shape, wide.dtype, xp))
    xp.exp(powers, out=powers)
    return top, powers, powers.sum(axis=axes, keepdims=True)


def _compute_softmax(x: Array, axes: Axes) -> Array:
    if (y := compiled_softmax(x, axes, False)) is not None:
        return y
    _, powers, sums = _shifted(x, axes)
    powers /= namespace(x).where(sums == 0, 1, sums)
    return _like(powers, x)


def _softmax_rule(y: Array, x: Array, axes: Axes) -> Pull:
    def pull(dy: Array) -> Array:
        dx = compiled_softmax(y, axes, False, dy)
        return multiply(y, subtract(dy, sum_(multiply(dy, y), axes, keepdims=True))) if dx is None else dx

    return pull


def _compute_logsumexp(x: Array, axes: Axes) -> Array:
    top, _, sums = _shifted(x, axes)
    with np.errstate(divide="ignore"):
        return _like(top + namespace(x).log(sums), x)


def _compute_log_softmax(x: Array, axes: Axes) -> Array:
    if (y := compiled_softmax(x, axes, True)) is not None:
        return y
    xp = namespace(x)
    top, y, sums = _shifted(x, axes)
    xp.subtract(_floats(x), top, out=y)
    y -= xp.log(xp.where(sums == 0, 1, sums))
    return _like(y, x)


def _log_softmax_rule(y: Array, x: Array, axes: Axes) -> Pull:
    def pull(dy: Array) -> Array:
        dx = compiled_softmax(y, axes, True, dy)
        return subtract(dy, multiply(exp(y), sum_(dy, axes, keepdims=True))) if dx is None else dx

    return pull


_softmax = primitive(_compute_softmax, (_softmax_rule,))
_log_softmax = primitive(_compute_log_softmax, (_log_softmax_rule,))
_logsumexp = primitive(_compute_logsumexp, (lambda y, x, axes: lambda dy: multiply(dy, _softmax(x, axes=axes)),))


def softmax(x: Array, axis: int | tuple[int, ...] = -1) -> Array:
    """Compute exp(x) / sum(exp(x)) along an axis, without overflow. Where all are -inf, the result is 0.

    Args:
        x: Scores. Those that are to have no weight may be -inf.
        axis: The axis, or the axes, over which the result sums to 1.
    """
    x = as_operand(x)
    return _softmax(x, axes=axes_of(x, axis))


def log_softmax(x: Array, axis: int | tuple[int, ...] = -1) -> Array:
    """Compute the logarithm of `softmax`, without its underflow.

    Args:
        x: Scores.
        axis: The axis, or the axes, over which the probabilities sum to 1.
    """
    x = as_operand(x)
    return _log_softmax(x, axes=axes_of(x, axis))


def logsumexp(x: Array, axis: int | tuple[int, ...] | None = None, keepdims: bool = False) -> Array:
    """Compute log(sum(exp(x))) without overflow.

    Args:
        x: An array of any shape.
        axis: The axis, or the axes, to sum over. Default: all.
        keepdims: Keep those axes, with length 1.
    """
    x = as_operand(x)
    axes = axes_of(x, axis)
    y = _logsumexp(x, axes=axes)
    return y if keepdims else reshape(y, [side for at, side in enumerate(x.shape) if at not in axes])


def segment_sum(x: Array, segments: Array, count: int) -> Array:
    """Sum the rows of `x` that have the same number in `segments`, such as the messages to each node of a graph.

    The order of each sum is fixed, so the result has the same bits every time.

    Args:
        x: (rows, ...).
        segments: (rows,) integers from 0 to `count` - 1, in any order.
        count: The number of sums.

    Returns:
        (count, ...). A segment without rows is 0.

    Raises:
        ValueError: If the shapes do not fit, or a segment is out of range. A device reports the latter at the end of
            the pass.
    """
    if isinstance(segments, Distributed):
        return segments.apply(segment_sum, x, segments, count)
    x, ids = as_operand(x), plain(as_operand(segments))
    count = native(count)
    if ids.dtype.kind not in "iu" or ids.shape != x.shape[: ids.ndim] or not ids.ndim:
        raise ValueError(f"segment_sum: expected an integer for each row of {x.shape}, found {ids.dtype} {ids.shape}")
    if (xp := namespace(plain(local_part(x)))) is np:
        with_effects(check_ids, ids, count, "segment_sum")
        ids = one_call(np.asarray if isinstance(segments, Operand) else np.array, ids)
    else:
        ids = checked_indices(xp, ids, count, Site(f"{users_line()}: segment_sum"))
    return scatter(x, index=(ids,), shape=(count, *x.shape[ids.ndim :]))


def stop_gradient(x: Any) -> Any:
    """Return the same numbers without a gradient. `np.asarray`, `float` and other libraries take the result.

    Args:
        x: An array, or tuples, lists and dicts of arrays.
    """
    return mapped(lambda one: constant(plain(one)) if isinstance(one, Operand) else one, x)


def custom_gradient(function: Callable[..., Any]) -> Callable[..., Any]:
    """Give a function a rule of its own. It gets plain arrays, so it may call any library.

        >>> @mpitrain.nn.custom_gradient
        ... def rounded(x):  # the straight-through estimator
        ...     return np.round(x), lambda dy: dy
        >>> mpitrain.grad(lambda x: (3 * rounded(x)).sum())(np.array([0.2, 1.7]))
        array([3., 3.])

    Args:
        function: Returns its result, an array or a tuple of arrays, and its backward. The backward takes the gradient
            of that result. It returns the gradient of the argument, or a tuple with one for each argument without a
            name. None stands for zero. Neither may change its arguments.

    Returns:
        A function that returns only the result. It has no second derivative.
    """
    name = getattr(function, "__name__", type(function).__name__)

    @wraps(function, updated=())
    def own(*arguments: Any, **options: Any) -> Any:
        if (distributed := first_distributed(*flattened((arguments, options), local=False)[0])) is not None:
            return distributed.apply(custom_gradient)
        if any_traced((options, [x for x in arguments if not isinstance(x, Operand)])):
            raise refusal(f"{name}: an array with a gradient is given by name or in a list, expected it by position")
        inputs = [resolved(x) for x in arguments]
        tapes = tapes_in(inputs)
        given, named = mapped(partial(_lent, is_kept=bool(tapes)), (arguments, options))
        with set_to(OPEN, ()):
            if CAPTURE.get() is None or not any(isinstance(x, Operand) for x in arguments):
                returned = function(*given, **named)
            else:
                returned = with_effects(_call_with, function, given, named)
        if not (isinstance(returned, tuple) and len(returned) == 2 and callable(returned[1])):
            raise refusal(f"{name} returns a {type(returned).__name__}, expected its result and a backward function")
        if any_traced(returned[0]):
            raise refusal(f"{name} uses an array with a gradient that is not among its arguments, expected it there")
        if not any(isinstance(x, Operand) for x in arguments):
            return returned[0]
        outputs, nested_outputs = flattened(returned[0])
        outputs = [copied(as_operand(plain(y))) for y in outputs]  # the function may use its buffers again
        pull = _checked_pull(name, returned[1], [getattr(x, "shape", ()) for x in inputs], nested_outputs)
        for tape in tapes:
            outputs = record_first_order(name, inputs, outputs, partial(_pull_of_totals, tape, pull), [tape])
        return nested_outputs(
            y if isinstance(y, Operand) and is_inexact(y.dtype) else constant(plain(y)) for y in outputs
        )

    return own


def _call_with(function: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Call the function of a `custom_gradient`. Its results get one layout, on which a replay can rely."""
    returned = function(*arguments, **options)
    if not (isinstance(returned, tuple) and len(returned) == 2 and callable(returned[1])):
        return returned
    return mapped(_contiguous, returned[0]), lambda dy: mapped(_contiguous, returned[1](dy))


def _contiguous(x: Any) -> Any:
    return x.copy() if isinstance(x, np.ndarray) and not x.flags.c_contiguous else x


def _pull_of_totals(tape: Tape, pull: Callable[..., Any], gradients: list[Array]) -> Any:
    """Run a user's `pull` on whole gradients, also where ranks have parts of them: it need not be linear."""
    if tape.parts is None:
        return pull(gradients)
    found = pull([tape.parts.total(dy) for dy in gradients])
    return found if tape.parts.is_first else [dx if dx is None else namespace(dx).zeros_like(dx) for dx in found]


def _lent(x: Any, is_kept: bool) -> Any:
    """Return an argument as a plain array that nobody changes, not even its owner while it `is_kept` for a backward."""
    if is_kept and is_array(x) and not isinstance(x, Operand | np.generic):
        x = snapshot(x)
    return read_only(plain(x))


def _checked_pull(name: str, backward: Callable[..., Any], shapes: list[Any], nested: Callable[..., Any]) -> Any:
    """Return a user's `backward` as a pull of flat lists. `shapes` are those of the function's arguments."""

    def conjugate(x: Array) -> Array:
        return x.conj() if x.dtype.kind == "c" else x

    def pull(gradients: list[Array]) -> list[Array | None]:
        found = backward(nested(read_only(conjugate(dy)) for dy in gradients))
        found = found if isinstance(found, tuple) else (found,)
        if len(found) != len(shapes):
            raise refusal(
                f"the backward of {name} returns {len(found)} gradients, expected {len(shapes)}: an array or None "
                f"for each argument without a name"
            )
        for dx, shape in zip(found, shapes, strict=True):
            if dx is not None and np.shape(dx) != shape:
                raise refusal(f"the backward of {name} returns shape {np.shape(dx)}, expected its argument's, {shape}")
        return [dx if dx is None else conjugate(copied(as_operand(plain(dx)))) for dx in found]

    return pull
