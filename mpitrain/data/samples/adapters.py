"""A program's own data for a `Trainer`: any data set that has items, and batches that each rank makes as it goes."""

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Any

import numpy as np

from mpitrain.base.graph import Graph
from mpitrain.base.process.global_generators import reseed
from mpitrain.base.scalars import native, native_arguments
from mpitrain.data.samples.batch import Batch, as_batch, copy_of, count_samples
from mpitrain.data.samples.protocols import Counted, Indices, Samples, positions
from mpitrain.data.samples.shuffle import epoch_order
from mpitrain.errors import UsageError


def from_dataset(
    dataset: Any,
    held_out: Any = 0.1,
    *,
    length: int | None = None,
    collate: Callable[[list[Any]], Any] | None = None,
    prefetch: bool = False,
    name: str = "dataset",
) -> Samples:
    """Make `Samples` of anything that has `__len__` and `__getitem__`: a list, or a data set of PyTorch.

    Every rank must have the same items in the same order, and reads only those of its share. Nothing is normalised.

    Args:
        dataset: The items to train on. Each is `(input, target)` or `(input, target, mask)`: arrays, numbers, or what
            NumPy can convert. An input may be a tuple of arrays, or a `Graph`.
        held_out: A second data set to evaluate with; or the share of `dataset` to hold out, always the same items.
        length: Pad the first axis of each input with zeros to this length, and make the mask. Targets with a label or
            a row for each position are padded, too, and do not count there.
        collate: For other kinds of items: a function from a list of items to a `Batch`, or to `(inputs, targets)`.
        prefetch: Read the next batch in a thread, while the model computes.
        name: What messages call the data.

    Returns:
        The samples.

    Raises:
        UsageError: A data set is empty, or an item has another form than expected.
    """
    if length is not None and collate is not None:
        raise UsageError(f"{name}: length and collate: expected one of them; pad in collate, and return the mask")
    length = native(length)
    if isinstance(held_out, int | float | np.number):
        held_out = native(held_out)
        count = round(held_out * len(dataset))
        if not 0 < held_out < 1 or not 0 < count < len(dataset):
            raise UsageError(
                f"{name}: held_out {held_out} of {len(dataset)} items: expected a share between 0 and 1 that leaves "
                f"items in both parts, or a second data set"
            )
        order = epoch_order(len(dataset), 0, 0)
        train, test = Items(dataset, np.sort(order[count:])), Items(dataset, np.sort(order[:count]))
    else:
        train, test = Items(dataset, range(len(dataset))), Items(held_out, range(len(held_out)))
    if not len(train.numbers) or not len(test.numbers):
        raise UsageError(f"{name}: no items {'held out' if len(train.numbers) else 'to train on'}, expected some")
    return DatasetSamples(name, train, test, length, collate, prefetch)


@dataclass(frozen=True, eq=False)
class Items:
    """The items of a data set that have these `numbers`."""

    dataset: Any
    numbers: Sequence[int] | np.ndarray

    def read(self, number: int) -> Any:
        """Return an item. In a reproducible run, its random numbers do not depend on the items before it."""
        if type(self.dataset) in (list, tuple):
            return self.dataset[number]
        reseed(number)
        return copy_of(self.dataset[number])


@dataclass(frozen=True, eq=False)
class DatasetSamples(Counted):
    """What `from_dataset` returns."""

    name: str
    train: Items
    test: Items
    length: int | None
    collate: Callable[[list[Any]], Any] | None
    streamed: bool

    @property
    def count(self) -> int:
        return len(self.train.numbers)

    @property
    def test_count(self) -> int:
        return len(self.test.numbers)

    @property
    def holds_out_a_share(self) -> bool:
        """Whether the held-out items were chosen here, and not given as a second data set."""
        return isinstance(self.test.numbers, np.ndarray)

    def batch(self, indices: Indices) -> Batch:
        return self._batch(self.train, indices)

    def test_batch(self, indices: Indices) -> Batch:
        return self._batch(self.test, indices)

    def _batch(self, items: Items, indices: Indices) -> Batch:
        numbers = [int(items.numbers[place]) for place in positions(indices, len(items.numbers))]
        if not numbers:  # a rank without samples needs the shapes
            return self._batch(self.train, slice(1)).rows(slice(0))
        if self.collate is not None:
            return copy_of(as_batch(self.collate([items.read(number) for number in numbers]), self.name))
        found = [items.read(number) for number in numbers]
        if self.length is None and (pairs := self._stacked_pairs(found)) is not None:
            return as_batch(pairs, self.name)
        if all(isinstance(item, tuple | list) and len(item) == 2 and isinstance(item[0], Graph) for item in found):
            if self.length is not None:
                raise UsageError(f"{self.name}: length {self.length}: expected none for graphs, which are not padded")
            return as_batch([list(column) for column in zip(*found, strict=True)], self.name)
        rows = [self._arrays(item, number) for item, number in zip(found, numbers, strict=True)]
        for number, row in zip(numbers, rows, strict=True):
            if _shapes(row) != self._first_shapes:
                remedy = "to pad sequences, give from_dataset a length"
                if self.length is not None:
                    remedy = "a float for each position needs an axis of its own: target[:, None]"
                raise UsageError(
                    f"{self.name}: item {number} has the shapes {_shapes(row)}, expected {self._first_shapes} as the "
                    f"first; {remedy}"
                )
        batch = as_batch(_stacked(rows), self.name)
        if self.length is not None and batch.targets.ndim == 2 and batch.targets.dtype.kind == "f":
            return batch._replace(target_mask=np.ones(len(rows), bool))  # they are not padded, whatever their length
        return batch

    def _stacked_pairs(self, items: list[Any]) -> tuple[np.ndarray, np.ndarray] | None:
        """Stack the usual items, an array and a target, and check them all at once. Return None for any others."""
        if not all(type(item) is tuple and len(item) == 2 and type(item[0]) is np.ndarray for item in items):
            return None
        inputs, targets = zip(*items, strict=True)
        if not all(isinstance(target, np.ndarray | np.generic | int | float) for target in targets):
            return None
        if len({getattr(target, "dtype", type(target)) for target in targets}) > 1:
            return None
        try:
            x, y = np.array(inputs), np.array(targets)
        except ValueError:  # of different shapes
            return None
        are_numbers = all(one.dtype.kind in "biuf" and one.dtype.isnative for one in (x, y))
        if not are_numbers or (x.shape[1:], y.shape[1:]) != self._first_shapes:
            return None
        return x, y.astype(np.int64) if y.dtype.kind in "iu" else y

    @cached_property
    def _first_shapes(self) -> Any:
        number = int(self.train.numbers[0])
        return _shapes(self._arrays(self.train.dataset[number], number))

    def _arrays(self, item: Any, number: int) -> tuple[Any, ...]:
        """Return the input, the target and perhaps the mask of one item, padded if there is a length."""
        if not isinstance(item, tuple | list) or len(item) not in (2, 3):
            raise UsageError(
                f"{self.name}: item {number} is {type(item).__name__}, expected (input, target) or (input, target, "
                f"mask); for other items, give from_dataset a collate function"
            )
        if isinstance(item[0], Graph):
            raise UsageError(f"{self.name}: item {number} has a Graph, expected (graph, target) for all items")
        several = isinstance(item[0], tuple)
        inputs = [np.asarray(part) for part in (item[0] if several else item[:1])]
        target, *masks = (np.asarray(part) for part in item[1:])
        for array in (*inputs, target, *masks):
            if array.dtype.kind not in "biuf":
                raise UsageError(f"{self.name}: item {number} has {array.dtype}, expected numbers; convert it first")
        if target.dtype.kind in "iu":
            target = target.astype(np.int64)
        if self.length is not None:
            own = inputs[0].shape[:1]
            by_position = target.ndim > (target.dtype.kind != "i")
            sequences = [*inputs, *masks, *([target] if by_position else [])]
            if not own or own[0] > self.length or any(array.shape[:1] != own for array in sequences):
                raise UsageError(
                    f"{self.name}: item {number} has the shapes {[array.shape for array in sequences]}, expected "
                    f"sequences of one length, at most {self.length}; cut it, or raise the length"
                )
            inputs = [_padded(array, self.length) for array in inputs]
            target = _padded(target, self.length) if by_position else target
            masks = [_padded(masks[0] if masks else np.ones(own, bool), self.length)]
        return tuple(inputs) if several else inputs[0], target, *masks


def _padded(array: np.ndarray, length: int) -> np.ndarray:
    padded = np.zeros((length, *array.shape[1:]), array.dtype)
    padded[: len(array)] = array
    return padded


def _shapes(arrays: Any) -> Any:
    return tuple(map(_shapes, arrays)) if isinstance(arrays, tuple) else arrays.shape


def _stacked(rows: Sequence[Any]) -> Any:
    return tuple(map(_stacked, zip(*rows, strict=True))) if isinstance(rows[0], tuple) else np.stack(rows)


@native_arguments
@dataclass(frozen=True, eq=False)
class Stream:
    """Samples that each rank makes or receives while it trains: from a game, a simulation or a socket.

    Give it to a `Trainer` in place of `Samples`, without a `global_batch`. The batches of all ranks together are the
    global batch of a step. They may differ in size.

    Attributes:
        next_batch: Called on every rank with the number of the step, from 0. It returns this rank's `Batch`, or
            `(inputs, targets)`. All stages of one pipeline must return the same, and data and shard ranks different
            ones, unless the batch never changes.
        steps: How many steps count as one epoch.
        held_out: A batch to evaluate with, the same on all ranks. Without it, a run has only training results.
        example: Some inputs, from which the trainer learns their shape. Needed if nothing is held out.
        name: What messages call the data.
    """

    next_batch: Callable[[int], Any]
    steps: int
    _: KW_ONLY
    held_out: Any = None
    example: Any = None
    name: str = "stream"

    def __post_init__(self) -> None:
        if self.steps < 1:
            raise UsageError(f"{self.name}: steps {self.steps}: expected 1 or more")
        object.__setattr__(self, "held_out", copy_of(self.held_out))  # `next_batch` may fill the same arrays
        if not self.test_count and self.example is None:
            raise UsageError(f"{self.name}: expected a held_out batch, or an example of inputs that shows their shape")

    @property
    def test_count(self) -> int:
        """The number of held-out samples."""
        return 0 if self.held_out is None else count_samples(self.test_batch(slice(None)))

    def test_batch(self, indices: Indices) -> Batch:
        """Return the held-out samples at these `indices`."""
        return (self._graphs or as_batch(self.held_out, self.name)).rows(indices)

    @cached_property
    def _graphs(self) -> Batch | None:
        """The held-out samples if they are graphs, which take long to join."""
        batch = as_batch(self.held_out, self.name)
        return batch if isinstance(batch.inputs, Graph) else None
