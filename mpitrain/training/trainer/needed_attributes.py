"""Which of the attributes that a training changes belong in a file of weights. The others may be samples.

    declared    arrays and numbers that the program has made, and whose shapes stay: always there
    the rest    there if the outputs change without it, or with NaN in its place

If no trial can tell, the file says that it lacks the attribute; see nn/layer_attributes.py.
"""

import json
from collections.abc import Callable, Collection, Mapping
from functools import partial
from types import ModuleType
from typing import Any, Protocol

import numpy as np

from mpitrain.nn.attributes import LARGE, MISSING, OWN, Attributes, Decoder, Encoded
from mpitrain.nn.layer_attributes import Stored, array_names
from mpitrain.world import World

Change = Callable[[], object]


class Forwards(Protocol):
    """The trials that this needs; see trial.py."""

    def after_forwards(self, look: Callable[[], object]) -> None: ...

    def comparison(self) -> Callable[[Change], bool] | None: ...


class NeededAttributes:
    """Sorts out the attributes in some `watches` by path, and knows them by keys such as `block/mean`."""

    def __init__(self, watches: Mapping[str, Attributes]):
        self._made = {f"{path}/{name}": one for path, watch in watches.items() for name, one in watch.made.items()}
        self._tried = set[tuple[str, str]]()  # each key with the arrays that have seemed declared in a trial
        self._reshaped = set[str]()  # the keys in which a forward gives other shapes to these
        self._is_needed: dict[str, bool | None] = {}

    def sorted_out(self, stored: Mapping[str, Stored]) -> dict[str, Stored]:
        """Return attributes with what the last trial has found. Those that it has not seen are whole."""
        found = dict(stored)
        for key in (key for key in _changing(stored) if not self._is_needed.get(key, True)):
            if (tree := self._declared(key, stored[key].value.tree)) != stored[key].value.tree:
                found[key] = stored[key]._replace(in_files=tree, is_in_doubt=self._is_needed[key] is None)
        return found

    def try_out(
        self,
        world: World,
        stored: Mapping[str, Stored],
        working: Mapping[str, Attributes],
        make_trial: Callable[[], Forwards],
        xp: ModuleType,
    ) -> None:
        """Find out which attributes the outputs need. This rank computes with the `working` watches. Collective."""
        if not (keys := [key for key in _changing(stored) if not self._is_needed.get(key)]):
            return
        own = {key: (working[path], name) for key in keys for path, _, name in [key.rpartition("/")] if path in working}

        def anywhere(keys: list[str], holding: Collection[str]) -> list[str]:
            flags = world.allreduce(np.array([key in holding for key in keys], np.int32), "max")
            return [key for key, flag in zip(keys, flags, strict=True) if flag]

        def trees() -> dict[str, Any]:
            return {key: watch.whole(name).tree for key, (watch, name) in own.items() if name in watch.space}

        trial = None
        before, reshaped = {key: self._declared(key, tree) for key, tree in trees().items()}, set[str]()
        arrays = {(key, name) for key, tree in before.items() for name in array_names(tree)}
        if anywhere(keys, {key for key, _ in arrays - self._tried}):

            def look() -> None:
                now = trees()
                reshaped.update(key for key, tree in before.items() if declared(tree, now.get(key)) != tree)

            (trial := make_trial()).after_forwards(look)
            self._tried |= arrays
            self._reshaped.update(anywhere(keys, reshaped))
        keys = anywhere(keys, [key for key in keys if self._declared(key, tree := stored[key].value.tree) != tree])
        if not keys:
            return
        is_same = (trial or make_trial()).comparison()

        def can_lack(lacking: list[str], spoilt: list[str]) -> bool:
            changes = (partial(self._change, own, *how, xp) for how in ((lacking, False), (spoilt, True)))
            return is_same is not None and all(map(is_same, changes))

        spare = list(keys) if can_lack(keys, keys) else []
        for key in [] if spare else keys:
            spare += [key] if can_lack([*spare, key], [key]) else []
        self._is_needed |= {key: None if is_same is None else key not in spare for key in keys}

    def _declared(self, key: str, tree: Any) -> Any:
        return OWN if key not in self._made or key in self._reshaped else declared(tree, self._made[key].tree)

    def _change(self, own: Mapping[str, tuple[Attributes, str]], keys: list[str], spoils: bool, xp: ModuleType) -> None:
        """Give some attributes what a new model would get from a file; or, if it `spoils`, NaN for what that lacks."""
        for key, (watch, name) in ((key, own[key]) for key in keys if key in own and own[key][1] in own[key][0].space):
            now, value = watch.whole(name), watch.space[name]
            decoder, tree = Decoder(watch.package, xp, in_place=False), self._declared(key, now.tree)
            if spoils:
                floats = {at for at, one in now.arrays.items() if one.dtype.kind == "f"} - array_names(tree)
                now = now._replace(arrays={at: one * np.nan if at in floats else one for at, one in now.arrays.items()})
                value = decoder.restored(now, value)
            else:
                first = decoder.restored(self._made[key], value) if key in self._made else MISSING
                value = decoder.restored(Encoded(tree, now.arrays, now.generators), first)
            watch.space[name] = value
            if value is MISSING:
                del watch.space[name]


def _changing(stored: Mapping[str, Stored]) -> list[str]:
    return sorted(key for key, one in stored.items() if not (one.is_constant or one.own_values))


def declared(tree: Any, other: Any) -> Any:
    """Return a tree with `OWN` in the place of all that is not in an `other` one, but for the numbers."""
    if _shape(tree) is not None:
        return tree if _shape(tree) == _shape(other) else OWN
    was_large = isinstance(other, dict) and "checksum" in other  # a watch has left out its plain values
    if tree in (OWN, other) or (was_large and len(_items(tree)) >= LARGE and not array_names(tree)):
        return tree
    if not (isinstance(tree, dict) and isinstance(other, dict) and tree["kind"] == other["kind"]):
        return OWN
    found = dict(tree)
    if "attributes" in tree:
        own, parts = tree["attributes"], other.get("attributes", {})
        found["attributes"] = {key: declared(one, parts[key]) for key, one in own.items() if key in parts}
    if tree["kind"] == "dict":
        parts = {json.dumps(key): one for key, one in other["items"]}
        items = ((key, one, json.dumps(key)) for key, one in tree["items"])
        found["items"] = [[key, declared(one, parts[text])] for key, one, text in items if text in parts]
    elif tree["kind"] in ("list", "tuple", "deque") and len(tree["items"]) == len(other["items"]):
        found["items"] = list(map(declared, tree["items"], other["items"]))
        if OWN in found["items"] and tree["kind"] != "tuple":  # a queue, whose items all come the same way
            return OWN
    elif tree["kind"] not in ("object", "foreign", "generator"):
        return OWN
    return found


def _items(tree: Any) -> list[Any]:
    return tree.get("items", []) if isinstance(tree, dict) else []


def _shape(tree: Any) -> list[int] | None:
    """Return the shape of an array or a number; None for anything else."""
    if isinstance(tree, dict):
        return tree["shape"] if tree["kind"] == "array" else None
    return [] if isinstance(tree, int | float) else None
