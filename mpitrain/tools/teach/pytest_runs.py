"""Run a lecturer's tests in the student's process, by `pytest --ranks`, and turn pytest's reports into answers."""

import builtins
import os
import re
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock, patch

import pytest

from mpitrain.programs import pytest_plugin

LONGEST_LINE = 200
"""Letters of a failure that the table of marks shows."""

LONGEST_TEXT = 2000
"""Letters of a failure that are kept for JSON and Gradescope."""


class Listener:
    """A plugin of pytest that keeps the `tests` which it has found, and the reasons of all `failures`.

    `passed` and `skipped` count runs: a test runs once for each number of ranks.
    """

    def __init__(self, question: Mapping[str, Any]):
        self._question = question
        self.tests: list[dict[str, Any]] = []
        self.failures: list[str] = []
        self.passed = 0
        self.skipped = 0

    def run(self, arguments: Sequence[str]) -> "Listener":
        """Run pytest in this folder, without any file of settings, and discard what it prints."""
        # The plugin is named by its module, since in Gradescope mpitrain is not installed.
        options = ["-c", os.devnull, "--rootdir=.", "--confcutdir=.", "-pno:cacheprovider", "-s", "--tb=short"]
        options += ["-pno:mpitrain", f"-p{pytest_plugin.__name__}", f"--ranks={self._question['ranks']}", "--color=no"]
        options += ["-pno:unraisableexception"]  # it collects all garbage at the end of each rank: that is slow
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere), redirect_stderr(nowhere):
            pytest.main([*options, *arguments], [self])
        return self

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        mark = item.get_closest_marker("points")
        ranks = pytest_plugin.OnRanks(item.config.getoption("ranks")).ranks_of(item)
        if not (item.get_closest_marker("skip") or item.get_closest_marker("xfail")):
            points = "1" if mark is None else ", ".join(map(str, (*mark.args, *mark.kwargs.values())))
            self.tests.append({"test": item.nodeid, "points": points, "runs": len(set(ranks)) or 1})

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._note(report.nodeid, report.longrepr)

    def pytest_internalerror(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        self._note("", excinfo.getrepr(style="short"))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        skip = report.longrepr if isinstance(report.longrepr, tuple) else ("",)
        if report.passed:
            self.passed += report.when == "call"
        elif os.path.relpath(skip[0] or ".") in self._question["files"]:  # only the lecturer may excuse a run
            self.skipped += 1
        else:
            self.passed -= report.when == "teardown"
            self._note(report.nodeid, report.longrepr)

    def _note(self, name: str, failure: object) -> None:
        """Keep the ranks, the place and the error of a failure, but not the source of the tests: it may be secret."""
        text = str(failure[2] if isinstance(failure, tuple) else failure).replace(f"{Path.cwd()}{os.sep}", "")
        error = "\n".join(re.findall(r"^E {1,3}(.*)", text, re.MULTILINE)) or text
        ranks = [f"{count} rank{'s' * (count != '1')}" for count in re.findall(r"\[ranks=(\d+)", name)]
        places = re.findall(r"^\w[^:\n]*\.py:\d+(?=: in )", text, re.MULTILINE)
        whole = ": ".join(filter(None, [", ".join(places[-1:] + ranks[:1]), error]))[:LONGEST_TEXT]
        line = textwrap.shorten(whole.replace("\n", " "), LONGEST_LINE, placeholder=" ...")
        self.failures.append(f"{line}\n{error[:LONGEST_TEXT]}" if line.endswith(" ...") else line)


class Unwritten(ModuleType):
    """Stands for a module that students are to write: it has every name."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return MagicMock(__name__=name)


def collect(question: Mapping[str, Any]) -> Listener:
    """Let pytest import the lecturer's files, and find their tests."""
    files = [name for name in question["files"] if name.endswith(".py") and name != "conftest.py"]
    return Listener(question).run(["--collect-only", *files])


def list_tests(question: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `tests` of the lecturer's files alone, the `modules` that students must add, and any `failures`."""
    import_ = builtins.__import__
    modules: list[str] = []

    def importing(name: str, globals: Any = None, *others: Any, **named: Any) -> ModuleType:
        try:
            return import_(name, globals, *others, **named)
        except ModuleNotFoundError:
            if Path((globals or {}).get("__file__") or "").parent != Path.cwd():
                raise
            modules.append(name.partition(".")[0])
            return Unwritten(name)

    with patch("builtins.__import__", importing):
        found = collect(question)
    return {"tests": found.tests, "modules": modules, "failures": found.failures}


def run_test(question: Mapping[str, Any]) -> dict[str, Any]:
    """Return how many runs of one test have `passed`, how many the lecturer has `skipped`, and the `failures`."""
    found = Listener(question).run([question["test"]])
    return {"passed": found.passed, "skipped": found.skipped, "failures": found.failures}
