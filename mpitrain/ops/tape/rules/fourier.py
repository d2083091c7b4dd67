"""Rules for the discrete Fourier transforms. A transform over several axes is one over each of them in turn.

The matrix of a transform is symmetric, so its pull is the same transform. A real transform stores only the frequencies
from 0 to n / 2; all but those two stand for a pair, and count twice.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process.capturing import one_call
from mpitrain.ops.cast import widened
from mpitrain.ops.tape.counting import count
from mpitrain.ops.tape.primitive import Function, implements, primitive
from mpitrain.ops.tape.rules.indexing import along
from mpitrain.ops.tape.rules.shapes import pad, roll
from mpitrain.ops.tape.tape import Pull


def _compute(x: Array, name: str, n: int, axis: int, factor: float) -> Array:
    """Return `factor` times the transform that divides by `n`.

    NumPy computes a transform of float32 that does not divide in float64, which takes three times as long.
    """
    x, norm = widened(x), "backward" if name.startswith("i") else "forward"
    if x.__class__ is np.ndarray and x.dtype.kind in "fc" and n > 0:
        shape = (*x.shape[:axis], n // 2 + 1 if name == "rfft" else n, *x.shape[axis + 1 :])
        dtype = np.finfo(x.dtype).dtype if name == "irfft" else np.result_type(x.dtype, np.complex64)
        y = getattr(np.fft, name)(x, n, axis, norm, out=empty(shape, dtype))
    else:
        y = getattr(namespace(x).fft, name)(x, n, axis, norm)
    count((2.5 if "r" in name else 5) * y.size / y.shape[axis] * n * math.log2(n))
    if factor != 1:
        parts = _parts(y) if y.flags.c_contiguous else y
        parts *= factor
    return y


def _parts(x: Array) -> Array:
    """Return a contiguous array as real numbers: to scale those is faster than a complex product."""
    return x.view(np.finfo(x.dtype).dtype)


def _rule(y: Array, x: Array, name: str, n: int, axis: int, factor: float) -> Pull:
    side = x.shape[axis]

    def pull(dy: Array) -> Array:
        if name == "rfft":
            dy = _mirrored(dy, n=n, axis=axis, single=factor, paired=factor / 2)
            dx = _transform(dy, name="irfft", n=n, axis=axis, factor=1)
        elif name == "irfft":
            dx = _transform(dy, name="rfft", n=n, axis=axis, factor=1)
            dx = _mirrored(dx, n=n, axis=axis, single=factor, paired=factor * 2)
        else:
            dx = _transform(dy, name=name, n=n, axis=axis, factor=factor)
        return _resized(dx, axis, side)

    return pull


def _compute_mirrored(x: Array, n: int, axis: int, single: float, paired: float) -> Array:
    """Return the conjugate of a real transform of `n` points, with one factor for pairs and one for the others."""
    xp = namespace(x)  # a CUDA graph takes no arrays from the host
    parts, y = _parts(one_call(xp.ascontiguousarray, x)), empty(x.shape, x.dtype, xp)
    shape = [x.shape[at] if at in (axis, x.ndim - 1) else 1 for at in range(axis, x.ndim)]
    factors = xp.full((*shape, 2), paired, parts.dtype)  # for real and imaginary parts
    factors[0] = single
    if n % 2 == 0:
        factors[n // 2] = single
    factors[..., 1] *= -1
    xp.multiply(parts, factors.reshape(*shape[:-1], parts.shape[-1]), out=_parts(y))
    return y


_transform = primitive(_compute, (_rule,))
_mirrored: Function = primitive(_compute_mirrored, (lambda y, x, **options: lambda dy: _mirrored(dy, **options),))


def _resized(x: Array, axis: int, side: int) -> Array:
    """Cut an axis to this length, or fill it up with zeros."""
    if side <= x.shape[axis]:
        return x if side == x.shape[axis] else x[along(axis, slice(side))]
    return pad(x, [(0, side - x.shape[axis] if at == axis else 0) for at in range(x.ndim)])


def _transformed(a: Any, name: str, sizes: Sequence[int | None], axes: Sequence[int], norm: str | None) -> Array:
    """Transform some axes to these `sizes`. The transform `name` takes the last, and complex ones the others."""
    if norm not in (None, "backward", "ortho", "forward"):
        raise ValueError(f"np.fft: norm {norm!r}, expected backward, ortho or forward")
    is_inverse, turns = name.startswith("i"), []
    for number, (n, axis) in enumerate(zip(sizes, axes, strict=True)):
        own = name if number == len(axes) - 1 else "ifft" if is_inverse else "fft"
        axis = normalize_axis_index(axis, a.ndim)
        turns.append((own, (2 * (a.shape[axis] - 1) if own == "irfft" else a.shape[axis]) if n is None else n, axis))
    points = math.prod(n for _, n, _ in turns)
    divides = (norm == "forward") != is_inverse
    factor = math.sqrt(max(points, 0)) if norm == "ortho" else 1 if divides else points
    for number, (own, n, axis) in sorted(enumerate(turns), reverse=name != "irfft"):
        a = _transform(a, name=own, n=n, axis=axis, factor=factor if number == len(turns) - 1 else 1)
    return a


def _over_one_axis(name: str) -> Function:
    return lambda a, n=None, axis=-1, norm=None: _transformed(a, name, [n], [axis], norm)


def _over_axes(name: str, usual_axes: Any) -> Function:
    def transform(a: Any, s: Any = None, axes: Any = usual_axes, norm: str | None = None) -> Array:
        axes = range(a.ndim - (a.ndim if s is None else len(s)), a.ndim) if axes is None else axes
        if s is None:
            return _transformed(a, name, [None] * len(axes), axes, norm)
        return _transformed(a, name, [a.shape[at] if n == -1 else n for n, at in zip(s, axes, strict=True)], axes, norm)

    return transform


def _shifted(sign: int) -> Function:
    def shift(x: Any, axes: Any = None) -> Array:
        axes = tuple(range(x.ndim)) if axes is None else normalize_axis_tuple(axes, x.ndim)
        return roll(x, [sign * (x.shape[axis] // 2) for axis in axes], axes)

    return shift


for _name in ("fft", "ifft", "rfft", "irfft"):
    implements(getattr(np.fft, _name))(_over_one_axis(_name))
    implements(getattr(np.fft, f"{_name}2"))(_over_axes(_name, (-2, -1)))
    implements(getattr(np.fft, f"{_name}n"))(_over_axes(_name, None))
implements(np.fft.fftshift)(_shifted(1))
implements(np.fft.ifftshift)(_shifted(-1))
