"""What a user's code reads beside its arrays, which a record would keep as it was: settings, and random numbers."""

import dis
import gc
import inspect
import operator
import os
import pickle
import random
import sys
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import date, datetime
from functools import lru_cache, partial
from io import IOBase
from itertools import compress, count
from pathlib import Path
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.replay import CAPTURE
from mpitrain.replay.proxy import Proxy
from mpitrain.tape.refusals import is_users, refusal
from mpitrain.tape.traced import Traced, flattened

MOST_ITEMS, SMALL_BYTES = 256, 4 << 10
"""The contents of larger lists, dicts and arrays are watched only if a line of the pass names them."""

DEPTH = 5
"""How many references the watch follows from a layer, a loss or a name."""

BOUND = ("values", "gradients", "running")
PASSES = ("forward", "backward", "prepare_backward", "backward_input", "backward_weights")
PROGRESS = ("done", "step", "epoch")  # of a trainer and of its run
GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
DRAWS = "this draws from a generator that a replay cannot follow, expected self.random in a module; or omit graphs"

CLOCKS = (date, datetime, *filter(inspect.isbuiltin, vars(time).values()))
FILES = (open, Path, np.load, np.loadtxt, np.genfromtxt, np.fromfile, os.path, os.path.exists, os.stat, os.listdir)
OUTSIDE = frozenset(map(id, (*CLOCKS, *FILES, os.environ, os.getenv)))
"""The usual ways to read what may change without any change in the program's objects."""

Reader = Callable[[], Any]


class Settings:
    """What some `roots`, layers and functions with their names, can reach now. It is cheap to compare in every step.

    Attributes:
        reached: All objects that it has found, by their ids.
    """

    def __init__(self, roots: list[tuple[str, Any]]):
        self._names: list[str] = []
        self._readers: list[Reader] = []
        self._values: list[Any] = []
        self._are_named = False
        self.reached: dict[int, Any] = {id(root): root for _, root in roots}  # so that each keeps its name
        for name, root in roots:
            del self.reached[id(root)]
            self._enter(name, root, DEPTH)

    def add(self, named: Iterable[tuple[str, Reader, int]]) -> None:
        """Also watch what the lines of a pass have `named`: see `watching_lines`."""
        self._are_named = True
        layers = {key: one for key, one in self.reached.items() if isinstance(one, Layer | type | FunctionType)}
        earlier, self.reached = self.reached, layers
        for name, read, depth in named:
            self._watch(name, read, 0 if inspect.isroutine(_read(read)) else depth)  # code has lines of its own
        self.reached |= earlier

    def changed(self) -> str:
        """Return the name of a setting that has another value now; "" if there is none."""
        try:
            found = list(map(operator.call, self._readers))
        except (LookupError, AttributeError, ValueError):
            found = list(map(_read, self._readers))
        for at in compress(count(), map(operator.is_not, found, self._values)):
            new, old = found[at], self._values[at]
            if not (type(new) is type(old) and isinstance(new, int | float | str | bytes | np.generic) and new == old):
                return self._names[at]
        return ""

    def _watch(self, name: str, read: Reader, depth: int = 0) -> None:
        self._names.append(name)
        self._readers.append(read)
        self._values.append(value := _read(read))
        if depth:
            self._enter(name, value, depth - 1)

    def _enter(self, name: str, thing: Any, depth: int) -> None:
        """Watch what a `thing` holds."""
        if id(thing) in self.reached or isinstance(thing, Proxy):
            return
        self.reached[id(thing)] = thing
        if isinstance(thing, np.ndarray):
            self.reached[id(thing.base)] = thing.base
            if thing.nbytes <= SMALL_BYTES:
                self._watch(name, thing.tobytes)
            elif self._are_named and thing.flags.writeable:
                self._watch(name, lambda: zlib.crc32(thing.tobytes("A")))
        elif isinstance(thing, GENERATORS) and not isinstance(thing, random.SystemRandom):
            self._watch(name, partial(pickle.dumps, thing))
        elif isinstance(thing, set):
            self._watch(name, partial(operator.eq, thing, set(thing)))
        elif isinstance(thing, list | tuple | dict | deque):
            self._enter_items(name, thing, depth)
        elif isinstance(thing, partial):
            self._enter(name, (thing.func, *thing.args, thing.keywords), depth + 1)
        elif isinstance(thing, MethodType):
            self._enter(name, (thing.__func__, thing.__self__), depth + 1)
        elif isinstance(thing, property | staticmethod | classmethod):
            self._enter(name, thing.fget if isinstance(thing, property) else thing.__func__, depth)
        elif isinstance(thing, FunctionType):
            self._enter_code(inspect.unwrap(thing), depth)
        elif isinstance(thing, Layer) or _has_settings(thing):
            self._enter_attributes(name, thing, depth)
        elif isinstance(thing, type) and issubclass(thing, Layer):  # a program may patch one of ours
            for method in PASSES:
                self._watch(f"{name}.{method}", partial(vars(thing).get, method))
        elif self._are_named and is_built_in(thing):
            for key in PROGRESS:
                self._watch(f"{name}.{key}", _attribute(thing, key))

    def _enter_attributes(self, name: str, thing: Any, depth: int) -> None:
        own, is_layer = vars(thing), isinstance(thing, Layer)
        for key in [key for key in own if key == "__call__" or not key.startswith(("__", "_Module__outline"))]:
            is_internal = key[:1] == "_" and (is_built_in(thing) or key.startswith(("_Module__", "_conditions")))
            is_bound = is_layer and key in BOUND  # the record reads their numbers anew
            if not is_bound or (key == "values" and own[key]):
                self._watch(f"{name}.{key}", partial(own.get, key), 0 if is_internal or is_bound else depth)
        if is_layer and isinstance(own.get("values"), dict):
            self._enter_items(f"{name}.values", own["values"], 0)
        self._watch(f"the set of attributes of {name}", own.__len__)
        for kind in type(thing).__mro__:
            self._enter(kind.__name__, kind, depth)

    def _enter_items(self, name: str, items: Any, depth: int) -> None:
        self._watch(name, items.__len__)
        if len(items) <= MOST_ITEMS or self._are_named:
            take = items.get if isinstance(items, dict) else items.__getitem__
            for key in list(items) if isinstance(items, dict) else range(len(items)):
                self._watch(f"{name}[{key!r}]", partial(take, key), depth)

    def _enter_code(self, function: Any, depth: int) -> None:
        if not (isinstance(function, FunctionType) and _has_settings(function)):
            return
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._watch(name, partial(getattr, cell, "cell_contents"), depth)
        for name in _globals_of(function.__code__):
            self._watch(name, partial(function.__globals__.get, name), depth)
        for defaults in filter(None, (function.__defaults__, function.__kwdefaults__)):
            self._enter(f"the defaults of {function.__name__}", defaults, depth)


def _read(read: Reader) -> Any:
    try:
        return read()
    except (LookupError, AttributeError, ValueError):  # an item, an attribute or a variable that is not there
        return ...


def _has_settings(thing: Any) -> bool:
    """Return whether an object, a class or a function belongs to the program, or is a namespace that it has filled."""
    if type(thing).__name__ in ("SimpleNamespace", "Namespace"):
        return True
    package = str(inspect.getattr_static(thing, "__module__", "builtins"))
    package = (str(thing.__module__) if isinstance(thing, FunctionType | type) else package).partition(".")[0]
    is_library = package in sys.stdlib_module_names or package in ("mpitrain", "numpy", "scipy", "torch")
    return not is_library and not isinstance(thing, ModuleType) and hasattr(thing, "__dict__")


def _globals_of(code: CodeType) -> list[str]:
    own = [one.argval for one in dis.get_instructions(code) if one.opname in ("LOAD_GLOBAL", "STORE_GLOBAL")]
    inner = (name for one in code.co_consts if isinstance(one, CodeType) for name in _globals_of(one))
    return sorted({*own, *inner})


@contextmanager
def watching_lines(named: dict[Any, tuple[str, Reader, int]], is_world: Callable[[Any], bool]) -> Iterator[None]:
    """Look at the dotted names on each line of the user's that runs. Add to `named` those that a record would keep.

    Raises:
        UsageError: A line uses a file, a clock, a lasting or unseeded generator, or a method of a world. The
            generators' states could not show that, since a thread that reads data may draw, too.
    """

    def on_call(frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_code is random.SystemRandom.getrandbits.__code__:  # from which NumPy takes a missing seed
            raise refusal(f"graphs: {DRAWS}")
        return on_line if is_users(frame) else None

    def on_line(frame: FrameType, event: str, argument: Any) -> Any:
        for names in _names_by_line(frame.f_code).get(frame.f_lineno, ()) if event == "line" else ():
            _follow(frame, names, named, is_world)
        return on_line

    earlier, collects = sys.gettrace(), gc.isenabled()
    gc.disable()  # its callbacks and finalisers would count as lines of the pass
    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(earlier)
        if collects:
            gc.enable()


def _follow(frame: FrameType, names: list[str], named: dict[Any, Any], is_world: Callable[[Any], bool]) -> None:
    """Do the work of `watching_lines` for one dotted name in a `frame`."""
    owner = None
    for at, name in enumerate(names):
        read = _attribute(owner, name) if at else partial(frame.f_globals.get, name)
        is_local = not at and name in frame.f_locals
        found = frame.f_locals[name] if is_local else _read(read)
        if is_world(owner) and callable(found):
            raise refusal(f"graphs: this calls {name} of a world, expected no exchange in a pass; omit graphs")
        is_outer = is_local and name in frame.f_code.co_freevars
        if _draws(found) and (not is_local or is_outer):  # else it may be seeded here
            raise refusal(f"graphs: {DRAWS}")
        if isinstance(found, Iterator) and not isinstance(found, IOBase) and (not is_local or is_outer):
            raise refusal(f"graphs: {name} is an iterator, which no replay advances: expected a sequence")
        is_open = name == "open" and found is None and not (at or is_local)
        if (is_open or id(found) in OUTSIDE or isinstance(found, Path)) and CAPTURE.get() is not None:
            raise refusal(
                f"graphs: {name} stands for a file, a clock or the environment, which no replay reads again: expected "
                "an input or a frozen nn.Weight, which a callback may set; or omit graphs"
            )
        if isinstance(found, Proxy | Traced) or (isinstance(owner, Layer) and name in BOUND[:2]):
            break
        is_last = at == len(names) - 1 or isinstance(found, np.ndarray | list | tuple | dict | set | deque)
        if not is_local and CAPTURE.get() is not None:
            key = id(owner if at else frame.f_globals), name, is_last
            named[key] = ".".join(names[: at + 1]), read, DEPTH * is_last
        elif is_outer and is_last and not any(isinstance(x, Proxy | Traced) for x in flattened(found)[0]):
            named[id(found)] = name, partial(operator.getitem, (found,), 0), DEPTH
        if is_last:
            break
        owner = found


def _attribute(owner: Any, name: str) -> Reader:
    """Return a function that reads an attribute without running code of the user's. That has lines of its own."""
    declared = inspect.getattr_static(type(owner), name, None)
    is_ours = isinstance(declared, property) and name in PROGRESS and is_built_in(owner)
    if is_ours or inspect.ismemberdescriptor(declared):
        return partial(getattr, owner, name)
    own = getattr(owner, "__dict__", {})
    return partial(own.get, name, inspect.getattr_static(owner, name, None))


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
