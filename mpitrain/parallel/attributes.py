"""The state that a custom optimiser or strategy keeps in its attributes, without having declared it.

Each attribute becomes a tree that JSON holds. A checkpoint has the trees that differ from those of the start, so a
setting that no step changes stays the program's. An array like the object's values is only named in its tree: it is
stored as the other vectors are, and any mesh can take it.

    self.t = 3                 3
    self.past = [m, 0.5]       ["list", [["vector"], 0.5]]
    self.inner = Adam(values)  ["object", {"mean": ["vector"], "steps": ["array", "int64", [], "Aw...", false], ...}]
    self.world = world         ["same"]

Nothing is unpickled. So a resume fills the objects that the constructor has made, and can make only plain data.
"""

import base64
import json
import pickle
import random
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from types import GeneratorType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.files.tensor_files import dtype_named
from mpitrain.base.process.ownership import Owner, is_ours, owner_of
from mpitrain.errors import UsageError
from mpitrain.ops.tape.traced import is_array
from mpitrain.optim import Average, Optimiser
from mpitrain.world import Work

SEQUENCES: Mapping[str, Any] = {"list": list, "tuple": tuple, "set": set, "deque": deque}
GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
SAME = ["same"]
"""The tree of what is no state of the object, such as a function, a world, or a view of the values."""


class Holder(NamedTuple):
    """An object of the program that works on the range `span` of a vector.

    Attributes:
        names: Returns the names of the attributes that may be state.
        declared: Returns the arrays that are stored anyway, or need not be.
    """

    thing: Any
    span: slice
    names: Callable[[], Iterable[str]]
    declared: Callable[[], Iterable[Any]]


class Encoding:
    """The attributes of a `holder` as they are now.

    Attributes:
        names: All attributes.
        trees: The JSON of each attribute that has any state.
        vectors: The arrays that the trees only name, by their paths.
        frame: For each attribute, what a resume cannot make: the path and the kind of each such part.
    """

    def __init__(self, holder: Holder):
        self._count = holder.span.stop - holder.span.start
        self._declared = [array for array in holder.declared() if is_array(array)]
        self._paths = {id(holder.thing): ""}  # of the objects so far, so that a second reference stays one
        self.names = set(vars(holder.thing))
        self.trees: dict[str, str] = {}
        self.vectors: dict[str, Array] = {}
        self.frame: dict[str, set[tuple[str, str]]] = {}
        for name in holder.names():
            self._frame = set[tuple[str, str]]()
            self._has_state = self._has_ended_work = False
            tree = self._tree(vars(holder.thing)[name], name)
            if (self._has_state or not self._frame) and not self._has_ended_work:
                self.trees[name], self.frame[name] = json.dumps(tree), self._frame

    def _tree(self, value: Any, path: str) -> Any:
        if isinstance(value, np.generic) and value.dtype.kind in "biufc":
            return self._state(["scalar", *_packed(np.asarray(value))])
        if value is None or type(value) in (bool, int, float, str):
            return self._state(value)
        if isinstance(value, slice):
            return self._state(["slice", self._trees((value.start, value.stop, value.step), path)])
        if is_array(value) and any(_overlap(value, other) for other in self._declared):
            return self._fixed(path, "a view", SAME)
        if id(value) in self._paths:
            return ["again", self._paths[id(value)]]
        if is_array(value) and not value.dtype.hasobject and not value.dtype.names:
            self._paths[id(value)] = path
            if self._count and value.shape == (self._count,):
                self.vectors[path] = value
                return self._state(["vector", value.dtype.name])
            return self._state(["array", *_packed(to_host(value)), namespace(value) is not np])
        if isinstance(value, (dict, *SEQUENCES.values())):
            return self._container(value, path)
        if isinstance(value, GENERATORS):
            return self._fixed(path, "a generator", self._state(["generator", _state_of(value)]))
        if isinstance(value, Enum):
            return self._fixed(path, type(value).__name__, self._state(["member", value.name]))
        if isinstance(value, Work) and value.test():
            self._has_ended_work = True  # so the attribute has served the last step
            return SAME
        if _has_attributes(value):
            self._paths[id(value)] = path
            trees = {name: self._tree(one, f"{path}.{name}") for name, one in vars(value).items()}
            return self._fixed(path, type(value).__name__, ["object", trees])
        if (checksum := _checksum(value)) is not None:
            return self._fixed(path, f"{type(value).__name__} {checksum}", self._state(["same", checksum]))
        return self._fixed(path, "no data", SAME)

    def _container(self, value: Any, path: str) -> Any:
        """Return the tree of a dict or a sequence. One of a subclass can only be filled."""
        if isinstance(value, dict):
            keys = self._trees(value, f"{path}.keys") if not all(type(key) is str for key in value) else list(value)
            tree = ["dict", keys, [self._tree(one, f"{path}.{key}") for key, one in value.items()]]
        else:
            name = next(name for name, kind in SEQUENCES.items() if isinstance(value, kind))
            tree = [name, self._trees(value, path), getattr(value, "maxlen", None)]
        is_plain = type(value) in (dict, *SEQUENCES.values())
        return tree if is_plain else self._fixed(path, type(value).__name__, self._state(tree))

    def _trees(self, values: Iterable[Any], path: str) -> list[Any]:
        return [self._tree(one, f"{path}.{number}") for number, one in enumerate(values)]

    def _state(self, tree: Any) -> Any:
        self._has_state = True
        return tree

    def _fixed(self, path: str, kind: str, tree: Any) -> Any:
        self._frame.add((path, kind))
        return tree


def _overlap(array: Array, other: Array) -> bool:
    xp = namespace(array)
    return array is other or (xp is namespace(other) and bool(xp.may_share_memory(array, other)))


def _packed(array: np.ndarray) -> list[Any]:
    dtype = array.dtype.name if array.dtype.kind not in "SU" else array.dtype.str
    return [dtype, array.shape, base64.b64encode(array.tobytes()).decode()]


def _unpacked(dtype: str, shape: Sequence[int], text: str) -> np.ndarray:
    return np.frombuffer(base64.b64decode(text), dtype_named(dtype)).reshape(shape).copy()


def _has_attributes(value: Any) -> bool:
    """Return whether the attributes of a value are its state: it is an optimiser, or an object of the program's."""
    if isinstance(value, Optimiser | Average | SimpleNamespace):
        return True
    kinds = type(value).__mro__
    is_programs = owner_of(kinds[0]) is Owner.USER and not any(map(is_ours, kinds))
    return is_programs and hasattr(value, "__dict__") and not isinstance(value, type)


def _checksum(value: Any) -> int | None:
    """Return a number that changes with the state of a foreign object; None if it shows none."""
    if isinstance(value, Work | GeneratorType):  # they are under way
        return random.SystemRandom().getrandbits(32)
    if not (callable(value) or isinstance(value, np.dtype) or any(map(is_ours, type(value).__mro__))):
        with suppress(Exception):  # whatever a lock, a file or a module raises
            return zlib.crc32(pickle.dumps(value))
    return None


def _state_of(generator: Any) -> Any:
    """Return the state of a random generator in values that JSON holds."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    is_legacy = isinstance(generator, np.random.RandomState)
    state = generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state
    return json.loads(json.dumps(state, default=np.ndarray.tolist))


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1]), state[2]))
    else:
        generator.set_state(state)


class Decoding:
    """Gives a `holder` the attributes that some trees describe. Vectors get their memory, but not their numbers.

    If the trees are `of_other_shards`, an array that is no vector must have the shape that it has here.
    """

    def __init__(self, holder: Holder, values: Array, of_other_shards: bool):
        self._holder, self._xp, self._of_other_shards = holder, namespace(values), of_other_shards
        self._declared = [array for array in holder.declared() if is_array(array)]
        self._made: dict[str, Any] = {"": holder.thing}  # by their paths

    def fill(self, thing: Any, trees: Mapping[str, Any], path: str = "") -> None:
        """Set the attributes of an object, which lies at a `path` in the holder."""
        for name, tree in trees.items():
            vars(thing)[name] = self._value(tree, vars(thing).get(name), f"{path}.{name}" if path else name)

    def _value(self, tree: Any, old: Any, path: str) -> Any:
        """Return the value of a tree; if possible the `old` one, filled: others may refer to it."""
        match tree:
            case ["same", *_]:
                return old
            case ["again", first]:
                return self._made.get(first, old)
            case ["scalar", *packed]:
                return _unpacked(*packed)[()]
            case ["member", name]:
                return type(old)[name] if isinstance(old, Enum) else old
            case ["slice", parts]:
                return slice(*self._values(parts, (), path))
            case ["vector", dtype]:
                span = self._holder.span
                return self._array(self._xp.zeros(span.stop - span.start, dtype_named(dtype)), old, path, False)
            case ["array", *packed, is_on_device]:
                array = _unpacked(*packed)
                if self._of_other_shards and array.ndim and array.shape != getattr(old, "shape", None):
                    raise UsageError(
                        f"the saved {type(self._holder.thing).__name__} has self.{path} of shape {array.shape}, which "
                        f"only the same mesh and sharding can take: expected those, or an array like the values"
                    )
                return self._array(self._xp.asarray(array) if is_on_device else array, old, path, True)
            case ["generator", state]:
                if isinstance(old, GENERATORS):
                    _set_state(old, state)
                return old
            case ["object", trees]:
                if _has_attributes(old):
                    self._made[path] = old
                    self.fill(old, trees, path)
                return old
            case ["dict", keys, trees]:
                found = old if isinstance(old, dict) else {}
                pairs = zip(self._values(keys, (), f"{path}.keys"), trees, strict=True)
                items = {key: self._value(one, found.get(key), f"{path}.{key}") for key, one in pairs}
                found.clear()
                found.update(items)
                return found
            case [name, trees, length]:
                return self._sequence(SEQUENCES[name], trees, length, old, path)
        return tree

    def _values(self, trees: Sequence[Any], old: Sequence[Any], path: str) -> list[Any]:
        return [self._value(one, old[at] if at < len(old) else None, f"{path}.{at}") for at, one in enumerate(trees)]

    def _sequence(self, kind: Any, trees: Sequence[Any], length: int | None, old: Any, path: str) -> Any:
        items = self._values(trees, list(old) if isinstance(old, kind) else (), path)
        if kind is tuple:
            return getattr(old, "_make", tuple)(items)
        if not isinstance(old, kind):
            return deque(items, length) if kind is deque else kind(items)
        old.clear()
        (old.update if kind is set else old.extend)(items)
        return old

    def _array(self, new: Array, old: Any, path: str, has_numbers: bool) -> Array:
        """Return the `old` array, with the numbers of the `new` one, if it can stand for that; else the new one."""
        fits = type(old) is type(new) and (old.shape, old.dtype) == (new.shape, new.dtype)
        is_free = fits and not any(old is one for one in self._made.values())
        if is_free and not any(_overlap(old, other) for other in self._declared):
            if not has_numbers or bool((old == new).all()):
                new = old
            elif getattr(old.flags, "writeable", True):
                old[...] = new
                new = old
        self._made[path] = new
        return new


class CustomAttributes:
    """The state in the attributes of some `holders`, which together work on `values`."""

    def __init__(self, holders: Sequence[Holder], values: Array):
        self._holders, self._values, self._steps = holders, values, 0
        self.name = type(holders[0].thing).__name__
        self._start: list[Encoding] = []
        self.restored = set[str]()  # the attributes that a checkpoint has set

    def begin(self, again: bool = False) -> None:
        """Note what the attributes are at the start. Until a step or a resume, that can be done `again`."""
        if not self._start or (again and not (self._steps or self.restored)):
            self._start = [Encoding(holder) for holder in self._holders]
            for start in self._start:
                start.vectors.clear()

    def count_step(self) -> None:
        """Take note of a step. After steps 1, 2, 4 and so on, raise the error that a checkpoint would raise."""
        self._steps += 1
        if self._steps.bit_count() == 1:
            self.changes()

    def changes(self) -> list[dict[str, str]]:
        """Return for each holder the trees that differ from those of the start.

        Raises:
            UsageError: A resume could not restore one of them.
        """
        found = []
        for holder, start in zip(self._holders, self._start, strict=False):
            now = Encoding(holder)
            found.append({name: tree for name, tree in now.trees.items() if tree != start.trees.get(name)})
            for name in found[-1]:
                if new := now.frame[name] - start.frame.get(name, set()):
                    raise UsageError(
                        f"{self.name}: self.{min(new)[0]} changes, and no checkpoint can hold it: expected numbers, "
                        f"text, arrays, and lists or dicts of these; make other objects once in __init__, or keep "
                        f"them in a local variable"
                    )
        return found

    def restore(self, changes: Sequence[Mapping[str, str]], of_other_shards: bool) -> None:
        """Give the holders the attributes of the start with these `changes`. Then `set_vectors` must follow."""
        self.begin()
        for number, (holder, start) in enumerate(zip(self._holders, self._start, strict=True)):
            own = changes[min(number, len(changes) - 1)] if changes else {}
            for name in Encoding(holder).trees.keys() - start.names - own.keys():
                del vars(holder.thing)[name]
            trees = {name: json.loads(tree) for name, tree in (start.trees | dict(own)).items()}
            Decoding(holder, self._values, of_other_shards).fill(holder.thing, trees)
            self.restored.update(own)

    def vectors(self) -> dict[str, Array]:
        """Return the vectors by their paths; those of several holders are joined in new memory."""
        found: dict[str, Array] = {}
        for holder in self._holders:
            for path, vector in Encoding(holder).vectors.items():
                if len(vector) == len(self._values):
                    found[path] = vector
                else:
                    if path not in found:
                        found[path] = namespace(vector).zeros(len(self._values), vector.dtype)
                    found[path][holder.span] = vector
        return found

    def set_vectors(self, vectors: Mapping[str, Array]) -> None:
        """Fill the holders' vectors from those of them that are among the `vectors`."""
        for holder in self._holders:
            for path, vector in Encoding(holder).vectors.items():
                if path in vectors and getattr(vector.flags, "writeable", True):
                    vector[...] = namespace(vector).asarray(vectors[path][holder.span])


def holder_of_optimiser(optimiser: Any, span: slice) -> Holder:
    """Describe an optimiser that works on a `span` of the values."""
    names: Collection[str] = list(getattr(optimiser, "own", ()))

    def declared() -> list[Any]:
        return [getattr(optimiser, "values", None), *(optimiser.own.get(name) for name in names)]

    return Holder(optimiser, span, lambda: list(vars(optimiser)), declared)
