"""Apply the new settings of a program that resumes, which the stored state has replaced; or refuse them.

A setting has three values at a resume:

    first      as the program made it when the run began, or when it last applied a new one
    made       as the program has made it now
    loaded     after `State` has loaded the checkpoint

It is new if it was made otherwise than at first. It is a constant if it was loaded as it was at first.

A program may also give the optimiser of one `State` to the next. Then only what it has set between them is new.
"""

import math
import re
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from hashlib import blake2b
from inspect import isroutine
from numbers import Real
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from mpitrain.base.process.assignments import constructor_parameters
from mpitrain.errors import UsageError
from mpitrain.torch.loop.contents import contents, is_loader
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.values import array_of, crc_of, is_storable
from mpitrain.training.description.changes import Change

LONGEST_TEXT = 1000
"""Characters. A longer value is known by a hash."""

ABSENT = "nothing"

SCHEDULED, CYCLED = ("lr']", "_momentum']"), ("['momentum']", "['betas']")
"""How the paths end of what PyTorch's schedulers keep in an optimiser's groups, and of what only cyclic ones set."""

Settings = dict[str, str]
"""Values as Python writes them, by their expressions, such as {"scheduler.T_max": "100"}."""


def _values_in(objects: Objects) -> dict[str, Any]:
    """Return all plain values of the optimisers and schedulers; of other objects, their numeric arguments."""
    found: dict[str, Any] = {}
    for name, one in objects.by_name.items():
        if name in objects.modules or is_loader(one):
            continue
        for number, group in enumerate(one.param_groups if name in objects.optimisers else ()):
            keys = (key for key in group if key not in ("params", "param_names"))
            found |= {f"{name}.param_groups[{number}][{key!r}]": group[key] for key in keys}
        if name in objects.schedulers:
            held = contents(one, name, stop=_ends_a_scheduler)  # `_last_lr` only repeats the optimiser's rates
            found |= {
                path: array_of(it) if is_storable(it) else it for path, it in held if not path.endswith("._last_lr")
            }
        else:
            arguments = _arguments_of(one, name).items()
            found |= {path: it for path, it in arguments if name in objects.optimisers or isinstance(it, Real)}
    return {path: value for path, value in found.items() if _text_of(value)}


def _settings_in(objects: Objects) -> Settings:
    return {path: _text_of(value) for path, value in _values_in(objects).items()}


def _places_in(objects: Objects, values: Mapping[str, Any]) -> dict[str, tuple[dict[str, Any], str]]:
    """Return the dict and the key of those `values` that belong into an optimiser's group or an object's attribute."""
    tables = {f"{name}.": getattr(one, "__dict__", {}) for name, one in objects.by_name.items()}
    for name, one in objects.optimisers.items():
        tables |= {f"{name}.param_groups[{number}]['": group for number, group in enumerate(one.param_groups)}
    parts = (re.fullmatch(r"(.*?)(\w+)('\])?", path) for path in values)
    return {found[0]: (tables[found[1]], found[2]) for found in parts if found and found[1] in tables}


def _arguments_of(one: Any, path: str) -> dict[str, Any]:
    """Return the attributes of an object that are named like parameters of its constructors, by their paths."""
    names = {name for name, _ in constructor_parameters(type(one))} - {"defaults"}  # type: ignore[arg-type]
    return {f"{path}.{key}": value for key, value in getattr(one, "__dict__", {}).items() if key.lstrip("_") in names}


def _ends_a_scheduler(one: Any) -> bool:
    return isinstance(one, torch.nn.Module) or hasattr(type(one), "zero_grad") or bool(_text_of(one))


def _text_of(value: Any) -> str:
    """Return a plain value as Python writes it; "" for any other."""
    if isinstance(value, np.ndarray) and value.size > 1 and not value.dtype.hasobject:
        return f"<{crc_of(np.ascontiguousarray(value)):08x}>"
    with suppress(TypeError, RecursionError):
        text = repr(_plain(value))
        return text if len(text) <= LONGEST_TEXT else f"<{blake2b(text.encode(), digest_size=4).hexdigest()}>"
    return ""


def _plain(value: Any) -> Any:
    """Return a value in Python's own types. Raise `TypeError` unless it consists of numbers and texts."""
    if isinstance(value, np.generic | np.ndarray | torch.Tensor) and math.prod(value.shape) == 1:
        return value.item()
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, dict):
        return {_plain(key): _plain(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(_plain, value))
    raise TypeError


_EARLIER = WeakKeyDictionary[Any, tuple[Path, Settings, Settings | None]]()
"""By optimiser: the folder of its last `State`, the first settings, and those that it has left.

These are None if the stored run was beyond the end of that loop: then it already has what the program sets next.
"""


class RunSettings:
    """The settings of some `objects` of the run in a `folder`. Make it before they are loaded.

    Attributes:
        made: The settings as the program has made them.
        stored: What a checkpoint keeps as the first values. New ones are applied or refused before a step.
    """

    def __init__(self, objects: Objects, folder: Path, resumes: bool):
        self._folder = folder.absolute()
        self._objects = objects
        self.made = self.stored = _settings_in(objects)
        self._values = deepcopy(_values_in(objects)) if resumes else {}
        schedulers = {name: one for name, one in objects.schedulers.items() if resumes and isinstance(one, LRScheduler)}
        self._schedules = {name: deepcopy(one.state_dict()) for name, one in schedulers.items()}
        self._lost: list[str] = []

    def apply(self, description: Mapping[str, Any]) -> list[Change]:
        """Give the new settings to the objects, which have the state of a run with this `description`. Return them."""
        objects, self._loaded = self._objects, _settings_in(self._objects)
        earlier = next((_EARLIER[one] for one in objects.optimisers.values() if one in _EARLIER), None)
        if earlier is not None and earlier[0] == self._folder:
            return self._apply_between(*earlier[1:])
        stored = description["settings"] if "settings" in description else self._before_format_15(description)
        self._first = {
            path: stored.get(path, made if path in self._loaded else ABSENT) for path, made in self.made.items()
        }
        for path in (path.replace("['initial_lr']", "['lr']") for path in stored.keys() - self.made.keys()):
            if path in self.made:  # its scheduler is gone
                self._first[path] = self._loaded[path]
        new = [path for path, made in self.made.items() if made != self._first[path]]
        changes = [Change(f"{path}={self._first[path]}", self.made[path], allowed=True) for path in new[:1]]
        for name in objects.optimisers:
            schedulers = [key for key, one in objects.schedulers.items() if name in objects.optimisers_of(one)]
            timed = tuple(f"{key}." for key in schedulers if not isinstance(objects.by_name[key], ReduceLROnPlateau))
            rates = [path for path in self.made if path.startswith(f"{name}.") and path.endswith(SCHEDULED)]
            if own := [path for path in new if timed and (path.startswith(timed) or path in rates)]:
                new = [path for path in new if path not in own]
                if len(schedulers) == 1 and schedulers[0] in self._schedules:
                    cycled = (path for path in self.made if path.startswith(f"{name}.") and path.endswith(CYCLED))
                    rates += list(cycled) if any(path.endswith("_momentum']") for path in rates) else []
                    new = [path for path in new if path not in rates]
                    self._replay(schedulers[0], rates)
                else:
                    self._lost += [path for path in own if self._is_constant(path)] or own
        places = _places_in(objects, self._values)
        self._lost += [path for path in new if not (path in places and self._assign(path, *places[path]))]
        return changes

    def _apply_between(self, first: Settings, left: Settings | None) -> list[Change]:
        """Give the objects what the program has set since an earlier `State` has `left` them. Return that."""
        new = [path for path, made in self.made.items() if left is not None and made != left.get(path)]
        places = _places_in(self._objects, self._values)
        for path in places.keys() & new:
            table, key = places[path]
            table[key] = self._values[path]
        self._first, self._lost = self._loaded, [path for path in new if path not in places and path in self._loaded]
        self.stored = first
        return [Change(f"{path}={self._loaded.get(path, ABSENT)}", self.made[path], allowed=True) for path in new[:1]]

    def leave(self, is_beyond: bool = False) -> None:
        """Note the present settings for a later `State`, unless the stored run `is_beyond` the end of this loop."""
        left = None if is_beyond else _settings_in(self._objects)
        for one in self._objects.optimisers.values():
            _EARLIER[one] = self._folder, self.stored, left

    def _before_format_15(self, description: Mapping[str, Any]) -> Settings:
        """Return what is known of the first settings of a run that has stored only some, by their names."""
        found = {path: text for path, text in self._loaded.items() if path.endswith("['initial_lr']")}
        for name, one in self._objects.by_name.items():
            phases = {f"{name}._schedulers[{at}]": phase for at, phase in enumerate(getattr(one, "_schedulers", ()))}
            if name in self._objects.schedulers and type(one).__module__.startswith("torch."):
                phases[name] = one
            for place, phase in phases.items():  # the arguments of PyTorch's schedulers do not change
                paths = _arguments_of(phase, place).keys() & self._loaded.keys()
                found |= {path: self._loaded[path] for path in paths if not path.endswith("last_epoch")}
            for key, text in description["objects"].get(name, {}).get("noted", {}).items():
                found[f"{name}.{key}"] = text
                for number in range(len(one.param_groups) if name in self._objects.optimisers else 0):
                    path = f"{name}.param_groups[{number}][{key!r}]"
                    if self.made.get(path) == _text_of(getattr(one, "defaults", {}).get(key)):
                        found[path] = text
        return found

    def _is_constant(self, path: str) -> bool:
        return self._loaded.get(path, ABSENT) == self._first[path]

    def _assign(self, path: str, table: dict[str, Any], key: str) -> bool:
        """Give a new setting its value in a `table`. Return False if it is not known what that should be."""
        name, value = path.partition(".")[0], self._values[path]
        if self._loaded.get(path) == self.made[path] and key != "lr":
            return True
        if name in self._objects.optimisers:
            if key == "lr" and not self._is_constant(path):  # it stays lowered by as much, as after plateaus
                with suppress(ValueError, ZeroDivisionError):
                    value = value * (float(table[key]) / float(self._first[path]))
            elif value is True or not self._is_constant(path):  # a switch such as amsgrad needs more state
                return False
        elif not self._is_constant(path):  # only the first value of a state, unless a scheduler's settings imply it
            return name not in self._objects.schedulers
        elif type(value) is int and not type(self._objects.by_name[name]).__module__.startswith("torch."):
            return False  # it may be a seed, which is meant to come back
        table[key] = value
        return True

    def _replay(self, name: str, rates: list[str]) -> None:
        """Begin a schedule and its `rates` anew, and step it as often as before: a rate may follow from the last."""
        scheduler, places = self._objects.schedulers[name], _places_in(self._objects, self._values)
        for path in rates:
            table, key = places[path]
            table[key] = self._values[path]
        counters = (path for path in self.made if path.startswith(f"{name}.") and path.endswith(".last_epoch"))
        try:
            counter = min(counters, key=len)
            scheduler.load_state_dict(self._schedules[name])
            with warnings.catch_warnings(action="ignore"):  # of steps before the optimiser's
                for _ in range(int(self._loaded[counter]) - int(self.made[counter])):
                    scheduler.step()
        except (ValueError, TypeError, LookupError) as error:
            raise UsageError(
                f"State: {name} has new settings, and cannot be stepped to where the run is: {error}; undo that "
                f"change, or choose another folder"
            ) from error

    def finish(self) -> list[Change]:
        """Raise `UsageError` for a new setting that the program has not applied either, when its loop begins.

        Compute the rates of each `LambdaLR` again, whose function may be new. Return the change, if they differ.
        """
        present = _settings_in(self._objects)
        for path in (path for path in self._lost if present.get(path) == self._loaded.get(path) != self.made[path]):
            raise UsageError(
                f"State: {path} has changed from {self._first[path]} to {self.made[path]}, but the stored state "
                f"replaces that; expected the old value, another folder, or that the program sets it after State"
            )
        return [change for one in self._objects.schedulers.values() for change in _follow_functions(one)]


def _follow_functions(scheduler: Any) -> Iterator[Change]:
    """Set the rates that a `LambdaLR` has set last, also as a phase, to those of its present functions."""
    for phase in getattr(scheduler, "_schedulers", ()):
        yield from _follow_functions(phase)
    if isinstance(scheduler, LambdaLR) and scheduler.last_epoch >= 0:
        groups, stored = scheduler.optimizer.param_groups, scheduler.get_last_lr()
        has_state = any(getattr(one, "__dict__", None) and not isroutine(one) for one in scheduler.lr_lambdas)
        if not has_state and [group["lr"] for group in groups] == stored:
            with warnings.catch_warnings(action="ignore"):
                rates = scheduler.get_lr()
            for number, (group, was, now) in enumerate(zip(groups, list(stored), rates, strict=True)):
                if not math.isclose(was, now, rel_tol=1e-6):
                    group["lr"] = stored[number] = now
                    yield Change(f"the scheduled rate {float(was):g}", f"{float(now):g}", allowed=True)
