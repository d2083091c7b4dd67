"""Safetensors files: read by mapping them, and written piece by piece, so that they may be larger than the memory.

8 bytes: length of the header, little-endian | the header, JSON | the tensors' bytes, rows first, little-endian
header: {"images": {"dtype": "U8", "shape": [60, 8, 8], "data_offsets": [0, 3840]}, "__metadata__": {...}, ...}
"""

import json
import mmap
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from math import prod
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from mpitrain.base.files import parsing, unreadable
from mpitrain.base.files.access import note_source
from mpitrain.errors import UsageError

LENGTH = 8  # bytes
EXPECTED, AGAIN = "a .safetensors file", "; fetch it again"

DTYPES = {
    "BOOL": "bool", "U8": "u1", "I8": "i1", "U16": "<u2", "I16": "<i2", "U32": "<u4", "I32": "<i4", "U64": "<u8",
    "I64": "<i8", "F16": "<f2", "BF16": "bfloat16", "F32": "<f4", "F64": "<f8",
}  # fmt: skip
KINDS = {np.dtype(code).name: name for name, code in DTYPES.items() if code != "bfloat16"}
KINDS |= {"bfloat16": "BF16", "complex64": "C64"}
"""What safetensors calls NumPy's types. Complex numbers are only written."""

_MAPS = weakref.WeakSet[mmap.mmap]()


def releasable(array: np.ndarray) -> np.ndarray:
    """Return an array. If it is a file that is mapped for reading, `release_pages` serves it from now on."""
    if isinstance(array, np.memmap) and array.mode == "r" and (mapping := getattr(array, "_mmap", None)) is not None:
        _MAPS.add(mapping)
    return array


def release_pages() -> None:
    """Take what was read of mapped files out of this process's memory. Whoever reads it again gets it again."""
    for mapping in list(_MAPS):
        with suppress(OSError):  # such as for locked memory
            mapping.madvise(mmap.MADV_DONTNEED)


def safetensors(
    kinds: Mapping[str, tuple[np.dtype, tuple[int, ...]]],
    arrays: Iterable[np.ndarray],
    about: Mapping[str, str] | None = None,
) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a file with tensors of these types and shapes: a length, a table in JSON, and the numbers.

    `arrays` are the tensors in the same order, each whole or in blocks of rows.
    """
    table, end = dict[str, Any]({"__metadata__": about} if about else {}), 0
    for name, (dtype, shape) in kinds.items():
        start, end = end, end + dtype.itemsize * prod(shape)
        table[name] = {"dtype": KINDS[dtype.name], "shape": shape, "data_offsets": (start, end)}
    head = json.dumps(table).encode()
    head = head.ljust(-(-len(head) // 8) * 8)
    numbers = (np.ascontiguousarray(array).reshape(-1).view(np.uint8).data for array in arrays)
    return chain([len(head).to_bytes(LENGTH, "little"), head], numbers)


def pack_arrays(arrays: Mapping[str, np.ndarray]) -> np.ndarray:
    """Return named arrays as one array of bytes, for a message to another rank."""
    from safetensors.numpy import save  # here, since the check of a GPU trains one rank with NumPy alone

    content = save({name: np.ascontiguousarray(array) for name, array in arrays.items()})
    return np.frombuffer(content, np.uint8).copy()


def unpack_arrays(packed: np.ndarray) -> dict[str, np.ndarray]:
    """Return the named arrays of which `pack_arrays` has made these bytes."""
    from safetensors.numpy import load

    return load(packed.tobytes())


class TensorFile(NamedTuple):
    """The tensors of a file by name, in the order of their bytes, as read-only views of it; and its metadata."""

    tensors: dict[str, np.ndarray]
    about: dict[str, Any]


class DamagedTensors(ValueError):
    """Says what is wrong with a safetensors file, without its path. The `remedy` is for a file from elsewhere."""

    def __init__(self, text: str, remedy: str = ""):
        super().__init__(text)
        self.remedy = remedy


def open_safetensors(path: Path) -> dict[str, np.ndarray]:
    """Return the tensors of a user's file. Raise `UsageError`, naming it, if it is damaged or a tensor is empty."""
    try:
        tensors = map_safetensors(path).tensors
    except OSError as fault:
        raise unreadable(path, fault, EXPECTED) from None
    except DamagedTensors as fault:
        raise UsageError(f"{path}: {fault}{fault.remedy}") from None
    for name, tensor in tensors.items():
        if not tensor.size:
            raise UsageError(f"{path}: {name} has no elements, expected at least one sample")
    return tensors


def map_safetensors(path: Path) -> TensorFile:
    """Check the header of a file against its size, and map its tensors. Raise `OSError` or `DamagedTensors`."""
    note_source(path)
    with path.open("rb") as file:  # only once: a run may replace it meanwhile
        content = mapped(file)
    places, about = tensors_in(lambda start, stop: content[start:stop], len(content))
    tensors = {}
    for name, (dtype, shape, start) in places.items():
        try:
            tensors[name] = content[start : start + prod(shape) * dtype.itemsize].view(dtype).reshape(shape)
        except ValueError:  # too many axes, or huge ones beside one of length 0
            raise DamagedTensors(f"{name} has shape {[*shape]}, expected one that a NumPy array can have") from None
    return TensorFile(tensors, about)


def mapped(file: BinaryIO) -> np.ndarray:
    """Return the bytes of a safetensors file. The map keeps the file open until its last view is dropped."""
    nbytes = file.seek(0, 2)
    if nbytes < LENGTH:
        raise DamagedTensors(f"only {nbytes} bytes, expected {EXPECTED}", AGAIN)
    return releasable(np.memmap(file, np.uint8, "r"))


def tensors_in(
    read: Callable[[int, int], np.ndarray], nbytes: int
) -> tuple[dict[str, tuple[np.dtype, tuple[int, ...], int]], dict[str, Any]]:
    """Return the type, the shape and the first byte of each tensor in a file of `nbytes`, and its metadata.

    `read(start, stop)` gives bytes of the file. Raise `DamagedTensors` if its header does not fit its size.
    """
    end, entries, about = _header(read, nbytes)
    begin, tensors = end, {}
    for name, entry in sorted(entries.items(), key=lambda item: _offsets(*item)):
        dtype, shape = _kind(name, entry)
        start, end = end, end + prod(shape) * dtype.itemsize
        first, last = _offsets(name, entry)
        if (begin + first, begin + last) != (start, end):
            raise DamagedTensors(
                f"{name} is at bytes {first} to {last} in the header, expected {start - begin} to {end - begin}", AGAIN
            )
        if end > nbytes:
            raise DamagedTensors(f"truncated, {nbytes} bytes, expected {end} for {name}", AGAIN)
        tensors[name] = dtype, tuple(shape), start
    if end != nbytes:
        raise DamagedTensors(f"trailing bytes, {nbytes} bytes, expected {end} for all tensors", AGAIN)
    return tensors, about


def _header(read: Callable[[int, int], np.ndarray], nbytes: int) -> tuple[int, dict[str, Any], dict[str, Any]]:
    """Return where the tensors of a file begin, the header's entry for each, and the metadata."""
    begin = LENGTH + int.from_bytes(read(0, LENGTH).tobytes(), "little")
    if begin > nbytes:
        raise DamagedTensors(
            f"{nbytes} bytes, but the header alone would end at {begin}, expected {EXPECTED}", "; is it complete?"
        )
    head = read(LENGTH, begin).tobytes()
    try:
        with parsing("the header is not JSON", f"expected {EXPECTED}"):
            entries = json.loads(head)
    except UsageError as fault:
        raise DamagedTensors(str(fault)) from None
    about = (entries.pop("__metadata__", None) or {}) if isinstance(entries, dict) else None  # MLX writes null
    if not isinstance(about, dict) or not all(isinstance(entry, dict) for entry in entries.values()):
        raise DamagedTensors(f"the header is not a table of tensors, expected {EXPECTED}")
    return begin, entries, about


def _kind(name: str, entry: dict[str, Any]) -> tuple[np.dtype, list[int]]:
    """Return the type and the shape of a tensor."""
    kind, shape = DTYPES.get(str(entry.get("dtype"))), entry.get("shape")
    if kind is None or not isinstance(shape, list) or not all(type(side) is int and side >= 0 for side in shape):
        raise DamagedTensors(
            f"{name} has dtype {entry.get('dtype')} and shape {shape}, expected one of {', '.join(DTYPES)} and whole "
            f"numbers"
        )
    return dtype_named(kind), shape


def dtype_named(name: str) -> np.dtype:
    """Return NumPy's type of this name, which may be bfloat16."""
    if name == "bfloat16":
        import ml_dtypes  # noqa: F401  (NumPy knows the name from it)
    return np.dtype(name)


def _offsets(name: str, entry: dict[str, Any]) -> tuple[int, int]:
    """Return where the bytes of a tensor begin and end, counted from the end of the header."""
    offsets = entry.get("data_offsets")
    if not isinstance(offsets, list) or len(offsets) != 2 or not all(type(offset) is int for offset in offsets):
        raise DamagedTensors(f"{name} has data_offsets {offsets}, expected two whole numbers")
    return offsets[0], offsets[1]
