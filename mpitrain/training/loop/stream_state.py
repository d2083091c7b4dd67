"""What a `Stream` needs to go on after a resume with the batches that it has not yet given.

Its function keeps its state in variables and objects, which a checkpoint stores. State that nothing can store, as that
of an iterator, shows at a resume: the first batch comes again. The batches of the earlier steps are then skipped.
"""

import pickle
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from contextlib import suppress
from functools import partial
from inspect import getattr_static
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from mpitrain.base.process.assignments import names_in
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.engines.agreement import first_rank
from mpitrain.nn.state_encoding import (
    Attributes,
    Encoded,
    Secrets,
    has_secret,
    holds_iterator,
    not_stored_by,
    public_tree,
)


class _FixedNames(MutableMapping[str, Any]):
    """A mapping whose keys are those of some fixed `_names` that have a value now."""

    _names: list[str]

    def __delitem__(self, name: str) -> None:
        raise TypeError(f"{name} cannot be removed")

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._names if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class Variables(_FixedNames):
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

    def copy(self) -> dict[str, Any]:
        """Return the variables that have a value now."""
        found = {name: self._globals[name] for name in self._names if name in self._globals}
        for name, cell in self._cells.items():
            try:
                found[name] = cell.cell_contents
            except ValueError:  # it has no value yet
                found.pop(name, None)
        return found


class Members(_FixedNames):
    """The attributes of some `names` in a class or a Python module, its `holder`, that are data and no code."""

    def __init__(self, holder: type | ModuleType, names: Iterable[str]):
        self._holder, self._names = holder, sorted(names)

    def __getitem__(self, name: str) -> Any:
        value = vars(self._holder)[name]
        if callable(value) or isinstance(value, ModuleType) or hasattr(type(value), "__get__"):
            raise KeyError(name)
        return value

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._names:
            setattr(self._holder, name, value)


def watches_of(
    function: Any,
    start: str = "next_batch",
    skips: Callable[[Any], bool] = lambda value: False,
    omitted: Iterable[str] = (),
) -> dict[str, Attributes]:
    """Start to watch all that a `function` can change, also through the program's functions and methods that it names.

    The paths of the watches begin with `start`. They leave out the `omitted` names, and what `skips` is true for.
    """
    watches, seen, omitted = dict[str, Attributes](), set[int](), {*omitted, *not_stored_by(function)}
    package = package_of(getattr(function, "func", function))
    waiting, members = [(start, function, set[str]())], dict[Any, tuple[str, set[str], set[str]]]()
    while waiting:
        path, thing, names = waiting.pop(0)
        if id(thing) in seen:
            continue
        if not callable(thing) or isinstance(thing, type):
            holder = thing if isinstance(thing, type | ModuleType) else type(thing)
            if owner_of(holder) is Owner.USER:
                functions = _functions_in(holder, names)
                waiting += [(f"{path}.{name}", one, set()) for name, one in functions.items()]
                names = names.union(*(names_in(one.__code__) for one in functions.values()))
                for base in (one for one in getattr(holder, "__mro__", [holder]) if owner_of(one) is Owner.USER):
                    _, named, others = members.setdefault(base, (f"{path} {base.__name__}", set(), set()))
                    named |= {name for name in names if not name.startswith("__")}
                    others |= not_stored_by(thing)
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
            spaces |= {" attributes": vars(thing)} if vars(thing) else {}
        else:
            spaces = {"": {"self": thing, "function": type(thing).__call__}}
        code = getattr(thing, "__code__", None) or getattr(type(thing).__call__, "__code__", None)
        names = names_in(code) if isinstance(code, CodeType) else set()
        for kind, space in spaces.items():
            others = {name for name, one in space.items() if skips(one)}
            others |= not_stored_by(space["self"]) if isinstance(space, dict) and "self" in space else set()
            watches[path + kind] = Attributes(space, omitted | others, package)
            followed = [name for name in space if name == "self" or not watches[path + kind].omits(name)]
            waiting += [(f"{path}.{name}", space[name], names) for name in followed]
    for holder, (path, named, others) in members.items():
        if space := Members(holder, named):
            others |= {name for name, one in space.items() if skips(one)}
            watches[path] = Attributes(space, omitted | others, package)
    return watches


def _functions_in(holder: type | ModuleType, names: set[str]) -> dict[str, FunctionType]:
    """Return the program's functions of some `names` in a class or a Python module, and those they name."""
    found, waiting = dict[str, FunctionType](), sorted(names)
    for name in waiting:
        one = getattr_static(holder, name, None)
        one = one.__func__ if isinstance(one, classmethod | staticmethod) else one
        if isinstance(one, FunctionType) and not is_ours(one) and name not in (*found, "__init__"):
            found[name] = one
            waiting += sorted(names_in(one.__code__))
    return found


class StreamState:
    """Watches the stream of some `batches`, whose reading it takes over. Its `resume` is collective.

    Attributes:
        watches: What its function can change, by the name of a function.
        first: The checksum of this rank's first batch of the run; None if that is not known.
        has_withheld: `public` has left out a token that the stream got during the run.
    """

    def __init__(self, batches: Any):
        self.watches = watches_of(batches.samples.next_batch)
        self.first: int | None = None
        self.has_withheld = False
        self._world, self._read = batches.mesh.world, batches._next
        self._is_checked = False
        self._is_same_mesh = True
        batches.reading = self._checked_read
        self._secrets = Secrets()
        for name, one in (item for watch in self.watches.values() for item in watch.encoded().items()):
            self._secrets.noted(one.tree, name)

    def public(self, name: str, value: Encoded) -> Encoded:
        """Return a value without the secrets of the start, and without the passwords and tokens that came later.

        Any other text is the stream's data or its place, such as the key of a file or the token of a page.
        """
        return value._replace(tree=public_tree(value.tree, name, self._hides, self._secrets.hides))

    def _hides(self, name: str, text: str) -> bool:
        if self._secrets.hides(name, text):
            return True
        self.has_withheld |= (is_hidden := _is_credential(name, text))
        return is_hidden

    def resume(self, step: int, first: int, is_same_mesh: bool, lacks_state: bool, has_withheld: bool) -> bool:
        """Skip the batches before a `step`, if the stream is known to begin anew. Return whether it has.

        `first` is the stored checksum. The stream `lacks_state` if the checkpoint has none that fits these ranks.
        What it `has_withheld` may be its place, too, and so counts like an iterator.
        """
        self.first, self._is_same_mesh, done = first, is_same_mesh, 0
        if not self._on_any(lacks_state):
            if not self._on_any(has_withheld or any(holds_iterator(one.foreign) for one in self.watches.values())):
                return False
            self._is_checked, done = True, 1
            if not self._is_first(self._read(0)):
                return False
        for earlier in range(done, step):
            self._read(earlier)
        self._is_checked = True
        return True

    def _on_any(self, holds: bool) -> bool:
        return first_rank(self._world, holds) is not None

    def _is_first(self, batch: Any) -> bool:
        """Return whether the ranks have the run's first batch. On another mesh, one rank may be all that shows it."""
        is_first = _checksum(batch) == self.first
        return not self._on_any(not is_first) if self._is_same_mesh else self._on_any(is_first)

    def _checked_read(self, read: Callable[[int], Any], step: int) -> Any:
        """Return the batch of a `step`. If a resumed run gets its first batch again, skip those that it has had."""
        batch = read(step)
        if self._is_checked:
            return batch
        self._is_checked = True
        if not step:
            self.first = _checksum(batch)
        elif self.first is not None and self._is_first(batch):
            checksum, batch = _checksum(batch), read(step)
            if self._on_any(_checksum(batch) != checksum):  # else the step alone decides it
                for earlier in range(2, step + 1):
                    batch = read(earlier)
        return batch


def _is_credential(name: str, text: str) -> bool:
    """Return whether a text is a token that is not named as a place, or a URL with a login or a signature."""
    if re.fullmatch(r"\w+://\S+", text):
        return has_secret("", text)
    is_token = re.search("token|sig", name.lower()) and not re.search("page|next|continu|resum|sync", name.lower())
    return bool((is_token and has_secret(name, text)) or re.fullmatch(r"Bearer \S+", text))


def _checksum(batch: Any) -> int:
    return zlib.crc32(pickle.dumps(batch))
