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
from ast import literal_eval
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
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
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, MultiplicativeLR, ReduceLROnPlateau, SequentialLR

from mpitrain.base.process.assignments import constructor_parameters
from mpitrain.errors import UsageError
from mpitrain.torch.loop.contents import contents, is_loader
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.values import array_of, crc_of, is_storable
from mpitrain.training.description.changes import Change

LONGEST_TEXT = 1000
"""Characters. A longer value is known by a hash."""

ABSENT = "nothing"

ROUNDING = 1e-6
"""By this share two rates may differ, and be the same."""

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
    parts = (part for name, one in objects.by_name.items() for part in _phases_of(one, name))
    tables = {f"{path}.": getattr(one, "__dict__", {}) for path, one in parts}
    for name, one in objects.optimisers.items():
        tables |= {f"{name}.param_groups[{number}]['": group for number, group in enumerate(one.param_groups)}
    matches = (re.fullmatch(r"(.*?)(\w+)('\])?", path) for path in values)
    return {found[0]: (tables[found[1]], found[2]) for found in matches if found and found[1] in tables}


def _phases_of(one: Any, path: str, all_of_them: bool = True) -> Iterator[tuple[str, Any]]:
    """Yield an object and the schedulers within it, with their paths: `all_of_them`, or those that step at present."""
    yield path, one
    for at, phase in enumerate(getattr(one, "_schedulers", ())):
        if all_of_them or not isinstance(one, SequentialLR) or at == bisect_right(one._milestones, one.last_epoch):
            yield from _phases_of(phase, f"{path}._schedulers[{at}]", all_of_them)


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
        self._rates: dict[str, tuple[Any, str]] = {}  # as they were loaded, each with its text
        self._doubts: dict[str, str] = {}  # for each rate that the program must set, the change that requires it

    def apply(self, description: Mapping[str, Any]) -> list[Change]:
        """Give the new settings to the objects, which have the state of a run with this `description`. Return them."""
        changes = self._apply(description)
        self._rates = {path: (group["lr"], _text_of(group["lr"])) for path, group in self._groups().items()}
        return changes

    def _groups(self, *names: str) -> dict[str, dict[str, Any]]:
        """Return the groups of all optimisers, or of those with some `names`, by the paths of their rates."""
        return {
            f"{name}.param_groups[{number}]['lr']": group
            for name in names or self._objects.optimisers
            for number, group in enumerate(self._objects.optimisers[name].param_groups)
            if "lr" in group
        }

    def _apply(self, description: Mapping[str, Any]) -> list[Change]:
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
                is_plain = len(schedulers) == 1 and schedulers[0] in self._schedules
                if is_plain and (schedulers[0] not in description["objects"] or self._explains(schedulers[0], name)):
                    cycled = (path for path in self.made if path.startswith(f"{name}.") and path.endswith(CYCLED))
                    rates += list(cycled) if any(path.endswith("_momentum']") for path in rates) else []
                    new = [path for path in new if path not in rates]
                    self._replay(schedulers[0], rates)
                else:
                    self._lost += [path for path in own if self._is_constant(path)] or own
            for path in (path for path in new if path in self._groups(name)):
                added = (other for other in self._groups(name) if other not in self.made)  # they may have had its rate
                self._doubts |= dict.fromkeys(added, self._sentence(path))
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
            is_torchs = name in self._objects.schedulers and type(one).__module__.startswith("torch.")
            for place, phase in [*_phases_of(one, name)][not is_torchs :]:  # their arguments do not change
                paths = _arguments_of(phase, place).keys() & self._loaded.keys()
                found |= {path: self._loaded[path] for path in paths if not path.endswith("last_epoch")}
            for key, text in description["objects"].get(name, {}).get("noted", {}).items():
                found[f"{name}.{key}"] = text
                for number in range(len(one.param_groups) if name in self._objects.optimisers else 0):
                    path = f"{name}.param_groups[{number}][{key!r}]"
                    if self.made.get(path) == _text_of(getattr(one, "defaults", {}).get(key)):
                        found[path] = text
        return found

    def _sentence(self, path: str) -> str:
        return f"{path} has changed from {self._first[path]} to {self.made[path]}"

    def _is_constant(self, path: str) -> bool:
        return self._loaded.get(path, ABSENT) == self._first[path]

    def _assign(self, path: str, table: dict[str, Any], key: str) -> bool:
        """Give a new setting its value in a `table`. Return False if it is not known what that should be."""
        name, value = path.partition(".")[0], self._values[path]
        if self._loaded.get(path) == self.made[path]:
            return True
        if name in self._objects.optimisers:
            if key == "lr" and not self._is_constant(path):
                if not (share := self._share_after_plateaus(name, path)):
                    self._doubts[path] = self._sentence(path)
                    return True
                value = value * share
            elif value is True or not self._is_constant(path):  # a switch such as amsgrad needs more state
                return False
        elif not self._is_constant(path):  # only the first value of a state, unless a scheduler's settings imply it
            return name not in self._objects.schedulers
        elif type(value) is int and not type(self._objects.by_name[name]).__module__.startswith("torch."):
            return False  # it may be a seed, which is meant to come back
        table[key] = value
        return True

    def _share_after_plateaus(self, name: str, path: str) -> float:
        """Return the share that is left of a first rate, if plateaus alone can have lowered it; else 0."""
        for one in self._objects.schedulers.values():
            if isinstance(one, ReduceLROnPlateau) and name in self._objects.optimisers_of(one):
                with suppress(ValueError, ZeroDivisionError):
                    share = float(self._loaded[path]) / float(self._first[path])
                    if math.isclose(share, one.factor ** round(math.log(share, one.factor)), rel_tol=ROUNDING):
                        return share
        return 0.0

    def _explains(self, name: str, optimiser: str) -> bool:
        """Return whether the stored schedule alone gives the stored rates, so that the program has not set them."""
        scheduler, groups = self._objects.schedulers[name], self._groups(optimiser)
        own = [path for path in self._first if path.startswith(f"{name}.") and not self._is_constant(path)]
        rates = [float(group["lr"]) for group in groups.values()]
        if any(path.endswith(".base_lrs") for path in own) or not groups.keys() <= self._first.keys():
            return False
        if isinstance(scheduler, LambdaLR):  # its function may be new; its rates do not follow from each other
            return _are_close(rates, scheduler.get_last_lr())
        tables = [*groups.values(), *(vars(one) for _, one in _phases_of(scheduler, name))]
        loaded = [dict(table) for table in tables]
        try:
            for path, (table, key) in _places_in(self._objects, dict.fromkeys([*own, *groups])).items():
                table[key] = literal_eval(self._first[path])
            self._step_again(name)
            return _are_close(rates, [group["lr"] for group in groups.values()])
        except (ValueError, SyntaxError, TypeError, LookupError):
            return False
        finally:
            for table, values in zip(tables, loaded, strict=True):
                table.update(values)

    def _step_again(self, name: str) -> None:
        """Step a scheduler from its beginning as often as the stored run has."""
        counters = (path for path in self.made if path.startswith(f"{name}.") and path.endswith(".last_epoch"))
        counter = min(counters, key=len)
        with warnings.catch_warnings(action="ignore"):  # of steps before the optimiser's
            for _ in range(int(self._loaded[counter]) - int(self.made[counter])):
                self._objects.schedulers[name].step()

    def _replay(self, name: str, rates: list[str]) -> None:
        """Begin a schedule and its `rates` anew, and step it as often as before: a rate may follow from the last."""
        places = _places_in(self._objects, self._values)
        for path in rates:
            table, key = places[path]
            table[key] = self._values[path]
        try:
            self._objects.schedulers[name].load_state_dict(self._schedules[name])
            self._step_again(name)
        except (ValueError, TypeError, LookupError) as error:
            raise UsageError(
                f"State: {name} has new settings, and cannot be stepped to where the run is: {error}; undo that "
                f"change, or choose another folder"
            ) from error

    def factors(self) -> dict[str, list[float]]:
        """Return what the functions of the schedulers give at present. No `state_dict` has them."""
        return {
            path: [float(function(one.last_epoch)) for function in one.lr_lambdas]
            for name, scheduler in self._objects.schedulers.items()
            for path, one in _phases_of(scheduler, name, all_of_them=False)
            if isinstance(one, LambdaLR) or (isinstance(one, MultiplicativeLR) and one.last_epoch > 0)
            if not any(getattr(it, "__dict__", None) and not isroutine(it) for it in one.lr_lambdas)  # with a state
        }

    def finish(self, stored: Mapping[str, list[float]] | None) -> list[Change]:
        """Raise `UsageError` for a new setting that the program has not applied either, when its loop begins.

        Follow each function that no longer gives its `stored` factors, and return these changes.
        """
        present = _settings_in(self._objects)
        for path in (path for path in self._lost if present.get(path) == self._loaded.get(path) != self.made[path]):
            raise UsageError(
                f"State: {self._sentence(path)}, but the stored state replaces that; expected the old value, another "
                f"folder, or that the program sets it after State"
            )
        factors, changes = self.factors(), []
        for name, scheduler in self._objects.schedulers.items():
            for path, one in ((path, one) for path, one in _phases_of(scheduler, name) if path in factors):
                old = _last_factors(one) if stored is None else stored.get(path, [])
                rates = [*self._groups(*self._objects.optimisers_of(scheduler)).items()]
                for number, (was, now, (rate, group)) in enumerate(zip(old, factors[path], rates, strict=False)):
                    if _are_close([was], [now]):
                        continue
                    changes.append(Change(f"the factor {was:g} of {path}", f"{now:g}", allowed=True))
                    base = one.base_lrs[number]
                    if isinstance(one, LambdaLR) and any(_are_close([group["lr"]], [base * it]) for it in (was, now)):
                        group["lr"] = one._last_lr[number] = scheduler._last_lr[number] = base * now
                    else:
                        self._doubts[rate] = f"the function of {path} has changed"
        return changes[:1]

    def check_rates(self, optimiser: Any) -> None:
        """Raise `UsageError` if an optimiser is about to step with a stored rate that a change has outdated."""
        for path, group in self._groups().items() if self._doubts else ():
            if any(group is one for one in optimiser.param_groups) and (change := self._doubts.pop(path, "")):
                rate, text = self._rates[path]
                if group["lr"] is rate and _text_of(rate) == text:  # to set an equal number is an answer, too
                    raise UsageError(
                        f"State: {change}, but it is not known what that makes of the stored rate {text}; expected "
                        f"the old program, another folder, or that it sets {path} after State"
                    )


def _last_factors(scheduler: Any) -> list[float]:
    """Return the factors that a `LambdaLR` has used last, for a run that has stored none; nothing if not known."""
    firsts = [group.get("initial_lr") for group in scheduler.optimizer.param_groups]
    is_known = isinstance(scheduler, LambdaLR) and scheduler.base_lrs == firsts and all(firsts)
    return [float(rate / first) for rate, first in zip(scheduler.get_last_lr(), firsts, strict=True) if is_known]


def _are_close(first: Sequence[Any], second: Sequence[Any]) -> bool:
    return all(math.isclose(one, other, rel_tol=ROUNDING) for one, other in zip(first, second, strict=True))
