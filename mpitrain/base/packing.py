"""Many arrays in few collective calls: the lists, tuples and dicts that a world's allreduce, bcast and gossip take.

Small arrays of one type are copied into one flat array, which travels in one call. Each large array has a call of its
own, in place. Which calls are made follows from types and sizes alone, so it is the same on all ranks, however each of
them stores its arrays.
"""

from collections import defaultdict
from collections.abc import Callable
from io import BytesIO
from typing import Any

import numpy as np
from numpy import ndarray

from mpitrain.base.array import CONTAINERS, Array, as_array, namespace

LARGE = 64 << 10
"""Bytes from which an array travels alone: to copy it twice would take longer than one more call."""


class Packing:
    """The arrays of a `container`, which may be nested, grouped into the calls of a `collective` that carry them.

    Raises:
        TypeError: An item is no array, or the keys of a dict cannot be sorted.
        ValueError: An array is read-only.
    """

    def __init__(self, collective: str, container: Any):
        self._collective = collective
        self._small: defaultdict[tuple[type, np.dtype], list[Array]] = defaultdict(list)
        self._large: list[Array] = []
        self._copies: list[tuple[Array, Array]] = []  # an array, and the copy that travels in its place
        self._add(container)
        self._copy_overlapping()

    def run(self, call: Callable[..., Any], *arguments: Any) -> None:
        """Change all arrays as `call(collective, array, *arguments)` changes one."""
        # All copies are taken before the first call, and written back after the last: arrays may overlap.
        packs = [_pack(arrays) for arrays in self._small.values()]
        travelling = [flat for flat, _ in packs] + self._large
        # Integers go first, so that nothing has changed if a mean or a gossip refuses them.
        for array in sorted(travelling, key=lambda array: array.dtype.kind not in "biu"):
            call(self._collective, array, *arguments)
        for _, unpack in packs:
            unpack()
        for array, copy in self._copies:
            array[...] = copy

    def outline(self, item: Any) -> Any:
        """Return a container with the shape of each array in its place, and the keys of each dict in their order."""
        if isinstance(item, dict):
            return {key: self.outline(item[key]) for key in sorted(item)}
        return list(map(self.outline, item)) if isinstance(item, CONTAINERS) else as_array(item).shape

    def _add(self, container: Any) -> None:
        """Add each array of a container to its group. With small ones, this loop takes half the time of the call."""
        keys = self._sorted_keys(container) if isinstance(container, dict) else range(len(container))
        kind = dtype = None
        for key in keys:
            item = container[key]
            if type(item) is not ndarray or not item.flags.carray:  # contiguous, aligned and writable
                if isinstance(item, CONTAINERS):
                    self._add(item)
                    continue
                item = self._contiguous(item, f"{self._collective}: item {key!r}")
            if item.nbytes >= LARGE:
                self._large.append(item)
                continue
            if item.dtype is not dtype or type(item) is not kind:
                kind, dtype = type(item), item.dtype
                group = self._small[kind, dtype]
            group.append(item)

    def _sorted_keys(self, container: dict[Any, Any]) -> list[Any]:
        try:
            return sorted(container)
        except TypeError:
            raise TypeError(
                f"{self._collective}: a dict whose keys cannot be sorted, so ranks may order them differently: "
                f"expected keys such as names, or a list of its values"
            ) from None

    def _contiguous(self, item: Any, where: str) -> Array:
        """Return an item as a contiguous array of NumPy or of a device: over its memory if possible, else a copy."""
        try:
            array = as_array(item)
        except TypeError as error:
            raise TypeError(f"{where}: {error}") from None
        if isinstance(array, ndarray):
            array = np.asarray(array)  # ranks must not tell a subclass from a plain array
            if not array.flags.writeable:
                raise ValueError(f"{where} is read-only: expected a writable array")
        return array if array.flags.c_contiguous and getattr(array.flags, "aligned", True) else self._copy(array)

    def _copy(self, array: Array) -> Array:
        self._copies.append((array, copy := array.copy(order="C")))
        return copy

    def _copy_overlapping(self) -> None:
        """Let a copy travel for each large array that overlaps another, as tied weights do, or it would count twice."""
        starts = [one.ctypes.data if isinstance(one, ndarray) else one.data.ptr for one in self._large]
        end = 0
        for start, number in sorted(zip(starts, range(len(starts)), strict=True)):
            if start < end:
                self._large[number] = self._copy(self._large[number])
            else:
                end = start + self._large[number].nbytes


def _pack(arrays: list[Array]) -> tuple[Array, Callable[[], object]]:
    """Return a flat copy of contiguous arrays of one type, and the function that writes it back into them."""
    if (xp := namespace(arrays[0])) is np:
        stream = BytesIO(b"".join(arrays))  # for small arrays, bytes take a third of the time of NumPy's copies
        return np.frombuffer(stream.getbuffer(), arrays[0].dtype), lambda: list(map(stream.readinto, arrays))
    flat = xp.concatenate([array.reshape(-1) for array in arrays])

    def unpack() -> None:
        start = 0
        for array in arrays:
            array[...] = flat[start : start + array.size].reshape(array.shape)
            start += array.size

    return flat, unpack
