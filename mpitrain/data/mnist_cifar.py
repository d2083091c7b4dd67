"""Labelled images from files: a folder of IDX files, as MNIST's, and the binary versions of CIFAR."""

import math
import struct
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import check_folder, read, size
from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.found import Found, Part
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.labelled import Images, Labelled
from mpitrain.data.samples.protocols import Joined, check_size, described, sides_of
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError

# The IDX file format of MNIST and its kin, plain or gzipped, read strictly.
#
#     2 bytes of zero | type code | number of dimensions | each side, 4 bytes | the elements, row by row, big-endian
#
# Whether a file is gzipped is seen from its first bytes, not from its name. Format: Y. LeCun, C. Cortes, C. Burges,
# The MNIST database of handwritten digits.

TYPES: dict[int, np.dtype[Any]] = {
    0x08: np.dtype(np.uint8),
    0x09: np.dtype(np.int8),
    0x0B: np.dtype(">i2"),
    0x0C: np.dtype(">i4"),
    0x0D: np.dtype(">f4"),
    0x0E: np.dtype(">f8"),
}
MOST_DIMENSIONS = 16


def read_idx(path: str | PathLike[str]) -> np.ndarray:
    """Read the array in an IDX file, the format of MNIST.

    Args:
        path: the file.

    Returns:
        The array, with its own type and shape, in native byte order.

    Raises:
        UsageError: the file is not exactly one whole array. One line names the file and the fault.
    """
    path = Path(path)
    content = read(path, "an IDX file")
    if len(content) < 4:
        raise UsageError(f"{path}: only {len(content)} bytes, expected an IDX file; fetch it again")
    zero, code, dimensions = struct.unpack_from(">HBB", content)
    if zero != 0 or code not in TYPES or not 1 <= dimensions <= MOST_DIMENSIONS:
        known = ", ".join(f"0x{code:02x}" for code in TYPES)
        raise UsageError(
            f"{path}: wrong magic number 0x{content[:4].hex()}, expected 0x0000, a type code ({known}) and a number of "
            f"dimensions; is it an IDX file?"
        )
    start = 4 + 4 * dimensions
    if len(content) < start:
        raise UsageError(
            f"{path}: truncated, {len(content)} bytes, expected {start} for the header alone; fetch it again"
        )
    shape = struct.unpack_from(f">{dimensions}I", content, 4)
    dtype = TYPES[code]
    expected = start + math.prod(shape) * dtype.itemsize
    check_size(str(path), len(content), expected, shape, dtype)
    return np.frombuffer(content, dtype, offset=start).reshape(shape).astype(dtype.newbyteorder("="))


# Labelled images in a folder of IDX files, under the names the field has settled on.

MOST_CLASSES = 65536  # where nobody says how many: a label beyond is a broken file
FASHION_TRAIN = 5000  # of 6,000; the rest is held out
SUFFIXES = ("", ".gz")


def described_images(request: Request, images: Images) -> Labelled:
    """Return images that come split and with numbered classes, with a schema, or fitted to that of the request."""
    schema = Schema(kind="images", classes=tuple(map(str, range(images.classes or 0))))
    parts = [Part(images.train_inputs, images.train_targets), Part(images.test_inputs, images.test_targets)]
    return assemble(request, Found(schema, parts))


def read_idx_folder(request: Request, classes: int | None = None, sides: tuple[int, int] | None = None) -> Labelled:
    """Read a folder of IDX files, `train` to train on and `t10k` held out.

    Where `classes` or `sides` are not given, they are whatever the training files have.
    """
    images, labels = read_part(request.path, "train", classes, sides)
    classes = classes or int(labels.max()) + 1
    held_out = read_part(request.path, "t10k", classes, images.shape[1:3])
    return described_images(request, Images(request.name, classes, images, labels, *held_out))


def read_mnist(request: Request) -> Labelled:
    """Read a folder of IDX files that have MNIST's size and classes."""
    return read_idx_folder(request, 10, (28, 28))


def read_fashion(request: Request) -> Labelled:
    """Read the embedded part of Fashion-MNIST."""
    images = read_idx(request.path / "fashion6k-images-idx3-ubyte.gz")[..., np.newaxis]
    labels = read_idx(request.path / "fashion6k-labels-idx1-ubyte.gz").astype(np.int64)
    train, test = slice(FASHION_TRAIN), slice(FASHION_TRAIN, None)
    return described_images(request, Images("fashion", 10, images[train], labels[train], images[test], labels[test]))


def read_part(
    folder: Path, prefix: str, classes: int | None, sides: tuple[int, ...] | None
) -> tuple[np.ndarray, np.ndarray]:
    """Return the images (n, height, width, 1) uint8 and the labels (n,) int64 of `train` or `t10k` in a folder.

    If given, labels must be less than `classes` and images of height and width `sides`. Raises UsageError, naming the
    file and what is wrong with it.
    """
    images_path, labels_path = find(folder, prefix, "images", 3), find(folder, prefix, "labels", 1)
    images, labels = read_idx(images_path), read_idx(labels_path)
    if images.ndim != 3 or images.dtype != np.uint8:
        raise UsageError(f"{images_path}: {described(images)}, expected images, 3 dimensions of uint8")
    if labels.ndim != 1 or labels.dtype.kind not in "iu":
        raise UsageError(f"{labels_path}: {described(labels)}, expected labels, 1 dimension of whole numbers")
    if len(images) != len(labels):
        raise UsageError(
            f"{labels_path}: {len(labels)} labels, expected {len(images)}, one for each image in {images_path.name}"
        )
    if images.size == 0:
        raise UsageError(f"{images_path}: {sides_of(images.shape)} pixels, expected at least one image")
    if sides is not None and images.shape[1:] != sides:
        raise UsageError(f"{images_path}: images of {sides_of(images.shape[1:])} pixels, expected {sides_of(sides)}")
    _check_labels(labels_path, labels, classes)
    return images[..., np.newaxis], labels.astype(np.int64)


def find(folder: Path, prefix: str, content: str, dimensions: int) -> Path:
    """The file, such as `train-images-idx3-ubyte` or `train-images.idx3-ubyte.gz`, whichever is there first."""
    check_folder(folder, "IDX files")
    stems = (f"{prefix}-{content}-idx{dimensions}-ubyte", f"{prefix}-{content}.idx{dimensions}-ubyte")
    names = [stem + suffix for stem in stems for suffix in SUFFIXES]
    for name in names:
        if (folder / name).exists():
            return folder / name
    raise UsageError(f"{folder}: no {prefix} {content}, expected a file {' or '.join(names)}")


def _check_labels(path: Path, labels: np.ndarray, classes: int | None) -> None:
    most = MOST_CLASSES if classes is None else classes
    wrong = (labels < 0) | (labels >= most)
    if wrong.any():
        position = int(wrong.argmax())
        expected = f"0 to {most - 1}"
        raise UsageError(f"{path}: label {labels[position]} of image {position} is out of range, expected {expected}")


class Version(NamedTuple):
    """The files, and which of a record's labels counts, the last one, of how many classes."""

    train: tuple[str, ...]
    test: str
    labels: int
    classes: int


VERSIONS = {
    "cifar10": Version(tuple(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin", labels=1, classes=10),
    "cifar100": Version(("train.bin",), "test.bin", labels=2, classes=100),
}


def read_cifar(request: Request) -> Labelled:
    """Read a folder of the .bin files of CIFAR-10 or CIFAR-100. Raise `UsageError` for what is not whole records."""
    check_folder(request.path, f"{request.reader}'s .bin files")
    version = VERSIONS[request.reader]
    train = [_records(request.path / file, version) for file in version.train]
    test = _records(request.path / version.test, version)
    images = Images(
        request.reader, version.classes, Joined([_images(part) for part in train]),
        np.concatenate([_labels(part) for part in train]), _images(test), _labels(test),
    )  # fmt: skip
    return described_images(request, images)


def _records(path: Path, version: Version) -> np.ndarray:
    record = np.dtype([("labels", np.uint8, (version.labels,)), ("image", np.uint8, (3, 32, 32))])
    nbytes = size(path, "a file of CIFAR's binary version")
    if nbytes == 0 or nbytes % record.itemsize:
        fault = "truncated or another format" if nbytes else "empty"
        raise UsageError(
            f"{path}: {fault}, {nbytes} bytes, expected whole records of {record.itemsize}; "
            f"is it the binary version, and complete?"
        )
    records = np.memmap(path, record, "r")
    wrong = _labels(records) >= version.classes
    if wrong.any():
        place = int(wrong.argmax())
        raise UsageError(
            f"{path}: label {_labels(records)[place]} of record {place} is out of range, expected 0 to "
            f"{version.classes - 1}; is it the binary version?"
        )
    return records


def _labels(records: np.ndarray) -> np.ndarray:
    return np.asarray(records["labels"][:, -1]).astype(np.int64)


def _images(records: np.ndarray) -> np.ndarray:
    return np.asarray(records["image"]).transpose(0, 2, 3, 1)  # still the file's memory
