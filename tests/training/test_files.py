"""What a run leaves on disk: whole or not there, and refused in one line where it does not fit."""

import fcntl
import json
import os
import tomllib
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpitrain.errors import UsageError
from mpitrain.training.command.config import Config
from mpitrain.training.store import run_folder
from mpitrain.training.store.backlog import Backlog
from mpitrain.training.store.folder_lock import is_locked
from mpitrain.training.store.run_folder import RunFolder, write_whole


def test_a_crash_while_writing_leaves_the_old_file(tmp_path, monkeypatch):
    write_whole(tmp_path / "file", [b"old"])

    def crash(descriptor):
        raise OSError("the machine goes down")

    monkeypatch.setattr(os, "fsync", crash)
    with pytest.raises(
        UsageError, match=r"cannot write .*file: the machine goes down; free some space, or use another"
    ):
        write_whole(tmp_path / "file", [b"new ", b"and longer"])
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert (tmp_path / "file").read_bytes() == b"old"


def test_closing_does_not_hide_that_the_disk_is_full(tmp_path):
    folder = RunFolder(tmp_path)
    folder.metrics = Path("/dev/full")
    told = "^cannot write /dev/full: No space left on device; free some space, then --resume$"
    with pytest.raises(UsageError, match=told), closing(folder):
        folder.log({"loss": 1.0})


def test_a_folder_in_use_is_kept_from_others(tmp_path):
    config = replace(Config().completed(), run_dir=tmp_path)
    folder = RunFolder.create(config)
    with pytest.raises(UsageError, match="is still running: wait until it ends, or stop it first"):
        RunFolder(folder.path).lock()
    folder.close()
    other = RunFolder(folder.path)
    other.lock()
    other.close()


def test_a_file_system_without_locks_will_do(tmp_path, monkeypatch):
    def no_locks(descriptor, operation):
        raise OSError(38, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", no_locks)
    folder = RunFolder.create(replace(Config().completed(), run_dir=tmp_path))
    assert folder.config.exists()
    folder.close()


def test_run_folders_of_one_second_get_names_of_their_own(tmp_path, monkeypatch):
    monkeypatch.setattr(run_folder.time, "strftime", lambda form: "20261123-152117")
    config = replace(Config().completed(), run_dir=tmp_path / "runs")
    folders = [RunFolder.create(config) for _ in range(3)]
    for folder in folders:
        folder.close()
    assert [folder.path.name for folder in folders] == [
        "20261123-152117-mlp",
        "20261123-152117-mlp-2",
        "20261123-152117-mlp-3",
    ]


def test_a_run_folder_that_cannot_be_made(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError) as failure:
        RunFolder.create(replace(Config().completed(), run_dir=tmp_path / "file"))
    assert str(failure.value).startswith(f"--run-dir {tmp_path / 'file'}: cannot make ")
    assert str(failure.value).endswith(": Not a directory; choose another folder")


def test_metrics_after_a_step_are_forgotten(tmp_path):
    folder = RunFolder(tmp_path)
    for number in (1, 2, 3):
        folder.log({"kind": "step", "step": number})
    folder.log({"kind": "epoch", "step": 3})
    folder.close()
    with folder.metrics.open("a") as file:
        file.write('{"kind": "step", "st')  # the job died here
    folder.forget_after(2)
    assert [json.loads(line)["step"] for line in folder.metrics.read_text().splitlines()] == [1, 2]


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ("{}}", "not JSON (Extra data: line 1 column 3 (char 2))"),
        pytest.param("[" * 999_999 + "}", "not JSON (brackets are nested too deeply)", id="deep"),
        ('{"loss": 1}', "not metrics"),
        ('{"step": "2"}', "not metrics"),
        ('{"step": 1, "loss": ' + "9" * 400 + "}", "not metrics"),
    ],
)
def test_a_damaged_line_of_metrics_is_named(tmp_path, line, fault):
    folder = RunFolder(tmp_path)
    folder.metrics.write_text('{"kind": "step", "step": 1}\n' + line + "\n")
    with pytest.raises(UsageError) as failure:
        folder.forget_after(2)
    assert str(failure.value) == (
        f"{folder.metrics}: line 2: {fault}, expected the metrics of a step or an epoch; remove the line, then --resume"
    )


def test_a_run_from_elsewhere_writes_nowhere_else(tmp_path):
    """Its `checkpoints` is a link to another folder, its metrics to a file that is not there yet."""
    run, other = tmp_path / "run", tmp_path / "other"
    run.mkdir()
    other.mkdir()
    folder = RunFolder(run)
    folder.metrics.symlink_to(other / "new")
    folder.forget_after(3)
    folder.log({"kind": "step", "step": 4})
    (run / "checkpoints").symlink_to(other)
    with pytest.raises(UsageError, match="run/checkpoints is a link: expected a folder inside the run's own"):
        folder.lock()
    folder.close()
    assert not list(other.iterdir())


@given(name=st.text(st.characters(exclude_characters="/", exclude_categories=("Cs",)), min_size=3))
def test_a_configuration_survives_toml(name):
    config = replace(Config(hidden=(3, 4), lr=1e-7, nesterov=True, steps=9), name=name).completed()
    read = tomllib.loads(config.toml())
    assert (read["name"], read["hidden"], read["lr"], read["nesterov"], read["steps"]) == (name, [3, 4], 1e-7, True, 9)
    assert "global-batch" not in read


def test_the_lock_is_on_a_regular_file_which_leaves_with_it(tmp_path):
    """Another node of an NFS or Lustre sees that lock only."""
    folder = RunFolder.at(tmp_path)
    with (tmp_path / ".lock").open("r+") as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    folder.close()
    assert not list(tmp_path.iterdir()) and not is_locked(tmp_path)
    with (tmp_path / ".lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert is_locked(tmp_path)
        with pytest.raises(UsageError, match="is still running"):
            RunFolder.at(tmp_path)
    RunFolder.at(tmp_path).close()  # the file of a run that was killed


def test_a_lock_that_is_a_link_makes_no_file_elsewhere(tmp_path):
    (tmp_path / ".lock").symlink_to(tmp_path / "other")
    with pytest.raises(UsageError, match="lock: it is a link"):
        RunFolder.at(tmp_path)
    assert not (tmp_path / "other").exists()


def test_the_lock_holds_where_flock_does_not_leave_its_node(tmp_path, monkeypatch):
    """As on GPFS. To read the file must not undo its lock, as it would that of `lockf`."""
    folder = RunFolder.at(tmp_path)
    monkeypatch.setattr(fcntl, "flock", lambda file, operation: None)
    assert is_locked(tmp_path) and not (tmp_path / ".lock").read_bytes()
    with (tmp_path / ".lock").open("r+") as file, pytest.raises(BlockingIOError):
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with pytest.raises(UsageError, match="is still running"):
        RunFolder.at(tmp_path)
    folder.close()


def test_a_run_does_not_lock_itself_out_where_both_kinds_of_locks_are_one(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", fcntl.lockf)
    folder = RunFolder.at(tmp_path)
    assert is_locked(tmp_path)
    folder.close()


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ("a\n", "a\nbb\nc\n"),
        ("a\nb", "a\nbb\nc\n"),
        ("a\n\0\0\0c\nd", "a\nbb\nc\n"),
        ("a\nbb\nc\nx\n", "a\nbb\nc\nx\n"),
    ],
    ids=["nothing", "half a line", "a hole", "those of a later attempt"],
)
def test_a_backlog_completes_whatever_the_disk_has_taken(tmp_path, found, expected):
    (tmp_path / "metrics").write_text(found)
    backlog = Backlog("", ["a\n", "bb\n", "c\n"], {"best": b"\xff"})
    backlog.forget(["a\n"])
    Backlog.from_json(*json.loads(json.dumps(backlog.to_json()))).write(tmp_path / "metrics")
    assert ((tmp_path / "metrics").read_text(), (tmp_path / "best").read_bytes()) == (expected, b"\xff")
