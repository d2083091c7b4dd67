"""What a resume gives back to a callback without a `state` of its own, to a loss and to a schedule.

They get what the training has changed, and keep what the program sets now. One that has made something that no
checkpoint can hold begins anew as a whole, since its other attributes may say that it has that thing.
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from mpitrain.base.messages.secrets import without_secrets
from mpitrain.nn.attributes import MISSING, Attributes, Digest, Encoded, Encoder
from mpitrain.training.loop.run import Run
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.world import World

LONGEST_BUDGET = 7 * 24 * 3600.0
"""How many seconds a deadline may lie ahead of `time.time()`."""


class KeptAttributes:
    """Tells what `on_start` and the steps make of the attributes in a `watch`.

    Attributes:
        forms: The tree of each value as the program has made it, before a step or a resume has changed it.
        opens: Whether `on_start` has made something that cannot be stored.
    """

    def __init__(self, watch: Attributes):
        self.watch, self.opens = watch, False
        self.forms = self._forms(watch.encoded())
        self._known = {id(one): one for one in watch.foreign}
        self._started: Mapping[str, Digest] = watch.first
        self._times: dict[str, Any] = {}
        self.before_start()

    def _forms(self, values: Mapping[str, Encoded]) -> dict[str, Any]:
        """Return the trees of some `values`. That of a long list, which the watch leaves out, is only its length."""
        space = self.watch.space
        long = (name for name, one in values.items() if one.is_foreign and isinstance(space[name], list))
        lengths = {name: {"kind": "list", "shape": [len(space[name])]} for name in long}
        return {name: _public(one.tree, name) for name, one in values.items()} | lengths

    def before_start(self) -> None:
        """Note the objects that `on_start` will find."""
        self._values = dict(self.watch.space)

    def after_start(self) -> None:
        """Note what `on_start` has left."""
        watch, now = self.watch, self.watch.encoded()
        self.opens = bool(self.lacking())
        self.forms |= self._forms({name: now[name] for name in now if watch.space[name] is not self._values.get(name)})
        self._started = {name: one.digest() for name, one in now.items()}
        self._known |= {id(one): one for one in watch.walked().foreign}
        self._values = dict(watch.space)

    @contextmanager
    def noting_times(self) -> Iterator[None]:
        """Note the attributes that get what a clock shows meanwhile, or a deadline. No later start can use these."""
        before, began = dict(self.watch.space), _clocks()
        yield
        spans = (*zip(began, _clocks(), strict=True), (began[0], began[0] + LONGEST_BUDGET))
        for name, value in list(self.watch.space.items()):
            seconds = None if value is before.get(name) else _seconds(value)
            if seconds and any(first <= seconds <= last for first, last in spans):
                self._times[name] = value

    def _is_time(self, name: str) -> bool:
        return self.watch.space[name] is self._times.get(name, MISSING)

    def _is_new(self, foreign: Any) -> bool:
        """Return whether a foreign object was made since the start. The run and its trainer are there at each."""
        return id(foreign) not in self._known and not isinstance(foreign, Run | BaseTrainer | World)

    def lacking(self) -> str:
        """Return the name of an attribute that has got what a later start would lack; "" if there is none."""
        for name in self.watch.names():
            is_first_time = self._is_time(name) and not self._values.get(name)
            if is_first_time or any(map(self._is_new, self.watch.walked([name]).foreign)):
                return name
        return ""

    def changed(self) -> tuple[dict[str, Encoded], dict[str, Encoded]]:
        """Return the values that the steps have changed, and those that only `on_start` has, but for secrets."""
        watch, by_steps, by_start = self.watch, {}, {}
        for name, one in watch.encoded([name for name in watch.names() if not self._is_time(name)]).items():
            if (digest := one.digest()) != self._started.get(name) or name in watch.known_to_change:
                by_steps[name] = one._replace(tree=_public(one.tree, name))
            elif digest != watch.first.get(name):
                by_start[name] = one._replace(tree=_public(one.tree, name))
        return by_steps, by_start

    def is_untouched(self, name: str) -> bool:
        """Return whether `on_start` has left an attribute as it was at first."""
        return self._started.get(name) == self.watch.first.get(name)

    def merged(self, name: str, stored: Encoded, form: Any) -> Encoded:
        """Return a `stored` value without the parts that are the program's to say. It began with the tree `form`."""
        own = Encoder(self.watch.package).encode(name, self.watch.space.get(name))
        return stored._replace(tree=_merged(stored.tree, form, own.tree))


def _public(tree: Any, name: str) -> Any:
    """Return the tree of a value of this `name`, in which each text with a secret is left to the program."""
    if isinstance(tree, str) and without_secrets(tree, name) != tree:
        return {"kind": "foreign", "class": "str", "module": "builtins"}
    if not isinstance(tree, dict):
        return tree
    parts: dict[str, Any] = {}
    if "attributes" in tree:
        parts["attributes"] = {key: _public(one, key) for key, one in tree["attributes"].items()}
    if tree["kind"] == "dict":
        parts["items"] = [[key, _public(one, key if isinstance(key, str) else "")] for key, one in tree["items"]]
    elif "items" in tree:
        parts["items"] = [_public(one, name) for one in tree["items"]]
    return tree | parts


def _clocks() -> tuple[float, ...]:
    return time.time(), time.monotonic(), time.perf_counter()


def _seconds(value: Any) -> float | None:
    """Return a value as a clock might have shown it; None if none has."""
    if type(value) is datetime and 1970 < value.year < 9999:
        return value.timestamp() + 1e-6  # it was rounded down
    return value if type(value) is float and not value.is_integer() else None


def _merged(stored: Any, first: Any, own: Any) -> Any:
    """Return a `stored` tree with the `own` settings that it has as at `first`, and own arrays of a new size."""
    if stored == first and _is_setting(stored):
        return _left_alone(own)
    if not all(isinstance(one, dict) and one["kind"] == stored["kind"] for one in (stored, first, own)):
        return stored
    if stored["kind"] in ("array", "list"):
        sizes = [one["shape"] if "shape" in one else [len(one["items"])] for one in (stored, first, own)]
        return _left_alone(own) if sizes[0] == sizes[1] != sizes[2] else stored
    merged = dict(stored)
    if "attributes" in stored:
        merged["attributes"] = _merged_parts(*(one.get("attributes", {}) for one in (stored, first, own)))
    if stored["kind"] == "dict" and not any(
        isinstance(key, dict) for one in (stored, first, own) for key, _ in one["items"]
    ):
        merged["items"] = list(_merged_parts(*(dict(one["items"]) for one in (stored, first, own))).items())
    return merged


def _merged_parts(stored: dict[Any, Any], first: dict[Any, Any], own: dict[Any, Any]) -> dict[Any, Any]:
    both = {key: _merged(stored[key], first[key], own[key]) for key in stored if key in first and key in own}
    return stored | both | {key: _left_alone(one) for key, one in own.items() if key not in stored and key not in first}


def _is_setting(tree: Any) -> bool:
    """Return whether a tree is a plain value, or a sequence of such."""
    if not isinstance(tree, dict) or tree["kind"] in ("text", "enum"):
        return True
    return tree["kind"] in ("list", "tuple") and all(map(_is_setting, tree["items"]))


def _left_alone(own: Any) -> Any:
    """Return a tree that restores nothing in the place of the value whose tree is `own`."""
    if not isinstance(own, dict):
        return own
    return own | {"name": ""} if own["kind"] == "array" else {"kind": "foreign", "class": own["class"]}
