"""The table of how long tests take, and the plugin of pytest that stores it and omits its slow cases.

A line of durations.tsv has seconds and a name. The name is that of a slow case, or of a file: then the seconds are
the sum of the file's other cases. `make durations` measures the table.
"""

import os
from collections import Counter

import pytest

TABLE = "tests/quick/durations.tsv"
SLOW = 1.0
"""Seconds from which a case is slow, with its fixtures."""


def read_table(path):
    """Return the seconds of each line of a table, by its name."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {name: float(seconds) for seconds, name in (line.split("\t", 1) for line in lines)}


def file_of(name):
    """Return the path of the test file in a case's name."""
    return name.partition("::")[0]


def updated(table, measured, root):
    """Return `table` with the `measured` seconds of cases. The lines of other files stay, if `root` has these files."""
    fresh = Counter(dict.fromkeys(map(file_of, measured), 0.0))
    for case, seconds in measured.items():
        fresh[case if seconds >= SLOW else file_of(case)] += seconds
    kept = (name for name in table if file_of(name) not in fresh and (root / file_of(name)).exists())
    return {name: table[name] for name in kept} | fresh


class Stopwatch:
    """The plugin that sums the phases of each case, and stores the table if all tests have passed."""

    def __init__(self, path):
        self.path, self.measured = path, Counter()

    def pytest_runtest_logreport(self, report):
        self.measured[report.nodeid] += report.duration

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.OK:
            table = updated(read_table(self.path), self.measured, session.config.rootpath)
            self.path.write_text("".join(f"{table[name]:.1f}\t{name}\n" for name in sorted(table)), encoding="utf-8")


def pytest_addoption(parser):
    parser.addoption("--store-durations", action="store_true", help="renew the table's lines of the files that run")
    parser.addoption("--omit-slow", action="store_true", help="omit the cases that are slow by the table")


def pytest_configure(config):
    rank = os.environ.get("PMIX_RANK") or os.environ.get("PMI_RANK") or "0"
    if config.getoption("--store-durations") and rank == "0" and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Stopwatch(config.rootpath / TABLE))


def pytest_collection_modifyitems(config, items):
    if config.getoption("--omit-slow"):
        table = read_table(config.rootpath / TABLE)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in table])
        items[:] = [item for item in items if item.nodeid not in table]


def pytest_sessionfinish(session, exitstatus):
    """Count it as a success if the chosen files have only slow cases, or cases of other suites."""
    if session.config.getoption("--omit-slow") and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
