"""The samples of a forecast: windows over the steps of some variables. Each step is stored once."""

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.protocols import Indices, Rows, SampleKind, in_files, positions, window_of


@dataclass(frozen=True, eq=False)
class Windows:
    """Rows of the shape (*space, *last), whose elements come from several variables at several steps.

    Attributes:
        sources: For each element of `last`, in order: the steps of a variable, and how far it is after the start.
        starts: The step at which each row starts.
        last: The shape of the channels.
    """

    sources: Sequence[tuple[Rows, int]]
    starts: np.ndarray
    last: tuple[int, ...]

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.starts), *self.sources[0][0].shape[1:], *self.last)

    @property
    def dtype(self) -> Any:
        return self.sources[0][0].dtype

    @property
    def in_files(self) -> bool:
        return any(in_files(steps) for steps, _ in self.sources)

    def __len__(self) -> int:
        return len(self.starts)

    def __getitem__(self, indices: Indices) -> np.ndarray:
        starts = self.starts[positions(indices, len(self))]
        found = np.empty((len(starts), *self.sources[0][0].shape[1:], len(self.sources)), self.dtype)
        for channel, (steps, later) in enumerate(self.sources):
            found[..., channel] = steps[starts + later]
        return found.reshape(len(starts), *self.shape[1:])

    def window(self, axis: int, part: range) -> "Windows":
        """Return the rows with only this part of an axis of space."""
        return replace(self, sources=[(window_of(steps, axis, part), later) for steps, later in self.sources])


@dataclass(frozen=True, eq=False)
class Forecasts(Labelled):
    """Fields of 1, 2 or 3 dimensions, with later fields as their targets; `schema.forecast` has the layout.

    Missing inputs become 0, the mean. Unless the targets are known to be `complete`, a batch has a `target_mask` of
    their shape, which is False where they are missing.
    """

    _: KW_ONLY
    complete: bool = False

    @property
    def kind(self) -> SampleKind:  # type: ignore[override]
        """Return "series" for fields of one dimension, else "images"."""
        return "series" if len(self.shape) == 2 else "images"

    @property
    def axes(self) -> tuple[str, ...]:  # type: ignore[override]
        """Return the names of the axes of one input."""
        return (*("depth", "height", "width")[1 - len(self.shape) :], "channels")

    @cached_property
    def predictions(self) -> int | None:
        """Return the number of predictions for one sample, over all its steps; None if some targets may be missing."""
        return math.prod(self.train_targets.shape[1:-1]) if self.complete else None

    def _targets(self, rows: np.ndarray) -> np.ndarray:
        return rows  # `_batch` needs to see what is missing

    def _batch(self, rows: np.ndarray, targets: np.ndarray) -> tuple[Any, ...]:
        assert self.schema is not None
        scales = Statistics(np.array(self.schema.target_mean), np.array(self.schema.target_deviation))
        pair = self.statistics.normalised(rows, gaps=True), scales.normalised(targets, gaps=True)
        return pair if self.complete else Batch(*pair, target_mask=~np.isnan(targets))
