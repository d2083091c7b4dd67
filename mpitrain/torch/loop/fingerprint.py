"""Know a data set by two of its samples, so that a resume on another split gets a warning."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import torch

from mpitrain.torch.loop.contents import contents
from mpitrain.torch.loop.values import array_of
from mpitrain.training.trainer.hardware import hash_of


class Fingerprint(NamedTuple):
    """The hashes of some batches.

    Attributes:
        whole: Of their numbers and texts, and of the arrays inside other objects; "" if they have none of these.
        without_objects: Of their numbers and texts alone, as formats before 15 have stored it.
    """

    whole: str = ""
    without_objects: str = ""

    @classmethod
    def of(cls, batches: list[Any]) -> "Fingerprint":
        """Hash some batches."""
        values = list(_values_in(batches))
        plain = [array for array in map(_plain_array, values) if array is not None]
        inner = [array for one in values if _plain_array(one) is None for array in _arrays_inside(one)]
        return cls(f"{hash_of(plain + inner):x}" if plain or inner else "", f"{hash_of(plain):x}")


def _values_in(batch: Any) -> Iterator[Any]:
    if isinstance(batch, Mapping | list | tuple):
        for one in [batch[key] for key in sorted(batch, key=str)] if isinstance(batch, Mapping) else batch:
            yield from _values_in(one)
    else:
        yield batch


def _plain_array(value: Any) -> np.ndarray | None:
    if isinstance(value, torch.Tensor):
        return array_of(value) if value.layout == torch.strided and not value.is_nested else None
    is_plain = isinstance(value, str | int | float | np.ndarray) and not np.asarray(value).dtype.hasobject
    return np.asarray(value) if is_plain else None


def _is_picture(value: Any) -> bool:
    return hasattr(type(value), "__array_interface__")


def _arrays_inside(value: Any) -> Iterator[np.ndarray]:
    """Yield the tensors, arrays and pictures in an object. Its other attributes may be times or addresses.

    Nothing is asked for its `__array__`, which may read a whole file.
    """
    for _, one in contents(value, stop=_is_picture):
        with suppress(TypeError, ValueError, RuntimeError, KeyError, OSError):  # it has no values that NumPy can hold
            if isinstance(one, torch.Tensor) and one.is_nested:
                yield from map(array_of, one.unbind())
            elif isinstance(one, torch.Tensor):
                yield array_of(one if one.layout == torch.strided else one.to_sparse_coo().coalesce().values())
            elif _is_picture(one) and not (array := np.asarray(one)).dtype.hasobject:
                yield array
