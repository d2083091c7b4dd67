"""The arrays of the samples that callbacks change in their place, such as the weights of a curriculum."""

import zlib
from collections import Counter
from collections.abc import Iterable
from mmap import mmap
from typing import Any

import numpy as np


class SampleArrays:
    """Watches the arrays among the objects that the `samples` hold, from the `start` on. Steps read the `trained` ones.

    An array is known by the checksum of its first content, which the next start gives it, too. One that changes before
    any hook could have done so belongs to the samples themselves, as a cache does, and is not watched.
    """

    def __init__(self, samples: Iterable[Any], trained: Iterable[Any]):
        self._found, self._trained = _arrays_among(samples), _arrays_among(trained)
        self._watched: dict[str, tuple[np.ndarray, int]] = {}  # each with its checksum
        self._restored, self._hooks = set[str](), set[str]()

    def start(self) -> None:
        """Note what the arrays hold now."""
        alike = Counter[str]()
        for array in self._found.values():
            alike[name := f"{(checksum := _checksum(array)):08x} {array.dtype} {array.shape}"] += 1
            self._watched[f"{name} {alike[name]}"] = array, checksum

    def before(self, hook: str) -> None:
        """Before the first call of a `hook`, give up the arrays that have changed by being read."""
        if hook not in self._hooks:
            for name, array in self.changed().items():
                was_read = not self._hooks or (hook == "after_evaluation" and id(array) not in self._trained)
                if was_read and name not in self._restored:
                    del self._watched[name]
            self._hooks.add(hook)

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
