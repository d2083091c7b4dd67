"""Tell the user of each new setting that a stored state has replaced, and of the line that applies it.

A setting has four values at a resume:

    first      as the program made it when the run began
    made       as the program has made it now
    loaded     after `State` has loaded the checkpoint
    present    when the loop begins

It is lost if it was made otherwise than at first, has no longer that value, and the program has not set it since.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any

import numpy as np
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from mpitrain.base.process.assignments import constructor_parameters
from mpitrain.torch.loop.contents import contents, is_loader
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.values import array_of, crc_of, is_storable

LONGEST_TEXT = 1000
"""Characters. A longer value is known by a hash."""

ABSENT = "nothing"

Settings = dict[str, str]
"""Values as Python writes them, by their expressions, such as {"scheduler.T_max": "100"}."""


def settings_in(objects: Objects) -> Settings:
    """Return all plain values of the optimisers and schedulers; of other objects, their constructors' arguments."""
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
            found |= _arguments_of(one, name)
    return {path: text for path, value in found.items() if (text := _text_of(value))}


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


class RunSettings:
    """The settings of some `objects`. Make it before they are loaded.

    Attributes:
        first: What a checkpoint stores: the values at the run's start, or later ones that the program has applied.
    """

    def __init__(self, objects: Objects):
        self._objects = objects
        self.made = settings_in(objects)
        self.first = dict(self.made)
        self._loaded = self.made

    def note_loaded(self, description: Mapping[str, Any]) -> None:
        """Take note that the objects have got the state of a run with this `description`."""
        self._loaded = settings_in(self._objects)
        stored = description["settings"] if "settings" in description else self._before_format_15(description)
        self.first = {
            path: stored.get(path, made if path in self._loaded else ABSENT) for path, made in self.made.items()
        }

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

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each object with lost settings. Call it when the loop begins."""
        present, lost = settings_in(self._objects), []
        for path in (path for path, made in self.made.items() if made != self.first[path]):
            if present.get(path) == self.made[path] or present.get(path) != self._loaded.get(path):
                self.first[path] = self.made[path]
            else:
                lost.append(path)
        # A scheduler computes these rates. As the program has made them, they are those of its first step.
        scheduled = self.made.keys() & self._loaded.keys()
        lost = [path for path in lost if path.replace("['lr']", "['initial_lr']") not in scheduled - {path}]
        for optimiser, scheduler in self._objects.schedules().items():
            own = [path for path in lost if path.startswith((f"{optimiser}.", f"{scheduler}."))]
            lost = [path for path in lost if path not in own]
            constants = [path for path in own if self._is_constant(path)]
            if any(path.startswith(f"{scheduler}.") or "lr']" in path for path in constants):
                yield self._warning(constants, self._replay(optimiser, scheduler, constants))
            else:  # what the scheduler computes follows from its constants and its functions
                lost += [path for path in own if path.startswith(f"{optimiser}.")]
        for name in self._objects.by_name:
            if own := [path for path in lost if path.startswith(f"{name}.")]:
                yield self._warning(own, self._assignments(name, own))

    def _is_constant(self, path: str) -> bool:
        return self._loaded.get(path, ABSENT) == self.first[path]

    def _is_newly_scheduled(self, paths: list[str]) -> bool:
        """Return whether these settings show a scheduler that the stored run did not have."""
        return any(path.endswith("['initial_lr']") and path not in self._loaded for path in paths)

    def _assignments(self, name: str, paths: list[str]) -> str:
        """Return the lines that give some settings of the object with a `name` their new values."""
        long = [path for path in paths if self.made[path].startswith("<")]
        before = f"write before State: {name}_new = [{', '.join(long)}]\n  and " if long else "write "
        values = {path: f"{name}_new[{long.index(path)}]" if path in long else self.made[path] for path in paths}
        once = "" if all(map(self._is_constant, paths)) and not self._is_newly_scheduled(paths) else " for one start"
        lines = f"{before}after State{once}: " + "; ".join(f"{path} = {value}" for path, value in values.items())
        if name in self._objects.schedulers and not isinstance(self._objects.by_name[name], ReduceLROnPlateau):
            lines += "\n  Then set the rates of the optimiser, too: they are those of the old schedule"
        return lines

    def _warning(self, paths: list[str], remedy: str) -> str:
        more = f", as have {len(paths) - 1} more settings" if len(paths) > 1 else ""
        now = "" if self._is_constant(paths[0]) else f" by {self._loaded.get(paths[0], ABSENT)}"
        goes_on = "the run continues as it was"
        if self._is_newly_scheduled(paths):
            goes_on = "the new scheduler computes its rates from the stored one"
        return (
            f"{paths[0]} has changed from {self.first[paths[0]]} to {self.made[paths[0]]}{more}, but the stored state "
            f"replaces that{now}, and {goes_on}; to apply the change, {remedy}"
        )

    def _replay(self, optimiser: str, scheduler: str, lost: list[str]) -> str:
        """Return the lines that follow a new schedule. PyTorch's compute each rate from the last, so they replay it."""
        counters = (path for path in self.made if path.startswith(f"{scheduler}.") and path.endswith(".last_epoch"))
        groups = self._objects.optimisers[optimiser].param_groups
        own = (key for group in groups for key in group)  # an optimiser may keep its state there, too
        keys = {key for key in own if key.endswith(("lr", "_momentum"))}
        keys |= {path.rpartition("['")[2][:-2] for path in lost if path.startswith(f"{optimiser}.param_groups")}
        return (
            f"write before State: new = {scheduler}.state_dict(), [dict(group) for group in {optimiser}.param_groups]\n"
            f"  and after State: done = {min(counters, key=len, default='state.step')}; "
            f"{scheduler}.load_state_dict(new[0]); "
            f"[group.update({{key: own[key] for key in {sorted(keys)} if key in own}}) "
            f"for group, own in zip({optimiser}.param_groups, new[1])]; "
            f"[{scheduler}.step() for _ in range(done)]"
        )
