"""What the chunks of HDF5 and Zarr really unpack to. Their libraries unpack all of one, whatever its shape says.

Only small stores are searched: they are the ones from which nobody expects gigabytes.
"""

import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpitrain.base.files.unpack_limit import Budget
from mpitrain.data.loading.folders import walk

SEARCHED = 1 << 25  # bytes of packed chunks
DEFLATE_TIMES = 1032  # the most that deflate shrinks
ZSTD = b"\x28\xb5\x2f\xfd"


def check_hdf5_chunks(path: Path, array: Any) -> None:
    """Raise `UsageError` if a gzipped chunk of an array of h5py unpacks to more than the file may take."""
    budget, stored = Budget(path), array.id.get_storage_size()
    if array.compression != "gzip" or stored > SEARCHED or budget.has_room(DEFLATE_TIMES * stored):
        return
    chunks: list[Any] = []
    if hasattr(array.id, "chunk_iter"):  # from HDF5 1.12.3 on
        array.id.chunk_iter(chunks.append)
    for chunk in chunks:
        if not budget.has_room(DEFLATE_TIMES * chunk.size):
            _inflate(Budget(path), array.id.read_direct_chunk(chunk.chunk_offset)[1])


def check_zarr_chunks(path: Path, array: Any) -> None:
    """Raise `UsageError` if a chunk of zstd, Blosc, gzip or zlib unpacks to more than the folder may take."""
    budget, searched = Budget(path), 0
    for name in walk(path / array.path) if array.compressors and not array.shards else ():
        with (path / array.path / name).open("rb") as file:
            head, size = file.read(18), file.seek(0, 2)
            if (searched := searched + max(size, 1 << 12)) > SEARCHED:
                return
            if head.startswith(ZSTD) and len(head) > 4:
                budget.check(_zstd_size(head))
            elif head[:1] == b"\2" and int.from_bytes(head[12:16], "little") == size:  # Blosc
                budget.check(int.from_bytes(head[4:8], "little"))
            elif head.startswith((b"\x1f\x8b", b"\x78")) and not budget.has_room(DEFLATE_TIMES * size):
                file.seek(0)
                _inflate(Budget(path), file.read())


def _zstd_size(head: bytes) -> int:
    """Return the size that a frame's header gives (RFC 8878, 3.1.1.1); a few bytes less if it is small, 0 if none."""
    flags = head[4]
    start = 5 + (not flags & 0x20) + (0, 1, 2, 4)[flags & 3]
    return int.from_bytes(head[start : start + (0, 2, 4, 8)[flags >> 6]], "little")


def _inflate(budget: Budget, packed: bytes) -> None:
    stream = zlib.decompressobj(32 + zlib.MAX_WBITS)  # of zlib or gzip
    with suppress(zlib.error):  # the library reports it
        for start in range(0, len(packed), 1 << 14):
            if not stream.eof:
                budget.spend(len(stream.decompress(packed[start : start + (1 << 14)])))
