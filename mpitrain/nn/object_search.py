"""The search through a user's objects, and how to undo changes to what it finds. program_state.py is its entry.

It follows attributes, closures, the globals that functions name, and the lists, dicts and arrays in these. Objects of
mpitrain and of libraries are not looked into; but an installed package that defines layers is a program.
"""

from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from operator import is_
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.base.process.assignments import globals_of
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.nn.layer import BOUND_ARRAYS, Layer
from mpitrain.nn.state_encoding import attributes_of
from mpitrain.ops.tape.traced import Traced

MOST_OBJECTS, MOST_ITEMS = 20_000, 1_000
"""The most objects that are followed, the nearest first; and the most items of one list or dict."""

PLAIN = (int, float, complex, str, bytes, type(None), np.generic, ModuleType)


def search(roots: tuple[Any, ...], through_all: bool, through_code: bool) -> list[Any]:
    """Return the objects that some `roots` can reach, the nearest first. See `program_state.reachable`."""
    found: dict[int, Any] = {}
    waiting, omitted = deque(roots), PLAIN if through_code else (*PLAIN, type, FunctionType)
    while waiting and len(found) < MOST_OBJECTS:
        if id(thing := waiting.popleft()) not in found and not isinstance(thing, omitted):
            found[id(thing)] = thing
            waiting += _parts_of(thing, through_all)
    return list(found.values())


def _parts_of(thing: Any, through_all: bool) -> list[Any]:
    if isinstance(thing, partial):
        return [thing.func, *thing.args, *thing.keywords.values()]
    if isinstance(thing, BuiltinFunctionType):  # such as the `append` of a list
        return [thing.__self__]
    if isinstance(thing, MethodType):
        return [thing.__self__, thing.__func__]
    if isinstance(thing, staticmethod | classmethod | property):
        return [thing.fget if isinstance(thing, property) else thing.__func__]
    if isinstance(thing, CellType):
        return _content_of(thing)
    if isinstance(thing, dict | list | tuple | set | deque):
        return list(islice(thing.values() if isinstance(thing, dict) else thing, MOST_ITEMS))
    if isinstance(thing, FunctionType):
        named = globals_of(thing).values() if _is_programs(thing) else ()
        return [*(thing.__closure__ or ()), thing.__defaults__, thing.__kwdefaults__, vars(thing), *named]
    if isinstance(thing, type):
        members = (member for base in thing.__mro__ if _is_programs(base) for member in vars(base).items())
        running = ((name, one) for name, one in members if name != "__init__")  # which may name all the data
        return [one for name, one in running if name[:2] != "__" or isinstance(one, FunctionType)]
    parts: list[Any] = list(thing._inner_layers()) if isinstance(thing, Layer) else []
    if _is_programs(thing) or (through_all and not isinstance(thing, Layer)):
        parts += [type(thing), *_attributes_of(thing).values()]
    return parts


def _is_programs(thing: Any) -> bool:
    kind = thing if isinstance(thing, type | FunctionType) else type(thing)
    if kind in (SimpleNamespace, Namespace) or (owner := owner_of(kind)) is Owner.USER:
        return True
    return owner is Owner.LIBRARY and _defines_layers(package_of(kind))


@cache
def _defines_layers(package: str) -> bool:
    return package in _packages_with_layers(Layer)


def _packages_with_layers(base: type) -> set[str]:
    kinds: list[type] = base.__subclasses__()
    return {package for kind in kinds for package in (package_of(kind), *_packages_with_layers(kind))}


def _attributes_of(thing: Any) -> dict[str, Any]:
    omitted = BOUND_ARRAYS if isinstance(thing, Layer) else ()
    return {name: value for name, value in attributes_of(thing).items() if name not in omitted}


def _content_of(cell: CellType) -> list[Any]:
    with suppress(ValueError):  # a variable that has no value yet
        return [cell.cell_contents]
    return []


def is_restorable(objects: list[Any]) -> bool:
    """Return whether a `ProgramState` can put back all of some objects: not an iterator, or an object of a library."""
    known: tuple[type, ...] = (
        FunctionType,
        BuiltinFunctionType,
        MethodType,
        partial,
        type,
        CellType,
        np.ufunc,
        type(np.sum),
        np.ndarray,
    )
    known += (dict, list, tuple, set, frozenset, deque, range, slice, staticmethod, classmethod, property, PurePath)
    return all(
        isinstance(one, (*known, GetSetDescriptorType, MemberDescriptorType)) or is_ours(type(one)) or _is_programs(one)
        for one in objects
    )


def undoing(thing: Any) -> Iterator[Callable[[], Any]]:
    """Yield functions that give one object its present content again."""
    if isinstance(thing, np.ndarray):
        if thing.flags.writeable and not isinstance(thing, np.memmap):
            yield partial(np.copyto, thing, thing.copy())
    elif type(thing) is Traced:  # a write gives it another value
        yield from (partial(setattr, thing, name, getattr(thing, name)) for name in ("value", "tape", "place"))
    elif hasattr(type(thing), "__array_function__") and hasattr(type(thing), "get") and namespace(thing) is not np:
        yield partial(thing.__setitem__, ..., thing.copy())
    elif isinstance(thing, dict | set | list | deque):
        yield partial(_refill, thing, dict(thing) if isinstance(thing, dict) else list(thing))
    elif isinstance(thing, CellType):
        yield from (partial(setattr, thing, "cell_contents", content) for content in _content_of(thing))
    elif isinstance(thing, FunctionType):
        if _is_programs(thing):
            yield partial(thing.__globals__.update, globals_of(thing))
    elif isinstance(thing, type):
        numbers = {name: one for name, one in vars(thing).items() if isinstance(one, int | float)}
        yield from (
            partial(setattr, thing, *one) for one in numbers.items() if _is_programs(thing) and one[0][0] != "_"
        )
    elif _is_programs(thing):
        yield partial(_set_attributes, thing, _attributes_of(thing))


def _refill(container: Any, content: Any) -> None:
    is_same = len(container) == len(content) and all(map(is_, container, content))
    if not is_same or (isinstance(content, dict) and not all(map(is_, container.values(), content.values()))):
        container.clear()
        (container.extend if isinstance(container, list | deque) else container.update)(content)


def _set_attributes(thing: Any, attributes: dict[str, Any]) -> None:
    now = _attributes_of(thing)
    for name in now.keys() - attributes:
        object.__delattr__(thing, name)
    for name, value in attributes.items():
        if name not in now or now[name] is not value:
            object.__setattr__(thing, name, value)
