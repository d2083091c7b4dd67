"""The values that layers and functions hold, and a record would keep. They are compared before each step.

That covers attributes, the variables that functions name, and the small containers, arrays and objects in these. What
code reads from anywhere else is left to the contract of `graphs=True`, and to the comparison with a plain pass.
"""

import inspect
import operator
import pickle
import random
from argparse import Namespace
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import compress, count
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from mpitrain.base.process.assignments import globals_of
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.nn.layer import BOUND_ARRAYS, Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.replay.proxy import Proxy

MOST_ITEMS, MOST_BYTES = 256, 64 << 10
"""The contents of larger lists, dicts and arrays are not watched."""

DEPTH = 5
"""How many references the watch follows from a layer or a loss."""

PASSES = ("__call__", "forward", "backward", "prepare_backward", "backward_input", "backward_weights")
GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)

Reader = Callable[[], Any]


class Settings:
    """What some `roots`, layers and functions with their names, hold now. It is cheap to compare in every step.

    Attributes:
        reached: All objects that it has found, by their ids.
    """

    def __init__(self, roots: list[tuple[str, Any]]):
        self._names: list[str] = []
        self._readers: list[Reader] = []
        self._values: list[Any] = []
        self._lengths: set[int] = set()  # which of those are lengths of lists
        self._packages = {package_of(root) for _, root in roots if not is_ours(root)} - {"numpy", "scipy", "torch"}
        self.reached: dict[int, Any] = {id(root): root for _, root in roots}  # so that each keeps its name
        for name, root in roots:
            self.reached.pop(id(root), None)
            self._enter(name, root, DEPTH)

    def allow_appending(self) -> None:
        """Let lists grow from now on, as a program's log of losses does."""
        for at in self._lengths:
            self._readers[at] = partial(int, self._values[at])

    def changed(self) -> str:
        """Return the name of a setting that has another value now; "" if there is none."""
        try:
            found = list(map(operator.call, self._readers))
        except (LookupError, AttributeError, ValueError):
            found = list(map(_read_or_ellipsis, self._readers))
        for at in compress(count(), map(operator.is_not, found, self._values)):
            new, old = found[at], self._values[at]
            if not (type(new) is type(old) and isinstance(new, int | float | str | bytes | np.generic) and new == old):
                return self._names[at]
        return ""

    def _watch(self, name: str, read: Reader, depth: int = 0) -> None:
        """Compare what a reader reads from now on, and what that holds up to some `depth`."""
        self._names.append(name)
        self._readers.append(read)
        self._values.append(value := _read_or_ellipsis(read))
        if depth:
            self._enter(name, value, depth - 1)

    def _enter(self, name: str, thing: Any, depth: int) -> None:
        """Watch what a `thing` holds."""
        if id(thing) in self.reached or isinstance(thing, Proxy):
            return
        self.reached[id(thing)] = thing
        if isinstance(thing, np.ndarray):
            self.reached[id(thing.base)] = thing.base
            if thing.nbytes <= MOST_BYTES:
                self._watch(name, thing.tobytes)
        elif isinstance(thing, GENERATORS) and not isinstance(thing, random.SystemRandom):
            self._watch(name, partial(pickle.dumps, thing))
        elif isinstance(thing, set):
            self._watch(name, partial(operator.eq, thing, set(thing)))
        elif isinstance(thing, list | tuple | dict | deque):
            if isinstance(thing, list):
                self._lengths.add(len(self._readers))
            self._watch(name, thing.__len__)
            if len(thing) <= MOST_ITEMS:
                for label, read in _items(name, thing):
                    self._watch(label, read, depth)
        elif isinstance(thing, partial):
            self._enter(name, (thing.func, *thing.args, thing.keywords), depth + 1)
        elif isinstance(thing, MethodType):
            self._enter(name, (thing.__func__, thing.__self__), depth + 1)
        elif isinstance(thing, FunctionType):
            self._enter_function(inspect.unwrap(thing), depth)
        elif isinstance(thing, Layer) or (self._is_programs(thing) and hasattr(thing, "__dict__")):
            self._enter_attributes(name, thing, depth)
        elif isinstance(thing, type) and issubclass(thing, Layer):  # a program may patch one of ours
            for method in PASSES:
                self._watch(f"{name}.{method}", partial(vars(thing).get, method))

    def _is_programs(self, thing: Any) -> bool:
        """Return whether an object, a class or a function belongs to the program, or is a namespace for it to fill."""
        if isinstance(thing, SimpleNamespace | Namespace | ModuleType):
            return not isinstance(thing, ModuleType)
        code = thing if isinstance(thing, FunctionType | type) else type(thing)
        owner = owner_of(code)
        return owner is Owner.USER or (owner is Owner.LIBRARY and package_of(code) in self._packages)

    def _enter_attributes(self, name: str, thing: Any, depth: int) -> None:
        own, is_layer = vars(thing), isinstance(thing, Layer)
        for key in [key for key in own if key == "__call__" or not key.startswith(("__", "_Module__outline"))]:
            is_private = key.startswith(("_Module__", "_conditions"))
            is_private |= is_built_in(thing) and key.startswith(("_", "initialise"))
            is_bound = is_layer and key in BOUND_ARRAYS  # the record reads their numbers anew
            if not is_bound or (key == "values" and own[key]):
                self._watch(f"{name}.{key}", partial(own.get, key), 0 if is_private or is_bound else depth)
        if is_layer and isinstance(own.get("values"), dict):
            for label, read in _items(f"{name}.values", own["values"]):
                self._watch(label, read)
        self._watch(f"the set of attributes of {name}", own.__len__)
        for kind in type(thing).__mro__:
            self._enter(kind.__name__, kind, depth)

    def _enter_function(self, function: Any, depth: int) -> None:
        if not (isinstance(function, FunctionType) and self._is_programs(function)):
            return
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._watch(name, partial(getattr, cell, "cell_contents"), depth)
        for name in globals_of(function):
            self._watch(name, partial(function.__globals__.get, name), depth)
        for defaults in filter(None, (function.__defaults__, function.__kwdefaults__)):
            self._enter(f"the defaults of {function.__name__}", defaults, depth)


def _read_or_ellipsis(read: Reader) -> Any:
    """Return what a reader reads; `...` for an item, an attribute or a variable that is not there."""
    try:
        return read()
    except (LookupError, AttributeError, ValueError):
        return ...


def _items(name: str, items: Any) -> list[tuple[str, Reader]]:
    """Return a name and a reader for each item of a container."""
    if isinstance(items, dict):
        return [(f"{name}[{key!r}]", partial(dict.get, items, key)) for key in dict.keys(items)]
    return [(f"{name}[{at}]", partial(items.__getitem__, at)) for at in range(len(items))]
