"""Refuse a loop that trains with an optimiser, a scheduler or a scaler which its `State` does not have.

An optimiser is seen when it steps. It does not know its schedulers and scalers, so these are looked for among all of
Python's objects: once at the start, and once more if its rate changes without a scheduler of `State`.
"""

import gc
from itertools import compress
from typing import Any, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import torch

from mpitrain.errors import UsageError
from mpitrain.torch.loop.contents import contents
from mpitrain.torch.loop.objects import Objects, parameters_of

_WATCHING: WeakSet["Omissions"] = WeakSet()
"""Those of all loops in this process, as of virtual ranks."""


class Omissions:
    """Watches the optimisers in a loop over some `objects`. If it `sees_losses`, these show the other parameters.

    Attributes:
        first_steps: The step in which each optimiser of this process was first seen.
    """

    def __init__(self, objects: Objects, sees_losses: bool):
        self._objects = objects
        self._sees_losses = sees_losses
        self.first_steps = WeakKeyDictionary[Any, int]()
        self._checked = WeakKeyDictionary[Any, str | None]()  # with their rates, while these are to stay
        _WATCHING.add(self)

    def check(self, optimiser: Any, step: int) -> None:
        """Raise `UsageError` if a resume would lack something of an optimiser that is about to take a `step`."""
        is_kept = self._objects.has_optimiser(optimiser)
        if self.first_steps.setdefault(optimiser, step) == step and not is_kept:
            return  # one that is made anew in each step has nothing to keep
        if optimiser not in self._checked:
            self._checked[optimiser] = None if self._objects.schedulers else _rates_of(optimiser)
            if self._trains(optimiser):
                if not is_kept and any(optimiser.state.values()) and not self._holds(optimiser):
                    _refuse(optimiser, "that steps")
                self._check_holders(optimiser)
            elif not self._sees_losses and not any(one._trains(optimiser) for one in _WATCHING):
                _refuse(optimiser, "that steps, nor its module")
        elif (
            (rates := self._checked[optimiser]) is not None
            and rates != _rates_of(optimiser)
            and self._trains(optimiser)
        ):
            self._checked[optimiser] = None
            self._check_holders(optimiser)

    def _trains(self, optimiser: Any) -> bool:
        return not self._objects.first_parameters.isdisjoint(parameters_of(optimiser))

    def _holds(self, wanted: object) -> bool:
        """Return whether an object is kept, or is part of one that is no module."""
        others = [one for one in self._objects.by_name.values() if not isinstance(one, torch.nn.Module)]
        return any(one is wanted for _, one in contents(others, stop=lambda one: one is wanted))

    def _check_holders(self, optimiser: Any) -> None:
        for one in _objects_with_steps():
            if _serves(one, optimiser) and not self._holds(one):
                _refuse(one, f"of its {type(optimiser).__name__}")


def _objects_with_steps() -> list[Any]:
    """Return all of Python's objects that have the methods `step` and `load_state_dict`."""
    everything = gc.get_objects()
    kinds = {kind for kind in set(map(type, everything)) if _has(kind, "step") and _has(kind, "load_state_dict")}
    found = list(compress(everything, map(kinds.__contains__, map(type, everything))))
    everything.clear()  # it may be in a cycle, and would keep the loop's generator from being closed
    return found


def _has(kind: type, method: str) -> bool:
    """Return whether a class has a method, without running any of its code."""
    return any(method in vars(one) for one in kind.__mro__)


def _serves(one: Any, optimiser: Any) -> bool:
    """Return whether an object is a scheduler of an optimiser, or the scaler that is about to step it."""
    if isinstance(one, torch.amp.GradScaler):
        return id(optimiser) in getattr(one, "_per_optimizer_states", ())
    held = getattr(one, "__dict__", {}).values()
    if hasattr(one, "param_groups") or any(isinstance(part, torch.nn.Module) for part in (one, *held)):
        return False  # a wrapper of the optimiser, or the program's trainer
    return any(part is optimiser for part in held)


def _rates_of(optimiser: Any) -> str:
    return repr([rate for group in optimiser.param_groups if isinstance(rate := group.get("lr"), float)])


def _refuse(one: object, which: str) -> NoReturn:
    raise UsageError(
        f"State does not have the {type(one).__name__} {which}, so a resume would begin that anew; expected it as a "
        f"keyword: make it before State, and add it there"
    )
