"""What callbacks set outside themselves: settings of the samples and of the program, and functions of its layers.

    samples.transform/strength           an attribute of an object that the samples hold
    Plateau.0.class.after_step/best      a variable that a function names
    Anneal.0.class.after_step.CFG/beta   an attribute of a class or of a Python module, or an item of a small dict

Plain values are stored, and those arrays of the samples that a callback has replaced or changed (sample_arrays.py).
"""

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from numbers import Number
from operator import is_
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.messages.secrets import without_secrets
from mpitrain.base.process.ownership import Owner, owner_of
from mpitrain.data.samples.adapters import DatasetSamples, Stream
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.nn.program_state import reachable
from mpitrain.nn.state_encoding import LARGE, MISSING, Attributes, generator_state, is_followed, not_stored_by
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.resumed_objects import clock_of, clocks
from mpitrain.training.loop.sample_arrays import SampleArrays
from mpitrain.training.loop.stream_state import Variables

SAMPLES = "samples"

MOST_OBJECTS, MOST_HOLDERS = 2000, 64
"""The most objects that are followed, the nearest first; and the most that are compared around each call of a hook."""


class Holder(NamedTuple):
    """An object of the program, with its variables or attributes as a `space`. The `omitted` names are no state."""

    owner: Any
    space: Any
    omitted: set[str]

    def values(self) -> dict[str, Any]:
        """Return a copy of the space."""
        return dict(self.space.copy())

    def assign(self, name: str, value: Any) -> None:
        """Give a name another value."""
        if isinstance(self.owner, type):
            setattr(self.owner, name, value)
        else:
            self.space[name] = value


class SetByCallbacks:
    """Compares, before and after a hook, what the program's `samples` and other `roots` by name can reach.

    Attributes:
        generators: The random generators among all that, by a name that the next start gives them, too.
        arrays: The watch of the samples' arrays.
    """

    def __init__(self, samples: Any, roots: Mapping[str, Any]):
        is_stream = isinstance(samples, Stream)  # which has a watch of its own
        found = [] if is_stream else reachable(samples, through_all=True)
        self._of_samples = {id(one): one for one in found if type(one) is np.ndarray}
        self.arrays = SampleArrays(samples, list(found))
        if isinstance(samples, DatasetSamples):
            roots = {SAMPLES: samples.train.dataset, "collate": samples.collate, **roots}
            roots["held out"] = samples.test.dataset
        elif not is_stream:
            roots = {SAMPLES: samples, **roots}
        holders = dict(_holders(roots))
        for holder in holders.values():
            found += [one for name, one in holder.values().items() if name not in holder.omitted]
        self.generators = _generators_among(found)
        useful = ((path, one) for path, one in holders.items() if self._may_get_settings(one))
        self._holders = dict(islice(useful, MOST_HOLDERS))
        self._functions: list[tuple[str, Attributes, str]] = []
        self._settings: dict[tuple[str, str], Any] = {}  # that callbacks have given, by holder and name

    def watch_functions(self, layers: Mapping[str, Attributes]) -> None:
        """Refuse from now on that a hook gives another function to one of some `layers`, which are by path."""
        for path, watch in layers.items():
            names = [name for name in watch.names() if watch.space[name] is None or _is_function(watch.space[name])]
            self._functions += [(path, watch, name) for name in names]

    def stored(self) -> dict[str, Any]:
        """Return the settings that callbacks have given, and that still hold, by keys such as `samples/scale`."""
        return {
            f"{path}/{name}": one
            for (path, name), one in self._settings.items()
            if self._holders[path].space.get(name, MISSING) is one
            if not isinstance(one, str) or without_secrets(one, name) == one
        }

    def restore(self, key: str, value: Any) -> None:
        """Give the program a setting that was `stored`, if it still has a place for it."""
        path, _, name = key.rpartition("/")
        if (holder := self._holders.get(path)) is not None and name not in holder.omitted and value is not MISSING:
            holder.assign(name, value)
            self._settings[path, name] = value

    @contextmanager
    def during(self, hook: str) -> Iterator[None]:
        """Watch one call of a `hook`. What is set at the start is set at each start, and at the end nothing follows."""
        if hook in ("on_start", "on_end"):
            yield
            return
        self.arrays.before_hook()
        before, began = {path: holder.values() for path, holder in self._holders.items()}, clocks()
        functions = [watch.space.get(name) for _, watch, name in self._functions]
        yield
        for path, earlier in before.items():
            self._note_settings(path, earlier, began)
        for (path, watch, name), function in zip(self._functions, functions, strict=True):
            now = watch.space.get(name)
            if now is not function and (_is_function(now) or _is_function(function)) and not _is_same(now, function):
                raise UsageError(
                    f"{path or 'the model'}: a callback has replaced the function self.{name}, which no checkpoint can "
                    f"store: expected a number or a text on self that chooses the function; if the program sets it "
                    f'again after a resume and a load, set not_stored = ("{name}",) in the class'
                )

    def _note_settings(self, path: str, before: Mapping[str, Any], began: tuple[float, ...]) -> None:
        """Note what a hook that `began` at these clocks has set in a holder, which had other values `before`."""
        holder = self._holders[path]
        now = holder.values()
        if len(now) == len(before) and all(map(is_, now.values(), before.values())):
            return
        changed = {name: one for name, one in now.items() if one is not before.get(name, MISSING)}
        changed = {name: one for name, one in changed.items() if name not in holder.omitted}
        arrays = {name: one for name, one in changed.items() if self._replaces_array(one, path, name, before.get(name))}
        settings = {name: one for name, one in changed.items() if _is_setting(one) and clock_of(one, began) is None}
        settings |= arrays
        is_log = isinstance(holder.owner, dict) and not changed.keys() <= before.keys()
        has_opened = any(_is_empty(before.get(name)) for name in changed.keys() - settings.keys())
        if is_log or (has_opened and path != SAMPLES):  # a later start lacks that, so no counter may say that it has it
            del self._holders[path]
            self._settings = {key: one for key, one in self._settings.items() if key[0] != path}
        elif all(_is_setting(one) or name in arrays for name, one in changed.items()):  # else it may name loaded data
            self._settings |= {(path, name): one for name, one in settings.items()}

    def _replaces_array(self, value: Any, path: str, name: str, before: Any) -> bool:
        """Return whether a value is an array in the place of one of the samples."""
        was_array = id(before) in self._of_samples or type(self._settings.get((path, name))) is np.ndarray
        return was_array and type(value) is np.ndarray and not value.dtype.hasobject

    def _may_get_settings(self, holder: Holder) -> bool:
        """Return whether a holder has a setting. An object may also get one for which its class has a default."""
        if not isinstance(holder.owner, FunctionType | ModuleType | type | dict):
            return True
        values = (one for name, one in holder.values().items() if not name.startswith("__"))
        return any(_is_setting(one) or id(one) in self._of_samples for one in values)


def _is_empty(value: Any) -> bool:
    return _is_setting(value) and not value


def _holders(roots: Mapping[str, Any]) -> Iterator[tuple[str, Holder]]:
    """Yield the program's objects that some `roots` can reach, the nearest first, each with the path to it."""
    waiting = deque((path, one, set[str]()) for path, one in roots.items())
    seen: dict[int, Any] = {}
    while waiting and len(seen) < MOST_OBJECTS:
        path, thing, omitted = waiting.popleft()
        if id(thing) in seen or _is_setting(thing):
            continue
        seen[id(thing)] = thing
        omitted = omitted | not_stored_by(thing)
        space = _space_of(thing)
        if space is not None:
            yield path, Holder(thing, space, omitted)
        parts = {**(space or {}), **_further_parts(thing)}
        waiting += ((f"{path}.{name}", one, omitted) for name, one in parts.items() if _is_part(name, omitted))


def _is_part(name: str, omitted: set[str]) -> bool:
    return name not in omitted and (not name.startswith("__") or name in ("__call__", "__getitem__"))


def _space_of(thing: Any) -> Mapping[str, Any] | None:
    """Return the variables, attributes or items of an object of the program; None for any other object."""
    if isinstance(thing, Callback | Layer):  # whose attributes have watches of their own
        return None
    if isinstance(thing, FunctionType | ModuleType | type):
        if owner_of(thing) is not Owner.USER:
            return None
        return Variables(thing) if isinstance(thing, FunctionType) else vars(thing)
    if isinstance(thing, dict):
        return thing if len(thing) < LARGE and all(type(key) is str and "/" not in key for key in thing) else None
    kind: type = type(thing)
    return getattr(thing, "__dict__", None) if is_followed(kind, "") else None


def _further_parts(thing: Any) -> dict[str, Any]:
    """Return what an object can reach besides its space, by name."""
    if isinstance(thing, MethodType):
        return {"self": thing.__self__, "function": thing.__func__}
    if isinstance(thing, list | tuple):
        return {str(at): one for at, one in enumerate(thing)} if len(thing) < MOST_HOLDERS else {}
    if isinstance(thing, type):
        return {base.__name__: base for base in thing.__bases__} if owner_of(thing) is Owner.USER else {}
    if owner_of(type(thing)) is not Owner.USER:
        return {}
    own = vars(thing) if isinstance(thing, Callback | Layer) else {}
    return {"class": type(thing), **{name: one for name, one in own.items() if isinstance(one, FunctionType)}}


def _is_setting(value: Any) -> bool:
    """Return whether a value is a number, a text, None, or a short tuple of such."""
    if type(value) is tuple:
        return len(value) < MOST_HOLDERS and all(map(_is_setting, value))
    return value is None or isinstance(value, Number | np.bool_ | str)


def _generators_among(objects: list[Any]) -> dict[str, Any]:
    """Return the random generators among some objects, by their number and their kind."""
    found: dict[str, Any] = {}
    for one in {id(one): one for one in objects}.values():
        if generator_state(one) is not None:
            found[f"{len(found)} {type(getattr(one, 'bit_generator', one)).__name__}"] = one
    return found


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two functions are the same method, which is another object each time that it is named."""
    return isinstance(one, MethodType) and isinstance(other, MethodType) and one == other


def _is_function(value: Any) -> bool:
    return callable(value) and not isinstance(value, Layer)
