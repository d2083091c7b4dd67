"""How near the kernels that only move numbers come to the GPU's own copy, by the bytes that each must move.

The copy is of a vector that is much larger than the caches, and counts what is read and what is written.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from ml_dtypes import bfloat16
from timing import seconds_per_call

from mpitrain.base.array import Array
from mpitrain.device import Device
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.cross_entropy import cross_entropy
from mpitrain.ops.norm import sum_of_squares
from mpitrain.ops.normalise import normalise, normalise_backward
from mpitrain.optim import SGD, AdamW, Optimiser

VECTOR, ROWS, LOGITS = (1 << 27,), (8192, 16384), (8192, 50304)

Work = Callable[[], object]


class Kernel(NamedTuple):
    """`make(new)` returns the work, which must move `nbytes` for each element of `shape`. See `_array_maker`."""

    name: str
    shape: tuple[int, ...]
    nbytes: int
    make: Callable[[Callable[..., Array]], Work]


def _step(kind: type[Optimiser], dtype: Any, new: Callable[..., Array]) -> Work:
    """Return an optimiser's step for gradients of that type. The masters are float32, with a copy in a half type."""
    return partial(kind(new(np.float32)).step, new(dtype), 1e-3, copy=None if dtype is np.float32 else new(dtype))


def _norm_backward(new: Callable[..., Array]) -> Work:
    x, dy, gain, bias = new(), new(), new(axis=-1), new(axis=-1)
    _, mean, rstd = normalise(x, gain, bias, 1e-5, True)
    return partial(normalise_backward, x, mean, rstd, gain, dy, of_input=True, of_weights=False)


COPY = Kernel("copy", VECTOR, 8, lambda new: partial(np.copyto, new(np.float32), new(np.float32)))
KERNELS = (
    Kernel("AdamW, with masters in float32", VECTOR, 28, partial(_step, AdamW, bfloat16)),
    Kernel("SGD with momentum, in float32", VECTOR, 20, partial(_step, SGD, np.float32)),
    Kernel("sum of squares, in float32", VECTOR, 4, lambda new: partial(sum_of_squares, new(np.float32))),
    Kernel("layer norm", ROWS, 4, lambda new: partial(normalise, new(), new(axis=-1), new(axis=-1), 1e-5, True)),
    Kernel("RMS norm", ROWS, 4, lambda new: partial(normalise, new(), new(axis=-1), None, 1e-5, False)),
    Kernel("layer norm, backward", ROWS, 6, _norm_backward),
    Kernel("cross-entropy with its gradient", LOGITS, 4, lambda new: partial(cross_entropy, new(), new(int, 0), 1.0)),
    Kernel("bias and GELU", ROWS, 6, lambda new: partial(bias_activation, new(), new(axis=-1), "gelu", new(), new())),
)


def lines(device: Device) -> Iterator[str]:
    """Yield the lines of the table."""
    yield "| kernel | shape | TB/s | share of the copy |"
    yield "| --- | --- | ---: | ---: |"
    rates = {kernel: _bytes_per_second(device, kernel) for kernel in (COPY, *KERNELS)}
    for kernel, rate in rates.items():
        shape = " x ".join(f"{side:,}" for side in kernel.shape)
        yield f"| {kernel.name} | {shape} | {rate / 1e12:.2f} | {100 * rate / rates[COPY]:.0f} % |"
    device.xp.get_default_memory_pool().free_all_blocks()


def _bytes_per_second(device: Device, kernel: Kernel) -> float:
    work = kernel.make(_array_maker(device, kernel.shape))
    return kernel.nbytes * math.prod(kernel.shape) / seconds_per_call(work, device.synchronize)


def _array_maker(device: Device, shape: tuple[int, ...]) -> Callable[..., Array]:
    """Return a function that makes arrays of that shape, or of one of its axes. Floats differ, and integers are 0."""

    def new(dtype: Any = bfloat16, axis: int | None = None) -> Array:
        wanted = shape if axis is None else (shape[axis],)
        return (
            (0.9 * device.xp.sin(device.xp.arange(math.prod(wanted), dtype=np.float32))).astype(dtype).reshape(wanted)
        )

    return new
