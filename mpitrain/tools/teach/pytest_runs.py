"""Run a lecturer's tests in the student's process, by `pytest --ranks`, and turn pytest's reports into answers."""

import ast
import builtins
import os
import re
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from importlib.util import find_spec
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

    `passed` and `skipped` count runs. The question's `size` is the number of virtual ranks, or 0 for none.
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

    @pytest.hookimpl(tryfirst=True)
    def pytest_load_initial_conftests(self, early_config: pytest.Config) -> None:
        early_config.known_args_namespace.noconftest = bool(self._question["size"])  # it may import the student's file

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self, session: pytest.Session) -> bool | None:
        """Leave all to the virtual ranks, if there are any: a student's file may fail to import on one rank."""
        if not (size := self._question["size"]):
            return None
        pytest_plugin.Job(pytest_plugin.OnRanks([size]), session, size).run()
        return True

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        mark = item.get_closest_marker("points")
        ranks = pytest_plugin.OnRanks(item.config.getoption("ranks")).ranks_of(item)
        if not (item.get_closest_marker("skip") or item.get_closest_marker("xfail")):
            points = "1" if mark is None else ", ".join(map(str, (*mark.args, *mark.kwargs.values())))
            self.tests.append({"test": item.nodeid, "points": points, "ranks": ranks})

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._note(report.longrepr)

    def pytest_internalerror(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        self._note(excinfo.getrepr(style="short"))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        skip = report.longrepr if isinstance(report.longrepr, tuple) else ("",)
        if report.passed:
            self.passed += report.when == "call"
        elif os.path.relpath(skip[0] or ".") in self._question["files"]:  # only the lecturer may excuse a run
            self.skipped += 1
        else:
            self.passed -= report.when == "teardown"
            self._note(report.longrepr)

    def _note(self, failure: object) -> None:
        """Keep the ranks, the place and the error of a failure, but not the source of the tests: it may be secret."""
        text = str(failure[2] if isinstance(failure, tuple) else failure).replace(f"{Path.cwd()}{os.sep}", "")
        error = "\n".join(re.findall(r"^E {1,3}(.*)", text, re.MULTILINE)) or text
        ranks = [f"{size} rank{'' if size == 1 else 's'}"] if (size := self._question["size"]) else []
        places = re.findall(r"^\w[^:\n]*\.py:\d+(?=: in )", text, re.MULTILINE)
        whole = ": ".join(filter(None, [", ".join(places[-1:] + ranks), error]))[:LONGEST_TEXT]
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
    files = [name for name in question["files"] if name.endswith(".py") and Path(name).name != "conftest.py"]
    return Listener(question).run(["--collect-only", *files])


def list_tests(question: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `tests` of the lecturer's files alone, the `modules` that students must add, and any `failures`."""
    import_ = builtins.__import__
    modules: list[str] = []

    def importing(name: str, globals: Any = None, *others: Any, **named: Any) -> ModuleType:
        try:
            return import_(name, globals, *others, **named)
        except ModuleNotFoundError:
            if not Path((globals or {}).get("__file__") or "").is_relative_to(Path.cwd()):
                raise
            modules.append(name.partition(".")[0])
            return Unwritten(name)

    with patch("builtins.__import__", importing):
        found = collect(question)
    if not found.failures:  # imports inside functions have not run
        modules += [name for name in _imported_by(question["files"]) if name not in sys.modules and not find_spec(name)]
    return {"tests": found.tests, "modules": modules, "failures": found.failures}


def _imported_by(files: Sequence[str]) -> Iterator[str]:
    """Yield the first part of each name that an import statement in these files has."""
    for file in filter(lambda name: name.endswith(".py"), files):
        for node in ast.walk(ast.parse(Path(file).read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]


def run_test(question: Mapping[str, Any]) -> dict[str, Any]:
    """Return how many runs of one test have `passed`, how many the lecturer has `skipped`, and the `failures`."""
    found = Listener(question).run([question["test"]])
    return {"passed": found.passed, "skipped": found.skipped, "failures": found.failures}
