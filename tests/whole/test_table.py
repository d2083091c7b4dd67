"""The table of `make test-all` runs every test, and lists the folders that the tests of each step import."""

import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest
from emulated_tests import OF_KERNELS, OF_ONE_PROCESS
from steps import read_steps
from suites import PLAIN, SUITES, may_have_tests_of

import mpitrain

ROOT = Path(__file__).parents[2]
STEPS = [step for step in read_steps(ROOT) if not step.is_thinned_out]
FOLDERS = {path.parent.name for path in ROOT.glob("mpitrain/*/__init__.py")} - {"base"}
TEST_FILES = sorted(path.relative_to(ROOT) for path in ROOT.glob("tests/**/test_*.py"))
HELPERS = {path.stem: path for path in ROOT.glob("tests/support/*.py")}


@cache
def imported_folders(path):
    """Return the package's folders that a file imports, also in its programs and through files of tests/support."""
    text = (ROOT / path).read_text(encoding="utf-8")
    imports = re.findall(r"\bmpitrain\.(\w+)|from mpitrain import (\([^)]*\)|.*)", text)
    found = {mpitrain._HOMES.get(name, name).partition(".")[0] for name in re.findall(r"\w+", repr(imports))} & FOLDERS
    helpers = HELPERS.keys() & re.findall(r"^(?:from|import) (\w+)", text, re.MULTILINE)
    return found.union(*(imported_folders(HELPERS[name]) for name in helpers))


@cache
def named_folders(path):
    """Return the folders beside the package whose files a test file reads."""
    return set(re.findall(r'["/](docs|examples|benchmarks|scripts)["/]', (ROOT / path).read_text(encoding="utf-8")))


@cache
def files_of(step):
    return [path for path in TEST_FILES if step.runs(ROOT, path)]


def steps_of(suite):
    return [step for step in STEPS if step.command.split()[0] == f"test-{suite}"]


@pytest.mark.parametrize("suite", sorted({PLAIN, *SUITES} - {"gpu"}))
def test_each_file_of_a_suite_runs_whole_and_again_if_the_folder_that_it_mirrors_changes(suite):
    for path in (path for path in TEST_FILES if may_have_tests_of(suite, ROOT / path) and path.parts[1] != "mpi"):
        own = [step for step in steps_of(suite) if path in files_of(step)]
        shares = [step.command.partition(" SHARE=")[2] or "1/1" for step in own]
        assert shares and shares == [f"{k + 1}/{len(shares)}" for k in range(len(shares))], path
        if path.parts[1] in FOLDERS:
            assert all(step.lists(Path("mpitrain", path.parts[1])) for step in own), path


@pytest.mark.parametrize("step", [step for step in STEPS if "." not in step.folders], ids=lambda step: step.command)
def test_a_step_lists_what_ten_or_half_of_its_files_import_and_what_any_of_them_reads(step):
    counts = Counter(folder for path in files_of(step) for folder in imported_folders(path))
    needed = {folder for folder, count in counts.items() if count >= min(10, len(files_of(step)) / 2)}
    needed = needed.union(*map(named_folders, files_of(step)))
    listed = {folder.removeprefix("-").partition("/")[0] for folder in step.folders}
    listed |= FOLDERS if "mpitrain" in listed else set()
    assert needed - listed == set(), "list these; with a minus if the tests only use them"
    assert {folder[1:] for folder in step.folders if folder[0] == "-"} - needed == set(), "remove these exceptions"


def test_all_that_the_table_names_exists():
    steps = read_steps(ROOT)
    assert [
        one for step in steps for one in step.tests if one not in (PLAIN, *SUITES) and not (ROOT / one).exists()
    ] == []
    listed = {folder.removeprefix("-") for step in steps for folder in step.folders}
    assert [one for one in listed if not ((ROOT / one).exists() or (ROOT / "mpitrain" / one).exists())] == []


def test_the_step_that_repeats_tests_on_cupy_lists_their_files():
    (step,) = (one for one in steps_of("cuda") if Path("tests/real_cupy/test_suites_on_cupy.py") in files_of(one))
    repeated = [*OF_KERNELS, *" ".join(paths for paths, _ in OF_ONE_PROCESS).split()]
    assert [name for name in repeated if not step.lists(Path("tests", name))] == []
