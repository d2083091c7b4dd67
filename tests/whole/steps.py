"""The steps of `make test-all`: their table, their parts, and the hash of what each depends on."""

import hashlib
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from suites import SUITES, may_have_tests_of

TABLE = "tests/whole/steps.tsv"
FOR_MAINTAINERS = (".ci", ".github", "CONTRIBUTING.md", "tests/quick/durations.tsv")
"""These count only for the steps that name them, or a folder above them, as test files do."""


class Step(NamedTuple):
    """One call of make.

    Attributes:
        seconds: How long it takes on a quiet machine with 2 cores.
        tests: The suites and folders whose test files it reads.
        command: The arguments of make, as a shell would read them.
        is_thinned_out: It runs only with FULL=1.
    """

    seconds: int
    tests: tuple[str, ...]
    command: str
    is_thinned_out: bool


def read_steps(root):
    """Return all steps of the table, in its order."""
    lines = (line for line in (root / TABLE).read_text(encoding="utf-8").splitlines() if line and line[0] != "#")
    rows = (line.split("\t") for line in lines)
    return [Step(int(seconds), tuple(tests.split()), command, when == "FULL") for seconds, when, tests, command in rows]


def store_times(root, seconds):
    """Write the `seconds` of some steps, by their commands, into the table."""
    rows = [line.split("\t") for line in (root / TABLE).read_text(encoding="utf-8").splitlines()]
    for row in rows:
        if row[-1] in seconds:
            row[0] = str(round(seconds[row[-1]]))
    (root / TABLE).write_text("".join("\t".join(row) + "\n" for row in rows), encoding="utf-8")


def parts_of(steps, count):
    """Deal the steps to `count` parts of about equal time: the longest first, each to the part that has least."""
    parts = [[] for _ in range(count)]
    for step in sorted(steps, key=lambda step: -step.seconds):
        min(parts, key=lambda part: sum(one.seconds for one in part)).append(step)
    return [sorted(part, key=steps.index) for part in parts]


def file_hashes(root):
    """Return the hash of each file that git has or would add, by its path. `CalledProcessError` outside a clone."""
    command = "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"
    names = subprocess.run(command, cwd=root, check=True, capture_output=True).stdout.split(b"\0")[:-1]
    paths = (Path(os.fsdecode(name)) for name in sorted(set(names)))
    return {path: hashlib.sha256((root / path).read_bytes()).digest() for path in paths if (root / path).is_file()}


def hash_of(step, root, hashes, is_full):
    """Return a hash of the step's command, Python's version, our variables, and all files but other steps' tests."""
    variables = sorted(pair for pair in os.environ.items() if pair[0].startswith("MPITRAIN_"))
    digest = hashlib.sha256(repr((step.command, is_full, sys.version, variables)).encode())
    for path, content in hashes.items():
        if _depends_on(step, root, path):
            digest.update(os.fsencode(path) + b"\0" + content)
    return digest.hexdigest()


def _depends_on(step, root, path):
    if path == Path(TABLE):  # its command counts, and its time does not
        return False
    if any(map(path.is_relative_to, FOR_MAINTAINERS)):
        return any(map(path.is_relative_to, step.tests))
    if not (path.is_relative_to("tests") and path.match("test_*.py")):
        return True
    suites = (name for name in step.tests if name in ("plain", *SUITES))
    return any(map(path.is_relative_to, step.tests)) or any(may_have_tests_of(name, root / path) for name in suites)
