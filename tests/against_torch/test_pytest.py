"""Under `exec --torch -m pytest` a test that fails, on any rank and in any way, ends no other test."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.torch

SUPPORT = Path(__file__).parents[1] / "support"
BIN = Path(sys.executable).parent


def run(folder, ranks, *arguments, **environment):
    """Run pytest in `folder`; with 0 ranks as it is."""
    ours = [BIN / "mpitrain", "run", "-n", str(ranks), "exec", "--torch"]
    known = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1", "GLOO_SOCKET_IFNAME": "lo"}
    known |= {"TMPDIR": str(folder), "MPITRAIN_STALL_WARN": "3", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(
        [*(ours if ranks else [sys.executable]), "-m", "pytest", "--junitxml=marks.xml", "--color=no", *arguments],
        cwd=folder, env=os.environ | known | environment, text=True, capture_output=True, timeout=LIMIT,
    )  # fmt: skip


def marks(folder):
    """Return each test's message of failure; "" if it has passed."""
    cases = ElementTree.parse(folder / "marks.xml").iter("testcase")
    return {case.get("name"): "".join(one.get("message") or one.tag for one in case) for case in cases}


@pytest.mark.torch(one_in=3)
@pytest.mark.parametrize(("ranks", "per_node"), [(2, 2), (3, 1), (5, 2)])
def test_tests_for_torchrun_fail_one_by_one(tmp_path, ranks, per_node):
    shutil.copy(SUPPORT / "torch_assignment.py", tmp_path)
    done = run(tmp_path, ranks, "torch_assignment.py", MPITRAIN_RANKS_PER_NODE=str(per_node))
    assert done.returncode == 1 and done.stdout.count("10 failed, 5 passed, 1 xfailed") == 1, done.stdout + done.stderr
    found = marks(tmp_path)
    for name, message in found.items():
        assert ("right" in name) == (not message), name
        assert ("one_rank" in name) == message.startswith("AssertionError: the last rank"), name
    assert f"This is the report of rank {ranks - 1} of {ranks}." in done.stdout
    assert "count=3" in found["test_different_calls"]
    assert "rank 0: waiting in recv from rank 1, tag 0, called at torch_assignment.py:" in found["test_deadlock"]


def test_tests_that_spawn_have_the_results_that_they_have_over_gloo(tmp_path):
    shutil.copy(SUPPORT / "torch_assignment_spawning.py", tmp_path)
    run(tmp_path, 0, "torch_assignment_spawning.py", "-k", "1-None or catches")
    expected = {name: message.partition(":")[0] for name, message in marks(tmp_path).items()}
    done = run(tmp_path, 2, "torch_assignment_spawning.py")
    assert done.returncode == 1 and "6 failed, 3 passed" in done.stdout, done.stdout + done.stderr
    found = marks(tmp_path)
    assert len(expected) == 2 and {name: found[name].partition(":")[0] for name in expected} == expected
    assert [name for name in found if not found[name]] == [
        "test_sum[None-None]",
        "test_the_parent_catches",
        "test_at_last",
    ]
    assert "-- Process 1 terminated" in found["test_sum[None-1]"] and "rank 0 prints\nrank 1 prints" in done.stdout


def test_all_ranks_stop_at_the_first_failure_if_asked(tmp_path):
    shutil.copy(SUPPORT / "torch_assignment.py", tmp_path)
    done = run(tmp_path, 2, "torch_assignment.py", "-x")
    assert done.returncode == 1 and "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr


def test_a_rank_that_is_slow_with_its_report_does_not_end_the_job(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "import os, time\ndef pytest_runtest_makereport(call):\n"
        "    time.sleep(12 if call.when == 'call' and os.environ['RANK'] == '0' else 0)\n"
    )
    (tmp_path / "test_one.py").write_text("import os\ndef test_it(): assert os.environ['RANK'] == '0'\n")
    done = run(tmp_path, 2)
    assert done.returncode == 1 and "1 failed in" in done.stdout, done.stdout + done.stderr


def test_ranks_that_collect_different_tests_are_named(tmp_path):
    (tmp_path / "test_apart.py").write_text("import os\n1 / (1 - int(os.environ['RANK']))\ndef test_it(): pass\n")
    done = run(tmp_path, 2)
    assert done.returncode == 2 and "ZeroDivisionError" in done.stdout, done.stdout + done.stderr
    assert "rank 0 has collected 1 tests, but rank 1 has collected 0 tests and an error" in done.stdout


ON_ONE_RANK = """\
import os, unittest, pytest, torch.multiprocessing as mp
FIRST = os.environ["RANK"] == "0"
def child(rank): pass
def test_right_spawn():
    try:
        mp.spawn(child, nprocs=2)
    finally:
        assert FIRST, "only the parent counts"
def test_after_a_spawn(): assert os.environ["RANK"] == "0", "rank 1"
@pytest.mark.xfail(FIRST, reason="on rank 0 only")
def test_beside_an_expected_failure(): assert False, "rank 1"
def test_before_a_subtest(subtests):
    assert FIRST, "rank 1"
    with subtests.test(): pass
def test_in_subtests(subtests):
    for number in range(3):
        with subtests.test(number=number): assert FIRST, "rank 1"
class Case(unittest.TestCase):
    def test_before_a_unittest_subtest(self):
        assert FIRST, "rank 1"
        with self.subTest(): pass
    def test_in_a_unittest_subtest(self):
        with self.subTest(): assert FIRST, "rank 1"
def test_right_at_last(): pass
"""


def test_nothing_hides_a_failure_on_one_rank(tmp_path):
    (tmp_path / "test_it.py").write_text(ON_ONE_RANK)
    done = run(tmp_path, 2)
    assert done.returncode == 1 and "6 failed, 2 passed" in done.stdout, done.stdout + done.stderr
    for name, message in marks(tmp_path).items():
        assert message.startswith("AssertionError: rank 1") if "right" not in name else not message, name
    assert "test_in_subtests (number=2)" in done.stdout


def test_subtests_that_fail_on_one_rank_count_for_maxfail_on_all(tmp_path):
    (tmp_path / "test_it.py").write_text(ON_ONE_RANK)
    done = run(tmp_path, 2, "--maxfail=2", "-k", "in_subtests or at_last")
    assert done.returncode == 1 and "1 failed, 6 deselected" in done.stdout, done.stdout + done.stderr
