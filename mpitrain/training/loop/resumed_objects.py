"""Restores the attributes of losses, schedules and callbacks without a `state` when a run resumes.

Values that training changed are restored; the others stay as the program sets them. No checkpoint can hold these:

    opened      a file, a thread or the like          the program opens it again
    replaced    an object that a step has assigned    refused if it is used before a step assigns the next one
    lost        an object that was changed in place   refused at the resume
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Any, NoReturn

import numpy as np

from mpitrain.base.process.ownership import Owner, is_ours, owner_of
from mpitrain.errors import UsageError
from mpitrain.nn.columns import by_rows
from mpitrain.nn.container import descendants, joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.state_encoding import (
    MISSING,
    Attributes,
    Decoder,
    Digest,
    Encoded,
    Encoder,
    Secrets,
    attributes_of,
    foreign_checksum,
    holds_iterator,
    public_tree,
)
from mpitrain.optim import Optimiser
from mpitrain.training.loop.run import Run
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.world import World

LONGEST_BUDGET = 7 * 24 * 3600.0
"""The most seconds by which a value may be ahead of `time.time()` and still count as a deadline."""


class LostAtResume:
    """A placeholder for an object that no checkpoint could store. Any use raises `UsageError` with `message`."""

    def __init__(self, message: str):
        self._message = message

    def _refuse(self, *arguments: Any, **keywords: Any) -> NoReturn:
        raise UsageError(self._message)

    def __getattr__(self, name: str) -> NoReturn:
        self._refuse()

    __call__ = __bool__ = __len__ = __iter__ = __getitem__ = __setitem__ = __eq__ = _refuse
    __str__ = __format__ = __reduce_ex__ = _refuse


class KeptAttributes:
    """A record of how `on_start` and the training steps change the attributes in a `watch`.

    The attributes may hold models. `trained` has the ids of the trained layers and their optimisers, which are skipped.
    An object of a library is checked for changes only if `is_compared` returns True for it.

    Attributes:
        forms: The tree of each value as the program has made it, before a step or a resume has changed it.
        opens: Whether `on_start` has made something that cannot be stored.
        unopened: The attributes in which the steps had opened something before a resume.
    """

    def __init__(self, watch: Attributes, trained: Collection[int], is_compared: Callable[[Any], bool]):
        self.watch, self.opens, self._trained, self._is_compared = watch, False, trained, is_compared
        self._secrets = Secrets()
        self.forms = self._forms(watch.encoded())
        self.unopened: list[str] = []
        self._known = {id(one): one for one in watch.foreign}
        self._started: Mapping[str, Digest] = watch.first
        self._times: dict[str, tuple[Any, int, float]] = {}  # a value, its clock, and what that showed then
        self._tables: dict[str, dict[int, int | None]] = {}  # see `_checksums`
        self._with_models: list[str] = []  # the names of the attributes that have layers
        self._models: dict[str, Digest] = {}
        self.before_start()

    def _forms(self, values: Mapping[str, Encoded]) -> dict[str, Any]:
        """Return the trees of `values`. A long list that the watch leaves out is described only by its length."""
        space = self.watch.space
        long = (name for name, one in values.items() if one.is_foreign and isinstance(space[name], list))
        lengths = {name: {"kind": "list", "shape": [len(space[name])]} for name in long}
        return {name: self._secrets.noted(by_rows(one.tree, {}), name) for name, one in values.items()} | lengths

    def before_start(self) -> None:
        """Record the object in each attribute before `on_start` runs."""
        self._values = dict(self.watch.space)

    def after_start(self) -> None:
        """Record the attributes' values and checksums after `on_start` has run."""
        watch, now = self.watch, self.watch.encoded()
        foreign = {name: watch.walked([name]).foreign for name in watch.names()}
        self.opens = any(self._is_new(one) for some in foreign.values() for one in some)
        self.forms |= self._forms({name: now[name] for name in now if watch.space[name] is not self._values.get(name)})
        self._started = {name: one.digest() for name, one in now.items()}
        self._known |= {id(one): one for some in foreign.values() for one in some}
        self._values = dict(watch.space)
        self._tables = {name: self._checksums(some) for name, some in foreign.items()}
        self._with_models = [name for name, some in foreign.items() if any(isinstance(one, Layer) for one in some)]
        self._models = {name: Encoder().encode(name, one).digest() for name, one in self._arrays_of_models().items()}

    def note_checksums(self) -> None:
        """Record the current checksums of library objects as the reference for later comparisons."""
        self._tables = {name: self._checksums(self.watch.walked([name]).foreign) for name in self.watch.names()}

    @contextmanager
    def noting_times(self) -> Iterator[None]:
        """Record the attributes that the block sets to a clock reading or a deadline: stale after a resume."""
        before, began = dict(self.watch.space), clocks()
        yield
        for name, value in list(self.watch.space.items()):
            if value is not before.get(name) and (clock := clock_of(value, began)) is not None:
                self._times[name] = value, clock, began[clock]

    def _is_time(self, name: str) -> bool:
        return name in self._times and self.watch.space.get(name, MISSING) is self._times[name][0]

    def times(self) -> dict[str, Encoded]:
        """Return the time attributes that only the steps set, each with its clock and that clock's reading then."""
        names = [name for name in self.watch.names() if self._is_time(name) and not self._values.get(name)]
        return {name: Encoder().encode(name, self._times[name]) for name in names}

    def restore_time(self, name: str, stored: Encoded) -> None:
        """Restore a time attribute, shifted as if its hook were called now, unless the program has set it."""
        value, clock, then = Decoder().restored(stored)
        if not self.watch.space.get(name) and not self.watch.omits(name):
            now = clocks()[clock]
            self.watch.space[name] = value + (timedelta(seconds=now - then) if type(value) is datetime else now - then)
            self._times[name] = self.watch.space[name], clock, now

    def _is_new(self, foreign: Any) -> bool:
        """Return whether a foreign object was made since the start. Run, trainer, world and `trained` never are."""
        is_ours = isinstance(foreign, Run | BaseTrainer | World) or id(foreign) in self._trained
        return id(foreign) not in self._known and not is_ours

    def unstorable(self) -> dict[str, str]:
        """Return the attributes that a resumed run would lack, each with its kind: opened, replaced or lost."""
        found: dict[str, str] = {}
        for name in self.watch.names():
            value, foreign = self.watch.space[name], self.watch.walked([name]).foreign
            new = list(filter(self._is_new, foreign))
            data = [one for one in foreign if is_moving(one)]
            data += [one for one in new if callable(one) or foreign_checksum(one) is not None]
            now, first = self._checksums(foreign), self._tables.get(name, {})
            data += [self._known[at] for at in now if now[at] != first.get(at, now[at])]
            if name == "self":  # an object that is called, whose class can name its attributes in `not_stored`
                parts = attributes_of(value).items()
                found |= {key: "lost" for key, one in parts if self._holds_any(one, data)}
            elif data:
                found[name] = "lost" if value is self._values.get(name) else "replaced"
            elif new:
                found[name] = "lost" if _has_values(self.watch.encoded([name])[name].tree) else "opened"
        return found

    def still_closed(self) -> list[str]:
        """Return the names of the `unopened` attributes that still hold no foreign object, such as a file."""
        return [name for name in self.unopened if name not in self.watch.space or not self.watch.walked([name]).foreign]

    def _holds_any(self, value: Any, objects: list[Any]) -> bool:
        if objects:
            (encoder := Encoder(self.watch.package)).encode("", value)
            return not set(map(id, objects)).isdisjoint(map(id, encoder.foreign))
        return False

    def _checksums(self, foreign: list[Any]) -> dict[int, int | None]:
        """Return the checksums, by id, of the known and untrained `foreign` objects that `is_compared` selects."""
        known = (one for one in foreign if id(one) in self._known and id(one) not in self._trained)
        return {id(one): foreign_checksum(one) for one in known if self._is_compared(one)}

    def _arrays_of_models(self) -> dict[str, dict[str, np.ndarray]]:
        """Return the weights and buffers of the models that no trainer trains, by attribute."""
        found: dict[str, dict[str, np.ndarray]] = {}
        names = [name for name in self._with_models if name in self.watch.space]
        for name in names:
            models = [one for one in self.watch.walked([name]).foreign if isinstance(one, Layer)]
            for path, layer in (one for at, model in enumerate(models) for one in descendants(model, str(at))):
                if id(layer) not in self._trained:
                    spaces = (vars(layer).get(kind) for kind in ("values", "running"))
                    arrays = {key: one for space in spaces if isinstance(space, dict) for key, one in space.items()}
                    found.setdefault(name, {}).update({joined(path, key): one for key, one in arrays.items()})
        return found

    def models(self) -> dict[str, Encoded]:
        """Return the arrays of the models that no trainer trains but the steps changed, such as a moving average."""
        now = {name: Encoder().encode(name, one) for name, one in self._arrays_of_models().items()}
        return {name: one for name, one in now.items() if one.digest() != self._models.get(name)}

    def restore_model(self, name: str, stored: Encoded) -> None:
        """Copy the `stored` arrays, an entry of `models()`, into the model that attribute `name` holds now."""
        own = self._arrays_of_models().get(name, {})
        for key, array in Decoder(in_place=False).restored(stored, own).items():
            if key in own and own[key].shape == array.shape:
                own[key][...] = array

    def deleted(self) -> list[str]:
        """Return the names of the attributes of a callback that the steps have deleted."""
        return [name for name in self._started if name not in self.watch.space and isinstance(self.watch.space, dict)]

    def changed(self) -> tuple[dict[str, Encoded], dict[str, Encoded]]:
        """Return the values that the steps changed, and the values that only `on_start` changed; without secrets."""
        watch, by_steps, by_start = self.watch, {}, {}
        for name, one in watch.encoded([name for name in watch.names() if not self._is_time(name)]).items():
            if (digest := one.digest()) != self._started.get(name) or name in watch.known_to_change:
                by_steps[name] = one._replace(tree=public_tree(one.tree, name, in_lists=self._secrets.hides))
            elif digest != watch.first.get(name):
                by_start[name] = one._replace(tree=self._secrets.noted(one.tree, name))
        return by_steps, by_start

    def is_untouched(self, name: str) -> bool:
        """Return whether `on_start` has left an attribute as it was at first."""
        return self._started.get(name) == self.watch.first.get(name)

    def merged(self, name: str, stored: Encoded, form: Any) -> Encoded:
        """Merge a `stored` value with the program's current settings. `form` is the value's tree before training."""
        own = Encoder(self.watch.package).encode(name, self.watch.space.get(name))
        tree = by_rows(stored.tree, arrays := dict(stored.arrays))
        return stored._replace(tree=_merged(tree, form, own.tree), arrays=arrays)


def is_moving(thing: Any) -> bool:
    """Return whether an object is an iterator other than a database cursor."""
    return holds_iterator([thing]) and not hasattr(thing, "execute")


def _has_values(tree: Any) -> bool:
    """Return whether a value's tree has anything besides foreign objects and the containers that hold them."""
    if not isinstance(tree, dict):
        return True
    if "items" in tree:
        return any(_has_values(one[1] if tree["kind"] == "dict" else one) for one in tree["items"])
    return bool(tree["kind"] != "foreign")


def is_of_library(thing: Any) -> bool:
    """Return whether a foreign object `holds_numbers`, or is a non-callable object of a library, such as a sampler."""
    is_object = not (callable(thing) or isinstance(thing, np.memmap))
    return holds_numbers(thing) or (is_object and owner_of(type(thing)) is Owner.LIBRARY)


def holds_numbers(thing: Any) -> bool:
    """Return whether a foreign object is an optimiser, or a library's array or table in memory."""
    if isinstance(thing, np.memmap | Layer | Optimiser) or any(map(is_ours, type(thing).__mro__)):
        return isinstance(thing, Optimiser)
    with suppress(TypeError, ValueError, BufferError), memoryview(thing):
        return True
    return hasattr(type(thing), "shape")


def clocks() -> tuple[float, ...]:
    """Return the current readings of `time.time`, `time.monotonic` and `time.perf_counter`."""
    return time.time(), time.monotonic(), time.perf_counter()


def clock_of(value: Any, began: tuple[float, ...]) -> int | None:
    """Return the index of the clock of which `value` is a reading since `began`, or a deadline; else None."""
    if not (seconds := _seconds(value)):
        return None
    ends = (began[0] + LONGEST_BUDGET, *clocks()[1:])
    return next(
        (at for at, (first, last) in enumerate(zip(began, ends, strict=True)) if first <= seconds <= last), None
    )


def _seconds(value: Any) -> float | None:
    """Return `value` in seconds if it could be a clock reading (a datetime, or a fractional float); else None."""
    if type(value) is datetime and 1970 < value.year < 9999:
        return value.timestamp() + 1e-6  # it was rounded down
    return value if type(value) is float and not value.is_integer() else None


def _merged(stored: Any, first: Any, own: Any) -> Any:
    """Merge the `stored` tree with the program's current tree `own`; `first` is the tree before training.

    Settings that training did not change keep their current values. So do arrays and lists that only `own` resizes.
    """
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
    """Return whether a tree is a plain value, or a sequence of plain values."""
    if not isinstance(tree, dict) or tree["kind"] in ("text", "enum"):
        return True
    return tree["kind"] in ("list", "tuple") and all(map(_is_setting, tree["items"]))


def _left_alone(own: Any) -> Any:
    """Return a tree that, when restored, leaves the current value unchanged. `own` is that value's tree."""
    if not isinstance(own, dict):
        return own
    return own | {"name": ""} if own["kind"] == "array" else {"kind": "foreign", "class": own["class"]}
