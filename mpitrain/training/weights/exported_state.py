"""Choose which changing attributes of custom layers go into a weights file. The others may hold samples.

A file gets the first of these parts that gives the same outputs as the whole attribute, for any numbers in the rest:

    declared    the arrays that the program created, if they keep their shapes; and its numbers and short strings
    steady      everything except the arrays whose shapes depend on the batch
    the whole

If no trial can decide, the file gets single numbers, and records that the rest is missing; see nn/state_in_weights.py.
"""

import json
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache, partial
from math import prod
from types import ModuleType
from typing import Any, Protocol

import numpy as np

from mpitrain.nn.state_encoding import LARGE, MISSING, OWN, Attributes, Decoder, Encoded
from mpitrain.nn.state_in_weights import Stored, arrays_in
from mpitrain.world import World

DECLARED, STEADY, WHOLE, IN_DOUBT = range(4)

SPOILT = (-1e4, 1e4)
"""Test values for the numbers that a file omits. One of the two flips the result of any ordinary comparison."""

LONGEST_WORD = 32
"""The maximum length of a string that counts as a setting, such as the name of a phase."""


class Forwards(Protocol):
    """The trial forward passes that `NeededAttributes` runs; see checks/trial.py."""

    def after_forwards(self, look: Callable[[], object]) -> None: ...

    def comparison(self) -> Callable[[Callable[[], object]], bool] | None: ...


class NeededAttributes:
    """The parts of changing attributes that a model's outputs need, by keys such as `block/mean`.

    `made` returns an attribute's value before any training, or None if it did not exist.
    """

    def __init__(self, made: Callable[[str], Encoded | None]):
        self._made = made
        self._is_steady: dict[tuple[str, str], bool] = {}  # by key, and the name of an array
        self._levels: dict[str, int] = {}

    def sorted_out(self, stored: Mapping[str, Stored]) -> dict[str, Stored]:
        """Mark the part of each attribute that a file gets, as the last trial found. Untested ones stay whole."""
        found = dict(stored)
        for key in _changing(stored):
            level, whole = self._levels.get(key, WHOLE), stored[key].value.tree
            if (tree := self._part(key, whole, level)) != whole:
                found[key] = stored[key]._replace(in_files=tree, is_in_doubt=level == IN_DOUBT)
        return found

    def _part(self, key: str, tree: Any, level: int) -> Any:
        """Return the part of an attribute's tree that a file gets at a `level`."""
        if level == WHOLE or (level == IN_DOUBT and _is_few(tree)):
            return tree
        tree = _mapped(tree, lambda one: one if self._is_steady.get((key, _name(one)), True) else OWN)
        return tree if level == STEADY else OWN if (made := self._made(key)) is None else declared(tree, made.tree)

    def try_out(
        self,
        world: World,
        stored: Mapping[str, Stored],
        working: Mapping[str, Attributes],
        make_trial: Callable[[], Forwards],
        xp: ModuleType,
    ) -> None:
        """Find the attribute parts that the outputs need. `working` has this rank's watches by path. Collective."""
        keys, trial = [key for key in _changing(stored) if self._levels.get(key) != WHOLE], cache(make_trial)
        places = ((key, *key.rpartition("/")[::2]) for key in keys)
        own = {key: (working[path], name) for key, path, name in places if path in working}
        own = {key: (watch, name) for key, (watch, name) in own.items() if name in watch.space}

        def anywhere(among: list[Any], holding: Collection[Any]) -> list[Any]:
            flags = world.allreduce(np.array([one in holding for one in among], np.int32), "max") if among else ()
            return [one for one, flag in zip(among, flags, strict=True) if flag]

        def shapes() -> set[tuple[str, str, str]]:
            trees = {key: watch.whole(name).tree for key, (watch, name) in own.items() if name in watch.space}
            return {(key, one["name"], str(one["shape"])) for key, tree in trees.items() for one in arrays_in(tree)}

        arrays = ((key, one["name"]) for key in keys for one in arrays_in(stored[key].value.tree) if one["shape"])
        if new := [one for one in arrays if one not in self._is_steady]:
            before, varying = shapes(), set[tuple[str, str]]()
            trial().after_forwards(lambda: varying.update(one[:2] for one in before - shapes()))
            self._is_steady |= dict.fromkeys(new, True) | dict.fromkeys(anywhere(new, varying), False)
        trees = {key: stored[key].value.tree for key in keys}
        keys = anywhere(keys, [key for key, tree in trees.items() if self._part(key, tree, DECLARED) != tree])
        if not keys or (is_same := trial().comparison()) is None:
            self._levels |= dict.fromkeys(keys, IN_DOUBT)
            return

        def suffice(levels: Mapping[str, int]) -> bool:
            return all(is_same(partial(self._change, own, levels, number, xp)) for number in (None, *SPOILT))

        levels = {key: STEADY if self._levels.get(key) == STEADY else DECLARED for key in keys}
        if not suffice(levels):
            levels = {}
            for key in keys:
                levels[key] = next((one for one in (DECLARED, STEADY) if suffice(levels | {key: one})), WHOLE)
        self._levels |= levels

    def _change(
        self, own: Mapping[str, tuple[Attributes, str]], levels: Mapping[str, int], number: float | None, xp: ModuleType
    ) -> None:
        """Set attributes as a new model would load them from a file, or write `number` into the omitted parts."""
        for key in (key for key, level in levels.items() if key in own and level != WHOLE):
            watch, name = own[key]
            now, value, decoder = watch.whole(name), watch.space[name], Decoder(watch.package, xp, in_place=False)
            part = self._part(key, now.tree, levels[key])
            if number is None:
                first = MISSING if (made := self._made(key)) is None else decoder.restored(made, value)
                value = decoder.restored(now._replace(tree=part), first)
            else:
                kept = {one["name"] for one in arrays_in(part)}
                arrays = {at: one if at in kept else _filled(one, number) for at, one in now.arrays.items()}
                value = decoder.restored(Encoded(_spoilt(now.tree, part, number), arrays, now.generators), value)
            watch.space[name] = value
            if value is MISSING:
                del watch.space[name]


def _changing(stored: Mapping[str, Stored]) -> list[str]:
    return sorted(key for key, one in stored.items() if not (one.is_constant or one.own_values))


def declared(tree: Any, made: Any) -> Any:
    """Return `tree` with `OWN` for each part that the original tree, `made`, lacks. Numbers may have changed."""
    if _shape(tree) is not None:
        return tree if _shape(tree) == _shape(made) else OWN
    if tree is None or (isinstance(tree, str) and len(tree) <= LONGEST_WORD):
        return tree
    was_large = isinstance(made, dict) and "checksum" in made  # a watch has left out its plain values
    if tree in (OWN, made) or (was_large and len(_parts(tree)) >= LARGE and not any(arrays_in(tree))):
        return tree
    if not (isinstance(tree, dict) and isinstance(made, dict) and tree["kind"] == made["kind"]):
        return OWN
    if tree["kind"] in ("text", "set", "frozenset"):
        return OWN
    first = _parts(made)
    parts = {at: declared(one, first[at]) for at, one in _parts(tree).items() if at in first}
    if tree["kind"] in ("list", "deque", "tuple"):
        is_queue = tree["kind"] != "tuple" and OWN in parts.values()  # whose items all come the same way
        if is_queue or len(tree["items"]) != len(made["items"]):
            return OWN
    return _with_parts(tree, parts)


def _parts(tree: Any) -> dict[tuple[str, Any], Any]:
    """Return the subtrees of a tree's attributes and items, keyed by their positions."""
    if not isinstance(tree, dict):
        return {}
    items = tree.get("items", ())
    named = ((json.dumps(key), one) for key, one in items) if tree["kind"] == "dict" else enumerate(items)
    found = {("attributes", name): one for name, one in tree.get("attributes", {}).items()}
    return found | {("items", at): one for at, one in named}


def _with_parts(tree: Any, parts: Mapping[tuple[str, Any], Any]) -> Any:
    """Return a copy of `tree` whose subtrees are replaced by `parts`, in the format of `_parts`."""
    items = [[json.loads(at), one] if type(at) is str else one for (kind, at), one in parts.items() if kind == "items"]
    found = {"items": items, "attributes": {at: one for (kind, at), one in parts.items() if kind == "attributes"}}
    return {key: found.get(key, one) for key, one in tree.items()}


def _mapped(tree: Any, change: Callable[[Any], Any]) -> Any:
    """Return a copy of `tree` with `change` applied to each leaf."""
    parts = _parts(tree)
    return _with_parts(tree, {at: _mapped(one, change) for at, one in parts.items()}) if parts else change(tree)


def _leaves(tree: Any) -> Iterator[Any]:
    yield from (leaf for one in parts.values() for leaf in _leaves(one)) if (parts := _parts(tree)) else [tree]


def _spoilt(tree: Any, kept: Any, number: float) -> Any:
    """Return a copy of `tree` in which `number` replaces each Python number outside the `kept` part."""
    if parts := _parts(tree):
        of_kept = _parts(kept)
        return _with_parts(tree, {at: _spoilt(one, of_kept.get(at, OWN), number) for at, one in parts.items()})
    return _filled(np.array(tree), number).item() if kept == OWN and isinstance(tree, int | float) else tree


def _filled(array: np.ndarray, number: float) -> np.ndarray:
    """Return an array like `array`, filled with `number` or with the nearest value of its dtype."""
    if array.dtype.kind in "iu":
        return np.full_like(array, np.clip(number, np.iinfo(array.dtype).min, np.iinfo(array.dtype).max))
    return np.full_like(array, number > 0 if array.dtype == bool else number)


def _is_few(tree: Any) -> bool:
    """Return whether a tree has too few numbers to be a sample: one, or a pair such as a range."""
    return sum(prod(_shape(one) or ()) + (len(one) if isinstance(one, str) else 0) for one in _leaves(tree)) <= 2


def _name(tree: Any) -> str:
    return tree.get("name", "") if isinstance(tree, dict) else ""


def _shape(tree: Any) -> list[int] | None:
    """Return the shape of an array or a number; None for anything else."""
    if isinstance(tree, dict):
        return tree["shape"] if tree["kind"] == "array" else None
    return [] if isinstance(tree, int | float) else None
