"""An activation of x + bias, and the gradient through it: one pass over the numbers each, in tiles that stay in cache.

    identity   z
    relu       max(z, 0), with slope 0 at 0
    tanh       tanh(z)
    sigmoid    1 / (1 + exp(-z))
    silu       z sigmoid(z)                                                (Elfwing et al. 2017; swish)
    gelu       z (1 + tanh(sqrt(2 / pi) (z + 0.044715 z^3))) / 2           (Hendrycks & Gimpel 2016, the form of GPT-2)
    gelu_exact z (1 + erf(z / sqrt(2))) / 2                                (the same paper, the form of BERT)

What the backward needs is one array of the size of z, or none that is not there anyway. The slopes of relu, tanh and
sigmoid follow from y, which the next layer keeps. Those of silu and the gelus do not, and cost a function that the
forward has just computed: so a training forward writes the slope in place of z, and the backward is one multiplication.

Every sigmoid here is a tanh in disguise, (1 + tanh(z / 2)) / 2, which overflows nowhere; NumPy's tanh is twice as fast
as its exp. The twins are kernels/bias_activation.cu and kernels/native/bias_activation.c.
"""

import math
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.base.process.capturing import one_call
from mpitrain.ops.cast import copy_rounded, for_kernel, is_half, widened
from mpitrain.ops.exponential import exponentiate
from mpitrain.ops.launch import NULL, THREADS, in_packs, int32s, int64s, launch, over_rows, type_name, units_of

# Elements. A tile of x, y, slope and scratch in float32 is 512 KiB, half of a core's second-level cache.
TILE = 1 << 15

STEEPNESS = math.sqrt(2 / math.pi)
CUBIC = 0.044715

# NumPy has no erf. In float32 the normal distribution's tail beyond a >= 0 is exp(-a^2 / 2) t P(t), with
# t = 1 / (1 + TAIL_SCALE a). P is fitted to math.erfc, with a relative error of 5e-8; its highest power comes first.
TAIL_SCALE = 0.28125
TAIL = (
    0.0212927926, -0.0748038441, 0.0516462103, 0.0379809029, 0.0424610116, 0.0962521732, 0.100376941, 0.112614594,
    0.11217925,
)  # fmt: skip


def bias_activation(x: Array, bias: Array | None, activation: str, out: Array, slope: Array | None = None) -> None:
    """out = f(x + bias), and slope = f'(x + bias) if `slope` is given, which only silu and the gelus write.

    Arrays of one shape (..., width), contiguous, and `bias` (width,); `out` may be `x`. Half types are computed in
    float32 and rounded once. Raises ValueError for an activation that there is not.
    """
    check_activation(activation)
    if namespace(x) is not np:
        _forward_on_gpu(x, bias, activation, out, slope)
        return
    if x.size and (kernels := compiled(halves=(x, bias, out, slope))):
        width, bias = (1, None) if bias is None else (len(bias), for_kernel(bias))
        arrays = x, out, slope if keeps_slope(activation) else None
        x, out, slope = (None if array is None else for_kernel(array.reshape(-1, width)) for array in arrays)
        kernels.bias_activation(x, bias, out, slope, activation_number(activation))
        return
    form = _FORMS[activation]
    for x_tile, y_tile, slope_tile in _tiles(bias, x, out, slope):
        wide, y, steep = widened(x_tile), _room(y_tile), None if slope_tile is None else _room(slope_tile)
        z = wide if bias is None else np.add(wide, bias, out=y)
        form(z, y, steep)
        _round(y, y_tile)
        _round(steep, slope_tile)


def activation_backward(kept: Array, dy: Array, activation: str, out: Array) -> Array:
    """Set out = dy f'(z), and return it. `kept` is the slope if `keeps_slope` says so, else y. `out` may be `dy`."""
    if namespace(dy) is not np:
        _backward_on_gpu(kept, dy, activation, out)
    elif kernels := compiled(halves=(kept, dy, out)):
        vectors = for_kernel(kept.ravel()), for_kernel(dy.ravel()), for_kernel(out.ravel())
        kernels.activation_backward(*vectors, activation_number(activation))
    else:
        backward = np.multiply if keeps_slope(activation) else _BACKWARDS[activation]
        for kept_tile, dy_tile, out_tile in _tiles(None, kept, dy, out):
            dx = _room(out_tile)
            backward(widened(kept_tile), widened(dy_tile), out=dx)
            _round(dx, out_tile)
    return out


def leaky(signs: Array, x: Array, negative_slope: float) -> Array:
    """Return `x` where `signs` > 0, and `negative_slope` * `x` elsewhere. That slope is between 0 and 1."""
    if kernels := compiled(halves=(signs, x)):
        y = empty(x.shape, x.dtype)
        kernels.leaky_relu(for_kernel(signs.ravel()), for_kernel(x.ravel()), for_kernel(y.ravel()), negative_slope)
        return y
    xp, wide = namespace(x), widened(x)
    y = empty(x.shape, wide.dtype, xp)
    if signs is x:
        xp.maximum(wide, xp.multiply(wide, negative_slope, out=y), out=y)
    else:
        xp.maximum(xp.greater(widened(signs), 0, out=y), negative_slope, out=y)  # `where` would mispredict its branches
        y *= wide
    return y.astype(x.dtype, copy=False)


def _forward_on_gpu(x: Array, bias: Array | None, activation: str, out: Array, slope: Array | None) -> None:
    width = x.size if bias is None else len(bias)
    rows = x.size // width if width else 0
    xp = namespace(x)
    if not out.flags.c_contiguous:  # logits, whose rows are aligned
        _forward_on_gpu(x, bias, activation, contiguous := empty(out.shape, out.dtype, xp), slope)
        out[...] = contiguous
        return
    x = xp.ascontiguousarray(x)
    packed = in_packs(width, x, out, x if bias is None else bias, x if slope is None else slope)
    grid, block = over_rows(units_of(width, x, packed), rows, THREADS)
    arrays = (x, NULL if bias is None else bias, out, NULL if slope is None else slope)
    numbers = (*int32s(activation_number(activation), packed), *int64s(rows, width))
    launch(xp, "bias_activation.cu", f"bias_activation_{type_name(x.dtype)}", grid, block, arrays + numbers)


def _backward_on_gpu(kept: Array, dy: Array, activation: str, out: Array) -> None:
    xp, count = namespace(dy), dy.size
    arrays = (xp.ascontiguousarray(kept), xp.ascontiguousarray(dy), out)
    packed = in_packs(count, *arrays)
    grid = -(-units_of(count, dy, packed) // THREADS)
    numbers = (*int32s(activation_number(activation), packed), *int64s(count))
    launch(xp, "bias_activation.cu", f"activation_backward_{type_name(dy.dtype)}", grid, THREADS, arrays + numbers)


@cache
def activation_number(activation: str) -> int:
    """Return the number by which kernels know an activation."""
    return list(_FORMS).index(activation)


def keeps_slope(activation: str) -> bool:
    """Whether the backward wants the slope, rather than the result."""
    return activation in ("silu", "gelu", "gelu_exact")


def check_activation(activation: str) -> None:
    """Raises ValueError if there is no such activation."""
    if activation not in _FORMS:
        raise ValueError(f"activation {activation!r}: expected one of {', '.join(_FORMS)}")


def _identity(z: Array, y: Array, slope: Array | None) -> None:
    if z is not y:
        y[...] = z


def _relu(z: Array, y: Array, slope: Array | None) -> None:
    zeros = empty(z.shape, z.dtype)
    zeros[...] = 0  # NumPy's maximum of two arrays is four times as fast as that of an array and a number.
    np.maximum(z, zeros, out=y)


def _tanh(z: Array, y: Array, slope: Array | None) -> None:
    np.tanh(z, out=y)


def _sigmoid(z: Array, y: Array, slope: Array | None) -> None:
    half = _scalar(0.5, y)
    np.multiply(z, half, out=y)
    np.tanh(y, out=y)
    np.multiply(y, half, out=y)
    np.add(y, half, out=y)


def _silu(z: Array, y: Array, slope: Array | None) -> None:
    gate = empty(z.shape, z.dtype)
    _sigmoid(z, gate, None)
    np.multiply(z, gate, out=y)
    if slope is not None:  # gate + y (1 - gate)
        np.multiply(y, gate, out=slope)
        np.subtract(y, slope, out=slope)
        np.add(slope, gate, out=slope)


def _gelu(z: Array, y: Array, slope: Array | None) -> None:
    """With u = STEEPNESS (z + CUBIC z^3) it is z gate, gate = sigmoid(2 u)."""
    gate, square = empty((2, *z.shape), z.dtype)
    half = _scalar(0.5, z)
    np.multiply(z, z, out=square)
    np.multiply(square, _scalar(STEEPNESS * CUBIC, z), out=gate)
    np.add(gate, _scalar(STEEPNESS, z), out=gate)
    np.multiply(gate, z, out=gate)
    np.tanh(gate, out=gate)
    np.multiply(gate, half, out=gate)
    np.add(gate, half, out=gate)
    np.multiply(z, gate, out=y)
    if slope is not None:  # gate + y (1 - gate) 2 u', and 2 u' = 2 STEEPNESS (1 + 3 CUBIC z^2)
        np.multiply(square, _scalar(6 * STEEPNESS * CUBIC, z), out=square)
        np.add(square, _scalar(2 * STEEPNESS, z), out=square)
        np.multiply(square, y, out=square)
        np.multiply(square, gate, out=slope)
        np.subtract(square, slope, out=slope)
        np.add(slope, gate, out=slope)


def _gelu_exact(z: Array, y: Array, slope: Array | None) -> None:
    """Compute z gate, where gate is the normal distribution function. Its tail keeps the digits of a negative z."""
    distance = np.abs(z)
    bell = exponentiate(np.square(distance) * -0.5)
    if z.dtype == np.float32:
        t = 1 / (1 + TAIL_SCALE * distance)
        tail = t * TAIL[0]
        for coefficient in TAIL[1:]:
            tail += coefficient
            tail *= t
        tail *= bell
        gate = np.where(z < 0, tail, 1 - tail)
    else:
        gate = _erfc(z * -math.sqrt(0.5))
        gate *= 0.5
    if slope is not None:
        np.add(gate, z * bell * (1 / math.sqrt(2 * math.pi)), out=slope)
    np.multiply(z, gate, out=y)


def _erfc(x: Array) -> Array:
    """Return erfc of each element. It may overwrite the contiguous `x`."""
    if x.dtype == np.float64 and (kernels := compiled()):
        kernels.erfc(x)
        return x
    return one_call(_erfc_by_python, x)


def _erfc_by_python(x: Array) -> Array:
    return np.fromiter(map(math.erfc, x.flat), x.dtype, x.size).reshape(x.shape)


def _identity_backward(y: Array, dy: Array, out: Array) -> None:
    if dy is not out:
        out[...] = dy


def _relu_backward(y: Array, dy: Array, out: Array) -> None:
    bits = f"u{out.itemsize}"  # their product with 0 is 0, also if dy is infinite; `where` is several times slower
    np.multiply(dy.astype(out.dtype, copy=False).view(bits), ~np.less_equal(y, 0), out=out.view(bits))


def _tanh_backward(y: Array, dy: Array, out: Array) -> None:
    slope = np.multiply(y, y, out=empty(y.shape, y.dtype))
    np.subtract(_scalar(1, y), slope, out=slope)
    np.multiply(dy, slope, out=out)


def _sigmoid_backward(y: Array, dy: Array, out: Array) -> None:
    slope = np.multiply(y, y, out=empty(y.shape, y.dtype))
    np.subtract(y, slope, out=slope)
    np.multiply(dy, slope, out=out)


_FORMS: dict[str, Callable[[Array, Array, Array | None], None]] = {
    "identity": _identity,
    "relu": _relu,
    "gelu": _gelu,
    "silu": _silu,
    "tanh": _tanh,
    "sigmoid": _sigmoid,
    "gelu_exact": _gelu_exact,
}
_BACKWARDS: dict[str, Callable[..., Any]] = {
    "identity": _identity_backward,
    "relu": _relu_backward,
    "tanh": _tanh_backward,
    "sigmoid": _sigmoid_backward,
}


def _tiles(bias: Array | None, *arrays: Array | None) -> Iterator[tuple[Array, ...]]:
    """The same piece of each array, piece after piece: whole rows if a bias is to be added to them."""
    size = arrays[0].size if arrays[0] is not None else 0
    if not size:
        return
    width = 1 if bias is None else len(bias)
    flat = [
        None if array is None else array.reshape(-1, width) if bias is not None else array.ravel() for array in arrays
    ]
    rows = max(1, TILE // width)
    for start in range(0, size // width, rows):
        yield tuple(None if array is None else array[start : start + rows] for array in flat)


def _room(tile: Array) -> Array:
    """Where the result in full precision goes: the tile itself, unless it is of a half type."""
    return empty(tile.shape, np.float32) if is_half(tile.dtype) else tile


def _round(result: Array | None, tile: Array | None) -> None:
    if result is not tile:
        copy_rounded(result, tile)


def _scalar(number: float, like: Array) -> Array:
    """As an array of no dimension: a Python number would be converted anew in each call."""
    return np.asarray(number, like.dtype)
