"""Which suite a test belongs to. setup.cfg names the suites; a test without such a marker is plain.

`@pytest.mark.thorough(except_for=["fp32"])` moves a test into that suite, except for the cases with "fp32" in their id.
`@pytest.mark.thorough(one_in=3)` runs a third of its slow cases, unless FULL=1. Any suite's marker takes both.
"""

import math
import os
import re
import zlib
from collections import Counter, defaultdict
from pathlib import Path

PLAIN = "plain"
FULL = os.environ.get("FULL") == "1"
"""Whether to run the cases that only repeat others in another size, with another seed or on other ranks."""
SETUP = Path(__file__).parents[2] / "setup.cfg"
SUITES = tuple(re.findall(r"^ *(\w+): \(suite\) ", SETUP.read_text(encoding="utf-8"), re.MULTILINE))


def suite_of(item):
    """Return the suite of a collected test: the one whose marker is closest to the test, and does not except it."""
    marks = (mark for mark in item.iter_markers() if mark.name in SUITES)
    return next((mark.name for mark in marks if not any(part in _case_id(item) for part in _exceptions(mark))), PLAIN)


def thinned_out(items):
    """Return the cases that run only with FULL=1. Those of the gate and the plain ones always run."""
    tests = defaultdict(list)
    for item in items:
        one_in = next((mark.kwargs["one_in"] for mark in item.iter_markers() if "one_in" in mark.kwargs), 1)
        if one_in > 1 and suite_of(item) != PLAIN and not item.get_closest_marker("gate"):
            tests[item.nodeid.partition("[")[0], one_in].append(item)
    return [item for (_, one_in), cases in tests.items() for item in _least_new(cases, math.ceil(len(cases) / one_in))]


def _least_new(cases, kept):
    """Return the cases that are left if so many are `kept`: in turn the one whose arguments were used least so far."""
    left, uses = sorted(cases, key=lambda item: zlib.crc32(item.nodeid.encode())), Counter()
    for _ in range(kept):
        chosen = min(left, key=lambda item: sum(uses[argument] for argument in _arguments(item)))
        uses.update(_arguments(chosen))
        left.remove(chosen)
    return left


def _arguments(item):
    """Return the name and the value of each argument of a case; for a value that is no number or text, its address."""
    arguments = item.callspec.params.items()
    return [(name, value if isinstance(value, int | float | str) else id(value)) for name, value in arguments]


def share(text):
    """Return K and N of "K/N". `ValueError` unless 1 <= K <= N."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def is_in_share(item, number, count):
    """Return whether a case is in this one of `count` shares. Its name decides, so a new test moves no other."""
    return zlib.crc32(item.nodeid.encode()) % count == number - 1


def misplaced(items):
    """Yield a line for each test that no suite would collect, and for each `except_for` that matches no case."""
    for path, suite in sorted({(item.path, suite_of(item)) for item in items}):
        if not may_have_tests_of(suite, path):
            yield f"{path}: --suite={suite} would skip this file, which has such tests; write their marker in the file"
    matched = defaultdict(bool)
    for item in items:
        for part in (part for mark in item.iter_markers() for part in _exceptions(mark)):
            matched[item.nodeid.partition("[")[0], part] |= part in _case_id(item)
    for test, part in (key for key, found in matched.items() if not found):
        yield f"{test}: except_for has {part!r}, which is in the id of no case; correct or remove it"


def _exceptions(mark):
    return mark.kwargs.get("except_for", ())


def _case_id(item):
    return item.callspec.id if hasattr(item, "callspec") else ""


def may_have_tests_of(suite, path):
    """Return False if the text of a test file shows that the file has no test of `suite`.

    The file is not imported: it may need packages that are not installed, or start MPI.
    """
    text = path.read_text(encoding="utf-8")
    if suite != PLAIN:
        shared = (Path(__file__).with_name(f"{name}.py") for name in re.findall(r"from (suite_\w+) import \*", text))
        return f"mark.{suite}" in text or any(may_have_tests_of(suite, file) for file in shared)
    first_mark = re.search(r"^pytestmark = \[?\s*pytest\.mark\.(\w+)", text, re.MULTILINE)
    return not (first_mark and first_mark[1] in SUITES)
