"""Look into a user's object without calling it. Its `state_dict` may have effects: a loader's begins to read."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import MemberDescriptorType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

DEEPEST, LONGEST = 8, 1 << 16
"""Objects that are nested more deeply, and containers with more items, are not opened."""

CLOSED = torch.Tensor, np.ndarray, Dataset, type, ModuleType


def is_loader(one: object) -> bool:
    """Return whether an object gives batches and has a state, as torchdata's loaders and samplers do."""
    is_other = isinstance(one, torch.nn.Module | dict | list) or hasattr(type(one), "step")
    return isinstance(one, Iterable) and hasattr(type(one), "state_dict") and not is_other


def contents(value: Any, path: str = "", stop: Callable[[Any], bool] = lambda one: False) -> Iterator[tuple[str, Any]]:
    """Yield what an object holds in attributes and containers, at any depth.

    Each comes with the Python expression for it, which begins with `path`. What is to `stop` at is not opened.
    """
    seen = set[int]()

    def visit(value: Any, path: str, depth: int) -> Iterator[tuple[str, Any]]:
        is_closed = isinstance(value, CLOSED) or (depth and is_loader(value)) or stop(value)
        if is_closed or depth == DEEPEST or not (parts := _parts_of(value)):
            yield path, value
        elif id(value) not in seen:
            seen.add(id(value))
            for suffix, part in parts:
                yield from visit(part, path + suffix, depth + 1)

    return visit(value, path, 0)


def _parts_of(value: Any) -> list[tuple[str, Any]]:
    """Return the items or the attributes of an object, each with what follows the object's name in Python."""
    if isinstance(value, torch.nn.Module):
        return [(f".{name}", one) for name, one in (*value.named_parameters(), *value.named_buffers())]
    if isinstance(value, dict | list | tuple | deque):
        if len(value) > LONGEST:
            return []
        if not isinstance(value, dict):
            return [(f"[{number}]", one) for number, one in enumerate(value)]
        keys = (repr(key) if isinstance(key, str | int) else f"#{number}" for number, key in enumerate(value))
        return [(f"[{key}]", one) for key, one in zip(keys, value.values(), strict=True)]
    found = dict(vars(value)) if type(value).__dictoffset__ else {}
    for kind in (kind for kind in type(value).__mro__ if "__slots__" in vars(kind)):
        slots = (name for name, one in vars(kind).items() if isinstance(one, MemberDescriptorType))
        found |= {name: getattr(value, name, None) for name in slots}
    return [(f".{name}", one) for name, one in found.items()]
