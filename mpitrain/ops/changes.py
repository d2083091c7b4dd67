"""Find out whether somebody has written into an array, and carry such writes over to the array that it was made of."""

import zlib
from collections.abc import Iterable

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.ops.cast import cast

COLUMNS = 1021
"""Words of 8 bytes in a row of `checksum`. It is a prime, so numbers that change places also change columns."""
ROWS_AS_ONE = 64


def checksum(arrays: Iterable[Array]) -> int:
    """Return a checksum of contiguous arrays. It reads each once, on its device, where it must be aligned."""
    found = 0
    for array in arrays:
        flat, row = array.reshape(-1), 8 * COLUMNS // array.itemsize
        whole = flat.size // row * row
        if whole:
            sums = _column_sums(flat[:whole].view(np.uint64).reshape(-1, COLUMNS))
            found = zlib.crc32(to_host(sums).tobytes(), found)
        found = zlib.crc32(to_host(flat[whole:]).tobytes(), found)
    return found


def _column_sums(rows: Array) -> Array:
    """Return `rows.sum(axis=0)`. CuPy shares out only the columns, so a GPU first takes many rows as one."""
    if namespace(rows) is np or len(rows) < ROWS_AS_ONE**2:
        return rows.sum(axis=0)
    whole = len(rows) // ROWS_AS_ONE * ROWS_AS_ONE
    folded = rows[:whole].reshape(-1, ROWS_AS_ONE, COLUMNS).sum(axis=0)
    return folded.sum(axis=0) + rows[whole:].sum(axis=0)


def take_changes(copy: Array, original: Array) -> None:
    """Give `original` each number that was changed in its `copy`, which may be rounded. The others keep their bits."""
    xp, bits, unchanged = namespace(copy), f"u{copy.itemsize}", original
    if original.dtype != copy.dtype:
        unchanged = cast(original, xp.empty(copy.shape, copy.dtype))
    changed = copy.view(bits) != unchanged.view(bits)
    if xp is not np or changed.any():  # to ask a GPU would make the host wait
        original[...] = xp.where(changed, copy.astype(original.dtype), original)
