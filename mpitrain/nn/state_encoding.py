"""Encodes the attributes of a program's object as plain values and arrays that a file can hold, without pickle.

    self.stats = {"mean": np.zeros(3), "seen": 7}

    tree      {"kind": "dict", "class": "dict", "items": [["mean", {"kind": "array", "name": "stats.mean", ...}], ...]}
    arrays    {"stats.mean": array([0., 0., 0.])}

The encoder descends into lists, tuples, sets, deques, dicts and objects of the program's classes. Anything else, such
as a file or a layer, is *foreign*: only its place is noted, and `restored` keeps the program's object there. A large
container, such as a corpus or a vocabulary, is foreign too, for as long as `Attributes` finds its contents unchanged.
Once the container has changed, it may be stored by columns (columns.py).
"""

import gc
import json
import marshal
import os
import pickle
import random
import sys
import zlib
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import cache, lru_cache, partial
from hashlib import blake2b
from itertools import chain, count, repeat
from operator import attrgetter, is_, methodcaller
from pathlib import PosixPath
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import namespace, to_host
from mpitrain.base.files.tensor_files import dtype_named
from mpitrain.base.messages.secrets import SHORTEST, is_secret, without_secrets
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.nn.columns import PLAIN, by_rows, column_of, stored_class, with_items
from mpitrain.nn.layer import Layer
from mpitrain.ops.tape.traced import Traced, constant

MISSING: Any = object()
"""The marker for an attribute that does not exist, or that cannot be rebuilt."""

OWN = {"kind": "own"}
"""The tree of a value that is not stored: restoring keeps the program's current value, of any class."""

HALVES = ("float16", "bfloat16")
CONTAINERS = (dict, list, deque, set, frozenset, tuple)
LARGE = 256  # items of a container
LONG = 10_000  # characters of a text
FACTORIES: dict[str, Any] = {"int": int, "float": float, "list": list, "dict": dict, "set": set}

AS_TEXT: dict[type, tuple[Any, Any]] = {
    complex: (repr, complex),
    Fraction: (str, Fraction),
    Decimal: (str, Decimal),
    bytes: (bytes.hex, bytes.fromhex),
    PosixPath: (str, PosixPath),
    date: (date.isoformat, date.fromisoformat),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    timedelta: (timedelta.total_seconds, lambda seconds: timedelta(seconds=seconds)),
}
"""For some immutable classes: the functions that convert a value to a JSON value, and back."""


class Digest(NamedTuple):
    """Two hashes of an attribute's value: one of its random `generators`' states, one of all its other `values`."""

    values: str
    generators: str


class Encoded(NamedTuple):
    """The encoded value of one attribute: a `tree` that names its `arrays` and its `generators`' JSON states."""

    tree: Any
    arrays: Mapping[str, np.ndarray]
    generators: Mapping[str, Any]

    @property
    def has_arrays(self) -> bool:
        """Whether the value is or holds an array. Python numbers and NumPy integers, such as sizes, do not count."""
        return bool(self.arrays) and _holds_array(self.tree)

    @property
    def is_foreign(self) -> bool:
        """Whether the value is a foreign object, of which nothing is stored."""
        return isinstance(self.tree, dict) and self.tree["kind"] == "foreign"

    def outline(self) -> str:
        """Return a hash of the tree, which ignores the arrays' contents and where the arrays are kept."""
        return digest_of(_without_places(self.tree))

    def digest(self) -> Digest:
        """Return the hashes of the value, by which a change is detected."""
        checksums = [zlib.crc32(np.ascontiguousarray(one).data) for one in self.arrays.values()]
        return Digest(digest_of([self.outline(), checksums]), digest_of(self.generators))


def _holds_array(tree: Any) -> bool:
    """Return whether a tree, or a part of it, is an array or a float of NumPy."""
    if isinstance(tree, dict) and tree.get("kind") == "array":
        is_whole = tree.get("as") == "scalar" and np.dtype(tree["dtype"]).kind in "iub"
        return not (is_whole or tree.get("as") == "number")
    parts = tree.values() if isinstance(tree, dict) else tree if isinstance(tree, list | tuple) else ()
    return any(map(_holds_array, parts))


def _without_places(tree: Any) -> Any:
    if isinstance(tree, list):
        return [one if type(one) in PLAIN else _without_places(one) for one in tree]
    if not isinstance(tree, dict):
        return tree
    omitted = ("in_place", "on_device", "traced") if tree.get("kind") == "array" else ()
    return {key: _without_places(one) for key, one in tree.items() if key not in omitted}


@lru_cache(maxsize=1 << 18)
def _has_secret(name: str, text: str) -> bool:
    return without_secrets(text, name) != text


def has_secret(name: str, text: str) -> bool:
    """Return whether the `text` called `name` holds a secret. A long text is data, and only its name is checked."""
    return is_secret(name, text) if len(text) > LONG else _has_secret(name, text)


def _is_password(name: str, text: str) -> bool:
    """Return whether a name alone makes a text a secret, as "password" does and "key" does not."""
    return bool(text) and _names_secrets(name)


@lru_cache(maxsize=1024)
def _names_secrets(name: str) -> bool:
    return is_secret(name, "?")


Hides = Callable[[str, str], bool]
"""A function of a text's name and the text, which returns True if the text must not be stored."""


def public_tree(tree: Any, name: str, hides: Hides = has_secret, in_lists: Hides = _is_password) -> Any:
    """Return the `tree` of the value `name` with each text that `hides` selects marked foreign, and so not stored.

    Texts in lists are tested by `in_lists` instead: a program may have collected ids or prose that look like passwords.
    """
    if not isinstance(tree, dict):
        return _foreign("str") if isinstance(tree, str) and hides(name, tree) else tree
    if tree["kind"] == "text" and tree["class"] == "bytes":
        with suppress(UnicodeDecodeError):
            return _foreign("bytes") if hides(name, bytes.fromhex(tree["text"]).decode()) else tree
    parts: dict[str, Any] = {}
    public = partial(public_tree, hides=hides, in_lists=in_lists)

    def public_items(items: list[Any], name: str, is_key: bool) -> list[Any]:
        texts = {one for one in items if type(one) is str}
        hidden = set(filter(partial(hides if is_key else in_lists, name), texts))
        return [public(one, name) if type(one) is dict else _foreign("str") if one in hidden else one for one in items]

    if "attributes" in tree:
        parts["attributes"] = {key: public(one, key) for key, one in tree["attributes"].items()}
    if "column" in tree:
        parts["column"] = with_items(tree["column"], name, public_items)
    elif tree["kind"] == "dict":
        parts["items"] = [[key, public(one, key if type(key) is str else "")] for key, one in tree["items"]]
    elif "items" in tree:
        parts["items"] = public_items(tree["items"], name, False)
    return tree | parts


def _foreign(kind: str) -> dict[str, str]:
    return {"kind": "foreign", "class": kind, "module": "builtins"}


class Secrets:
    """The secrets in the environment and in a program's initial values. Each start sets them, so none is stored."""

    def __init__(self) -> None:
        self._texts = set(_secrets_among(tuple(os.environ.items())))

    def noted(self, tree: Any, name: str) -> Any:
        """Note the secrets in the tree of a value that the program has made, and return the tree without them."""
        return public_tree(tree, name, self._note, self._note)

    def _note(self, name: str, text: str) -> bool:
        if is_hidden := has_secret(name, text):
            self._texts.add(text)
        return is_hidden

    def hides(self, name: str, text: str) -> bool:
        """Return whether `text` is a recorded secret, or whether its `name` alone makes it a secret."""
        return text in self._texts or _is_password(name, text)


@lru_cache(maxsize=1)
def _secrets_among(variables: tuple[tuple[str, str], ...]) -> list[str]:
    return [text for name, text in variables if len(text) >= SHORTEST and is_secret(name, text)]


def digest_of(value: Any) -> str:
    """Return a hash of a JSON-serialisable value."""
    return blake2b(json.dumps(value).encode(), digest_size=7).hexdigest()


class _StatePickler(pickle.Pickler):
    """A pickler whose output is only hashed. It also accepts itertools iterators, which Python 3.14 cannot pickle."""

    def reducer_override(self, thing: Any) -> Any:
        if type(thing).__module__ != "itertools":
            return NotImplemented
        parts = [one for one in gc.get_referents(thing) if not isinstance(one, type)]
        return list, (), None, iter([repr(thing)] if isinstance(thing, count | repeat) else parts)


def foreign_checksum(thing: Any) -> int | None:
    """Return a checksum of a foreign object's pickled state; None if pickling fails, as for a file or a lock."""
    with suppress(Exception):  # any error may come from a library's own way to be pickled
        _StatePickler(SimpleNamespace(write=(total := blake2b(digest_size=7)).update), 5).dump(thing)
        return int.from_bytes(total.digest())
    return None


def holds_iterator(objects: Iterable[Any]) -> bool:
    """Return whether any of `objects` is an iterator, whose position cannot be stored and may not show in a checksum.

    Closed files and writable files do not count as iterators.
    """
    return any(isinstance(one, Iterator) and not _is_closed_or_output(one) for one in objects)


def _is_closed_or_output(thing: Any) -> bool:
    with suppress(AttributeError):  # it is no file
        return bool(thing.closed or thing.writable())
    return hasattr(thing, "write")


def generator_state(value: Any) -> Any:
    """Return the state of a random generator of NumPy, Python or PyTorch in plain values; None for anything else."""
    if isinstance(value, np.random.Generator | np.random.RandomState | np.random.SeedSequence):
        return json.loads(json.dumps(_numpy_state(value), default=lambda array: np.asarray(array).tolist()))
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return json.loads(json.dumps(value.getstate()))
    if type(value) is getattr(sys.modules.get("torch"), "Generator", None):
        return value.get_state().tolist()
    return None


def _numpy_state(generator: Any) -> Any:
    """Return the state of a NumPy generator, with its seed sequence's state if that has spawned children."""
    if not isinstance(generator, np.random.Generator):
        return generator.state if isinstance(generator, np.random.SeedSequence) else generator.get_state(legacy=False)
    seeds: Any = generator.bit_generator.seed_seq
    return {**generator.bit_generator.state, **({"seeds": seeds.state} if _has_spawned(seeds) else {})}


def _has_spawned(seeds: Any) -> bool:
    return isinstance(seeds, np.random.SeedSequence) and seeds.n_children_spawned > 0


def set_generator_state(generator: Any, state: Any) -> None:
    """Give a generator a state that `generator_state` has returned."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
        seeds: Any = generator.bit_generator.seed_seq
        if isinstance(seeds, np.random.SeedSequence) and ("seeds" in state or _has_spawned(seeds)):
            set_generator_state(seeds, state.get("seeds", seeds.state | {"n_children_spawned": 0}))
    elif isinstance(generator, np.random.SeedSequence):
        np.random.SeedSequence.__init__(generator, **state)  # its attributes are read-only
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1]), state[2]))
    else:
        generator.set_state(sys.modules["torch"].ByteTensor(state))


def seed_generator(generator: Any, seed: int) -> None:
    """Seed a random generator of NumPy, Python or PyTorch: any object for which `generator_state` gives a state."""
    if isinstance(generator, np.random.Generator):
        bits = type(generator.bit_generator)(seed)
        set_generator_state(generator, {**bits.state, "seeds": np.random.SeedSequence(seed).state})
    elif isinstance(generator, np.random.SeedSequence):
        set_generator_state(generator, np.random.SeedSequence(seed).state)
    elif isinstance(generator, np.random.RandomState) and generator_state(generator)["bit_generator"] != "MT19937":
        generator.set_state(getattr(np.random, generator_state(generator)["bit_generator"])(seed).state)
    else:
        getattr(generator, "manual_seed", generator.seed)(seed % 2**32)


def is_numbers(value: Any) -> bool:
    """Return whether `value` is an array on any device, or a NumPy scalar. A read-only memory map does not count."""
    if isinstance(value, np.memmap):
        return bool(value.flags.writeable)
    return type(value) is np.ndarray or isinstance(value, np.generic) or namespace(value) is not np


@cache
def is_followed(kind: type, package: str) -> bool:
    """Return whether the encoder descends into objects of class `kind`. Classes in `package` count as the program's."""
    if kind in (SimpleNamespace, Namespace):
        return True
    if issubclass(kind, Layer | type):
        return False
    if issubclass(kind, CONTAINERS):
        return is_ours(kind) or package_of(kind) in ("builtins", "collections") or _is_custom(kind, package)
    bases = [base for base in kind.__mro__[1:] if base.__module__ not in ("builtins", "abc", "typing", "enum")]
    are_plain = all(_is_custom(base, package) or (is_ours(base) and "__init__" not in vars(base)) for base in bases)
    return are_plain and _is_custom(kind, package)


def _is_custom(kind: type, package: str) -> bool:
    owner = owner_of(kind)
    return owner is Owner.USER or (owner is Owner.LIBRARY and package_of(kind) == package)


class Encoder:
    """An encoder of attribute values. It collects the original `arrays`, `generators` and `foreign` objects in them.

    Args:
        package: The package of the program's classes, if it is installed like a library.
        lasting: The ids of arrays that the program has never replaced. They will be restored in place.
        constant: Given a path and the large container there, returns its `Contents` to leave it out; else None.
        by_columns: Whether to encode by columns (columns.py) the large containers that are not left out.
    """

    def __init__(
        self,
        package: str = "",
        lasting: Collection[int] = (),
        constant: "Callable[[str, Any], Contents | None] | None" = None,
        by_columns: bool = False,
    ):
        self._package, self._lasting, self._constant, self._by_columns = package, lasting, constant, by_columns
        self.arrays: list[Any] = []
        self.generators: list[Any] = []
        self.has_traced = False
        self.foreign: list[Any] = []
        self._around: set[int] = set()

    def encode(self, name: str, value: Any) -> Encoded:
        """Encode `value`, the attribute `name`. The result's arrays may share memory with `value`."""
        self._arrays, self._generators = dict[str, np.ndarray](), dict[str, Any]()
        is_number = type(value) in (bool, float) or (type(value) is int and abs(value) < 2**63)
        tree = self._array(name, np.array(value)) | {"as": "number"} if is_number else self._tree(name, value)
        return Encoded(tree, self._arrays, self._generators)

    def _tree(self, name: str, value: Any) -> Any:
        kind: Any = type(value)
        if kind in PLAIN:
            return value
        if kind is Traced:
            self.has_traced = True
            while type(value) is Traced:
                value = value.value
            return self._tree(name, value) | {"traced": True}
        if is_numbers(value) and (value.dtype.kind not in "OVT" or value.dtype.name in HALVES):
            self.arrays.append(value)
            tree = self._array(name, to_host(value)) | ({"as": "scalar"} if isinstance(value, np.generic) else {})
            return tree | {"on_device": namespace(value) is not np, "in_place": id(value) in self._lasting}
        tree = stored_class(kind)
        if kind in AS_TEXT:
            return tree | {"kind": "text", "text": AS_TEXT[kind][0](value)}
        if (state := generator_state(value)) is not None:
            self.generators.append(value)
            self._generators[name] = state
            return tree | {"kind": "generator", "name": name}
        has_parts = isinstance(value, CONTAINERS) or hasattr(value, "__dict__") or hasattr(kind, "__slots__")
        if id(value) in self._around or not (has_parts and is_followed(kind, self._package)):
            self.foreign.append(value)
            return tree | {"kind": "foreign"}
        if isinstance(value, Enum):
            return tree | {"kind": "enum", "name": value.name}
        is_large = isinstance(value, CONTAINERS) and len(value) >= LARGE
        if is_large and self._constant and (contents := self._constant(name, value)):
            self.arrays += contents.arrays
            self.foreign += contents.foreign
            return tree | {"kind": "foreign", "checksum": contents.checksum}
        self._around.add(id(value))
        tree |= self._parts(name, value)
        self._around.remove(id(value))
        return tree

    def _parts(self, name: str, value: Any) -> dict[str, Any]:
        """Return the tree's entries for the items of a container, and for the attributes of an object."""
        tree: dict[str, Any] = {"kind": next((one.__name__ for one in CONTAINERS if isinstance(value, one)), "object")}
        is_long = self._by_columns and isinstance(value, list | deque | dict) and len(value) >= LARGE
        if is_long and not isinstance(value, dict):
            tree["column"] = column_of(name, list(value), self)
        elif is_long and set(map(type, value)) <= {int, float}:  # a text may be the name of a secret
            tree |= {"keys": list(value), "column": column_of(name, list(value.values()), self)}
        elif isinstance(value, dict):
            pairs = list(value.items())
            tree["items"] = [[self._key(f"{name}.key", key), self._tree(f"{name}.{key}", one)] for key, one in pairs]
        elif isinstance(value, CONTAINERS):
            items = sorted(value, key=repr) if isinstance(value, set | frozenset) else list(value)
            encode = self._key if isinstance(value, set | frozenset) else self._tree
            tree["items"] = [one if type(one) in PLAIN else encode(f"{name}.{at}", one) for at, one in enumerate(items)]
        if isinstance(value, deque):
            tree["longest"] = value.maxlen
        if isinstance(value, defaultdict):
            tree["default"] = getattr(value.default_factory, "__qualname__", "")
        omitted = not_stored_by(value) if hasattr(type(value), "not_stored") else ()
        if attributes := {key: one for key, one in attributes_of(value).items() if key not in omitted}:
            tree["attributes"] = {key: self._tree(f"{name}.{key}", one) for key, one in attributes.items()}
        return tree

    def opens(self, rows: list[Any]) -> bool:
        """Return whether all items and attributes of `rows`, objects of one class, are to be stored."""
        kind: Any = type(rows[0])
        is_plain = is_followed(kind, self._package) and not hasattr(kind, "not_stored")
        return is_plain and not getattr(kind, "__slots__", ()) and self._around.isdisjoint(map(id, rows))

    def stack(self, name: str, arrays: list[Any]) -> dict[str, Any]:
        """Encode NumPy arrays or scalars of identical shape and dtype as one stacked column."""
        self.arrays += arrays
        places = {"on_device": False, "in_place": list(map(self._lasting.__contains__, map(id, arrays)))}
        each = {"as": "scalar"} if isinstance(arrays[0], np.generic) else {}
        return {"stack": self._array(name, np.array(arrays)) | places, "each": each}

    def _key(self, name: str, value: Any) -> Any:
        """Return the tree of a dict key or a set member. Neither is restored in place, so nothing is left out."""
        constant, self._constant = self._constant, None
        tree = self._tree(name, value)
        self._constant = constant
        return tree

    def _array(self, name: str, array: np.ndarray) -> dict[str, Any]:
        """Record an array in a dtype that every safetensors reader knows, and return the array's tree."""
        while name in self._arrays:
            name += "'"
        is_number = array.dtype.kind in "biufc" or array.dtype.name in HALVES
        tree: dict[str, Any] = {"kind": "array", "name": name, "shape": list(array.shape)}
        tree["dtype"] = array.dtype.name if is_number else array.dtype.str
        if array.dtype.name in HALVES:
            array = array.astype(np.float32)
        elif array.dtype.kind == "c":
            array = np.stack([array.real, array.imag], axis=-1)
        if array.dtype.kind not in "biuf" or array.dtype.itemsize > 8:
            array = np.frombuffer(array.tobytes(), np.uint8)
            tree["as_bytes"] = True
        if array.size:
            self._arrays[name] = array.astype(array.dtype.name, copy=False)
        return tree


class Contents:
    """The `checksum`, `arrays` and `foreign` objects of a container, taken level by level and class by class.

    `is_whole` is False if the container holds itself, or anything that needs an `Encoder`, such as a generator.
    Plain values that are the very objects of the `earlier` contents are not read again.
    """

    def __init__(self, container: Any, package: str, earlier: "Contents | None" = None):
        self._package, self._seen = package, set[int]()
        self._plain: list[tuple[list[Any], int]] = []  # each group of plain values, and its checksum
        self._earlier = [] if earlier is None else earlier._plain
        self.checksum, self.arrays, self.foreign = 0, list[Any](), list[Any]()
        self.is_whole = self._take([container])
        self._of_bytes = None if self.arrays or self.foreign else _checksum_of_bytes(container)

    def are_plainly_in(self, container: Any) -> bool:
        """Return whether `container`, in this process, has these contents; False if a quick check cannot tell."""
        return self._of_bytes is not None and self._of_bytes == _checksum_of_bytes(container)

    def _note(self, values: Any) -> None:
        self.checksum = zlib.crc32(marshal.dumps(values, 2), self.checksum)  # version 2 ignores shared objects

    def _take(self, items: list[Any]) -> bool:
        known, checksum = self._earlier[len(self._plain)] if len(self._plain) < len(self._earlier) else (None, 0)
        is_known = known is not None and len(known) == len(items) and all(map(is_, known, items))
        if is_known or (kinds := set(map(type, items))) <= set(PLAIN):
            self._plain.append((items, checksum if is_known else zlib.crc32(marshal.dumps(items, 2))))
            self._note(self._plain[-1][1])
            return True
        if len(kinds) == 1:
            return self._take_alike(items)
        order = {kind: number for number, kind in enumerate(dict.fromkeys(map(type, items)))}
        self._note([order[type(one)] for one in items])
        return all(self._take([one for one in items if type(one) is kind]) for kind in order)

    def _take_alike(self, items: list[Any]) -> bool:
        first = items[0]
        kind: Any = type(first)
        self._note(kind.__qualname__)
        if kind is np.ndarray or isinstance(first, np.generic):
            dtypes = dict.fromkeys(map(attrgetter("dtype"), items))
            if any(dtype.kind not in "biufcSU" for dtype in dtypes):
                return False
            self.arrays += items
            self._note([repr(dtypes), *map(zlib.crc32, map(methodcaller("tobytes"), items))])
            self._note([*map(attrgetter("shape"), items)])
            return True
        if kind in AS_TEXT or isinstance(first, Enum):
            return self._take([*map(repr, items)])
        if kind is Traced or is_numbers(first) or generator_state(first) is not None:
            return False
        if not is_followed(kind, self._package):
            self.foreign += items
            return True
        if isinstance(first, set | frozenset):  # whose order differs between processes
            self._note([sum(map(zlib.crc32, map(str.encode, map(repr, one)))) for one in items])
            return set(map(type, chain.from_iterable(items))) <= {*PLAIN, bytes}
        parts = [*chain.from_iterable(items)] if isinstance(first, CONTAINERS) else []
        values = [*chain.from_iterable(map(dict.values, items))] if isinstance(first, dict) else []
        named = [*map(attributes_of, items)] if kind not in CONTAINERS else []
        self._note([*map(len, items)] if parts else [])
        if not self._seen.isdisjoint(addresses := set(map(id, items))):
            return False
        self._seen |= addresses
        is_whole = self._take(parts) and self._take(values) and self._take(named)
        self._seen -= addresses
        return is_whole


def _checksum_of_bytes(container: Any) -> int | None:
    with suppress(ValueError):  # it holds objects
        return zlib.crc32(marshal.dumps(container, 2))
    return None


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes of an object by name, including attributes in slots."""
    has_slots = hasattr(type(value), "__slots__") and not isinstance(value, CONTAINERS)
    slots = [vars(base).get("__slots__", ()) for base in type(value).__mro__] if has_slots else []
    every = chain.from_iterable([one] if isinstance(one, str) else one for one in slots)
    names = [name for name in every if not name.startswith("__") and hasattr(value, name)]
    return {**getattr(value, "__dict__", {}), **{name: getattr(value, name) for name in names}}


class Decoder:
    """A decoder that rebuilds values from the results of an `Encoder`.

    Args:
        package: As for `Encoder`.
        xp: The array module for arrays that were on a device when they were encoded.
        in_place: Whether to refill existing containers, objects and lasting arrays, which other code may refer to.
            Or the ids of the only ones to refill.
    """

    def __init__(self, package: str = "", xp: ModuleType = np, in_place: bool | Collection[int] = True):
        self.package = package
        self.xp = xp
        self._refills = lambda own: in_place if isinstance(in_place, bool) else id(own) in in_place
        self._classes: dict[tuple[str, str], Any] = {("builtins", kind.__name__): kind for kind in CONTAINERS}

    def restored(self, encoded: Encoded, own: Any = MISSING) -> Any:
        """Decode a value to replace the current value `own`. Return `MISSING` if `own` lacks a foreign object."""
        tree = by_rows(encoded.tree, arrays := dict(encoded.arrays))
        return self._value(tree, own, encoded._replace(arrays=arrays))

    def _value(self, tree: Any, own: Any, encoded: Encoded) -> Any:
        if not isinstance(tree, dict):
            return tree
        if tree["kind"] == "array":
            return self._array(tree, own, encoded)
        if tree["kind"] == "own":
            return own
        if type(own).__qualname__ != tree["class"]:
            own = MISSING
        if tree["kind"] == "foreign":
            return own
        if tree["kind"] == "generator":
            return self._generator(tree, own, encoded.generators.get(tree["name"]))
        if tree["kind"] == "text":
            return next(read for kind, (_, read) in AS_TEXT.items() if kind.__name__ == tree["class"])(tree["text"])
        if (kind := self._class(tree["module"], tree["class"]) if own is MISSING else type(own)) is None:
            return MISSING
        return kind[tree["name"]] if tree["kind"] == "enum" else self._filled(tree, kind, own, encoded)

    def _class(self, module: str, name: str) -> Any:
        """Find the class `name` among this process's classes that `is_followed` accepts; None if there is none.

        A class of the program may be in another module now, as one of `__main__` is.
        """
        if (module, name) not in self._classes:
            named = [kind for kind in _subclasses(object, set()) if kind.__qualname__ == name]
            named = [kind for kind in named if stored_class(kind)["module"] == module] or [
                k for k in named if not is_ours(k)
            ]
            self._classes[module, name] = next((kind for kind in named if is_followed(kind, self.package)), None)
        return self._classes[module, name]

    def _array(self, tree: Any, own: Any, encoded: Encoded) -> Any:
        dtype, shape = dtype_named(tree["dtype"]), tuple(tree["shape"])
        if "fill" in tree:  # one number stands for all; see training/weights/exported_state.py
            array = np.full(shape, tree["fill"])
        elif tree["name"] not in encoded.arrays:
            return np.empty(shape, dtype) if 0 in shape else own
        elif tree.get("as_bytes"):
            array = np.array(encoded.arrays[tree["name"]], np.uint8, order="C").view(dtype)
        elif dtype.kind == "c":
            array = np.array(encoded.arrays[tree["name"]], np.finfo(dtype).dtype, order="C").view(dtype)
        else:
            array = np.array(encoded.arrays[tree["name"]], order="C")
        array = array.astype(dtype, copy=False).reshape(shape)
        if "as" in tree:
            number = array.item() if tree["as"] == "number" else array[()]
            return constant(number) if "traced" in tree else number
        if self._refills(own) and is_numbers(own) and (own.shape, own.dtype) == (shape, dtype) and "traced" not in tree:
            if to_host(own).tobytes() == array.tobytes():  # it may be a view of the weights
                return own
            if tree["in_place"] and not isinstance(own, np.generic) and getattr(own.flags, "writeable", True):
                own[...] = namespace(own).asarray(array)
                return own
        if tree["on_device"]:
            array = (self.xp if namespace(own) is np else namespace(own)).asarray(array)
        return constant(array) if "traced" in tree else array

    def _generator(self, tree: Any, own: Any, state: Any) -> Any:
        if state is not None and own is MISSING:
            kind = getattr(np.random, state.get("bit_generator", ""), None) if isinstance(state, dict) else None
            if kind is not None and issubclass(kind, np.random.BitGenerator):
                own = (np.random.Generator if tree["class"] == "Generator" else np.random.RandomState)(kind(0))
            elif tree["class"] == "Random":
                own = random.Random(0)
            elif tree["class"] == "SeedSequence":
                own = np.random.SeedSequence(0)
        if state is not None and own is not MISSING:
            set_generator_state(own, state)
        return own

    def _filled(self, tree: Any, kind: Any, own: Any, encoded: Encoded) -> Any:
        """Rebuild a container or an object from its `tree`, without running any constructor of the program."""
        items = self._items(tree, own, encoded)
        if tree["kind"] in ("tuple", "frozenset"):
            if any(one is MISSING for one in items):
                return MISSING
            found = (tuple if tree["kind"] == "tuple" else frozenset).__new__(kind, items)
        else:
            found = own if self._refills(own) and own is not MISSING else self._empty(tree, kind, own)
        if found is MISSING:
            return MISSING
        if isinstance(found, dict):
            found.clear()
            for key, one in items:
                if key is not MISSING and one is not MISSING:
                    found[key] = one
        elif isinstance(found, list | deque | set):
            found.clear()
            (found.update if isinstance(found, set) else found.extend)(None if x is MISSING else x for x in items)
        for name, part in tree.get("attributes", {}).items():
            one = self._value(part, attributes_of(own).get(name, MISSING), encoded)
            if one is not MISSING and not name.startswith("__"):
                object.__setattr__(found, name, one)
        return found

    def _items(self, tree: Any, own: Any, encoded: Encoded) -> list[Any]:
        if tree["kind"] == "dict":
            pairs = ((self._value(key, MISSING, encoded), one) for key, one in tree["items"])
            known = {} if own is MISSING else own
            stored = [(key, self._value(one, known.get(key, MISSING), encoded)) for key, one in pairs]
            return [*known.items(), *stored] if tree.get("is_partial") else stored
        known = dict(enumerate(own)) if isinstance(own, list | tuple | deque) else {}
        return [self._value(one, known.get(at, MISSING), encoded) for at, one in enumerate(tree.get("items", ()))]

    def _empty(self, tree: Any, kind: Any, own: Any) -> Any:
        base: Any = next(
            (one for one in kind.__mro__ if one.__module__ in ("builtins", "collections", "types")), object
        )
        found = base.__new__(kind)
        if isinstance(found, deque):
            deque.__init__(found, maxlen=tree["longest"])
        if isinstance(found, defaultdict):
            found.default_factory = FACTORIES.get(tree["default"]) if own is MISSING else own.default_factory
            return found if found.default_factory is not None else MISSING
        return found


def _subclasses(kind: type, seen: set[int]) -> Iterator[type]:
    """Yield all subclasses of a class, the newest first."""
    subclasses: list[type] = type.__subclasses__(kind)
    for one in reversed(subclasses):
        if id(one) not in seen:
            seen.add(id(one))
            yield one
            yield from _subclasses(one, seen)


class Attributes:
    """A watch that detects changes to the named values in a `space`, such as the attributes of an object.

    Args:
        space: The values by name.
        omitted: The names that are no state.
        package: As for `Encoder`.
        are_weights: Whether the values go with the weights to programs that start with others: no arrays are left out.

    Attributes:
        first: The digest of each value as it was at first.
        lengths: The initial length of each list or deque.
        made: The encoded initial values. Values with arrays share their memory, and are kept only if `are_weights`.
        foreign: The foreign objects in the initial values.
        known_to_change: The names that count as changed, whatever their values are.
    """

    def __init__(
        self,
        space: MutableMapping[str, Any],
        omitted: Collection[str] = (),
        package: str = "",
        are_weights: bool = False,
    ):
        self.space, self._omitted, self.package, self._are_weights = space, omitted, package, are_weights
        self.known_to_change: set[str] = set()
        self._large: dict[str, Contents] = {}  # of the large containers that have never changed, by path
        encoded = self.encoded(None, met := Encoder(package, (), self._note_large, not are_weights))
        self._lasting, self.foreign = dict(zip(map(id, met.arrays), met.arrays, strict=True)), met.foreign
        self.first = {name: one.digest() for name, one in encoded.items()}
        self.lengths = {name: len(space[name]) for name in encoded if isinstance(space[name], list | deque)}
        self.made = {name: one for name, one in encoded.items() if are_weights or not one.has_arrays}

    def _note_large(self, path: str, container: Any) -> Contents | None:
        contents = Contents(container, self.package)
        items = container.values() if isinstance(container, dict) else container
        is_needed = self._are_weights and (contents.arrays or type(None) in map(type, items))  # None: filled on demand
        if contents.is_whole and not is_needed:
            self._large[path] = contents
            return contents
        return None

    def _constant(self, path: str, container: Any) -> Contents | None:
        if (first := self._large.get(path)) is not None:
            now = first if first.are_plainly_in(container) else Contents(container, self.package, first)
            if now.is_whole and now.checksum == first.checksum:
                return now
        self._large.pop(path, None)
        return None

    def omits(self, name: str) -> bool:
        """Return whether `name` is omitted, because it is not state."""
        return name in self._omitted

    def names(self) -> list[str]:
        """Return the names that are in the space now, except the omitted names."""
        return [name for name in self.space if name not in self._omitted]

    def encoded(self, names: Collection[str] | None = None, encoder: Encoder | None = None) -> dict[str, Encoded]:
        """Return the encoded current values of `names`; by default, of all names."""
        encoder = encoder or Encoder(self.package, self._lasting, self._constant, not self._are_weights)
        return {name: encoder.encode(name, self.space[name]) for name in (self.names() if names is None else names)}

    def whole(self, name: str) -> Encoded:
        """Encode the value `name` with all its large containers, for a program that may start with other contents."""
        return Encoder(self.package, self._lasting).encode(name, self.space[name])

    def walked(self, names: Collection[str] | None = None) -> Encoder:
        """Return an encoder that has collected the arrays, generators and foreign objects in `names` (or in all)."""
        self.encoded(names, encoder := Encoder(self.package, (), self._constant, not self._are_weights))
        return encoder

    def changed(self) -> dict[str, Encoded]:
        """Return the encoded values that have changed since the watch began, or are `known_to_change`."""
        now = self.encoded().items()
        return {name: one for name, one in now if name in self.known_to_change or one.digest() != self.first.get(name)}

    def restore(self, name: str, encoded: Encoded, xp: ModuleType = np) -> None:
        """Set `name` to its `encoded` value, if that can be rebuilt. Arrays that were on a device go to `xp`."""
        if name not in self._omitted:
            value = Decoder(self.package, xp).restored(encoded, self.space.get(name, MISSING))
            if value is not MISSING:
                self.space[name] = value

    def reseed(self, names: Collection[str], salt: int) -> None:
        """Seed the generators of some `names` by their states and a `salt`, so that they repeat nothing."""
        for generator in self.walked([name for name in self.names() if name in names]).generators:
            seed_generator(generator, int(digest_of([generator_state(generator), salt]), 16))

    def forget_traced(self) -> None:
        """Reset or delete each attribute that had no arrays at first and now holds a module's traced results."""
        for name in self.names():
            if name not in self.known_to_change and self.walked([name]).has_traced:
                if name in self.made and not self.made[name].has_arrays:
                    self.restore(name, self.made[name])
                elif name not in self.first:
                    del self.space[name]


def not_stored_by(thing: object) -> set[str]:
    """Return the names of the attributes of an object that no run is to store."""
    return names_in(thing, "not_stored")


def names_in(thing: object, setting: str) -> set[str]:
    """Return all names that the attribute `setting` lists on an object, on its class and on the base classes."""
    found = set[str]()
    for holder in (thing, *type(thing).__mro__):
        with suppress(KeyError, TypeError):
            names = vars(holder)[setting]
            found.update([names] if isinstance(names, str) else names)
    return found
