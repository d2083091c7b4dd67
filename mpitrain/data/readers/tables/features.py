"""A table as rows of features.

    number     one input, and one more that says whether it is missing, if any was in training
    category   an input for each, of which one is 1; none is for a missing or unknown one
    date       the days since 1970, and sine and cosine of its place in the year, the week and the day

Numbers and days are normalised; one that is missing becomes the mean.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from mpitrain.data.loading.assemble import Found, assemble
from mpitrain.data.loading.cache import SMALL
from mpitrain.data.loading.fitting import numbers_of
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.cells import FEW_CLASSES, is_word
from mpitrain.data.readers.tables.columns import ID_NAME, Profile
from mpitrain.data.readers.tables.prepare import Conversion
from mpitrain.data.readers.tables.table import Table
from mpitrain.data.readers.tables.targets import note_lookalikes, parts_of, prepare_with_targets, target_columns
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.protocols import Converted, Rows
from mpitrain.data.samples.schema import Column, ColumnKind, Schema
from mpitrain.data.wording import counted, few, folded, listed
from mpitrain.errors import UsageError

MOST_CATEGORIES = 1000  # of a column, unless --categories names it
RESPELL = "if they are numbers or dates, write them as 1.5 or 2024-01-31"
PERIODS = np.array([365.2425, 7, 1])  # days


def read_features(table: Table) -> Labelled:
    """Return the samples of a table of numbers, categories and dates."""
    request, schema = table.request, table.request.schema
    if schema is not None and not schema.columns:
        raise UsageError(f"{request.path}: a table, expected arrays: the run was trained on such, and knows no columns")
    targets = target_columns(table)
    if schema is None:
        columns, identifiers, unused = _inputs(table, [target.name for target in targets])
    else:
        columns = [table.column(one.name, one.kind, one.spelling) for one in schema.columns]
        identifiers, unused = list(schema.identifiers), dict.fromkeys(table.names, "the run was trained without it")
        _note_new_columns(table, schema, targets)
        for ours, theirs in zip(schema.columns, columns, strict=True):
            if theirs.unit and theirs.unit != ours.unit:
                was = f"in {ours.unit}" if ours.unit else "without a unit"
                request.note(
                    f"column {theirs.name} is in {theirs.unit}, and was {was} in training; it is not converted"
                )
    prepared = prepare_with_targets(table, columns, targets, Conversion(len(targets)))
    for column, counts in zip([*columns, *targets], prepared.categories, strict=True):
        note_lookalikes(request, column.name, counts)
    places = [at for at in range(len(columns)) if schema or prepared.missing[at] < len(prepared.cells)]
    empty = [columns[at].name for at in sorted(set(range(len(columns))) - set(places))]
    for note in few((f"column {name} is left out: it is empty" for name in empty), "are empty"):
        request.note(note)
    unused |= dict.fromkeys(empty, "it is empty")
    table.account([columns[at].name for at in places], [target.name for target in targets], unused)
    if not places:
        why = "".join(f"; {note}" for note in request.notes if "is left out" in note)
        raise UsageError(f"{table.source.path}: no column to learn from, expected one besides the target{why}")
    found = [(columns[at], prepared.categories[at], prepared.missing[at]) for at in places]
    gaps = [f"{count:,} of {column.name}" for column, _, count in found if count]
    if gaps and (schema is None or request.purpose != "train"):
        request.note(f"missing cells: {listed(gaps, 6)}")
    known = schema.columns if schema else tuple(_learnt(table, *about) for about in found)
    lookups = {
        at: _lookup(request, one, prepared.categories[at])
        for one, at in zip(known, places, strict=True)
        if one.kind == "category"
    }
    encoder = FeatureEncoder(known, places, lookups)
    parts, classes = parts_of(prepared, targets, partial(kept_if_small, encoder))
    described = Schema(
        kind="features",
        columns=known,
        header=tuple(table.names),
        identifiers=tuple(identifiers),
        targets=tuple(target.name for target in targets),
        target_spelling=targets[0].spelling if targets else "",
        classes=classes,
    )
    identity = [prepared.identity, encoder.width]
    return assemble(request, Found(described, parts, identity, keys=table.keys(identifiers), channels=encoder.names))


def kept_if_small(convert: "FeatureEncoder", cells: np.ndarray) -> Rows:
    """Return converted cells: as an array if that is small, since it is quicker to take rows of one."""
    rows = Converted(cells, convert)
    return rows[:] if math.prod(rows.shape) * rows.dtype.itemsize <= SMALL else rows


def _inputs(table: Table, targets: Sequence[str]) -> tuple[list[Column], list[str], dict[str, str]]:
    """Return the columns that are inputs, those that only name the rows, and why each of the others is not used."""
    request, options = table.request, table.request.options
    ignored, chosen = set(table.resolved("--ignore", options.ignore)), set(table.resolved("--inputs", options.inputs))
    kinds: dict[str, ColumnKind] = dict.fromkeys(table.resolved("--numbers", options.numbers), "number")
    kinds |= dict.fromkeys(table.resolved("--categories", options.categories), "category")
    columns, identifiers, left_out, doubts, unsure, predicted = [], [], [], [], [], set(targets)
    unused: dict[str, str] = {}
    for place, name in enumerate(table.names):
        profile, asked = table.profiles[place], name in kinds or name in chosen
        names_rows = profile.filled and (table.is_index(name) or profile.counts_rows or profile.all_different)
        if name in predicted:
            continue
        if name in ignored or (chosen and name not in chosen):
            identifiers += [name] * bool(names_rows and profile.words < 4)
            unused[name] = "--inputs does not name it"
        elif asked or place in table.source.nested or (profile.filled and not names_rows):
            columns.append(table.column(name, kinds.get(name, profile.kind)))
            doubts += [doubt] if name not in kinds and (doubt := _doubt(name, profile)) else []
        elif not profile.filled:  # in the sample: all rows will show whether it is empty
            columns += [table.column(name, "number")] * (name not in ("", f"column {place + 1}"))
            unused[name] = "it is empty"
        else:
            identifiers += [name] * (profile.words < 4 or table.is_index(name))
            unused[name] = "it only numbers the rows" if profile.counts_rows else "most of its cells differ"
            left_out.append(_why_left_out(name, profile, table.is_index(name)))
            unsure += [name] * (profile.words < 4 and profile.distinct < 0.99 * profile.filled)
    table.make_sure(name for name in unsure if not table.is_index(name))  # few repeats in a sample may be many in all
    for note in [*few(left_out, "are left out, since they name the rows"), *few(doubts, "may be meant otherwise")]:
        request.note(note)
    return (
        sorted(columns, key=lambda column: folded(column.name)) if table.source.has_header else columns,
        identifiers,
        unused,
    )


def _why_left_out(name: str, profile: Profile, is_index: bool) -> str:
    """Return the note on a column that names the rows."""
    if is_index or profile.counts_rows:
        remedy = "" if is_index else f"; --numbers {name} keeps it"
        return f"{f'column {name}' if name else 'the first column'} is left out: it only numbers the rows{remedy}"
    return (
        f"column {name} is left out: most of its cells differ, such as {profile.example!r}; --categories {name} keeps "
        f"it, and --inputs {name} trains on it as text{f'; {RESPELL}' * profile.measures}"
    )


def _doubt(name: str, profile: Profile) -> str:
    """Return the note on an input that looks like another kind than it is read as; "" if it does not."""
    if profile.distinct <= FEW_CLASSES:
        return ""
    if profile.measures or (profile.kind == "category" and profile.distinct > 100 and not is_word(profile.example)):
        return (
            f"column {name} is read as {profile.distinct:,} categories, such as {profile.example!r}; {RESPELL}, and "
            f"else confirm it with --categories {name}"
        )
    if profile.whole and (ID_NAME.fullmatch(name) or profile.codes):
        return (
            f"column {name} is read as numbers, but looks like ids; --categories {name} tells them apart, --ignore "
            f"{name} leaves it out, and --numbers {name} confirms it"
        )
    return ""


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
    if len(values) > MOST_CATEGORIES and column.name not in table.resolved("--categories", request.options.categories):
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
    unknown = [value for value, number in zip(counts, numbers.tolist(), strict=True) if number < 0]
    if unknown and request.schema is not None:
        request.note(
            f"column {column.name}: {counted(sum(counts[value] for value in unknown), 'cell')} of a category that the "
            f"run does not know, taken as missing: {listed(map(repr, unknown), 5)}"
        )
    return np.append(numbers, -1)


def feature_names(columns: Sequence[Column]) -> list[str]:
    """Return a name for each feature that `FeatureEncoder` makes of some columns."""
    names = []
    for name, kind, *_, values, _, gaps in columns:
        if kind == "category":
            names += [f"{name}={value}" for value in values]
            continue
        waves = [f"{wave}(2 pi {name} / {period:.12g})" for wave in ("sin", "cos") for period in PERIODS]
        names += [name, *waves * (kind == "date"), *[f"{name} is missing"] * gaps]
    return names


class FeatureEncoder:
    """Turns prepared cells into features (n, width), float64. `places` say where the columns are among the cells."""

    def __init__(self, columns: Sequence[Column], places: Sequence[int], lookups: Mapping[int, np.ndarray]):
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
        features[:, self._gaps[1]] = np.isnan(cells[:, self._gaps[0]])
        for at, first in self.dates:
            angles = 2 * np.pi * (cells[:, at, np.newaxis] % PERIODS / PERIODS)
            features[:, first : first + 2 * len(PERIODS)] = np.hstack([np.sin(angles), np.cos(angles)])
        for at, first, lookup in self.categories:
            numbers = lookup[cells[:, at].astype(np.intp)]
            rows = np.flatnonzero(numbers >= 0)
            features[rows, first + numbers[rows]] = 1
        return features
