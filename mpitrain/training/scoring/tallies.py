"""Counts and sums of held-out predictions, from which details.py computes its results.

A tally is a set of counters whose size does not grow with the predictions. Two tallies add up to the tally of all their
predictions, so the total does not depend on how the samples were dealt to ranks.
"""

import math
from collections.abc import Iterator
from functools import reduce
from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.data.samples.batch import Batch, counted_targets
from mpitrain.data.samples.scaling import Scaling
from mpitrain.models.task import Task
from mpitrain.nn.layer import Call
from mpitrain.nn.predict import widened_copy
from mpitrain.world import World

MOST_CLASSES = 100
"""The most classes for which a confusion matrix is kept."""

MOST_MARGINS = 1 << 16
"""The most distinct margins (logit differences) kept for the AUC. If there are more, they lose their last bits."""

MOST_POINTS = 2000
"""The most pairs of truth and prediction that are kept of a regression."""

MOST_CELLS = 1 << 20
"""The most values in a field for which the mean at each position is kept."""

NO_FIELD, MIXED = 0, -1
"""Special values of `Numbers.layout`: samples with one position; and fields that differ in shape or are too large."""

AT_ONCE = 1 << 17
"""The number of values that are counted together. Counting small batches would take longer than their forward pass,
and whole large fields would need more memory: each value takes over 100 bytes while it is counted."""

TAG = 30_055
"""The tag of the messages that carry tallies."""

Rows = tuple[np.ndarray, ...]
"""Arrays with one row for each prediction that counts."""


class Origin(NamedTuple):
    """The location of a batch's targets in the held-out data.

    Attributes:
        samples: The index of the sample in each row.
        length: The whole length of axis 1, if the targets are only a part of that axis; else 0.
        along: The targets' indices on axis 1, if `length` is not 0.
    """

    samples: np.ndarray
    length: int = 0
    along: np.ndarray = np.arange(0)

    @classmethod
    def of(cls, call: Call) -> Self:
        """Return the origin of the targets of the forward pass that `call` describes."""
        assert call.samples is not None
        if (positions := call.positions) is None:
            return cls(call.samples)
        return cls(call.samples, positions.length, positions.take(np.arange(positions.length)[np.newaxis])[0])


class Tokens(NamedTuple):
    """Counts of each token as a target. The outputs are not read: they are the largest array of a language model."""

    targets: np.ndarray

    @staticmethod
    def rows(output: Any, batch: Batch, origin: Origin) -> Rows | None:
        """Return the targets that count, with the vocabulary size; None unless the output has a logit per token."""
        if batch.targets.dtype.kind not in "iu" or output.shape[:-1] != batch.targets.shape:
            return None
        labels = batch.targets[counted_targets(batch)].astype(np.int64)
        return labels, np.full(len(labels), output.shape[-1])

    @classmethod
    def of(cls, labels: np.ndarray, vocabulary: np.ndarray) -> Self:
        """Return the tally of the concatenated `rows` of some batches."""
        return cls(np.bincount(labels[(labels >= 0) & (labels < vocabulary)], minlength=vocabulary.max()))

    def plus(self, other: Self) -> "Tokens":
        """Return the sum of this tally and `other`."""
        return Tokens(_added(self.targets, other.targets))


class Classes(NamedTuple):
    """Counts of a classifier's predictions. `margins` and `at_margins` are empty unless there are two classes.

    Attributes:
        counts: (3, classes): how often each class is the truth, is predicted, and both.
        confusion: (truth, predicted); empty for more than `MOST_CLASSES`.
        margins: The different values of logit 1 - logit 0, as ascending integers.
        at_margins: (2, margins): how many samples of each class have that margin.
        lost_bits: One number: how many of their last bits the margins have lost.
    """

    counts: np.ndarray
    confusion: np.ndarray
    margins: np.ndarray
    at_margins: np.ndarray
    lost_bits: np.ndarray

    @staticmethod
    def rows(output: np.ndarray, batch: Batch, origin: Origin) -> Rows | None:
        """Return label, predicted class, margin and number of classes of each prediction; None for other outputs."""
        targets, counted = batch.targets, counted_targets(batch)
        if output.shape == targets.shape:  # one logit for yes or no
            margins = output[counted]
            return (targets[counted] > 0.5) * 1, (margins > 0) * 1, margins, np.full(len(margins), 2)
        if targets.dtype.kind not in "iub" or output.shape[:-1] != targets.shape:
            return None
        logits, labels = output[counted], targets[counted].astype(np.int64)
        return labels, logits.argmax(axis=1), logits[:, -1] - logits[:, 0], np.full(len(labels), output.shape[-1])

    @classmethod
    def of(cls, labels: np.ndarray, predicted: np.ndarray, margins: np.ndarray, widths: np.ndarray) -> Self:
        """Return the tally of the concatenated `rows` of some batches."""
        classes, known = int(widths.max()), (labels >= 0) & (labels < widths)  # a program's own loss may take others
        labels, predicted, margins = labels[known], predicted[known], margins[known]
        counts = [np.bincount(one, minlength=classes) for one in (labels, predicted, labels[labels == predicted])]
        confusion = np.zeros((0, 0), np.int64)
        if classes <= MOST_CLASSES:
            confusion = np.bincount(labels * classes + predicted, minlength=classes**2).reshape(classes, classes)
        ranked = slice(None if classes == 2 else 0)
        bits = margins[ranked].astype(np.float32).view(np.int32).astype(np.int64)
        ascending = np.where(bits < 0, -(bits & 0x7FFFFFFF), bits)  # a float has a sign and a magnitude
        return cls(
            np.array(counts), confusion, *_grouped(ascending, np.array([labels == 0, labels == 1])[:, ranked], 0)
        )

    def plus(self, other: Self) -> "Classes":
        """Return the sum of this tally and `other`."""
        lost = int(max(self.lost_bits[0], other.lost_bits[0]))
        margins = np.concatenate([one.margins >> (lost - one.lost_bits[0]) for one in (self, other)])
        ranking = _grouped(margins, np.hstack([self.at_margins, other.at_margins]), lost)
        return Classes(_added(self.counts, other.counts), _added(self.confusion, other.confusion), *ranking)


def _grouped(margins: np.ndarray, counts: np.ndarray, lost: int) -> Rows:
    """Sum the `counts` of equal margins, after dropping just enough low bits to leave at most `MOST_MARGINS`."""
    distinct, places = np.unique(margins, return_inverse=True)
    more = 0
    while np.count_nonzero(np.diff(distinct >> more)) >= MOST_MARGINS:
        more += 1
    distinct, groups = np.unique(distinct >> more, return_inverse=True)
    sums = [np.bincount(groups[places], one, len(distinct)) for one in counts]
    return distinct, np.array(sums, np.int64), np.array([lost + more])


class Numbers(NamedTuple):
    """Sums of a regression's predictions. A target is an index on the last axis: a column, or a field's channel.

    Attributes:
        counts: For each target, the number of true values.
        means: For each target, the mean of the true values.
        spreads: For each target, the sum of the squared distances of the true values from their mean.
        errors: (2, targets): the sums of the absolute and of the squared errors.
        lots: A hash of the place of each of the `points`. Keeping the lowest hashes gives a random sample.
        points: (points, 3): target, truth and prediction.
        layout: Two numbers. A positive hash of the shape that all fields have, else `NO_FIELD` or `MIXED`; and the
            first position in `cells`.
        cells: (3, positions, targets): counts, means and spreads at each position; empty unless there is such a hash.
    """

    counts: np.ndarray
    means: np.ndarray
    spreads: np.ndarray
    errors: np.ndarray
    lots: np.ndarray
    points: np.ndarray
    layout: np.ndarray
    cells: np.ndarray

    @staticmethod
    def rows(output: np.ndarray, batch: Batch, origin: Origin) -> Rows | None:
        """Return truth, prediction, target, place, position and layout of each number; None for other outputs."""
        truth, counted = batch.targets, counted_targets(batch)
        if output.shape != truth.shape:
            return None
        shape, places = truth.shape[1:], np.arange(truth[0].size)
        if origin.length:
            shape, inner = (origin.length, *shape[1:]), math.prod(shape[1:])
            places = origin.along[:, np.newaxis] * inner + np.arange(inner)
        places = places.reshape(1, *truth.shape[1:])
        by_position = truth.ndim == 2 and (origin.length > 0 or getattr(batch.mask, "shape", None) == truth.shape)
        width, size = 1 if by_position or not shape else shape[-1], math.prod(shape)
        layout = NO_FIELD if size == width else MIXED if size > MOST_CELLS else hash(shape) % (1 << 62) + 1
        positions, targets = (np.broadcast_to(one, truth.shape)[counted] for one in np.divmod(places, width))
        places = places + (origin.samples.astype(np.int64) << 32).reshape(-1, *(1,) * len(shape))
        numbers = truth[counted].astype(float), output[counted].astype(float)
        return *numbers, targets, places[counted], positions, np.full(len(targets), layout)

    @classmethod
    def of(cls, *rows: np.ndarray) -> Self:
        """Return the tally of the concatenated `rows` of some batches."""
        truth, predicted, targets, places, positions, layouts = rows
        width, errors = targets.max() + 1, predicted - truth
        counts, means, spreads = _moments(truth, targets, width)
        sums = np.array([np.bincount(targets, abs(errors)), np.bincount(targets, errors**2)])
        lots, points = _drawn(_hashed(places), np.stack([targets, truth, predicted], 1))
        layout, cells = layouts[0] if (layouts == layouts[0]).all() else MIXED, np.zeros((3, 0, 0))
        first = positions.min()
        if layout > 0:
            size = (positions.max() + 1 - first) * width
            cells = _moments(truth, (positions - first) * width + targets, size).reshape(3, -1, width)
        return cls(counts.astype(np.int64), means, spreads, sums, lots, points, np.array([layout, first]), cells)

    def plus(self, other: Self) -> "Numbers":
        """Return the sum of this tally and `other`."""
        counts, means, spreads = _pooled(*(np.array([one.counts, one.means, one.spreads]) for one in (self, other)))
        errors = _added(self.errors, other.errors)
        lots, points = _drawn(np.concatenate([self.lots, other.lots]), np.concatenate([self.points, other.points]))
        layout = np.minimum(self.layout, other.layout) if self.layout[0] == other.layout[0] else np.array([MIXED, 0])
        cells = self._cells_with(other, layout[1]) if layout[0] > 0 else np.zeros((3, 0, 0))
        return Numbers(counts.astype(np.int64), means, spreads, errors, lots, points, layout, cells)

    def _cells_with(self, other: Self, first: int) -> np.ndarray:
        """Return the pooled cells of both tallies, from position `first`. Recompute only the cells of `other`."""
        own, theirs = (
            np.s_[:, one.layout[1] - first : one.layout[1] - first + one.cells.shape[1], : one.cells.shape[2]]
            for one in (self, other)
        )
        cells = np.zeros((3, max(own[1].stop, theirs[1].stop), max(own[2].stop, theirs[2].stop)))
        cells[own] = self.cells
        cells[theirs] = _pooled(cells[theirs], other.cells)
        return cells


def _moments(values: np.ndarray, groups: np.ndarray, size: int) -> np.ndarray:
    """Return count, mean and sum of squared deviations of the values in each of `size` groups, as (3, size)."""
    counts, some = np.bincount(groups, minlength=size), np.zeros(size)
    some[groups] = values  # so that the mean of equal numbers is that number, and their spread is 0
    means = some + np.bincount(groups, values - some[groups], size) / np.maximum(counts, 1)
    return np.array([counts, means, np.bincount(groups, (values - means[groups]) ** 2, size)])


def _pooled(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Combine two results of `_moments` into the moments of all their values (Chan, Golub and LeVeque, 1979)."""
    counts, _, spreads = sums = _added(one, other)
    own, mean, theirs = (_added(np.zeros(sums.shape[1:]), row) for row in (one[0], one[1], other[1]))
    apart, their_share = theirs - mean, (counts - own) / np.maximum(counts, 1)
    return np.array([counts, mean + apart * their_share, spreads + apart**2 * own * their_share])


def _hashed(places: np.ndarray) -> np.ndarray:
    """Return a different number for each place, in an order that looks random (the mixer of SplitMix64)."""
    lots = places.astype(np.uint64) + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        lots = (lots ^ (lots >> np.uint64(shift))) * np.uint64(factor)
    return lots


def _drawn(lots: np.ndarray, points: np.ndarray) -> Rows:
    """Return the `MOST_POINTS` lowest hashes among `lots` in ascending order, and their `points`."""
    lowest = np.argpartition(lots, min(MOST_POINTS, len(lots) - 1))[:MOST_POINTS]
    lowest = lowest[np.argsort(lots[lowest])]
    return lots[lowest], points[lowest]


def _added(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Return the sum of two arrays, each padded with zeros to the larger shape."""
    total = np.zeros(np.maximum(one.shape, other.shape), np.result_type(one, other))
    for array in (one, other):
        total[tuple(map(slice, array.shape))] += array
    return total


def _pieces(output: Any, batch: Batch, origin: Origin) -> Iterator[tuple[Any, Batch, Origin]]:
    """Cut fields into views of about `AT_ONCE` outputs: some samples, or a range of one sample's axis 1."""
    if output.ndim < 3 or output.size <= AT_ONCE or output.shape[:2] != batch.targets.shape[:2]:
        yield output, batch, origin
        return
    (count, length), counted = output.shape[:2], counted_targets(batch)
    rows = max(1, AT_ONCE // math.prod(output.shape[2:]))
    samples, along = max(1, rows // length), origin.along if origin.length else np.arange(length)
    for sample in range(0, count, samples):
        for row in range(0, length, rows):
            at = np.s_[sample : sample + samples, row : row + rows]
            own = Origin(origin.samples[at[0]], origin.length or length, along[at[1]])
            yield output[at], Batch(None, batch.targets[at], None, counted[at]), own


Tally = Tokens | Classes | Numbers

KINDS: dict[str, Any] = {"accuracy": Classes, "rmse": Numbers, "bits_per_byte": Tokens, "perplexity": Tokens}
"""The tally class for each score's key. Other scores have no tally, since the meaning of their outputs is unknown."""


class Tallies:
    """The collector of one rank's predictions in an evaluation. Nothing is sent until `total` is called."""

    def __init__(self, task: Task, scaling: Scaling):
        self._scaling = scaling
        self.kind: Any = KINDS.get(task.score.key)
        if task.objective.is_taped and self.kind is not Classes:  # its score has only the name of a function
            self.kind = None
        self.reads_outputs = self.kind in (Classes, Numbers)
        self._parts: dict[int, Any] = {}
        self._waiting: list[Rows] = []
        self._part, self._size = 0, 0

    def add(self, output: Any, batch: Batch, call: Call, part: int) -> None:
        """Count the model's `output` for a batch. `part` is the number of the batch's part in a reproducible run."""
        if (
            isinstance(output, tuple | list | dict)
            or batch.targets.dtype.names
            or not (self.kind and batch.targets.size)
        ):
            return
        if not self.reads_outputs:
            self._collect(output, batch, Origin.of(call), part)
            return
        unscaled = self._scaling.outputs
        for piece, own, origin in _pieces(output, batch, Origin.of(call)):
            self._collect(unscaled(widened_copy(piece)), own._replace(targets=unscaled(own.targets)), origin, part)

    def _collect(self, output: Any, batch: Batch, origin: Origin, part: int) -> None:
        with np.errstate(all="ignore"):
            rows = self.kind.rows(output, batch, origin)
        if rows is None or not len(rows[0]):
            return
        part = part if self.kind is Numbers else 0  # the order of a sum of integers does not matter
        if part != self._part or self._size + len(rows[0]) > AT_ONCE:
            self._count()
        self._waiting.append(rows)
        self._part, self._size = part, self._size + len(rows[0])

    def _count(self) -> None:
        if self._waiting:
            with np.errstate(all="ignore"):
                self._join(
                    self._parts, self._part, self.kind.of(*map(np.concatenate, zip(*self._waiting, strict=True)))
                )
        self._waiting, self._size = [], 0

    @staticmethod
    def _join(parts: dict[int, Any], part: int, tally: Any) -> None:
        parts[part] = parts[part].plus(tally) if part in parts else tally

    def total(self, world: World) -> Tally | None:
        """Add the tallies of all ranks along a binomial tree. Return the total on rank 0, else None. Collective."""
        if self.kind is None:
            return None
        self._count()
        parts, distance = dict(self._parts), 1
        with np.errstate(all="ignore"):
            while distance < world.size:
                if world.rank & distance:
                    self._send(world, parts, world.rank - distance)
                    return None
                if world.rank + distance < world.size:
                    for part, tally in self._receive(world, world.rank + distance).items():
                        self._join(parts, part, tally)
                distance *= 2
            return reduce(self.kind.plus, (parts[part] for part in sorted(parts))) if parts else None

    def _send(self, world: World, parts: dict[int, Any], peer: int) -> None:
        arrays = {f"{part} {name}": array for part, tally in parts.items() for name, array in tally._asdict().items()}
        content = pack_arrays(arrays)
        world.send(np.array([len(content)]), peer, TAG)
        world.send(content, peer, TAG)

    def _receive(self, world: World, peer: int) -> dict[int, Any]:
        length = int(world.recv(np.array([0]), peer, TAG)[0])
        arrays = unpack_arrays(world.recv(np.empty(length, np.uint8), peer, TAG))
        parts = {int(name.split()[0]) for name in arrays}
        return {part: self.kind(*(arrays[f"{part} {name}"] for name in self.kind._fields)) for part in parts}
