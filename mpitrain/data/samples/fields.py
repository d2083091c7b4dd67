"""The samples of a forecast: fields, with the same fields at later steps as their targets."""

import math
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Any

import numpy as np

from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.protocols import SampleKind
from mpitrain.data.samples.scaling import Scaling


@dataclass(frozen=True, eq=False)
class Forecasts(Labelled):
    """Fields of 1, 2 or 3 dimensions, with later fields as their targets; `schema.forecast` has the layout.

    Missing inputs become 0, the mean. Unless the targets are known to be `complete`, a batch has a `target_mask` of
    their shape. It is False where they are missing, and where their input is: persistence has no forecast there.
    """

    _: KW_ONLY
    complete: bool = False

    @property
    def kind(self) -> SampleKind:  # type: ignore[override]
        """Return "series" for fields of one dimension, else "images"."""
        return "series" if len(self.shape) == 2 else "images"

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the inputs of one step. Those of a rollout go on with its later forcings."""
        assert self.schema is not None and self.schema.forecast is not None
        return (*self.train_inputs.shape[1:-1], len(self.schema.forecast.channels))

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
        inputs = Scaling(self.statistics, None, len(self.shape), self.schema).normalised(rows)
        pair = inputs, scales.normalised(targets, gaps=True)
        return pair if self.complete else Batch(*pair, target_mask=self.schema.masked(rows, ~np.isnan(targets), False))
