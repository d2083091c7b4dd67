"""A data set of arrays with names: in a folder of .npy files, a .npz archive or a .safetensors file.

| name                          | holds                                                                     |
| images                        | (n, height, width) or (n, height, width, colours), uint8 or floats        |
| series                        | (n, length) or (n, length, channels), numbers; NaN is missing             |
| features                      | (n, features), a table of numbers; NaN is missing                         |
| labels                        | (n,), whole numbers: the class of each                                    |
| targets, or angles            | (n,) or (n, values), numbers: what is to be predicted                     |
| test_images, test_labels, ... | the same of the samples held out                                          |

There are images, series or features, with labels or targets. Without `test_` arrays every tenth sample is held out; of
samples with targets, which are often recorded in one go, the last tenth of each of ten stretches. Arrays stay in their
files.
"""

import io
import json
import math
import struct
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from tokenize import TokenError
from typing import Any, BinaryIO

import numpy as np

from mpitrain.data.holdout import Split, Subset
from mpitrain.data.images import MOST_CLASSES
from mpitrain.data.labelled import Features, Images, Series
from mpitrain.data.samples import Rows, check_size, described, sides_of
from mpitrain.errors import UsageError
from mpitrain.files import check_folder, check_room, parsing, size, unreadable

# Arrays in .npy files and .npz archives, mapped into memory: a row is read from the file when it is asked for.
#
# An archive's members are mapped where they are stored as they are (`np.savez`). Compressed ones are unpacked whole,
# as far as `check_room` permits. Formats: numpy.lib.format, and PKWARE's APPNOTE for what stands before a member's
# bytes.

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


def open_npz(path: Path) -> dict[str, np.ndarray]:
    """All arrays of an archive by name. UsageError, naming it, for what is not one."""
    size(path, "a .npz archive")
    try:
        with parsing(f"{path}: broken archive", "expected a .npz; fetch it again", *BROKEN_ZIP):
            archive = zipfile.ZipFile(path)
        with archive, path.open("rb") as file:
            members = archive.infolist()
            check_room(path, sum(member.file_size for member in members if member.compress_type != zipfile.ZIP_STORED))
            return {member.filename.removesuffix(".npy"): _member(path, file, archive, member) for member in members}
    except OSError as fault:
        raise unreadable(path, fault, "a .npz archive") from None


def _member(path: Path, file: BinaryIO, archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> np.ndarray:
    where = f"{path}: {member.filename}"
    if not member.filename.endswith(".npy"):
        raise UsageError(f"{where} is not an array, expected only .npy files in a .npz")
    if member.compress_type == zipfile.ZIP_STORED:
        file.seek(member.header_offset)
        name, extra = struct.unpack_from("<HH", file.read(LOCAL_HEADER).ljust(LOCAL_HEADER, b"\0"), 26)
        begin = member.header_offset + LOCAL_HEADER + name + extra
        file.seek(begin)
        return _mapped(where, path, file, begin + member.file_size)
    if member.compress_type != zipfile.ZIP_DEFLATED:  # the only one that unpacks no more than it is asked for
        raise UsageError(f"{where} has an unknown compression, expected a file from np.savez or np.savez_compressed")
    broken = parsing(f"{where}: broken", "expected a file from np.savez_compressed; fetch it again", *BROKEN_ZIP)
    with broken, archive.open(member) as unpacked:
        content = unpacked.read(member.file_size)
    shape, dtype, begin = _npy_header(where, io.BytesIO(content), len(content))
    return np.frombuffer(content, dtype, offset=begin).reshape(shape)


def _mapped(where: str, path: Path, file: BinaryIO, end: int) -> np.ndarray:
    """The array that begins where `file` is and ends at `end`."""
    shape, dtype, begin = _npy_header(where, file, end)
    return np.memmap(path, dtype, "r", begin, shape)


def _npy_header(where: str, file: BinaryIO, end: int) -> tuple[tuple[int, ...], np.dtype[Any], int]:
    """Shape and type of an array, and where its elements begin, which are all there up to `end`."""
    start = file.tell()
    head = io.BytesIO(file.read(min(end - start, LONGEST_HEADER)))
    with parsing(f"{where}: no .npy header", "expected a complete file from np.save", *NO_HEADER):
        version = np.lib.format.read_magic(head)
        if version not in HEADERS:
            raise ValueError(f"version {version[0]}.{version[1]}")
        shape, columns_first, dtype = HEADERS[version](head)
        if any(side < 0 for side in shape):
            raise ValueError(f"shape {shape}")
    begin = start + head.tell()
    if dtype.kind not in "biuf":
        raise UsageError(f"{where}: elements of {dtype.name}, expected numbers")
    if columns_first and len(shape) > 1:
        raise UsageError(f"{where}: stored columns first, expected rows first; save np.ascontiguousarray(array)")
    expected = math.prod(shape) * dtype.itemsize
    check_size(where, end - begin, expected, shape, dtype)
    if expected == 0:
        raise UsageError(f"{where}: {sides_of(shape) or 'no'} elements, expected at least one sample")
    return shape, dtype, begin


# Tensors in a .safetensors file, mapped into memory: a row is read from the file when it is asked for.
#
# 8 bytes: length of the header, little-endian | the header, JSON | the tensors' bytes, rows first, little-endian
# header: {"images": {"dtype": "U8", "shape": [60, 8, 8], "data_offsets": [0, 3840]}, "__metadata__": {...}, ...}

DTYPES = {
    "BOOL": "bool", "U8": "u1", "I8": "i1", "U16": "<u2", "I16": "<i2", "U32": "<u4", "I32": "<i4", "U64": "<u8",
    "I64": "<i8", "F16": "<f2", "BF16": "bfloat16", "F32": "<f4", "F64": "<f8",
}  # fmt: skip
LENGTH = 8  # bytes


def open_safetensors(path: Path) -> dict[str, np.ndarray]:
    """All tensors of a file by name. UsageError, naming it, for what is not a whole file of tensors with elements."""
    nbytes = size(path, "a .safetensors file")
    begin, entries = _safetensors_header(path, nbytes)
    tensors: dict[str, np.ndarray] = {}
    end = 0
    for name, entry in sorted(entries.items(), key=lambda item: _offsets(path, *item)):
        kind, shape = DTYPES.get(str(entry.get("dtype"))), entry.get("shape")
        if kind is None or not isinstance(shape, list) or not all(type(s) is int and s >= 0 for s in shape):
            raise UsageError(
                f"{path}: {name} has dtype {entry.get('dtype')} and shape {shape}, expected one of {', '.join(DTYPES)} "
                f"and whole numbers"
            )
        if kind == "bfloat16":
            import ml_dtypes  # noqa: F401  (NumPy knows the name from it)
        dtype = np.dtype(kind)
        first, last = _offsets(path, name, entry)
        if first != end or last - first != math.prod(shape) * dtype.itemsize:
            raise UsageError(
                f"{path}: {name} is at bytes {first} to {last} in the header, expected {end} to "
                f"{end + math.prod(shape) * dtype.itemsize}; fetch it again"
            )
        if last > nbytes - begin:
            raise UsageError(f"{path}: truncated, {nbytes} bytes, expected {begin + last} for {name}; fetch it again")
        if first == last:
            raise UsageError(f"{path}: {name} has no elements, expected at least one sample")
        tensors[name], end = np.memmap(path, dtype, "r", begin + first, tuple(shape)), last
    if begin + end != nbytes:
        raise UsageError(
            f"{path}: trailing bytes, {nbytes} bytes, expected {begin + end} for all tensors; fetch it again"
        )
    return tensors


def _safetensors_header(path: Path, nbytes: int) -> tuple[int, dict[str, Any]]:
    """Where the tensors begin, and what is said of each."""
    with path.open("rb") as file:
        if nbytes < LENGTH:
            raise UsageError(f"{path}: only {nbytes} bytes, expected a .safetensors file; fetch it again")
        (length,) = struct.unpack("<Q", file.read(LENGTH))
        if length > nbytes - LENGTH:
            raise UsageError(
                f"{path}: {nbytes} bytes, but the header alone would end at {LENGTH + length}, expected a "
                f".safetensors file; is it complete?"
            )
        text = file.read(length)
    with parsing(f"{path}: the header is not JSON", "expected a .safetensors file"):
        entries = json.loads(text)
    if not isinstance(entries, dict) or not all(isinstance(entry, dict) for entry in entries.values()):
        raise UsageError(f"{path}: the header is not a table of tensors, expected a .safetensors file")
    entries.pop("__metadata__", None)
    return LENGTH + length, entries


def _offsets(path: Path, name: str, entry: dict[str, Any]) -> tuple[int, int]:
    offsets = entry.get("data_offsets")
    if not isinstance(offsets, list) or len(offsets) != 2 or not all(type(offset) is int for offset in offsets):
        raise UsageError(f"{path}: {name} has data_offsets {offsets}, expected two whole numbers")
    return offsets[0], offsets[1]


DATA_SETS: dict[str, type[Images | Series]] = {"images": Images, "series": Series, "features": Features}
DIMENSIONS = {"images": (3, 4), "series": (2, 3), "features": (2, 2)}  # without the last of its axes, and with all
TARGETS = ("labels", "targets", "angles")
TEST = "test_"
MOST_COLOURS = 4
FEWEST = 10  # samples, where some are to be held out
AT_ONCE = 1 << 20  # numbers looked at together


def read_arrays(path: Path) -> Images | Series:
    """The data set in an archive or a folder. UsageError, naming file and array, for what is none."""
    if path.is_file() or path.suffix == ".npz":
        return _named("arrays", path, open_npz(path))
    check_folder(path, ".npy files")
    return _named("arrays", path, {file.stem: open_npy(file) for file in sorted(path.glob("*.npy"))})


def read_safetensors(path: Path) -> Images | Series:
    """The data set in a .safetensors file. UsageError, naming file and tensor, for what is none."""
    return _named("safetensors", path, open_safetensors(path))


def _named(name: str, path: Path, arrays: Mapping[str, np.ndarray]) -> Images | Series:
    """The data set, once the arrays are what their names say and fit each other."""
    found = {array.removeprefix(TEST) for array in arrays}
    inputs, targets = sorted(found & set(DATA_SETS)), sorted(found & set(TARGETS))
    if len(inputs) != 1 or len(targets) != 1 or len(found) > 2:
        raise UsageError(
            f"{path}: arrays {', '.join(sorted(arrays)) or 'none'}, expected images, series or features, and labels, "
            f"targets or angles, and optionally the same as {TEST}..."
        )
    pair = [inputs[0], targets[0]]
    missing = [array for array in pair if array not in arrays]
    if any(array.startswith(TEST) for array in arrays):
        missing += [TEST + array for array in pair if TEST + array not in arrays]
    if missing:
        raise UsageError(
            f"{path}: no {' and no '.join(missing)}, expected them together with {', '.join(sorted(arrays))}"
        )
    held_out = len(arrays) > len(pair)
    train = _checked(path, pair, arrays)
    if held_out:
        test = _checked(path, [TEST + array for array in pair], arrays)
        for array, ours, theirs in zip(pair, train, test, strict=True):
            if ours.shape[1:] != theirs.shape[1:]:
                raise UsageError(f"{path}: {TEST}{array} of shape {theirs.shape}, expected {(-1, *ours.shape[1:])}")
        parts: tuple[Rows, Rows, Rows, Rows] = (*train, *test)
    else:
        parts = _split(path, train, labelled=pair[1] == "labels")
    classes = None
    if pair[1] == "labels":
        classes = 1 + max(_most(f"{path}: {array}", arrays[array]) for array in arrays if array.endswith("labels"))
    return DATA_SETS[pair[0]](name, classes, *parts)


def _checked(path: Path, pair: list[str], arrays: Mapping[str, np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Inputs and targets with all their dimensions."""
    inputs, targets = (arrays[name] for name in pair)
    kind = pair[0].removeprefix(TEST)
    fewest, most = DIMENSIONS[kind]
    fits = kind != "images" or inputs.dtype == np.uint8 or inputs.dtype.kind == "f" or inputs.dtype.name == "bfloat16"
    if not (fits and fewest <= inputs.ndim <= most):
        numbers = "uint8 or floats" if kind == "images" else "numbers"
        dimensions = f"{fewest} or {most}" if fewest < most else fewest
        raise UsageError(f"{path}: {pair[0]}: {described(inputs)}, expected {dimensions} dimensions of {numbers}")
    if kind == "images" and inputs.ndim == 4 and inputs.shape[3] > MOST_COLOURS:
        raise UsageError(
            f"{path}: {pair[0]}: {inputs.shape[3]} colours, expected 1 to {MOST_COLOURS}; store images as (n, height, "
            f"width, colours)"
        )
    if pair[1].endswith("labels"):
        if targets.ndim != 1 or targets.dtype.kind not in "iub":
            raise UsageError(
                f"{path}: {pair[1]}: {described(targets)}, expected 1 dimension of whole numbers; "
                f"{pair[1]}.ravel().astype(int) makes them"
            )
    elif not 1 <= targets.ndim <= 2 or targets.dtype.kind not in "iuf":
        raise UsageError(f"{path}: {pair[1]}: {described(targets)}, expected 1 or 2 dimensions of numbers")
    else:
        _check_finite(f"{path}: {pair[1]}", targets)
        targets = targets.reshape(len(targets), -1)
    if len(inputs) != len(targets):
        raise UsageError(f"{path}: {pair[1]}: {len(targets)} of them, expected {len(inputs)}, as many as {pair[0]}")
    return inputs if inputs.ndim == most else inputs[..., np.newaxis], targets


def _split(path: Path, arrays: tuple[np.ndarray, np.ndarray], labelled: bool) -> tuple[Rows, Rows, Rows, Rows]:
    count = len(arrays[0])
    if count < FEWEST:
        raise UsageError(f"{path}: {count} samples, expected at least {FEWEST}, or {TEST}... arrays as held-out data")
    split = Split.every_tenth(count) if labelled else Split.blocks(count)
    train, test = (tuple(Subset(array, split, held_out) for array in arrays) for held_out in (False, True))
    return train[0], train[1], test[0], test[1]


def _most(where: str, labels: np.ndarray) -> int:
    """The largest of them, all of which are checked, some at a time."""
    most = 0
    for start in range(0, len(labels), AT_ONCE):
        part = labels[start : start + AT_ONCE]
        wrong = (part < 0) | (part >= MOST_CLASSES)
        if wrong.any():
            place = int(wrong.argmax())
            raise UsageError(
                f"{where}: label {part[place]} of sample {start + place} is out of range, expected 0 to "
                f"{MOST_CLASSES - 1}"
            )
        most = max(most, int(part.max()))
    return most


def _check_finite(where: str, targets: np.ndarray) -> None:
    for start in range(0, len(targets), AT_ONCE):
        part = targets[start : start + AT_ONCE]
        with np.errstate(over="ignore"):  # as large numbers are, too, once they are float32
            wrong = ~np.isfinite(part.astype(np.float32)).reshape(len(part), -1).all(axis=1)
        if wrong.any():
            place = int(wrong.argmax())
            raise UsageError(f"{where}: the target of sample {start + place} is not a finite number, expected one")
