"""Many arrays in few collective calls: the lists, tuples and dicts that a world's allreduce, bcast and gossip take.

Small arrays of one type are copied into one flat array, which travels in one call. Each large array has a call of its
own, in place. Which calls are made follows from types and shapes alone, so it is the same on all ranks, however each of
them stores its arrays.
"""

from collections import defaultdict
from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import CONTAINERS, Array, as_array, namespace

LARGE = 64 << 10
"""Bytes from which an array travels alone: to copy it twice would take longer than one more call."""

REMEMBERED = 8
"""For how many kinds of containers a world keeps the flat arrays."""

_FORM = attrgetter("__class__", "dtype", "shape")
_IS_WRITABLE = attrgetter("flags.writeable")


class Packing(NamedTuple):
    """How some arrays travel. They are known by their numbers.

    Attributes:
        flats: A flat array for each type of the small arrays.
        views: The number of each small array, and its part of a flat array, in its shape.
        large: The numbers of the large arrays.
    """

    flats: list[Array]
    views: list[tuple[int, Array]]
    large: list[int]


class Packer:
    """Makes one world's calls on containers. A training repeats them, so it remembers their packings."""

    def __init__(self) -> None:
        self._known: dict[tuple[Any, ...], Packing] = {}

    def run(self, call: Callable[..., Any], collective: str, container: Any, *arguments: Any) -> Any:
        """Change all arrays of a container as `call(collective, array, *arguments)` changes one, and return it."""
        arrays = arrays_in(container, collective)
        flats, views, large = self._packing_of(arrays)
        for number, view in views:
            view[...] = arrays[number]
        # All copies are taken before the first call, and written back after the last: arrays may overlap.
        copies = _copies_of(arrays, large) if large else {}
        travelling = flats + [copies.get(number, arrays[number]) for number in large]
        # Integers go first, so that nothing has changed if a mean or a gossip refuses them.
        for array in sorted(travelling, key=lambda array: array.dtype.kind not in "biu"):
            call(collective, array, *arguments)
        for number, view in (*views, *copies.items()):
            arrays[number][...] = view
        return container

    def _packing_of(self, arrays: list[Array]) -> Packing:
        forms = tuple(map(_FORM, arrays))
        if (packing := self._known.get(forms)) is not None:
            return packing
        packing = _new_packing(arrays)
        if len(self._known) >= REMEMBERED:
            self._known.clear()
        if all(namespace(flat) is np for flat in packing.flats):  # a device may still use its memory in another stream
            self._known[forms] = packing
        return packing


def arrays_in(container: Any, collective: str) -> list[Array]:
    """Return the arrays in a list, tuple or dict, which may be nested. Those of a dict come in the order of its keys.

    Raises:
        TypeError: An item is no array, or the keys of a dict cannot be sorted.
        ValueError: An array is read-only.
    """
    keys = _sorted_keys(container, collective) if isinstance(container, dict) else range(len(container))
    items = [container[key] for key in keys] if isinstance(container, dict) else list(container)
    if set(map(type, items)) == {np.ndarray} and all(map(_IS_WRITABLE, items)):  # the loop would double the time
        return items
    arrays = []
    for key, item in zip(keys, items, strict=True):
        if isinstance(item, CONTAINERS):
            arrays += arrays_in(item, collective)
        else:
            arrays.append(_writable_array(item, f"{collective}: item {key!r}"))
    return arrays


def _sorted_keys(container: dict[Any, Any], collective: str) -> list[Any]:
    try:
        return sorted(container)
    except TypeError:
        raise TypeError(
            f"{collective}: a dict whose keys cannot be sorted, so ranks may order them differently: expected keys "
            f"such as names, or a list of its values"
        ) from None


def _writable_array(item: Any, where: str) -> Array:
    try:
        array = as_array(item)
    except TypeError as error:
        raise TypeError(f"{where}: {error}") from None
    if not getattr(array.flags, "writeable", True):  # a device's arrays always are
        raise ValueError(f"{where} is read-only: expected a writable array")
    return np.asarray(array) if isinstance(array, np.ndarray) else array  # a masked array would skip numbers


def _new_packing(arrays: list[Array]) -> Packing:
    packing = Packing([], [], [])
    small = defaultdict(list)
    for number, array in enumerate(arrays):
        group = small[namespace(array), array.dtype] if array.nbytes < LARGE else packing.large
        group.append(number)
    for (xp, dtype), numbers in small.items():
        packing.flats.append(xp.empty(sum(arrays[number].size for number in numbers), dtype))
        start = 0
        for number in numbers:
            stop = start + arrays[number].size
            packing.views.append((number, packing.flats[-1][start:stop].reshape(arrays[number].shape)))
            start = stop
    return packing


def _copies_of(arrays: list[Array], large: list[int]) -> dict[int, Array]:
    """Return copies of the large arrays that cannot travel in place, by their numbers.

    These are not contiguous, or overlap one that travels in place, as tied weights do: they would be summed twice.
    """
    starts = {}
    for number in large:
        array = arrays[number]
        if array.flags.c_contiguous and getattr(array.flags, "aligned", True):
            starts[number] = array.ctypes.data if isinstance(array, np.ndarray) else array.data.ptr
    in_place = set()
    end = 0
    for number in sorted(starts, key=starts.__getitem__):
        if starts[number] >= end:
            in_place.add(number)
            end = starts[number] + arrays[number].nbytes
    return {number: arrays[number].copy(order="C") for number in large if number not in in_place}
