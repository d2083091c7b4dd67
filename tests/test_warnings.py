"""A warning is no fix. Each one in the package is listed in warnings.tsv, with the reason why no result depends on it.

The kind "open" marks those that still stand before a wrong result. Cure one, and delete its row; add none.
"""

import ast
import csv
from collections import Counter
from pathlib import Path

import mpitrain

PACKAGE = Path(mpitrain.__file__).parent

KINDS = {"speed", "memory", "advice", "report", "open"}

STILL_OPEN = ("nn/layers/recurrent.py",)


def warning_functions(node, function=""):
    """Yield the name of the innermost function around each call that warns."""
    function = node.name if isinstance(node, ast.FunctionDef) else function
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        is_logged = node.func.attr == "log" and "WARNING" in ast.unparse(node)
        if is_logged or node.func.attr in ("warning", "warn", "_warn"):
            yield function
    for child in ast.iter_child_nodes(node):
        yield from warning_functions(child, function)


def test_each_warning_is_listed_with_its_reason():
    texts = {path.relative_to(PACKAGE).as_posix(): path.read_text() for path in PACKAGE.rglob("*.py")}
    found = Counter(
        (file, function)
        for file, text in texts.items()
        if "warn" in text
        for function in warning_functions(ast.parse(text))
    )
    with Path(__file__).with_name("warnings.tsv").open() as table:
        _, *rows = csv.reader(table, delimiter="\t", quoting=csv.QUOTE_NONE)
    assert dict(found) == {(file, function): int(calls) for file, function, calls, *_ in rows}
    assert all(kind in KINDS and reason for *_, kind, reason in rows)
    assert all(file.startswith(STILL_OPEN) for file, _, _, kind, _ in rows if kind == "open")
