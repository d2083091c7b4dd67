"""A lecturer's own assignment: files for pytest, which run on a copy of each student's files.

The tests and their points are found once, without any student's code. So all students have the same tasks.
"""

import math
import os
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from mpitrain.base.process.resource_limits import cores
from mpitrain.errors import UsageError
from mpitrain.tools.teach.grading import Graded, files_by_student, not_marked
from mpitrain.tools.teach.marking import Mark, counted
from mpitrain.tools.teach.submission import LIMITS, Answer, Limits, ask


class Assignment:
    """The lecturer's `files`, of which the first has tests, and the numbers of `ranks` for them, as in "1,3,8".

    A conftest.py beside the first file belongs to them. `modules` are those that they import, and students write.
    `UsageError` if pytest finds no tests, or none for several ranks.
    """

    def __init__(self, files: Sequence[Path], ranks: str, limits: Limits = LIMITS):
        if find_spec("pytest") is None:
            raise UsageError("--tests: needs pytest: pip install pytest pytest-mpi")
        if not re.fullmatch(r"[1-9][0-9]*(,[1-9][0-9]*)*", ranks):
            raise UsageError(f"--ranks {ranks}: expected numbers from 1 on, such as 1,3,8")
        self.name = files[0].name
        self.ranks = ranks
        self._limits = limits
        self.paths = [*files[0].parent.glob("conftest.py"), *files]
        try:
            self.files = {_name_beside(path, files[0]): path.read_bytes() for path in self.paths}
        except OSError as error:
            raise UsageError(f"--tests {error.filename}: {error.strerror}: expected a file for pytest") from None
        with self._folder_with({}) as folder:
            (found,) = self._ask(folder, [{"kind": "list_tests", "function": "its imports"}])
        if "fault" in found or found["failures"] or not found["tests"]:
            reason = found.get("fault") or next(iter(found["failures"]), "pytest finds no tests")
            raise UsageError(f"--tests {files[0]}: {reason.splitlines()[0]}; expected a file that pytest can collect")
        if set(ranks.split(",")) != {"1"} and not any(test["ranks"] for test in found["tests"]):
            raise UsageError(
                f"--tests {files[0]}: no test would run on {ranks} ranks: add @pytest.mark.mpi to the tests that "
                "need ranks, or use --ranks 1"
            )
        self.modules: list[str] = list(dict.fromkeys(found["modules"]))
        short = Counter(test["test"].partition("::")[2] for test in found["tests"])
        self._tests = {_name_of(test["test"], short): test | {"points": _points_of(test)} for test in found["tests"]}

    def grade_folder(self, folder: Path, ignored: Collection[Path] = ()) -> list[Graded]:
        """Mark each student in `folder`. `ignored` files are nobody's. `UsageError` if nobody has a tested module."""
        students = files_by_student(folder, [*ignored, *self.paths], self.modules)
        if not any(map(self._main_file, students.values())):
            raise UsageError(f"{folder}: no submissions there: expected files such as {folder}/NAME/{self._wanted}")
        with ThreadPoolExecutor(cores()) as pool:
            found = list(pool.map(self.grade, students, students.values()))
        marks = [mark for one in found for mark in one.marks]
        paths = [path for own in students.values() for path in own]
        handed_in = {name for path in paths for name in (self._module_of(Path(path.name)), path.parent.name)}
        for module in self.modules:
            # Only the marks show whether the tests need it: an import may be optional.
            if module not in handed_in and any(f"No module named '{module}'" in mark.text for mark in marks):
                raise UsageError(
                    f"--tests {self.name}: it imports {module}, which is not installed and in no submission: "
                    "install it, or add its file to --tests"
                )
        # All get the same maximum, also those whose code never came as far as a skip.
        skipped = {mark.task for mark in marks if not mark.most} - {mark.task for mark in marks if mark.points}
        most = {name: 0 if name in skipped else test["points"] for name, test in self._tests.items()}
        found = [one._replace(marks=[mark._replace(most=most[mark.task]) for mark in one.marks]) for one in found]
        return sorted(found, key=lambda one: one.student.casefold())

    def grade(self, student: str, paths: Sequence[Path]) -> Graded:
        """Run the tests on a student's files: on those in and below the folder that has a tested module."""
        if (found := self._main_file(paths)) is None:
            reason = not_marked(self._wanted, paths)
            marks = [Mark(name, 0, test["points"], reason) for name, test in self._tests.items()]
            return Graded(student, None, self.name, marks)
        main, root = found
        own = {path.relative_to(root): path for path in paths if path.is_relative_to(root)}
        for relative, path in list(own.items()):
            if module := self._module_of(relative):
                own.setdefault(Path(f"{module}.py"), path)
        with self._folder_with(own) as folder:
            answers = self._run_tests(folder)
            marks = [_mark(name, test["points"], answers[name]) for name, test in self._tests.items()]
            if changed := [name for name, content in self.files.items() if not _holds(folder / name, content)]:
                reason = f"not marked: the code has changed its copy of {changed[0]}"
                marks = [Mark(name, 0, test["points"], reason) for name, test in self._tests.items()]
        return Graded(student, str(main), self.name, marks)

    def _run_tests(self, folder: Path) -> dict[str, list[Answer]]:
        """Return each test's answers. Each number of ranks has its own process; 0 is that of tests without ranks."""
        sizes = {name: test["ranks"] or [0] for name, test in self._tests.items()}
        answers: dict[str, list[Answer]] = {name: [] for name in sizes}
        for size in sorted({size for own in sizes.values() for size in own}):
            names = [name for name in sizes if size in sizes[name]]
            shared = {"kind": "run_test", "size": size}
            questions = [shared | {"function": name, "test": self._tests[name]["test"]} for name in names]
            for name, answer in zip(names, self._ask(folder, questions), strict=True):
                if "fault" in answer:
                    where = f"{counted(size, 'rank')}: " if size else ""
                    answer = {"passed": 0, "skipped": 0, "failures": [where + answer["fault"]]}
                answers[name].append(answer)
        return answers

    @property
    def _wanted(self) -> str:
        return f"{self.modules[0]}.py" if self.modules else "*.py"

    def _module_of(self, path: Path) -> str | None:
        """Return the tested module that a file is, also under a name such as `Ana_heat (1).py`."""
        named = r"(?!test_)(.*[_ -])?{}[ ()\d-]*\.py"
        return next((one for one in self.modules if re.fullmatch(named.format(one), str(path), re.IGNORECASE)), None)

    def _main_file(self, paths: Sequence[Path]) -> tuple[Path, Path] | None:
        """Return a student's first tested file, and the folder from which Python imports it; None if there is none."""
        for path in sorted(paths, key=lambda path: (path.stem not in self.modules, len(path.parts))):
            if self._module_of(Path(path.name)) or (not self.modules and path.suffix == ".py"):
                return path, path.parent
            if path.suffix == ".py" and path.parent.name in self.modules:  # a package
                return path, path.parent.parent
        return None

    @contextmanager
    def _folder_with(self, own: Mapping[Path, Path]) -> Iterator[Path]:
        """Make a temporary folder with the lecturer's files, and then with a student's, by their names in it."""
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
            folder = Path(temporary, "submission")
            for name, content in self.files.items():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / name).write_bytes(content)
            for relative, path in own.items():
                steers_pytest = relative.name == "conftest.py" or relative == Path("__init__.py")
                if not steers_pytest and not os.path.exists(folder / relative) and os.path.isfile(path):
                    with suppress(OSError):  # the tests then say what is missing
                        (folder / relative).parent.mkdir(parents=True, exist_ok=True)
                        shutil.copyfile(path, folder / relative)
            yield folder

    def _ask(self, folder: Path, questions: Sequence[Mapping[str, Any]]) -> list[Answer]:
        shared = {"files": list(self.files), "ranks": self.ranks, "size": 0}
        return ask(folder / self.name, [shared | dict(question) for question in questions], self._limits)


def _name_beside(path: Path, first: Path) -> str:
    """Return a file's path from the folder of the `first` file; only its name if it lies outside that folder."""
    relative = Path(os.path.relpath(path, first.parent))
    return path.name if ".." in relative.parts else relative.as_posix()


def _holds(path: Path, content: bytes) -> bool:
    with suppress(OSError):
        return path.stat().st_size == len(content) and path.read_bytes() == content
    return False


def _name_of(test: str, short: Counter[str]) -> str:
    """Return a test's name without its file, unless another file has a test of that name."""
    name = test.partition("::")[2]
    return name if short[name] == 1 else test


def _points_of(test: Mapping[str, Any]) -> float:
    with suppress(ValueError):
        if 0 <= (points := float(test["points"])) < math.inf:
            return int(points) if points.is_integer() else points
    raise UsageError(f"--tests {test['test']}: points({test['points']}): expected one number, 0 or more")


def _mark(name: str, points: float, answers: Sequence[Answer]) -> Mark:
    """Return a test's mark: its numbers of ranks have equal shares, but for those that the lecturer skips."""
    runs = [answer for answer in answers if not answer["skipped"]]
    if not runs:
        return Mark(name, 0, 0, "skipped")
    failed = [answer for answer in runs if answer["passed"] < 1]
    if not failed:
        return Mark(name, points, points, "passed")
    text = next(iter(failed[0]["failures"]), "it has not run to its end")
    return Mark(name, points * (len(runs) - len(failed)) / len(runs), points, text)
