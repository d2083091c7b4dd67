"""What is said of the nodes and links of a job, and that all of them meet."""

import os
import shutil
import subprocess
import sys

import pytest

pytest.importorskip("mpi4py.MPI", reason="needs an MPI library")

from mpitrain.engines.mpi.preflight import Link, differences, judged, partners
from mpitrain.engines.watch.sites import PACKAGE
from mpitrain.launch.installation import installation


@pytest.mark.parametrize("nodes", range(1, 34))
def test_everybody_meets_everybody_once(nodes):
    firsts = [4 * node for node in range(nodes)]
    plans = {rank: partners(firsts, rank) for rank in firsts}
    for rank, others in plans.items():
        assert sorted(other for other in others if other is not None) == [first for first in firsts if first != rank]
        assert all(other is None or plans[other][number] == rank for number, other in enumerate(others))


def test_slow_and_broken_links_are_named():
    hosts = ["a", "b", "c"]
    good = [Link((0, 1), 1e-5, 9e8), Link((0, 2), 2e-5, 1e9)]
    assert judged([], hosts) == (False, "")
    assert judged([*good, Link((1, 2), 1e-5, 8e8)], hosts) == (False, ", links carry 900 MB/s, 20 us at most")
    assert judged([*good, Link((1, 2), 1e-5, 2e8)], hosts)[1].endswith("; SLOW: b and c (200 MB/s)")
    assert judged([*good, Link((1, 2), 1e-5, None)], hosts) == (
        True, "small messages, but none of 4 MiB, pass between b and c within 20 s"
    )  # fmt: skip
    assert judged([*good, Link((1, 2), None, None)], hosts)[1] == "no messages pass between b and c within 20 s"


def test_ranks_that_differ_are_named():
    one, other = {"host": "a", "numpy": "2.1", "data": "3 files"}, {"host": "b", "numpy": "2.3", "data": "3 files"}
    assert differences([one, one, {**one, "host": "b"}]) == ""
    assert differences([one, one, other]) == "numpy: 2.1 on ranks 0, 1, 2.3 on rank 2"


def test_a_copy_of_mpitrain_that_differs_in_any_file_is_another(tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "mpitrain", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "mpitrain" / "training" / "batches.py").write_text("# changed\n")
    program = "from mpitrain.launch.installation import installation; print(installation()['mpitrain'])"
    told = subprocess.run(
        [sys.executable, "-P", "-c", program], env=os.environ | {"PYTHONPATH": str(tmp_path)}, cwd=tmp_path,
        capture_output=True, text=True, check=True,
    ).stdout.strip()  # fmt: skip
    own = installation()["mpitrain"]
    assert told.partition(",")[0] == own.partition(",")[0]  # the version, and the number of files
    assert told != own
