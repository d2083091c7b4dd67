"""The files of a run with LoRA omit the published weights. A checksum stands in their place.

So a network that has the published weights can complete a copy of such a file, and knows if it has the wrong ones.
"""

from collections.abc import Iterable, Mapping
from math import prod
from typing import Any

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.nn.boxes import BLOCK, boxes
from mpitrain.nn.container import joined, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import notes_on

CHECKSUM = "frozen_checksum"
"""The name of an array with one uint64 among the weights, if some are omitted."""


def checksum_of(arrays: Iterable[Any]) -> np.ndarray:
    """Return the sum of the bits of all numbers, as float32. The arrays may be lazy, and cut in any way."""
    total = np.zeros(1, np.uint64)
    for array in arrays:
        for box in boxes(tuple(array.shape), 0, prod(array.shape), BLOCK):
            total += np.asarray(array[box], np.float32).view(np.uint32).sum(dtype=np.uint64)
    return total


def completed(model: Layer, weights: Mapping[str, Any], where: str) -> Mapping[str, Any]:
    """Return the `weights` with those that they omit, which the model must have as published weights.

    Raise `UsageError`, which begins with `where`, if it has none, or others.
    """
    if CHECKSUM not in weights:
        return weights
    stored = {
        joined(path, name): one for path, leaf in leaves(model) for name, one in (notes_on(leaf).stored or {}).items()
    }
    own = {one.name: stored[one.name] for one in model.parameters() if one.name in stored and one.name not in weights}
    if not np.array_equal(checksum_of(own.values()), weights[CHECKSUM]):
        raise UsageError(
            f"{where}: has no frozen weights, and the model has {'other' if own else 'no'} pretrained ones: expected "
            f"the model that was trained; or get all weights with `mpitrain checkpoint export RUN --layout mpitrain`"
        )
    return own | {name: weights[name] for name in weights if name != CHECKSUM}
