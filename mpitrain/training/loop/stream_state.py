"""What a `Stream` needs to go on after a resume with the batches that it has not yet given.

Its function keeps its state in variables and objects, which a checkpoint stores. State that nothing can store, as that
of an iterator, shows at a resume: the first batch comes again. The batches of the earlier steps are then skipped.
"""

import pickle
import zlib
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType
from typing import Any

from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.engines.agreement import first_rank
from mpitrain.nn.attributes import Attributes, not_stored_by
from mpitrain.world import World


class Variables(MutableMapping[str, Any]):
    """The variables outside a `function` that it names: those of the functions around it, and global ones."""

    def __init__(self, function: FunctionType):
        self._cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        self._globals = function.__globals__
        self._names = sorted({*self._cells, *names_in(function.__code__)})

    def __getitem__(self, name: str) -> Any:
        if name not in self._cells:
            return self._globals[name]
        with suppress(ValueError):  # it has no value yet
            return self._cells[name].cell_contents
        raise KeyError(name)

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._cells:
            self._cells[name].cell_contents = value
        elif name in self._names:
            self._globals[name] = value

    def __delitem__(self, name: str) -> None:
        raise TypeError(f"{name} cannot be removed")

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._names if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def names_in(code: CodeType) -> set[str]:
    """Return the names of the globals and attributes that some code uses, also in the functions that it defines."""
    return set(code.co_names).union(*(names_in(one) for one in code.co_consts if isinstance(one, CodeType)))


def watches_of(function: Any) -> dict[str, Attributes]:
    """Start to watch all that a stream's `function` can change, also through the program's functions that it names."""
    watches, seen, omitted = dict[str, Attributes](), set[int](), not_stored_by(function)
    package = package_of(getattr(function, "func", function))
    waiting = [("next_batch", function)]
    while waiting:
        path, thing = waiting.pop(0)
        if id(thing) in seen or not callable(thing) or isinstance(thing, type):
            continue
        seen.add(id(thing))
        spaces: dict[str, MutableMapping[str, Any]] = {}
        if isinstance(thing, partial):
            spaces = {"": {"function": thing.func, "arguments": thing.args, **thing.keywords}}
        elif hasattr(thing, "__self__") and not is_ours(type(thing.__self__)):
            spaces = {"": {"self": thing.__self__, "function": thing.__func__ if type(thing) is MethodType else None}}
        elif owner_of(thing) is not Owner.USER and (is_ours(thing) or package_of(thing) != package):
            continue
        elif isinstance(thing, FunctionType):
            spaces = {"": Variables(thing), " defaults": {"all": (thing.__defaults__, thing.__kwdefaults__)}}
        else:
            spaces = {"": {"self": thing, "function": type(thing).__call__}}
        for kind, space in spaces.items():
            watches[path + kind] = Attributes(space, omitted, package)
            waiting += [(f"{path}.{name}", space[name]) for name in watches[path + kind].names()]
    return watches


class Skipping:
    """Gives a stream's batches to the ranks of a `world`, and skips those that a resumed run has had. Collective.

    Attributes:
        first: The checksum of this rank's first batch of the run; None if that is not known.
        must_skip: Whether the stream is known to begin anew.
    """

    def __init__(self, world: World):
        self.first: int | None = None
        self.must_skip = False
        self._world, self._has_begun = world, False

    def __call__(self, read: Callable[[int], Any], step: int) -> Any:
        """Return the batch of a `step`, which the stream gives by `read`."""
        if self._has_begun:
            return read(step)
        self._has_begun, done = True, 0
        if not (step and self.must_skip):
            checksum = _checksum(batch := read(step))
            if not step:
                self.first = checksum
            if not step or first_rank(self._world, checksum != self.first) is not None:
                return batch
            if first_rank(self._world, _checksum(batch := read(step)) != checksum) is None:
                return batch  # the step alone decides it
            done = 2
        for earlier in range(done, step + 1):
            batch = read(earlier)
        return batch


def _checksum(batch: Any) -> int:
    return zlib.crc32(pickle.dumps(batch))
