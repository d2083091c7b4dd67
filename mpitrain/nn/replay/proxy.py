"""Proxies stand for the arrays, numbers and objects that differ between replays, and report to their capture."""

import operator
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.ops.tape.traced import WRITING, Operand, mapped

if TYPE_CHECKING:
    from mpitrain.nn.replay.capture import Capture, Symbol

FACTS = frozenset(("shape", "dtype", "ndim", "size", "itemsize", "nbytes", "strides", "flags", "device"))
OF_FACTS = frozenset((np.shape, np.ndim, np.size, np.result_type, np.can_cast, np.iscomplexobj, np.isrealobj))
VIEWS = ("T", "mT", "real", "imag")
METHODS = """
    all any argmax argmin argsort astype clip conj conjugate copy cumprod cumsum diagonal dot flatten max mean min prod
    ravel reshape round squeeze std sum swapaxes take transpose var view
""".split()  # noqa: SIM905
SHAPED_BY_NUMBERS = """
    argwhere compress extract flatnonzero intersect1d nonzero setdiff1d setxor1d trim_zeros union1d unique unique_all
    unique_counts unique_inverse unique_values
""".split()  # noqa: SIM905
UFUNCS = {"add": np.add, "sub": np.subtract, "mul": np.multiply, "truediv": np.true_divide}
ARITHMETIC = (*UFUNCS, "floordiv", "mod", "pow", "matmul", "and", "or", "xor", "lshift", "rshift")


class Proxy:
    """Stands for the `value` that a `symbol` has in the pass that is captured. Code can only hand it on."""

    __slots__ = ("capture", "symbol", "value")

    def __init__(self, value: Any, symbol: "Symbol", capture: "Capture"):
        self.value, self.symbol, self.capture = value, symbol, capture


class FunctionProxy(Proxy):
    """A proxy of a function that is made anew in each replay, such as the backward of a `custom_gradient`."""

    __slots__ = ()

    def __call__(self, *arguments: Any) -> Any:
        return self.capture.effect(operator.call, (self, *arguments))


def real(x: Any) -> Any:
    """Return the value of a proxy. Anything else stays as it is."""
    return x.value if isinstance(x, Proxy) else x


class ArrayProxy(Proxy):
    """A proxy of an array or a number. It has its value's `__class__`, so code takes the branches of a plain pass."""

    __slots__ = ()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.value)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # NumPy looks for a way to the memory
            raise AttributeError(name)
        found = getattr(self.value, name)
        if name not in FACTS:
            self.read(f"x.{name}")
        return found

    def read(self, way: str) -> Any:
        """Return the value, and spoil the capture: code has asked for the numbers in this `way`."""
        self.capture.spoil(f"{way} reads numbers that change from step to step")
        return self.value

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.array(self.read("np.asarray(x), plain[x] or plain[...] = x"), dtype, copy=copy)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *operands: Any, **options: Any) -> Any:
        if any(isinstance(x, Operand) for x in operands):
            return NotImplemented
        if method == "__call__" and ufunc.nout == 1 and ufunc.signature is None and options.keys() <= {"out"}:
            return self.capture.elementwise(ufunc, operands, *options.get("out", ()))
        writes = operands[:1] if method == "at" else options.get("out", ())
        return self.capture.compute(getattr(ufunc, method), operands, options, writes)

    def __array_function__(self, function: Any, types: Any, arguments: tuple[Any, ...], options: Any) -> Any:
        if any(issubclass(kind, Operand) for kind in types):
            return NotImplemented
        if function in OF_FACTS:
            return function(*mapped(real, arguments), **mapped(real, options))
        if function.__name__ in SHAPED_BY_NUMBERS:
            self.capture.spoil(f"the shape of np.{function.__name__}(x) changes from step to step")
        writes = arguments[:1] if function in WRITING else [options.get("out")]
        return self.capture.compute(function, arguments, options, writes, checked=True)

    def __getitem__(self, index: Any) -> Any:
        self.capture.check_index(index)
        return self.capture.compute(operator.getitem, (self, index), {})

    def __setitem__(self, index: Any, values: Any) -> None:
        values = np.asarray(values) if isinstance(values, Operand) else values
        self.capture.compute(operator.setitem, (self, index, values), {}, [self])

    def fill(self, value: Any) -> None:
        """Set all elements to a value."""
        self[...] = value

    def __len__(self) -> int:
        return len(self.value)

    def __iter__(self) -> Iterator[Any]:
        return (self[row] for row in range(len(self)))


def _method(name: str) -> Callable[..., Any]:
    def method(x: ArrayProxy, *arguments: Any, **options: Any) -> Any:
        return x.capture.compute(getattr(x.__class__, name), (x, *arguments), options, [options.get("out")])

    return method


def _unary(function: Callable[[Any], Any]) -> Callable[..., Any]:
    return lambda x: x.capture.compute(function, (x,), {})


def _binary(name: str, is_reflected: bool = False) -> Callable[..., Any]:
    def method(x: ArrayProxy, other: Any) -> Any:
        if isinstance(other, Operand):
            return NotImplemented
        operands = (other, x) if is_reflected else (x, other)
        if name in UFUNCS and isinstance(x, np.ndarray):
            return x.capture.elementwise(UFUNCS[name], operands)
        return x.capture.compute(getattr(operator, f"__{name}__"), operands, {})

    return method


def _in_place(name: str) -> Callable[..., Any]:
    def method(x: ArrayProxy, other: Any) -> Any:
        if isinstance(other, Operand) or not isinstance(x, np.ndarray):
            return NotImplemented
        return x.capture.compute(getattr(operator, f"__i{name}__"), (x, other), {}, [x])

    return method


def _reading(function: Callable[..., Any], way: str) -> Callable[..., Any]:
    return lambda x, *arguments: function(x.read(way), *arguments)


def _define() -> None:
    own: dict[str, Any] = {name: _method(name) for name in METHODS}
    own |= {name: property(_unary(operator.attrgetter(name))) for name in VIEWS}
    own |= {f"__{name}__": _unary(getattr(operator, name)) for name in ("neg", "pos", "abs", "invert")}
    own |= {f"__{name}__": _binary(name) for name in (*ARITHMETIC, "lt", "le", "gt", "ge", "eq", "ne")}
    own |= {f"__r{name}__": _binary(name, is_reflected=True) for name in ARITHMETIC}
    own |= {f"__i{name}__": _in_place(name) for name in ARITHMETIC}
    own |= {f"__{one.__name__}__": _reading(one, f"{one.__name__}(x)") for one in (int, float, complex)}
    own |= {f"__{one.__name__}__": _reading(one, "printing x") for one in (repr, str, format)}
    own |= {"__bool__": _reading(bool, "`if x`"), "__index__": _reading(operator.index, "x as an index or a size")}
    for name, member in own.items():
        setattr(ArrayProxy, name, member)


_define()
