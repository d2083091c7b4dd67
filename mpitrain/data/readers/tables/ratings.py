"""Ratings of items by users, from a table: did the user like the item? Liked is a rating of 4 or more, or a click.

    userId,movieId,rating,timestamp         the columns are found by their names, such as these
    17::4::5::874724710                     without a header, or with unknown names, they are the first three
    label,I1,I2,C1,C2                       a column of a usual name is the target; if it has only 0 and 1, 1 is liked

Every other column is of ids, too: its values that occur in the part to train on are 1, 2, ... in order, and all others
0. But one with dates, or with more than MOST_IDS different numbers, is a feature. The other features are the logarithms
of how often user and item occur in the part to train on. (Not their mean ratings: with its user's mean without itself a
rating can be told, since the sum of all the user's ratings is learnt with the id.)

One row in ten is held out, by a hash of its number, so that it does not matter how a file is sorted.
A copy of a row follows its original.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar

import numpy as np

from mpitrain.data.loading.assemble import sampled
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.copies import split_with_copies
from mpitrain.data.loading.holdout import Chosen, Split, Subset
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.cells import number_text
from mpitrain.data.readers.tables.doubts import quantities_of, refuse_doubts
from mpitrain.data.readers.tables.extents import Extent
from mpitrain.data.readers.tables.features import kept_if_small
from mpitrain.data.readers.tables.prepare import Conversion, Prepared
from mpitrain.data.readers.tables.rating_columns import MOST_IDS, columns_of, roles_of
from mpitrain.data.readers.tables.table import Table
from mpitrain.data.readers.tables.tally import Tally
from mpitrain.data.samples.normalise import HUGE, Statistics
from mpitrain.data.samples.protocols import (
    Converted,
    Rows,
    RowSamples,
    SampleKind,
    in_files,
)
from mpitrain.data.samples.report import Report
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import Order, epoch_order, mixed, order_of_many
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

AT_ONCE = 1 << 18  # rows
IN_CACHE = 1 << 13  # hashes that are computed together


@dataclass(frozen=True, eq=False)
class Ratings(RowSamples):
    """Inputs are (float32 (n, features), int64 (n, columns)), targets float32 (n,), 1 for liked.

    A row of `train` and `test` has the normalised features, the ids, and whether the item was liked.
    """

    name: str
    train: Rows
    test: Rows
    schema: Schema
    report: Report
    from_path: bool  # not by a name: a long order is computed, not listed

    kind: ClassVar[SampleKind] = "table"
    classes: ClassVar[None] = None
    predictions: ClassVar[int] = 1

    @property
    def cardinalities(self) -> tuple[int, ...]:
        """For each column of ids, a number that all of them are less than."""
        return tuple(len(column.values) + 1 for column in self.schema.columns if column.values)

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of features, and of columns of ids."""
        return self.schema.shape

    @property
    def streamed(self) -> bool:
        """Whether rows are read from the cache when a batch asks."""
        return in_files(self.train)

    def order_of_epoch(self, global_batch: int, seed: int, epoch: int) -> Order:
        """Return the order of the ratings to train on in an epoch."""
        return (order_of_many if self.from_path else epoch_order)(self.count, seed, epoch)

    def _batch(self, rows: np.ndarray) -> tuple[tuple[np.ndarray, np.ndarray], np.ndarray]:
        features = self.shape[0]
        inputs = rows[:, :features].astype(np.float32), rows[:, features:-1].astype(np.int64)
        return inputs, rows[:, -1].astype(np.float32)


def held_out(count: int, start: int = 0) -> np.ndarray:
    """Return which of so many rows, from `start` on, are held out."""
    held = np.empty(count, bool)
    for first in range(0, count, IN_CACHE):
        hashes = mixed(np.arange(start + first, start + min(count, first + IN_CACHE), dtype=np.uint64))
        held[first : first + IN_CACHE] = hashes // np.uint64(10) * np.uint64(10) == hashes  # faster than %
    return held


def read_ratings(table: Table) -> Ratings:
    """Return the ratings of a table. Raise `UsageError`, with file and line, for what is none."""
    request, schema = table.request, table.request.schema
    if schema is not None and not schema.columns:
        raise UsageError(
            f"{request.path}: the run has not stored its users and items, and its own data are gone; restore them"
        )
    roles = roles_of(table)
    columns, undecided = columns_of(table, roles)
    targets = (
        [table.column(roles[2], "number", schema.target_spelling if schema else "")]
        if request.purpose != "predict"
        else []
    )
    why = "it only names the rows, or is empty" if schema is None else "the run was trained without it"
    table.account([one.name for one in columns], [one.name for one in targets], dict.fromkeys(table.names, why))
    prepared = table.prepare([*columns, *targets], Conversion(len(targets)))
    cells = prepared.cells
    split, how, judged = _split(request, prepared)
    least = _least_liked(table, targets, prepared)
    trained = split if schema is None else None
    counts = request.prepared(
        ["ids", prepared.identity, schema and [bool(one.values) for one in schema.columns]],
        partial(_count, request, prepared, columns, trained, least),
    )
    found = [_present(prepared, at, column, counts.arrays) for at, column in enumerate(columns)]
    known = schema.columns if schema else [_learnt(at, columns[at], *present) for at, present in enumerate(found)]
    meant = [one._replace(kind="category") if ids.values else one for one, ids in zip(columns, known, strict=True)]
    refuse_doubts(table, [*meant, *targets], prepared, len(targets), undecided)
    if schema is None:
        low, high, liked = counts.about
        if liked in (0, split.train_count if split else 0):
            raise UsageError(
                f"{request.path}: ratings from {low:g} to {high:g}, expected some of {least:g} or more and some of "
                f"less; scale them to 1 to 5"
            )
        if request.rules.scales_targets:
            request.note(
                f"a {roles[2]} of {least:g} or more counts as liked; --model mlp --target {roles[2]} predicts it as it "
                f"is"
            )
        if high > 5:
            share = liked / (split.train_count if split else len(cells))
            request.note(f"{roles[2]} goes up to {high:g}, not to 5: {share:.0%} of the rows count as liked")
        schema = Schema(
            kind="table",
            columns=tuple(known),
            header=tuple(table.names),
            targets=(roles[2],),
            quantities=quantities_of(table, [*meant, *targets], prepared),
            liked=least,
            judged_rows=judged,
            edition=request.rules.edition,
        )
    encoder = RatingsEncoder(request, schema, columns, found, labelled=bool(targets))
    if request.schema is None:
        assert split is not None
        raw = Converted(Subset(cells, split, held_out=False), encoder.features)
        mean, deviation = request.once(
            lambda: [
                one.tolist() for one in Statistics.of(sampled(raw, None) if request.rules.samples_statistics else raw)
            ]
        )
        shape = len(mean), len(encoder.lookups)
        schema = encoder.schema = replace(schema, shape=shape, mean=tuple(mean), deviation=tuple(deviation))
    rows: Any = kept_if_small(encoder, cells)
    train, test = (rows, rows) if split is None else (Subset(rows, split, held) for held in (False, True))
    if isinstance(rows, np.ndarray):
        train, test = train[:], test[:]
    report = request.report(how, keys=table.keys([column.name for column in columns[:2]]))
    return Ratings(request.name, train, test, schema, report, from_path=request.rules.computes_order)


def _least_liked(table: Table, targets: Sequence[Column], prepared: Prepared) -> float:
    """Return the least target that counts as liked: 1 among clicks. Raise `UsageError` for stars in a run of clicks."""
    schema, (low, high) = table.request.schema, Extent.of_lists(prepared.extents[-1:]).ends
    if schema is None:
        return 1.0 if low in (-1, 0) and high == 1 and table.profile(targets[0].name).distinct <= 2 else Schema.liked
    if targets and schema.liked == 1 < high:
        raise UsageError(f"{table.request.path}: {targets[0].name} up to {high:g}, expected 0 or 1 as in training")
    if targets and table.request.purpose == "train" and low >= schema.liked and high > 5:  # as a joined run's site may
        raise UsageError(f"{table.request.path}: ratings from {low:g} to {high:g}, expected the run's scale of 1 to 5")
    return schema.liked


def _split(request: Request, prepared: Prepared) -> tuple[Split | Chosen | None, str, int]:
    """Return which rows are held out, None if all are; that in words; and how many were searched for copies."""
    count = len(prepared.cells)
    if request.purpose != "train":
        return None, "all", 0
    if prepared.parts[1:]:
        return Split(count, count, count - prepared.train), "as the data come", 0

    def held() -> Iterator[np.ndarray]:
        return (
            start + np.flatnonzero(held_out(min(AT_ONCE, count - start), start)) for start in range(0, count, AT_ONCE)
        )

    together, judged = None, 0
    if request.rules.keeps_copies_together and count > 1:
        inputs, targets = prepared.cells[:, :-1], prepared.cells[:, -1]
        identity = ["ratings", prepared.identity]
        together, judged = split_with_copies(request, identity, inputs, targets, lambda at: at[held_out(count)[at]])
    split = Chosen.of(request, ["split of ratings", count], count, held) if together is None else together
    if 0 in (split.train_count, split.test_count):
        part = "held out" if split.train_count else "to train on"
        raise UsageError(
            f"{request.path}: {counted(count, 'rating')}, none of them {part}, expected at least some dozens"
        )
    return split, "a tenth, by a hash" + "; copies of a row stay together" * (together is not None), judged


def _is_feature(at: int, column: Column, distinct: int) -> bool:
    return column.kind == "date" or (at >= 2 and column.kind == "number" and distinct > MOST_IDS)


def _count(
    request: Request,
    prepared: Prepared,
    columns: Sequence[Column],
    split: Split | Chosen | None,
    least: float,
    draft: Draft,
) -> Any:
    """Write, for each column of ids, its values and how often each is trained on; all rows count if `split` is None.

    Return the lowest and the highest rating, and how many of those to train on are `least` or more.
    """
    cells = prepared.cells

    def blocks(at: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield all values of some rows, and those of them that are held out."""
        for start in range(0, len(cells), AT_ONCE):
            values = np.ascontiguousarray(cells[start : start + AT_ONCE, at])
            if split is None:
                yield values, values[:0]
            else:
                ends = np.array([start, start + len(values)])
                yield values, values[split.test(np.arange(*(ends - split.train_before(ends)))) - start]

    def task(at: int) -> Any:
        if at == len(columns):
            low, high, liked = np.inf, -np.inf, 0
            for values, out in blocks(at):
                low, high = min(low, float(values.min())), max(high, float(values.max()))
                liked += int(np.count_nonzero(values >= least)) - int(np.count_nonzero(out >= least))
            return low, high, liked
        tally = Tally()
        for values, out in blocks(at):
            tally.add(values, out)
            if _is_feature(at, columns[at], tally.distinct) and not (
                request.schema and request.schema.columns[at].values
            ):
                break
        with draft.writing():
            np.stack(tally.result()).tofile(draft.scratch / str(at))
        return tally.distinct

    found = request.team.map("counting users and items", task, range(len(columns) + (split is not None)))
    for at in range(len(columns)):
        draft.stream(str(at), "", np.float64, partial(lambda at: [np.fromfile(draft.scratch / str(at))], at))
    return found[-1]


def _present(
    prepared: Prepared, at: int, column: Column, arrays: dict[str, np.ndarray]
) -> tuple[np.ndarray, list[Any], np.ndarray]:
    """Return the different cells of a column, sorted, with the ids that they stand for and their counts."""
    values, counts = arrays[str(at)].reshape(2, -1)
    if column.kind != "category":
        return (
            values,
            (
                values.astype(np.int64) if (values == np.rint(values)).all() and (abs(values) < 2**53).all() else values
            ).tolist(),
            counts,
        )
    names, there = list(prepared.categories[at]), values >= 0
    return values[there], [names[code] for code in values[there].astype(np.intp).tolist()], counts[there]


def _learnt(at: int, column: Column, cells: np.ndarray, ids: list[Any], counts: np.ndarray) -> Column:
    """Return a column with the ids that are trained on; without any if it is a feature."""
    if _is_feature(at, column, len(ids)):
        return column
    trained = counts > 0
    values = tuple(np.array(ids, object)[trained].tolist()) or ("",)
    return column._replace(
        values=values, counts=tuple(counts[trained].astype(np.int64).tolist() or [0]) if at < 2 else ()
    )


class RatingsEncoder:
    """Turns prepared cells into rows of normalised features, ids, and whether the item was liked."""

    def __init__(
        self,
        request: Request,
        schema: Schema,
        columns: Sequence[Column],
        found: Sequence[Any],
        labelled: bool,
    ):
        self.schema, self.labelled = schema, labelled
        self.lookups: dict[int, tuple[np.ndarray, np.ndarray]] = {}  # by column: its sorted cells, and their ids
        for at, (known, (cells, ids, counts)) in enumerate(zip(schema.columns, found, strict=True)):
            if not known.values:
                continue
            if request.schema is None:
                numbers = np.cumsum(counts > 0) * (counts > 0)
            else:
                places = {_id_text(value): place for place, value in enumerate(known.values, 1)}
                numbers = np.array([places.get(_id_text(value), 0) for value in ids], np.int64)
                if request.purpose != "train" and (numbers == 0).any():
                    request.note(
                        f"column {columns[at].name}: {counted(int(counts[numbers == 0].sum()), 'row')} with an id that "
                        f"the run does not know: {listed((ids[place] for place in np.flatnonzero(numbers == 0)), 3)}"
                    )
            self.lookups[at] = np.append(cells, np.nan), np.append(numbers, 0)
        self.often = [np.log1p([0, *column.counts]) for column in schema.columns[:2]]

    def ids(self, cells: np.ndarray, at: int) -> np.ndarray:
        """Return the network's numbers for the cells of a column; 0 for unknown and missing ones."""
        known, numbers = self.lookups[at]
        places = np.searchsorted(known, cells[:, at])
        return np.where(known[places] == cells[:, at], numbers[places], 0)

    def features(self, cells: np.ndarray, ids: Sequence[np.ndarray] = ()) -> np.ndarray:
        """Return the features before they are normalised. `ids` are those of user and item, if they are known."""
        often = [self.often[at][ids[at] if ids else self.ids(cells, at)] for at in range(2)]
        further = [cells[:, at] for at in range(2, len(self.schema.columns)) if at not in self.lookups]
        return np.stack([*often, *further], axis=1)

    def __call__(self, cells: np.ndarray) -> np.ndarray:
        ids = [self.ids(cells, at) for at in self.lookups]
        raw, statistics = self.features(cells, ids), Statistics(*np.array([self.schema.mean, self.schema.deviation]))
        statistics.check(raw, "ratings", least=HUGE)
        features = np.nan_to_num((raw - statistics.mean) / statistics.deviation)
        liked = cells[:, -1] >= self.schema.liked if self.labelled else np.zeros(len(cells))
        return np.column_stack([features, *ids, liked])


def _id_text(value: Any) -> str:
    """Return an id as text, whether its file has it as a number or as a category."""
    return value if isinstance(value, str) else number_text(value)
