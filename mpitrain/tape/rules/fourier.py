"""Rules for the discrete Fourier transforms. A transform over several axes is one over each of them in turn.

The matrix of a transform is symmetric, so its pull is the same transform. A real transform stores only the frequencies
from 0 to n / 2; all but those two stand for a pair, and count twice.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

from mpitrain.array import Array, namespace
from mpitrain.ops.cast import widened
from mpitrain.tape.primitive import implements, primitive
from mpitrain.tape.rules.elementwise import multiply
from mpitrain.tape.rules.indexing import along
from mpitrain.tape.rules.shapes import pad, roll
from mpitrain.tape.tape import Pull
from mpitrain.tape.traced import FUNCTIONS, plain

OPPOSITE = {"backward": "forward", "ortho": "ortho", "forward": "backward"}
"""For each `norm`, the one with which the inverse transform has the same factor."""


def _compute(x: Array, name: str, n: int, axis: int, norm: str) -> Array:
    return getattr(namespace(x).fft, name)(widened(x), n, axis, norm)


def _rule(y: Array, x: Array, name: str, n: int, axis: int, norm: str) -> Pull:
    side = x.shape[axis]

    def pull(dy: Array) -> Array:
        if name == "rfft":
            dx = _transform(
                np.conjugate(_weighted(dy, n, axis, 0.5)), name="irfft", n=n, axis=axis, norm=OPPOSITE[norm]
            )
        elif name == "irfft":
            dx = _transform(dy, name="rfft", n=n, axis=axis, norm=OPPOSITE[norm])
            dx = np.conjugate(_weighted(_resized(dx, axis, min(side, dx.shape[axis])), n, axis, 2.0))
        else:
            dx = _transform(dy, name=name, n=n, axis=axis, norm=norm)
        return _resized(dx, axis, side)

    return pull


_transform = primitive(_compute, (_rule,))


def _weighted(x: Array, n: int, axis: int, factor: float) -> Array:
    """Multiply by `factor` those frequencies of a real transform of `n` points that stand for a pair."""
    frequencies = np.arange(x.shape[axis])
    factors = np.where((frequencies == 0) | (2 * frequencies == n), 1, factor).astype(np.finfo(x.dtype).dtype)
    return multiply(x, namespace(plain(x)).asarray(factors.reshape(-1, *(1,) * (x.ndim - 1 - axis))))


def _resized(x: Array, axis: int, side: int) -> Array:
    """Cut an axis to this length, or fill it up with zeros."""
    if side <= x.shape[axis]:
        return x if side == x.shape[axis] else x[along(axis, slice(side))]
    return pad(x, [(0, side - x.shape[axis] if at == axis else 0) for at in range(x.ndim)])


def _over_one_axis(name: str) -> Callable[..., Array]:
    def transform(a: Any, n: int | None = None, axis: int = -1, norm: str | None = None) -> Array:
        axis = normalize_axis_index(axis, a.ndim)
        if n is None:
            n = 2 * (a.shape[axis] - 1) if name == "irfft" else a.shape[axis]
        return _transform(a, name=name, n=n, axis=axis, norm=norm or "backward")

    return transform


def _over_axes(name: str, usual_axes: Any) -> Callable[..., Array]:
    def transform(a: Any, s: Any = None, axes: Any = usual_axes, norm: str | None = None) -> Array:
        axes = range(a.ndim - (a.ndim if s is None else len(s)), a.ndim) if axes is None else axes
        sizes = (
            [None] * len(axes) if s is None else [a.shape[at] if n == -1 else n for n, at in zip(s, axes, strict=True)]
        )
        others = "ifft" if name.startswith("i") else "fft"
        turns = [(others, n, axis) for n, axis in zip(sizes, axes, strict=True)]
        turns[-1] = (name, *turns[-1][1:])
        for one, n, axis in turns if name == "irfft" else reversed(turns):
            a = FUNCTIONS[getattr(np.fft, one)](a, n, axis, norm)
        return a

    return transform


def _shifted(sign: int) -> Callable[..., Array]:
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
