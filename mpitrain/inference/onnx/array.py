"""An array that notes in an ONNX graph what is done to it. The tape hands it over as it does a split array.

It has the numbers of an example, which give each result its shape and type. No code may read them: what it decided by
them would be wrong for other inputs.
"""

import math
from collections.abc import Callable
from typing import Any, NoReturn

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.inference.onnx.graph import TYPE_NUMBERS, OnnxGraph, type_in_file
from mpitrain.ops.tape.refusals import users_line
from mpitrain.ops.tape.rules.elementwise import UFUNCS
from mpitrain.ops.tape.rules.indexing import setitem
from mpitrain.ops.tape.traced import (
    FUNCTIONS,
    Distributed,
    Operand,
    Traced,
    constant,
    flattened,
    mapped,
    overwrite,
    plain,
)

RULES: dict[Any, Callable[..., Any]] = {}
"""The table: for a function of NumPy or of the tape, what records a call of it."""

LISTED = "expected what docs/guides/inference.md lists"


class NoOperator(UsageError):
    """Refuses a call that ONNX cannot express. The `reason` follows its `name`."""

    def __init__(self, name: str = "this operation", reason: str = f"has no operator in ONNX, {LISTED}"):
        super().__init__(f"{users_line()}: {name} {reason}")
        self.reason = reason


class Recorded(Distributed):
    """The value of this `name` in a `graph`; or complex numbers, of which ONNX knows only the two `parts`."""

    __slots__ = ("graph", "name", "parts")

    def __init__(self, graph: OnnxGraph, name: str, example: np.ndarray, parts: tuple[Any, ...] = ()):
        self.graph, self.name, self.local, self.parts = graph, name, np.asarray(example), parts

    shape = property(lambda x: x.local.shape)
    dtype = property(lambda x: x.local.dtype)
    ndim = property(lambda x: x.local.ndim)
    size = property(lambda x: math.prod(x.shape))
    itemsize = property(lambda x: x.local.itemsize)

    def __len__(self) -> int:
        return len(self.local)

    def __repr__(self) -> str:
        return f"Recorded(shape={self.shape}, dtype={self.dtype})"

    def like(self, local: Any) -> "Recorded":
        """Return the same value, in the type of `local`. The tape changes nothing else in the part of such an array."""
        if type(local) is Traced and local.tape.recording:
            raise NoOperator("mpitrain.grad in a forward")
        if local is None or local.dtype == self.dtype:
            return Recorded(self.graph, self.name, self.local, self.parts)
        value = wrapped(self.graph, value_of(np.real(self), local.dtype), local.dtype)
        return Recorded(self.graph, value, self.local.real.astype(local.dtype))

    def resolved(self) -> NoReturn:
        self.graph.refusal = NoOperator(
            "this code",
            "branches on the data or takes their numbers, expected only array functions for ONNX; use np.where for an "
            "if, and an Embedding or a Weight for a table",
        )
        raise self.graph.refusal

    def apply(self, function: Any, /, *arguments: Any, **options: Any) -> Any:
        function = UFUNCS.get(function, function)
        promotes, self.graph.promotes = self.graph.promotes, False  # the rules follow the tape
        try:
            if options.pop("out", None) is not None:
                raise NoOperator(reason="writes into a plain array, expected a result for ONNX; write y = y + x")
            if promotes:
                arguments = _promoted(function, arguments, options)
            return RULES.get(function, _composed)(function, *arguments, **options)
        except NoOperator as error:
            self.graph.refusal = error if (name := _name_of(function)) is None else NoOperator(name, error.reason)
            raise self.graph.refusal from None
        except (TypeError, RecursionError) as error:  # the second if the tape leaves these arguments to NumPy
            if (name := _name_of(function)) is None:
                raise
            raise NoOperator(name, f"has no operator in ONNX with these arguments, {LISTED}") from error
        finally:
            self.graph.promotes = promotes

    def __array_ufunc__(self, ufunc: Any, method: str, *operands: Any, **options: Any) -> Any:
        if method == "__call__":
            return self.apply(ufunc, *operands, **options)
        if method == "outer" and not options:
            return ufunc(np.reshape(operands[0], (*np.shape(operands[0]), *(1,) * np.ndim(operands[1]))), operands[1])
        return self.apply((ufunc, method), *operands, **{"axis": 0} | options)


def _promoted(function: Any, arguments: tuple[Any, ...], options: Any) -> Any:
    """Return the arguments with their recorded floats in float64, if NumPy's result for plain arrays has that type."""
    if not callable(function) or function in (setitem, overwrite):
        return arguments
    examples = mapped(lambda one: one.local.copy() if isinstance(one, Recorded) else one, (arguments, options), False)
    with np.errstate(all="ignore"):
        if getattr(function(*examples[0], **examples[1]), "dtype", object) != np.float64:
            return arguments
    return mapped(lambda x: x.astype(float) if recorded_in(x) and x.dtype == "f" else x, arguments, False)


def _composed(function: Any, *arguments: Any, **options: Any) -> Any:
    """Call the tape's own rule, which comes back here for each of its steps. A primitive is a single step."""
    if function not in FUNCTIONS or function in UFUNCS.values():
        raise NoOperator()
    return FUNCTIONS[function](*arguments, **options)


def _name_of(function: Any) -> str | None:
    """Return the name by which users know a function of NumPy or SciPy. None for the tape's own."""
    if isinstance(function, tuple):
        return f"np.{function[0].__name__}.{function[1]}"
    if isinstance(function, np.ufunc):
        return f"np.{function.__name__}" if hasattr(np, function.__name__) else function.__name__
    module = function.__module__ or ""
    return f"{module.replace('numpy', 'np')}.{function.__name__}" if module.startswith("numpy") else None


def recorded_in(*trees: Any) -> list[Recorded]:
    """Return the recorded arrays in nested containers."""
    return [one for one in flattened(trees, local=False)[0] if isinstance(one, Recorded)]


def example_of(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> np.ndarray:
    """Return what a function gives for the examples of its arguments, with the types that it has on the tape."""
    given = mapped(lambda one: constant(one.local) if isinstance(one, Recorded) else one, (arguments, options), False)
    with np.errstate(all="ignore"):
        return np.asarray(plain(function(*given[0], **given[1])))


def wrapped(graph: OnnxGraph, value: str, dtype: np.dtype[Any]) -> str:
    """Return a `value` with the overflow of its `dtype`, if that is an integer of fewer bits than the file's 64."""
    if dtype.kind not in "iu" or dtype.itemsize == 8:
        return value
    least = np.iinfo(dtype).min
    return graph.add("Add", graph.add("Mod", graph.add("Sub", value, least), 256**dtype.itemsize), least)


def value_of(x: Any, dtype: Any = None) -> Any:
    """Return a real operand as the input of a node, in this type: the name of a recorded array, or else a constant."""
    if not isinstance(x, Recorded):
        return np.asarray(plain(x) if isinstance(x, Operand) else x, dtype)
    if dtype is not None and np.dtype(dtype).char in "bBhHeE" and not np.can_cast(x.dtype, dtype):
        raise NoOperator(f"astype({np.dtype(dtype)})", "would not round or wrap in ONNX, expected 32 or 64 bits")
    if dtype is not None and np.dtype(dtype).char == "g":
        raise NoOperator(f"astype({np.dtype(dtype)})", "has more digits than any type of ONNX, expected float64")
    if dtype is None or type_in_file(dtype) == type_in_file(x.dtype):
        return x.name
    return x.graph.add("Cast", x.name, to=TYPE_NUMBERS[type_in_file(dtype).name])
