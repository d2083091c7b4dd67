"""Tables of names: where a published file has each of our parameters, and in which layout.

A table maps our layers to their modules. Numbers in a path are written {}, and are filled in in their order:

    "block{}.mlp.body.up": linear("model.layers.{}.mlp.gate_proj", "model.layers.{}.mlp.up_proj")

Import reads an entry in this direction, and export in the other:

    their tensors --stack along axis 0--> reorder `outputs` (axis 0) and `inputs` (axis 1) --transpose--> our array
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

SUFFIXES = {"weight": "weight", "gain": "weight", "bias": "bias", "mean": "running_mean", "variance": "running_var"}
"""What PyTorch calls the parameters and buffers of a layer, by our names."""


class Stored(NamedTuple):
    """How a file has one of our layers, or one of our parameters.

    Attributes:
        names: Their modules or tensors, which are stacked along their first axis.
        axes: For each axis of our weight the number of theirs; None for one of length 1 that they lack. Empty: the
            layouts are the same.
        shares: The proportions of the stacked tensors. Empty: equal.
        outputs: For each of our rows of the stack, the number of theirs. None: the same order.
        inputs: The same for the columns of a weight.
    """

    names: tuple[str, ...]
    axes: tuple[int | None, ...] = ()
    shares: tuple[int, ...] = ()
    outputs: np.ndarray | None = None
    inputs: np.ndarray | None = None

    def shapes(self, ours: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the shape of each of their tensors, given that of our array."""
        rows, *rest = [ours[axis] for axis in self._ours_by_theirs(len(ours))]
        shares = self.shares or (1,) * len(self.names)
        return [(rows * share // sum(shares), *rest) for share in shares]

    def tensors(self, ours: np.ndarray) -> Iterator[tuple[str, np.ndarray]]:
        """Yield the names and values of their tensors, given our array."""
        added = [number for number, axis in enumerate(self.axes) if axis is None]
        stack = ours.transpose(*added, *self._ours_by_theirs(ours.ndim))[(0,) * len(added)]
        for axis, order in enumerate((self.outputs, self.inputs)):
            if order is not None:
                stack = stack.take(np.argsort(order), axis)
        ends = np.cumsum([shape[0] for shape in self.shapes(ours.shape)])
        yield from zip(self.names, np.split(stack, ends[:-1]), strict=True)

    def _ours_by_theirs(self, dimensions: int) -> list[int]:
        axes = self.axes or tuple(range(dimensions))
        return [axes.index(axis) for axis in range(dimensions - axes.count(None))]


Names = Mapping[str, Stored]


def same(name: str) -> Stored:
    """Describe a module or tensor whose layout is ours, such as an embedding or a norm."""
    return Stored((name,))


def linear(*names: str, **how: Any) -> Stored:
    """Describe one or several `torch.nn.Linear`, whose weights are (outputs, inputs)."""
    return Stored(names, (1, 0), **how)


def conv1d(name: str) -> Stored:
    """Describe a `torch.nn.Conv1d`, whose weight is (outputs, inputs, kernel)."""
    return Stored((name,), (None, 2, 1, 0))


def conv2d(name: str) -> Stored:
    """Describe a `torch.nn.Conv2d`, whose weight is (outputs, inputs, down, across)."""
    return Stored((name,), (2, 3, 1, 0))


def look_up(table: Names, name: str) -> Stored:
    """Return how a file has our parameter or buffer `name`, with the whole names of its tensors."""
    numbers, pattern = re.findall(r"\d+", name), re.sub(r"\d+", "{}", name)
    if pattern in table:
        entry, suffix = table[pattern], ""
    else:
        layer, _, own = pattern.rpartition(".")
        entry, suffix = table[layer], f".{SUFFIXES[own]}"
        if own != "weight":
            entry = entry._replace(axes=(), inputs=None)
    return entry._replace(names=tuple(theirs.format(*numbers) + suffix for theirs in entry.names))


class ImportedArray:
    """Our array of this `shape`, made of `tensors` in a mapped file. Indexing by slices reads only that part."""

    def __init__(self, stored: Stored, tensors: Sequence[np.ndarray], shape: tuple[int, ...]):
        self._stored, self._tensors, self.shape = stored, tensors, shape
        alike = len({tensor.dtype for tensor in tensors}) == 1
        self.dtype = tensors[0].dtype if alike else np.dtype(np.float32)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.array(self[(slice(None),) * len(self.shape)], dtype, copy=copy)

    def __getitem__(self, slices: tuple[slice, ...]) -> np.ndarray:
        axes = self._stored.axes or tuple(range(len(self.shape)))
        kept = [axis for axis in axes if axis is not None]
        rows, *others = (slices[axes.index(axis)] for axis in range(len(kept)))
        if self._stored.inputs is None:
            block = self._rows(rows, others)
        else:
            block = self._rows(rows, [slice(None)]).take(self._stored.inputs[others[0]], 1)
        return block.transpose(kept)[tuple(np.newaxis if axis is None else slice(None) for axis in axes)]

    def _rows(self, rows: slice, others: Sequence[slice]) -> np.ndarray:
        """Return some rows of the reordered stack, cut to `others` on the remaining axes."""
        order = self._stored.outputs
        if order is None and len(self._tensors) == 1:
            return self._tensors[0][rows, *others]
        parts = [tensor[:, *others] for tensor in self._tensors]
        wanted = (np.arange(sum(map(len, parts))) if order is None else order)[rows]
        block, start = np.empty((len(wanted), *parts[0].shape[1:]), self.dtype), 0
        for part in parts:
            here = (wanted >= start) & (wanted < start + len(part))
            block[here] = part[wanted[here] - start]
            start += len(part)
        return block
