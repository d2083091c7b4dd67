"""`make test-all` remembers what has passed on which files, and goes on where it stopped."""

import os
import subprocess
from pathlib import Path

import pytest
from steps import TABLE, parts_of, read_steps
from whole import RECORD, main

ROOT = Path(__file__).parents[2]
FILES = {
    TABLE: (
        "# a comment\n5\talways\tjobs\ttraining -data\ta\n3\talways\tplain tests/mpi\tdata/readers docs\tb N=2\n"
        "2\talways\t\t.ci\tc\n9\tFULL\tjobs\t.\td\n"
    ),
    "mpitrain/code.py": "",
    "tests/support/shared.py": "",
    "tests/launch/test_job.py": "pytestmark = pytest.mark." + "jobs",
    "tests/test_plain.py": "",
    "tests/mpi/test_ranks.py": "pytestmark = pytest.mark." + "thorough",
    ".ci/run": "",
    ".gitignore": "build/",
    # It notes its calls, and then runs the script build/TARGET if there is one.
    "build/bin/make": '#!/bin/sh\necho "$*$ARGS" >> build/made\n[ ! -e build/$1 ] || . build/$1',
}


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs all steps of a small checkout; gives the exit code, and the calls of make."""
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "build/bin/make").chmod(0o755)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}/build/bin:{os.environ['PATH']}")
    monkeypatch.setenv("ARGS", " -k few")
    monkeypatch.delenv("FULL", raising=False)

    def run(*part):
        Path("build/made").write_text("")
        return main(tmp_path, *part), Path("build/made").read_text().splitlines()

    return run


@pytest.mark.parametrize(
    ("changed", "again"),
    [
        ("mpitrain/code.py", ["a", "b N=2", "c"]),
        ("mpitrain/base/new.py", ["a", "b N=2", "c"]),
        ("kernels/native/new.c", ["a", "b N=2", "c"]),
        ("mpitrain/training/trainer/new.py", ["a"]),
        ("mpitrain/data/readers/new.py", ["b N=2"]),
        ("mpitrain/data/new.py", []),
        ("docs/page.md", ["b N=2"]),
        ("tests/support/shared.py", ["a", "b N=2", "c"]),
        ("tests/launch/test_job.py", ["a"]),
        ("tests/test_plain.py", ["b N=2"]),
        ("tests/mpi/test_ranks.py", ["b N=2"]),
        (".ci/run", ["c"]),
        ("CONTRIBUTING.md", []),
        ("build/ignored", []),
    ],
)
def test_a_step_runs_again_only_if_its_files_have_changed(run, changed, again):
    assert run() == (0, ["a", "b N=2", "c"])
    Path(changed).parent.mkdir(parents=True, exist_ok=True)
    Path(changed).write_text(FILES.get(changed, "") + "\n")
    assert run() == (0, again)
    assert run() == (0, [])


def test_a_failure_ends_nothing_and_comes_first_the_next_time(run, capsys):
    Path("build/b").write_text("exit 2")
    assert run() == (1, ["a", "b N=2", "c"])
    assert "FAILED   make b N=2\n" in capsys.readouterr().out
    assert run() == (1, ["b N=2"])
    Path("build/b").unlink()
    Path("mpitrain/code.py").write_text("fixed")
    assert run() == (0, ["b N=2", "a", "c"])


def test_an_interrupted_run_goes_on_where_it_stopped(run, monkeypatch):
    def interrupted(command, **options):
        if command[:2] == ["make", "b"]:
            raise KeyboardInterrupt
        return real(command, **options)

    real = subprocess.run
    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "run", interrupted)
        assert run() == (130, ["a"])
    assert run() == (0, ["b N=2", "c"])


def test_an_edit_during_a_run_is_no_pass_of_the_steps_before(run):
    Path("build/b").write_text("echo edited > mpitrain/code.py")
    assert run() == (1, ["a", "b N=2", "c"])
    assert run() == (0, ["a", "b N=2"])


def test_a_thinned_pass_does_not_count_as_a_full_one(run, monkeypatch):
    run()
    monkeypatch.setenv("FULL", "1")
    assert run() == (0, ["a", "b N=2", "c", "d"])


def test_a_pass_with_other_kernels_does_not_count(run, monkeypatch):
    run()
    monkeypatch.setenv("MPITRAIN_KERNELS", "another")
    assert run() == (0, ["a", "b N=2", "c"])


def test_a_damaged_record_is_forgotten(run):
    run()
    Path(RECORD).write_text("{")
    assert run() == (0, ["a", "b N=2", "c"])


def test_stored_times_keep_the_passes(run, tmp_path):
    Path("build/c").write_text("exit 2")
    run()
    Path(RECORD).write_text(Path(RECORD).read_text().replace('"seconds": ', '"seconds": 7'))
    run("--store-times")
    assert [step.seconds >= 70 for step in read_steps(tmp_path)] == [True, True, False, False]
    assert Path(TABLE).read_text().startswith("# a comment\n") and run() == (1, ["c"])


def test_the_parts_follow_from_the_times(run):
    assert [run("1/2"), run("2/2")] == [(0, ["a"]), (0, ["b N=2", "c"])]


@pytest.mark.parametrize("part", ["0/8", "9/8", "3", "one"])
def test_a_part_that_does_not_exist_is_refused(run, part, capsys):
    assert run(part) == (2, []) and f"PART={part}: expected K/N" in capsys.readouterr().err


def test_the_parts_have_every_step_once():
    steps = read_steps(ROOT)
    assert sorted(step for part in parts_of(steps, 8) for step in part) == sorted(steps)
