"""Choose what a file of weights gets of the attributes of custom layers, which may hold samples.

There is one rule for each *leaf* of an attribute: an array, a flat list, or another value inside a container. The file
gets a leaf only if other numbers in it change the model's outputs. If only its absence changes them, the file gets
zeros of its shape. A few samples find most needed leaves. Many more then confirm that no input reads the others.

Two kinds of attribute are not judged: one that `as_stored` names, and a *setting* of the program, which is a single
number or word. If no trial can run, the file notes that it lacks the attribute; see nn/state_in_weights.py.
"""

import json
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple, Protocol

import numpy as np

from mpitrain.base.files.tensor_files import dtype_named
from mpitrain.nn.state_encoding import LARGE, MISSING, OWN, Attributes, Decoder, Encoded
from mpitrain.nn.state_in_weights import Stored

SPOILT = (-10_000, 0, 10_000)
"""Other numbers for a leaf. One of them flips any ordinary comparison. A size fails at the first, before it is huge."""

LONGEST_WORD = 32
"""The maximum length of a string that counts as a setting, such as the name of a phase."""

MOST_TRIED = 16
"""If so many leaves of a `LARGE` container are needed, such as a count for each token, the rest is kept untried."""

Leaf = tuple[Any, ...]
"""The address of a leaf: the key of its attribute, such as `block/mean`, then its positions in the containers."""

Change = Callable[[Collection[int]], None]
"""A function that changes attributes for one trial. It may write into the arrays whose ids it gets."""


class Outputs(Protocol):
    """A model's outputs for some samples; see `UsualOutputs` in checks/same_outputs.py."""

    scan_length: int

    def differ(self, change: Change) -> bool: ...

    def scan(self, change: Change) -> bool: ...


class Verdict(NamedTuple):
    """An attribute's `leaves`; those whose numbers the outputs need; and those that must at least be `present`.

    So many batches have been `scanned` to confirm it.
    """

    leaves: set[Leaf]
    needed: set[Leaf]
    present: set[Leaf]
    scanned: int


def is_single(tree: Any) -> bool:
    """Return whether an attribute's tree is None, a single number or a word."""
    if isinstance(tree, dict):
        return tree["kind"] == "enum" or (tree["kind"] == "array" and not tree["shape"])
    return not isinstance(tree, str) or len(tree) <= LONGEST_WORD


def mark_for_files(key: str, stored: Stored, verdict: Verdict | None) -> Stored:
    """Return an attribute with the part that a file gets. Without a `verdict` on these leaves, it is in doubt."""
    if verdict is None or verdict.leaves != _leaves(stored.value.tree, (key,)).keys():
        return stored if is_single(stored.value.tree) else stored._replace(in_files=OWN, is_in_doubt=True)
    if verdict.needed == verdict.leaves:
        return stored
    unneeded = verdict.leaves - verdict.needed
    return stored._replace(in_files=_edited(stored.value.tree, (key,), unneeded, 0, unneeded - verdict.present))


class Judge:
    """A search for the leaves that the outputs need.

    Args:
        stored: The attributes to judge, by key. They are the same on all ranks.
        working: The watches of the layers that compute on this rank, by path.
        made: Returns the value that the program has given an attribute before any training; None if it gave none.
        xp: The array module of the device.
    """

    def __init__(
        self,
        stored: Mapping[str, Stored],
        working: Mapping[str, Attributes],
        made: Callable[[str], Encoded | None],
        xp: ModuleType,
    ):
        self._stored = stored
        self._working = working
        self._made = made
        self._xp = xp
        # Sorted, since all ranks must try the same leaves together.
        self._trees = {key: _leaves(stored[key].value.tree, (key,)) for key in sorted(stored)}
        self._leaves = [leaf for own in self._trees.values() for leaf in own]
        self._copies: dict[str, Encoded] = {}  # a trial writes into the arrays whose memory `stored` shares

    def verdicts(self, earlier: Mapping[str, Verdict], start: Callable[[Change], Outputs | None]) -> dict[str, Verdict]:
        """Judge the attributes. What was needed `earlier` stays so, if its attribute has the same leaves. Collective.

        `start` takes the outputs after a change, to compare others with. It returns None if no trial can run.
        """
        known = {key: one for key, one in earlier.items() if key in self._trees and one.leaves == set(self._trees[key])}
        needed = {leaf for one in known.values() for leaf in one.needed}
        if len(needed) == len(self._leaves):
            return known
        self._copies = {key: one.value if one.is_constant else deepcopy(one.value) for key, one in self._stored.items()}
        if (outputs := start(self._spoiling(0, set()))) is None:
            return known
        # A scan is repeated only if it can be twice as long, or if the inputs may choose among new leaves.
        scanned = {key: one.scanned for key, one in earlier.items() if key in known or not one.needed}
        changing = {key for key, one in self._stored.items() if not one.is_constant}
        due = {key for key in changing if 2 * scanned.get(key, 0) <= outputs.scan_length}
        while True:
            for number in SPOILT:
                self._search(outputs, needed, partial(self._spoiling, number))
            unneeded = set(self._leaves) - needed
            doubtful = {leaf for leaf in unneeded if leaf[0] in due}
            if not (doubtful and outputs.scan(self._spoiling(SPOILT[0], doubtful))):
                break
        scanned = dict.fromkeys(self._trees, 0) | scanned | dict.fromkeys(due, outputs.scan_length)
        present = set(needed)
        self._search(outputs, present, lambda some: partial(self._load, unneeded, 0, some))
        trees = self._trees.items()
        return {key: Verdict(set(own), own.keys() & needed, own.keys() & present, scanned[key]) for key, own in trees}

    def _spoiling(self, number: int, leaves: set[Leaf]) -> Change:
        return partial(self._load, leaves, number, ())

    def _search(self, outputs: Outputs, kept: set[Leaf], without: Callable[[set[Leaf]], Change]) -> None:
        """Add to `kept` the leaves `without` which the outputs differ. Find them by halving."""
        omitted = set[Leaf]()
        waiting = [self._leaves]
        while waiting:
            some = [leaf for leaf in waiting.pop() if leaf not in kept]
            if not some or not outputs.differ(without(omitted.union(some) - kept)):
                omitted.update(some)
            elif len(some) > 1:
                waiting += [some[len(some) // 2 :], some[: len(some) // 2]]
            else:
                kept.add(found := some[0])
                for at in range(1, len(found)):
                    own = self._trees[found[0]]
                    alike = {leaf for leaf in own if leaf[:at] == found[:at] and leaf[at + 1 :] == found[at + 1 :]}
                    if len(alike) >= LARGE and len(alike & kept) >= MOST_TRIED:
                        kept |= alike

    def _load(self, spoilt: Collection[Leaf], number: int, absent: Collection[Leaf], writable: Collection[int]) -> None:
        """Set the attributes as a new model loads them if some leaves hold `number`, and some are `absent`."""
        for key, value in self._copies.items():
            if absent and not self._stored[key].is_constant:
                self._set(key, self._made(key), writable)
            self._set(key, value._replace(tree=_edited(value.tree, (key,), spoilt, number, absent)), writable)
        for key, value in self._copies.items():  # a kept leaf may share its memory with a spoilt one
            if spoilt and not self._stored[key].is_constant:
                self._set(key, value._replace(tree=_edited(value.tree, (key,), (), 0, spoilt)), writable)

    def _set(self, key: str, value: Encoded | None, writable: Collection[int]) -> None:
        """Give an attribute a value, or delete it. Unless it is constant, refill it: a closure may refer to it."""
        path, _, name = key.rpartition("/")
        if (watch := self._working.get(path)) is not None:
            decoder = Decoder(watch.package, self._xp, () if self._stored[key].is_constant else writable)
            watch.space[name] = MISSING if value is None else decoder.restored(value, watch.space.get(name, MISSING))
            if watch.space[name] is MISSING:
                del watch.space[name]


def _parts(tree: Any) -> dict[tuple[str, Any], Any]:
    """Return the subtrees of a tree's attributes and items by their positions; none if the tree is a leaf."""
    if not isinstance(tree, dict):
        return {}
    items = tree.get("items", ())
    named = ((json.dumps(key), one) for key, one in items) if tree["kind"] == "dict" else enumerate(items)
    found = {("attributes", name): one for name, one in tree.get("attributes", {}).items()}
    is_flat = not found and not any(isinstance(one, dict | list) for one in items)
    return {} if is_flat else found | {("items", at): one for at, one in named}


def _leaves(tree: Any, address: Leaf) -> dict[Leaf, Any]:
    """Return the trees of the leaves of the `tree` at an `address`, by their addresses."""
    below = (_leaves(one, (*address, at)) for at, one in _parts(tree).items())
    return {leaf: one for found in below for leaf, one in found.items()} or {address: tree}


def _edited(tree: Any, address: Leaf, spoilt: Collection[Leaf], number: int, absent: Collection[Leaf]) -> Any:
    """Return the `tree` at an `address` with `number` in the `spoilt` leaves, and without the `absent` ones."""
    parts = {at: _edited(one, (*address, at), spoilt, number, absent) for at, one in _parts(tree).items()}
    if not parts:
        return OWN if address in absent else _filled(tree, number) if address in spoilt else tree
    if all(one == OWN for one in parts.values()):
        return OWN
    items = {at: one for (kind, at), one in parts.items() if kind == "items"}
    found: dict[str, Any] = {"attributes": {at: one for (kind, at), one in parts.items() if kind == "attributes"}}
    if tree["kind"] == "dict":  # whose keys may be data, too
        found["items"] = [[json.loads(at), one] for at, one in items.items() if one != OWN]
        found["is_partial"] = OWN in items.values()
    elif items:
        found["items"] = list(items.values())
    return tree | found


def _filled(tree: Any, number: int) -> Any:
    """Return the tree of a leaf with `number` in the place of each number, and None in that of any other data."""
    if not isinstance(tree, dict):
        return _nearest(number, np.dtype(type(tree))) if isinstance(tree, int | float) else None
    if tree["kind"] == "array":
        return tree | {"fill": _nearest(number, dtype_named(tree["dtype"]))}
    if "items" in tree:
        return tree | {"items": [_filled(one, number) for one in tree["items"]]}
    return None if tree["kind"] in ("text", "enum") else tree


def _nearest(number: int, dtype: np.dtype[Any]) -> float:
    """Return the value of a `dtype` that is nearest to `number`, as a Python number."""
    if dtype.kind in "iu":
        return min(max(number, int(np.iinfo(dtype).min)), int(np.iinfo(dtype).max))
    return number > 0 if dtype.kind == "b" else float(number)
