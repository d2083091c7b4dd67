"""Store a long list, such as a history, by columns, with no Python for each row. state_encoding.py has the trees.

    [{"step": 1, "loss": np.float32(0.5)}, {"step": 2, "loss": np.float32(0.4)}, ...]

A column has one of four forms:

    {"items": [1, 2, ...]}                                  the tree of each value
    {"stack": ARRAY, "each": {"as": "scalar"}}              one array for small arrays or scalars that are alike
    {"like": TREE, "keys": [...], "columns": [...], ...}    for dicts or objects with the same keys; or for sequences
    {"order": [0, 0, 1, ...], "columns": [...]}             for a few kinds of rows: the column of each
"""

from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from itertools import chain, compress, repeat
from operator import attrgetter, eq
from typing import Any, Protocol

import numpy as np

PLAIN = (type(None), bool, int, float, str)

WIDEST = 64
"""The most parts of a row, and the most kinds of rows."""

DEEPEST, LARGEST = 6, 4096
"""The most levels of columns, and the most bytes of an array that is stacked."""


class Writer(Protocol):
    """What encodes single values."""

    def _tree(self, name: str, value: Any) -> Any: ...

    def stack(self, name: str, arrays: list[Any]) -> dict[str, Any]: ...

    def opens(self, rows: list[Any]) -> bool: ...


def column_of(name: str, rows: list[Any], writer: Writer, depth: int = 0) -> dict[str, Any]:
    """Return the column of some `rows`."""
    if (kinds := set(map(type, rows))) <= set(PLAIN):
        return {"items": rows}
    forms: list[Any] = _forms(rows, writer) if len(kinds) == 1 else list(map(type, rows))
    numbers = {form: number for number, form in enumerate(dict.fromkeys(forms))}
    if depth >= DEEPEST or not 0 < len(numbers) <= WIDEST:
        return {"items": [writer._tree(f"{name}.{at}", one) for at, one in enumerate(rows)]}
    if len(numbers) > 1:
        order = list(map(numbers.__getitem__, forms))
        groups = (list(compress(rows, map(eq, order, repeat(at)))) for at in numbers.values())
        columns = [column_of(f"{name}.kind{at}", one, writer, depth + 1) for at, one in enumerate(groups)]
        return {"order": order, "columns": columns}
    if isinstance(first := rows[0], np.ndarray | np.generic):
        return writer.stack(name, rows)
    is_sequence = isinstance(first, list | tuple)
    kind = "tuple" if isinstance(first, tuple) else type(first).__name__ if type(first) in (list, dict) else "object"
    keys = list(range(len(first)) if is_sequence else forms[0])
    spaces: Any = map(vars, rows) if kind == "object" else rows
    parts = rows if is_sequence else map(dict.values, spaces)
    named = zip(keys, zip(*parts, strict=True), strict=True)
    columns = [column_of(f"{name}.{key}", list(one), writer, depth + 1) for key, one in named]
    like = {"kind": kind} | stored_class(type(first))
    return {"like": like, "keys": keys, "columns": columns, "count": len(rows)}


def stored_class(kind: type) -> dict[str, str]:
    """Return the names by which a checkpoint knows a class. One of ours that has moved keeps its `_stored_module`."""
    return {"class": kind.__qualname__, "module": vars(kind).get("_stored_module", kind.__module__)}


def _forms(rows: list[Any], writer: Writer) -> list[Any]:
    """Return what some rows of one class must have in common to share columns; nothing if they cannot."""
    kind = type(first := rows[0])
    if kind is np.ndarray or isinstance(first, np.generic):
        are_small = max(map(attrgetter("nbytes"), rows)) <= LARGEST and min(map(attrgetter("size"), rows)) > 0
        are_numbers = all(dtype.kind in "biuf" for dtype in set(map(attrgetter("dtype"), rows)))
        return list(map(attrgetter("shape", "dtype"), rows)) if are_small and are_numbers else []
    if isinstance(first, Enum) or not writer.opens(rows):
        return []
    if kind is list or (isinstance(first, tuple) and not hasattr(first, "__dict__")):
        return list(map(len, rows)) if max(map(len, rows)) <= WIDEST else []
    if kind is not dict and (kind.__base__ is not object or not hasattr(first, "__dict__")):
        return []
    forms = list(map(tuple, rows if kind is dict else map(vars, rows)))
    are_named = set(map(type, chain.from_iterable(forms))) <= {str, int} and max(map(len, forms)) <= WIDEST
    return forms if are_named else []


def with_items(column: Mapping[str, Any], name: str, change: Callable[[list[Any], str, bool], list[Any]]) -> Any:
    """Return a column whose items are changed. `change` is also given their name, and whether that is their key."""

    def changed(one: Mapping[str, Any], name: str, is_key: bool) -> Any:
        if "items" in one:
            return {"items": change(one["items"], name, is_key)}
        keys = one.get("keys", repeat(None))
        named = ((key, True) if type(key) is str else (name, is_key and key is None) for key in keys)
        parts = [changed(part, *how) for part, how in zip(one.get("columns", ()), named, strict=False)]
        return {**one, "columns": parts} if parts else one

    return changed(column, name, False)


def by_rows(tree: Any, arrays: dict[str, np.ndarray]) -> Any:
    """Return a tree without columns. Add the rows of its stacks to the `arrays`, if those are among them."""
    if isinstance(tree, list):
        return [one if type(one) in PLAIN else by_rows(one, arrays) for one in tree]
    if not isinstance(tree, dict):
        return tree
    found = {key: one for key, one in tree.items() if key not in ("column", "keys")}
    if "items" in tree:
        found["items"] = by_rows(tree["items"], arrays)
    if "attributes" in tree:
        found["attributes"] = {key: by_rows(one, arrays) for key, one in tree["attributes"].items()}
    if "column" in tree:
        rows = _rows(tree["column"], arrays)
        found["items"] = list(map(list, zip(tree["keys"], rows, strict=True)) if "keys" in tree else rows)
    return found


def _rows(column: Mapping[str, Any], arrays: dict[str, np.ndarray]) -> Iterator[Any]:
    if "items" in column:
        yield from by_rows(column["items"], arrays)
    elif "stack" in column:
        stack = column["stack"]
        for at, in_place in enumerate(stack["in_place"]):
            name = f"{stack['name']}[{at}]"
            arrays |= {name: arrays[stack["name"]][at]} if stack["name"] in arrays else {}
            yield stack | column["each"] | {"name": name, "shape": stack["shape"][1:], "in_place": in_place}
    elif "order" in column:
        groups = [_rows(one, arrays) for one in column["columns"]]
        yield from (next(groups[at]) for at in column["order"])
    else:
        for _, *parts in zip(range(column["count"]), *(_rows(one, arrays) for one in column["columns"]), strict=True):
            named, kind = zip(column["keys"], parts, strict=True), column["like"]["kind"]
            items = list(map(list, named) if kind == "dict" else parts)
            yield column["like"] | ({"attributes": dict(named)} if kind == "object" else {"items": items})
