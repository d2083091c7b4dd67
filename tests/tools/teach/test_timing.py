"""`teach time`: a student's ring and tree on real ranks."""

import re
from pathlib import Path

import pytest

from mpitrain.cli.teach import teach
from mpitrain.errors import UsageError

LESSON = Path(__file__).parents[3] / "docs/course/3_ring"


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.course
def test_a_right_function_is_timed_beside_the_library_and_its_textbook_cost(capfd):
    pytest.importorskip("matplotlib")
    text = (LESSON / "solution_sendrecv.py").read_text()
    Path("my_sendrecv.py").write_text(text.replace("if rank + distance < size", "if True"))
    assert teach("time", "my_sendrecv.py", ranks="3", nbytes=("3K", "48K"), plot=Path("times.svg")) == 0
    out = capfd.readouterr().out
    assert "tree_allreduce is not timed: my_sendrecv.py:" in out
    assert re.search(r"microseconds +Allreduce +ring_allreduce +predicted\n", out)
    alpha, beta, gamma = map(float, re.search(r"alpha (\S+) s, beta (\S+) s/byte, gamma (\S+) s", out).groups())
    predicted = float(re.search(r"48 KiB .* (\S+)\n", out)[1].replace(",", ""))
    assert predicted == pytest.approx(1e6 * 2 * (2 * alpha + (2 * beta + gamma) * 16384), rel=0.06)
    assert "predicted ring_allreduce" in Path("times.svg").read_text()


def test_sizes_may_be_several_words(here):
    here("teach", "start", "3")
    code, _, told = here("teach", "time", "my_sendrecv.py", "--nbytes", "1K", "4")
    assert code == 2 and "--nbytes 1K 4: expected sizes from 8 on" in told


@pytest.mark.thorough
def test_what_cannot_be_timed_is_one_line():
    pytest.importorskip("matplotlib")
    teach("start", "3")
    for file, options, told in (
        ("my_ring.py", {}, "teach time my_ring.py: expected my_sendrecv.py"),
        ("my_sendrecv.py", {"ranks": "1"}, "--ranks 1: expected one number, 2 or more"),
        ("my_sendrecv.py", {"plot": Path("times.txt")}, "--plot times.txt: expected a name that ends in"),
        ("my_sendrecv.py", {}, "my_sendrecv.py: no function is right on 4 ranks; to see why: mpitrain teach check"),
    ):
        with pytest.raises(UsageError, match=told):
            teach("time", file, **options)
