"""`mpitrain doctor --report` on real ranks: a whole report, and parts that raise, wait in vain, hang or crash."""

import json
import re
import sys

import pytest
from deadlines import LIMIT

from mpitrain.interconnect import read
from mpitrain.tools.measure.contenders import BENCHED
from mpitrain.tuning.measured import read_tables

pytestmark = pytest.mark.thorough

PROGRAM = """
import os, signal, sys, time
import numpy as np
from mpitrain.cli import main
from mpitrain.tools.doctor import communication, evidence, trainings
from mpitrain.tools.doctor.part import Part

communication.SIZES, communication.ROUNDS, trainings.TIMED_STEPS = (64, 1024, 16384), 2, 2
communication.IMPLAUSIBLE = float(os.environ.get("IMPLAUSIBLE", "inf"))  # these ranks may share cores
communication.LEAST_LATENCY = float(os.environ.get("LEAST_LATENCY", "-1"))

def bad(occasion):
    world = occasion.world
    yield {{"host": "first", "ranks": 1, "step_seconds": 1.0}}
    {fault}
    world.allreduce(np.ones(100_000))

evidence.PARTS = tuple(part._replace(seconds={limit}) for part in evidence.PARTS)
if "{fault}" != "pass":
    evidence.GRACE = 2.0
    kept = [part for part in evidence.PARTS if part.name == "meshes"]
    empty = [part._replace(seconds=0, measure=lambda _: ()) for part in evidence.PARTS[1:] if part.name != "meshes"]
    evidence.PARTS = (evidence.PARTS[0]._replace(seconds=1, measure=bad), *kept, *empty)
main(["doctor", "--report", "it.html"])
"""


@pytest.fixture
def report(launch, tmp_path):
    """Runs the command with few sizes, and perhaps with a fault in its first part. Gives its code and its parts."""

    def run(ranks, fault="pass", limit=LIMIT, **environment):
        (tmp_path / "program.py").write_text(PROGRAM.format(fault=fault, limit=limit))
        process = launch(ranks, "program.py", **environment)
        out, err = process.communicate(timeout=3 * LIMIT)
        print(out, err)
        parts = json.loads((tmp_path / "it.json").read_text())["parts"]
        return process.returncode, {part["name"]: part for part in parts}

    return run


def test_a_job_of_uneven_nodes(report, tmp_path):
    code, parts = report(3, MPITRAIN_RANKS_PER_NODE="2")
    assert code == 0
    assert [node["ranks"] for node in parts["nodes"]["records"]] == [2, 1]
    for name, ranks in (("within a node", 2), ("between nodes", 3)):
        records = parts[name]["records"]
        assert {record["collective"] for record in records} == set(BENCHED)
        assert {record["ranks"] for record in records} == {ranks}
        assert all(record["library_median_us"] > 0 for record in records)
    assert parts["meshes"]["verdict"] == "OK" and len(parts["meshes"]["records"]) == 7
    assert [(one["ranks"], one["nodes"]) for one in parts["scaling"]["records"]] == [(1, 1), (2, 1), (3, 2)]
    (table,) = read_tables(tmp_path / "it.tuning.json")
    assert (table.place.ranks, table.place.nodes) == (3, 2)
    assert table.collectives["allreduce"].nbytes == (1024, 16384)
    assert read(str(tmp_path / "it.network.toml")) is not None


@pytest.mark.parametrize(
    ("name", "limit"), [("within a node", {"IMPLAUSIBLE": "0"}), ("calibration", {"LEAST_LATENCY": "1"})]
)
def test_implausible_times_leave_no_table_and_no_advice_to_keep_one(report, tmp_path, name, limit):
    code, parts = report(2, **limit)
    assert code == 0 and "which is not plausible" in parts[name]["text"]
    assert parts["tuning"]["text"] == f"not run: the times of the part '{name}' are not plausible"
    assert {file.name for file in tmp_path.glob("it.*")} == {"it.html", "it.json"}
    assert "tuning.json" not in (tmp_path / "it.html").read_text()


def test_alone_it_says_what_needs_more_ranks(report):
    code, parts = report(0)
    assert (code, parts["nodes"]["verdict"]) == (0, "OK")
    assert parts["meshes"]["text"] == "not run: it needs 2 or more ranks"


def test_without_mpi_there_is_a_page_all_the_same(report):
    code, parts = report(2, MPI4PY_LIBMPI="/nowhere/libmpi.so")
    assert code != 0 and parts["start"]["verdict"] == "FAIL"


def test_a_rank_that_raises_alone_is_a_row_without_anything_private(report, tmp_path):
    fault = "assert world.rank != 1, os.path.abspath(os.environ['USER']) + ' of zaphod, with ' + os.environ['A_TOKEN']"
    code, parts = report(3, fault, USER="zaphod", LOGNAME="zaphod", A_TOKEN="s3cr3t-t0k3n")
    assert (code, parts["nodes"]["verdict"], parts["meshes"]["verdict"]) == (1, "FAIL", "OK")
    assert parts["nodes"]["text"].startswith("rank 1: AssertionError: <path> of <user>, with <secret>. Until then: ")
    for file in tmp_path.glob("it.*"):
        assert not re.search(f"zaphod|s3cr3t|{re.escape(str(tmp_path))}|{re.escape(sys.prefix)}", file.read_text())


@pytest.mark.parametrize("per_node", ["3", "1"])
def test_a_part_that_waits_in_vain_is_interrupted(report, per_node):
    code, parts = report(3, "time.sleep(3600 * (world.rank == 2))", MPITRAIN_RANKS_PER_NODE=per_node)
    assert (code, parts["meshes"]["verdict"]) == (1, "OK")
    assert parts["nodes"]["text"].startswith("interrupted after 3 s")


@pytest.mark.parametrize(
    "fault",
    [
        "world.rank == 1 and os.kill(os.getpid(), signal.SIGKILL)",
        "world.rank == 1 and world.library_comm.Barrier()",
    ],
)
def test_a_part_that_ends_the_job_is_named_on_the_page(report, tmp_path, fault):
    code, parts = report(2, fault, limit=6)  # the watch ends the job after the longest part's time
    assert code != 0
    assert (parts["nodes"]["verdict"], parts["meshes"]["text"]) == ("FAIL", "not run")
    assert "has not ended: it still runs, or the job has stopped in it" in (tmp_path / "it.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["--report", "it.json"], "--report it.json: expected a name that ends in .html, such as cluster.html"),
        (["--report", "no/it.html"], "--report no/it.html: expected a file in a folder where you can write"),
        (
            ["--report", "it.html", "--json", "it.json"],
            "--json it.json: --report writes this file; omit --json, or name another",
        ),
    ],
)
def test_bad_files(mpitrain, arguments, line):
    code, _, err = mpitrain("doctor", *arguments, ranks=2)
    assert (code, err.count("mpitrain: "), f"mpitrain: {line}\n" in err) == (2, 1, True)
