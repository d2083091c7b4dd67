"""SwiGLU (Shazeer 2020): the first half of each row, through SiLU, is a gate for its second half.

    x = (gate, value)      y = f(gate) value      dx = (dy value f'(gate), dy f(gate))

With a GELU as f, it is the same paper's GeGLU. The backward computes f again, so only x is kept. Half types are
computed in float32 and rounded once. The twins are kernels/swiglu.cu and kernels/native/swiglu.c.
"""

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops.bias_activation import TILE, activation_number, bias_activation
from mpitrain.ops.cast import for_kernel, wide_type, widened
from mpitrain.ops.launch import NULL, THREADS, in_packs, launch, over_rows, type_name, units_of


def check_gate(activation: str) -> None:
    """Raise ValueError unless `activation` can be the function of a gate."""
    if activation not in ("silu", "gelu", "gelu_exact"):
        raise ValueError(f"activation {activation!r}: expected silu, gelu or gelu_exact for a gate")


def swiglu(x: Array, activation: str = "silu") -> Array:
    """Return y (rows, width) for a contiguous x (rows, 2 width)."""
    return _one_pass(x, None, activation, empty((len(x), x.shape[1] // 2), x.dtype, namespace(x)))


def swiglu_backward(x: Array, dy: Array, activation: str = "silu") -> Array:
    """Return the gradient of x (rows, 2 width), given that of y (rows, width). Both are contiguous."""
    return _one_pass(x, dy, activation, empty(x.shape, x.dtype, namespace(x)))


def _one_pass(x: Array, dy: Array | None, activation: str, out: Array) -> Array:
    """Write y into `out`, or the gradient of x if there is a `dy`. Return `out`."""
    xp, rows, width = namespace(x), len(x), x.shape[1] // 2
    if not x.size:
        return out
    if xp is not np:
        packed = in_packs(width, x, out, x if dy is None else dy)
        grid, block = over_rows(units_of(width, x, packed), rows, THREADS)
        numbers = (np.int32(activation_number(activation)), np.int32(packed), np.int64(rows), np.int64(width))
        arguments = (x, NULL if dy is None else dy, out, *numbers)
        launch(xp, "swiglu.cu", f"swiglu_{type_name(x.dtype)}", grid, block, arguments)
        return out
    if kernels := compiled(halves=(x, dy, out)):
        kernels.swiglu(for_kernel(x), for_kernel(dy), for_kernel(out), activation_number(activation))
        return out
    height = max(1, TILE // width)
    for start in range(0, rows, height):
        tile = slice(start, start + height)
        gate, value = np.split(widened(x[tile]), 2, axis=1)
        opened, slope = empty((2, *gate.shape), wide_type(x.dtype))
        bias_activation(np.ascontiguousarray(gate), None, activation, opened, None if dy is None else slope)
        if dy is None:
            out[tile] = opened * value
        else:
            given = widened(dy[tile])
            out[tile, :width] = given * value * slope
            out[tile, width:] = given * opened
    return out
