"""What the lines of a user's code name while a pass is captured. What no replay could follow is refused at once."""

import gc
import inspect
import os
import random
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import date, datetime
from functools import partial
from io import IOBase
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.process.bytecode import Key, Name, names_in
from mpitrain.base.process.capturing import CAPTURE
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.replay.proxy import Proxy
from mpitrain.ops.tape.refusals import is_users, refusal
from mpitrain.ops.tape.traced import Traced

WEIGHTS = ("values", "gradients")
PROGRESS = ("done", "step", "epoch")  # of a trainer and of its run
GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
DRAWS = "this draws from a generator that a replay cannot follow, expected self.random in a module; or omit graphs"

CLOCKS = (date, datetime, *filter(inspect.isbuiltin, vars(time).values()))
FILES = (open, Path, np.load, np.loadtxt, np.genfromtxt, np.fromfile, os.path, os.path.exists, os.stat, os.listdir)
OUTSIDE = frozenset(map(id, (*CLOCKS, *FILES, os.environ, os.getenv)))
"""The usual ways to read what may change without any change in the program's objects."""

Reader = Callable[[], Any]


class Use(NamedTuple):
    """A `name` on a line that has run. It begins in the `home`: its globals, or a variable's module or class."""

    name: Name
    home: Any = None


Uses = dict[tuple[Name, int], Use]
"""By the name and the id of what it begins with. Other local values are not kept, since most belong to the pass."""


@contextmanager
def watching_lines(uses: Uses, is_world: Callable[[Any], bool]) -> Iterator[None]:
    """Look at the dotted names on each line of the user's that runs. Add to `uses` those that a record would keep.

    Raises:
        UsageError: A line uses a file, a clock, a lasting or unseeded generator, or a method of a world. The
            generators' states could not show that, since a thread that reads data may draw, too.
    """

    def on_call(frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_code is random.SystemRandom.getrandbits.__code__:  # from which NumPy takes a missing seed
            raise refusal(f"graphs: {DRAWS}")
        return on_line if is_users(frame) else None

    def on_line(frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line":
            for name in names_in(frame.f_code):
                if name.line == frame.f_lineno:
                    _look_at(frame, name, uses, is_world)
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


def _look_at(frame: FrameType, name: Name, uses: Uses, is_world: Callable[[Any], bool]) -> None:
    """Do the work of `watching_lines` for one dotted name in a `frame`."""
    first = name.parts[0]
    home: Any = None
    if name.scope == "global":
        found = (home := frame.f_globals).get(first)
    elif name.scope == "local":
        found = frame.f_locals.get(first)
        home = found if isinstance(found, ModuleType | type) else None
    else:
        found = home = sys.modules.get(first) if name.scope == "import" else None
    if CAPTURE.get() is not None:
        uses[name, id(found if home is None else home)] = Use(name, home)
    owner, lasts = None, name.scope == "global" or first in frame.f_code.co_freevars
    for at, part in enumerate(name.parts if name.scope != "expression" else ()):
        if isinstance(part, Key):
            break
        if at:
            owner, found, lasts = found, read_or_ellipsis(attribute_reader(found, part)), True
        if is_world(owner) and callable(found):
            raise refusal(f"graphs: this calls {part} of a world, expected no exchange in a pass; omit graphs")
        if _draws(found) and lasts:  # else it may be seeded here
            raise refusal(f"graphs: {DRAWS}")
        if isinstance(found, Iterator) and not isinstance(found, IOBase) and lasts:
            raise refusal(f"graphs: {part} is an iterator, which no replay advances: expected a sequence")
        is_open = part == "open" and found is None and (name.scope, at) == ("global", 0)
        if (is_open or id(found) in OUTSIDE or isinstance(found, Path)) and CAPTURE.get() is not None:
            raise refusal(
                f"graphs: {part} stands for a file, a clock or the environment, which no replay reads again: expected "
                "an input or a frozen nn.Weight, which a callback may set; or omit graphs"
            )
        if isinstance(found, Proxy | Traced | np.ndarray) or (isinstance(owner, Layer) and part in WEIGHTS):
            break


def read_or_ellipsis(read: Reader) -> Any:
    """Return what a reader reads; `...` for an item, an attribute or a variable that is not there."""
    try:
        return read()
    except (LookupError, AttributeError, ValueError):
        return ...


def attribute_reader(owner: Any, name: str) -> Reader:
    """Return a function that reads an attribute without running code of the user's. That has lines of its own."""
    declared = inspect.getattr_static(type(owner), name, None)
    is_ours = isinstance(declared, property) and name in PROGRESS and is_built_in(owner)
    if is_ours or inspect.ismemberdescriptor(declared):
        return partial(getattr, owner, name)
    if name in (own := getattr(owner, "__dict__", {})):
        return partial(own.get, name, ...)
    kinds = (*(owner.__mro__ if isinstance(owner, type) else ()), *type(owner).__mro__)
    return partial(_first_with, name, (own, *map(vars, kinds)))


def _first_with(name: str, namespaces: tuple[Mapping[str, Any], ...]) -> Any:
    """Return the value of a name in the first of these namespaces that has it; `...` if none has."""
    for namespace in namespaces:
        if name in namespace:
            return namespace[name]
    return ...


def _draws(thing: Any) -> bool:
    """Return whether this is a generator, a method of one, or a function of PyTorch that draws."""
    if not inspect.isroutine(thing):
        return isinstance(thing, GENERATORS)
    if getattr(thing, "__module__", "") == "torch":
        return thing.__name__.startswith(("rand", "normal", "bernoulli", "multinomial", "poisson"))
    return isinstance(getattr(thing, "__self__", None), GENERATORS)
