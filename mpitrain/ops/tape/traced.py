"""A traced array: the numbers of a NumPy or CuPy array, and their place on a tape.

NumPy hands every call with such an array to `__array_ufunc__` or `__array_function__`, which look it up in `FUNCTIONS`.
Inside a nested `grad`, the value of a traced array is itself a traced array of an outer tape.

A write in place never changes memory, which a rule may still need. It gives the traced array a new value and a new
place. Its views would have changed with it in NumPy, so they become unusable.
"""

import sys
from collections.abc import Callable, Iterator
from typing import Any, NoReturn
from weakref import ref

import numpy as np

from mpitrain.base.array import Array, Symbolic, namespace, to_host
from mpitrain.ops.tape.refusals import CUT_IT, SPARSE, no_rule, refusal, users_line
from mpitrain.ops.tape.tape import CONSTANT, OPEN, Tape

FUNCTIONS: dict[Any, Callable[..., Any]] = {}
"""For each function or ufunc of NumPy that has a rule: what is called instead. The files of rules/ fill it."""

WRITING = frozenset((np.copyto, np.fill_diagonal, np.place, np.put, np.put_along_axis, np.putmask))
"""The functions of NumPy that change their first argument."""

ASSIGN_INSTEAD = "write y = y + x, y = f(x), or y[...] = f(x) after y = np.zeros_like(x, shape=...)"


class Operand(Symbolic):
    """Takes part in NumPy's functions as the array that `resolved` returns. methods.py adds operators and methods."""

    __slots__ = ()

    shape: tuple[int, ...]
    dtype: Any
    size: Any

    def resolved(self) -> Array:
        """Return a traced array whose tape records now, or a plain array."""
        raise NotImplementedError

    def __array_ufunc__(self, ufunc: Any, method: str, *operands: Any, **options: Any) -> Any:
        if type(last := operands[-1]) is not Traced and isinstance(last, Distributed):
            return NotImplemented
        if method == "__call__" and not options and (function := FUNCTIONS.get(ufunc)) is not None:
            return function(*operands)
        if method == "at":
            if any_traced(operands) or isinstance(operands[0], Operand):
                raise refusal(f"np.{ufunc.__name__}.at writes in place, expected a new array; use nn.segment_sum")
            return ufunc.at(*_plain_values(operands))
        name = f"np.{ufunc.__name__}" if hasattr(np, ufunc.__name__) else ufunc.__name__  # else one of SciPy, say
        if method == "__call__":
            dtype = options.get("dtype")
            if ufunc in FUNCTIONS and len(options) == 1 and dtype is not None and is_inexact(np.dtype(dtype)):
                return FUNCTIONS[ufunc](*(x.astype(dtype) if is_array(x) else x for x in operands)).astype(dtype)
            return without_rule(ufunc, name, operands, options)
        if method == "outer" and not options:
            a, b = operands
            return ufunc(np.reshape(a, (*np.shape(a), *(1,) * np.ndim(b))), b)
        if (ufunc, method) in FUNCTIONS and options.keys() <= {"axis", "keepdims"}:
            return FUNCTIONS[ufunc, method](*operands, **{"axis": 0} | options)
        return without_rule(getattr(ufunc, method), f"{name}.{method}", operands, options)

    def __array_function__(self, function: Any, types: Any, arguments: tuple[Any, ...], options: Any) -> Any:
        if len(types) > 1 and any(issubclass(kind, Distributed) for kind in types):
            return NotImplemented
        return call_function(function, arguments, options)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        if sys._getframe(1).f_globals.get("__name__", "").startswith("scipy.sparse") and any_traced(self):
            raise refusal(SPARSE)
        array = np.array(to_host(self._numbers("np.asarray(x), np.array([x]) or plain[...] = x")), dtype, copy=copy)
        return array if copy else read_only(array)

    def __dlpack__(self, **options: Any) -> NoReturn:
        raise refusal(f"from_dlpack(x) hands out memory that a rule may need, expected np.array(x); {CUT_IT}")

    __dlpack_device__ = __dlpack__

    def __float__(self) -> float:
        return float(self._numbers("float(x), math.exp(x) or plain[i] = x"))

    def __complex__(self) -> complex:
        return complex(self._numbers("complex(x)"))

    def item(self, *index: int) -> Any:
        """Return one element as a Python number. It is refused if the array has a gradient."""
        return self._numbers("x.item()").item(*index)

    def tolist(self) -> Any:
        """Return all elements as Python numbers. It is refused if the array has a gradient."""
        return self._numbers("x.tolist()").tolist()

    def _numbers(self, way: str) -> Array:
        """Return the plain array. Raise `UsageError` if taking it in this `way` would lose a gradient."""
        if type(array := self.resolved()) is Traced:
            raise refusal(
                f"{way} would lose the gradient of x: expected NumPy's functions on x itself; to join arrays use "
                f"np.stack, to fill one np.zeros_like(x, shape=...); {CUT_IT}"
            )
        return array

    def __bool__(self) -> bool:
        return bool(plain(self))

    def __int__(self) -> int:
        return int(plain(self))

    def __index__(self) -> int:
        if self.shape or self.dtype.kind not in "iu":  # before its numbers are taken: older NumPy asks every exponent
            raise TypeError(f"expected one integer as an index, found an array of {self.dtype}, shape {self.shape}")
        return int(plain(self))

    def __format__(self, form: str) -> str:
        return format(to_host(plain(self))[()], form) if form else str(self)


class Traced(Operand):
    """An array whose operations are recorded. On the tape `CONSTANT` it has no gradient, and nothing is recorded."""

    __slots__ = ("__weakref__", "note", "origin", "place", "tape", "value", "views")

    ndim: int
    note: Any  # of its padding mask, in a module's code; see moves.py. Unset or None if it has none
    origin: tuple[Any, Any]  # of `x[index]`: a weak reference to x, and the index
    views: list[Any]  # weak references to all traced arrays that share their memory; unset if there are no others

    def __init__(self, value: Array, tape: Tape, place: int):
        self.value = value
        self.tape = tape
        self.place = place

    def resolved(self) -> Array:
        tape = self.tape
        if tape.recording:
            return self
        if type(tape) is Moved:
            tape.on_use()
        elif type(tape) is Overwritten:
            raise refusal(
                f"this array shares its memory with one that was changed in place at {tape.line}, expected one "
                f"without views; there, write a = a + b instead of a += b, or change a copy"
            )
        if tape.waiting or (tape.is_spent and OPEN.get()):
            raise refusal(
                f"this array was left in a variable by another forward, where its gradient cannot follow: expected "
                f"it as an argument or a result, or a term of the loss in self.add_loss; {CUT_IT}"
            )
        return self.value.resolved() if type(self.value) is Traced else self.value

    def __repr__(self) -> str:
        return f"Traced({self.value!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a module that has kept a result of its forward be pickled and copied."""
        return np.array, (to_host(self._numbers("a pickle or a deep copy of x")),)


class Distributed(Operand):
    """An array of which this rank has only a part, `local`: a slab (parallel/space/), or an example (onnx/).

    Primitives, and a few functions here, hand such an operand to `apply`. So a rule that is composed of them serves it,
    too. Code that asks for its numbers instead is refused by `resolved`, and never mistakes the part for the whole.
    """

    __slots__ = ("local",)

    local: Array

    def like(self, local: Array) -> "Distributed":
        """Return an array that is distributed in the same way, with another local part."""
        raise NotImplementedError

    def apply(self, function: Any, /, *arguments: Any, **options: Any) -> Any:
        """Call a function of NumPy or of the tape, among whose arguments is this array."""
        raise NotImplementedError

    def __array_function__(self, function: Any, types: Any, arguments: tuple[Any, ...], options: Any) -> Any:
        return self.apply(function, *arguments, **options)


def first_distributed(*values: Any) -> Distributed | None:
    """Return the first of some values that is a distributed array."""
    for x in values:
        if isinstance(x, Distributed):
            return x
    return None


def local_part(x: Any) -> Any:
    """Return this rank's part of a distributed array. Anything else stays as it is."""
    return x.local if isinstance(x, Distributed) else x


class Overwritten(Tape):
    """Stands for the tape of an array that is out of date: the view `by` of its memory was changed at this `line`."""

    __slots__ = ("by", "earlier", "line")

    def __init__(self, earlier: Tape, by: Traced):
        super().__init__()
        self.earlier, self.by, self.line = earlier, by, users_line()


class Moved(Tape):
    """Stands for the tape of an array whose positions code has moved. Its value is the array on its real tape."""

    __slots__ = ("on_use",)

    def __init__(self, on_use: Callable[[], None]):
        super().__init__()
        self.on_use = on_use


def overwrite(x: Traced, new: Array) -> None:
    """Make `x` the array `new`, as a write in place does. Other views of its memory cannot be used from now on."""
    if (distributed := first_distributed(x, new)) is not None:
        distributed.apply(overwrite, x, new)
        return
    for reference in getattr(x, "views", ()):
        if (view := reference()) is not None and view is not x and type(view.tape) is not Overwritten:
            view.tape = Overwritten(view.tape, x)
    new = new if type(new) is Traced else constant(new)
    x.value, x.tape, x.place, x.views = new.value, new.tape, new.place, [ref(x)]
    x.note = None


def as_view(view: Array, of: Any) -> Array:
    """Take note that `view` shares its memory with the array `of`, and return it."""
    if type(of) is not Traced:
        if isinstance(of, Distributed):
            as_view(local_part(view), of.local)
            return view
        of = resolved(of)  # a Weight
    if type(of) is Traced and view is not of:
        views = getattr(of, "views", None)
        if views is None:
            views = of.views = [ref(of)]
        elif of.tape is CONSTANT and not len(views) % 256:  # a table that a module keeps from step to step
            views[:] = [reference for reference in views if reference() is not None]
        views.append(ref(view))
        view.views = views
    return view


def constant(value: Array) -> Traced:
    """Return a plain array as a traced one without a gradient."""
    return Traced(value, CONSTANT, 0)


_new = object.__new__


def recorded(value: Array, tape: Tape, entry: tuple[Any, ...]) -> Traced:
    """Append an entry to the tape, and return the array with that place."""
    entries = tape.entries
    entries.append(entry)
    place = len(entries) - 1
    while place > 0 and entries[place] is not entry:  # another thread of the user's has recorded meanwhile
        place -= 1
    x = _new(Traced)  # a tenth of the time of a small operation would go to calling __init__
    x.value, x.tape, x.place = value, tape, place
    return x


def watch(value: Array, tape: Tape) -> Traced:
    """Return an array as a new input of the tape."""
    return recorded(alias(value), tape, (value.shape, value.dtype))


def alias(x: Array) -> Array:
    """Return a traced array as an object of its own, which no later write in place reaches."""
    return Traced(x.value, x.tape, x.place) if type(x) is Traced else x


def resolved(x: Any) -> Any:
    """Return a traced array that is on a recording tape as it is, and any other as a plain array."""
    return x.resolved() if isinstance(x, Operand) else x


def plain(x: Any) -> Any:
    """Return the numbers of an array, without any tape. What is not traced stays as it is."""
    x = resolved(x)
    while type(x) is Traced:
        x = x.value
    return x


def read_only(x: Any) -> Any:
    """Return a plain array of the host as a view that refuses writes, since a rule may still need its numbers."""
    if isinstance(x, np.ndarray):
        x = x.view()
        x.flags.writeable = False
    return x


def check_subclass(x: Any) -> None:
    """Raise `UsageError` for an operand whose arithmetic differs from that of the array that NumPy makes of it."""
    if x is None or isinstance(x, str):  # None would become NaN
        raise refusal(f"an operand is {x!r}, expected an array or a number")
    if hasattr(x, "tocoo"):
        raise refusal(SPARSE)
    if isinstance(x, np.ndarray) and x.__class__ is not np.ndarray and isinstance(x, np.ma.MaskedArray | np.matrix):
        raise refusal(f"a {type(x).__name__} has no gradient, expected a plain array; use np.asarray, and np.where")


def tapes_of(x: Any) -> Iterator[Tape]:
    """Yield the tapes on which a resolved array has a place, the innermost first."""
    while type(x) is Traced:
        yield x.tape
        x = x.value


def is_array(x: Any) -> bool:
    """Return whether this is an array of any device, or a number of NumPy."""
    return isinstance(x, (np.ndarray, np.generic, Operand)) or namespace(x) is not np


def is_inexact(dtype: np.dtype[Any]) -> bool:
    """Return whether numbers of this type can have a gradient: floats, bfloat16 too, and complex numbers."""
    return dtype.kind in "fc" or dtype.type.__name__ == "bfloat16"


def flattened(tree: Any, local: bool = True) -> tuple[list[Any], Callable[[Any], Any]]:
    """Return all that `mapped` finds in nested containers, and a function that nests as many others alike."""
    found: list[Any] = []
    outline = mapped(found.append, tree, local)

    def nested(others: Any) -> Any:
        rest = iter(others)
        return mapped(lambda _: next(rest), outline)

    return found, nested


def mapped(function: Callable[[Any], Any], tree: Any, local: bool = True) -> Any:
    """Return the same nested tuples, lists and dicts, with the `function` of everything else in them.

    A distributed array is a container of its local part, unless `local` is False: then the function gets it as it is.
    """
    if not isinstance(tree, _CONTAINERS):
        return function(tree)
    if isinstance(tree, dict):
        return {key: mapped(function, part, local) for key, part in tree.items()}
    if isinstance(tree, tuple | list):
        parts = [mapped(function, part, local) for part in tree]
        return tree._make(parts) if hasattr(tree, "_make") else tuple(parts) if isinstance(tree, tuple) else parts
    return tree.like(function(tree.local)) if local else function(tree)


_CONTAINERS = (tuple, list, dict, Distributed)


def any_traced(tree: Any) -> bool:
    """Return whether one of these nested arrays has a gradient."""
    return any(type(resolved(x)) is Traced for x in flattened(tree)[0])


def call_function(function: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Call a function of NumPy, some of whose arguments are traced."""
    if arguments and isinstance(arguments[0], Distributed):
        return arguments[0].apply(function, *arguments, **options)
    own = FUNCTIONS.get(function)
    if own is not None and options.get("out") is None:
        try:
            return own(*arguments, **{key: value for key, value in options.items() if key != "out"})
        except TypeError:  # ours does not take these arguments; NumPy says below whether they are wrong
            pass
    name = f"{function.__module__.replace('numpy', 'np')}.{function.__name__}"
    target = (*arguments, *options.values())[0] if function in WRITING else None
    if target is not None and (isinstance(target, Operand) or any_traced((arguments, options))):
        _refuse_writing(name)
    return without_rule(function, name, arguments, options)


def without_rule(function: Any, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Call a function on the plain numbers. Raise `UsageError` if its result would have needed a gradient."""
    traced, out = any_traced((arguments, options)), flattened(options.get("out"))[0]
    if any(isinstance(x, Operand) or (traced and x is not None) for x in out):
        _refuse_writing(f"{name} with out=, or plain += x,")
    guarded = mapped(lambda x: read_only(plain(x)) if isinstance(x, Operand) else x, arguments)
    try:
        result = computed_plainly(function, guarded, options)
    except ValueError as error:
        if "read-only" not in str(error) and "output array is not acceptable" not in str(error):
            raise
        _refuse_writing(name)
    if traced and any(_may_have_gradient(x) for x in flattened(result)[0]):
        if function in FUNCTIONS or (getattr(function, "__self__", None), function.__name__) in FUNCTIONS:
            name += " with these arguments"
        raise no_rule(name)
    return result if all(x is None for x in out) else plain(result)


def computed_plainly(function: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Call a function on the plain numbers of its arguments, and return its arrays as constants."""
    result = function(*_plain_values(arguments), **mapped(plain, options))
    return mapped(lambda x: constant(x) if is_array(x) else x, result)


def _plain_values(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the plain numbers of all arguments. If one is on a device, those on the host are copied there."""
    values, nested = flattened(mapped(plain, arguments))
    xp = next((module for module in map(namespace, values) if module is not np), np)
    return nested(xp.asarray(x) if xp is not np and isinstance(x, np.ndarray) else x for x in values)


def _may_have_gradient(result: Any) -> bool:
    return isinstance(result, float | complex) or (is_array(result) and result.dtype.kind in "fcOV")


def _refuse_writing(name: str) -> NoReturn:
    raise refusal(f"{name} writes into an array, which would lose the gradient: expected a result; {ASSIGN_INSTEAD}")
