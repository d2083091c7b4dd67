"""Finds indices that are out of range on a device, where CuPy would wrap them around.

To look at each index would make the host wait. So kernels note the first bad one in a record in the device's memory
(kernels/indices.cuh), and `raise_bad_index` reads that where the host waits anyway, as at the end of a pass.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.errors import UsageError
from mpitrain.ops.launch import THREADS, blocks, launch

FILE = "indices.cu"


class IndexOutOfRange(UsageError, IndexError, ValueError):
    """A bad index on a device. On the host, NumPy raises `IndexError` for it, and an `Embedding` `ValueError`."""


class Site(NamedTuple):
    """Says `where` indices are used, such as a line or a layer, and whether they may count `from_end`."""

    where: str
    from_end: bool = False

    def lowest(self, size: int) -> int:
        """Return the lowest index that is valid for an axis of this `size`."""
        return -size if self.from_end else 0

    def error(self, index: int, size: int) -> IndexOutOfRange:
        """Return the error for an `index` into an axis of this `size`."""
        expected = f"{self.lowest(size)} to {size - 1}" if size else "no index"
        return IndexOutOfRange(f"{self.where}: index {index} is out of range for size {size}, expected {expected}")


_sites: dict[Site, np.int32] = {}  # their numbers in records
_records: dict[tuple[ModuleType, int], Array] = {}  # by device
_unread: set[tuple[ModuleType, int]] = set()  # the devices whose record a kernel has got since it was last read


def record_for(ids: Array, site: Site) -> tuple[Array, Any]:
    """Return the two arguments with which a kernel notes a bad one among these `ids`: the record, and the site."""
    xp = namespace(ids)
    device = xp, ids.device.id
    if device not in _records:
        with ids.device:
            _records[device] = xp.zeros(4, np.int64)
    if site not in _sites:
        _sites[site] = np.int32(len(_sites))
    _unread.add(device)
    return _records[device], _sites[site]


def checked_indices(xp: ModuleType, ids: Array, size: int, site: Site) -> Array:
    """Return a copy of `ids` on the device `xp`, with which an axis of this `size` can be indexed.

    Raise `IndexOutOfRange` for a bad index of the host. One of the device becomes 0, and is left to `raise_bad_index`.
    """
    if namespace(ids) is np or not size:  # an empty axis has no element 0
        ids = xp.asnumpy(ids)
        if (bad := ids[(ids < site.lowest(size)) | (ids >= size)]).size:
            raise site.error(int(bad[0]), size)
        return xp.asarray(ids)
    checked, ids = empty(ids.shape, np.int64, xp), xp.ascontiguousarray(ids, np.int64)
    sizes = np.int64(ids.size), np.int64(site.lowest(size)), np.int64(size)
    launch(xp, FILE, "check_indices", blocks(ids.size), THREADS, (ids, checked, *sizes, *record_for(ids, site)))
    return checked


def unread_checks() -> frozenset[Any]:
    """Return the devices that have checked indices since the last `raise_bad_index`."""
    return frozenset(_unread)


def note_checks(devices: frozenset[Any]) -> None:
    """Take note that a CUDA graph has checked indices on these devices: Python does not see its kernels."""
    _unread.update(devices)


def nan_after_bad_index(number: Any) -> Any:
    """Return a number of the device, or NaN if a kernel has met a bad index. The host does not wait."""
    for device in _unread:
        if device[1] == device[0].cuda.Device().id and namespace(number) in (np, device[0]):
            number = device[0].where(_records[device][0] == 0, number, np.nan)
    return number


@contextmanager
def bad_indices_ignored() -> Iterator[None]:
    """Forget the bad indices that kernels meet within a `with` block. One from before it is still raised later."""
    saved = [(record, record.copy()) for record in _records.values()]
    try:
        yield
    finally:
        for record, before in saved:
            record[...] = before


def raise_bad_index() -> None:
    """Raise `IndexOutOfRange` if a kernel has met such an index since the last call.

    It waits for a device only if that has checked indices. While a graph is recorded, it does nothing.
    """
    for device in list(_unread):
        record = _records[device]
        with record.device:
            if namespace(record).cuda.get_current_stream().is_capturing():
                continue
            _unread.discard(device)
            taken, site, index, size = record.get().tolist()
            if taken:
                record.fill(0)
                raise list(_sites)[site].error(index, size)
