"""What training sees of a data set, whatever it is and wherever it lies."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

from mpitrain.base.scalars import native_arguments
from mpitrain.errors import UsageError

SampleKind = Literal["images", "text", "texts", "series", "features", "table"]
"""What one sample is; `DescribedSamples` has the arrays of each kind."""
Indices = np.ndarray | slice
"""Which samples a batch is to have: an array of positions, or a slice."""
Inputs = np.ndarray | tuple[np.ndarray, np.ndarray]
"""The inputs of a batch: one array, or two for a table and for pairs of texts."""


class Samples(Protocol):
    """What a `Trainer` needs of data: a part to train on, a part held out, and batches of each by position.

    Any object with these four members will do; `from_dataset` makes one of a list or a data set. All ranks must have
    the same samples. Three more attributes are optional:

    - `name`: what messages call the data.
    - `streamed`: if True, the next batch to train on is read in a thread.
    - `predictions`: the number of targets of every sample, if there are no masks and no ignored labels. Then the ranks
      need not count the targets of each step.
    """

    @property
    def count(self) -> int:
        """The number of samples to train on."""

    @property
    def test_count(self) -> int:
        """The number of held-out samples."""

    def batch(self, indices: Indices, /) -> tuple[Any, ...]:
        """Return the samples to train on at `indices`, as a `Batch` or as `(inputs, targets)`.

        `indices` is an array of positions or a slice, and may be empty.
        """

    def test_batch(self, indices: Indices, /) -> tuple[Any, ...]:
        """Return the held-out samples at `indices`, as `batch` does."""


class DescribedSamples(Samples, Protocol):
    """Samples that say what they are, so that a model can be built for them. `load` returns such.

    | kind     | one input                                            | one target                                     |
    | images   | float32 (height, width, colours)                     | int64 class, or float32 (values,) (regression) |
    | text     | int64 (sequence,), bytes or tokens                   | int64 (sequence,), those that come next        |
    | texts    | int64 (sequence,), the same, filled up with one id   | int64 class, or float32 (values,)              |
    | series   | float32 (length, channels)                           | int64 class, or float32 (values,)              |
    | features | float32 (features,)                                  | int64 class, or float32 (values,)              |
    | table    | float32 (features,) and int64 (columns,), two arrays | float32, 1 or 0                                |

    Images and series may instead have a class, or (values,), for each pixel or step.

    Batches are host arrays with one more dimension in front: `batch` takes positions below `count`, `test_batch`
    below `test_count`. Normalisation is by numbers from the training part alone, the same on every rank.
    They are `(inputs, targets)`; for a pretrained model they may be a `Batch` with masks.
    """

    @property
    def name(self) -> str:
        """What messages call the data."""

    @property
    def kind(self) -> SampleKind:
        """The kind of the samples, such as "images"."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of one input; for a table, the number of features and the number of columns of ids."""

    @property
    def classes(self) -> int | None:
        """The number of classes; None if the targets are float32 numbers."""

    @property
    def predictions(self) -> int | None:
        """The number of targets in one sample: 1, or one for each position. None if some labels are ignored."""

    @property
    def streamed(self) -> bool:
        """Whether a batch to train on is read from files, so that it is worth reading ahead."""

    def batch(self, indices: Indices, /) -> tuple[Any, ...]:
        """These samples of the part to train on."""

    def test_batch(self, indices: Indices, /) -> tuple[Any, ...]:
        """These samples of the part held out."""


def has_targets_per_position(samples: object) -> bool:
    """Return True for images or series that have a target for each pixel or step."""
    return bool(getattr(samples, "per_position", False))


@native_arguments
class Form(NamedTuple):
    """What a model must know of its samples. With it, the model can be built and used without the data.

    Attributes:
        kind: Images, text, texts, series, features or table.
        shape: The shape of one input.
        classes: The number of classes; None if the targets are numbers.
        values: The numbers in one target, if there are no classes.
        cardinalities: For a table or texts: how many different ids each column has.
        mean: The mean of each channel of the inputs, which are normalised with it. Empty if they are not.
        deviation: The deviation of each channel, likewise.
    """

    kind: SampleKind
    shape: tuple[int, ...]
    classes: int | None = None
    values: int = 1
    cardinalities: tuple[int, ...] = ()
    mean: tuple[float, ...] = ()
    deviation: tuple[float, ...] = ()

    @classmethod
    def of(cls, samples: DescribedSamples) -> "Form":
        """Return the form of these `samples`."""
        some = slice(0, 0 if has_targets_per_position(samples) else 1)  # a whole field may be too large for a rank
        statistics, target = getattr(samples, "statistics", None), samples.test_batch(some)[1]
        return cls(
            samples.kind, samples.shape, samples.classes, target.shape[-1] if target.ndim > 1 else 1,
            tuple(getattr(samples, "cardinalities", ())),
            *(() if statistics is None else (tuple(numbers.tolist()) for numbers in statistics)),
        )  # fmt: skip

    @property
    def outputs(self) -> int:
        """Numbers that a model gives for a prediction."""
        return self.classes or self.values


# Samples as rows of an array that may lie in files: only the rows asked for are read.


class Rows(Protocol):
    """What is used of an array here: an array, one in a file, or several that pass for one."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def dtype(self) -> Any: ...

    def __len__(self) -> int: ...

    def __getitem__(self, indices: Any, /) -> Any:
        """These rows, in the order asked for."""


def positions(indices: Indices, count: int) -> np.ndarray:
    """As int64 positions, each at least 0 and less than `count`; IndexError for others."""
    if isinstance(indices, slice):
        return np.arange(*indices.indices(count))
    indices = np.asarray(indices)
    if len(indices) and not 0 <= indices.item(indices.argmin()) <= indices.item(indices.argmax()) < count:
        raise IndexError(f"samples {indices.min()} to {indices.max()} requested, expected 0 to {count - 1}")
    return indices.astype(np.int64, copy=False)


def in_files(rows: Rows) -> bool:
    """Whether rows are read from files when they are asked for. Those that are no arrays know it themselves."""
    if not isinstance(rows, np.ndarray):
        return getattr(rows, "in_files", False)
    array: Any = rows
    while isinstance(array, np.ndarray) and not isinstance(array, np.memmap):
        array = array.base
    return isinstance(array, np.memmap)


def bytes_of(rows: Any) -> int:
    """Return the size of all these rows in memory."""
    return int(math.prod(rows.shape) * np.dtype(rows.dtype).itemsize)


def bytes_per_row(rows: Rows) -> int:
    """Return the size of one row in memory; at least 1, so that one can divide by it."""
    return max(1, math.prod(rows.shape[1:]) * np.dtype(rows.dtype).itemsize)


class LazyRows:
    """A base class of `Rows` that are read or computed only when they are asked for."""

    shape: tuple[int, ...]

    def __len__(self) -> int:
        return self.shape[0]


class Converted(LazyRows):
    """Rows that pass through `convert` when they are read. It must keep their number and order, and take none, too.

    If it treats each position of a field alone, `shift` says where the axes of space are in `rows`: 1 if the channels
    come first there, else 0. Then a part of a field can be read without the rest.
    """

    def __init__(self, rows: Rows, convert: Callable[[np.ndarray], np.ndarray], shift: int | None = None):
        self.rows, self.convert, self.shift = rows, convert, shift
        none = convert(np.empty((0, *rows.shape[1:]), rows.dtype))
        self.shape, self.dtype = (len(rows), *none.shape[1:]), none.dtype
        self.in_files = in_files(rows)

    def __getitem__(self, indices: Indices) -> np.ndarray:
        return self.convert(np.asarray(self.rows[indices]))

    def window(self, axis: int, part: range) -> Rows:
        """Return the rows with only this part of an axis of space."""
        if self.shift is None:
            return _cut_after_reading(self, axis, part)
        return Converted(window_of(self.rows, axis + self.shift, part), self.convert, self.shift)


class Joined(LazyRows):
    """The rows of several arrays, one array after another. They differ in their numbers of rows alone."""

    def __init__(self, arrays: Sequence[Rows]):
        self.arrays = arrays
        self.ends = np.cumsum([len(array) for array in arrays])
        self.shape = (int(self.ends[-1]), *arrays[0].shape[1:])
        self.dtype = arrays[0].dtype
        self.in_files = any(map(in_files, arrays))

    def __getitem__(self, indices: Indices) -> np.ndarray:
        rows = positions(indices, len(self))
        found = np.empty((len(rows), *self.shape[1:]), self.dtype)
        source = np.searchsorted(self.ends, rows, side="right")
        for i in np.unique(source):
            here = source == i
            found[here] = self.arrays[i][rows[here] - (self.ends[i] - len(self.arrays[i]))]
        return found

    def window(self, axis: int, part: range) -> Rows:
        """Return the rows with only this part of an axis of space."""
        return Joined([window_of(array, axis, part) for array in self.arrays])


class Picked(LazyRows):
    """The rows at some places of other rows."""

    def __init__(self, rows: Rows, places: np.ndarray):
        self.rows, self.places = rows, places
        self.shape, self.dtype = (len(places), *rows.shape[1:]), rows.dtype
        self.in_files = in_files(rows)

    def __getitem__(self, indices: Indices) -> np.ndarray:
        return np.asarray(self.rows[self.places[positions(indices, len(self))]])

    def window(self, axis: int, part: range) -> Rows:
        """Return the rows with only this part of an axis of space."""
        return Picked(window_of(self.rows, axis, part), self.places)


class Stacked(LazyRows):
    """Several arrays as the channels of one. They have the same first `axes`, by default all; the rest are channels."""

    def __init__(self, arrays: Sequence[Rows], axes: int | None = None):
        self.arrays, self.axes = arrays, axes or len(arrays[0].shape)
        self._widths = [math.prod(array.shape[self.axes :]) for array in arrays]
        self.shape = (*arrays[0].shape[: self.axes], sum(self._widths))
        self.dtype = np.result_type(*{np.dtype(array.dtype) for array in arrays})
        self.in_files = any(map(in_files, arrays))

    def __getitem__(self, indices: Indices) -> np.ndarray:
        parts = zip((np.asarray(array[indices]) for array in self.arrays), self._widths, strict=True)
        return np.concatenate([part.reshape(*part.shape[: self.axes], width) for part, width in parts], axis=-1)

    def window(self, axis: int, part: range) -> Rows:
        """Return the rows with only this part of an axis of space."""
        return Stacked([window_of(array, axis, part) for array in self.arrays], self.axes)


def window_of(rows: Rows, axis: int, part: range) -> Rows:
    """Return rows with only a `part` of an axis after the first. Arrays, and rows with a `window`, read no more."""
    if isinstance(rows, np.ndarray):
        return rows[(*[slice(None)] * axis, slice(part.start, part.stop))]
    window: Callable[[int, range], Rows] = getattr(rows, "window", partial(_cut_after_reading, rows))
    return window(axis, part)


def _cut_after_reading(rows: Rows, axis: int, part: range) -> Rows:
    return Converted(rows, lambda some: np.array(window_of(some, axis, part)))


BAND = 1 << 22  # bytes


def bands(rows: Rows, together: int = 1) -> list[Rows]:
    """Return fields cut along their first axis, so that one row of each part has about `BAND` bytes at most.

    The length of a part is a multiple of `together`.
    """
    row_bytes = math.prod(rows.shape[1:]) * np.dtype(rows.dtype).itemsize
    if len(rows.shape) < 3 or row_bytes <= BAND:
        return [rows]
    length, step = rows.shape[1], max(1, BAND * rows.shape[1] // row_bytes // together) * together
    return [window_of(rows, 1, range(start, min(start + step, length))) for start in range(0, length, step)]


# What readers say of arrays.


def described(array: Rows) -> str:
    return f"{len(array.shape)} dimension{'' if len(array.shape) == 1 else 's'} of {array.dtype.name}"


def sides_of(shape: tuple[int, ...]) -> str:
    return " x ".join(map(str, shape))


def check_size(where: str, nbytes: int, expected: int, shape: tuple[int, ...], dtype: np.dtype[Any]) -> None:
    """UsageError unless a file has as many bytes as an array of this shape takes."""
    if nbytes != expected:
        fault = "truncated" if nbytes < expected else "trailing bytes"
        raise UsageError(
            f"{where}: {fault}, {nbytes} bytes, expected {expected} for {sides_of(shape)} elements of {dtype.name}; "
            f"fetch it again"
        )


class Counted:
    """A base class of samples, which gives them a length: the number of training samples."""

    def __len__(self) -> int:
        return int(self.count)  # type: ignore[attr-defined]

    def __bool__(self) -> bool:
        return True  # also if all samples are held out


class RowSamples(Counted):
    """A base class of samples that have one row each, in `train` or in `test`. `_batch` turns rows into a batch."""

    train: Rows
    test: Rows

    @property
    def count(self) -> int:
        """The number of samples to train on."""
        return len(self.train)

    @property
    def test_count(self) -> int:
        """The number of held-out samples."""
        return len(self.test)

    def batch(self, indices: Indices) -> Any:
        """Return these samples to train on."""
        return self._batch(self.train[positions(indices, self.count)])

    def test_batch(self, indices: Indices) -> Any:
        """Return these held-out samples."""
        return self._batch(self.test[positions(indices, self.test_count)])

    def _batch(self, rows: np.ndarray, /) -> Any:
        raise NotImplementedError
