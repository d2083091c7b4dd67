"""The arrays of the samples that callbacks change in their place, such as the weights of a curriculum."""

import zlib
from collections import Counter
from collections.abc import Iterable
from mmap import mmap
from typing import Any

import numpy as np

from mpitrain.nn.program_state import Generators


class SampleArrays:
    """Watches the arrays among the `objects` that the `samples` hold, from the `start` on.

    An array is known by the checksum of its first content, which the next start gives it, too. One that changes before
    the first hook belongs to the samples themselves, as a cache does, and is not watched.
    """

    def __init__(self, samples: Any, objects: list[Any]):
        self._samples, self._objects = samples, objects
        self._watched: dict[str, tuple[np.ndarray, int]] = {}  # each with its checksum
        self._restored, self._has_had_hook = set[str](), False

    def start(self) -> None:
        """Note what the arrays hold now. Then read a held-out sample, as the first step will read others."""
        alike = Counter[str]()
        for array in _arrays_among(self._objects).values():
            alike[name := f"{(checksum := _checksum(array)):08x} {array.dtype} {array.shape}"] += 1
            self._watched[f"{name} {alike[name]}"] = array, checksum
        if self._watched and (count := self._samples.test_count):
            generators = Generators(self._objects)
            self._samples.test_batch(slice(count - 1, count))
            generators.put_back()

    def before_hook(self) -> None:
        """Before the first hook, give up the arrays that have changed by being read."""
        for name in () if self._has_had_hook else self.changed().keys() - self._restored:
            del self._watched[name]
        self._has_had_hook = True

    def changed(self) -> dict[str, np.ndarray]:
        """Return the arrays that have changed, by name."""
        return {name: array for name, (array, checksum) in self._watched.items() if _checksum(array) != checksum}

    def restore(self, name: str, stored: np.ndarray) -> None:
        """Write one of those into its array."""
        if name in self._watched:
            self._watched[name][0][...] = stored
            self._restored.add(name)


def _arrays_among(objects: Iterable[Any]) -> dict[int, np.ndarray]:
    """Return the arrays in memory that can be written, by id; in the place of a view, the whole."""
    arrays = (one.base if type(one.base) is np.ndarray else one for one in objects if type(one) is np.ndarray)
    in_memory = (one for one in arrays if one.flags.writeable and not isinstance(one.base, np.memmap | mmap))
    return {id(one): one for one in in_memory if one.dtype.kind in "biufc"}


def _checksum(array: np.ndarray) -> int:
    return zlib.crc32(array.ravel("K").data)
