"""Refuse a loop that trains with an optimiser, a scheduler or a scaler which its `State` does not have.

An optimiser is seen when it steps. It does not know its schedulers and scalers, so these are looked for among all of
Python's objects: once at the start, and once more if a rate changes without a scheduler of `State`. A scheduler that
does not step in the loop, as that of an earlier stage, is no part of it.
"""

import gc
from collections.abc import Iterable
from itertools import compress
from numbers import Real
from typing import Any, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import torch

from mpitrain.errors import UsageError
from mpitrain.torch.loop.contents import contents
from mpitrain.torch.loop.objects import Objects, parameters_of

_WATCHING: WeakSet["Omissions"] = WeakSet()
"""The `Omissions` of each loop in this process; virtual ranks have one each."""


class Omissions:
    """Watches the optimisers in a loop over some `objects`. If it `sees_losses`, these show the other parameters."""

    def __init__(self, objects: Objects, sees_losses: bool):
        self._objects = objects
        self._sees_losses = sees_losses
        self._first_steps = WeakKeyDictionary[Any, int]()
        self._checked = WeakSet[Any]()
        self._schedulers: dict[int, tuple[Any, Any, list[str]]] = {}  # outside State, with optimisers and counters
        self._rates = _rates_of(objects.optimisers.values())  # while these are to stay, or to be a scheduler's
        self._search()
        _WATCHING.add(self)

    def is_stranger(self, optimiser: Any) -> bool:
        """Return whether an optimiser has no parameter of any loop."""
        return not self._objects.has_optimiser(optimiser) and not any(one._trains(optimiser) for one in _WATCHING)

    def check(self, optimiser: Any, step: int) -> None:
        """Raise `UsageError` if a resume would lack something of an optimiser that is about to take a `step`."""
        is_kept = self._objects.has_optimiser(optimiser)
        if (self._first_steps.setdefault(optimiser, step) == step and not is_kept) or optimiser in self._checked:
            return  # one that is made anew in each step has nothing to keep
        self._checked.add(optimiser)
        if self._trains(optimiser):
            if not is_kept and any(optimiser.state.values()) and not self._holds(optimiser):
                _refuse(optimiser, "that steps")
            for scaler, earlier in self._scalers:
                record = _records_of(scaler).get(id(optimiser))
                if record is None or self._holds(scaler):
                    continue
                if record is not earlier.get(id(optimiser)):
                    _refuse(scaler, f"of its {type(optimiser).__name__}")
                # An interrupted step has left it, perhaps for an optimiser that had this address. The next step tells.
                self._checked.discard(optimiser)
        elif not self._sees_losses and self.is_stranger(optimiser):
            _refuse(optimiser, "that steps, nor its module")

    def check_schedulers(self) -> None:
        """Raise `UsageError` if a scheduler outside `State` has stepped. Call it before a step can be saved."""
        for one, optimiser, counters in self._schedulers.values():
            if _counters_of(one) != counters:
                _refuse(one, f"of its {type(optimiser).__name__}")
        if self._rates and (rates := _rates_of(self._objects.optimisers.values())) != self._rates:
            set_last = (getattr(one, "_last_lr", rates) for one in self._objects.schedulers.values())
            self._rates = rates
            if not set(rates) <= {rate for some in set_last for rate in some if isinstance(rate, float)}:
                self._rates = []
                self._search()

    def _search(self) -> None:
        found = _objects_with_steps()
        self._scalers = [(one, dict(_records_of(one))) for one in found if isinstance(one, torch.amp.GradScaler)]
        for optimiser in (one for one in found if _is_optimiser(one) and self._trains(one)):
            for one in (one for one in found if _serves(one, optimiser) and not self._holds(one)):
                self._schedulers.setdefault(id(one), (one, optimiser, _counters_of(one)))

    def _trains(self, optimiser: Any) -> bool:
        return not self._objects.first_parameters.isdisjoint(parameters_of(optimiser))

    def _holds(self, wanted: object) -> bool:
        """Return whether an object is kept, or is part of one that is no module."""
        others = [one for one in self._objects.by_name.values() if not isinstance(one, torch.nn.Module)]
        return any(one is wanted for _, one in contents(others, stop=lambda one: one is wanted))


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


def _is_optimiser(one: Any) -> bool:
    return isinstance(one, torch.optim.Optimizer) and hasattr(one, "param_groups")


def _serves(one: Any, optimiser: Any) -> bool:
    """Return whether an object is a scheduler of an optimiser."""
    held = getattr(one, "__dict__", {}).values()
    if hasattr(one, "param_groups") or any(isinstance(part, torch.nn.Module) for part in (one, *held)):
        return False  # a wrapper of the optimiser, or the program's trainer
    return any(part is optimiser for part in held)


def _records_of(scaler: Any) -> dict[int, Any]:
    """Return what a scaler has recorded since its last `update`, by the `id` of each optimiser."""
    return getattr(scaler, "_per_optimizer_states", {})


def _counters_of(scheduler: Any) -> list[str]:
    held = contents(scheduler, stop=_is_optimiser)
    return [repr(one) for _, one in held if isinstance(one, Real | torch.Tensor)]


def _rates_of(optimisers: Iterable[Any]) -> list[float]:
    return [rate for one in optimisers for group in one.param_groups if isinstance(rate := group.get("lr"), float)]


def _refuse(one: object, which: str) -> NoReturn:
    raise UsageError(
        f"State does not have the {type(one).__name__} {which}, so a resume would begin that anew; expected it as a "
        f"keyword: make it before State, and add it there"
    )
