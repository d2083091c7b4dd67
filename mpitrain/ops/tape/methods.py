"""The operators and methods of traced arrays. Each calls the function of NumPy that does the same."""

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.errors import UsageError
from mpitrain.ops.tape.refusals import no_rule, refusal
from mpitrain.ops.tape.rules import determinants, elementwise, fourier, indexing, products, reductions, shapes  # noqa: F401
from mpitrain.ops.tape.rules.reductions import summing_method
from mpitrain.ops.tape.traced import (
    FUNCTIONS,
    Distributed,
    Operand,
    Traced,
    call_function,
    first_distributed,
    overwrite,
    plain,
)

ARITHMETIC = {
    "add": np.add,
    "sub": np.subtract,
    "mul": np.multiply,
    "truediv": np.true_divide,
    "floordiv": np.floor_divide,
    "mod": np.remainder,
    "pow": np.power,
    "matmul": np.matmul,
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "xor": np.bitwise_xor,
    "lshift": np.left_shift,
    "rshift": np.right_shift,
}
COMPARISONS = {
    "lt": np.less,
    "le": np.less_equal,
    "gt": np.greater,
    "ge": np.greater_equal,
    "eq": np.equal,
    "ne": np.not_equal,
}
UNARY = {"neg": np.negative, "pos": np.positive, "abs": np.absolute, "invert": np.invert}
METHODS = """
    all any argmax argmin argpartition argsort copy cumprod cumsum diagonal dot max min nonzero prod ravel repeat
    round searchsorted squeeze std swapaxes take trace var
""".split()  # noqa: SIM905
FACTS = ("shape", "dtype", "ndim", "size", "itemsize", "nbytes", "strides", "device")
FOREIGN = {
    "at": "y = x.copy() and y[index] = ..., or nn.segment_sum",
    "clamp": "np.clip(x, low, high)",
    "clone": "x.copy()",
    "contiguous": "x itself",
    "detach": "nn.stop_gradient(x)",
    "expand": "np.broadcast_to(x, shape)",
    "permute": "x.transpose(...)",
    "unsqueeze": "np.expand_dims(x, axis)",
}
"""Methods of PyTorch and JAX, and what to write instead."""

EXPORTS = ("tobytes", "tofile", "view")
"""Methods that hand out the bare numbers. They serve arrays without a gradient."""


class _NoAttribute(UsageError, AttributeError):
    """A refusal that `hasattr` takes for a no."""


class _Missing:
    """Stands for an attribute of NumPy's arrays that has no rule, such as `flat`."""

    def __init__(self, name: str):
        self._name = name

    def __get__(self, x: Any, kind: type | None = None) -> Any:
        raise _NoAttribute(str(no_rule(f"x.{self._name}")))


def _operator(ufunc: np.ufunc) -> Callable[..., Any]:
    """Return the function of a binary operator. Those with a gradient find distributed operands by themselves."""
    function = FUNCTIONS[ufunc]
    if ufunc in (np.add, np.subtract, np.multiply, np.true_divide, np.remainder, np.power, np.matmul):
        return function

    def operator(a: Any, b: Any) -> Any:
        x = first_distributed(a, b)
        return function(a, b) if x is None or b is None or type(b) is str else x.apply(ufunc, a, b)

    return operator


def _reflected(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda x, other: function(other, x)


def _in_place(function: Callable[..., Any]) -> Callable[..., Any]:
    def operator(x: Any, other: Any) -> Any:
        y = function(_writable(x), other)
        if y.shape == x.shape and np.can_cast(_kind(y), _kind(x), "same_kind"):
            y = elementwise.astype(y, x.dtype, copy=False)
        elif x.ndim:
            raise ValueError(f"a result of {y.dtype} {y.shape} cannot be written into {x.dtype} {x.shape}")
        if not x.ndim:  # as NumPy's scalars, which sums are: after `total = loss`, `total += 1` leaves the loss alone
            return y
        overwrite(x, y)
        return x

    return operator


def _kind(x: Array) -> Any:
    return np.float32 if x.dtype.name == "bfloat16" else x.dtype


def _writable(x: Any) -> Any:
    if not isinstance(x, Traced | Distributed):
        raise refusal(
            "a weight is changed in place, expected only its optimiser to change it; write y = weight + ..., or in the "
            'step of a StepTrainer, weight.values[""][...] = ...'
        )
    return x


def _method(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *arguments, **options: call_function(function, arguments, options)


def _export(name: str) -> Callable[..., Any]:
    def method(x: Operand, *arguments: Any, **options: Any) -> Any:
        if name == "view" and arguments and isinstance(arguments[0], int):
            raise refusal("x.view with a shape is PyTorch's, expected x.reshape(...)")
        return getattr(x._numbers(f"x.{name}()").copy(), name)(*arguments, **options)

    return method


def _foreign(name: str, instead: str) -> Callable[..., Any]:
    def method(*arguments: Any, **options: Any) -> None:
        raise refusal(f"x.{name} is not NumPy's, expected {instead}")

    return method


def _fact(name: str) -> property:
    return property(lambda x: getattr(plain(x), name))


def _rows(x: Any) -> Iterator[Array]:
    return (x[row] for row in range(len(x)))


def _sort(x: Any, *arguments: Any, **options: Any) -> None:
    overwrite(_writable(x), np.sort(x, *arguments, **options))


def _astype(x: Any, dtype: Any, copy: bool = True, *more: Any, order: str = "K", **options: Any) -> Array:
    if more or options:
        raise no_rule("x.astype with these arguments")
    return elementwise.astype(x, dtype, copy)


def _define() -> None:
    own: dict[str, Any] = {
        "__getitem__": indexing.getitem,
        "__setitem__": lambda x, index, value: indexing.setitem(_writable(x), index, value),
        "__iter__": _rows,
        "__len__": lambda x: len(plain(x)),
        "__divmod__": lambda x, other: (x // other, x % other),
        "__rdivmod__": lambda x, other: (other // x, other % x),
        "__contains__": lambda x, other: bool(np.any(x == other)),
        "__round__": lambda x, digits=None: int(np.rint(x)) if digits is None else np.round(x, digits),
        "reshape": shapes.reshape_method,
        "transpose": lambda x, *axes: shapes.transpose(x, axes[0] if len(axes) == 1 else axes or None),
        "flatten": lambda x, order="C": np.copy(np.ravel(x, order)),
        "clip": lambda x, min=None, max=None, *more, **options: np.clip(x, min, max, *more, **options),
        "conj": lambda x, *out: np.conjugate(x, *out),
        "conjugate": lambda x, *out: np.conjugate(x, *out),
        "fill": lambda x, value: indexing.setitem(_writable(x), ..., value),
        "sort": _sort,
        "T": property(shapes.transpose),
        "mT": property(FUNCTIONS[np.matrix_transpose]),
        "real": property(FUNCTIONS[np.real]),
        "imag": property(FUNCTIONS[np.imag]),
    }
    for name, ufunc in ARITHMETIC.items():
        function = _operator(ufunc)
        own |= {f"__{name}__": function, f"__r{name}__": _reflected(function), f"__i{name}__": _in_place(function)}
    own |= {f"__{name}__": _operator(ufunc) for name, ufunc in COMPARISONS.items()}
    own |= {f"__{name}__": FUNCTIONS[ufunc] for name, ufunc in UNARY.items()}
    own |= {name: _method(getattr(np, name)) for name in METHODS}
    own |= {"astype": _astype, "sum": summing_method(np.sum), "mean": summing_method(np.mean)}
    own |= {name: _export(name) for name in EXPORTS} | {name: _foreign(name, text) for name, text in FOREIGN.items()}
    own |= {name: _fact(name) for name in FACTS if name != "shape"}
    of_traced = {"__copy__": elementwise.copy, "at": property(own.pop("at"))}  # a `Weight` is also a layer
    of_traced |= {name: property(attrgetter(f"value.{name}")) for name in FACTS}
    for kind, members in ((Operand, own), (Traced, of_traced)):
        for name, member in members.items():
            setattr(kind, name, member)
    for name in dir(np.ndarray):
        if not name.startswith("_") and not hasattr(Traced, name):
            setattr(Operand, name, _Missing(name))


_define()
