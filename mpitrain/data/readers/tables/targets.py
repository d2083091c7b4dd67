"""The columns of a table that are to be predicted: which they are, and whether they hold classes or numbers."""

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial

import numpy as np

from mpitrain.data.loading.found import Part
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.team import Team
from mpitrain.data.readers.tables.cells import CLASS_NAMES, number, number_text
from mpitrain.data.readers.tables.doubts import refuse_class_of_no_label, refuse_doubts
from mpitrain.data.readers.tables.prepare import AS_WRITTEN, Conversion, Prepared, prepare
from mpitrain.data.readers.tables.table import USUAL, Table
from mpitrain.data.samples.protocols import Converted, Rows
from mpitrain.data.samples.report import ReadColumn
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, folded, listed
from mpitrain.errors import UsageError


def target_names(table: Table) -> list[str]:
    """Return the columns to predict: those of --target, of the run, or the one with a usual name; else none."""
    request = table.request
    if request.options.target:
        return table.resolved("--target", request.options.target)
    if request.schema is not None:
        return list(request.schema.targets or [name for name in table.names if folded(name) in USUAL][:1])
    usual = [name for name in table.names if folded(name) in USUAL]
    return usual if len(usual) == 1 else []


def target_columns(table: Table) -> list[Column]:
    """Return how the columns to predict are read; none to `predict`. Raise `UsageError` if nothing names them."""
    request, names = table.request, target_names(table)
    if request.purpose == "predict":
        return []
    if not names:
        table.check_plain()
        raise UsageError(
            f"{table.source.path}: a table, expected --target with the column to predict: "
            f"{listed(filter(None, table.names), 30)}"
            f"{'' if table.source.has_header else ' (it has no header)'}; to train on it as text, add --model gpt"
        )
    table.drop_unlabelled(names)
    if request.schema is not None:
        spelling = request.schema.target_spelling
        if not request.schema.classes:
            return [table.column(name, "number", spelling) for name in names]
        return [table.column(name, "category")._replace(spelling=spelling * (spelling == AS_WRITTEN)) for name in names]
    if not request.options.target:
        request.note(f"the column {names[0]} is predicted; --target chooses another")
    columns = [
        table.column(name, "category" if _has_classes(table, name, len(names) > 1) else "number") for name in names
    ]
    if (
        names[0] in table.resolved("--categories", request.options.categories)
        and table.profile(names[0]).kind == "category"
    ):
        columns[0] = columns[0]._replace(spelling=AS_WRITTEN)
    if len(columns) > 1 and (classes := [column.name for column in columns if column.kind == "category"]):
        raise UsageError(
            f"--target {','.join(names)}: {classes[0]} has classes, expected one such column, or several of numbers"
        )
    return columns


def _has_classes(table: Table, name: str, several: bool) -> bool:
    request, profile = table.request, table.profile(name)
    for option, given in (("--categories", request.options.categories), ("--numbers", request.options.numbers)):
        if name in table.resolved(option, given):
            return option == "--categories"
    if profile.kind == "date" or name in table.resolved("--serial-dates", request.options.serial_dates):
        raise UsageError(f"--target {name}: dates, expected classes or regression targets")
    if profile.kind == "number" and profile.whole and not several:
        if not profile.classes and 0 <= profile.low <= profile.high / 20 <= 500:  # a sample may lack some classes
            table.make_sure([name])
        classes = profile.classes or folded(name) in CLASS_NAMES
        if folded(name) not in CLASS_NAMES and profile.distinct > 2:
            taken, other = ("classes", "--numbers") if classes else ("numbers", "--categories")
            request.note(f"the whole numbers of {name} are predicted as {taken}; {other} {name} changes that")
        return classes
    return profile.kind == "category"


def prepare_with_targets(
    table: Table, inputs: Sequence[Column], targets: Sequence[Column], how: Conversion, undecided: Sequence[str] = ()
) -> Prepared:
    """Return the table as `Table.prepare` does, without the held-out rows whose target only marks it as unknown.

    Raise `UsageError` for the `undecided` columns, and for all other doubts.
    """
    request, columns = table.request, [*inputs, *targets]
    prepared = table.prepare(columns, how)
    if request.schema is None:
        table.check_categories(columns, prepared)
    marks = request.once(lambda: _marks_of_no_label(prepared)) if len(targets) == 1 and prepared.parts[1:] else []
    if marks:
        shown = listed(mark if isinstance(mark, str) else number_text(mark) for mark in marks)
        found = f"{targets[0].name} {shown} is only in held-out rows"
        if request.rules.leaves_out_rows:
            request.note(f"{found}, and counts as none; `mpitrain predict` takes such rows")
            prepared = table.prepare(columns, how._replace(no_label=tuple(marks)))
        else:
            request.note(f"{found}, and is used like any other")
    refuse_doubts(table, columns, prepared, len(targets), undecided)
    if request.schema is None and request.rules.refuses_doubts and targets and targets[0].kind == "category":
        _check_classes(table, targets[0].name, prepared.categories[-1])
    return prepared


def _check_classes(table: Table, name: str, counts: dict[str, int]) -> None:
    """Raise `UsageError` for a class that may stand for none, or for another one, unless --categories confirms them."""
    if name not in table.resolved("--categories", table.request.options.categories):
        refuse_class_of_no_label(table, name, counts)
    _refuse_lookalikes(table, name, counts, "class")


def _refuse_lookalikes(table: Table, name: str, counts: dict[str, int], thing: str) -> None:
    """Raise `UsageError` if two values of a column may be the same `thing`, unless --categories confirms them."""
    if name in table.resolved("--categories", table.request.options.categories):
        return
    if alike := _lookalikes({value: count for value, count in counts.items() if len(value) > 1}):
        raise UsageError(
            f"{table.request.path}: column {name}: {alike} may be one {thing}, expected one spelling; fix the file, or "
            f"keep both with --categories {name}"
        )


def _marks_of_no_label(prepared: Prepared) -> list[str | float]:
    """Return the held-out targets that no row to train on has, if they are negative classes or all alike."""
    (train, held), classes = (cells[:, -1] for cells in prepared.parts), list(prepared.categories[-1])
    alike = len(held) > 1 and held.min() == held.max()
    if not classes:
        unlike = not train.min() <= held[0] <= train.max() or len(held) >= 10
        return [float(held[0])] if alike and unlike and train.min() < train.max() else []
    trained = np.bincount(train.astype(np.intp), minlength=len(classes))
    new = [name for name, count in zip(classes, trained.tolist(), strict=True) if count == 0]
    negative = {name for name in classes if (number(name) or 0) < 0}
    return [name for name in new if alike or (name in negative and negative <= set(new))]


def parts_of(
    prepared: Prepared, targets: Sequence[Column], inputs: Callable[[np.ndarray], Rows]
) -> tuple[list[Part], tuple[str, ...]]:
    """Return the parts of a table whose last columns are the `targets`, and the names of its classes."""
    if not targets:
        return [Part(inputs(cells), None) for cells in prepared.parts], ()
    if targets[0].kind == "number":
        return [Part(inputs(cells), Converted(cells[:, -len(targets) :], np.asarray)) for cells in prepared.parts], ()
    parts = [
        Part(inputs(cells), Converted(cells[:, -1], lambda codes: codes.astype(np.int64))) for cells in prepared.parts
    ]
    return parts, tuple(prepared.categories[-1])


def column_reader(request: Request, targets: Sequence[Column]) -> ReadColumn:
    """Return a function that reads any column of the table's rows to train on. It needs no other rank."""
    cache = copy(request.cache)
    cache.team = Team()
    return partial(_read_column, replace(request, cache=cache, notes=[]), targets)


def _read_column(request: Request, targets: Sequence[Column], option: str, name: str) -> tuple[np.ndarray, list[str]]:
    """Read a column as categories, in the rows that have the `targets` and are in no held-out file.

    Return the number of each row's value, and those values. An `option` has asked for it.
    """
    table = Table(request := replace(request, notes=[]))
    table.files = [(source, held) for source, held in table.files if not held]
    name, *others = table.resolved(option, [name])
    if others:
        raise UsageError(f"{option} {name}, {listed(others)}: expected one column")
    prepared = prepare(request, table.readings([table.column(name, "category"), *targets]), Conversion(len(targets)))
    numbers, codes = np.unique(prepared.cells[:, 0], return_inverse=True)
    if name in (target.name for target in targets if target.kind == "number"):
        return codes, [f"{number:g}" for number in numbers]
    if not (values := [*prepared.categories[0]]):
        raise UsageError(f"{option} {name} of {request.path} is empty, expected a value in it for each row")
    _refuse_lookalikes(table, name, prepared.categories[0], "site")
    return codes, [values[int(number)] if number >= 0 else "(empty)" for number in numbers]


def note_lookalikes(request: Request, name: str, counts: dict[str, int]) -> None:
    """Note categories of an input that look alike: one may be a slip."""
    if alike := _lookalikes(counts):
        request.note(f"column {name}: {alike} count as different; if they are the same, fix the file")


def _lookalikes(counts: dict[str, int]) -> str:
    """Name the first two categories that differ only in case, width or punctuation at their ends; "" if none do."""
    seen: dict[str, str] = {}
    for value in counts:
        other = seen.setdefault(folded(value).strip(".,;:") or value, value)
        if other != value:
            return f"{other!r} ({counted(counts[other], 'row')}) and {value!r} ({counts[value]:,})"
    return ""
