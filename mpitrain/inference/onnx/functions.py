"""The rules for functions of NumPy and primitives of the tape.

A function is either written as operators, or defined by other functions. What the tape composes of its primitives needs
no entry. Complex numbers are pairs of real arrays, and a Fourier transform is a product with its matrix.
"""

import math
from collections.abc import Callable
from functools import partial
from string import ascii_letters
from typing import Any

import numpy as np

from mpitrain.inference.onnx.array import RULES, NoOperator, Recorded, example_of, recorded_in, value_of, wrapped
from mpitrain.inference.onnx.graph import OnnxGraph, type_in_file
from mpitrain.nn.layers import activation
from mpitrain.ops.tape import functions, traced
from mpitrain.ops.tape.primitive import Function
from mpitrain.ops.tape.rules import elementwise, fourier, indexing, products, reductions, shapes
from mpitrain.ops.tape.traced import Operand, is_array, plain

Emit = Callable[..., str]
"""Takes the graph, the example of the result, and a function's arguments. Adds nodes, and returns the result's name."""


def _written(emit: Emit) -> Function:
    """Return the rule of a function that `emit` writes as operators."""

    def rule(function: Any, /, *arguments: Any, **options: Any) -> Recorded:
        graph, y = recorded_in(arguments, options)[0].graph, example_of(function, *arguments, **options)
        if y.dtype == np.float64 and function in _IN_FLOAT64:
            return _IN_FLOAT64[function](arguments[0].astype(y.dtype))
        if not any(_is_complex(one) for one in (y, *arguments)):
            return Recorded(graph, wrapped(graph, emit(graph, y, *arguments, **options), y.dtype), y)
        if function not in _ON_PARTS:
            raise NoOperator(reason="has no operator in ONNX for complex numbers; use it on their real and imag parts")
        parts = _ON_PARTS[function](function, *arguments, **options)
        return Recorded(graph, "", y, parts) if _is_complex(y) else parts[0]

    return rule


def _defined(definition: Function) -> Function:
    """Return the rule of a function that other functions define."""
    return lambda function, *arguments, **options: definition(*arguments, **options)


# Single elements


def _each(operator: str, kind: Any = None) -> Emit:
    """Return how to write an operator whose operands have one type: this `kind`, or else that of the result."""

    def emit(graph: OnnxGraph, y: np.ndarray, *operands: Any) -> str:
        values = [value_of(one, kind or y.dtype) for one in operands]
        if y.dtype == np.float64 and operator == "MatMul":  # else ONNX Runtime 1.20 fuses it into a float32 operator
            values = [graph.add("Neg", one) for one in values]
        elif y.dtype == np.float64:  # ONNX Runtime drops a single number that is neutral in float32, as in x + 1e-300
            values = [graph.add("Expand", one, y.shape) if _is_nearly_neutral(one) else one for one in values]
        return graph.add(operator, *values)

    return emit


def _is_nearly_neutral(value: str | np.ndarray) -> bool:
    return not isinstance(value, str) and value.size == 1 and bool(0 < abs(value) < 1e-44 or 0 < abs(value - 1) < 1e-7)


def _compared(operator: str) -> Emit:
    def emit(graph: OnnxGraph, y: np.ndarray, *operands: Any) -> str:
        kind = example_of(np.add, *operands).dtype
        return _each(operator, type_in_file(kind) if kind.kind == "f" else np.int64)(graph, y, *operands)

    return emit


def _where(graph: OnnxGraph, y: np.ndarray, condition: Any, a: Any, b: Any) -> str:
    kind = np.float32 if y.dtype == bool else y.dtype  # ONNX Runtime cannot choose among truth values
    chosen = graph.add("Where", value_of(condition, bool), value_of(a, kind), value_of(b, kind))
    return str(value_of(Recorded(graph, chosen, y.astype(kind)), y.dtype))


def _choose(function: Any, condition: Any, *choices: Any) -> Any:
    if not choices:
        raise NoOperator(reason="gives a shape that depends on the data, expected two choices for ONNX")
    return _written(_where)(function, condition, *choices)


def _of_truth(logical: Function) -> Function:
    def definition(*operands: Any) -> Any:
        if any(np.result_type(getattr(one, "dtype", one)).kind != "b" for one in operands):
            raise NoOperator(reason="has no operator in ONNX for integers, expected truth values")
        return logical(*operands)

    return definition


def _remainder(function: Any, a: Any, b: Any) -> Any:
    if example_of(function, a, b).dtype.kind == "f":
        rest = _written(lambda graph, y, *pair: graph.add("Mod", *(value_of(one, y.dtype) for one in pair), fmod=1))
        return np.where((found := rest(function, a, b)) * np.sign(b) < 0, found + b, found)
    return _written(_each("Mod"))(function, a, b)


def _floor_divide(function: Any, a: Any, b: Any) -> Any:
    if example_of(function, a, b).dtype.kind == "f":
        return np.rint((a - a % b) / b)
    return _written(_each("Div"))(function, a - a % b, b)


def _is_small(x: Any) -> Any:
    """Return where a series up to the fifth power has all the digits of the type of `x`."""
    return np.abs(x) < (2e-3 if x.dtype == np.float64 else 0.1)


def _log1p(x: Any) -> Any:
    """Take a series near 0, where 1 + x would lose the digits of x."""
    s = x / (2 + x)
    return np.where(_is_small(x), 2 * s * (1 + s * s * (1 / 3 + s * s / 5)), np.log(1 + x))


def _expm1(x: Any) -> Any:
    return np.where(_is_small(x), x * (1 + x / 2 * (1 + x / 3 * (1 + x / 4 * (1 + x / 5)))), np.exp(x) - 1)


def _nan_to_num(x: Any, *, nan: float = 0.0, posinf: Any = None, neginf: Any = None) -> Any:
    infinite = np.array([-np.inf, np.inf], np.result_type(x.dtype, np.float32))
    low, high = np.nan_to_num(infinite, posinf=posinf, neginf=neginf).tolist()
    return np.where(np.isnan(x), nan, np.where(x == math.inf, high, np.where(x == -math.inf, low, x)))


def _arctan(x: Any) -> Any:
    """Return the arc tangent in float64: that of float32, and a step of Newton's method."""
    x = np.clip(x, -1e30, 1e30)
    angle = np.arctan(x.astype(np.float32)).astype(np.float64)
    sin, cos = np.sin(angle), np.cos(angle)
    return angle + (x * cos - sin) / (cos + x * sin)


def _gelu(graph: OnnxGraph, y: np.ndarray, x: Any, slope: bool) -> str:
    gate = graph.add("Add", graph.add("Erf", graph.add("Div", x.name, math.sqrt(2))), 1.0)
    return graph.add("Mul", graph.add("Mul", x.name, gate), 0.5)


# Shapes and indices


def _roll(x: Any, shift: Any, axis: Any) -> Any:
    for by, at in zip(shift, axis, strict=True):
        x = np.take(x, np.roll(np.arange(x.shape[at]), by), at)
    return x


def _pad(graph: OnnxGraph, y: np.ndarray, x: Any, inside: tuple[slice, ...], shape: tuple[int, ...], fill: Any) -> str:
    widths = [*(part.start for part in inside), *(side - part.stop for part, side in zip(inside, shape, strict=True))]
    return graph.add("Pad", x.name, widths, np.asarray(fill, y.dtype))


def _getitem(graph: OnnxGraph, y: np.ndarray, x: Any, given: Any) -> str:
    """Write slices as one Slice, and all arrays of the index as one Gather along their joined axes."""
    parts, shape, value = _parts_of(given, x.ndim), list(x.shape), value_of(x, y.dtype)
    gathers, on_axes = any(map(is_array, parts)), [part for part in parts if part is not None]
    taken = {at: part for at, part in enumerate(on_axes) if gathers and not isinstance(part, slice)}
    cuts = []
    for axis, part in enumerate(on_axes):
        if axis not in taken and part != slice(None):
            span = range(shape[axis])[part if isinstance(part, slice) else slice(part, part + 1 or None)]
            cuts.append((span.start, span.stop if span.stop >= 0 else -shape[axis] - 1, axis, span.step))
            shape[axis] = len(span)
    value = graph.add("Slice", value, *zip(*cuts, strict=True)) if cuts else value
    if taken:
        places = [at for at, part in enumerate(parts) if not isinstance(part, slice | None)]
        others = [axis for axis in range(len(shape)) if axis not in taken]
        first = min(taken) if places[-1] - places[0] < len(places) else 0  # as NumPy places their result
        flat, count = next(iter(taken.values())), math.prod(shape[axis] for axis in taken)
        if len(taken) > 1 or first not in taken:
            flat = 0
            for axis, part in taken.items():
                flat = flat * shape[axis] + part % shape[axis]
            value = graph.add("Transpose", value, perm=[*others[:first], *taken, *others[first:]])
            sides = [shape[axis] for axis in others]
            value = graph.add("Reshape", value, [*sides[:first], count, *sides[first:]])
        value = graph.add("Gather", value, value_of(flat, np.int64), axis=first)
    return graph.add("Reshape", value, y.shape)


def _parts_of(index: Any, axes: int) -> list[Any]:
    """Return an index without `...`, and with arrays of integers in the place of lists and masks."""
    parts: list[Any] = []
    for part in index if isinstance(index, tuple) else (index,):
        if isinstance(part, Recorded) and part.dtype == bool:
            raise NoOperator("x[mask]", "has a shape that depends on the data, expected np.where for ONNX")
        if not isinstance(part, Recorded) and isinstance(part, Operand | np.ndarray | list | tuple | range):
            part = np.asarray(plain(part))
        is_mask = isinstance(part, np.ndarray) and part.dtype == bool
        parts += np.nonzero(part) if is_mask else [int(part) if isinstance(part, np.integer) else part]
    rest = [slice(None)] * (axes - sum(part is not None and part is not ... for part in parts))
    at = next((place for place, part in enumerate(parts) if part is ...), len(parts))
    return [*parts[:at], *rest, *parts[at + 1 :]]


def _scattered(graph: OnnxGraph, y: np.ndarray, x: Any, values: Any, index: Any, reduction: str) -> str:
    """Write `values` into the flat `x`, or add them. Unlike ScatterND, this operator goes through repeats in order."""
    numbers = Recorded(graph, graph.add("Range", 0, y.size, 1), np.arange(y.size))
    places = indexing.getitem(np.reshape(numbers, y.shape), index)
    every = graph.add("Reshape", graph.add("Expand", value_of(values, y.dtype), places.shape), [-1])
    flat = graph.add("Reshape", graph.add("Expand", value_of(x, y.dtype), y.shape), [-1])
    flat = graph.add("ScatterElements", flat, value_of(np.ravel(places)), every, reduction=reduction)
    return graph.add("Reshape", flat, y.shape)


def _setitem(x: Any, given: Any, values: Any) -> None:
    if isinstance(given, Recorded) and given.dtype == bool and not np.ndim(values):
        _overwrite(x, np.where(np.reshape(given, given.shape + (1,) * (x.ndim - given.ndim)), values, x))
    else:
        _overwrite(x, recorded_in(x, values)[0].apply(_replaced, x, values, given))


def _replaced(x: Any, values: Any, given: Any) -> Any:
    y = np.copy(x)
    y[given] = values
    return y


def _overwrite(x: Any, new: Any) -> None:
    if not isinstance(x, Recorded):
        raise NoOperator(
            "this write", "changes an array that does not come from the inputs; start it as np.zeros_like(x, shape=...)"
        )
    x.name, x.local, x.parts = new.name, new.local, new.parts


def _filled(graph: OnnxGraph, y: np.ndarray, number: float) -> str:
    return graph.add("Expand", np.asarray(number, y.dtype), y.shape)


def _filled_like(number: float) -> Function:
    def rule(function: Any, x: Recorded, *arguments: Any, **options: Any) -> Recorded:
        y = example_of(np.zeros_like, x, *arguments, **options)
        parts = [Recorded(x.graph, _filled(x.graph, y.real, one), y.real) for one in (number, 0)[: 1 + _is_complex(y)]]
        return Recorded(x.graph, "", y, tuple(parts)) if _is_complex(y) else parts[0]

    return rule


def _full_like(a: Any, fill_value: Any, dtype: Any = None, *, shape: Any = None) -> Any:
    zeros = np.zeros_like(a, dtype, shape=shape)
    return (zeros + fill_value).astype(zeros.dtype)


def _take_along(graph: OnnxGraph, y: np.ndarray, arr: Any, indices: Any, axis: int = -1) -> str:
    sides = list(y.shape)
    sides[axis] = arr.shape[axis]
    whole = graph.add("Expand", value_of(arr, y.dtype), sides)
    return graph.add("GatherElements", whole, graph.add("Expand", value_of(indices), y.shape), axis=axis)


# Axes


def _sum(graph: OnnxGraph, y: np.ndarray, x: Any, axes: Any, keepdims: bool, count: int | None = None) -> str:
    total = graph.add("ReduceSum", value_of(x, y.dtype), axes, keepdims=int(keepdims), noop_with_empty_axes=1)
    return total if count is None else graph.add("Div", total, np.asarray(count, y.dtype))


def _extreme(graph: OnnxGraph, y: np.ndarray, x: Any, function: str, axes: Any, keepdims: bool) -> str:
    options: dict[str, Any] = {"keepdims": int(keepdims), "noop_with_empty_axes": 1}
    found = graph.add(f"Reduce{function.title()}", x.name, axes, **options)
    if x.dtype.kind != "f":
        return found
    gaps = graph.add("ReduceMax", value_of(np.isnan(x), np.float32), axes, **options)  # ONNX Runtime skips them
    return graph.add("Where", graph.add("Greater", gaps, 0.0), np.asarray(math.nan, y.dtype), found)


def _position(operator: str) -> Emit:
    def emit(graph: OnnxGraph, y: np.ndarray, a: Any, axis: int | None = None, keepdims: bool = False) -> str:
        if a.dtype.kind == "f":
            a = np.where(np.isnan(a), math.inf if operator == "ArgMax" else -math.inf, a)
        value = value_of(np.ravel(a) if axis is None else a, np.float32 if a.dtype == bool else None)
        return graph.add("Reshape", graph.add(operator, value, axis=axis or 0), y.shape)

    return emit


def _argsort(graph: OnnxGraph, y: np.ndarray, a: Any, axis: int = -1, kind: Any = None, stable: Any = None) -> str:
    return graph.add("TopK", a.name, [a.shape[axis]], axis=axis, largest=0, output=1)


def _shifted(x: Any, axes: Any) -> Any:
    """Return `x` less its maxima. Where all are -inf they stay so, and get no weight."""
    top = np.max(x, axes, keepdims=True)
    return x - np.where(np.isfinite(top), top, 0)


def _softmax(x: Any, axes: Any) -> Any:
    powers = np.exp(_shifted(x, axes))
    return powers / np.maximum(np.sum(powers, axes, keepdims=True), 1e-30)


def _log_softmax(x: Any, axes: Any) -> Any:
    shifted = _shifted(x, axes)
    return shifted - np.log(np.maximum(np.sum(np.exp(shifted), axes, keepdims=True), 1e-30))


def _tensordot(a: Any, b: Any, left: tuple[int, ...], right: tuple[int, ...]) -> Any:
    first, second = ascii_letters[: a.ndim], list(ascii_letters[a.ndim : a.ndim + b.ndim])
    for one, other in zip(left, right, strict=True):
        second[other] = first[one]
    letters = first + "".join(second)
    output = "".join(letter for letter in letters if letters.count(letter) == 1)
    return products.contract([a, b], [first, "".join(second)], output, [(0, 1)])


def _transform(x: Any, name: str, n: int, axis: int, factor: float) -> Any:
    """Multiply by the matrix of a transform, which works for any length in any runtime."""
    ones = np.eye(x.shape[axis], dtype=x.dtype)
    matrix = partial(fourier._transform, name=name, n=n, axis=1, factor=factor)
    rows = np.moveaxis(x, axis, -1)
    if name == "irfft" and _is_complex(x):  # which is linear over the real numbers only
        return np.moveaxis(rows.real @ matrix(ones) + rows.imag @ matrix(1j * ones), -1, axis)
    return np.moveaxis(rows @ matrix(ones), -1, axis)


# Complex numbers. These rules return the parts of a result.


def _is_complex(x: Any) -> bool:
    return isinstance(x, complex) or (is_array(x) and x.dtype.kind == "c")


def _split(x: Any) -> tuple[Any, Any]:
    """Return the real and the imaginary part of any operand."""
    if isinstance(x, Recorded):
        return x.parts or (x, np.zeros_like(x))
    return np.real(plain(x)), np.imag(plain(x))


def _linear(operands: slice) -> Function:
    """Return the rule of a function that is linear in some of its `operands`, with real factors."""

    def rule(function: Any, *arguments: Any, **options: Any) -> tuple[Any, ...]:
        parts = zip(*map(_split, arguments[operands]), strict=True)
        before, after = arguments[: operands.start or 0], arguments[operands.stop or len(arguments) :]
        return tuple(function(*before, *own, *after, **options) for own in parts)

    return rule


def _product(function: Any, x: Any, y: Any) -> tuple[Any, Any]:
    if not _is_complex(x):
        return function(x, _split(y)[0]), function(x, _split(y)[1])
    if not _is_complex(y):
        return function(_split(x)[0], y), function(_split(x)[1], y)
    (a, b), (c, d) = _split(x), _split(y)
    return function(a, c) - function(b, d), function(a, d) + function(b, c)


_FIRST, _ALL = _linear(slice(1)), _linear(slice(None))
_ON_PARTS: dict[Any, Function] = {
    **dict.fromkeys((shapes._reshape, shapes._transpose, shapes._broadcast, shapes._pad, indexing.getitem), _FIRST),
    **dict.fromkeys((reductions._sum, reductions._cumsum, indexing.scatter, functions.segment_sum), _FIRST),
    **dict.fromkeys((np.add, np.subtract, np.negative, np.positive, elementwise._copy, shapes._concatenate), _ALL),
    **dict.fromkeys((np.multiply, np.matmul, products._matmul), _product),
    _replaced: _linear(slice(2)),
    np.where: _linear(slice(1, 3)),
    np.true_divide: lambda _, x, y: tuple(part / np.abs(y) ** 2 for part in _split(x * np.conjugate(y))),
    np.conjugate: lambda _, x: (x.real, -x.imag),
    np.absolute: lambda _, x: (np.sqrt(x.real**2 + x.imag**2),),
    np.exp: lambda _, x: (np.exp(x.real) * np.cos(x.imag), np.exp(x.real) * np.sin(x.imag)),
    elementwise._astype: lambda _, x, dtype: tuple(part.astype(np.finfo(dtype).dtype) for part in _split(x)),
}

_NAMES = """
    negative:Neg exp:Exp log:Log sqrt:Sqrt absolute:Abs fabs:Abs reciprocal:Reciprocal sign:Sign ceil:Ceil floor:Floor
    rint:Round sin:Sin cos:Cos tan:Tan arcsin:Asin arccos:Acos arctan:Atan sinh:Sinh cosh:Cosh tanh:Tanh arcsinh:Asinh
    arccosh:Acosh arctanh:Atanh positive:Identity conjugate:Identity add:Add subtract:Sub multiply:Mul true_divide:Div
    power:Pow maximum:Max minimum:Min logical_not:Not logical_and:And logical_or:Or logical_xor:Xor
"""

_WRITTEN: dict[Any, Emit] = {
    **{getattr(np, pair.partition(":")[0]): _each(pair.partition(":")[2]) for pair in _NAMES.split()},
    np.isnan: _each("IsNaN", np.float32),
    np.equal: _compared("Equal"),
    np.less: _compared("Less"),
    np.less_equal: _compared("LessOrEqual"),
    np.greater: _compared("Greater"),
    np.greater_equal: _compared("GreaterOrEqual"),
    np.matmul: _each("MatMul"),
    np.argmax: _position("ArgMax"),
    np.argmin: _position("ArgMin"),
    np.argsort: _argsort,
    np.take_along_axis: _take_along,
    elementwise.relu: _each("Relu"),
    elementwise.logistic: _each("Sigmoid"),
    elementwise._softplus: _each("Softplus"),
    elementwise._at_least: _each("Max"),
    elementwise._at_most: _each("Min"),
    elementwise._copy: _each("Identity"),
    elementwise._astype: lambda graph, y, x, dtype: value_of(x, y.dtype),
    activation._exact_gelu: _gelu,
    products._matmul: _each("MatMul"),
    reductions._root: _each("Sqrt"),
    reductions._sum: _sum,
    reductions._extreme: _extreme,
    reductions._cumsum: lambda graph, y, x, axis: graph.add("CumSum", value_of(x, y.dtype), axis),
    functions._logsumexp: lambda graph, y, x, axes: graph.add("ReduceLogSumExp", value_of(x, y.dtype), axes),
    functions.segment_sum: lambda graph, y, x, segments, count: _scattered(graph, y, 0, x, segments, "add"),
    shapes._reshape: lambda graph, y, x, shape: graph.add("Reshape", x.name, y.shape),
    shapes._transpose: lambda graph, y, x, axes: graph.add("Transpose", x.name, perm=axes) if axes else x.name,
    shapes._broadcast: lambda graph, y, x, shape: graph.add("Expand", x.name, y.shape),
    shapes._concatenate: lambda graph, y, *parts, axis: graph.add(
        "Concat", *(value_of(one, y.dtype) for one in parts), axis=axis
    ),
    shapes._pad: _pad,
    indexing.getitem: _getitem,
    indexing.scatter: lambda graph, y, values, index, shape: _scattered(graph, y, 0, values, index, "add"),
    _replaced: lambda graph, y, x, values, given: _scattered(graph, y, x, values, given, "none"),
}

_DEFINED: dict[Any, Function] = {
    np.square: lambda x: x * x,
    np.log1p: _log1p,
    np.expm1: _expm1,
    np.exp2: lambda x: np.exp(x * math.log(2)),
    np.log2: lambda x: np.log(x) / math.log(2),
    np.log10: lambda x: np.log(x) / math.log(10),
    np.hypot: lambda a, b: np.sqrt(a * a + b * b),
    np.logaddexp: lambda a, b: np.maximum(a, b) + elementwise._softplus(np.where(a == b, 0, -np.abs(a - b))),
    np.trunc: lambda x: np.sign(x) * np.floor(np.abs(x)),
    np.not_equal: lambda a, b: ~(a == b),
    np.isinf: lambda x: (x == math.inf) | (x == -math.inf),
    np.isfinite: lambda x: ~(np.isnan(x) | np.isinf(x)),
    np.nan_to_num: _nan_to_num,
    np.invert: _of_truth(np.logical_not),
    np.bitwise_and: _of_truth(np.logical_and),
    np.bitwise_or: _of_truth(np.logical_or),
    np.bitwise_xor: _of_truth(np.logical_xor),
    np.full_like: _full_like,
    np.sort: lambda a, axis=-1, kind=None, stable=None: np.take_along_axis(a, np.argsort(a, axis), axis),
    np.count_nonzero: lambda a, axis=None, keepdims=False: np.sum(a != 0, axis, keepdims=keepdims),
    np.any: lambda a, axis=None, keepdims=False: np.sum(a != 0, axis, keepdims=keepdims) > 0,
    np.all: lambda a, axis=None, keepdims=False: np.sum(a == 0, axis, keepdims=keepdims) == 0,
    np.shape: lambda x: x.shape,
    np.ndim: lambda x: x.ndim,
    np.size: lambda x, axis=None: np.size(x.local, axis),
    **dict.fromkeys((np.round, np.around), lambda a, decimals=0: np.rint(a * 10.0**decimals) / 10.0**decimals),
    **dict.fromkeys((np.deg2rad, np.radians), lambda x: x * (math.pi / 180)),
    **dict.fromkeys((np.rad2deg, np.degrees), lambda x: x * (180 / math.pi)),
    elementwise._where: lambda a, b, mask: np.where(mask, a, b),
    elementwise._real: lambda x: (x.parts or [x])[0] * 1,
    elementwise._imag: lambda x: x.parts[1] * 1,
    functions._softmax: _softmax,
    functions._log_softmax: _log_softmax,
    fourier._transform: _transform,
    products.tensordot: _tensordot,
    products.contract: products.contract,
    shapes._roll: _roll,
    indexing.setitem: _setitem,
    traced.overwrite: _overwrite,
}


_IN_FLOAT64: dict[Any, Function] = {
    np.cos: lambda x: 1 - 2 * np.square(np.sin(x / 2)),
    np.tan: lambda x: np.sin(x) / np.cos(x),
    np.arctan: _arctan,
    np.arcsin: lambda x: _arctan(x / np.sqrt((1 - x) * (1 + x))),
    np.arccos: lambda x: 2 * _arctan(np.sqrt((1 - x) / (1 + x))),
    np.sinh: lambda x: (np.expm1(x) - np.expm1(-x)) / 2,
    np.cosh: lambda x: (np.exp(x) + np.exp(-x)) / 2,
    np.arcsinh: lambda x: np.sign(x) * np.log1p(np.abs(x) + np.abs(x) / (1 / np.abs(x) + np.hypot(1 / x, 1))),
    np.arccosh: lambda x: np.log1p(x - 1 + np.sqrt(x - 1) * np.sqrt(x + 1)),
    np.arctanh: lambda x: (np.log1p(x) - np.log1p(-x)) / 2,
    elementwise.logistic: lambda x: 1 / (1 + np.exp(-x)),
    elementwise._softplus: lambda x: np.maximum(x, 0) + np.log1p(np.exp(-np.abs(x))),
}
"""The functions whose operators some versions of ONNX Runtime have only for float32, or with too few digits."""


def _custom_gradient(function: Any) -> None:
    raise NoOperator("a function with nn.custom_gradient", "has no operator in ONNX, expected plain NumPy in inference")


RULES.update((function, _written(emit)) for function, emit in _WRITTEN.items())
RULES.update((function, _defined(definition)) for function, definition in _DEFINED.items())
RULES.update(
    {
        np.where: _choose,
        np.remainder: _remainder,
        np.floor_divide: _floor_divide,
        np.zeros_like: _filled_like(0),
        np.empty_like: _filled_like(0),
        np.ones_like: _filled_like(1),
        functions.custom_gradient: _custom_gradient,
    }
)
