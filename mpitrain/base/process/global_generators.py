"""The global random generators of Python, NumPy and PyTorch, from which a program's code may draw.

PyTorch's counts once the program has imported it. Threads and virtual ranks share all three, so whoever borrows them
holds a lock, and must not wait for another rank meanwhile.
"""

import pickle
import random
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import blake2b
from threading import RLock
from typing import Any

import numpy as np

from mpitrain.base.process import set_to
from mpitrain.base.process.children import fork_safe

BORROWED = fork_safe(RLock())

_KEY: ContextVar[tuple[Any, ...] | None] = ContextVar("key", default=None)


def _of_torch() -> Any:
    return getattr(sys.modules.get("torch"), "default_generator", None)


def global_states() -> dict[str, bytes]:
    """Return the state of each global generator by its name, to see later whether something has drawn from it."""
    with BORROWED:
        found = {
            "random": pickle.dumps(random.getstate()),
            "np.random": pickle.dumps(np.random.get_state(legacy=False)),
        }
        return found if (torch := _of_torch()) is None else found | {"torch": torch.get_state().numpy().tobytes()}


def set_global_states(states: Mapping[str, bytes]) -> None:
    """Give the global generators the `states` that `global_states` has returned."""
    with BORROWED:
        random.setstate(pickle.loads(states["random"]))
        np.random.set_state(pickle.loads(states["np.random"]))
        if "torch" in states and (torch := sys.modules.get("torch")) is not None:
            torch.set_rng_state(torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8))


@contextmanager
def put_back() -> Iterator[None]:
    """Give the global generators their present states again at the end."""
    with BORROWED:
        torch = _of_torch()
        states = random.getstate(), np.random.get_state(legacy=False), torch and torch.get_state()
        try:
            yield
        finally:
            random.setstate(states[0])
            np.random.set_state(states[1])
            if torch is not None:
                torch.set_state(states[2])


@contextmanager
def seeded(key: tuple[Any, ...], part: Any = None) -> Iterator[None]:
    """Seed the global generators by a `key` and a `part` of its work, and put them back at the end."""
    with put_back(), set_to(_KEY, key):
        reseed(part)
        yield


def reseed(part: Any) -> None:
    """Seed the global generators for another `part` of the work, if this runs within `seeded`."""
    if (key := _KEY.get()) is not None:
        seed_all((key, part))


def seed_all(key: tuple[Any, ...]) -> None:
    """Seed the global generators by some numbers and words."""
    digest = blake2b(repr(key).encode(), digest_size=12).digest()
    random.seed(int.from_bytes(digest[:4]))  # all three are Mersenne Twisters, so each needs another seed
    np.random.seed(int.from_bytes(digest[4:8]))
    if (torch := _of_torch()) is not None:
        torch.manual_seed(int.from_bytes(digest[8:]))
