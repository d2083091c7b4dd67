"""What is said of the nodes and links of a job, who meets whom, and what that costs a rank."""

import math
import os
import shutil
import subprocess
import sys
from statistics import median
from types import SimpleNamespace

import pytest

pytest.importorskip("mpi4py.MPI", reason="needs an MPI library")

from fake_job import Aborted, FakeJob

from mpitrain.engines.mpi import clock, preflight, tree
from mpitrain.engines.mpi.preflight import Link, differences, judged, partners
from mpitrain.engines.watch.sites import PACKAGE
from mpitrain.launch.installation import installation


@pytest.fixture
def job(monkeypatch):
    """Makes a fake job. It notes the ranks that read their installation in `readers`, and last words in `said`."""

    def make(size, per_node, edited=(), **options):
        job = FakeJob(size, per_node, **options)
        job.readers, job.said = [], []

        def read():
            job.readers.append(job.rank)
            return {"mpitrain": "edited" if job.rank // per_node in edited else "0.4"}

        for module in (preflight, tree, clock):
            monkeypatch.setattr(module, "MPI", job)
            monkeypatch.setattr(module, "time", job)
        fakes = {
            "platform": SimpleNamespace(node=job.Get_processor_name), "installation": read, "fingerprint": lambda: 0,
            "say_last": job.said.append, "ROUND_TRIPS": 1, "LARGE": 1 << 14, "CROWDED": False,
        }  # fmt: skip
        for name, fake in fakes.items():
            monkeypatch.setattr(preflight, name, fake)
        return job

    return make


def fault_of(job, absent=()):
    with pytest.raises(Aborted):
        job.run(lambda: preflight.preflight(None), absent)
    return job.said[0].removeprefix("mpitrain: preflight: ").partition("; ")[0]


@pytest.mark.parametrize("nodes", [*range(1, 34), 512, 4096])
def test_nodes_meet_in_few_rounds_that_join_them_all(nodes):
    firsts = [8 * node for node in range(nodes)]
    plans = {rank: partners(firsts, rank) for rank in firsts}
    joined = {0}
    for rank, others in plans.items():
        assert len(others) <= math.ceil(math.log2(nodes)) + 4
        assert all(other is None or plans[other][number] == rank for number, other in enumerate(others))
        assert nodes > 8 or sorted(other for other in [rank, *others] if other is not None) == firsts
        assert rank in joined
        joined.update(others)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 1000, 32768])
def test_the_tree_reaches_each_rank_once_with_few_peers(size):
    below = [tree.children(rank, size) for rank in range(size)]
    assert sorted(child for children in below for child in children) == list(range(1, size))
    assert all(tree.parent(child) == rank for rank, children in enumerate(below) for child in children)
    assert max(map(len, below)) == math.ceil(math.log2(size))


@pytest.mark.thorough(except_for=["3-1"])
@pytest.mark.parametrize(("size", "per_node"), [(2, 2), (3, 1), (5, 2), (16, 8), (128, 8), (1024, 8)])
def test_the_preflight_costs_a_rank_few_peers_and_bytes(job, capsys, size, per_node):
    job = job(size, per_node)
    job.run(lambda: preflight.preflight(None))
    assert capsys.readouterr().out.startswith(f"preflight: {size} ranks on ")
    assert sorted(job.readers) == list(range(0, size, per_node))
    assert max(map(len, job.peers.values())) <= math.log2(size) + 5
    moved = job.bytes[tree.REPORT] + job.bytes[tree.ORDER]
    assert median(moved.values()) < 1500 and max(moved.values()) < 1000 + 120 * size


def test_the_preflight_names_what_is_wrong(job):
    assert (
        fault_of(job(64, 4, edited=[5]))
        == "the ranks differ in mpitrain: 0.4 on ranks 0-19, 24-63, edited on ranks 20-23"
    )
    assert fault_of(job(64, 4), absent=[22]) == "rank 20 on n5 hears nothing from rank 22 within 20 s"
    cut = job(64, 4, passes=lambda source, target, nbytes: {source // 4, target // 4} != {3, 5})
    assert fault_of(cut) == "no messages pass between n3 and n5 within 20 s"
    assert cut.monotonic() < 2 * preflight.DEADLINE  # simulated seconds, though the two meet in round 5
    narrow = job(12, 4, passes=lambda source, target, nbytes: nbytes < 10_000 or 8 not in (source, target))
    assert fault_of(narrow).endswith("pass between n0 and n2, n1 and n2 within 20 s")


@pytest.mark.parametrize(("size", "per_node"), [(1, 1), (3, 1), (5, 2), (8, 3), (128, 6), (512, 32)])
def test_all_clocks_read_like_the_first_through_few_peers(job, size, per_node):
    job = job(size, per_node)
    offsets = job.run(lambda: clock.clock_offset(job))
    assert list(offsets.values()) == pytest.approx([-100 * (rank // per_node) for rank in range(size)], abs=1e-3)
    assert not any(offsets[rank] for rank in range(per_node))
    assert all(len(peers) <= math.ceil(math.log2(size)) for peers in job.peers.values())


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
    (tmp_path / "mpitrain" / "training" / "bar.py").write_text("# changed\n")
    program = "from mpitrain.launch.installation import installation; print(installation()['mpitrain'])"
    told = subprocess.run(
        [sys.executable, "-P", "-c", program], env=os.environ | {"PYTHONPATH": str(tmp_path)}, cwd=tmp_path,
        capture_output=True, text=True, check=True,
    ).stdout.strip()  # fmt: skip
    own = installation()["mpitrain"]
    assert told.partition(",")[0] == own.partition(",")[0]  # the version, and the number of files
    assert told != own
