"""The steps of `make test-all`: their table, their parts, and the hash of what each depends on."""

import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from suites import PLAIN, SUITES, may_have_tests_of

TABLE = "tests/whole/steps.tsv"
ONLY_IF_LISTED = re.compile(
    r"mpitrain/(?!base/)\w+/|(docs|examples|benchmarks|scripts|\.ci|\.github)/|\w+\.md$|tests/quick/durations\.tsv"
)
"""These files count only for the steps that list their folder. All others but test files count for every step."""


class Step(NamedTuple):
    """One call of make.

    Attributes:
        seconds: How long it takes on a quiet machine with 2 cores.
        tests: The suites and paths whose test files it runs. Paths in its `command` narrow the suites, as for pytest.
        folders: The folders that it tests, within mpitrain/ or the checkout. One with a minus is only used.
        command: The arguments of make, as a shell would read them.
        is_thinned_out: It runs only with FULL=1.
    """

    seconds: int
    tests: tuple[str, ...]
    folders: tuple[str, ...]
    command: str
    is_thinned_out: bool

    def runs(self, root, path):
        """Return whether the step may run tests of the test file at this `path` within `root`."""
        named = re.findall(r"(--ignore\S*=)?(tests/[\w/*.]+)", self.command)
        matching = [flag for flag, one in named if path.is_relative_to(one) or path.match(one)]
        is_named = not any(matching) and (bool(matching) or all(flag for flag, _ in named))
        suites = (name for name in self.tests if is_named and name in (PLAIN, *SUITES))
        return any(map(path.is_relative_to, self.tests)) or any(may_have_tests_of(one, root / path) for one in suites)

    def lists(self, path):
        """Return whether a `path` within the checkout is in one of the folders that the step tests."""
        return any(path.is_relative_to(one) or path.is_relative_to(f"mpitrain/{one}") for one in self.folders)


def read_steps(root):
    """Return all steps of the table, in its order."""
    lines = (line for line in (root / TABLE).read_text(encoding="utf-8").splitlines() if line and line[0] != "#")
    return [
        Step(int(seconds), tuple(tests.split()), tuple(folders.split()), command, when == "FULL")
        for seconds, when, tests, folders, command in (line.split("\t") for line in lines)
    ]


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
    """Return a hash of the step's command, Python's version, our variables, and the files that it depends on."""
    variables = sorted(pair for pair in os.environ.items() if pair[0].startswith("MPITRAIN_"))
    digest = hashlib.sha256(repr((step.command, is_full, sys.version, variables)).encode())
    if step.lists(Path(TABLE)):  # its tests check the table; the times in it do not count
        digest.update(repr([one[1:] for one in read_steps(root)]).encode())
    for path, content in hashes.items():
        if _depends_on(step, root, path):
            digest.update(os.fsencode(path) + b"\0" + content)
    return digest.hexdigest()


def _depends_on(step, root, path):
    if path == Path(TABLE):
        return False
    if path.is_relative_to("tests") and path.match("test_*.py"):
        return step.runs(root, path) or any(path.is_relative_to(one) for one in step.folders if one != ".")
    return step.lists(path) or not ONLY_IF_LISTED.match(path.as_posix())
