"""What a pass reads beside its arrays, which a record would keep as it was. It is compared before each step.

    Settings    what some layers and functions hold, as far as that is cheap to compare
    Used        what the user's lines have named: each link of a dotted name, and all that is in its end

`Used` looks into arrays, Python's containers and the program's own objects. Of anything else that could change, it only
says that it is `opaque`. Then no step is replayed.
"""

import builtins
import inspect
import operator
import pickle
import random
import weakref
import zlib
from argparse import Namespace
from collections import deque
from collections.abc import Iterable
from enum import Enum
from functools import partial
from itertools import compress, count
from mmap import mmap
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from mpitrain.base.process.bytecode import Key, all_names_in, assigned_by, function_of
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.nn.captured import is_transparent
from mpitrain.nn.layer import Layer, is_plain
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.replay.lines import GENERATORS, PROGRESS, WEIGHTS, Reader, Uses, attribute_reader, read_or_ellipsis
from mpitrain.nn.replay.proxy import Proxy

MOST_ITEMS, SMALL_BYTES = 256, 4 << 10
"""The contents of larger lists, dicts and arrays are watched only if a line of the pass names them."""

DEPTH, DEPTH_OF_USES = 5, 40
"""How many references the watch follows from a layer or a loss, and from a name."""

BOUND = (*WEIGHTS, "running")
PASSES = ("forward", "backward", "prepare_backward", "backward_input", "backward_weights")

BY_NAME = (getattr, hasattr, vars, operator.attrgetter, inspect.getattr_static)
"""How Python reads an attribute whose name is a value. `__dict__` is one more way."""

OF_ANY_VARIABLE = ("eval", "exec", "globals", "locals", "__import__", "import_module")
"""Python's functions that may read what no line names."""

CONTAINERS = (list, tuple, dict, deque)


class Settings:
    """What some `roots`, layers and functions with their names, can reach now. It is cheap to compare in every step.

    With `only_ours`, it does not look into what the user's modules and layers hold: their lines say what they use.

    Attributes:
        reached: All objects that it has found, by their ids.
    """

    def __init__(self, roots: list[tuple[str, Any]], only_ours: bool = False):
        self._names: list[str] = []
        self._readers: list[Reader] = []
        self._values: list[Any] = []
        self._only_ours = only_ours
        self._packages = {package_of(root) for _, root in roots if not is_ours(root)} - {"numpy", "scipy", "torch"}
        self.reached: dict[int, Any] = {id(root): root for _, root in roots}  # so that each keeps its name
        for name, root in roots:
            self.reached.pop(id(root), None)
            self._enter(name, root, DEPTH)

    def changed(self) -> str:
        """Return the name of a setting that has another value now; "" if there is none."""
        try:
            found = list(map(operator.call, self._readers))
        except (LookupError, AttributeError, ValueError):
            found = list(map(read_or_ellipsis, self._readers))
        for at in compress(count(), map(operator.is_not, found, self._values)):
            new, old = found[at], self._values[at]
            if not (type(new) is type(old) and isinstance(new, int | float | str | bytes | np.generic) and new == old):
                return self._names[at]
        return ""

    def _watch(self, name: str, read: Reader, depth: int = 0) -> Any:
        """Compare what a reader reads from now on, and return it."""
        self._names.append(name)
        self._readers.append(read)
        self._values.append(value := read_or_ellipsis(read))
        if depth:
            self._enter(name, value, depth - 1)
        return value

    def _enter(self, name: str, thing: Any, depth: int) -> None:
        """Watch what a `thing` holds."""
        if id(thing) in self.reached or isinstance(thing, Proxy):
            return
        self.reached[id(thing)] = thing
        if isinstance(thing, np.ndarray):
            self.reached[id(thing.base)] = thing.base
            if thing.nbytes <= SMALL_BYTES:
                self._watch(name, thing.tobytes)
        elif isinstance(thing, GENERATORS) and not isinstance(thing, random.SystemRandom):
            self._watch(name, partial(pickle.dumps, thing))
        elif isinstance(thing, set):
            self._watch(name, partial(operator.eq, thing, set(thing)))
        elif isinstance(thing, CONTAINERS):
            self._watch(name, thing.__len__)
            if len(thing) <= MOST_ITEMS:
                for label, read in _items(name, thing):
                    self._watch(label, read, depth)
        elif isinstance(thing, partial):
            self._enter(name, (thing.func, *thing.args, thing.keywords), depth + 1)
        elif isinstance(thing, MethodType):
            self._enter(name, (thing.__func__, thing.__self__), depth + 1)
        elif isinstance(thing, property | staticmethod | classmethod):
            self._enter(name, function_of(thing), depth)
        elif isinstance(thing, FunctionType):
            self._enter_code(inspect.unwrap(thing), depth)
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
        has_lines = self._only_ours and not is_built_in(thing)
        if has_lines and is_layer and not thing._runs_on_tape:
            has_lines = not is_transparent(thing)
        for key in [key for key in own if key == "__call__" or not key.startswith(("__", "_Module__outline"))]:
            is_internal = key[:1] == "_" and (is_built_in(thing) or key.startswith(("_Module__", "_conditions")))
            is_bound = is_layer and key in BOUND  # the record reads their numbers anew
            if not is_bound or (key == "values" and own[key]):
                is_left_out = is_internal or is_bound or has_lines
                self._watch(f"{name}.{key}", partial(own.get, key), 0 if is_left_out else depth)
        if is_layer and isinstance(own.get("values"), dict):
            for label, read in _items(f"{name}.values", own["values"]):
                self._watch(label, read)
        self._watch(f"the set of attributes of {name}", own.__len__)
        for kind in type(thing).__mro__:
            self._enter(kind.__name__, kind, depth)

    def _enter_code(self, function: Any, depth: int) -> None:
        if self._only_ours or not (isinstance(function, FunctionType) and self._is_programs(function)):
            return
        for name, read in _cells(function):
            self._watch(name, read, depth)
        for name in sorted({one.parts[0] for one in all_names_in(function.__code__) if one.scope == "global"}):
            self._watch(name, partial(function.__globals__.get, name), depth)
        for name in assigned_by(function.__code__) & function.__globals__.keys():
            self._watch(name, partial(function.__globals__.get, name))
        for defaults in filter(None, (function.__defaults__, function.__kwdefaults__)):
            self._enter(f"the defaults of {function.__name__}", defaults, depth)


class Used(Settings):
    """The settings of our layers among some `roots`, and all that the `uses` lead to. It removes those that repeat.

    Attributes:
        opaque: The words for something that is used, and whose changes would not be seen; "" if there is none.
    """

    def __init__(self, roots: list[tuple[str, Any]], uses: Uses):
        super().__init__([(name, root) for name, root in roots if isinstance(root, Layer)], only_ours=True)
        self._packages |= {package_of(root) for _, root in roots} - {"numpy", "scipy", "torch"}
        self.opaque = ""
        self._lasting: dict[int, tuple[str, Any]] = {}  # what a local variable may hold, and is older than the pass
        self._with_lines: dict[int, tuple[str, Any]] = {}  # objects of which only the named attributes are watched
        self._whole, self._links = set[int](), set[Any]()
        self._loose: set[Any] = set()  # attributes of results, as in `blocks[i].scale`; None for any
        if uses:
            for name, root in roots:
                self._take(name, root)
        waiting, known = dict(uses), -1
        while known < (known := len(self._lasting) + len(self._loose) + len(self._links)):
            waiting = {key: use for key, use in waiting.items() if not self._follow_use(use, key[1])}
            for name, thing in list(self._with_lines.values()):
                own = getattr(thing, "__dict__", {}).keys() | getattr(type(thing), "__slots__", ())
                for key in sorted(own if None in self._loose else self._loose):
                    if inspect.getattr_static(thing, key, ...) is not ... and not _is_internal(thing, key):
                        self._follow(name, thing, (key,))
                        for kind in [one for one in type(thing).__mro__ if key in vars(one)][1:]:  # for `super()`
                            self._follow(kind.__name__, kind, (key,))

        for key in waiting:  # their values were of the pass, so only their names need to stay
            uses[key[0], id(None)] = uses.pop(key)

    def _follow_use(self, use: Any, key: int) -> bool:
        """Watch what a use leads to. Return False if it begins with a local variable that is not known to last."""
        name, home = use
        first, rest = name.parts[0], name.parts[1:]
        if name.scope == "global":
            thing = self._link(first, home, partial(home.get, first, ...))
            if name.parts[-1] in OF_ANY_VARIABLE and (thing is ... or owner_of(thing) is Owner.PYTHON):
                self.opaque = self.opaque or f"{name.parts[-1]}()"
            if thing is ...:
                thing = self._link(first, builtins, partial(vars(builtins).get, first))
            self._follow(first, thing, rest, bool(name.callee))
        elif home is not None:
            self._follow(first, home, rest, bool(name.callee))
        elif name.scope == "import":
            self.opaque = self.opaque or f"the import of {first or 'a module'} within a function"
        elif name.scope == "local" and key in self._lasting:
            if not rest and "format" in name.callee:  # which reads the attributes that a text names
                self._loose.add(None)
            if rest or not isinstance(self._lasting[key][1], Layer):
                self._follow(*self._lasting[key], rest, bool(name.callee))
        else:
            self._loose.update(
                None if part == "__dict__" else part
                for part in name.parts[name.scope == "local" :]
                if isinstance(part, str)
            )
            return name.scope != "local"
        return True

    def _link(self, name: str, owner: Any, read: Reader) -> Any:
        """Watch one link of a dotted name, and return what it leads to."""
        if (key := (id(owner), name)) in self._links:
            return read_or_ellipsis(read)
        self._links.add(key)
        thing = self._watch(name, read)
        self._lasting.setdefault(id(thing), (name, thing))
        return thing

    def _follow(self, name: str, thing: Any, parts: tuple[Any, ...], is_argument: bool = False) -> None:
        """Watch the links from a `thing` along the `parts` of a name, and take what they end with.

        If that `is_argument` of a call, all of it may be read, also if it has lines of its own.
        """
        for at, part in enumerate(parts):
            if type(thing) is dict and part == "get" and parts[at + 1 :]:
                continue
            if isinstance(part, Key):
                if type(thing) not in (dict, list, tuple):
                    break
                name = f"{name}[{part.value!r}]"
                thing = self._link(name, thing, partial(thing.__getitem__, part.value))
                continue
            if isinstance(thing, Layer) and part in WEIGHTS:
                return
            if isinstance(thing, (np.ndarray, *CONTAINERS)) or part == "__dict__":
                break
            read = attribute_reader(thing, part)
            found = read_or_ellipsis(read)
            if isinstance(thing, ModuleType) and (package_of(thing) == "numpy" or is_ours(thing)):
                self._link(f"{name}.{part}", thing, read)
                return
            is_own = part in getattr(thing, "__dict__", ()) and not isinstance(thing, type)
            is_code = not is_own and (callable(found) or hasattr(type(found), "__get__"))
            if is_ours(type(thing)) and not isinstance(thing, Layer) and isinstance(found, property):
                self.opaque = self.opaque or f"{name}.{part}"
            if found is ... and self._is_programs(thing) and not hasattr(type(thing), "__getattr__"):
                self._link(f"{name}.{part}", thing, read)
                return
            if found is ... or (is_code and not self._is_programs(function_of(found))):
                if found is not ... and isinstance(thing, Layer):  # such as a `partialmethod`, with its arguments
                    self._take(f"{name}.{part}", found)
                break  # code without lines of ours may read all of the object
            if not isinstance(thing, ModuleType):
                self._keep_lines_of(name, thing)
            name = f"{name}.{part}"
            thing = function_of(self._link(name, thing, read))
        else:
            at = len(parts)
        self._loose.update(None if part == "__dict__" else part for part in parts[at:] if isinstance(part, str))
        self._take(name, thing)
        if is_argument and id(thing) in self._with_lines and not isinstance(thing, Layer | type):
            for label, read in _attributes(name, thing):
                self._take(label, self._link(label, thing, read))

    def _keep_lines_of(self, name: str, thing: Any) -> None:
        """Watch of an object what the lines of its methods name, and the variables of the functions around these."""
        if id(thing) in self._with_lines:
            return
        self._lasting.setdefault(id(thing), (name, thing))
        if self._is_programs(thing):
            self._with_lines[id(thing)] = name, thing
            for kind in filter(self._is_programs, (thing if isinstance(thing, type) else type(thing)).__mro__):
                for key, value in vars(kind).items():
                    is_used = key != "__init__" or isinstance(thing, type)
                    if isinstance(function := function_of(value), FunctionType) and is_used:
                        self._link(f"{kind.__name__}.{key}", kind, partial(vars(kind).get, key))
                        self._take(f"{kind.__name__}.{key}", function)

    def _take(self, name: str, thing: Any, depth: int = DEPTH_OF_USES) -> None:
        """Watch all that a `thing` holds, since the pass may do anything with it."""
        if id(thing) in self._whole or isinstance(thing, Proxy):
            return
        self._whole.add(id(thing))
        self._lasting.setdefault(id(thing), (name, thing))
        self.reached[id(thing)] = thing
        if any(thing is one for one in BY_NAME):
            self._loose.add(None)
        inside = self._inside(name, thing) if depth else None
        if inside is None:
            self.opaque = self.opaque or f"{name} of type {type(thing).__name__}"
        for label, read in inside or ():
            self._take(label, self._watch(label, read), depth - 1)

    def _inside(self, name: str, thing: Any) -> Iterable[tuple[str, Reader]] | None:
        """Return a name and a reader for each part of a `thing`; None if it has parts that cannot be read."""
        if isinstance(thing, np.ndarray):
            self.reached[id(thing.base)] = thing.base
            if thing.nbytes <= SMALL_BYTES:
                self._watch(name, thing.tobytes)
            elif not _is_constant(thing):
                self._watch(name, lambda: zlib.crc32(thing.tobytes("A")))
            arrays = [key for key, one in getattr(thing, "__dict__", {}).items() if isinstance(one, np.ndarray)]
            return None if thing.dtype.hasobject else [(name, partial(getattr, thing, key)) for key in arrays]
        if isinstance(thing, set | frozenset):
            self._watch(name, partial(operator.eq, thing, set(thing)))
            return _items(name, tuple(thing))
        if isinstance(thing, CONTAINERS):
            self._watch(name, thing.__len__)
            keys = tuple(thing) if isinstance(thing, dict) else ()
            if keys:
                self._watch(name, lambda: tuple(thing) == keys)  # in this order
            objects = tuple(key for key in keys if not is_plain(key))
            return [*_items(name, thing), *_items(f"the keys of {name}", objects), *_attributes(name, thing)]
        if isinstance(thing, partial):
            return [(f"{name}.{key}", partial(getattr, thing, key)) for key in ("func", "args", "keywords")]
        if isinstance(thing, FunctionType):
            return self._around(name, thing)
        if (function := function_of(thing)) is not thing:  # a property, or a method of a class
            return [(name, lambda: function)]
        if isinstance(thing, MethodType) and self._is_programs(thing.__func__):
            self._keep_lines_of(name, thing.__self__)
            return [(name, partial(getattr, thing, "__func__"))]
        bases = [kind for kind in type(thing).__mro__[1:-1] if not self._is_programs(kind)]
        if self._is_programs(type(thing)) and any(map(_has_own_memory, bases)) and not isinstance(thing, type):
            return _attributes(name, thing) if _is_value(thing) else None
        if isinstance(thing, Layer) or (self._is_programs(_called_by(thing)) and not any(map(_has_state, bases))):
            self._keep_lines_of(name, thing)
            return ()
        if self._is_programs(thing) or (isinstance(thing, ModuleType) and owner_of(thing) is Owner.USER):
            self._keep_lines_of(name, thing)
            kinds = [] if isinstance(thing, ModuleType) else filter(self._is_programs, type(thing).__mro__)
            return [*_attributes(name, thing), *(one for kind in kinds for one in _attributes(kind.__name__, kind))]
        if callable(thing) and hasattr(thing, "__name__"):  # a function or a class of a library, or a method
            if self._is_programs(getattr(thing, "__wrapped__", None)):  # as by a cache, which keeps its results
                return None
            owner = None if isinstance(thing, type) else getattr(thing, "__self__", None)
            return [] if owner is None else [(name, partial(getattr, thing, "__self__"))]
        if any(thing is one for one in vars(np).values()):  # as `s_`
            return ()
        if is_ours(type(thing)):
            return [(f"{name}.{key}", attribute_reader(thing, key)) for key in PROGRESS]
        return () if isinstance(thing, ModuleType | slice) or _is_value(thing) else None

    def _around(self, name: str, function: FunctionType) -> list[tuple[str, Reader]]:
        """Watch the outer variables of a function. Return readers of the functions of the program among them."""
        has_lines, found = self._is_programs(function), []
        for label, read in _cells(function):
            thing = self._watch(label, read)
            self._lasting.setdefault(id(thing), (label, thing))
            if callable(thing) and not isinstance(thing, type) and self._is_programs(thing):
                found.append((label, read))
        if has_lines:
            defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
            self._lasting |= {id(one): (f"a default of {name}", one) for one in defaults}
            self._watch(f"the defaults of {name}", partial(getattr, function, "__defaults__"))
            self._watch(name, partial(getattr, function, "__code__"))
            for label, read in _items(f"the defaults of {name}", function.__kwdefaults__ or {}):
                self._watch(label, read)
        if self._is_programs(vars(function).get("__wrapped__")):
            found.append((name, partial(vars(function).get, "__wrapped__")))
        return found


def _items(name: str, items: Any) -> list[tuple[str, Reader]]:
    """Return a name and a reader for each item of a container."""
    if isinstance(items, dict):
        return [(f"{name}[{key!r}]", partial(dict.get, items, key)) for key in dict.keys(items)]
    return [(f"{name}[{at}]", partial(items.__getitem__, at)) for at in range(len(items))]


def _attributes(name: str, thing: Any) -> list[tuple[str, Reader]]:
    """Return a name and a reader for each attribute of an object or a class, and for their number."""
    own = getattr(thing, "__dict__", {})
    slots = [key for key in dir(type(thing)) if inspect.ismemberdescriptor(getattr(type(thing), key, None))]
    keys = [key for key in (*own, *slots) if not key.startswith(("__", "_abc_"))]
    keys = [key for key in keys if not inspect.isdatadescriptor(own.get(key))]
    return [
        (f"the set of attributes of {name}", own.__len__),
        *((f"{name}.{key}", attribute_reader(thing, key)) for key in keys),
    ]


def _cells(function: FunctionType) -> list[tuple[str, Reader]]:
    """Return the name and a reader of each outer variable of a function."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return [(name, partial(getattr, cell, "cell_contents")) for name, cell in cells]


def _called_by(thing: Any) -> Any:
    """Return the method that a call of an object runs; None if it has none."""
    return inspect.getattr_static(type(thing), "__call__", None) if callable(thing) else None


def _is_internal(thing: Any, key: str) -> bool:
    """Return whether an attribute is Python's, or one that mpitrain keeps in a layer."""
    return key.startswith("__") or (
        isinstance(thing, Layer) and (key in BOUND or key.startswith(("_Module__", "_conditions")))
    )


def _has_own_memory(kind: type) -> bool:
    """Return whether the objects of a compiled class have state that is no attribute."""
    return inspect.isbuiltin(vars(kind).get("__new__")) and kind is not SimpleNamespace


def _has_state(kind: type) -> bool:
    return "__init__" in vars(kind)


def _is_constant(memory: Any) -> bool:
    """Return whether neither an array nor whatever owns its memory can be written."""
    if isinstance(memory, np.ndarray):
        return not memory.flags.writeable and _is_constant(memory.base)
    return memory is None or isinstance(memory, bytes | mmap)


def _is_value(thing: Any) -> bool:
    """Return whether a thing cannot change. By Python's rules that holds if it is hashed and compared by its value."""
    kind: Any = type(thing)
    if thing is None or thing is ... or isinstance(thing, Enum) or kind is object:
        return True
    if isinstance(thing, weakref.ref):  # which is compared as its object is
        return False
    try:
        hash(thing)
    except (TypeError, ValueError):
        return False
    return kind.__eq__ is not object.__eq__ and isinstance(thing == thing, bool | np.bool_)
