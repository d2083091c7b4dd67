"""No test has a deadline of its own, which a busy machine would exceed: support/deadlines.py has the only one."""

import ast
import re
from pathlib import Path

import pytest
from deadlines import LIMIT

TESTS = Path(__file__).parent

WAITS = {"alarm", "join", "settimeout", "wait"}
"""The functions whose only argument, if it is a number, is a time limit."""

SUSPECT = re.compile(rf"timeout\W+\d|\b(?:{'|'.join(WAITS)})\(\d|(?:monotonic|perf_counter|time)\(\) \+ \d")
"""What a file with a deadline has in its text. The others need not be parsed."""

LONGEST_WORK = 20
"""Seconds of the longest sleep that stands for work. A longer one stands for a hang."""


def limits_in(node):
    """Return the children of a node that are time limits."""
    match node:
        case ast.keyword(arg="timeout"):
            return [node.value]
        case ast.Dict():
            return [value for key, value in zip(node.keys, node.values, strict=True) if is_text(key, "timeout")]
        case ast.Call(func=ast.Attribute(attr=name), args=[limit]) if name in WAITS:
            return [limit]
        case ast.BinOp(ast.Call(func=ast.Attribute(attr="monotonic" | "perf_counter" | "time")), ast.Add(), limit):
            return [limit]
    return []


def is_text(node, text):
    return isinstance(node, ast.Constant) and node.value == text


def deadlines_in(source):
    """Return the numbers of the lines that have a literal deadline, or a hang that ends within the limit."""
    nodes = ast.walk(ast.parse(source)) if SUSPECT.search(source) else ()
    literals = [limit for node in nodes for limit in limits_in(node) if isinstance(limit, ast.Constant)]
    lines = [limit.lineno for limit in literals if isinstance(limit.value, int | float) and limit.value]
    for sleep in re.finditer(r"sleep[( ](\d+)", source):  # by the text, since most programs are strings
        if LONGEST_WORK < int(sleep[1]) <= LIMIT:
            lines.append(source.count("\n", 0, sleep.start()) + 1)
    return sorted(lines)


def test_no_test_has_a_deadline_of_its_own():
    released = set(TESTS.glob("released/*/**/*.py"))
    paths = sorted(set(TESTS.rglob("*.py")) - released - {Path(__file__)})
    found = [f"{path}:{line}" for path in paths for line in deadlines_in(path.read_text(encoding="utf-8"))]
    assert not found, "expected LIMIT or wait_until of deadlines.py, and a sleep of 3600 s for a hang"


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("job.communicate(timeout=60)", True),
        ("run(**{'timeout': 0.5})", True),
        ("job.wait(5)", True),
        ("thread.join(10)", True),
        ("end = time.monotonic() + 20", True),
        ("program = 'time.sleep(100)'", True),
        ("job.communicate(timeout=3 * LIMIT)", False),
        ("signal.alarm(0)", False),
        ("roll.join(1, node)", False),
        ("time.sleep(2.5), time.sleep(3600)", False),
    ],
)
def test_what_counts_as_a_deadline(source, is_refused):
    assert deadlines_in(source) == ([1] if is_refused else [])
