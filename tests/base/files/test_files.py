"""Files from strangers: what they unpack to, what they say of themselves, and what lies where we want to write."""

import gzip

import pytest
from refusals import refused

from mpitrain.base import files
from mpitrain.base.files import unpack_limit as budget
from mpitrain.errors import UsageError


@pytest.mark.parametrize("fill", [b"\0", b"1,2,3\n"])
def test_a_small_file_that_unpacks_to_much_is_refused(tmp_path, monkeypatch, fill):
    """Zeros shrink to a thousandth. What a small file may fill, and a hundred times its size, is read."""
    path = tmp_path / "a.gz"
    content = fill * 2_000_000
    path.write_bytes(gzip.compress(content))
    assert files.read(path, "zeros") == content
    monkeypatch.setattr(budget, "ROOM", 1_000_000)
    assert refused(files.read, path, "zeros") == (
        f"{path}: would take more than {max(1_000_000, 100 * path.stat().st_size) >> 20} MiB of memory, expected at "
        f"most 100 times the file's size; if it is the right file, set MPITRAIN_MAX_MIB to the MiB that it may take"
    )
    monkeypatch.setenv("MPITRAIN_MAX_MIB", "lots")
    assert refused(files.read, path, "zeros") == "MPITRAIN_MAX_MIB=lots: expected a whole number of MiB, such as 8192"
    monkeypatch.setenv("MPITRAIN_MAX_MIB", "12")
    assert files.read(path, "zeros") == content
    monkeypatch.delenv("MPITRAIN_MAX_MIB")
    monkeypatch.setattr(budget, "TIMES", 2000)
    assert files.read(path, "zeros") == content


def test_an_error_is_one_line_whatever_it_quotes():
    assert str(UsageError("a\nb: \x1b[2J\udcff é")) == "a\\nb: \\x1b[2J\\udcff é"
    long = str(UsageError(f"file: {'9' * 5000}: expected less"))
    assert long.startswith("file: 999") and long.endswith("999: expected less") and len(long) < 1000


def test_two_jobs_that_write_one_file_each_leave_it_whole(tmp_path):
    def slowly():
        yield b"first "
        files.write_asked("-o", tmp_path / "out", "second job")
        yield b"job"

    files.write_asked("-o", tmp_path / "out", slowly())
    assert [path.read_text() for path in tmp_path.iterdir()] == ["first job"]


def test_nothing_is_written_through_a_link(tmp_path):
    """A run folder from elsewhere may have one where a file is begun, and where it ends up."""
    other = tmp_path / "other"
    other.write_text("mine")
    for name in ("file", "file.unfinished"):
        (tmp_path / name).symlink_to(other)
    files.write_at_once(tmp_path / "file", [b"new"])
    assert (tmp_path / "file").read_bytes() == b"new" and not (tmp_path / "file").is_symlink()
    assert other.read_text() == "mine"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file", "other"]
