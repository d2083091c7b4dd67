"""The state that a custom optimiser or strategy keeps in its attributes, without having declared it.

The attributes are encoded like a layer's (nn/state_encoding.py). A checkpoint stores only attributes that changed since
the start, so a setting that no step changes stays as the program sets it. Three things are special here:

    a view of the values, or of declared state     is left as the constructor has made it
    an array with the shape of the values          is stored as the other vectors are, so that any mesh can take it
    an optimiser within the object                 has its attributes encoded, too
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.files.tensor_files import dtype_named
from mpitrain.base.process.ownership import is_ours, package_of
from mpitrain.errors import UsageError
from mpitrain.nn.state_encoding import (
    MISSING,
    Decoder,
    Digest,
    Encoded,
    Encoder,
    foreign_checksum,
    holds_iterator,
    not_stored_by,
)
from mpitrain.ops.tape.traced import is_array
from mpitrain.optim import Average, Optimiser
from mpitrain.world import Work

OF_ONE_STEP = ("_idle", "_lags", "_lag")
"""The attributes that an update sets in built-in optimisers before a step."""

UNDER_WAY = count()
"""A source of always new checksums, for iterators and pending work, which always count as changed."""


class Holder(NamedTuple):
    """A custom optimiser or strategy (`thing`) that works on the slice `span` of the parameter vector.

    Attributes:
        names: Returns the names of the attributes that may be state.
        declared: Returns the arrays that are stored anyway, or need not be.
    """

    thing: Any
    span: slice
    names: Callable[[], Iterable[str]]
    declared: Callable[[], Iterable[Any]]


class Snapshot(Encoder):
    """The encoded current attributes of a `holder`. `lasting` has the ids of the arrays that existed at the start.

    Attributes:
        names: The names of all attributes.
        entries: Each attribute that has any state. Its arrays may share their memory with the holder's.
        vectors: The arrays with one element per value in the holder's span, by path. The entries only name them.
        frame: For each attribute, the parts that only a constructor can make: their paths, classes and checksums.
    """

    def __init__(self, holder: Holder, lasting: Collection[int]):
        super().__init__(package_of(type(holder.thing)), lasting)
        self._count = holder.span.stop - holder.span.start
        self._declared = [array for array in holder.declared() if is_array(array)]
        self._around.add(id(holder.thing))
        self.names, omitted = set(vars(holder.thing)), {*not_stored_by(holder.thing), *OF_ONE_STEP}
        self.entries: dict[str, Encoded] = {}
        self.vectors: dict[str, Array] = {}
        self.frame: dict[str, set[tuple[str, str, int | None]]] = {}
        for name in (name for name in holder.names() if name not in omitted):
            self._frame = self.frame[name] = set()
            self._has_foreign = False
            self._has_ended_work = False  # then the attribute has only served the last step
            encoded = self.encode(name, vars(holder.thing)[name])
            if (_has_state(encoded.tree) or not (self._frame or self._has_foreign)) and not self._has_ended_work:
                self.entries[name] = encoded

    def _tree(self, name: str, value: Any) -> Any:
        tree: Any
        named = {"class": type(value).__qualname__, "module": type(value).__module__}
        is_whole = is_array(value) and not isinstance(value, np.generic) and not value.dtype.hasobject
        if is_whole and any(_overlap(value, other) for other in self._declared):
            tree = named | {"kind": "foreign", "checksum": None}
        elif is_whole and self._count and value.shape == (self._count,):
            self.vectors[name] = value
            return {"kind": "vector", "dtype": value.dtype.name, "in_place": id(value) in self._lasting}
        elif isinstance(value, Optimiser | Average) and id(value) not in self._around:
            self._around.add(id(value))
            omitted = {*not_stored_by(value), *OF_ONE_STEP, *(["own"] if is_ours(type(value)) else [])}
            parts = {key: self._tree(f"{name}.{key}", one) for key, one in vars(value).items() if key not in omitted}
            tree = named | {"kind": "object", "attributes": parts}
            self._around.remove(id(value))
        elif isinstance(tree := super()._tree(name, value), dict) and tree["kind"] == "foreign":
            has_ended = isinstance(value, Work) and value.test()
            self._has_ended_work |= has_ended
            tree["checksum"] = None if has_ended or id(value) in self._around else _checksum(value)
            if tree["checksum"] is None:
                self._has_foreign = True
                return tree
        else:
            return tree
        self._frame.add((name, tree["class"], tree.get("checksum")))
        return tree


def _overlap(array: Array, other: Array) -> bool:
    xp = namespace(array)
    return array is other or (xp is namespace(other) and bool(xp.may_share_memory(array, other)))


def _detached(value: Encoded) -> Encoded:
    """Return a copy of an encoded value. Arrays of zeros, the usual initial state, take no memory in the copy."""
    arrays = value.arrays.items()
    return value._replace(
        arrays={key: one.copy() if one.any() else np.broadcast_to(one.dtype.type(), one.shape) for key, one in arrays}
    )


def _checksum(value: Any) -> int | None:
    """Return a number that changes with the state of a foreign object; None if the object has no visible state."""
    if isinstance(value, Work) or holds_iterator([value]):
        return next(UNDER_WAY)
    if callable(value) or isinstance(value, np.dtype | slice) or any(map(is_ours, type(value).__mro__)):
        return None
    return foreign_checksum(value)


def _has_state(tree: Any) -> bool:
    """Return whether a tree holds any state. Views, stateless foreign objects and their containers hold none."""
    if not isinstance(tree, dict):
        return True
    if tree["kind"] == "foreign":
        return tree["checksum"] is not None
    if "items" not in tree and "attributes" not in tree:
        return True
    items = [one[1] if tree["kind"] == "dict" else one for one in tree.get("items", ())]
    return any(map(_has_state, [*items, *tree.get("attributes", {}).values()]))


class Restorer(Decoder):
    """A decoder that restores a `holder`'s attributes from a `Snapshot`. Vectors are allocated, but not filled.

    If the snapshot is `of_other_shards`, any other array must be a scalar or have the shape that it has in the holder.
    """

    def __init__(self, holder: Holder, values: Array, of_other_shards: bool):
        super().__init__(package_of(type(holder.thing)), namespace(values))
        self._holder, self._of_other_shards = holder, of_other_shards

    def restore(self, name: str, encoded: Encoded) -> None:
        """Set the holder's attribute `name` to the value `encoded`, an entry of a snapshot."""
        if (value := self.restored(encoded, vars(self._holder.thing).get(name, MISSING))) is not MISSING:
            vars(self._holder.thing)[name] = value

    def _value(self, tree: Any, own: Any, encoded: Encoded) -> Any:
        kind, span = isinstance(tree, dict) and tree["kind"], self._holder.span
        if kind == "vector":
            form = (span.stop - span.start,), dtype_named(tree["dtype"])
            fits = tree["in_place"] and is_array(own) and (own.shape, own.dtype) == form
            return own if fits else self.xp.zeros(*form)
        if kind == "array" and self._of_other_shards and tuple(tree["shape"]) not in ((), getattr(own, "shape", ())):
            raise UsageError(
                f"the saved {type(self._holder.thing).__name__} has self.{tree['name']} of shape {tuple(tree['shape'])}"
                f", which only the same mesh and sharding can take: expected those; if it is no state, name it in "
                f"not_stored"
            )
        return super()._value(tree, own, encoded)


class CustomAttributes:
    """The state in the attributes of some `holders`, which together work on `values`."""

    def __init__(self, holders: Sequence[Holder], values: Array):
        self._holders, self._values, self._steps = holders, values, 0
        self.name = type(holders[0].thing).__name__
        self._start: list[Snapshot] = []
        self._digests: list[dict[str, Digest]] = []  # of the start
        self._lasting: dict[int, Array] = {}
        self.restored = set[str]()  # the attributes that a checkpoint has set

    def begin(self, again: bool = False) -> None:
        """Record the initial attributes. With `again`, record them anew, unless a step or a resume has happened."""
        if not self._start or (again and not (self._steps or self.restored)):
            found = (Snapshot(holder, ()) for holder in self._holders)
            self._lasting = {id(array): array for one in found for array in (*one.arrays, *one.vectors.values())}
            self._start = [Snapshot(holder, self._lasting) for holder in self._holders]
            self._digests = [{name: one.digest() for name, one in start.entries.items()} for start in self._start]
            for start in self._start:
                start.entries = {name: _detached(one) for name, one in start.entries.items()}

    def count_step(self) -> None:
        """Count a step. After steps 1, 2, 4 and so on, raise the error that a checkpoint would raise."""
        self._steps += 1
        if self._steps.bit_count() == 1:
            self.changes()

    def changes(self) -> list[dict[str, Encoded]]:
        """Return for each holder the attributes that have changed since the start.

        Raises:
            UsageError: A resume could not restore one of them.
        """
        found = []
        for holder, start, digests in zip(self._holders, self._start, self._digests, strict=False):
            now = Snapshot(holder, self._lasting)
            found.append({name: one for name, one in now.entries.items() if one.digest() != digests.get(name)})
            for name in found[-1]:
                if new := now.frame[name] - start.frame.get(name, set()):
                    raise UsageError(
                        f"{self.name}: self.{min(path for path, *_ in new)} changes, and no checkpoint can hold it: "
                        f"expected numbers, arrays, or lists, dicts and objects of yours with these; make an inner "
                        f"optimiser in __init__; if it is no state, name it in not_stored"
                    )
        return found

    def restore(self, changes: Sequence[Mapping[str, Encoded]], of_other_shards: bool) -> None:
        """Reset the holders to their initial attributes and apply `changes`. Call `set_vectors` afterwards."""
        self.begin()
        for number, (holder, start) in enumerate(zip(self._holders, self._start, strict=True)):
            own = changes[min(number, len(changes) - 1)] if changes else {}
            for name in Snapshot(holder, self._lasting).entries.keys() - start.names - own.keys():
                del vars(holder.thing)[name]
            restorer, omitted = Restorer(holder, self._values, of_other_shards), not_stored_by(holder.thing)
            for name, encoded in (start.entries | dict(own)).items():
                if name not in omitted:
                    restorer.restore(name, encoded)
            self.restored.update(own)

    def vectors(self) -> dict[str, Array]:
        """Return the holders' vectors by path. The parts of several holders are joined in a new array."""
        found: dict[str, Array] = {}
        for holder in self._holders:
            for path, vector in Snapshot(holder, self._lasting).vectors.items():
                if len(vector) == len(self._values):
                    found[path] = vector
                else:
                    if path not in found:
                        found[path] = namespace(vector).zeros(len(self._values), vector.dtype)
                    found[path][holder.span] = vector
        return found

    def set_vectors(self, vectors: Mapping[str, Array]) -> None:
        """Copy each holder's span of `vectors` into the holder's writable vector with the same path."""
        for holder in self._holders:
            for path, vector in Snapshot(holder, self._lasting).vectors.items():
                if path in vectors and getattr(vector.flags, "writeable", True):
                    vector[...] = namespace(vector).asarray(vectors[path][holder.span])


def holder_of_optimiser(optimiser: Any, span: slice) -> Holder:
    """Return the `Holder` for an optimiser that works on a `span` of the values."""
    names: Collection[str] = list(getattr(optimiser, "own", ()))

    def declared() -> list[Any]:
        return [getattr(optimiser, "values", None), *(optimiser.own.get(name) for name in names)]

    return Holder(optimiser, span, lambda: list(vars(optimiser)), declared)
