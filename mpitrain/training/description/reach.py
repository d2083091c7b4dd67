"""Which functions and values a program's methods can reach, by the dotted names in their code. Nothing is called.

`args.scale` leads to that attribute of that object, and to no other. The code of libraries is not followed.
A value is *certain* to matter if it goes into a function's result, and the code does not change it. One that is only
tested, printed or handed to another function of the program may well differ between two runs of the same model.
"""

import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.base.process.bytecode import Key, Name, all_names_in, assigned_by, function_of
from mpitrain.base.process.ownership import Owner, owner_of, package_of
from mpitrain.world import World

MOST_ITEMS, MOST_THINGS, DEPTH = 64, 20_000, 24
"""How many items of one list are followed, how many things in all, and through how many calls."""

CHANGING = frozenset(("add", "append", "clear", "extend", "insert", "pop", "popleft", "setdefault", "update"))
"""Methods that change their list, set or dict."""

SINGLE = (str, bytes, int, float, np.generic, type(None))


class Reached(NamedTuple):
    """A `thing` with its `label`, and the name and the id of each thing on the `way` to it, itself included."""

    label: str
    thing: Any
    way: tuple[tuple[str, int], ...] = ()

    def to(self, label: str, name: str, thing: Any) -> "Reached":
        """Return a thing that this one has under some `name`."""
        return Reached(label, thing, (*self.way, (name, id(thing))))


Variables = Mapping[str, Reached]
NONE: Variables = {}


class Reach:
    """All that the `methods` of some `roots` can reach, but for the `skipped` attributes. The keys name the roots.

    Attributes:
        found: Each thing under the name by which it was first reached, such as `encoder.waves` or `Net.__call__`.
        certain: The names among them of what is certain to matter.
        set_late: The names of what matters, but is assigned by the code itself, as a table in its first call.
    """

    def __init__(self, roots: Mapping[str, Any], methods: Collection[str], skipped: Collection[str] = ()):
        self._packages = {package_of(type(root)) for root in roots.values()} - {"torch"}
        self._methods, self._skipped = sorted(methods), skipped
        self.found: dict[str, Any] = dict(roots)
        self._labels = {id(root): label for label, root in reversed([*roots.items()])}
        self._mattering: dict[str, Reached] = {}
        self._read, self._assigned, self._changed = set[Any](), set[str](), set[int]()
        self._seen: set[Any] = set()
        self._depth = 0
        for label, root in roots.items():
            self._enter(Reached(label, root), matters=True)
        self.certain, self.set_late = set[str](), set[str]()
        for label, one in self._mattering.items():
            if self._changed.isdisjoint(key for _, key in one.way):
                is_assigned = not self._assigned.isdisjoint(name for name, _ in one.way)
                (self.set_late if is_assigned else self.certain).add(label)

    def names_any(self, names: Collection[str]) -> bool:
        """Return whether the code reads an attribute or a variable by one of these names."""
        return not self._read.isdisjoint(names)

    def is_followed(self, code: Any) -> bool:
        """Return whether a function, a class or a module belongs to the program, which may have been installed."""
        if isinstance(code, FunctionType):  # `wraps` gives it another module
            code = sys.modules.get(code.__globals__.get("__name__", ""), code.__code__.co_filename)
        owner = owner_of(code)
        return owner is Owner.USER or (owner is Owner.LIBRARY and package_of(code) in self._packages)

    def _note(self, one: Reached) -> Reached:
        """Add a thing to those that are `found`, and return it with the label that it has there."""
        label = one.label
        if not isinstance(one.thing, (*SINGLE, tuple, np.ndarray, FunctionType)):
            label = self._labels.get(id(one.thing), label)
        while self.found.setdefault(label, one.thing) is not one.thing:
            label += "'"
        self._labels.setdefault(id(one.thing), label)
        return one._replace(label=label)

    def _enter(self, one: Reached, matters: bool, given: tuple[Reached, ...] = (), named: Variables = NONE) -> None:
        """Take a thing that the code uses as a whole. If that is a function, it has got these arguments."""
        if len(self.found) > MOST_THINGS or self._depth > DEPTH:
            return
        one = self._note(one)
        label, thing = one.label, one.thing
        if matters:
            self._mattering.setdefault(label, one)
        key = id(thing), matters, *(id(argument.thing) for argument in (*given, *named.values()))
        if (key in self._seen and type(thing) is not tuple) or isinstance(thing, (*SINGLE, np.ndarray, World)):
            return
        self._seen.add(key)
        self._depth += 1
        if type(thing) is FunctionType:
            self._enter_function(one, matters, given, named)
        elif type(thing) is partial:
            given = (*(one.to(f"{label}.args[{at}]", "", each) for at, each in enumerate(thing.args)), *given)
            named = {name: one.to(f"{label}.keywords[{name!r}]", "", each) for name, each in thing.keywords.items()}
            self._enter(one.to(f"{label}.func", "", thing.func), matters, given, named)
        elif type(thing) is MethodType:
            owner = self._note(one.to(f"{label}.__self__", "", thing.__self__))
            self._enter(one.to(f"{label}.__func__", "", thing.__func__), matters, (owner, *given), named)
        elif type(thing) in (list, tuple):
            for at, item in enumerate(thing[:MOST_ITEMS]):
                self._enter(one.to(f"{label}[{at}]", "", item), matters)
        else:
            for name in self._methods:
                self._follow(one, (name,), matters)
        if type(thing) not in (FunctionType, partial, MethodType):
            for argument in (*given, *named.values()):  # of a function that is compiled
                self._enter(argument, matters and not isinstance(argument.thing, SINGLE))
        self._depth -= 1

    def _enter_function(self, one: Reached, matters: bool, given: tuple[Reached, ...], named: Variables) -> None:
        function, code = one.thing, one.thing.__code__
        if not self.is_followed(function):
            if (wrapped := vars(function).get("__wrapped__")) is not None:
                self._enter(one.to(f"{one.label}.__wrapped__", "", wrapped), matters, given, named)
            return
        parameters, defaults = code.co_varnames[: code.co_argcount], function.__defaults__ or ()
        known = {
            name: one.to(f"{one.label}.__defaults__[{at}]", "", value)
            for at, (name, value) in enumerate(
                zip(parameters[len(parameters) - len(defaults) :], defaults, strict=False)
            )
        }
        for name, value in (function.__kwdefaults__ or {}).items():
            known[name] = one.to(f"{one.label}.__kwdefaults__[{name!r}]", "", value)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # a variable that has no value yet
                known[name] = Reached("", None).to(name, name, cell.cell_contents)
        known |= dict(zip(parameters, given, strict=False)) | dict(named)
        self._assigned |= assigned_by(code)
        names = _without_aliases(all_names_in(code))
        used = _mattering_variables(names)
        variables = {name.parts[0] for name in names if name.scope == "local" and len(name.parts) == 1}
        changed = {name.parts[0] for name in names if name.scope == "local" and _may_change(name)}

        def start(name: Name) -> Reached | None:
            first = name.parts[0]
            if name.scope == "global" and first in function.__globals__:
                return Reached("", None).to(first, first, function.__globals__[first])
            return known.get(first) if name.scope == "local" else None

        starts = {name.parts: found for name in names if (found := start(name)) is not None}
        for name in names:
            self._read.update(part for part in name.parts if isinstance(part, str))
            if name.is_alias or (first := start(name)) is None:
                continue
            is_default = name.callee[-2:-1] == ("get",)  # which counts only if the key is absent
            is_used = (name.fate == "result" or name.variable in used) and not is_default
            callee = starts.get(name.callee)
            ends = [end.thing for end, _ in self._ends(callee, name.callee[1:])] if callee else []
            is_handed_on = any(self.is_followed(end) for end in ends if callable(end))
            may_change = (_may_change(name) and not is_handed_on) or (name.is_item and name.variable in changed)
            is_handed_on |= bool(name.callee) and name.callee[0] in variables and callee is None  # as to a layer
            self._follow(first, name.parts[1:], matters and is_used, is_handed_on, may_change, given[:1])

    def _follow(
        self,
        first: Reached,
        parts: tuple[Any, ...],
        matters: bool,
        is_handed_on: bool = False,
        may_change: bool = False,
        self_of_wrapper: tuple[Reached, ...] = (),
    ) -> None:
        """Enter what a dotted name leads to. A wrapper, as of a decorator, hands its first argument to that."""
        for end, given in self._ends(first, parts):
            if may_change and (isinstance(end.thing, np.ndarray | list | dict | set) or namespace(end.thing) is not np):
                self._changed.add(id(end.thing))
            is_wrapped = not parts and "self" in getattr(getattr(end.thing, "__code__", 0), "co_varnames", ())[:1]
            given = self_of_wrapper if is_wrapped else given
            self._enter(end, matters and not (is_handed_on and isinstance(end.thing, SINGLE)), given)

    def _ends(self, one: Reached, parts: tuple[Any, ...]) -> Iterator[tuple[Reached, tuple[Reached, ...]]]:
        """Yield what the `parts` of a name lead to; a method with its object. No property is computed."""
        thing, kind = one.thing, type(one.thing)
        is_whole = issubclass(kind, (*SINGLE, np.ndarray, np.ufunc, World, FunctionType))
        if issubclass(kind, np.ndarray) and parts[:1] and parts[0] in ("shape", "dtype", "ndim", "size"):
            return
        if not parts or is_whole:
            yield one, ()
            return
        one, part, rest = self._note(one), parts[0], parts[1:]
        if issubclass(kind, dict) and part == "get" and rest:
            part, rest = rest[0], ()
        key = part.value if isinstance(part, Key) else part
        if issubclass(kind, dict) and dict.__contains__(thing, key):
            yield from self._ends(one.to(f"{one.label}[{key!r}]", "", dict.get(thing, key)), rest)
        elif kind in (list, tuple):
            if isinstance(key, int) and -len(thing) <= key < len(thing):
                yield from self._ends(one.to(f"{one.label}[{key % len(thing)}]", "", thing[key]), rest)
            else:
                yield one, ()
        elif isinstance(part, Key):
            yield one, ()
        elif part not in self._skipped:
            yield from self._attribute(one, part, rest)

    def _attribute(self, one: Reached, name: str, rest: tuple[Any, ...]) -> Iterator[tuple[Reached, tuple[Any, ...]]]:
        """Do the work of `_ends` for an attribute of an object, a class or a module."""
        thing, own = one.thing, dict[str, Any]()
        is_class = issubclass(type(thing), type)
        if issubclass(type(thing), tuple):
            own = dict(zip(getattr(type(thing), "_fields", ()), thing, strict=False))
        elif not is_class and (type(thing) is not ModuleType or self.is_followed(thing)):
            with suppress(AttributeError):
                own = object.__getattribute__(thing, "__dict__")
        label = f"{one.label}.{name}".removeprefix(".")
        if name in own:
            yield from self._ends(one.to(label, name, own[name]), rest)
        kinds = [kind for kind in (thing if is_class else type(thing)).__mro__ if name in vars(kind)]
        for kind in kinds:
            value = vars(kind)[name]
            if isinstance(value, MemberDescriptorType):
                with suppress(AttributeError, TypeError):
                    yield from self._ends(one.to(label, name, value.__get__(thing)), rest)
            elif self.is_followed(kind) and (name not in own or isinstance(value, cached_property)):
                found = one.to(f"{kind.__name__}.{name}", name, function_of(value))
                if type(found.thing) is FunctionType:
                    yield found, () if isinstance(value, staticmethod) else (one,)
                else:
                    yield from self._ends(found, rest)
            elif name not in own and name not in self._methods:
                yield one, ()  # a library's method may read all of it


def _may_change(name: Name) -> bool:
    """Return whether a statement may write into what it names. One that drops its result is there for such effects."""
    return name.fate in ("dropped", "written") or name.beside_out or not CHANGING.isdisjoint(name.parts)


def _without_aliases(names: list[Name]) -> list[Name]:
    """Return the names with those of aliases spelled out: after `c = self.config`, `c.scale` is `self.config.scale`."""
    stores = [name for name in names if name.variable]
    once = {one.variable: one for one in stores if sum(other.variable == one.variable for other in stores) == 1}
    aliases = {variable: one for variable, one in once.items() if one.is_alias and one.parts[0] != variable}
    found = []
    for name in names:
        name = name._replace(is_alias=name.variable in aliases)
        for _ in aliases:
            if name.scope == "local" and (alias := aliases.get(name.parts[0])) is not None:
                name = name._replace(scope=alias.scope, parts=alias.parts + name.parts[1:])
        found.append(name)
    return found


def _mattering_variables(names: list[Name]) -> set[str]:
    """Return the local variables of a function that go into its result."""
    found, count = set[str](), -1
    while count < (count := len(found)):
        used = (name for name in names if name.fate == "result" or name.variable in found)
        found.update([name.parts[0] for name in used if name.scope == "local"])
    return found
