"""Rules for functions of single elements: arithmetic, NumPy's ufuncs, `where` and `clip`, complex parts, types.

Where a derivative does not exist, the rules choose what PyTorch chooses.
"""

import math
import operator
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import SMALLEST, empty
from mpitrain.base.native import compiled, compiled_alike
from mpitrain.base.process.capturing import one_call
from mpitrain.ops.bias_activation import activation_backward, bias_activation
from mpitrain.ops.cast import add as add_into
from mpitrain.ops.cast import apply_widened, cast, is_half, widened
from mpitrain.ops.softplus import softplus
from mpitrain.ops.tape.primitive import Function, Rule, bound, copied, implements, prepared, primitive, unbroadcast
from mpitrain.ops.tape.tape import CONSTANT, Pull
from mpitrain.ops.tape.traced import (
    FUNCTIONS,
    Distributed,
    Operand,
    Traced,
    as_view,
    computed_plainly,
    constant,
    is_array,
    is_inexact,
    mapped,
    plain,
    recorded,
)

_SMALL = SMALLEST // 16  # elements: NumPy itself finds the memory for such a result

UFUNCS: dict[Function, np.ufunc] = {}
"""The primitives of all ufuncs below, each with its ufunc."""


def _is_large(x: Array) -> bool:
    """Return whether `x` is a contiguous array of the host that is large enough for the pool."""
    return bool(x.__class__ is np.ndarray and x.nbytes >= SMALLEST and x.flags.c_contiguous)


def _pooled(ufunc: np.ufunc) -> Function:
    """Return the ufunc with large results in the pool's memory."""

    def compute(*values: Any) -> Array:
        a, b = values[0], values[-1]
        if type(a) is float or type(a) is int or type(b) is float or type(b) is int:
            a = b = b if type(a) in (float, int) else a
            if is_array(a) and is_half(a.dtype) and not _is_large(a):
                # NumPy would first round the number: in float16, 1e-8 to 0 and 70,000 to infinity.
                return _compute_astype(compute(*(widened(x) if x is a else x for x in values)), a.dtype)
        if a.__class__ is not np.ndarray or b.__class__ is not np.ndarray:
            return ufunc(*values)
        largest = a if a.size >= b.size else b
        if largest.nbytes < SMALLEST or a.dtype != b.dtype or not (largest.flags.c_contiguous and is_inexact(a.dtype)):
            return ufunc(*values)
        if ufunc is np.absolute and a.dtype.kind == "c":
            return ufunc(*values)
        out = empty(a.shape if a.shape == b.shape else np.broadcast_shapes(a.shape, b.shape), a.dtype)
        is_plain_sum = ufunc is np.add and values[0].__class__ is values[1].__class__ and a.shape == b.shape
        if is_half(a.dtype) and not is_plain_sum:
            apply_widened(ufunc, values, out)
            return out
        return add_into(values[0], values[1], out) if ufunc is np.add else ufunc(*values, out=out)

    return compute


def _unary(ufunc: np.ufunc, rule: Rule) -> Function:
    """Enter a ufunc of one operand into the table. A small array of the host takes a short way."""
    general = primitive(_pooled(ufunc), (rule,))
    UFUNCS[general] = ufunc

    def function(a: Any) -> Array:
        if (
            type(a) is Traced
            and (tape := a.tape).recording
            and (x := a.value).__class__ is np.ndarray
            and x.size < _SMALL
        ):
            y = ufunc(x)
            return recorded(y, tape, (y.shape, y.dtype, a.place, rule(y, x)))
        return general(a)

    return implements(ufunc)(function)


def _binary(ufunc: np.ufunc, left: Rule, right: Rule, keeps: bool = True) -> Function:
    """Enter a ufunc of two operands into the table. Small arrays of the host take a short way."""
    general = primitive(_pooled(ufunc), (left, right), keeps)
    UFUNCS[general] = ufunc

    def function(a: Any, b: Any) -> Array:
        if (
            type(a) is Traced
            and (tape := a.tape).recording
            and (x := a.value).__class__ is np.ndarray
            and x.size < _SMALL
        ):
            if type(b) is Traced:
                if b.tape is tape and (z := b.value).__class__ is np.ndarray and z.size < _SMALL and z.dtype is x.dtype:
                    y = ufunc(x, z)
                    return recorded(y, tape, (y.shape, y.dtype, a.place, left(y, x, z), b.place, right(y, x, z)))
                if (
                    b.tape is CONSTANT
                    and (z := b.value).__class__ is np.ndarray
                    and z.size < _SMALL
                    and z.dtype is x.dtype
                ):
                    y = ufunc(x, z)
                    return recorded(y, tape, (y.shape, y.dtype, a.place, left(y, x, z)))
            elif b.__class__ is np.ndarray:
                if b.size < _SMALL and b.dtype is x.dtype:
                    y = ufunc(x, b)
                    return recorded(y, tape, (y.shape, y.dtype, a.place, left(y, x, b.copy() if keeps else b)))
            elif (type(b) is float or type(b) is int) and x.itemsize > 2:
                y = ufunc(x, b)
                return recorded(y, tape, (y.shape, y.dtype, a.place, left(y, x, b)))
        elif type(a) in (float, int) and type(b) is Traced and (tape := b.tape).recording:
            z = b.value
            if z.__class__ is np.ndarray and z.size < _SMALL and z.itemsize > 2:
                y = ufunc(a, z)
                return recorded(y, tape, (y.shape, y.dtype, b.place, right(y, a, z)))
        return general(a, b)

    return implements(ufunc)(function)


def same(dy: Array) -> Array:
    """Return the gradient unchanged: the pull of an operand that passes through."""
    return dy


def passes(*_: Any, **__: Any) -> Pull:
    """Return `same`: the rule of an operand that passes through."""
    return same


def _times(slope: Callable[[Array], Array]) -> Rule:
    """Return the rule of a function whose derivative is `slope` of its operand."""
    return lambda y, x: lambda dy: multiply(dy, slope(x))


def _times_of_result(slope: Callable[[Array], Array]) -> Rule:
    """Return the rule of a function whose derivative is `slope` of its result."""
    return lambda y, x: lambda dy: multiply(dy, slope(y))


def _chosen(mask: Array) -> Pull:
    return lambda dy: where(mask, dy, 0)


def _share(a: Array, b: Array, wins: Any) -> Pull:
    """Return the pull of `a` in a maximum or a minimum. A tie gives it half, and NaN all."""
    a, b = plain(a), plain(b)
    loses, ties = wins(b, a), a == b
    return lambda dy: where(loses, 0, where(ties, dy / 2, dy))


def _base_rule(y: Array, a: Array, b: Array) -> Pull:
    if not is_array(b):
        return lambda dy: multiply(dy, b * _power(a, b - 1)) if b else np.zeros_like(dy)
    return lambda dy: where(is_zero := plain(b) == 0, 0, dy) * b * _power(a, where(is_zero, 0, b - 1))


def _exponent_rule(y: Array, a: Array, b: Array) -> Pull:
    if not is_array(a):
        return lambda dy: dy * y * (np.log(a).item() if a else 0.0)
    return lambda dy: dy * y * log(where(plain(a) == 0, 1, a))


def _through_square(x: Array, dy: Array) -> Array:
    """Return 2 * dy * x. After a sum, as in most losses, `dy` is broadcast: then each number is doubled only once."""
    if x.__class__ is dy.__class__ is np.ndarray and x.size >= _SMALL and x.flags.c_contiguous:
        dy = unbroadcast(dy)
    return multiply(multiply(dy, 2), x)


def _absolute_rule(y: Array, x: Array) -> Pull:
    if x.dtype.kind == "c":
        return lambda dy: dy * np.conjugate(x) / where(plain(y) == 0, 1, y)
    x = plain(x)
    return lambda dy: multiply(dy, (x > 0).astype(x.dtype) - (x < 0))  # unlike `sign`, 0 at NaN, which a mask may hide


def _over(a: Array, b: Array) -> Array:
    """Return a / b, and 0 where b is 0."""
    is_zero = plain(b) == 0
    return where(is_zero, 0, a / where(is_zero, 1, b))


def in_float32(x: Any) -> Any:
    """Return an array of a half type as float32, in which its squares and sums do not overflow; all else as it is."""
    return astype(x, np.float32) if is_array(x) and is_half(x.dtype) else x


def _hypot_pull(own: Array, y: Array) -> Pull:
    return lambda dy: _over(in_float32(dy) * in_float32(own), in_float32(y))


def _arctan2_pull(other: Any, own: Array, sign: int) -> Pull:
    def pull(dy: Array) -> Array:
        a, b = in_float32(own), in_float32(other)
        return _over(in_float32(dy) * (sign * b), a * a + b * b)

    return pull


def _logaddexp_pull(own: Array, other: Any) -> Pull:
    """Return the pull of one of two logarithms. If both are -inf, its gradient is 0, as in `logsumexp`."""

    def pull(dy: Array) -> Array:
        is_impossible = (plain(own) == -math.inf) & (plain(other) == -math.inf)
        return where(is_impossible, 0, dy * logistic(where(is_impossible, 0, own) - other))

    return pull


def _over_one_plus_square(root: Function) -> Rule:
    """Return the rule of a function whose derivative is 1 / root(1 + x * x)."""
    return lambda y, x: lambda dy: multiply(in_float32(dy), 1 / root(1 + square(in_float32(x))))


negative: Function = _unary(np.negative, lambda y, x: negative)
add: Function = _binary(np.add, lambda y, a, b: same, lambda y, a, b: same, keeps=False)
subtract: Function = _binary(np.subtract, lambda y, a, b: same, lambda y, a, b: negative, keeps=False)
multiply: Function = _binary(np.multiply, lambda y, a, b: bound(multiply, b), lambda y, a, b: bound(multiply, a))
divide: Function = _binary(
    np.true_divide,
    lambda y, a, b: lambda dy: divide(dy, b),
    lambda y, a, b: lambda dy: multiply(dy, divide(y, negative(b) if is_array(b) else -b)),
)
_power: Function = _binary(np.power, _base_rule, _exponent_rule)
_maximum: Function = _binary(
    np.maximum, lambda y, a, b: _share(a, b, np.greater), lambda y, a, b: _share(b, a, np.greater)
)
_binary(np.minimum, lambda y, a, b: _share(a, b, np.less), lambda y, a, b: _share(b, a, np.less))
_binary(np.remainder, passes, lambda y, a, b: lambda dy: -dy * np.floor_divide(plain(a), plain(b)))
_binary(np.hypot, lambda y, a, b: _hypot_pull(a, y), lambda y, a, b: _hypot_pull(b, y))
_binary(np.arctan2, lambda y, a, b: _arctan2_pull(b, a, 1), lambda y, a, b: _arctan2_pull(a, b, -1))
_logaddexp = _binary(np.logaddexp, lambda y, a, b: _logaddexp_pull(a, b), lambda y, a, b: _logaddexp_pull(b, a))

exp: Function = _unary(np.exp, lambda y, x: bound(multiply, y))
log: Function = _unary(np.log, lambda y, x: lambda dy: divide(dy, x))
square: Function = _unary(np.square, lambda y, x: bound(_through_square, x))
_unary(np.positive, passes)
_unary(np.conjugate, lambda y, x: np.conjugate)
_unary(np.absolute, _absolute_rule)
_unary(np.fabs, _absolute_rule)
_unary(np.sqrt, lambda y, x: lambda dy: divide(dy, multiply(y, 2)))
_unary(np.cbrt, _times_of_result(lambda y: 1 / (3 * y * y)))
_unary(np.reciprocal, _times_of_result(lambda y: -y * y))
_unary(np.exp2, _times_of_result(lambda y: y * math.log(2)))
_unary(np.expm1, _times_of_result(lambda y: y + 1))
_unary(np.log2, _times(lambda x: 1 / (x * math.log(2))))
_unary(np.log10, _times(lambda x: 1 / (x * math.log(10))))
_unary(np.log1p, _times(lambda x: 1 / (x + 1)))
sin: Function = _unary(np.sin, _times(lambda x: cos(x)))
cos: Function = _unary(np.cos, _times(lambda x: negative(sin(x))))
_unary(np.tan, _times_of_result(lambda y: 1 + y * y))
_unary(np.arcsin, _times(lambda x: 1 / np.sqrt(1 - x * x)))
_unary(np.arccos, _times(lambda x: -1 / np.sqrt(1 - x * x)))
_unary(np.arctan, _over_one_plus_square(same))
_unary(np.sinh, _times(np.cosh))
_unary(np.cosh, _times(np.sinh))
_unary(np.arcsinh, _over_one_plus_square(np.sqrt))
_unary(np.arccosh, _times(lambda x: 1 / (np.sqrt(x - 1) * np.sqrt(x + 1))))
_unary(np.arctanh, _times(lambda x: 1 / (1 - x * x)))
_unary(np.deg2rad, _times(lambda x: math.pi / 180))
_unary(np.rad2deg, _times(lambda x: 180 / math.pi))
FUNCTIONS[np.radians], FUNCTIONS[np.degrees] = FUNCTIONS[np.deg2rad], FUNCTIONS[np.rad2deg]


def _compute_whole_power(x: Array, exponent: int) -> Array:
    """Return a power from 3 on, by repeated squaring. Half types are rounded once."""
    wide = y = widened(x)
    out = empty(x.shape, wide.dtype, xp := namespace(x))
    for digit in bin(exponent)[3:]:
        y = xp.multiply(y, y, out=out)
        if digit == "1":
            xp.multiply(y, wide, out=y)
    return y if wide is x else _compute_astype(y, x.dtype)


def _whole_power_rule(y: Array, x: Array, exponent: int) -> Pull:
    return lambda dy: multiply(dy, multiply(power(x, exponent - 1), exponent))


_whole_power: Function = primitive(_compute_whole_power, (_whole_power_rule, _exponent_rule))
UFUNCS[_whole_power] = np.power


@implements(np.power)
def power(a: Any, b: Any) -> Array:
    """Return a ** b. Small whole powers are products: NumPy's general power is ten times as slow."""
    if type(b) in (int, float) and b in range(3, 9) and is_inexact(a.dtype) and a.dtype.kind != "c" and a.ndim:
        return _whole_power(a, int(b))
    return square(a) if type(b) is int and b == 2 and a.dtype.kind != "b" else _power(a, b)


# Activations whose derivative follows from their result y. One kernel multiplies a gradient by it.

_SLOPES: dict[str, Function] = {"tanh": lambda y: 1 - y * y, "sigmoid": lambda y: (1 - y) * y}
_BENDS: dict[str, Function] = {"tanh": lambda y: multiply(y, -2), "sigmoid": lambda y: 1 - 2 * y}


def has_kernel(*arrays: Array) -> bool:
    """Return whether an elementwise kernel of ops/ serves these arrays of one shape and type."""
    first = arrays[0]
    if namespace(first) is np:
        return bool(first.ndim and compiled_alike(*arrays))
    return bool(first.size and first.dtype.kind != "c" and all(x.dtype == first.dtype for x in arrays))


def _compute_through_relu(dy: Array, y: Array) -> Array:
    """Return `dy`, and 0 where `y` is 0. A product of the bits keeps no NaN, and is 3 times as fast as `where`."""
    if dy.__class__ is np.ndarray and dy.ndim and dy.itemsize <= 8:
        return (dy.view(f"u{dy.itemsize}") * ~(y <= 0)).view(dy.dtype)
    return _compute_where(0, dy, y <= 0)


def _compute_through(dy: Array, y: Array, activation: str) -> Array:
    if not has_kernel(dy, y):
        if activation == "relu":
            return _compute_through_relu(dy, y)
        # Into a large temporary NumPy would multiply with swapped factors, which rounds complex numbers otherwise.
        derivative = _SLOPES[activation](y)
        return dy * derivative
    return activation_backward(y, dy, activation, empty(y.shape, y.dtype, namespace(y)))


through: Function = primitive(
    _compute_through,
    (
        lambda dx, dy, y, activation: lambda ddx: through(ddx, y, activation=activation),
        lambda dx, dy, y, activation: lambda ddx: multiply(multiply(ddx, dy), _BENDS[activation](y)),
    ),
)
"""Returns `dy` times the derivative of an `activation` whose result was `y`."""


def _compute_relu(x: Array) -> Array:
    if not (is_inexact(x.dtype) and has_kernel(x)):
        return np.maximum(x, 0)
    y = empty(x.shape, x.dtype, namespace(x))
    bias_activation(x, None, "relu", y)
    return y


def _through_tanh(y: Array, dy: Array) -> Array:
    return through(dy, y, activation="tanh")


tanh: Function = _unary(np.tanh, lambda y, x: bound(_through_tanh, y))
relu: Function = primitive(_compute_relu, (lambda y, x: lambda dy: through(dy, plain(y), activation="relu"),))


def _compute_sigmoid(x: Array) -> Array:
    """Return 1 / (1 + exp(-x)). The layer's definition, by tanh, would lose the digits of a small result."""
    xp, wide = namespace(x), widened(x) if is_inexact(x.dtype) else x.astype(np.float64)
    y = empty(wide.shape, wide.dtype, xp)
    if x.ndim and compiled(wide):
        bias_activation(wide, None, "sigmoid", y)
    else:
        with np.errstate(over="ignore"):
            xp.exp(xp.negative(wide, out=y), out=y)
        xp.reciprocal(xp.add(y, 1, out=y), out=y)
    return _compute_astype(y, x.dtype) if is_half(x.dtype) else y


logistic: Function = primitive(_compute_sigmoid, (lambda y, x: lambda dy: through(dy, y, activation="sigmoid"),))
_softplus: Function = primitive(softplus, (_times(logistic),))


@implements(np.logaddexp)
def logaddexp(a: Any, b: Any) -> Array:
    """Return log(exp(a) + exp(b)). With the number 0 it is the softplus, which has a kernel."""
    for x, other in ((a, b), (b, a)):
        if type(other) in (int, float) and other == 0 and x.dtype == np.float32:
            return _softplus(x)
    return _logaddexp(a, b)


@implements(np.logaddexp2)
def _logaddexp2(a: Any, b: Any) -> Array:
    a, b = prepared((a, b))
    y = _logaddexp(in_float32(a) * math.log(2), in_float32(b) * math.log(2)) / math.log(2)
    return _narrowed(y, [x for x in (a, b) if is_array(x)])


@implements(np.maximum)
def maximum(a: Any, b: Any) -> Array:
    """Return the larger of each pair. With the number 0 it is the ReLU, whose derivative at 0 is 0."""
    for x, other in ((a, b), (b, a)):
        if type(other) in (int, float) and other == 0 and is_inexact(x.dtype):
            return relu(x)
    return _maximum(a, b)


# Choices


def _chosen_by_bits(a: Any, b: Any, mask: Array) -> Array | None:
    """Return `np.where(mask, a, b)` for a large mask of the host; None unless the choices have one type, or one is 0.

    NumPy's own loop branches at each element, and is ten times as slow for a mask without a pattern.
    """
    if mask.__class__ is not np.ndarray or mask.size < _SMALL or mask.dtype != bool or not mask.flags.c_contiguous:
        return None
    arrays = [x for x in (a, b) if type(x) is not int or x]
    for x in arrays:
        if x.__class__ is not np.ndarray or x.dtype != arrays[0].dtype or x.itemsize > 8:
            return None
        if x.dtype.kind != "f" and not is_half(x.dtype):
            return None
    if not arrays or np.broadcast_shapes(mask.shape, *(x.shape for x in arrays)) != mask.shape:
        return None
    y = empty(mask.shape, arrays[0].dtype)
    out, *bits = (x.view(f"u{y.itemsize}") for x in (y, *arrays))
    if len(arrays) == 1:
        np.multiply(bits[0], mask if arrays[0] is a else ~mask, out=out)
    else:
        np.bitwise_xor(bits[0], bits[1], out=out)
        np.multiply(out, mask, out=out)
        np.bitwise_xor(out, bits[1], out=out)
    return y


def _compute_where(a: Any, b: Any, mask: Array) -> Array:
    if (y := _chosen_by_bits(a, b, mask)) is not None:
        return y
    xp = next((module for module in map(namespace, (mask, a, b)) if module is not np), np)
    y = xp.where(*(one_call(xp.asarray, x) if isinstance(x, np.ndarray | np.generic) else x for x in (mask, a, b)))
    arrays = [x for x in (a, b) if type(x) not in (int, float)]
    if y.dtype == np.float64 and len(arrays) == 1 and is_array(arrays[0]) and is_half(arrays[0].dtype):
        return y.astype(arrays[0].dtype)  # older ml_dtypes widens so far beside a Python float
    return _narrowed(y, arrays)


def _narrowed(y: Array, operands: Sequence[Any]) -> Array:
    """Return a result in the half type that all operands have. NumPy and CuPy widen bfloat16 in some functions."""
    if y.dtype != np.float32 or len(kinds := {getattr(x, "dtype", y.dtype) for x in operands}) != 1:
        return y
    return y.astype(kind) if is_half(kind := kinds.pop()) else y


_where: Function = primitive(
    _compute_where,
    (lambda y, a, b, mask: _chosen(mask), lambda y, a, b, mask: lambda dy: where(mask, 0, dy)),
    keeps=False,
)


@implements(np.where)
def where(condition: Any, *choices: Any) -> Array:
    """Return the first choice where the `condition` holds, else the second. Without choices: where it holds."""
    if isinstance(condition, Distributed):
        return condition.apply(np.where, condition, *choices)
    if not choices:
        return computed_plainly(np.nonzero, (condition,), {})
    mask = plain(condition)
    if isinstance(condition, Operand):
        y = _where(*choices, mask=mask)
        return y if isinstance(y, Operand) else constant(y)
    if any(isinstance(x, Operand) for x in choices):
        mask = mask.copy() if is_array(mask) else np.array(mask)
    return _where(*choices, mask=mask)


def _clipping(ufunc: np.ufunc, is_inside: Function, is_beyond: Function) -> Function:
    """Return one half of `clip`. Where the array or its bound is NaN, neither is chosen."""
    rules = [lambda y, a, b, test=test: _chosen(test(plain(a), plain(b))) for test in (is_inside, is_beyond)]
    return primitive(_pooled(ufunc), rules, keeps=False)


_at_least = _clipping(np.maximum, operator.ge, operator.lt)
_at_most = _clipping(np.minimum, operator.le, operator.gt)
implements(np.fmax)(lambda a, b: where(np.greater_equal(a, b) | np.isnan(b), a, b))
implements(np.fmin)(lambda a, b: where(np.less_equal(a, b) | np.isnan(b), a, b))


@implements(np.clip)
def clip(a: Any, a_min: Any = None, a_max: Any = None, *, min: Any = None, max: Any = None) -> Array:
    """Return `a` within the bounds. An element on a bound keeps its gradient."""
    low, high = a_min if min is None else min, a_max if max is None else max
    y = a if low is None else _at_least(a, low)
    y = y if high is None else _at_most(y, high)
    return copy(a) if y is a else y


@implements(np.nan_to_num)
def nan_to_num(x: Any, copy: bool = True, nan: float = 0.0, posinf: Any = None, neginf: Any = None) -> Array:
    """Return `x` with numbers in the place of NaN and the infinities."""
    if x.dtype.name == "bfloat16":  # which NumPy's function leaves as it is
        top = (2 - 2**-7) * 2.0**127  # its largest number
        posinf, neginf = top if posinf is None else posinf, -top if neginf is None else neginf
    numbers = np.nan_to_num(widened(plain(x)) if x.dtype.name == "bfloat16" else plain(x), True, nan, posinf, neginf)
    finite = where(np.isfinite(x), x, constant(numbers.astype(x.dtype, copy=False)))
    if not copy:
        x[...] = finite
    return finite if copy else x


# Types and the parts of complex numbers


def _compute_astype(x: Array, dtype: np.dtype[Any]) -> Array:
    is_real = all(kind.kind == "f" or is_half(kind) for kind in (x.dtype, dtype))
    if is_real and x.nbytes >= SMALLEST and x.flags.c_contiguous:
        return cast(x, empty(x.shape, dtype, namespace(x)))
    return x.astype(dtype)


_astype: Function = primitive(_compute_astype, (passes,))
_copy: Function = primitive(lambda x: copied(x) if x.ndim else x, (passes,))
_real: Function = primitive(lambda x: x.real, (passes,))
_imag: Function = primitive(lambda x: x.imag, (lambda y, x: lambda dy: multiply(dy, -1j),))
_angle: Function = primitive(np.angle, (lambda y, x: lambda dy: _over(dy * -1j, x),))


@implements(np.astype)
def astype(x: Any, dtype: Any, copy: bool = True) -> Array:
    """Return `x` in another type. Integers and truth values have no gradient."""
    dtype = np.dtype(dtype)
    if dtype == x.dtype and not copy:
        return x
    if is_inexact(dtype):
        return _astype(x, dtype=dtype)
    return mapped(lambda one: constant(plain(one).astype(dtype)), x)


@implements(np.copy)
def copy(a: Any, order: str = "K") -> Array:
    """Return a contiguous copy."""
    return _copy(a)


@implements(np.real)
def real(x: Any) -> Array:
    """Return a view of the real part."""
    return as_view(_real(x), x)


@implements(np.imag)
def imag(x: Any) -> Array:
    """Return a view of the imaginary part."""
    return as_view(_imag(x), x) if x.dtype.kind == "c" else np.zeros_like(x)


@implements(np.angle)
def angle(z: Any) -> Array:
    """Return the angle of complex numbers, in radians."""
    return _angle(z)


# Functions that are constant between their jumps, or do not read the numbers at all: their gradient is zero.


def _without_gradient(function: Any) -> Function:
    return lambda *arguments, **options: computed_plainly(function, arguments, options)


def _rounding(function: Any) -> Function:
    """Return a function with jumps whose result has the type of its operands."""

    def own(*arguments: Any) -> Array:
        arrays = [x for x in arguments if is_array(x)]
        return constant(_narrowed(plain(computed_plainly(function, arguments, {})), arrays))

    return own


def _compared(ufunc: np.ufunc) -> Function:
    """Return a comparison that rounds a plain operand as arithmetic does."""

    def function(a: Any, b: Any) -> Array:
        if not all(is_array(x) or isinstance(x, int | float | complex | list | tuple) for x in (a, b)):
            return NotImplemented
        if all(is_array(x) and is_inexact(x.dtype) for x in (a, b)):
            a, b = prepared((a, b))
        return computed_plainly(ufunc, (a, b), {})

    return function


FUNCTIONS.update(
    (getattr(np, name), _without_gradient(getattr(np, name)))
    for name in """
        bitwise_and bitwise_or bitwise_xor empty_like invert left_shift ones_like right_shift zeros_like
    """.split()  # noqa: SIM905
)
FUNCTIONS.update((one, _rounding(one)) for one in (np.ceil, np.floor, np.rint, np.trunc))
implements(np.fix)(lambda x: np.trunc(x))
implements(np.round, np.around)(lambda a, decimals=0: _rounding(np.round)(a, operator.index(decimals)))
implements(np.floor_divide)(lambda a, b: _rounding(np.floor_divide)(*prepared((a, b))))
FUNCTIONS.update(
    (ufunc, _compared(ufunc))
    for ufunc in (np.equal, np.not_equal, np.less, np.less_equal, np.greater, np.greater_equal)
)


@implements(np.sign)
def sign(x: Any) -> Array:
    """Return the sign of real numbers, or z / |z| of complex ones."""
    return _over(x, np.absolute(x)) if x.dtype.kind == "c" else constant(np.sign(plain(x)))


implements(np.float_power)(lambda a, b: _power(*(astype(x, float) if is_array(x) else x for x in (a, b))))
implements(np.copysign)(lambda a, b: where(np.signbit(b), -1 * abs(a), abs(a)))
implements(np.sinc)(lambda x: where(x == 0, 1 - square(math.pi * x) / 6, _over(sin(math.pi * x), math.pi * x)))


@implements(np.full_like)
def full_like(a: Any, fill_value: Any, dtype: Any = None, *, shape: Any = None) -> Array:
    """Return an array like `a` with this value everywhere."""
    y = computed_plainly(np.zeros_like, (a,), {"dtype": dtype, "shape": shape})
    y[...] = fill_value
    return y
