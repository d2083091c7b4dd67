"""Everything that NumPy or Python can do with an array, with many arguments, and how to compare it with NumPy."""

import math
import operator
from copy import copy

import numpy as np

from mpitrain import UsageError
from mpitrain.ops.tape.traced import flattened, plain

MATRIX = np.array([[2.0, 0.5, 0.25], [0.5, 3.0, -1.0], [0.25, -1.0, 4.0]])
ARRAYS = (MATRIX, MATRIX[0], np.array([1.5]))
ARGUMENTS = (
    "x", "x, x", "x, x, x", "x, 1", "2, x", "x, 0, 1", "x, [0, 1]", "x, x > 1", "x > 1, x", "x > 1, x, 0", "[x, x]",
    "x, 'f4'", "x, np.array([True, False, True])", "x, np.ones(x.shape, bool), 0", "x, axis=0", "x, x, axis=0",
    "x, axis=0, keepdims=True", "x, dtype=float", "x, x, dtype=float", "x, order='C'", "x, float, order='C'",
    "x, out=None", "x, x, where=True", "x, stable=True", "x, -1, copy=True", "x, float, casting='safe'",
)  # fmt: skip
UNEQUAL = ("empty_like", "eq", "ne")  # has any numbers; and beside a text, `==` gives one truth value
CALLS = [compile(f"f({text})", text, "eval") for text in ARGUMENTS]


def numpys_functions():
    """Yield the functions and ufuncs that NumPy hands over to other kinds of arrays, with their names."""
    for module in (np, np.linalg, np.fft, np.emath, np.lib.stride_tricks):
        for name in dir(module):
            one = getattr(module, name)
            if isinstance(one, np.ufunc):
                ways = ("__call__", "reduce", "accumulate", "reduceat", "outer", "at")
                yield from ((f"{name}.{way}", getattr(one, way)) for way in ways)
            elif isinstance(one, type(np.sum)) and not name.startswith("save"):
                yield name, one


def attributes():
    def use(name):
        return lambda x, *more, **options: one(*more, **options) if callable(one := getattr(x, name)) else one

    return ((name, use(name)) for name in dir(np.ndarray) if name[0] != "_" and name not in ("dump", "tofile"))


def pythons_functions():
    builtins = (abs, all, any, complex, divmod, float, int, len, list, max, min, pow, reversed, round, sorted, sum)
    operators = (getattr(operator, name) for name in operator.__all__ if not name.endswith(("getter", "caller")))
    return ((one.__name__, one) for one in (*builtins, *operators, math.floor, math.ceil, math.trunc, math.exp, copy))


def result_of(call, function, x):
    return eval(call, {"f": function, "x": x, "np": np})


def is_same(found, expected):
    pairs = zip(*(flattened(one)[0] for one in (found, expected)), strict=True)
    return all(
        np.shape(x) == np.shape(y) and np.allclose(plain(x), y, equal_nan=True)
        for x, y in pairs
        if isinstance(y, np.ndarray | np.generic | float) and np.asarray(y).dtype.kind in "biufc"
    )


def faults_of(name, function, array, traced, finished=lambda y: y):
    """Yield a line for each call that NumPy takes, but that ends in another result or in a foreign error."""
    for call in CALLS:
        try:
            expected = result_of(call, function, array.copy())
        except Exception:
            continue
        try:
            if not is_same(finished(result_of(call, function, traced())), expected) and name not in UNEQUAL:
                yield f"{name}({call.co_filename}) of shape {array.shape}: another result"
        except (UsageError, np.exceptions.AxisError):  # NumPy checks no axis in `diff(x, 0, axis)`
            pass
        except Exception as error:
            yield f"{name}({call.co_filename}) of shape {array.shape}: {error!r}"
