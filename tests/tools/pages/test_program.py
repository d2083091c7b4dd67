"""What `mpitrain draw` shows of programs for mpi4py: against the textbook, and against the same as a schedule."""

from pathlib import Path

import pytest

from mpitrain.collectives import binomial_tree, ring
from mpitrain.collectives.load import is_program
from mpitrain.programs.message_log import MessageLog
from mpitrain.tools.pages.slide import messages_of

HEAD = """\
import sys, time
import numpy as np
from mpi4py import MPI
comm = MPI.COMM_WORLD
rank, size = comm.rank, comm.size
left, right = (rank - 1) % size, (rank + 1) % size
"""

RING = "for _ in range(2 * (size - 1)): comm.Sendrecv(np.ones(rank + 1), right, recvbuf=np.ones(size), source=left)"
TREE = "import mpitrain; mpitrain.init().allreduce(np.ones(8), algorithm='tree')"
DEADLOCK = "comm.sendrecv(1, right, source=left)\nif rank: comm.Send(np.ones(1), 3 - rank)"


@pytest.fixture
def draw(here, monkeypatch):
    """Draws a program whose own lines begin at line 7."""
    monkeypatch.syspath_prepend(".")  # restores the path, to which a program's folder is added

    def run(lines, *arguments):
        Path("p.py").write_text(HEAD + lines)
        return here("draw", "p.py", *arguments)

    return run


@pytest.fixture
def rounds(tmp_path, monkeypatch):
    """Gives the messages of a program, each as (round, sender, receiver)."""
    monkeypatch.syspath_prepend(tmp_path)

    def run(lines, size):
        (tmp_path / "p.py").write_text(HEAD + lines)
        log = MessageLog([str(tmp_path / "p.py")], size)
        log.run()
        assert log.error is None
        return sorted((one.round, one.sender, one.receiver) for one in log.messages.values())

    return run


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
@pytest.mark.parametrize(("lines", "algorithm"), [(RING, ring), (TREE, binomial_tree)], ids=["ring", "tree"])
def test_a_program_has_the_rounds_of_its_schedule(rounds, lines, algorithm, size):
    assert rounds(lines, size) == sorted(one[:3] for one in messages_of(algorithm.allreduce.schedule(size)))


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("comm.recv() if rank else [comm.send(1, to) for to in (1, 2)]", [(1, 0, 1), (2, 0, 2)]),
        ("comm.recv() if rank else MPI.Request.waitall([comm.isend(1, to) for to in (1, 2)])", [(1, 0, 1), (1, 0, 2)]),
        ("time.sleep(-rank % 3); comm.send(1, 0) if rank else (comm.recv(), comm.recv())", [(1, 2, 0), (2, 1, 0)]),
        ("time.sleep(rank); comm.sendrecv(1, right, source=left)", [(1, 0, 1), (1, 1, 2), (1, 2, 0)]),
        ("if rank: comm.mprobe().recv()\nif rank < 2: comm.send(1, right)", [(1, 0, 1), (2, 1, 2)]),
    ],
    ids=["one after the other", "at once", "any source", "sleep takes no round", "a chain"],
)
def test_a_message_follows_those_that_its_ranks_have_finished(rounds, lines, expected):
    assert rounds(lines, 3) == expected


def test_ranks_are_those_of_the_world(rounds):
    split = "half = comm.Split(rank % 2, -rank)\nif rank % 2: half.recv() if half.rank else half.send(1, 1)"
    assert rounds(split, 5)[-1][1:] == (3, 1)


def test_the_text_has_bytes_calls_and_lines(draw):
    lines = "x = np.ones(int(sys.argv[2]))\ncomm.Recv(x) if rank else comm.Send(x, 1)\ncomm.Bcast(x, 1)"
    assert draw(lines, "-n", 2, "--", "-n", 128) == (0, (
        "p.py on 2 ranks: 2 messages, 2 KiB in all\n"
        "  8B→1: send 8 bytes to rank 1\n"
        "  8B←1: receive 8 bytes from rank 1\n\n"
        "round  rank 0  rank 1  sent by\n"
        "1      1KiB→1  1KiB←0  Send, p.py:8\n"
        "2      1KiB←1  1KiB→0  Bcast, p.py:9\n"
    ), "")  # fmt: skip


def test_a_collective_in_the_background_has_no_line(draw):
    out = draw("request = comm.Ibarrier()\ntime.sleep(1)\nrequest.Wait()")[1]
    assert [line.split("  ")[-1] for line in out.splitlines()[-2:]] == ["Ibarrier, p.py:7", "nonblocking collective"]


def test_none_or_too_many_messages_are_said(draw):
    assert draw("sys.exit(0)") == (0, "p.py on 4 ranks: no messages\n", "")
    out = draw("for _ in range(1001): comm.Sendrecv_replace(np.ones(1), right)", "-n", 2)[1]
    assert out.startswith("p.py on 2 ranks: 2,002 messages, 15.6 KiB in all; only the first 64 are shown\n")


def test_a_deadlock_is_drawn_and_explained(draw):
    code, out, err = draw(DEADLOCK, "-n", 3)
    assert out.endswith("2      .          ✗ 8B→2?    ✗ 8B→1?    Send, p.py:8 (not received)\n")
    assert code == 1 and "rank 1 waits for rank 2, rank 2 waits for rank 1" in err


def test_an_exception_is_marked_at_its_rank(draw):
    code, out, err = draw("comm.recv() if rank else comm.send(1, 1)\n1 / (rank - 1)", "-n", 2)
    assert out.endswith("\n2      .       ✗\n")
    assert code == 1 and 'p.py", line 8' in err and "ZeroDivisionError" in err


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("--steps 3", "Unknown option: --steps. If it is the program's: draw p.py -n 4 -- --steps ..."),
        ("--root 0", "draw p.py --root: not for a program"),
        ("-n 65", "--ranks 65: expected 1 to 64"),
        ("-o p.jpg", "--output p.jpg: expected a name that ends in"),
        ("--html p.py", "--html p.py"),
        ("-o p.png --html p.html", "expected no --html: draw the picture and the page in two commands"),
    ],
)
def test_wrong_words_are_refused_before_the_program_runs(draw, words, told):
    code, out, err = draw("print('ran')", *words.split())
    assert (code, out, err.count("\n")) == (2, "", 1) and told in err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("import solver\nsolver.main()", True),
        ("from mpi4py import MPI\ndef collective(): yield\ncollective()", True),
        ("from mpitrain.collectives import ring\nmpitrain.init().allreduce(x, algorithm=ring.allreduce)", True),
        ("from mpi4py import MPI\n@mpitrain.collective('bcast')\ndef mine(rank, size): return []", False),
        ("from mpitrain.collectives.algorithm import collective as algorithm", False),
        ("from beside import marked\n@marked\ndef mine(rank, size): yield from ring.allreduce(rank, size)", False),
    ],
)
def test_a_file_of_algorithms_is_no_program(tmp_path, text, expected):
    (tmp_path / "p.py").write_text(text)
    assert is_program(str(tmp_path / "p.py")) == expected


@pytest.mark.thorough
def test_a_slide_has_the_name_of_the_file_without_its_folder(draw, here):
    draw(RING)
    Path("week3").mkdir()
    assert here("draw", Path("p.py").rename("week3/p.py"), "-o", "p.svg")[0] == 0
    picture = Path("p.svg").read_text("utf-8")
    assert "<!-- p.py -->" in picture and "week3" not in picture


@pytest.mark.thorough
def test_a_slide_names_the_calls_and_the_deadlock(draw):
    assert draw(DEADLOCK, "-n", 3, "-o", "p.svg")[:2] == (1, "picture: p.svg\n")
    picture = Path("p.svg").read_text("utf-8")
    assert all(
        f"<!-- {text}" in picture for text in ("sendrecv, p.py:7", "Send, p.py:8 (not", "deadlock", "5 messages")
    )
