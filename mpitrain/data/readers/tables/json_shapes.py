"""The shapes in which people save a table as JSON, and its rows in each. Beside them is pandas' name for the shape.

[{"x": 1}, {"x": 2}]                                  records
{"x": 1} {"x": 2}                                     also indented
{"data": [{"x": 1}, {"x": 2}], "version": 3}          table; under any key, at any depth
{"x": [1, 2]}                                         list
{"x": {"0": 1, "1": 2}}                               columns
{"0": {"x": 1}, "1": {"x": 2}}                        index
{"columns": ["x"], "data": [[1], [2]]}                split, tight
{"fields": [{"name": "x"}], "rows": [[1], [2]]}       the same under any keys, as databases answer
[[1], [2]]                                            values; also with the names in front, or a list on each line
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice, repeat
from pathlib import Path
from typing import Any

from mpitrain.base.files.unpack_limit import Budget
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import decoded_blocks
from mpitrain.data.wording import counted, folded, listed, resolved, shortened
from mpitrain.errors import UsageError

LOOKED_AT = 200  # rows
DEEPEST = 4  # keys above the rows

NAMES_KEY = re.compile(r"(col|column|field|header|heading)s?([-_ ]?names)?|names", re.IGNORECASE)

DECODER = json.JSONDecoder(strict=False)  # tabs and line ends may stand in strings
BETWEEN = re.compile(r"\s*,?\s*")  # two values, as in a list without its brackets


def not_json(path: Path, fault: Exception, line: int = 1) -> UsageError:
    """Return the refusal for an error of `json`, in a text that begins at this line of the file."""
    place, reason = f"line {line:,}", str(fault)[:100]
    if isinstance(fault, RecursionError):
        reason = "brackets are nested too deeply"
    elif isinstance(fault, json.JSONDecodeError):
        place = f"line {line + fault.lineno - 1:,}, column {fault.colno:,}"
        near = " ".join(fault.doc[max(0, fault.pos - 20) : fault.pos + 20].split())
        reason = f"{fault.msg.removesuffix(' at')}, near {near!r}"
    return UsageError(f'{path}: {place} is not JSON ({reason}), expected objects such as {{"x": 1}}; fix it')


def is_chat(value: Any) -> bool:
    """Return whether a value is a list of messages: its first object says who speaks, and what."""
    keys = value[0].keys() if isinstance(value, list) and value and isinstance(value[0], dict) else set()
    return bool(keys & {"role", "from"} and keys & {"content", "value", "text", "parts", "tool_calls"})


class JsonDocument:
    """Turns a JSON text of any shape into JSON Lines. `known` are names that are expected among its columns."""

    def __init__(self, request: Request, path: Path, known: Collection[str]):
        self.request, self.path = request, path
        self.known = set(map(folded, known))
        self.has_header = True
        self.key = ""  # that the rows are under

    def lines(self) -> Iterator[bytes]:
        """Yield the text of JSON Lines in blocks, with an object or a chat on each line."""
        rows = iter(self._rows())
        first = list(islice(rows, 2))
        rows = chain(first, rows)
        if first and isinstance(first[0], list) and not is_chat(first[0]):
            rows = self._named(first, rows)
        while block := list(islice(rows, 1000)):
            yield "\n".join([*map(json.dumps, block), ""]).encode()

    def _values(self) -> tuple[list[Any], bool]:
        """Return the values of the file, and whether it has several lines."""
        budget, blocks = Budget(self.path), []
        for block in decoded_blocks(self.path, self.request.options.encoding):
            budget.spend(4 * len(block) + 160 * block.count("{") + 32 * (block.count("[") + block.count(",")))
            blocks.append(block)
        text, values, at = "".join(blocks).rstrip(), [], 0
        del blocks
        try:
            while (at := BETWEEN.match(text, at).end()) < len(text):  # type: ignore[union-attr]
                value, at = DECODER.raw_decode(text, at)
                values.append(value)
        except (ValueError, RecursionError) as fault:
            raise not_json(self.path, fault) from None
        return values, "\n" in text.lstrip()

    def _rows(self) -> Iterable[Any]:
        """Return the rows of the file. A list of plain cells is one row, and so is a chat."""
        values, has_lines = self._values()
        whole = values[0] if len(values) == 1 else None
        if isinstance(whole, dict):
            return self._of_object(whole)
        if isinstance(whole, list) and whole and not _is_rows(whole):
            raise UsageError(
                f"{self.path}: a list of plain values ({listed(whole[:4], 3)}), expected an object for each row, such "
                f'as {{"text": "...", "label": "a"}}'
            )
        if whole and is_chat(whole) and (has_lines or self._knows(whole[0]) or "label" in whole[0]):
            return iter(whole)  # columns such as role and text
        return chain.from_iterable(
            one if one == [] or (_is_rows(one) and not is_chat(one)) else [one] for one in values
        )

    def _named(self, first: list[Any], rows: Iterator[Any]) -> Iterator[dict[str, Any]]:
        """Yield rows that are lists as objects. The `first` two of them show whether there is a header."""
        header, words = self.request.options.header, all(isinstance(cell, str) for cell in first[0])
        numbers_below = isinstance(first[-1], list) and any(isinstance(cell, int | float) for cell in first[-1])
        self.has_header = header > 0 if header is not None else words and (numbers_below or self._knows(first[0]))
        names = next(rows) if self.has_header else range(1, len(first[0]) + 1)
        return self._with_names(names, rows)

    def _with_names(self, names: Iterable[Any], rows: Iterable[Any]) -> Iterator[dict[str, Any]]:
        names = [str(name) for name in names]
        if len(set(names)) < len(names):
            raise UsageError(f"{self.path}: the columns {listed(names)}, expected a name of its own for each")
        for number, row in enumerate(rows, 1):
            if not isinstance(row, list) or len(row) != len(names):
                raise UsageError(
                    f"{self.path}: row {number:,} is {shortened(json.dumps(row), 40)}, expected a list of "
                    f"{counted(len(names), 'cell')}; fix or remove it"
                )
            yield dict(zip(names, row, strict=True))

    def _knows(self, names: Iterable[str]) -> bool:
        return bool(self.known) and not self.known.isdisjoint(map(folded, names))

    def _of_object(self, whole: dict[str, Any]) -> Iterable[Any]:
        """Return the rows of a file that is one object."""
        plain = [key for key, value in whole.items() if not isinstance(value, list | dict)]
        if self._knows(plain) or any(is_chat(whole[key]) for key in whole.keys() & {"messages", "conversations"}):
            return [whole]
        if self.request.takes == "whole text" and any(isinstance(whole.get(key), list) for key in ("tokens", "words")):
            return [whole]  # one sentence, not columns
        if (rows := self._of_frame(whole)) is not None:
            return rows
        found = dict(_tables_in(whole))
        if not found:
            lists = {key: len(value) for key, value in whole.items() if isinstance(value, list)}
            if len(lists) > 1 and not plain:
                lengths = listed(f"{length:,} in {key}" for key, length in lists.items())
                raise UsageError(f"{self.path}: lists of different lengths ({lengths}), expected a cell for each row")
            return [whole]
        key = self.key = self._choose(found)
        rows = found[key] if isinstance(found[key], list) else self._of_frame(found[key])
        if len(found) > 1:
            self.request.note(f"{self.path.name}: the rows under {key} are read, of {listed(found)}; --sheet chooses")
        return rows or []

    def _choose(self, found: dict[str, Any]) -> str:
        """Return the key of the table to read."""
        if len(found) > 1 and self.request.options.sheet is not None:
            return resolved("--sheet", [self.request.options.sheet], list(found), f"the keys of {self.path}")[0]
        fitting = [key for key, rows in found.items() if self._knows(_names_in(rows))] or list(found)
        if len(fitting) > 1:
            raise UsageError(
                f"{self.path}: rows under the keys {listed(fitting)}, expected one; choose it with --sheet"
            )
        return fitting[0]

    def _of_frame(self, frame: dict[str, Any]) -> Iterable[Any] | None:
        """Return the rows of an object that is a table itself; None if it is none."""
        if _is_split(frame):
            return _with_index(frame.get("index"), self._with_names(_names_of(frame["columns"]), frame["data"]))
        if columns := _columns_in(frame):
            if others := [name for name in frame if name not in columns]:
                self.request.note(f"{self.path.name}: not used, since they have no cell for each row: {listed(others)}")
            return self._with_names(columns, map(list, zip(*columns.values(), strict=True)))
        if not _is_grid(frame):
            return None
        inner = list(dict.fromkeys(chain.from_iterable(frame.values())))
        if self._has_rows_outside(frame, inner):
            return _with_index(list(frame), frame.values())
        rows: dict[str, dict[str, Any]] = {label: {} for label in inner}
        for name, column in frame.items():
            for label, cell in column.items():
                rows[label][name] = cell
        return _with_index(inner, rows.values())

    def _has_rows_outside(self, grid: dict[str, dict[str, Any]], inner: list[str]) -> bool:
        """Return whether the outer keys of an object of objects name its rows, and the `inner` ones its columns."""
        some = list(islice(grid.values(), LOOKED_AT))
        mixed_outer = any(_is_mixed(one.values()) for one in some)
        mixed_inner = any(_is_mixed(one.get(key) for one in some) for key in inner[:LOOKED_AT])
        signs = (
            (all(key[:1].isdigit() for key in grid), all(key[:1].isdigit() for key in inner)),  # numbers and dates
            (self._knows(inner), self._knows(grid)),
            (mixed_outer, mixed_inner),
        )
        for outside, inside in signs:
            if outside != inside:
                return outside
        if self.request.rules.refuses_doubts:
            raise UsageError(
                f"{self.path}: the columns are either {listed(grid, 3)} or {listed(inner, 3)}, expected one of them; "
                f"name one with --target or --inputs, or save the table with orient='records'"
            )
        return len(grid) > len(inner)


def _is_mixed(cells: Iterable[Any]) -> bool:
    """Return whether some cells are text and others are not."""
    return len({isinstance(cell, str) for cell in cells if cell is not None}) > 1


def _is_rows(value: Any) -> bool:
    """Return whether a value is a list of objects or of lists."""
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict | list)


def _is_split(frame: dict[str, Any]) -> bool:
    data = frame.get("data")
    return isinstance(frame.get("columns"), list) and isinstance(data, list) and all(type(row) is list for row in data)


def _names_of(columns: list[Any]) -> list[Any]:
    """Return the names in a list of columns, each of which is a name or an object that has one."""
    keys = ("name", "id", "label", "title", "text")
    return [next((one[key] for key in keys if key in one), one) if isinstance(one, dict) else one for one in columns]


def _names_beside(parent: dict[str, Any]) -> dict[str, str]:
    """Return, for each key that has rows which are lists, the key that names their cells, if there is one."""
    lists = {key: value for key, value in parent.items() if isinstance(value, list) and value}
    words = {key: value for key, value in lists.items() if all(isinstance(name, str) for name in _names_of(value))}
    words = dict(islice(words.items(), LOOKED_AT))
    return {key: names for key, rows in lists.items() if (names := _key_of_names(words, rows)) is not None}


def _key_of_names(words: dict[str, list[Any]], rows: list[Any]) -> str | None:
    """Return the key of the only list of `words` that can name the cells of `rows`. A usual key has priority."""
    if not isinstance(rows[0], list) or is_chat(rows[0]):
        return None
    fitting = [key for key, names in words.items() if len(names) == len(rows[0])]
    found = [key for key in fitting if NAMES_KEY.fullmatch(key)]
    if not found and len(rows) != len(rows[0]):  # else the words may be a column
        found = fitting
    if not fitting:  # so that the misfit is reported
        found = [key for key, names in words.items() if NAMES_KEY.fullmatch(key) and len(names) != len(rows)]
    return found[0] if len(found) == 1 else None


def _columns_in(frame: dict[str, Any]) -> dict[str, list[Any]]:
    """Return the lists of an object if they are the columns of a table: several, as long, and not all of rows."""
    lists = {key: value for key, value in frame.items() if isinstance(value, list)}
    records = [key for key, value in lists.items() if _is_rows(value) and isinstance(value[0], dict)]
    enough = len(lists) > 1 or (len(lists) == len(frame) and not any(map(_is_rows, lists.values())))
    if not enough or len(set(map(len, lists.values()))) > 1 or len(records) == len(lists):
        return {}
    return {} if _names_beside(frame) else lists


def _is_grid(frame: dict[str, Any]) -> bool:
    """Return whether a value is an object of several objects, the first two of which share a key."""
    if len(frame) < 2 or not all(isinstance(value, dict) for value in frame.values()):
        return False
    first, second = islice(frame.values(), 2)
    return any(not _is_rows(first[key]) or is_chat(first[key]) or key.isdigit() for key in first.keys() & second.keys())


def _tables_in(parent: dict[str, Any], above: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the tables below an object, each with its keys, as in result.records."""
    names = _names_beside(parent)
    for key, value in parent.items():
        name = ".".join((*above, key))
        if (key == "schema" and "data" in parent) or key in names.values():  # it describes the columns
            continue
        if key in names:
            yield name, {"columns": parent[names[key]], "data": value}
        elif _is_rows(value) or (
            isinstance(value, dict) and (_is_split(value) or _columns_in(value) or _is_grid(value))
        ):
            yield name, value
        elif isinstance(value, dict) and len(above) < DEEPEST:
            yield from _tables_in(value, (*above, key))


def _names_in(table: Any) -> Iterable[str]:
    """Return what may be the names of a table's columns."""
    return map(str, table[0] if isinstance(table, list) else _names_of(table["columns"]) if _is_split(table) else table)


def _with_index(labels: Any, rows: Iterable[dict[str, Any]]) -> Iterable[dict[str, Any]]:
    """Return the rows with their labels in a first column without a name, as in CSV, unless those only count."""
    if not isinstance(labels, list) or all(str(label) == str(number) for number, label in enumerate(labels)):
        return rows
    endless = chain(map(str, labels), repeat(""))
    return ({"": label} | row for label, row in zip(endless, rows, strict=False))
