"""A table as rows of features.

    number     one input, and one more that says whether it is missing, if any was in training
    category   an input for each, of which one is 1; none is for a missing or unknown one
    date       the days since 1970, and sine and cosine of its place in the year, the week and the day

Numbers and days are normalised; one that is missing becomes the mean.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.cache import SMALL
from mpitrain.data.loading.fitting import numbers_of
from mpitrain.data.loading.found import Found
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.cells import FEW_CLASSES, NO_CLASS
from mpitrain.data.readers.tables.columns import ID_NAME, TIME_NAME
from mpitrain.data.readers.tables.doubts import is_in_doubt, quantities_of, refuse_other_coding, refuse_target_as_input
from mpitrain.data.readers.tables.extents import Extent
from mpitrain.data.readers.tables.prepare import Conversion, Prepared
from mpitrain.data.readers.tables.table import Table
from mpitrain.data.readers.tables.targets import (
    column_reader,
    note_lookalikes,
    parts_of,
    prepare_with_targets,
    target_columns,
)
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.protocols import Converted, Rows, bytes_of
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import PERIODS, Column, ColumnKind
from mpitrain.data.wording import counted, few, folded, listed
from mpitrain.errors import UsageError

MOST_CATEGORIES = 1000  # of a column, unless --categories names it


def read_features(table: Table) -> Labelled:
    """Return the samples of a table of numbers, categories and dates."""
    request, schema = table.request, table.request.schema
    if schema is not None and not schema.columns:
        raise UsageError(f"{request.path}: a table, expected arrays: the run was trained on such, and knows no columns")
    _check_widths(table)
    targets = target_columns(table)
    if schema is None:
        columns, identifiers, unused, undecided = _inputs(table, [target.name for target in targets])
    else:
        columns = [table.column(one.name, one.kind, one.spelling) for one in schema.columns]
        identifiers, unused = list(schema.identifiers), dict.fromkeys(table.names, "the run was trained without it")
        _note_new_columns(table, schema, targets)
        undecided = []
    prepared = prepare_with_targets(table, columns, targets, Conversion(len(targets)), undecided)
    is_split = bool(prepared.parts[1:]) and request.rules.learns_from_training_files
    trained = prepared.trained if is_split else prepared.categories
    for column, counts in zip(columns, trained, strict=False):
        note_lookalikes(request, column.name, counts)
    useless = {
        one.name: why for at, one in enumerate(columns) if not schema and (why := _uselessness(prepared, at, is_split))
    }
    places = [at for at, column in enumerate(columns) if column.name not in useless]
    for note in few((f"column {name} is left out: {why}" for name, why in useless.items()), "are empty"):
        request.note(note)
    unused |= useless
    table.account([columns[at].name for at in places], [target.name for target in targets], unused)
    if not places:
        why = "".join(f"; {note}" for note in request.notes if "is left out" in note)
        raise UsageError(f"{table.source.path}: no column to learn from, expected one besides the target{why}")
    gaps = [f"{prepared.missing[at]:,} of {columns[at].name}" for at in places if prepared.missing[at]]
    if gaps and (schema is None or request.purpose != "train"):
        request.note(f"missing cells: {listed(gaps, 6)}")
    missing = prepared.trained_missing if is_split else prepared.missing
    known = schema.columns if schema else tuple(_learnt(table, columns[at], trained[at], missing[at]) for at in places)
    refuse_other_coding(table, dict(zip(places, known, strict=True)), prepared)
    if schema is None and len(places) > 1 and request.rules.refuses_doubts:
        refuse_target_as_input(table, {at: columns[at] for at in places}, targets, prepared)
    lookups = {
        at: _lookup(request, one, prepared.categories[at])
        for one, at in zip(known, places, strict=True)
        if one.kind == "category"
    }
    encoder = FeatureEncoder(known, places, lookups, _constants(request, known, prepared))
    parts, classes = parts_of(prepared, targets, partial(kept_if_small, encoder))
    described = Schema(
        kind="features",
        columns=known,
        header=tuple(table.names),
        identifiers=tuple(identifiers),
        targets=tuple(target.name for target in targets),
        target_spelling=targets[0].spelling if targets else "",
        quantities=quantities_of(table, [*columns, *targets], prepared),
        classes=classes,
    )
    identity = [prepared.identity, encoder.width]
    keys, read_column = table.keys(identifiers), column_reader(request, targets)
    cells = prepared.cells[:, : len(columns)]
    return assemble(
        request, Found(described, parts, identity, keys=keys, channels=encoder.names, column=read_column, cells=cells)
    )


def _check_widths(table: Table) -> None:
    """Raise `UsageError` for a file without a header that has more columns than expected: any may be the new one."""
    schema = table.request.schema
    width, where = (len(schema.header), "training") if schema else (len(table.names), table.source.path.name)
    if not width or (table.request.purpose == "train" and not table.request.rules.refuses_doubts):
        return
    for source, _ in table.files:
        if not source.has_header and len(source.names) > width:
            raise UsageError(
                f"{source.path}: no header and {len(source.names)} columns, expected {width} as in {where}; remove the "
                f"others, or add a header that names them as there: {listed(schema.header if schema else table.names)}"
            )


def _uselessness(prepared: Prepared, at: int, is_split: bool) -> str:
    """Return why nothing can be learnt of the prepared column at this place; "" if something can."""
    if prepared.missing[at] == len(prepared.cells):
        return "it is empty"
    if is_split and prepared.trained_missing[at] == prepared.train:
        return "it is empty in the files to train on"
    if is_split and [*prepared.trained[at].values()] == [prepared.train] and len(prepared.categories[at]) > 1:
        return "it is constant in the files to train on"
    return ""


def _constants(request: Request, columns: Sequence[Column], prepared: Prepared) -> dict[int, float]:
    """Return, by their places, the one value in training of the columns that now have others.

    The model has learnt nothing of such a column, so another value would only meet its first, random weights.
    """
    trained = {one.name: one.low for one in request.schema.quantities if one.low == one.high} if request.schema else {}
    values = {at: trained[column.name] for at, column in enumerate(columns) if column.name in trained}
    found = {
        at: value for at, value in values.items() if Extent.of_lists([prepared.extents[at]]).ends != (value, value)
    }
    if found:
        request.note(f"no effect, since constant in training: {listed(columns[at].name for at in found)}")
    return found


def kept_if_small(convert: Callable[[np.ndarray], np.ndarray], cells: np.ndarray) -> Rows:
    """Return converted cells: as an array if that is small, since it is quicker to take rows of one."""
    rows = Converted(cells, convert)
    return rows[:] if bytes_of(rows) <= SMALL else rows


class Inputs(NamedTuple):
    """What becomes of the columns of a table that are not predicted."""

    columns: list[Column]
    identifiers: list[str]  # they name the rows, and `predict` copies them
    unused: dict[str, str]  # each with the reason
    undecided: list[str]  # the user must say whether they are inputs


def _inputs(table: Table, targets: Sequence[str]) -> Inputs:
    """Choose the inputs among the columns, by the options, their names and their cells."""
    request, options, by_name = table.request, table.request.options, table.request.rules.drops_by_name
    ignored, chosen = set(table.resolved("--ignore", options.ignore)), set(table.resolved("--inputs", options.inputs))
    numbers = [*table.resolved("--numbers", options.numbers), *table.resolved("--serial-dates", options.serial_dates)]
    kinds: dict[str, ColumnKind] = dict.fromkeys(numbers, "number")
    kinds |= dict.fromkeys(table.resolved("--categories", options.categories), "category")
    (columns, identifiers, unused, undecided), left_out, unsure = Inputs([], [], {}, []), [], []
    for place, name in enumerate(table.names):
        profile, asked = table.profiles[place], name in kinds or name in chosen
        names_rows = profile.filled and (table.is_index(name) or profile.counts_rows or profile.all_different)
        is_unique = by_name and profile.whole and profile.distinct == profile.filled
        if name in targets:
            continue
        if name in ignored or (chosen and name not in chosen):
            identifiers += [name] * bool((names_rows or is_unique) and profile.words < 4)
            unused[name] = "--inputs does not name it"
            continue
        if name not in kinds and not (asked and names_rows) and is_in_doubt(name, profile):
            undecided.append(name)
        if asked or place in table.source.nested or (profile.filled and not names_rows):
            has_ids = by_name and profile.whole and profile.distinct > FEW_CLASSES and ID_NAME.fullmatch(name)
            columns.append(table.column(name, kinds.get(name, "category" if has_ids else profile.kind)))
            identifiers += [name] * bool(is_unique and TIME_NAME.fullmatch(name))
        elif not profile.filled:  # in the sample: all rows will show whether it is empty
            columns += [table.column(name, "number")] * (name not in ("", f"column {place + 1}"))
            unused[name] = "it is empty"
        else:
            identifiers += [name] * (profile.words < 4 or table.is_index(name) or by_name)
            unused[name] = "most of its cells differ" if profile.all_different else "it only numbers the rows"
            left_out.append(_why_left_out(table, name, unused[name]))
            unsure += [name] * (profile.words < 4 and profile.distinct < 0.99 * profile.filled)
    table.make_sure(name for name in unsure if not table.is_index(name))  # few repeats in a sample may be many in all
    for note in few(left_out, "are left out, since they name the rows"):
        request.note(note)
    if not chosen:
        trained = {name for source, held in table.files if not held for name in source.names}
        undecided += [name for name in table.in_later_files if name in trained - ignored]
    if table.source.has_header:
        columns.sort(key=lambda column: folded(column.name))
    return Inputs(columns, identifiers, unused, undecided)


def _why_left_out(table: Table, name: str, why: str) -> str:
    """Return the note on a column that names the rows."""
    option = "--categories" if table.profile(name).all_different else "--numbers"
    remedy = "" if table.is_index(name) else f"; {option} {name} keeps it"
    return f"{f'column {name}' if name else 'the first column'} is left out: {why}{remedy}"


def _note_new_columns(table: Table, schema: Schema, targets: Sequence[Column]) -> None:
    known = {folded(name) for name in (*schema.header, *(target.name for target in targets))}
    new = [
        name
        for name, profile in zip(table.names, table.profiles, strict=True)
        if folded(name) not in known and profile.filled
    ]
    if new := [name for name in new if not table.is_index(name)]:
        table.request.note(f"{counted(len(new), 'column')} not used, since the run was trained without: {listed(new)}")


def _learnt(table: Table, column: Column, counts: dict[str, int], missing: int) -> Column:
    """Return a column with the categories that the network gets an input for: all, or the most frequent."""
    values, request = list(counts), table.request
    keeps_all = column.name in table.resolved("--categories", request.options.categories)
    if request.rules.knows_missing_categories and not keeps_all:
        values = [value for value in values if value not in NO_CLASS] or values
    if len(values) > MOST_CATEGORIES and not keeps_all:
        frequent = set(sorted(values, key=lambda value: -counts[value])[:MOST_CATEGORIES])
        request.note(
            f"column {column.name}: of {len(values):,} categories the {MOST_CATEGORIES:,} most frequent are told "
            f"apart; --categories {column.name} keeps all"
        )
        values = [value for value in values if value in frequent]
    return column._replace(values=tuple(values), gaps=missing > 0 and column.kind != "category")


def _lookup(request: Request, column: Column, counts: dict[str, int]) -> np.ndarray:
    """Return the network's number of each category in the file, and -1 for those that it does not know."""
    numbers = numbers_of(list(counts), column.values)
    absent = NO_CLASS if request.rules.knows_missing_categories and NO_CLASS.isdisjoint(column.values) else ()
    numbers[[value in absent for value in counts]] = -1  # NA is not Na
    unknown = [value for value, number in zip(counts, numbers, strict=True) if number < 0 and value not in absent]
    if unknown and request.schema is not None:
        request.note(
            f"column {column.name}: {counted(sum(counts[value] for value in unknown), 'cell')} of a category that the "
            f"run does not know, taken as missing: {listed(map(repr, unknown), 5)}"
        )
    return np.append(numbers, -1)


class FeatureEncoder:
    """Turns prepared cells into features (n, width), float64. `places` say where the columns are among the cells.

    The cells at the places of `constants` count as these numbers.
    """

    def __init__(
        self,
        columns: Sequence[Column],
        places: Sequence[int],
        lookups: Mapping[int, np.ndarray],
        constants: Mapping[int, float],
    ):
        self.constants = constants
        self.names: list[str] = []  # of each feature that is normalised; "" for the others
        self.numbers: list[tuple[int, int]] = []  # each is a column and its first feature
        self.gaps: list[tuple[int, int]] = []
        self.dates: list[tuple[int, int]] = []
        self.categories: list[tuple[int, int, np.ndarray]] = []
        for column, at in zip(columns, places, strict=True):
            if column.kind == "category":
                self.categories.append((at, self._add(len(column.values)), lookups[at]))
                continue
            self.numbers.append((at, self._add(1, f"column {column.name}")))
            if column.kind == "date":
                self.dates.append((at, self._add(2 * len(PERIODS))))
            if column.gaps:
                self.gaps.append((at, self._add(1)))
        self.width = len(self.names)
        self._numbers, self._gaps = (np.array(pairs, np.intp).reshape(-1, 2).T for pairs in (self.numbers, self.gaps))

    def _add(self, count: int, name: str = "") -> int:
        self.names += [name] * count
        return len(self.names) - count

    def __call__(self, cells: np.ndarray) -> np.ndarray:
        features = np.zeros((len(cells), self.width))
        features[:, self._numbers[1]] = cells[:, self._numbers[0]]
        for at, first in self.numbers if self.constants else ():
            if at in self.constants:
                features[:, first] = self.constants[at]
        features[:, self._gaps[1]] = np.isnan(cells[:, self._gaps[0]])
        for at, first in self.dates:
            angles = 2 * np.pi * (cells[:, at, np.newaxis] % PERIODS / PERIODS)
            features[:, first : first + 2 * len(PERIODS)] = np.hstack([np.sin(angles), np.cos(angles)])
        for at, first, lookup in self.categories:
            numbers = lookup[cells[:, at].astype(np.intp)]
            rows = np.flatnonzero(numbers >= 0)
            features[rows, first + numbers[rows]] = 1
        return features
