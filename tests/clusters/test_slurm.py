"""Jobs on a real SLURM: submitted in one line, cut short in every way, and finished all the same."""

import json
import os
import re
import shlex
import shutil
import sys

import pytest
from slurm_cluster import Cluster

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.skipif(
        os.geteuid() != 0 or shutil.which("slurmd", path=f"{os.environ['PATH']}:/usr/sbin") is None,
        reason="needs root and slurm-wlm, munge, libpmix-dev",
    ),
]
PROGRAM = (sys.executable, "-m", "mpitrain")
SHORT = ("--hidden", "8", "--global-batch", "500", "--epochs", "1", "--progress", "plain")
LONG = ("--hidden", "8", "--global-batch", "5", "--progress", "plain", "--save-every", "50", "--epochs", "1")
"""A thousand steps, of 10 to 40 ms each on as many ranks as here."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("slurm"))
    yield cluster
    cluster.close()


@pytest.fixture
def submit(cluster, tmp_path):
    """Submits a training; gives the number of the job, the folder of its run and the file of its output."""

    def submit(*options):
        cluster.wait(cluster.idle, 60)
        told = cluster(*PROGRAM, "submit", "--ranks-per-node", "2", *options, PWD=str(tmp_path))
        number, run, log = re.match(r"job (\d+): its run is (.*), its output (.*)\n", told).groups()
        return number, tmp_path / run, tmp_path / log

    return submit


@pytest.fixture
def chained(cluster, submit):
    """A job at work where jobs may not be requeued."""
    settings = cluster.folder / ".config" / "mpitrain.toml"
    settings.parent.mkdir(exist_ok=True)
    settings.write_text("[submit]\nrequeue = false\n")
    job, run, log = submit("--nodes", "1", "--no-preflight", *LONG)
    settings.unlink()
    cluster.wait(lambda: steps(run) > 20, 40, log)
    return job, run, log


def summary(run):
    return json.loads((run / "summary.json").read_text())


def steps(run):
    """So far."""
    metrics = run / "metrics.jsonl"
    return metrics.read_text().count('"kind": "step"') if metrics.exists() else 0


def test_a_job_from_the_login_node_to_a_trained_model(cluster, submit):
    job, run, log = submit("--nodes", "2-3", "--time", "5", *SHORT)
    cluster.wait(lambda: cluster.state(job), 60, log)
    assert cluster.state(job) == "COMPLETED", log.read_text()
    assert "preflight: 6 ranks on 3 nodes are alike, links carry" in log.read_text()
    assert (summary(run)["ranks"], summary(run)["steps"]) == (6, 10)
    job, again, log = submit("--nodes", "1", "--resume", str(run), "--epochs", "2")
    cluster.wait(lambda: cluster.state(job), 60, log)
    assert cluster.state(job) == "COMPLETED", log.read_text()
    assert (again, summary(run)["ranks"], summary(run)["steps"]) == (run, 2, 20)


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        (("--nodes", "9"), "sbatch: no partition has 9 nodes with cores for 2 ranks each"),
        (("--nodes", "1", "--ranks-per-node", "64"), "sbatch: no partition has 1 nodes with cores for 64 ranks each"),
    ],
)
def test_what_no_nodes_could_ever_run_is_refused(cluster, options, fault):
    command = shlex.join([*PROGRAM, "submit", "--ranks-per-node", "2", *options])
    assert fault in cluster("sh", "-c", f"{command} 2>&1; true")


def test_an_array_of_runs(cluster, submit):
    job, run, log = submit("--nodes", "1", "--array", "lr=0.1,0.02", "--no-preflight", *SHORT)
    runs = [run.with_name(f"mlp-{job}-{task}") for task in range(2)]
    cluster.wait(lambda: all((each / "summary.json").exists() for each in runs), 60, log)
    assert [
        "lr = 0.1\n" in (runs[0] / "config.toml").read_text(),
        "lr = 0.02\n" in (runs[1] / "config.toml").read_text(),
    ]


def test_at_its_limit_a_job_comes_back_on_the_nodes_that_are_left(cluster, submit):
    """The real limit, of one minute: the least that SLURM knows. Its signal may come half a minute early."""
    settings = cluster.folder / ".config" / "mpitrain.toml"
    settings.parent.mkdir(exist_ok=True)
    settings.write_text('[submit]\nsignal = "B:USR1@20"\nsetup = "echo set up"\n')
    job, run, log = submit("--nodes", "2-4", "--time", "1", *LONG[:-2], "--epochs", "3")
    settings.unlink()
    cluster.wait(lambda: log.exists() and "preflight: " in log.read_text(), 40, log)
    cluster("scontrol", "update", "nodename=n3", "state=drain", "reason=test")
    cluster.wait(lambda: (run / "summary.json").exists() or "start 1:" in log.read_text(), 90, log)
    cluster.wait(lambda: f"{run.parent.name}/{run.name} continues at step" in log.read_text(), 40, log)
    cluster("scancel", job)
    cluster("scontrol", "update", "nodename=n3", "state=resume")
    text = log.read_text()
    assert text.startswith("set up\n") and "preflight: 8 ranks on 4 nodes" in text, text
    saved = re.search(r"mpitrain: saved at step (\d+)", text)[1]
    assert f"continues at step {saved} of 3000\n" in text and "preflight: 6 ranks on 3 nodes" in text, text


def test_after_a_nodes_failure_a_job_goes_on_from_its_last_checkpoint(cluster, submit):
    job, run, log = submit("--nodes", "2-3", "--time", "9", "--no-preflight", *LONG)
    cluster.wait(lambda: steps(run) > 100, 40, log)
    cluster("scontrol", "update", "nodename=n2", "state=down", "reason=test")
    cluster.wait(lambda: "continues at step" in log.read_text(), 60, log)
    cluster("scontrol", "update", "nodename=n2", "state=resume", code=None)  # it may be back already
    cluster.wait(lambda: cluster.state(job) == "COMPLETED", 120, log)
    step = int(re.search(r"continues at step (\d+) of 1000", log.read_text())[1])
    assert step >= 50  # the ranks that are left may save themselves once more
    assert (summary(run)["steps"], steps(run)) == (1000, 1000)


def test_a_job_that_makes_room_for_an_urgent_one_continues_later(cluster, submit):
    job, run, log = submit("--nodes", "2", "--time", "9", "--no-preflight", *LONG)
    cluster.wait(lambda: steps(run) > 100, 40, log)
    cluster("sbatch", "--partition=urgent", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=sleep 2")
    cluster.wait(lambda: "continues at step" in log.read_text(), 60, log)
    cluster.wait(lambda: cluster.state(job) == "COMPLETED", 90, log)
    assert int(re.search(r"continues at step (\d+) of 1000", log.read_text())[1]) >= 50
    assert (summary(run)["steps"], steps(run)) == (1000, 1000)


def test_where_jobs_may_not_be_requeued_the_next_one_continues(cluster, chained):
    job, run, log = chained
    cluster("scancel", "--batch", "--signal=USR1", job)  # as before the limit
    cluster.wait(lambda: (run / "summary.json").exists(), 90, log)
    assert cluster.state(job) == "FAILED" and summary(run)["steps"] == 1000
    cluster.wait(lambda: not cluster("squeue", "-h"), 20)  # the one after that is gone, too


def test_a_cancelled_job_takes_the_next_one_along(cluster, chained):
    job, run, log = chained
    assert len(cluster("squeue", "-h").splitlines()) == 2
    cluster("scancel", job)
    cluster.wait(lambda: not cluster("squeue", "-h"), 30, log)
    assert not (run / "summary.json").exists()


def test_the_wrong_kind_of_srun_is_refused_with_the_right_one(cluster, tmp_path):
    told = cluster("srun", "-N2", "--mpi=pmi2", *PROGRAM, *SHORT, code=2, PWD=str(tmp_path))
    assert "launch with srun --mpi=pmix, or with `mpitrain run -n 2`, which finds the right one" in told
    assert not (tmp_path / "runs").exists()
