"""Inputs with their classes or with numbers to predict, to train on and held out: what images and series share."""

import copy
import math
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property, partial
from itertools import product
from typing import Any, ClassVar, Self

import numpy as np

from mpitrain.data.editions import rules_of
from mpitrain.data.samples.augment import crop_and_flip, reflect_and_flip
from mpitrain.data.samples.batch import IGNORED, Batch
from mpitrain.data.samples.normalise import HUGE, Statistics
from mpitrain.data.samples.preprocessing import Preprocessing
from mpitrain.data.samples.protocols import (
    BAND,
    Counted,
    Indices,
    Rows,
    SampleKind,
    bands,
    in_files,
    sides_of,
    window_of,
)
from mpitrain.data.samples.report import Report
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import Order, epoch_order, order_of_many
from mpitrain.errors import UsageError


@dataclass(frozen=True, eq=False)
class Labelled(Counted):
    """Rows of inputs, whose last axis is that of the channels, in a part to train on and a part held out.

    Targets are whole numbers (n,), less than `classes`; where `classes` is None, regression targets (n, values).
    Targets for each pixel or step have those axes after the first. Rows may lie in files: batches read only their own.
    Batches are normalised. Data that `load` has read have a `schema`, which gives the statistics and scales the numbers
    to predict, and a `report` of how they were read.
    """

    name: str
    classes: int | None
    train_inputs: Rows
    train_targets: Rows
    test_inputs: Rows
    test_targets: Rows
    _: KW_ONLY
    schema: Schema | None = None
    report: Report = Report()  # noqa: RUF009 - a tuple
    own_order: Callable[[int, int, int], Order] | None = None  # from global batch, seed and epoch
    normalisation: Statistics | None = None
    from_path: bool = False  # not by a name: a long order is computed, and NaN is missing in images, too
    unlabelled: bool = False  # some labels are IGNORED, which is found out in NumPy's arrays; or some numbers are NaN

    kind: ClassVar[SampleKind]
    gaps: ClassVar[bool] = True  # inputs may be NaN
    axes: ClassVar[tuple[str, ...]]  # of one input

    def __post_init__(self) -> None:
        """`UsageError` for arrays that cannot be trained on."""
        vars(self).update(classes=np.asarray(self.classes).item())  # also of an array without axes, as in an .npz
        for part, inputs, targets in (
            ("to train on", self.train_inputs, self.train_targets), ("held out", self.test_inputs, self.test_targets)
        ):  # fmt: skip
            if isinstance(inputs, list) or isinstance(targets, list):
                raise UsageError(f"{self.name}: a list {part}: expected arrays, as np.array(...) makes them")
            if len(inputs.shape) != 1 + len(self.axes):
                last = "; x[..., None] adds the last one" if len(inputs.shape) == len(self.axes) > 1 else ""
                raise UsageError(
                    f"{self.name}: inputs of shape {inputs.shape}, expected (n, {', '.join(self.axes)}){last}"
                )
            if len(inputs) != len(targets):
                raise UsageError(f"{self.name}: {len(inputs)} inputs {part}, but {len(targets)} targets")
            if isinstance(targets, np.ndarray) and targets.dtype.kind == "f" and not self._has_missing_numbers:
                self._check_finite(part, targets)
            if self.classes is not None and isinstance(targets, np.ndarray) and len(targets):
                self._check_labels(part, targets, self.classes)
        trained, held_out = (self._positions(targets) for targets in (self.train_targets, self.test_targets))
        if self.count and self.test_count and trained != held_out:
            raise UsageError(
                f"{self.name}: targets of shape {self.train_targets.shape} to train on, but {self.test_targets.shape} "
                f"held out, expected one shape for all samples"
            )

    def _check_finite(self, part: str, targets: np.ndarray) -> None:
        """Raise `UsageError` for a target that is no finite float32. Look at few at a time: they may be in a file."""
        step = max(1, BAND // max(1, targets[:1].nbytes))
        for start, band in product(range(0, len(targets), step), bands(targets)):
            with np.errstate(over="ignore"):
                infinite = ~np.isfinite(band[start : start + step].astype(np.float32, copy=False))
            if infinite.any():
                place = start + int(np.argwhere(infinite)[0][0])
                raise UsageError(f"{self.name}: target {place} {part} is not a finite float32 number, expected one")

    def _check_labels(self, part: str, labels: np.ndarray, classes: int) -> None:
        """Raise `UsageError` unless the labels are classes: one for each sample, or for each pixel or step."""
        low, high = labels.min(), labels.max()
        if low == IGNORED and labels.ndim > 1:
            low, high = labels.min(where=labels != IGNORED, initial=0), max(high, 0)
        fits, whole = self._takes_labels(labels.shape[1:]), labels.dtype.kind in "iub"
        if fits and whole and 0 <= low <= high < classes:
            return
        remedy = ""
        if labels.size == len(labels) and not (whole and labels.ndim == 1):
            remedy = ": labels.ravel().astype(int)"
        elif fits:
            remedy = "" if labels.ndim == 1 else f", or {IGNORED} for no label" if whole else ": labels.astype(int)"
        elif labels.shape[-1] in (1, classes) and self._takes_labels(labels.shape[1:-1]):
            remedy = ": labels[..., 0].astype(int)" if labels.shape[-1] == 1 else ": labels.argmax(axis=-1)"
        each = f" or (n, {', '.join(self.axes[:-1])})" * (len(self.axes) > 1)
        raise UsageError(
            f"{self.name}: labels {part} are {labels.dtype} {labels.shape} from {labels.min()} to {high}, expected "
            f"whole numbers (n,){each} from 0 to {classes - 1}{remedy}; to predict numbers, set classes=None"
        )

    def _takes_labels(self, shape: tuple[int, ...]) -> bool:
        """Return whether the labels of one sample may have this shape. A mask may be smaller than its image."""
        return shape in ((), self.shape[:-1]) or (self.kind == "images" and len(shape) == 2)

    def _positions(self, targets: Rows) -> tuple[int, ...]:
        """Return the axes of one sample's targets along which there are several predictions."""
        return tuple(targets.shape[1:] if self.classes is not None else targets.shape[1:-1])

    @property
    def _has_missing_numbers(self) -> bool:
        """Whether some regression targets of fields may be NaN, so that batches have a `target_mask`."""
        return self.unlabelled and self.classes is None and self.per_position

    @property
    def per_position(self) -> bool:
        """Return True if a sample has a target for each pixel or step, and not only one."""
        return bool(self._positions(self.train_targets))

    @cached_property
    def predictions(self) -> int | None:
        """Return the number of predictions for one sample; None if some targets are missing, so that it varies."""
        if self._has_missing_numbers:
            return None
        if self.per_position and self.classes is not None:
            arrays = [targets for targets in (self.train_targets, self.test_targets) if isinstance(targets, np.ndarray)]
            if self.unlabelled or any(labels.dtype.kind == "i" and labels.min(initial=0) < 0 for labels in arrays):
                return None
        return math.prod(self._positions(self.train_targets))

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of one input."""
        return tuple(self.train_inputs.shape[1:])

    @property
    def count(self) -> int:
        """Return the number of samples to train on."""
        return len(self.train_targets)

    @property
    def test_count(self) -> int:
        """Return the number of samples that are held out."""
        return len(self.test_targets)

    @property
    def streamed(self) -> bool:
        """Return True if the inputs to train on are read from files for each batch."""
        return in_files(self.train_inputs)

    def batch(self, indices: Indices) -> tuple[Any, ...]:
        """Return the training samples at `indices`: their inputs as normalised float32, and their targets."""
        inputs, targets = self._sources[:2]
        return self._batch(inputs[indices], self._targets(targets[indices]))

    def test_batch(self, indices: Indices) -> tuple[Any, ...]:
        """Return the inputs and targets of the held-out samples at `indices`, normalised as in training."""
        inputs, targets = self._sources[2:]
        self._check_steady_inputs(rows := inputs[indices])
        return self._batch(rows, self._targets(targets[indices]))

    def _check_steady_inputs(self, rows: Rows) -> None:
        """Raise `UsageError` if an input that was nearly constant in training is far off in some held-out `rows`."""
        if self.statistics is not None:
            is_tamed = self.schema is None or rules_of(self.schema.edition, by_name=False).tames_constants
            self.statistics.check_all(rows, self.name, least=0 if is_tamed else HUGE)

    @cached_property
    def _sources(self) -> tuple[Rows, ...]:
        """The rows that batches are read from: the inputs and targets to train on, and those held out."""
        return self.train_inputs, self.train_targets, self.test_inputs, self.test_targets

    def _slab(self, rows: range) -> Self | None:
        """Return these samples with batches that read only some `rows` of axis 1; None if they cannot.

        Targets are cut, too, if they have that axis. All else stays that of the whole samples.
        """
        own = (type(self).batch, type(self).test_batch) == (Labelled.batch, Labelled.test_batch)
        if not own or len(self.shape) < 2 or getattr(self, "augment", False) or self.statistics is None:
            return None
        cuts_targets = self._positions(self.train_targets)[:1] == self.shape[:1]
        slab = copy.copy(self)
        vars(slab)["_sources"] = tuple(
            window_of(source, 1, rows) if cut else source
            for source, cut in zip(self._sources, (True, cuts_targets) * 2, strict=True)
        )
        return slab

    @cached_property
    def statistics(self) -> Statistics:
        """Return the mean and deviation of the inputs to train on, channel by channel."""
        if self.normalisation is not None:
            return self.normalisation
        if self.schema is not None and self.schema.mean:
            return Statistics(np.array(self.schema.mean), np.array(self.schema.deviation))
        return Statistics.of(self.train_inputs).for_inputs(self.train_inputs, self.test_inputs)

    def normalised_by(self, statistics: Statistics) -> Self:
        """Return the same data, normalised for a model that was trained on others.

        Args:
            statistics: the `statistics` of those other samples.
        """
        return replace(self, normalisation=statistics)

    def order_of_epoch(self, global_batch: int, seed: int, epoch: int) -> Order:
        """Return the order of the samples to train on in an epoch.

        Args:
            global_batch: the number of samples on all ranks in one step.
            seed: the seed of the run.
            epoch: the number of the epoch.
        """
        if self.own_order is not None:
            return self.own_order(global_batch, seed, epoch)
        return (order_of_many if self.from_path else epoch_order)(self.count, seed, epoch)

    def _batch(self, rows: np.ndarray, targets: np.ndarray) -> tuple[Any, ...]:
        inputs = self.statistics.normalised(rows, self.gaps or self.from_path)
        if not self._has_missing_numbers:
            return inputs, targets
        counted = ~np.isnan(targets)
        return Batch(inputs, np.where(counted, targets, np.float32(0)), target_mask=counted)

    def _targets(self, rows: np.ndarray) -> np.ndarray:
        if self.classes is None:
            if self.schema is not None:
                rows = (rows - np.array(self.schema.target_mean)) / np.array(self.schema.target_deviation)
            return rows.astype(np.float32, copy=False)[(...,) if rows.ndim > 1 else (slice(None), None)]
        return rows.astype(np.int64, copy=False)


# Images with their classes or with numbers to predict, to train on and held out.


@dataclass(frozen=True, eq=False)
class Images(Labelled):
    """A data set of images with targets. Batches are normalised, colour by colour.

    Args:
        name: the name of the data, for messages.
        classes: the number of classes; None to predict numbers.
        train_inputs: the images to train on (n, height, width, colours), uint8 or floats. They may be stored in files.
        train_targets: their labels (n,), whole numbers below `classes`; or the regression targets (n, values).
            For each pixel: labels (n, height, width), which may be `IGNORED`; or numbers (n, height, width, values).
        test_inputs: the inputs that are held out, in the same form.
        test_targets: their targets.
        schema: gives the statistics, and scales the regression targets. `load` sets it.
        report: how the data were read. `load` sets it.
        own_order: returns the order of the samples from (global batch, seed, epoch). None: a random order.
        normalisation: the `statistics` of other samples, to normalise the inputs with instead of their own.
        from_path: the data were read from a path. Then a long order is computed, and NaN is missing in images, too.
        unlabelled: some labels are `IGNORED` (needed only if they are no NumPy arrays), or some target fields have NaN.
        augment: crop and flip the images in training, and with them targets for each pixel.

    Raises:
        UsageError: the arrays cannot be trained on.
    """

    _: KW_ONLY
    augment: bool = False

    kind: ClassVar[SampleKind] = "images"
    axes: ClassVar[tuple[str, ...]] = ("height", "width", "colours")
    gaps: ClassVar[bool] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        sides = self._positions(self.train_targets)
        if self.augment and len(sides) == 2 and sides != self.shape[:2]:
            raise UsageError(
                f"{self.name}: augment: targets of {sides_of(sides)} pixels, expected {sides_of(self.shape[:2])} as "
                f"the images, with which they are shifted; omit augment"
            )

    def augmented(self, batch: Batch, samples: np.ndarray, seed: int, epoch: int) -> Batch:
        """Return a batch whose images are cropped and flipped. Targets for each pixel move with them.

        Args:
            batch: some samples to train on.
            samples: their positions in the data.
            seed: the seed of the run.
            epoch: the number of the epoch.
        """
        if self._positions(self.train_targets) != self.shape[:2]:
            return batch._replace(inputs=crop_and_flip(np.asarray(batch.inputs), samples, seed, epoch))
        moved = partial(reflect_and_flip, samples=samples, seed=seed, epoch=epoch)
        counted = None if batch.target_mask is None else moved(batch.target_mask)
        return batch._replace(inputs=moved(batch.inputs), targets=moved(batch.targets), target_mask=counted)


@dataclass(frozen=True, eq=False)
class Volumes(Labelled):
    """Fields of three dimensions with targets. They count as images."""

    kind: ClassVar[SampleKind] = "images"
    axes: ClassVar[tuple[str, ...]] = ("depth", "height", "width", "channels")


# Series, and rows of features, with their classes or with numbers to predict, to train on and held out.


@dataclass(frozen=True, eq=False)
class Series(Labelled):
    """A data set of series with targets. Batches are normalised, channel by channel.

    NaN is a missing value, or the end of a series that is shorter than others. In a batch it becomes 0, the mean.

    Args:
        name: the name of the data, for messages.
        classes: the number of classes; None to predict numbers.
        train_inputs: the series to train on (n, length, channels). They may be stored in files.
        train_targets: their labels (n,), whole numbers below `classes`; or the regression targets (n, values).
            For each step: labels (n, length), which may be `IGNORED`; or numbers (n, length, values).
        test_inputs: the inputs that are held out, in the same form.
        test_targets: their targets.
        schema: gives the statistics, and scales the regression targets. `load` sets it.
        report: how the data were read. `load` sets it.
        own_order: returns the order of the samples from (global batch, seed, epoch). None: a random order.
        normalisation: the `statistics` of other samples, to normalise the inputs with instead of their own.
        from_path: the data were read from a path. Then a long order is computed, and NaN is missing in images, too.
        unlabelled: some labels are `IGNORED` (needed only if they are no NumPy arrays), or some target fields have NaN.

    Raises:
        UsageError: the arrays cannot be trained on.
    """

    kind: ClassVar[SampleKind] = "series"
    axes: ClassVar[tuple[str, ...]] = ("length", "channels")


@dataclass(frozen=True, eq=False)
class Features(Series):
    """A data set of rows of numbers with targets. Batches are normalised, column by column.

    Args:
        name: the name of the data, for messages.
        classes: the number of classes; None to predict numbers.
        train_inputs: the rows to train on (n, features); NaN is a missing value. They may be stored in files.
        train_targets: their labels (n,), whole numbers below `classes`; or the regression targets (n, values).
        test_inputs: the inputs that are held out, in the same form.
        test_targets: their targets.
        schema: gives the statistics, and scales the regression targets. `load` sets it.
        report: how the data were read. `load` sets it.
        own_order: returns the order of the samples from (global batch, seed, epoch). None: a random order.
        normalisation: the `statistics` of other samples, to normalise the inputs with instead of their own.
        from_path: the data were read from a path. Then a long order is computed, and NaN is missing in images, too.
        unlabelled: some labels are `IGNORED`. It is needed only for labels that are no NumPy arrays.

    Raises:
        UsageError: the arrays cannot be trained on.
    """

    kind: ClassVar[SampleKind] = "features"
    axes: ClassVar[tuple[str, ...]] = ("features",)


@dataclass(frozen=True, eq=False)
class Texts(Labelled):
    """Texts (n, sequence) as ids of bytes or tokens. One more id, the last, fills up those that are shorter."""

    kind: ClassVar[SampleKind] = "texts"
    axes: ClassVar[tuple[str, ...]] = ("sequence",)
    statistics: ClassVar[None] = None  # type: ignore[assignment]

    @property
    def cardinalities(self) -> tuple[int]:
        """The number of different ids, with the one that fills up."""
        return (((self.schema and self.schema.vocabulary) or 256) + 1,)

    def _batch(self, rows: np.ndarray, targets: np.ndarray) -> tuple[Any, ...]:
        return rows.astype(np.int64, copy=False), targets


# The same for published models, which have rules of their own.


@dataclass(frozen=True, eq=False)
class WholeTexts(Texts):
    """Texts between a model's special tokens, with a mask. The inputs of pairs are `(ids, token_types)`.

    A number of a row holds a token's id, above that its type, and above that whether it is padding.
    """

    trimmable: ClassVar[bool] = True  # a batch may lose the padding that all its samples have
    TYPE_SHIFT: ClassVar[int] = 32
    PADDING: ClassVar[int] = 1 << 48

    @property
    def cardinalities(self) -> tuple[int]:
        """The number of different ids."""
        assert self.schema is not None
        return (self.schema.vocabulary,)

    def _batch(self, rows: np.ndarray, targets: np.ndarray) -> Batch:
        assert self.schema is not None
        types, ids = np.divmod(rows % self.PADDING, 1 << self.TYPE_SHIFT)
        return Batch((ids, types) if len(self.schema.columns) == 2 else ids, targets, rows < self.PADDING)


@dataclass(frozen=True, eq=False)
class Sounds(Series):
    """Sounds (n, length, 1) for a published model. Each is normalised by itself, and then padded."""

    statistics: ClassVar[None] = None  # type: ignore[assignment]

    def _batch(self, rows: np.ndarray, targets: np.ndarray) -> tuple[Any, ...]:
        assert self.schema is not None and self.schema.preprocessing is not None
        sounds, mask = padded_sounds(rows, self.schema.preprocessing, self.name)
        return (sounds, targets) if mask is None else Batch(sounds, targets, mask)


def padded_sounds(rows: np.ndarray, preprocessing: Preprocessing, name: str) -> tuple[np.ndarray, np.ndarray | None]:
    """Return sounds (n, length, 1) that end in NaN as a published model takes them, and their mask if it wants one."""
    sounds = rows.astype(np.float32) / np.float32(1 << 15 if rows.dtype == np.int16 else 1)
    if np.isinf(sounds).any():
        raise UsageError(f"{name}: some inputs are infinite: expected finite numbers, or NaN if missing")
    real = ~np.isnan(sounds[..., 0])
    for sound, there in zip(sounds, real, strict=True):
        if preprocessing.normalise and there.any():
            values = sound[there, 0]
            sound[there, 0] = (values - values.mean()) / np.sqrt(values.var() + 1e-7)  # as in transformers
    sounds[~real] = preprocessing.padding
    return sounds, np.logical_or.accumulate(real[:, ::-1], axis=1)[:, ::-1].copy() if preprocessing.masked else None
