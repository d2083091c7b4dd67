"""The tensors with a row for each token: whether two of them are one, and more rows for a larger tokenizer."""

import math
from collections.abc import Iterator
from functools import cached_property
from typing import Any

import numpy as np

from mpitrain.nn.boxes import BLOCK, Box


def are_equal(one: Any, other: Any) -> bool:
    """Return whether two lazy arrays have the same numbers. They are read in blocks, up to the first difference."""
    if one is other or one.shape != other.shape or not one.shape:
        return one is other
    return all(
        np.array_equal(np.asarray(one[box], np.float32), np.asarray(other[box], np.float32))
        for box in row_blocks(one.shape)
    )


class GrownTable:
    """The lazy array `table` with more `rows`. Indexing by slices reads only that part.

    Each new row is the mean of the old ones, as after `resize_token_embeddings` of transformers. So a new token's logit
    is the mean of the others, and the model's answers stay as they were.

        Hewitt, Initializing new word embeddings for pretrained language models, 2021
    """

    dtype = np.dtype(np.float32)

    def __init__(self, table: Any, rows: int):
        self._table, self.shape = table, (rows, *table.shape[1:])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[(slice(None),) * len(self.shape)], dtype)

    def __getitem__(self, box: Box) -> np.ndarray:
        (start, stop, _), old = box[0].indices(self.shape[0]), self._table.shape[0]
        kept = np.asarray(self._table[slice(min(start, old), min(stop, old)), *box[1:]], np.float32)
        if stop <= old:
            return kept
        return np.concatenate([kept, np.broadcast_to(self._mean[box[1:]], (stop - max(start, old), *kept.shape[1:]))])

    @cached_property
    def _mean(self) -> np.ndarray:
        sums = [np.asarray(self._table[box], np.float64).sum(axis=0) for box in row_blocks(self._table.shape)]
        return np.asarray(np.sum(sums, axis=0) / self._table.shape[0], np.float32)


def row_blocks(shape: tuple[int, ...]) -> Iterator[Box]:
    """Yield boxes of whole rows that cover an array of this `shape`, each of about `BLOCK` numbers."""
    step = max(1, BLOCK // math.prod(shape[1:]))
    for start in range(0, shape[0], step):
        yield (slice(start, min(start + step, shape[0])), *(slice(0, side) for side in shape[1:]))
