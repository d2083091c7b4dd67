"""The global random generators of a PyTorch program: those of Python, NumPy, PyTorch, and the model's device.

Where a function takes that `device`, None stands for the current GPU, if the program has used one.
"""

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from mpitrain.base.process.global_generators import seed_all

SETTERS: dict[str, Callable[[Any], None]] = {
    "random": random.setstate,
    "numpy": np.random.set_state,
    "torch": torch.set_rng_state,
}

_SPARE = np.random.MT19937(0)


def states(device: torch.device | None = None) -> dict[str, Any]:
    """Return the state of each generator, by its name; that of a device by the device's type."""
    return _states_without_numpy(device) | {"numpy": np.random.get_state(legacy=False)}


def _states_without_numpy(device: torch.device | None) -> dict[str, Any]:
    found = {"random": random.getstate(), "torch": torch.get_rng_state()}
    device = torch.device("cuda") if device is None and torch.cuda.is_initialized() else device
    if device is not None and hasattr(module := torch.get_device_module(device), "get_rng_state"):
        found[device.type] = module.get_rng_state(device)
    return found


def restore(found: Mapping[str, Any], device: torch.device | None = None) -> None:
    """Give the generators some `states`."""
    for name, state in found.items():
        if name in SETTERS:
            SETTERS[name](state)
        else:
            torch.get_device_module(name).set_rng_state(state, device or name)


def seed(*key: object) -> None:
    """Seed all generators, also those of all devices, by some numbers and words."""
    seed_all(key)


@contextmanager
def put_back(device: torch.device | None = None) -> Iterator[None]:
    """Restore the generators after a block. It may wait for virtual ranks, which draw from the same ones."""
    found = states(device)
    try:
        yield
    finally:
        restore(found, device)


@contextmanager
def set_aside(device: torch.device | None) -> Iterator[None]:
    """Do as `put_back` for a block that seeds the generators, and in which no other virtual rank runs.

    NumPy's is exchanged, since to copy it takes longer than all else in a step. That drops a cached normal variate.
    """
    found, own = _states_without_numpy(device), np.random.mtrand.get_bit_generator()
    np.random.mtrand.set_bit_generator(_SPARE)
    try:
        yield
    finally:
        np.random.mtrand.set_bit_generator(own)
        restore(found, device)
