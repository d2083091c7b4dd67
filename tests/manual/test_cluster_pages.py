"""The commands of the manual that need several hosts, or SLURM. The suite `docs` only prints their job scripts."""

import os
import re
import shlex
import shutil
import sys

import pytest
from page_reader import put_on_path, shell
from page_steps import ROOT, commands_of
from slurm_cluster import Cluster

sys.path.insert(0, str(ROOT / "benchmarks" / "hosts"))
import hosts as emulated

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.skipif(
        os.geteuid() != 0 or shutil.which("slurmd", path=f"{os.environ['PATH']}:/usr/sbin") is None,
        reason="needs root and slurm-wlm, munge, libpmix-dev, iproute2",
    ),
]


@pytest.mark.parametrize("command", commands_of("slurm"))
def test_a_command_trains_on_hosts(tmp_path, tmp_path_factory, command):
    """The hosts a, b, ... are h1, h2, ..., with one rank each."""
    command = re.sub(r"\b([a-e]):\d+", lambda host: f"h{'abcde'.index(host[1]) + 1}:1", command)
    with emulated.up(5, None, 1500) as hosts:
        path = put_on_path(tmp_path_factory.mktemp("bin"), ssh=f'exec {hosts.agent} "$@"')
        assert "summary" in shell(f"ssh h1 {shlex.quote(command)} --steps 2", tmp_path, PATH=path, **emulated.SETTINGS)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("slurm"), nodes=5, cores=1)
    yield cluster
    cluster.close()


@pytest.mark.parametrize(
    "command", [one for one in commands_of("docs") if re.match(r"mpitrain submit (?!.*(dry-run|doctor))", one)]
)
def test_a_submitted_job_completes(cluster, tmp_path, command):
    """tests/clusters has the doctor's report."""
    words = shlex.split(re.sub(r"--ranks-per-node \d+", "--ranks-per-node 1", command))
    cluster.wait(cluster.idle)
    job = re.match(r"job (\d+)", cluster(sys.executable, "-m", *words, "--steps", "2", PWD=str(tmp_path)))[1]
    cluster.wait(lambda: cluster.state(job))
    assert cluster.state(job) == "COMPLETED", [log.read_text() for log in tmp_path.glob("*.out")]
    assert [*tmp_path.rglob("summary.json")]
