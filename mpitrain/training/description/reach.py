"""Which functions and values a program's methods can reach, found by reading their bytecode. Nothing of it is called.

The code leads to its globals, closures and defaults, and to each attribute of these that has a name which it uses. So
`args.scale` counts if the code reads `.scale`, and `args.epochs` does not. The code of libraries is not followed.
"""

import dis
import sys
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cache, cached_property, partial
from itertools import islice, pairwise
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import numpy as np

from mpitrain.ownership import Owner, owner_of
from mpitrain.world import World

MOST_ITEMS, MOST_THINGS = 64, 20_000
"""How many items of one list or dict are followed, and how many things in all."""

CHANGING = frozenset(("add", "append", "clear", "extend", "insert", "pop", "setdefault", "update"))
"""Methods that change their list, set or dict."""


class Reach:
    """All that the `methods` of some `roots` can reach. The roots are named by their keys.

    Attributes:
        found: Each thing under the name by which it was first reached, such as `encoder.waves` or `Net.__call__`.
        changed: The names among them of what the code itself may change, such as a counter or a cache.
    """

    def __init__(self, roots: Mapping[str, Any], methods: Collection[str], skipped: Collection[str] = ()):
        self._packages = {type(root).__module__.partition(".")[0] for root in roots.values()} - {"builtins", "torch"}
        self._read, self._written, self._keys = set(methods), set[str](), set[str]()
        self._skipped = skipped
        self._globals: set[str] = set()
        known = -1
        while known < (known := len(self._read) + len(self._written) + len(self._keys)):
            self._search(roots)

    def _search(self, roots: Mapping[str, Any]) -> None:
        """Find the things again, by the names that are known so far."""
        self.found: dict[str, Any] = dict(roots)
        self.changed: set[str] = set()
        waiting, seen = deque(roots), {id(root) for root in roots.values()}
        while waiting and len(self.found) < MOST_THINGS + len(roots):
            outer = waiting.popleft()
            inside: list[tuple[str, Any]] = []
            with suppress(TypeError):  # a proxy, which only claims to be a dict or a function
                inside.extend(self._inside(outer, self.found[outer]))
            for name, thing in inside:
                is_changed = outer in self.changed or name.rpartition(".")[2] in self._written
                while self.found.setdefault(name, thing) is not thing:
                    name += "'"
                if is_changed and not isinstance(thing, FunctionType | type | ModuleType):
                    self.changed.add(name)
                if id(thing) not in seen or isinstance(thing, tuple):  # equal tuples may or may not be one object
                    seen.add(id(thing))
                    waiting.append(name)

    def names_any(self, names: Collection[str]) -> bool:
        """Return whether the code reads an attribute or a global by one of these names."""
        return not (self._read | self._globals).isdisjoint(names)

    def is_followed(self, module: str | None) -> bool:
        """Return whether the module of this name belongs to the program, and not to a library."""
        package = (module or "").partition(".")[0]
        owner = owner_of(sys.modules[package]) if package in sys.modules else Owner.USER
        return owner is Owner.USER or (owner is Owner.LIBRARY and package in self._packages)

    def _inside(self, name: str, thing: Any) -> Iterator[tuple[str, Any]]:
        """Yield the things to which one leads, with their names."""
        if isinstance(thing, FunctionType):
            yield from self._used_by(name, thing)
        elif isinstance(thing, partial):
            yield from {
                f"{name}.func": thing.func,
                f"{name}.args": thing.args,
                f"{name}.keywords": thing.keywords,
            }.items()
        elif isinstance(thing, MethodType):
            yield from {f"{name}.__func__": thing.__func__, f"{name}.__self__": thing.__self__}.items()
        elif isinstance(thing, dict):
            used: list[Any] = [key for key in sorted(self._keys | self._read) if dict.__contains__(thing, key)]
            keys = used or [key for key in islice(dict.keys(thing), MOST_ITEMS) if isinstance(key, str | int)]
            yield from ((f"{name}[{key!r}]", dict.get(thing, key)) for key in keys)
        elif type(thing) in (list, tuple):
            yield from ((f"{name}[{at}]", item) for at, item in enumerate(thing[:MOST_ITEMS]))
        elif not isinstance(thing, str | int | float | np.ndarray | np.generic | np.ufunc | World | None):
            yield from self._attributes(name, thing)

    def _attributes(self, name: str, thing: Any) -> Iterator[tuple[str, Any]]:
        """Yield the attributes that the code names, of an object, a class or a module. No property is computed."""
        kinds = (thing if isinstance(thing, type) else type(thing)).__mro__
        own: Mapping[str, Any] = (
            dict(zip(getattr(type(thing), "_fields", ()), thing, strict=False)) if isinstance(thing, tuple) else {}
        )
        if not isinstance(thing, type) and (not isinstance(thing, ModuleType) or self.is_followed(thing.__name__)):
            with suppress(AttributeError):
                own = {**own, **object.__getattribute__(thing, "__dict__")}
        names = self._read.difference(self._skipped) | {"__wrapped__"}
        if not self.is_followed(kinds[0].__module__) and not isinstance(
            thing, ModuleType
        ):  # any may matter to a library
            names |= {key for key, value in own.items() if type(value) is np.ndarray}
        prefix = f"{name}." * bool(name)
        yield from ((prefix + key, own[key]) for key in sorted(names & own.keys()))
        for kind in (kind for kind in kinds if self.is_followed(kind.__module__)):
            for key in sorted(names & vars(kind).keys()):
                value = vars(kind)[key]
                if isinstance(value, MemberDescriptorType):
                    with suppress(AttributeError, TypeError):
                        yield prefix + key, value.__get__(thing)
                elif key not in own or isinstance(value, cached_property):
                    yield f"{kind.__name__}.{key}", _function_of(value)

    def _used_by(self, name: str, function: FunctionType) -> Iterator[tuple[str, Any]]:
        """Note the names in the code of a function, and yield its globals, closure and defaults."""
        if not self.is_followed(function.__globals__.get("__name__")):
            if "__wrapped__" in vars(function):
                yield f"{name}.__wrapped__", vars(function)["__wrapped__"]
            return
        code = function.__code__
        steps = instructions(code)
        self._read.update(
            step.argval for step in steps if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
        )
        self._keys.update(step.argval for step in steps if step.opname == "LOAD_CONST" and isinstance(step.argval, str))
        self._written.update(_written_by(code))
        used = dict.fromkeys(step.argval for step in steps if step.opname == "LOAD_GLOBAL")
        self._globals.update(used)
        yield from ((key, function.__globals__[key]) for key in used if key in function.__globals__)
        for key, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # a variable that has no value yet
                yield key, cell.cell_contents
        yield f"{name}.__defaults__", function.__defaults__
        yield f"{name}.__kwdefaults__", function.__kwdefaults__


def _function_of(value: Any) -> Any:
    """Return the function behind a property, a static method or a module's `__call__`. Other values stay."""
    if isinstance(value, property | cached_property):
        return value.fget if isinstance(value, property) else value.func
    if isinstance(value, staticmethod | classmethod):
        return value.__func__
    return vars(value).get("own_code", value) if isinstance(value, FunctionType) else value


@cache
def instructions(code: CodeType) -> list[dis.Instruction]:
    """Return the instructions of a function, and of the functions and comprehensions in it."""
    inner = (instructions(one) for one in code.co_consts if isinstance(one, CodeType))
    return [*dis.get_instructions(code), *(step for steps in inner for step in steps)]


def _written_by(code: CodeType) -> Iterator[str]:
    """Yield the names of the attributes and outer variables that a function assigns, or changes in place."""
    last: dict[Any, str] = {}  # by where an expression begins: its last name, such as `seen` of `self.seen[0]`
    for before, step in pairwise(instructions(code)):
        start = step.positions and (step.positions.lineno, step.positions.col_offset)
        if step.opname in ("STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF"):
            yield step.argval
        elif step.opname in ("STORE_SUBSCR", "STORE_SLICE") and start in last:
            yield last[start]
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL", "LOAD_DEREF"):
            if step.argval in CHANGING and not before.opname.startswith("LOAD_FAST"):
                yield str(before.argval)
            last[start] = step.argval
