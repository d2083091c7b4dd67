"""Arrays in .npy and .npz files, mapped into memory: a row is read when it is asked for.

An archive's members are mapped where they are stored as they are (`np.savez`). Compressed ones are unpacked: small
ones into memory, large ones into the cache. Formats: numpy.lib.format, and PKWARE's APPNOTE for what stands before a
member's bytes.
"""

import io
import math
import struct
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from tokenize import TokenError
from typing import Any, BinaryIO

import numpy as np

from mpitrain.base.files import parsing, size, unreadable
from mpitrain.base.files.tensor_files import releasable
from mpitrain.base.files.unpack_limit import check_room
from mpitrain.data.loading.cache import SMALL
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.protocols import check_size, sides_of
from mpitrain.errors import UsageError

LONGEST_HEADER = 1 << 16  # bytes; NumPy's are some hundreds
LOCAL_HEADER = 30  # bytes, and then the name and an extra field
BROKEN_ZIP = zipfile.BadZipFile, zlib.error, NotImplementedError, RuntimeError
"""What zipfile raises beside `FAULTS`: the third for a later version of the format, the last for a password."""

NO_HEADER = SyntaxError, TokenError, MemoryError
"""What NumPy raises beside `FAULTS`: it has Python read the header, which may be no Python, or nested too deeply."""

HEADERS = {(1, 0): np.lib.format.read_array_header_1_0, (2, 0): np.lib.format.read_array_header_2_0}


def open_npy(path: Path) -> np.ndarray:
    """The array in a file. UsageError, naming it, for what is not one whole array of numbers."""
    nbytes = size(path, "a .npy file")
    with path.open("rb") as file:
        return _mapped(str(path), path, file, nbytes)


def open_npz(path: Path, request: Request | None = None) -> dict[str, Callable[[], np.ndarray]]:
    """Return, for each array of an archive, the function that opens it. Raise `UsageError` if it is no archive.

    Large compressed arrays go to the cache of the `request`; without one, to memory.
    """
    size(path, "a .npz archive")
    with _archive(path) as archive:
        members = archive.infolist()
    for member in members:
        if not member.filename.endswith(".npy"):
            raise UsageError(f"{path}: {member.filename} is not an array, expected only .npy files in a .npz")
    return {member.filename.removesuffix(".npy"): partial(_member, path, member, request) for member in members}


def check_members(path: Path, names: Sequence[str]) -> None:
    """Raise `UsageError` if these arrays of an archive together unpack to too many bytes."""
    with _archive(path) as archive:
        check_room(path, sum(archive.getinfo(f"{name}.npy").file_size for name in names), on_disk=True)


def _archive(path: Path) -> zipfile.ZipFile:
    try:
        with parsing(f"{path}: broken archive", "expected a .npz; fetch it again", *BROKEN_ZIP):
            return zipfile.ZipFile(path)
    except OSError as fault:
        raise unreadable(path, fault, "a .npz archive") from None


def _member(path: Path, member: zipfile.ZipInfo, request: Request | None) -> np.ndarray:
    where = f"{path}: {member.filename}"
    with path.open("rb") as file:
        file.seek(member.header_offset)
        name, extra = struct.unpack_from("<HH", file.read(LOCAL_HEADER).ljust(LOCAL_HEADER, b"\0"), 26)
        start = file.seek(member.header_offset + LOCAL_HEADER + name + extra)
        if member.compress_type == zipfile.ZIP_STORED:
            return _mapped(where, path, file, min(start + member.file_size, path.stat().st_size))
    if member.compress_type != zipfile.ZIP_DEFLATED:  # the only one that unpacks no more than it is asked for
        raise UsageError(f"{where} has an unknown compression, expected a file from np.savez or np.savez_compressed")

    def blocks() -> Iterator[bytes]:
        broken = parsing(f"{where}: broken", "expected a file from np.savez_compressed; fetch it again", *BROKEN_ZIP)
        with path.open("rb") as file, broken:  # to open the archive again would read the names of all members
            file.seek(start)
            yield from iter(partial(zipfile.ZipExtFile(file, "r", member).read, SMALL), b"")

    if request is None or member.file_size <= SMALL:
        check_room(path, member.file_size)
        content = np.frombuffer(b"".join(blocks()), np.uint8)
    else:
        unpack = ("npy", f"unpacking {member.filename}", np.uint8, blocks)
        content = request.prepared(["npz", member.filename], lambda draft: draft.stream(*unpack)).arrays["npy"]
    shape, dtype, order, begin = _npy_header(where, io.BytesIO(content[:LONGEST_HEADER].tobytes()), len(content))
    return content[begin:].view(dtype).reshape(shape, order=order)


def _mapped(where: str, path: Path, file: BinaryIO, end: int) -> np.ndarray:
    """Return the array that begins where `file` is and ends at `end`."""
    shape, dtype, order, begin = _npy_header(where, file, end)
    return releasable(np.memmap(path, dtype, "r", begin, shape, order))


def _npy_header(where: str, file: BinaryIO, end: int) -> tuple[tuple[int, ...], np.dtype[Any], Any, int]:
    """Return shape, type and order of an array, and where its elements begin, which must be all there up to `end`."""
    start = file.tell()
    head = io.BytesIO(file.read(max(0, min(end - start, LONGEST_HEADER))))
    with parsing(f"{where}: no .npy header", "expected a complete file from np.save", *NO_HEADER):
        version = np.lib.format.read_magic(head)
        if version not in HEADERS:
            raise ValueError(f"version {version[0]}.{version[1]}")
        shape, columns_first, dtype = HEADERS[version](head)
        if any(side < 0 for side in shape):
            raise ValueError(f"shape {shape}")
    begin = start + head.tell()
    if dtype.kind == "O":
        raise UsageError(
            f"{where}: Python objects, which are never unpickled, expected numbers or strings; save array.astype(str), "
            f"or array.astype(float)"
        )
    if dtype.kind not in "biufmMSU":
        raise UsageError(f"{where}: elements of {dtype.name}, expected numbers or strings")
    expected = math.prod(shape) * dtype.itemsize
    check_size(where, end - begin, expected, shape, dtype)
    if expected == 0:
        raise UsageError(f"{where}: {sides_of(shape) or 'no'} elements, expected at least one sample")
    return shape, dtype, "F" if columns_first else "C", begin
