"""Run the fast tests that mirror the changed files: python tests/quick/quick.py [COMMIT], by `make quick`.

Changed are the files that differ from COMMIT; without one, those that are uncommitted, or else those of the last
commit. The tests are the plain ones, those of kernels, and those of tests/mpi on 3 ranks. The closest files are taken
first, as long as their stored durations fit into BUDGET.
"""

import os
import shlex
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))

from durations import TABLE, read_table
from mirror import mirrors
from suites import PLAIN, may_have_tests_of

BUDGET = 70.0
"""Seconds for the tests. The rest of two minutes is for lint, for starting pytest twice, and for a busy machine."""
WORKERS = 2
COLLECTING, UNMEASURED = 0.2, 5.0
"""Seconds to import a test file, and those assumed for the tests of a file that the table lacks."""


def changed_files(root, since=None):
    """Return the files that differ from the commit `since`, or are new. `CalledProcessError` if git fails."""

    def git(*arguments):
        return subprocess.check_output(["git", *arguments], cwd=root, text=True).split("\0")[:-1]

    changed = git("diff", "-z", "--name-only", "--no-renames", since or "HEAD", "--")
    changed += git("ls-files", "-z", "--others", "--exclude-standard")
    if changed or since:
        return changed
    return git("show", "-z", "--name-only", "--no-renames", "--first-parent", "--format=")


def may_be_quick(path):
    """Return False if a test file has only tests of the suites that `make quick` does not run."""
    return may_have_tests_of(PLAIN, path) or may_have_tests_of("kernels", path)


def on_ranks(test):
    """Return True if a test file runs under mpirun."""
    return test.startswith("tests/mpi/")


def choose(closeness, table, budget):
    """Return the test files that fit into `budget` seconds, the closest and then the fastest first, and the others."""

    def seconds(test):
        return COLLECTING + table.get(test, UNMEASURED) / (1 if on_ranks(test) else WORKERS)

    chosen, omitted = [], []
    for test in sorted(closeness, key=lambda test: (closeness[test], seconds(test), test)):
        if seconds(test) <= budget:
            budget -= seconds(test)
            chosen.append(test)
        else:
            omitted.append(test)
    return chosen, omitted


def run(root, target, *variables):
    """Run a target of the Makefile, and return its exit code."""
    command = [os.environ.get("MAKE", "make"), "--silent", target, *variables]
    return subprocess.run(command, cwd=root).returncode


def main(root, since=None):
    try:
        changed = changed_files(root, since)
    except subprocess.CalledProcessError:
        print(f"quick: git cannot compare with {since or 'HEAD'}: expected a commit of this clone", file=sys.stderr)
        return 2
    closeness = mirrors(root, changed, [str(path.relative_to(root)) for path in root.glob("tests/**/test_*.py")])
    elsewhere = [test for test in sorted(sorted(closeness), key=closeness.get) if not may_be_quick(root / test)]
    closeness = {test: way for test, way in closeness.items() if test not in elsewhere}
    chosen, omitted = choose(closeness, read_table(root / TABLE), BUDGET)

    code, options = 0, "--quiet -p durations --omit-slow"
    if alone := [test for test in chosen if not on_ranks(test)]:
        code = run(root, "test-plain", "ONLY=not rebuilds", f"ARGS=--suite=kernels {options} {shlex.join(alone)}")
    if launched := [test for test in chosen if on_ranks(test)]:
        code = code or run(root, "test-mpi", "RANKS=3", f"MPI_TESTS={shlex.join(launched)}", f"ARGS={options}")
    print(f"quick: changed files: {len(changed)}; test files taken: {len(chosen)}")
    for why, tests in (("for lack of time", omitted), ("in slower suites", elsewhere)):
        if tests:
            print(f"quick: not run, {why}:", *tests[:8], *["..."] * (len(tests) > 8))
    return code


if __name__ == "__main__":
    sys.exit(main(Path(__file__).resolve().parents[2], *sys.argv[1:]))
