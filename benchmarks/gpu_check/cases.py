"""Every operation that has a kernel, on small and odd sizes: what must come out alike on the device and in NumPy.

A case makes arrays and calls an operation on them, which finds out by itself where they live. What it returns is
compared: the largest difference, relative to the largest number, against `TOLERANCE` of the dtype.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from mpitrain import nn
from mpitrain.base.array import namespace
from mpitrain.ops import batch_norm, reduce
from mpitrain.ops.attention import attention, attention_backward
from mpitrain.ops.bias_activation import activation_backward, bias_activation, keeps_slope
from mpitrain.ops.cast import cast
from mpitrain.ops.compress import dequantise, pack_signs, quantise, top_k, unpack_signs
from mpitrain.ops.convolution import Window, add_columns, columns, direct, direct_input_gradient, direct_weight_gradient
from mpitrain.ops.cross_entropy import cross_entropy
from mpitrain.ops.dropout import drop_level, dropout, dropout_backward
from mpitrain.ops.embedding import gather, scatter_add
from mpitrain.ops.gather import gather as gather_rows
from mpitrain.ops.indices import Site, checked_indices
from mpitrain.ops.matmul import matmul, row_sum
from mpitrain.ops.max_pool import max_pool, max_pool_gradient
from mpitrain.ops.norm import clip_factor, sum_of_squares
from mpitrain.ops.normalise import normalise, normalise_backward
from mpitrain.ops.rotary import rotate
from mpitrain.ops.swiglu import swiglu, swiglu_backward
from mpitrain.optim import LBFGS, OPTIMISERS, Average

Array = Any
Make = Callable[["Numbers"], tuple[Array, ...]]

FLOATS = ("float32", "float64")
HALVES = ("float16", "bfloat16")
ALL = FLOATS + HALVES
TOLERANCE = {"float32": 2e-5, "float64": 1e-11, "float16": 4e-3, "bfloat16": 3e-2}

COUNT = 10_007  # of a flat vector: odd, a prime, many blocks


class Case(NamedTuple):
    name: str
    dtypes: tuple[str, ...]
    make: Make
    call: Callable[..., Any]


class Numbers:
    """Random arrays of one dtype, alike in every process."""

    def __init__(self, dtype: Any):
        self.dtype, self.generator = dtype, np.random.default_rng(7)

    def __call__(self, *shape: int) -> Array:
        return self.generator.standard_normal(shape).astype(self.dtype)

    def whole(self, below: int, *shape: int) -> Array:
        return self.generator.integers(0, below, shape)

    def vectors(self, count: int) -> tuple[Array, ...]:
        return tuple(self(COUNT) for _ in range(count))


def in_place(step: Callable[..., None], *options: Any, **named: Any) -> Callable[..., tuple[Array, ...]]:
    """An operation that changes the arrays it is given."""

    def call(*arrays: Array) -> tuple[Array, ...]:
        step(*arrays, *options, **named)
        return arrays

    return call


def like(x: Array) -> Array:
    """Room for a result."""
    return namespace(x).zeros_like(x)


# Flat vectors: optimisers, clipping, what reduces, casts, and what compresses.

WEIGHTS = (slice(3, 17), slice(17, 4_000), slice(6_001, 9_999))


def _steps(name: str, **options: Any) -> Callable[..., tuple[Array, ...]]:
    """Three steps of an optimiser, and what it keeps."""

    def call(values: Array, gradients: Array) -> tuple[Array, ...]:
        optimiser = OPTIMISERS[name](values, weight_decay=0.1, weights=WEIGHTS, **options)
        for _ in range(3):
            optimiser.step(gradients, 1e-2, 0.5)
        return (values, *(own for own in optimiser.own.values() if own.ndim))

    return call


def _searches(values: Array, target: Array, widths: Array) -> Array:
    """Three iterations of L-BFGS, down a quadratic bowl."""
    optimiser, curvatures = LBFGS(values, history_size=2, weight_decay=0.1, weights=WEIGHTS), 1 + abs(widths)

    def evaluate() -> tuple[float, Array]:
        gradients = curvatures * (values - target)
        return float((gradients * (values - target)).sum(dtype=np.float64)) / 2, gradients

    for lr in (COUNT / 2, 1.0, 1.0):  # the first is divided by the gradient's 1-norm; short trials magnify rounding
        optimiser.search(*evaluate(), evaluate, lr)
    return values


def _averaged(values: Array, later: Array) -> Array:
    average = Average(values)
    average.values = later
    average.update()
    return average.average


def _clipped(vector: Array) -> tuple[Any, ...]:
    norm, factor = clip_factor(sum_of_squares(vector), 1.5, 0.5)
    return tuple(namespace(vector).asarray(number).reshape(-1) for number in (norm, factor))


def _casts(vector: Array) -> tuple[Array, ...]:
    xp = namespace(vector)
    return tuple(cast(vector, xp.empty(vector.shape, dtype)) for dtype in (np.float32, np.float64, np.float16))


def _quantised(vector: Array) -> tuple[Array, ...]:
    quantised = quantise(vector, 100, (1, 2), 3)
    return (*quantised, dequantise(quantised, like(vector), 100))


def _signs(vector: Array) -> tuple[Array, ...]:
    signs = pack_signs(vector)
    return (*signs, unpack_signs(signs, like(vector)))


# Layers and losses, forward and backward.

ROWS, WIDTH = 13, 1003
IMAGES = (3, 11, 9, 8)


def _activation(kind: str) -> Callable[..., tuple[Array, ...]]:
    def call(x: Array, bias: Array, dy: Array) -> tuple[Array, ...]:
        y, slope, dx = like(x), like(x) if keeps_slope(kind) else None, like(x)
        bias_activation(x, bias, kind, y, slope)
        activation_backward(y if slope is None else slope, dy, kind, dx)
        return y, dx

    return call


def _swiglu(x: Array, dy: Array) -> tuple[Array, ...]:
    return swiglu(x), swiglu_backward(x, dy)


def _normalise(centred: bool) -> Callable[..., tuple[Array, ...]]:
    def call(x: Array, gain: Array, bias: Array, dy: Array) -> tuple[Array, ...]:
        y, mean, rstd = normalise(x, gain, bias if centred else None, 1e-5, centred)
        slopes = normalise_backward(x, mean, rstd, gain, dy, of_input=True, of_weights=True)
        return (y, rstd, *(slope for slope in slopes if slope is not None))

    return call


def _attention(causal: bool) -> Callable[..., tuple[Array, ...]]:
    """Queries, keys and values are views of one array, as a network has them."""

    def call(qkv: Array, dy: Array) -> tuple[Array, ...]:
        q, k, v = qkv[:, :, 0], qkv[:, :, 1], qkv[:, :, 2]
        y, logsumexp = attention(q, k, v, 0.25, causal)
        slopes = like(q), like(k), like(v)
        attention_backward(q, k, v, y, logsumexp, dy, slopes, 0.25, causal)
        return (y, logsumexp, *slopes)

    return call


def _cross_entropy(logits: Array, labels: Array) -> tuple[Array, ...]:
    found = cross_entropy(logits, labels, 0.5, smoothing=0.1, ignore=3)
    return found.loss_sum, found.gradient


def _dropout(x: Array, dy: Array) -> tuple[Array, ...]:
    level, y, dx = drop_level(0.3), like(x), like(x)
    kept = dropout(x, level, (1, 2), np.arange(len(x)) + 40, 5, y)
    dropout_backward(kept, dy, level, dx)
    return y, dx


def _columns(x: Array) -> tuple[Array, ...]:
    window, dx, matrices = Window.of(3, stride=2, padding=1), like(x), []
    for part, matrix in columns(x, window):
        matrices.append(matrix.copy())
        add_columns(matrix[np.newaxis], dx[part], window)
    return namespace(x).concatenate(matrices), dx


def _direct(x: Array, weight: Array) -> tuple[Array, ...]:
    window, gradient = Window.of(3, padding=1), like(weight)
    y = direct(x, weight, window)
    direct_weight_gradient(x, y, gradient, window, False)
    return y, direct_input_gradient(y, weight, window, x.shape), gradient


def _max_pool(x: Array) -> tuple[Array, ...]:
    window = Window.of(3, stride=2, padding=1)
    y, winner = max_pool(x, window)
    return y, max_pool_gradient(y, winner, window, x.shape)


def _embedding(table: Array, ids: Array) -> tuple[Array, ...]:
    rows, gradient = gather(table, ids), like(table)
    scatter_add(gradient, ids, rows, False)
    return rows, gradient


def _embedding_of_a_column(table: Array, ids: Array, dy: Array) -> tuple[Array, ...]:
    rows, gradient = gather(table, ids[:, 3]), like(table)
    scatter_add(gradient, ids[:, 3], dy[:, 1], False)
    return rows, gradient


def _packed_rows(x: Array, ids: Array) -> Array:
    if namespace(x) is np:
        return x[ids] * (ids >= 0)[:, None]
    return gather_rows(x, ids, ids.shape)


def _checked(ids: Array) -> Array:
    return checked_indices(namespace(ids), ids, 50, Site("a case")) if namespace(ids) is not np else ids


def _matmul(a: Array, b: Array) -> Array:
    return matmul(a, b, namespace(a).empty((a.shape[0], b.shape[1]), a.dtype))


def _rotate(x: Array) -> Array:
    rotate(x[:, :, 1], 10_000.0)
    return x


def _batch_norm(x: Array, dy: Array, gain: Array, bias: Array) -> tuple[Array, ...]:
    sums = batch_norm.column_sums(x)
    by = batch_norm.moments(sums, 1e-5, None, 0.1)
    slopes = batch_norm.slope_sums(x, dy, by)
    dx = batch_norm.gradient(x, dy, by, gain, slopes, sums[:1])
    return (batch_norm.normalise(x, by, gain, bias), dx, slopes, *by)


def _recurrent(kind: type[nn.LSTM | nn.GRU]) -> Callable[..., tuple[Array, ...]]:
    def call(x: Array, dy: Array, numbers: Array) -> tuple[Array, ...]:
        layer = kind(x.shape[-1], dy.shape[-1])
        layout = nn.Layout.of(layer)
        gradients = like(numbers[: layout.count])
        layout.bind(layer, numbers[: layout.count] / 8, gradients)
        y, context = layer.forward(x, nn.Call(True))
        return y, layer.backward(context, dy), gradients

    return call


CASES = (
    *(Case(name, FLOATS, lambda n: n.vectors(2), _steps(name)) for name in OPTIMISERS if name != "lbfgs"),
    Case("lbfgs", FLOATS, lambda n: n.vectors(3), _searches),
    Case("sgd of Nesterov", FLOATS, lambda n: n.vectors(2), _steps("sgd", nesterov=True)),
    Case("moving average", FLOATS, lambda n: n.vectors(2), _averaged),
    Case("sum of squares", ALL, lambda n: n.vectors(1), sum_of_squares),
    Case("clipping", ("float32", *HALVES), lambda n: n.vectors(1), _clipped),
    *(
        Case(f"a {op} b", ALL, lambda n: n.vectors(2), in_place(reduce.combine, op))
        for op in ("sum", "prod", "min", "max")
    ),
    Case("weighted sum", ALL, lambda n: n.vectors(2), in_place(reduce.mix, 0.25)),
    Case("casts", ALL, lambda n: n.vectors(1), _casts),
    Case("top-k", ALL, lambda n: n.vectors(1), lambda vector: top_k(vector, 101)),
    Case("signs", ALL, lambda n: n.vectors(1), _signs),
    Case("quantised", ALL, lambda n: n.vectors(1), _quantised),
    *(
        Case(f"bias + {kind}", ALL, lambda n: (n(ROWS, WIDTH), n(WIDTH), n(ROWS, WIDTH)), _activation(kind))
        for kind in ("relu", "gelu", "silu", "tanh", "sigmoid")
    ),
    Case("SwiGLU", ALL, lambda n: (n(ROWS, 2 * WIDTH), n(ROWS, WIDTH)), _swiglu),
    Case("layer norm", ALL, lambda n: (n(ROWS, WIDTH), n(WIDTH), n(WIDTH), n(ROWS, WIDTH)), _normalise(True)),
    Case("RMS norm", ALL, lambda n: (n(ROWS, WIDTH), n(WIDTH), n(WIDTH), n(ROWS, WIDTH)), _normalise(False)),
    Case("cross-entropy", ALL, lambda n: (n(ROWS, WIDTH), n.whole(WIDTH, ROWS)), _cross_entropy),
    *(
        Case(
            f"attention, {name}",
            ("float32", *HALVES),
            lambda n: (n(2, 37, 3, 5, 16), n(2, 37, 5, 16)),
            _attention(causal),
        )
        for name, causal in (("causal", True), ("whole", False))
    ),
    Case("rotary positions", ALL, lambda n: (n(2, 37, 3, 5, 16),), _rotate),
    Case("embedding", ALL, lambda n: (n(50, 33), n.whole(50, 4, 9)), _embedding),
    Case("embedding of a column", ALL, lambda n: (n(50, 33), n.whole(50, 40, 9), n(40, 3, 33)), _embedding_of_a_column),
    Case("packed rows", ALL, lambda n: (n(50, 33), n.whole(51, 70).astype(np.int32) - 1), _packed_rows),
    Case("checked indices", ("float32",), lambda n: (n.whole(50, 4, 9),), _checked),
    Case("dropout", ALL, lambda n: (n(ROWS, WIDTH), n(ROWS, WIDTH)), _dropout),
    Case("im2col, col2im", ALL, lambda n: (n(*IMAGES),), _columns),
    Case("depthwise convolution", ALL, lambda n: (n(*IMAGES), n(3, 3, 1, IMAGES[-1])), _direct),
    Case("max pool", ALL, lambda n: (n(*IMAGES),), _max_pool),
    Case("matrix product", ALL, lambda n: (n(65, 33), n(33, 17)), _matmul),
    Case("convolution by groups of two", ALL, lambda n: (n(*IMAGES), n(3, 3, 2, IMAGES[-1])), _direct),
    Case("batch norm", ALL, lambda n: (n(300, 37), n(300, 37), n(37), n(37)), _batch_norm),
    *(
        Case(kind.__name__, FLOATS, lambda n: (n(7, 5, 3), n(7, 5, 41), n(COUNT)), _recurrent(kind))
        for kind in (nn.LSTM, nn.GRU)
    ),
    Case("sum over rows", ALL, lambda n: (n(ROWS, WIDTH), n(WIDTH)), in_place(row_sum)),
)
