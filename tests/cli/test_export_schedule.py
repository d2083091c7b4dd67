"""`export-schedule`, and `--algorithm FILE.xml` in the commands that take a file."""

import re
from pathlib import Path

import pytest

from mpitrain.collectives.load import algorithms_in


@pytest.fixture
def export(here):
    def run(arguments):
        algorithms_in.cache_clear()
        return here("export-schedule", *arguments.split())

    return run


@pytest.mark.thorough
def test_an_exported_ring_is_a_ring_in_every_command(export, here):
    assert export("--algorithm ring -n 3 --output ring.xml") == (0, "ring.allreduce(size=3): ring.xml\n", "")
    code, out, _ = here("prove", "--algorithm", "ring.xml")
    assert code == 0 and " proved at sizes 3 (" in out
    assert "    steps      4\n    bytes      4 * n / 3\n    roundings  2\n" in out
    drawn = here("draw", "--algorithm", "ring.xml")[1]
    assert drawn == here("draw", "--algorithm", "ring", "-n", 3)[1].replace("ring.", "ring.xml.", 1)
    assert here("draw", "--algorithm", "ring,ring.xml", "--html", "a.html")[0] == 0
    code, out, _ = here("price", "--algorithm", "ring.xml", "--alpha", 1, "--beta", 0, "--gamma", 0)
    assert code == 0 and "4,000,000" in next(line for line in out.splitlines() if " ring.xml " in line)
    small = ("--algorithm", "ring.xml", "--steps", 1, "--hidden", 4, "--progress", "plain")
    assert "ring.xml (requested, proved at 3 ranks)" in here("--virtual", 3, *small)[1]
    for command in (("train", "--virtual", 4, *small), ("draw", "--algorithm", "ring.xml", "-n", 4)):
        assert here(*command)[::2] == (2, "mpitrain: ring.xml is for 3 ranks only: found 4\n")


def test_a_file_for_another_collective_says_what_to_type(export, here):
    export("allgather --algorithm ring -n 3 --output a.xml")
    line = "mpitrain: a.xml is for allgather, not for allreduce: type `allgather --algorithm a.xml` after the command\n"
    for command in (["price"], ["draw"], ["bench"], ["export-schedule", "--output", "b.xml"]):
        assert here(*command, "--algorithm", "a.xml") == (2, "", line)


def test_a_file_brings_its_root(export, here):
    assert export("bcast --algorithm chain -n 5 --root 2 --nbytes 1M --output a.xml")[0] == 0
    assert " proved at sizes 5, root 2 (" in here("prove", "--algorithm", "a.xml")[1]
    assert here("draw", "bcast", "--algorithm", "a.xml")[1].startswith("a.xml.bcast(size=5, root=2), 8 chunks")
    assert export("bcast --algorithm a.xml --output b.xml")[1] == "a.xml.bcast(size=5, root=2): b.xml\n"


@pytest.mark.thorough
def test_a_file_runs_on_real_ranks(export, mpitrain):
    export("--algorithm circulant -n 3 --output a.xml")
    code, out, _ = mpitrain("bench", "--algorithm", "a.xml", "--nbytes", "1K", "--rounds", 2, ranks=3)
    assert code == 0 and " a.xml " in out
    code, out, _ = mpitrain("train", "--algorithm", "a.xml", "--steps", 2, "--hidden", 4, ranks=3)
    assert code == 0 and "a.xml (requested, proved at 3 ranks)" in out


GOAL = """\
rank 0 {
s1_0: send 1000b to 2 tag 0
s2_0: send 1000b to 1 tag 0
s2_0 requires s1_0
}

rank 1 {
r1_0: recv 1000b from 0 tag 0
}

rank 2 {
r1_0: recv 1000b from 0 tag 0
}
"""


def test_goal_lists_each_message_after_the_step_before(export):
    assert export("bcast --algorithm binomial_tree -n 3 --nbytes 1000 --output a.goal")[0] == 0
    assert Path("a.goal").read_text() == f"num_ranks 3\n\n{GOAL}"


@pytest.mark.parametrize("name", ["ring", "circulant", "direct"])
def test_in_goal_an_allreduce_has_its_bytes_and_each_send_its_receive(export, name):
    export(f"--algorithm {name} -n 5 --nbytes 1000 --output a.goal")
    ends = {"send": [], "recv": []}
    for rank, text in enumerate(Path("a.goal").read_text().split("{")[1:]):
        labels = re.findall(r"^(\w+):", text, re.MULTILINE)
        assert all(labels.index(a) > labels.index(b) for a, b in re.findall(r"(\w+) i?requires (\w+)", text))
        for verb, length, peer, tag in re.findall(r"(send|recv) (\d+)b \w+ (\d) tag (\d+)", text):
            ends[verb].append((*(rank, int(peer))[:: 1 if verb == "send" else -1], tag, int(length)))
    assert sorted(ends["send"]) == sorted(set(ends["recv"]))
    assert sum(length for *_, length in ends["send"]) == 2 * 1000 * (5 - 1)


FAULTS = {
    "--algorithm ring --output a.txt": "--output a.txt: expected a name that ends in .xml for MSCCL, or in .goal for ",
    "--algorithm ring --output a.goal": "--output a.goal: GOAL lists the bytes of each message: expected --nbytes",
    "--algorithm all --output a.xml": "--algorithm all: expected one algorithm, since a file holds one",
    "--algorithm library --output a.xml": "library.allreduce: the MPI library does not show its steps",
    "--algorithm ring --root 1 --output a.xml": "ring.allreduce has no root: found root 1",
    "--algorithm ring -n 0 --output a.xml": "--ranks 0: expected 1 to 65536",
    "--algorithm ring -n 2000 --output a.xml": "ring.allreduce(size=2000) is too large for MSCCL's XML: expected at ",
    "--algorithm b.xml --output a.xml": "cannot read b.xml: No such file or directory",
    "gossip --algorithm ring --output a.xml": "ring.gossip(size=8): MSCCL has no weights, so it cannot express a ",
    "barrier --algorithm direct --output a.xml": "direct.barrier(size=8): MSCCL only moves and adds data, so it ",
}


@pytest.mark.parametrize("arguments", FAULTS)
def test_what_cannot_be_written_gets_one_line_and_no_file(export, arguments):
    code, out, err = export(arguments)
    assert (code, out, err.count("\n")) == (2, "", 1) and err.startswith(f"mpitrain: {FAULTS[arguments]}")
    assert not [*Path().glob("a.*")]
