"""What a user's code reads beside its arrays, which a record would keep as it was: settings, and random numbers."""

import dis
import inspect
import operator
import random
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

from mpitrain.nn.layer import Layer
from mpitrain.tape.refusals import is_users, refusal

MOST_ITEMS = 256
"""Of a longer list or dict only the length is watched, and of a larger array only that it is the same object."""

DEPTH = 5
"""How many references the watch follows from a layer or a loss."""

BOUND = ("values", "gradients", "running", "_Module__outline")
GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
DRAWS = "this draws from a generator that a replay cannot follow, expected self.random in a module; or omit graphs"


def is_ours(thing: Any) -> bool:
    """Return whether a function, a class or an object's class is a part of mpitrain."""
    return str(getattr(thing, "__module__", "")).partition(".")[0] == "mpitrain"


class Settings:
    """The present attributes of some layers, and the variables that their code or a function names.

    They are cheap enough to compare in every step. What lies deeper is left to the comparison with a plain pass.
    """

    def __init__(self, roots: list[tuple[str, Any]]):
        self._names: list[str] = []
        self._readers: list[Callable[[], Any]] = []
        self._seen: dict[int, Any] = {}
        for name, root in roots:
            self._enter(name, root, DEPTH)
        self._values = list(map(operator.call, self._readers))

    def changed(self) -> str:
        """Return the name of a setting that has another value now; "" if there is none."""
        if _are_equal(map(operator.call, self._readers), self._values):
            return ""
        rows = zip(self._names, self._readers, self._values, strict=True)
        return next((name for name, read, value in rows if not _are_equal(map(operator.call, [read]), [value])), "")

    def _watch(self, name: str, read: Callable[[], Any], depth: int = 0) -> None:
        try:
            value = read()
        except ValueError:  # a variable that has no value yet
            return
        self._names.append(name)
        self._readers.append(read)
        if depth and not isinstance(value, Layer):  # which is a root
            self._enter(name, value, depth - 1)

    def _enter(self, name: str, thing: Any, depth: int) -> None:
        """Watch what a `thing` holds."""
        if id(thing) in self._seen:
            return
        self._seen[id(thing)] = thing
        if isinstance(thing, np.ndarray):
            if thing.size <= MOST_ITEMS and thing.flags.owndata:  # a view may be one of the weights
                self._watch(name, thing.tobytes)
        elif isinstance(thing, np.random.Generator):
            self._watch(name, lambda: repr(thing.bit_generator.state))
        elif isinstance(thing, list | tuple | dict | deque):
            self._enter_items(name, thing, depth)
        elif isinstance(thing, partial):
            self._enter(name, (thing.func, *thing.args, thing.keywords), depth + 1)
        elif isinstance(thing, MethodType):
            self._enter(name, (thing.__func__, thing.__self__), depth + 1)
        elif isinstance(thing, FunctionType):
            self._enter_code(inspect.unwrap(thing), depth)
        elif isinstance(thing, Layer) or _has_settings(thing):
            for key in [key for key in vars(thing) if key not in BOUND and (key[:2] != "__" or key == "__call__")]:
                is_internal = key[0] == "_" and (is_ours(thing) or key.startswith(("_Module__", "_conditions")))
                self._watch(f"{name}.{key}", partial(vars(thing).get, key), 0 if is_internal else depth)
            self._watch(f"the attributes of {name}", vars(thing).__len__)
            for kind in type(thing).__mro__:
                self._enter(kind.__name__, kind, depth)

    def _enter_items(self, name: str, items: Any, depth: int) -> None:
        self._watch(name, items.__len__)
        if len(items) <= MOST_ITEMS:
            for key in list(items) if isinstance(items, dict) else range(len(items)):
                take = items.get if isinstance(items, dict) else items.__getitem__
                self._watch(f"{name}[{key!r}]", partial(take, key), depth)

    def _enter_code(self, function: Any, depth: int) -> None:
        if not (isinstance(function, FunctionType) and _has_settings(function)):
            return
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._watch(name, partial(getattr, cell, "cell_contents"), depth)
        for name in _globals_of(function.__code__):
            self._watch(name, partial(function.__globals__.get, name), depth)


def _has_settings(thing: Any) -> bool:
    """Return whether an object, a class or a function belongs to the program, or is a namespace that it has filled."""
    if type(thing).__name__ in ("SimpleNamespace", "Namespace"):
        return True
    package = str(getattr(thing, "__module__", "builtins")).partition(".")[0]
    is_library = package in sys.stdlib_module_names or package in ("mpitrain", "numpy", "scipy", "torch")
    return not is_library and not isinstance(thing, ModuleType) and hasattr(thing, "__dict__")


def _globals_of(code: CodeType) -> list[str]:
    own = [one.argval for one in dis.get_instructions(code) if one.opname in ("LOAD_GLOBAL", "STORE_GLOBAL")]
    inner = (name for one in code.co_consts if isinstance(one, CodeType) for name in _globals_of(one))
    return sorted({*own, *inner})


def _are_equal(found: Iterator[Any], expected: list[Any]) -> bool:
    try:
        return list(found) == expected  # which takes an object for equal to itself, also an array or NaN
    except (ValueError, LookupError, TypeError, RuntimeError):  # two arrays, or an item that is gone
        return False


@contextmanager
def refusing(is_world: Callable[[Any], bool]) -> Iterator[None]:
    """Raise `UsageError` at a line of the user's that uses a lasting or unseeded generator, or a method of a world.

    It goes by the names on the line. The generators' states would also show the draws of a thread that reads data.
    """

    def on_call(frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_code is random.SystemRandom.getrandbits.__code__:  # from which NumPy takes a missing seed
            raise refusal(f"graphs: {DRAWS}")
        return on_line if is_users(frame) else None

    def on_line(frame: FrameType, event: str, argument: Any) -> Any:
        for first, *attributes in _names_by_line(frame.f_code).get(frame.f_lineno, ()) if event == "line" else ():
            found = [frame.f_locals.get(first, frame.f_globals.get(first))]
            for name in attributes:
                found.append(inspect.getattr_static(found[-1], name, None))
                if is_world(found[-2]) and callable(found[-1]):
                    raise refusal(f"graphs: this calls {name} of a world, expected no exchange in a pass; omit graphs")
            is_local = first in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars)  # it may be seeded here
            if any(map(_draws, found[is_local:])):
                raise refusal(f"graphs: {DRAWS}")
        return on_line

    earlier = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(earlier)


def _draws(thing: Any) -> bool:
    """Return whether this is a generator, a method of one, or a function of PyTorch that draws."""
    if not inspect.isroutine(thing):
        return isinstance(thing, GENERATORS)
    if getattr(thing, "__module__", "") == "torch":
        return thing.__name__.startswith(("rand", "normal", "bernoulli", "multinomial", "poisson"))
    return isinstance(getattr(thing, "__self__", None), GENERATORS)


@lru_cache(256)
def _names_by_line(code: CodeType) -> dict[int | None, list[list[str]]]:
    """Return the dotted names that each line reads, such as ["self", "rng", "normal"]."""
    found, name = defaultdict(list), list[str]()
    for one in dis.get_instructions(code):
        if one.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            name.append(one.argval)
        elif "LOAD_FAST" in one.opname or one.opname in ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_NAME"):
            name = [one.argval[-1] if isinstance(one.argval, tuple) else one.argval]
            found[one.positions.lineno if one.positions else None].append(name)
        elif one.opname != "EXTENDED_ARG":
            name = []
    return found
