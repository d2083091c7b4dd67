"""A batch with its masks: which positions of the inputs are real, and which targets count for the loss."""

import math
from copy import deepcopy
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.graph import Graph, as_graph, row_counts, rows_of_graphs
from mpitrain.data.samples.graph_targets import is_named, join_targets, named_rows
from mpitrain.errors import UsageError

IGNORED = -100
"""The label of a target that does not count, as in PyTorch."""

SAME_TEXT = "text"
"""The name of the targets of texts that belong together: a number that equal texts have in common."""


class Batch(NamedTuple):
    """Some samples as arrays on the host, one row for each. A plain tuple of the first two or three fields works, too.

    Attributes:
        inputs: An array, or a tuple of arrays. Or a list of `Graph`s: then `targets` is a list, too, and has no masks.
        targets: Integers, each of which is one prediction's label; or floats, whose last axis belongs to one
            prediction. For a loss of your own also a dict of arrays, or None: then each sample is one prediction.
        mask: For padded sequences, (samples, length): True at the real positions. Layers get it as `Call.mask`. If
            the targets begin with the same two axes, there is one for each position, and those of the padding do not
            count; for floats of just that shape, unless there is a `target_mask`.
        target_mask: True for the targets that count. Its shape is that of `targets`, or the first axes of that. A
            prediction of which only some numbers count, counts as that fraction of one.
    """

    inputs: Any
    targets: np.ndarray
    mask: np.ndarray | None = None
    target_mask: np.ndarray | None = None

    def rows(self, part: slice | np.ndarray) -> "Batch":
        """Return a batch of the samples that `part` chooses, a slice or an array of positions."""
        inputs = tuple(array[part] for array in self.inputs) if isinstance(self.inputs, tuple) else self.inputs[part]
        if has_target_rows(self):
            part = rows_of_graphs(self.inputs, "targets", part)
        masks = (None if mask is None else mask[part] for mask in (self.mask, self.target_mask))
        return Batch(inputs, self.targets[part], *masks)


def has_target_rows(batch: Batch) -> bool:
    """Return whether the targets are one array of which each graph may have many rows."""
    return isinstance(batch.inputs, Graph) and "targets" in row_counts(batch.inputs)


def count_samples(batch: Batch) -> int:
    """Return the number of samples in a batch."""
    return len(batch.inputs if isinstance(batch.inputs, Graph) else batch.targets)


def as_batch(found: Any, name: str) -> Batch:
    """Return what the samples called `name` gave as a `Batch`. Raise `UsageError` if its arrays do not fit together."""
    if not isinstance(found, tuple | list) or not 2 <= len(found) <= 4:
        raise UsageError(f"{name}: a batch is {type(found).__name__}, expected (inputs, targets) or a Batch")
    inputs, targets, *masks = found
    if (graph := as_graph(inputs, name)) is not None:
        if any(mask is not None for mask in masks):
            raise UsageError(f"{name}: graphs have a mask, expected none; a label that does not count is IGNORED")
        return Batch(*join_targets(graph, targets, name))
    inputs = tuple(map(np.asarray, inputs)) if isinstance(inputs, tuple) else np.asarray(inputs)
    targets = packed_targets(targets, inputs, name)
    batch = Batch(inputs, targets, *(None if mask is None else _as_bool(mask, name) for mask in masks))
    arrays = [*(inputs if isinstance(inputs, tuple) else (inputs,)), *(one for one in batch[1:] if one is not None)]
    if any(array.shape[:1] != batch.targets.shape[:1] for array in arrays) or not batch.targets.ndim:
        shapes = ", ".join(str(array.shape) for array in arrays)
        raise UsageError(f"{name}: a batch has arrays of shape {shapes}, expected one row for each sample in each")
    if batch.mask is not None and batch.mask.ndim != 2:
        raise UsageError(f"{name}: the mask has shape {batch.mask.shape}, expected (samples, length)")
    counted = batch.target_mask
    if counted is not None and counted.shape != batch.targets.shape[: counted.ndim]:
        raise UsageError(
            f"{name}: the target_mask has shape {counted.shape}, expected {batch.targets.shape} as the targets, or the "
            f"first axes of that"
        )
    return batch


def copy_of(part: Any) -> Any:
    """Return a batch, an item or a part of one with new arrays, so that the program may fill its own ones again."""
    if isinstance(part, np.ndarray) and getattr(part, "mode", None) != "r":  # a mapped file may be huge
        return deepcopy(part) if part.dtype.hasobject else part.copy("K")
    if isinstance(part, Batch):
        return Batch._make([None if one is None else copy_of(one) for one in part])
    if type(part) in (tuple, list):
        return type(part)(map(copy_of, part))
    if type(part) is dict:
        return {name: copy_of(one) for name, one in part.items()}
    return deepcopy(part) if isinstance(part, Graph) else part


NO_TARGETS = np.dtype([("no targets", np.uint8)])


def packed_targets(targets: Any, inputs: Any, name: str) -> np.ndarray:
    """Return the targets of a batch as one array. A dict of arrays, or None, becomes one record for each sample."""
    if isinstance(targets, np.ndarray):
        return np.asarray(targets)
    rows = np.shape(inputs[0] if isinstance(inputs, tuple) else inputs)[:1]
    if targets is None:
        return np.zeros(rows, NO_TARGETS)
    if isinstance(targets, tuple) and (len(targets),) != rows and all(np.shape(one)[:1] == rows for one in targets):
        raise UsageError(f"{name}: the targets of a batch are a tuple of arrays, expected a dict for several targets")
    if not isinstance(targets, dict):
        return np.asarray(targets)
    arrays = {key: np.asarray(array) for key, array in targets.items()}
    if not arrays or not all(isinstance(key, str) and key and array.shape[:1] == rows for key, array in arrays.items()):
        shapes = {key: array.shape for key, array in arrays.items()}
        raise UsageError(f"{name}: a batch has the targets {shapes}, expected names, and one row for each sample")
    records = np.empty(rows, [(key, array.dtype, array.shape[1:]) for key, array in arrays.items()])
    for key, array in arrays.items():
        records[key] = array
    return records


def unpacked_targets(targets: np.ndarray) -> Any:
    """Return targets as the samples gave them to `packed_targets`."""
    if targets.dtype.names is None:
        return targets
    if is_named(targets):
        return named_rows(targets)
    return None if targets.dtype == NO_TARGETS else {key: targets[key].copy() for key in targets.dtype.names}


def _as_bool(mask: Any, name: str) -> np.ndarray:
    mask = np.asarray(mask)
    if mask.dtype != bool and not ((mask == 0) | (mask == 1)).all():
        raise UsageError(f"{name}: a mask has numbers other than 0 and 1, expected True or 1 for what is real")
    return np.ascontiguousarray(mask, bool)


def with_target_mask(batch: Batch, ignored: int | None) -> Batch:
    """Return the batch with a `target_mask` that leaves out the label `ignored` and the padding, too.

    It has one element for each prediction, or for each number. It is None if the batch has no masks and no such label.
    """
    shape = _shape_of_predictions(batch.targets)
    if batch.mask is not None and batch.target_mask is None and batch.mask.shape == batch.targets.shape:
        shape = batch.mask.shape
    masks = [] if batch.target_mask is None else [batch.target_mask]
    if batch.mask is not None and batch.mask.shape == shape[:2]:
        masks.append(batch.mask)
    if ignored is not None and batch.targets.dtype.kind in "iu" and not (labelled := batch.targets != ignored).all():
        masks.append(labelled)
    if not masks:
        return batch
    counted = np.ones(max(shape, *(mask.shape for mask in masks), key=len), bool)
    for mask in masks:
        counted &= mask.reshape(*mask.shape, *(1,) * (counted.ndim - mask.ndim))
    return batch._replace(target_mask=counted)


def counted_targets(batch: Batch) -> np.ndarray:
    """Return a mask in the shape of the targets: True for those that count."""
    mask, shape = np.True_ if batch.target_mask is None else batch.target_mask, batch.targets.shape
    return np.broadcast_to(mask.reshape(mask.shape + (1,) * (len(shape) - mask.ndim)), shape)


def without_spare_padding(batch: Batch) -> Batch:
    """Return a batch of token ids without the last columns that are padding in all its samples. One column stays."""
    assert batch.mask is not None
    length = 1 + int(np.flatnonzero(batch.mask.any(axis=0)).max(initial=0))

    def cut(array: np.ndarray) -> np.ndarray:
        return np.ascontiguousarray(array[:, :length])

    inputs = tuple(map(cut, batch.inputs)) if isinstance(batch.inputs, tuple) else cut(batch.inputs)
    if batch.targets.dtype.kind not in "iu" or batch.targets.shape != batch.mask.shape:
        return batch._replace(inputs=inputs, mask=cut(batch.mask))
    counted = None if batch.target_mask is None else cut(batch.target_mask)
    return Batch(inputs, cut(batch.targets), cut(batch.mask), counted)


def count_targets(batch: Batch, predictions: int | None) -> float:
    """Return how many targets of a batch count, after `with_target_mask`. `predictions`: of one sample, if known."""
    if batch.target_mask is not None:
        counted = batch.target_mask
        by_position = batch.mask is not None and batch.mask.shape == counted.shape
        by_number = counted.ndim > len(_shape_of_predictions(batch.targets)) and not by_position
        return np.count_nonzero(counted) / (counted.shape[-1] if by_number else 1)
    return math.prod(_shape_of_predictions(batch.targets)) if predictions is None else predictions * len(batch.targets)


def numbers_in_prediction(batch: Batch, predictions: int | None) -> float:
    """Return how many numbers of the targets `count_targets` takes for one prediction, given the same arguments."""
    targets, counted = batch.targets, batch.target_mask
    if counted is None and predictions is not None:
        return math.prod(targets.shape[1:]) / predictions
    by_position = batch.mask is not None and counted is not None and batch.mask.shape == counted.shape == targets.shape
    return 1 if by_position or _shape_of_predictions(targets) == targets.shape else targets.shape[-1]


def _shape_of_predictions(targets: np.ndarray) -> tuple[int, ...]:
    return targets.shape if targets.dtype.kind in "iu" or targets.ndim == 1 else targets.shape[:-1]
