"""Know a data set by some of its samples, so that another split is refused: on another rank, and at a resume.

Each field of a sample, such as the image or the label, is known by itself, since only some may be augmented.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import torch

from mpitrain.torch.loop.contents import contents
from mpitrain.torch.loop.values import array_of, crc_of
from mpitrain.training.checks.hardware import hash_of

FIELDS, LONGEST = 8, 1 << 14
"""Further fields of a sample count as part of the last one. Of a larger array only so many numbers count."""

SPREAD = 15
"""A data set is known by the samples at the borders of so many equal parts."""

INDICES = "indices"
"""The field for the indices of a `Subset`."""

Sketches = dict[str, list[float]]
"""For each field of a data set, the sketches of its values in some samples."""


def spread_over(count: int) -> list[int]:
    """Return the indices by which so many samples are known."""
    return sorted({(count - 1) * at // SPREAD for at in range(SPREAD + 1)})


def sketch_of(array: np.ndarray) -> list[float]:
    """Return two weighted sums of an array. Unlike a hash, they hardly depend on how a processor has rounded it."""
    if array.dtype.kind in "SUMmc" or array.dtype.names:
        return [float(crc_of(np.ascontiguousarray(array))), 0.0]
    numbers = array.reshape(-1)[:: array.size // LONGEST + 1].astype(np.float64)
    numbers = np.where(abs(numbers) < 1e30, numbers, 0.0)  # not the infinities of a mask
    return [float((numbers * np.cos(np.arange(numbers.size) ** 2)).sum()), math.sqrt(np.square(numbers).sum())]


def differ(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two sketches differ by more than rounding."""
    return len(first) != len(second) or not np.allclose(first, second, rtol=0, atol=1e-4 * max(map(abs, first)))


def sketches_of(batches: Iterable[Any]) -> Sketches:
    """Return a number for each field of each batch."""
    rows = []
    for batch in batches:
        rows.append(row := np.zeros(FIELDS))
        for field, value in enumerate(_values_in(batch)):
            for array in _arrays_inside(value) if (plain := _plain_array(value)) is None else [plain]:
                row[min(field, FIELDS - 1)] += sum(sketch_of(array))
    return {str(field): column for field, column in enumerate(np.transpose(rows).tolist())}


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
