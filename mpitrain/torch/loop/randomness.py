"""The global random generators of a PyTorch program: those of Python, NumPy, PyTorch, and this rank's GPU."""

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from mpitrain.generators import seed_all

SETTERS = {
    "random": random.setstate,
    "numpy": np.random.set_state,
    "torch": torch.set_rng_state,
    "cuda": torch.cuda.set_rng_state,
}

_SPARE = np.random.MT19937(0)


def states() -> dict[str, Any]:
    """Return the state of each generator, by its name."""
    return _states_without_numpy() | {"numpy": np.random.get_state(legacy=False)}


def _states_without_numpy() -> dict[str, Any]:
    found = {"random": random.getstate(), "torch": torch.get_rng_state()}
    return found | ({"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {})


def restore(found: Mapping[str, Any]) -> None:
    """Give the generators some `states`."""
    for name, state in found.items():
        SETTERS[name](state)


def seed(*key: object) -> None:
    """Seed all generators by some numbers and words."""
    seed_all(key)
    if torch.cuda.is_initialized():
        torch.cuda.manual_seed(torch.initial_seed())


@contextmanager
def put_back() -> Iterator[None]:
    """Restore the generators after a block. It may wait for virtual ranks, which draw from the same ones."""
    found = states()
    try:
        yield
    finally:
        restore(found)


@contextmanager
def set_aside() -> Iterator[None]:
    """Do as `put_back` for a block that seeds the generators, and in which no other virtual rank runs.

    NumPy's is exchanged, since to copy it takes longer than all else in a step. That drops a cached normal variate.
    """
    found, own = _states_without_numpy(), np.random.mtrand.get_bit_generator()
    np.random.mtrand.set_bit_generator(_SPARE)
    try:
        yield
    finally:
        np.random.mtrand.set_bit_generator(own)
        restore(found)
