"""Refuse a table in which a guess would decide what is learnt. One line names all such columns, and their options."""

import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import starmap

import numpy as np

from mpitrain.data.loading.fitting import numbers_of
from mpitrain.data.readers.tables.cells import FEW_CLASSES, NO_CLASS, number_text, numbers
from mpitrain.data.readers.tables.columns import ID_NAME, NO_NAME, Profile, is_row_name
from mpitrain.data.readers.tables.dates import END_OF_TIME, SHORT_YEAR, holds_numbers, may_be_serial
from mpitrain.data.readers.tables.extents import Extent
from mpitrain.data.readers.tables.prepare import Prepared
from mpitrain.data.readers.tables.table import Table
from mpitrain.data.samples.table_keys import Column, Quantity
from mpitrain.data.wording import folded, listed
from mpitrain.errors import UsageError

MOST_NAMED = 100  # columns
DIFFERENT_AMONG = 1009  # rows
BEYOND_CHANCE = 10  # rows without the most frequent target; with fewer, an input may agree with it by chance

OTHER_SCALE = 300  # a factor, as between seconds and milliseconds; a series may well grow a hundredfold
YEAR_2040 = 25567  # days since 1970


def is_in_doubt(name: str, profile: Profile) -> bool:
    """Return whether neither the name nor the cells of a column say if it is an input, and of which kind."""
    if NO_NAME.fullmatch(name) or (profile.whole and ID_NAME.fullmatch(name)):
        return False
    if profile.counts_rows or profile.all_different:
        return not is_row_name(name, profile)
    return profile.distinct > FEW_CLASSES and (profile.measures or (profile.codes and profile.high >= 10_000))


def refuse_doubts(
    table: Table, columns: Sequence[Column], prepared: Prepared, targets: int, undecided: Sequence[str]
) -> None:
    """Raise `UsageError` for the `undecided` columns, and for prepared ones whose numbers may mean something else.

    `columns` are all that were prepared; the last `targets` are predicted. Ids must have the kind "category".
    """
    request = table.request
    if request.purpose == "train" and (request.schema is not None or not request.rules.refuses_doubts):
        return
    extents = {column.name: Extent.of_lists([one]) for column, one in zip(columns, prepared.extents, strict=True)}
    literal = table.resolved("--numbers", request.options.numbers)
    asked = [column for column in columns if column.name not in literal]
    found = [*_of_inputs(table, undecided), *_of_codes(table, asked, extents), *_of_units(table, columns, extents)]
    if request.rules.refuses_doubts:
        found += _of_dates(
            table, [one for one in columns[: len(columns) - targets] if one.name not in literal], extents
        )
    if found:
        raise UsageError(f"{request.path}: {'. Also: '.join(found)}")


def refuse_other_coding(table: Table, known: Mapping[int, Column], prepared: Prepared) -> None:
    """Raise `UsageError` if new data or held-out files have only cells in a column that would count as missing.

    So it is with M and F for male and female, or yes and no for 1 and 0; but not with a few new sites or subjects,
    where the training had many. The inputs are `known` by their places.
    """
    request, is_new = table.request, table.request.purpose != "train"
    if not (is_new or (request.schema is None and prepared.parts[1:] and request.rules.refuses_doubts)):
        return
    rows = len(prepared.cells) - (0 if is_new else prepared.train)
    for at, column in known.items():
        if column.kind == "category":
            cells = Counter(prepared.categories[at]) - Counter({} if is_new else prepared.trained[at])
            cells = Counter({cell: count for cell, count in cells.items() if cell not in NO_CLASS})
            are_as_many = len(cells) <= len(column.values) <= min(FEW_CLASSES, 2 * len(cells) - 1)
            is_other = are_as_many and bool((numbers_of([*cells], column.values) < 0).all())
        else:
            cells = Counter(prepared.words[at])
            is_other = prepared.missing[at] - (0 if is_new else prepared.trained_missing[at]) == rows
        if is_other and len(cells) > 1 and 2 * cells.total() > rows:
            remedy = _flag(table, "--missing", (f"{column.name}={cell}" for cell in cells))
            raise UsageError(
                f"{request.path}{'' if is_new else ', held out'}: column {column.name} has only {listed(cells, 5)}, "
                f"expected {listed(column.values, 5) or f'{column.kind}s'} as in training; write them so, or do "
                f"without them with {remedy}"
            )


def refuse_target_as_input(
    table: Table, inputs: Mapping[int, Column], targets: Sequence[Column], prepared: Prepared
) -> None:
    """Raise `UsageError` if one of the `inputs`, given by their places, is a target again, as a class's number is."""
    request, cells, first = table.request, prepared.cells, len(prepared.missing) - len(targets)
    named = {
        name
        for option in ("inputs", "numbers", "categories")
        for name in table.resolved(f"--{option}", getattr(request.options, option))
    }

    def find() -> list[tuple[str, str]]:
        places = [at for at, one in inputs.items() if one.name not in named and not prepared.missing[at]]
        return [
            (inputs[at].name, target.name)
            for place, target in enumerate(targets, first)
            for at in _same_as(cells, places, place, target.kind == "category")
        ]

    if found := request.once(find):
        names = [name for name, _ in found]
        numeric = {one.name for one in inputs.values() if one.kind != "category"}
        keep = _flag(table, "--numbers", (name for name in names if name in numeric))
        keep += " " + _flag(table, "--categories", (name for name in names if name not in numeric))
        raise UsageError(
            f"{request.path}: column {listed(names)} is the target {found[0][1]} again, expected inputs that do not "
            f"give it away; leave out with {_flag(table, '--ignore', names)}, or use with {keep.strip()}"
        )


def _same_as(cells: np.ndarray, columns: Sequence[int], target: int, has_classes: bool) -> list[int]:
    """Return the `columns` that equal the target, or have one value of their own for each class.

    It looks at ever more rows, and only as long as some column is left.
    """
    places, count = np.array(columns, np.intp), 1
    while len(places) and count < len(cells):
        count = min(len(cells), 32 * count)
        rows = np.arange(count) * len(cells) // count
        own, wanted = cells[np.ix_(rows, places)], cells[rows, target]
        _, firsts, classes, counts = np.unique(wanted, return_index=True, return_inverse=True, return_counts=True)
        expected = own[firsts][classes] if has_classes else wanted[:, np.newaxis]
        places = places[(own == expected).all(axis=0) & np.diff(np.sort(own[firsts], axis=0), axis=0).all(axis=0)]
        if count == len(cells) and count - counts.max() >= BEYOND_CHANCE:
            some = cells[:: 1 + count // DIFFERENT_AMONG]  # a few rows that repeat are no evidence either
            return places.tolist() if len(places) and len({row.tobytes() for row in some}) > FEW_CLASSES else []
    return []


def quantities_of(table: Table, columns: Sequence[Column], prepared: Prepared) -> tuple[Quantity, ...]:
    """Return the unit and the range of each prepared column of numbers, for a run to store."""
    ends = (Extent.of_lists([one]).ends for one in prepared.extents)
    return tuple(
        Quantity(column.name, min(_units(table, column), default=""), low, high)
        for column, (low, high) in zip(columns, ends, strict=True)
        if column.kind == "number" and low <= high
    )


def _flag(table: Table, option: str, words: Iterable[str]) -> str:
    """Return an option as it is typed, with the values that it has and these `words`; "" if there are no words."""
    if not (words := list(words)):
        return ""
    words = list(dict.fromkeys([*getattr(table.request.options, option[2:].replace("-", "_")), *words]))
    return f"{option} {shlex.join(words[:MOST_NAMED])}{' ...' * (len(words) > MOST_NAMED)}"


def _of_inputs(table: Table, names: Sequence[str]) -> Iterator[str]:
    """Yield the doubt about columns that may be inputs, or may only name the rows."""
    if lacking := [name for name in names if name in table.in_later_files]:
        yield (
            f"{table.source.path.name} lacks {listed(lacking)}, expected the same columns in all files; add them, or "
            f"leave them out with {_flag(table, '--ignore', lacking)}"
        )
    profiles = {name: table.profile(name) for name in names if name not in lacking}
    if not profiles:
        return
    counting = [name for name, one in profiles.items() if one.counts_rows]
    uses = (
        _flag(table, "--numbers", counting),
        _flag(table, "--categories", (name for name in profiles if name not in counting)),
    )
    shown = [f"{name} ({_described(one)})" for name, one in list(profiles.items())[:3]]
    more = f" and {len(profiles) - 3:,} more" if len(profiles) > 3 else ""
    remedy = f"leave out with {_flag(table, '--ignore', profiles)}, or use with {' '.join(filter(None, uses))}"
    if digits := [name for name, one in profiles.items() if one.codes and not one.counts_rows]:
        remedy += f"; {_flag(table, '--numbers', digits)} reads digits as numbers"
    if any(one.measures for one in profiles.values()):
        remedy += "; if they are numbers or dates, write them as 1.5 or 2024-01-31"
    if prose := [name for name, one in profiles.items() if one.words >= 4 and not table.request.kinds]:
        remedy += f"; --inputs {shlex.quote(prose[0])} trains on its text alone"
    yield f"cannot tell how to use column {', '.join(shown)}{more}; {remedy}"


def _described(profile: Profile) -> str:
    if profile.counts_rows:
        return f"it counts {profile.low:.0f}, {profile.low + 1:.0f}, ..."
    cells = "most cells differ" if profile.all_different else f"{profile.distinct:,} different cells"
    return f"{cells}, such as {profile.example!r}"


def _trained(table: Table) -> dict[str, Quantity]:
    """Return the quantities that the run has stored, by their folded names."""
    return {folded(one.name): one for one in table.request.schema.quantities} if table.request.schema else {}


def _of_codes(table: Table, columns: Sequence[Column], extents: dict[str, Extent]) -> Iterator[str]:
    """Yield the doubt about numbers such as -9999."""
    trained = {name: (one.low, one.high) for name, one in _trained(table).items()}
    evident = {
        one.name: extents[one.name].evident_codes(
            table.profile(one.name).distinct > FEW_CLASSES, trained.get(folded(one.name))
        )
        for one in columns
        if holds_numbers(one)
    }
    found = [(name, code) for name, codes in evident.items() for code in codes]
    if not found:
        return

    def typed(name: str, code: float) -> str:
        """Return a value of --missing. It names its column if the code may be a true number in another one."""
        is_true = any(
            extent.low <= code <= extent.high or (code in extent.codes and code not in evident.get(other, ()))
            for other, extent in extents.items()
        )
        return f"{name}={number_text(code)}" if is_true else number_text(code)

    yield (
        f"{listed((f'{number_text(code)} in column {name}' for name, code in found), 3)}: far from all other numbers, "
        f"perhaps for a missing one; say so with {_flag(table, '--missing', starmap(typed, found))}, or keep it with "
        f"{_flag(table, '--numbers', (name for name, _ in found))}"
    )


def refuse_class_of_no_label(table: Table, name: str, counts: dict[str, int]) -> None:
    """Raise `UsageError` if one of a target's classes, which occur so often, may stand for no label."""
    extent = Extent()
    extent.add(np.repeat(numbers(list(counts), ".", "")[0], np.minimum(list(counts.values()), 2)))
    codes = [number_text(code) for code in extent.evident_codes(is_varied=False)]
    codes += ["-1"] * ([one for one in counts if one not in codes][:4] == ["-1", "0", "1", "2"])
    if codes:
        raise UsageError(
            f"{table.request.path}: {listed(codes)} among the classes of {name} may stand for no label; leave these "
            f"rows out with {_flag(table, '--missing', (f'{name}={code}' for code in codes))}, or keep the class with "
            f"{_flag(table, '--categories', [name])}"
        )


def _of_dates(table: Table, columns: Sequence[Column], extents: dict[str, Extent]) -> Iterator[str]:
    """Yield the doubts about numbers that may be dates, and about dates that are none or lack their century."""
    is_new, serial = table.request.schema is None, []
    for column in columns:
        name, extent = column.name, extents[column.name]
        if column.kind == "number" and is_new and not column.unit:
            serial += [name] * may_be_serial(name, extent.low, extent.high)
        elif column.kind == "date" and not holds_numbers(column):
            example = table.profile(name).example.strip()
            if extent.high >= END_OF_TIME:
                flag = _flag(table, "--missing", ["9999-12-31"])
                yield f"9999-12-31 in column {name}, expected real dates; make it a missing one with {flag}"
            elif extent.high >= YEAR_2040 and SHORT_YEAR.fullmatch(example):
                yield (
                    f"column {name} has years of two digits, as in {example!r}, and 40 to 68 may be of either century; "
                    f"write all four digits"
                )
    if serial:
        yield (
            f"{number_text(extents[serial[0]].low)} in column {serial[0]} may be a date as Excel counts them; say so "
            f"with {_flag(table, '--serial-dates', serial)}, or keep the numbers with "
            f"{_flag(table, '--numbers', serial)}"
        )


def _units(table: Table, column: Column) -> dict[str, str]:
    """Return the units that the cells of a column and its files state, each with a file's name."""
    units = {column.unit: table.source.path.name}
    for source in (source for source, _ in table.files if source.units):
        units.setdefault(source.units.get(table.place(source, column.name), "").strip("[]() "), source.path.name)
    return {unit: file for unit, file in units.items() if unit not in ("", "-")}


def _of_units(table: Table, columns: Sequence[Column], extents: dict[str, Extent]) -> Iterator[str]:
    """Yield the doubts about columns whose unit differs between the files, or from that in training."""
    schema, trained = table.request.schema, _trained(table)
    literal = table.resolved("--numbers", table.request.options.numbers)
    stored = (schema.options or ()) if schema is not None and table.request.purpose != "train" else ()
    of_run = "".join(one for one in stored if one.startswith("numbers=")).casefold()  # which says nothing of new data
    in_cells = {folded(one.name): one.unit for one in schema.columns} if schema else {}  # all that older runs know
    for column in (column for column in columns if column.kind == "number"):
        name, units, was = column.name, _units(table, column), trained.get(folded(column.name))
        if name in literal and repr(name).casefold() not in of_run:
            continue
        same = f"convert it, or say with {_flag(table, '--numbers', [name])} that its numbers mean the same"
        same = "convert it, or spell its unit as in training" if name in literal else same
        if len(units) > 1:
            each = " and ".join(f"in {unit} in {file}" for unit, file in units.items())
            yield f"column {name} is {each}, expected one unit; {same}"
            continue
        theirs = min(units, default="")
        ours = was.unit if was else in_cells.get(folded(name), column.unit) or (theirs * (not column.unit))
        if was and name not in literal and not (theirs or ours) and _is_on_other_scale(extents[name], was):
            now, then = (f"{one.low:.4g} to {one.high:.4g}" for one in (extents[name], was))
            yield f"column {name} has {now}, expected the unit of the training, which had {then}; {same}"
        if schema is None or theirs == ours:
            continue
        if theirs and ours:
            yield f"column {name} is in {theirs}, expected {ours} as in training; {same}"
        elif _is_of_other_size(extents[name], was, theirs or ours) if was else theirs:
            now, then = (f"in {unit}" if unit else "without a unit" for unit in (theirs, ours))
            yield f"column {name} is {now}, and was {then} in training; {same}"


def _is_on_other_scale(extent: Extent, trained: Quantity) -> bool:
    """Return whether new numbers vary, are all outside the `trained` range, and both ends differ by a large factor."""
    (low, high), (next_low, next_high) = sorted([(extent.low, extent.high), (trained.low, trained.high)])
    return 0 < low < high < next_low < next_high and min(next_low / low, next_high / high) > OTHER_SCALE


def _is_of_other_size(extent: Extent, trained: Quantity, unit: str) -> bool:
    """Return whether new numbers are too large or too small to be taken for the `trained` ones without asking."""
    now, was = max(-extent.low, extent.high), max(-trained.low, trained.high)
    return now > 0 and (not was / 30 <= now <= 2 * was or now < trained.low / 2 or (unit == "%" and now <= 1 < was))
