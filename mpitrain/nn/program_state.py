"""Put back what a trial of a program's code changes: a check must not change what it checks.

The state of a model or a loss is what it can reach: attributes, closures, the globals that its functions name, the
lists, dicts and arrays in these, and random generators. Objects of mpitrain and of libraries are not looked into; but
an installed package that defines layers is a program.
"""

import zlib
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from itertools import islice
from operator import is_
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any
from weakref import WeakMethod

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.base.process.global_generators import global_states, set_global_states
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.state_encoding import attributes_of, generator_state, seed_generator, set_generator_state
from mpitrain.ops.tape.traced import Traced

MOST_OBJECTS, MOST_ITEMS = 20_000, 1_000
"""The most objects that are followed, the nearest first; and the most items of one list or dict."""

BOUND = ("values", "gradients", "running")
"""The attributes of a layer that hold a trainer's arrays."""

PLAIN = (int, float, complex, str, bytes, type(None), np.generic, ModuleType)


READING_AHEAD: ContextVar[WeakMethod[Callable[[], None]] | None] = ContextVar("reading ahead", default=None)
"""What waits for the thread that reads this rank's next batch. Its buffers and generators must not be put back."""


def wait_for_reading() -> None:
    """Wait until no batch of this rank is being read."""
    if (wait := (method := READING_AHEAD.get()) and method()) is not None:
        wait()


def reachable(*roots: Any, through_all: bool = False, through_code: bool = True) -> list[Any]:
    """Return the objects that the program's code in some layers, functions or other `roots` can reach.

    With `through_all`, follow the attributes of our own objects and those of libraries, too, as a data set needs it.
    Without `through_code`, leave out classes and functions, and so all globals and closures.
    """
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
    omitted = BOUND if isinstance(thing, Layer) else ()
    return {name: value for name, value in attributes_of(thing).items() if name not in omitted}


def _content_of(cell: CellType) -> list[Any]:
    with suppress(ValueError):  # a variable that has no value yet
        return [cell.cell_contents]
    return []


def globals_of(function: FunctionType) -> dict[str, Any]:
    """Return the globals that a function names, also in its comprehensions and inner functions."""
    names, waiting = set[str](), [function.__code__]
    while waiting:
        names.update((code := waiting.pop()).co_names)
        waiting += (one for one in code.co_consts if isinstance(one, CodeType))
    return {name: function.__globals__[name] for name in sorted(names) if name in function.__globals__}


class Generators:
    """The present states of the global random generators, and of those among some `objects`. With None, of none."""

    def __init__(self, objects: list[Any] | None):
        wait_for_reading()
        self._global = {} if objects is None else global_states()
        self._own = [(one, state) for one in objects or () if (state := generator_state(one)) is not None]

    @property
    def checksum(self) -> str:
        """A checksum of the states of those that are not global."""
        return f"{zlib.crc32(repr([state for _, state in self._own]).encode()):08x}"

    def have_drawn(self) -> bool:
        """Return whether any has drawn a number since."""
        now = global_states()
        has_drawn = any(now[name] != state for name, state in self._global.items())
        return has_drawn or any(generator_state(one) != state for one, state in self._own)

    def seed_own(self, seed: int) -> None:
        """Give those that are not global a state that depends only on a `seed`, and on their order."""
        for number, (generator, _) in enumerate(self._own):
            seed_generator(generator, seed + number)

    def put_back(self) -> None:
        """Give all their earlier states."""
        if self._global:
            set_global_states(self._global)
        for generator, state in self._own:
            set_generator_state(generator, state)


class ProgramState:
    """A copy of the state that the program's code in some `roots` can reach. It has no weights and no buffers.

    Attributes:
        objects: What the code can reach.
        generators: The states of the random generators; of none, unless it was made `with_generators`.
    """

    def __init__(self, *roots: Any, with_generators: bool = True, through_code: bool = True):
        self.objects = reachable(*roots, through_code=through_code)
        self.generators = Generators(self.objects if with_generators else None)
        self._undo = [undo for thing in self.objects for undo in _undoing(thing)]

    def put_back(self) -> None:
        """Give all attributes, variables, arrays and generators their earlier values."""
        for undo in self._undo:
            undo()
        self.generators.put_back()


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


def _undoing(thing: Any) -> Iterator[Callable[[], Any]]:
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


@contextmanager
def state_put_back(*roots: Any) -> Iterator[ProgramState]:
    """Put back at the end what the program's code in some layers or functions can reach, and all random generators.

    Virtual ranks share their globals. So if the block waits for other ranks, all must meet before and after it.
    """
    state = ProgramState(*roots)
    try:
        yield state
    finally:
        state.put_back()
