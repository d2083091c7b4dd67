"""Jobs on a real SLURM: submitted in one line, cut short in every way, and finished all the same."""

import json
import os
import pty
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import job_histories
import job_study
import pytest
from deadlines import LIMIT
from failing_hosts import send, undisturbed
from slurm_cluster import Cluster
from suites import FULL

from mpitrain.launch.library import description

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

SLOWED = ("--slow", "0:25", *LONG)
"""The same for a test that must act in the midst of them: a fast machine would end them within seconds."""


def on_any_library(*cases):
    """Return the cases so that the first runs on the other MPI libraries, too; with FULL=1 all do."""
    arguments = [case if isinstance(case, tuple) else (case,) for case in cases]
    count = len(cases) if FULL else 1
    return [*(pytest.param(*one, marks=pytest.mark.any_library) for one in arguments[:count]), *cases[count:]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("slurm"))
    yield cluster
    cluster.close()


@pytest.fixture
def submit(cluster, tmp_path):
    """Submits a training; gives the number of the job, the folder of its run and the file of its output."""

    def submit(*options, **environment):
        cluster.wait(cluster.idle)
        told = cluster(*PROGRAM, "submit", "--ranks-per-node", "2", *options, PWD=str(tmp_path), **environment)
        number, run, log = re.match(r"job (\d+): its run is (.*), its output (.*)\n", told).groups()
        return number, tmp_path / run, tmp_path / log

    return submit


@pytest.fixture
def chained(cluster, submit):
    """A job at work where jobs may not be requeued."""
    settings = cluster.folder / ".config" / "mpitrain.toml"
    settings.parent.mkdir(exist_ok=True)
    settings.write_text('[submit]\nrequeue = false\nexport = "NONE"\n')
    job, run, log = submit("--nodes", "1", "--no-preflight", *SLOWED)
    settings.unlink()
    cluster.wait(lambda: steps(run) > 20, log)
    return job, run, log


@pytest.fixture
def site(cluster):
    """Writes the table [submit]."""
    settings = cluster.folder / ".config" / "mpitrain.toml"
    settings.parent.mkdir(exist_ok=True)
    yield lambda text: settings.write_text(f"[submit]\n{text}\n")
    settings.unlink(missing_ok=True)


def summary(run):
    return json.loads((run / "summary.json").read_text())


def steps(run):
    """So far."""
    metrics = run / "metrics.jsonl"
    return metrics.read_text().count('"kind": "step"') if metrics.exists() else 0


def lines_of(run):
    metrics = run / "metrics.jsonl"
    return [json.loads(line) for line in metrics.read_text().split("\n")[:-1]] if metrics.exists() else []


def processes_with(marks):
    """Return the numbers of the processes that have all these variables."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if marks <= set((entry / "environ").read_text(errors="replace").split("\0")):
                found.append(int(entry.name))
    return found


@pytest.mark.any_library
def test_a_job_from_the_login_node_to_a_trained_model(cluster, submit):
    job, run, log = submit("--nodes", "2-3", "--time", "5", *SHORT)
    cluster.wait(lambda: cluster.state(job), log)
    assert cluster.state(job) == "COMPLETED", log.read_text()
    assert "preflight: 6 ranks on 3 nodes are alike, links carry" in log.read_text()
    assert (summary(run)["ranks"], summary(run)["steps"]) == (6, 10)
    job, again, log = submit("--nodes", "1", "--resume", str(run), "--epochs", "2")
    cluster.wait(lambda: cluster.state(job), log)
    assert cluster.state(job) == "COMPLETED", log.read_text()
    assert (again, summary(run)["ranks"], summary(run)["steps"]) == (run, 2, 20)


def test_shards_within_nodes_and_diloco_between_them(cluster, submit):
    between = ("--strategy", "diloco(every=2)", "--compress", "bf16")
    job, run, log = submit("--nodes", "2", "--mesh", "data=2,shard=2", "--shard", "parameters", *between, *SHORT)
    cluster.wait(lambda: cluster.state(job), log)
    assert cluster.state(job) == "COMPLETED", log.read_text()
    assert (summary(run)["mesh"], summary(run)["steps"]) == ("data=2,shard=2", 10)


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
    cluster.wait(lambda: all((each / "summary.json").exists() for each in runs), log)
    assert "lr = 0.1\n" in (runs[0] / "config.toml").read_text()
    assert "lr = 0.02\n" in (runs[1] / "config.toml").read_text()


def test_jobs_join_one_run_and_one_that_is_warned_comes_back(cluster, submit):
    options = "--strategy", "diloco", "--join", "common", *LONG[:-4], "--epochs", "1000"
    job, run, log = submit("--jobs", "3", "--nodes", "1", "--no-preflight", *options)

    def events(word):
        return {line["event"].split()[0] for line in lines_of(run) if word in line.get("event", "")}

    try:
        cluster.wait(lambda: any(line.get("members") == 3 for line in lines_of(run)), log)
        cluster("scancel", "--batch", "--signal=USR1", f"{job}_0")
        cluster.wait(lambda: events("leaves") and len(events("joins, with 2 ranks")) == 4, log)
    finally:
        cluster("scancel", job)
    assert "goes back into the queue" in log.with_name(f"mlp-{job}-0.out").read_text()
    assert "accuracy" in cluster(*PROGRAM, "eval", str(run))


def test_at_its_limit_a_job_comes_back_on_the_nodes_that_are_left(cluster, submit):
    """The real limit, of one minute: the least that SLURM knows. Its signal may come half a minute early."""
    settings = cluster.folder / ".config" / "mpitrain.toml"
    settings.parent.mkdir(exist_ok=True)
    settings.write_text('[submit]\nsignal = "B:USR1@20"\nsetup = "echo set up"\n')
    job, run, log = submit("--nodes", "2-4", "--time", "1", *LONG[:-2], "--epochs", "100")
    settings.unlink()
    cluster.wait(lambda: log.exists() and "preflight: " in log.read_text(), log)
    cluster("scontrol", "update", "nodename=n3", "state=drain", "reason=test")
    try:
        cluster.wait(lambda: "start 1:" in log.read_text(), log)
        cluster.wait(lambda: f"{run.parent.name}/{run.name} continues at step" in log.read_text(), log)
    finally:  # the next tests need all nodes
        cluster("scancel", job)
        cluster("scontrol", "update", "nodename=n3", "state=resume")
    text = log.read_text()
    assert text.startswith("set up\n") and "preflight: 8 ranks on 4 nodes" in text, text
    saved = re.search(r"mpitrain: saved at step (\d+)", text)[1]
    assert f"continues at step {saved} of 100000\n" in text and "preflight: 6 ranks on 3 nodes" in text, text


def test_after_a_nodes_failure_a_job_goes_on_from_its_last_checkpoint(cluster, submit):
    job, run, log = submit("--nodes", "2-3", "--time", "9", "--no-preflight", *SLOWED)
    cluster.wait(lambda: steps(run) > 100, log)
    cluster("scontrol", "update", "nodename=n2", "state=down", "reason=test")
    cluster.wait(lambda: "continues at step" in log.read_text(), log)
    cluster("scontrol", "update", "nodename=n2", "state=resume", code=None)  # it may be back already
    cluster.wait(lambda: cluster.state(job) == "COMPLETED", log)
    step = int(re.search(r"continues at step (\d+) of 1000", log.read_text())[1])
    assert step >= 50  # the ranks that are left may save themselves once more
    assert (summary(run)["steps"], steps(run)) == (1000, 1000)


def test_a_job_that_loses_the_processes_of_a_node_goes_on_though_slurm_sees_no_failure(cluster, submit):
    job, run, log = submit("--nodes", "2", "--time", "9", "--no-preflight", *SLOWED)
    cluster.wait(lambda: steps(run) > 100, log)
    marks = {f"SLURM_CONF={cluster.environment['SLURM_CONF']}", f"SLURM_JOB_ID={job}", "SLURM_NODEID=1"}
    send(processes_with(marks), signal.SIGKILL)
    cluster.wait(lambda: "continues at step" in log.read_text(), log)
    assert re.search(r"mpitrain: host n\d was lost, with ranks? ", log.read_text())
    cluster("scancel", job)


@pytest.mark.parametrize("failure", on_any_library("processes", "down", "rank"))
def test_a_job_that_survives_goes_on_within_its_nodes(cluster, submit, tmp_path, failure):
    """A spare node takes the place of one that SLURM marks as down, or whose processes are killed."""
    training = ("--hidden", "8", "--global-batch", "4", "--epochs", "1", "--reproducible", "--reproducible-parts", "4")
    options = ("--nodes", "2", "--survive", "--spare-nodes", "1", "--no-preflight", "--shard", "optimiser")
    job, run, log = submit(*options, *training, "--progress", "plain")
    cluster.wait(lambda: sum(line["seconds"] for line in lines_of(run)) > 6 or steps(run) > 900, log)
    marks = {f"SLURM_CONF={cluster.environment['SLURM_CONF']}", f"SLURM_JOB_ID={job}"}
    marks |= {"SLURMD_NODENAME=n2", "SLURM_PROCID=3"} if failure == "rank" else {"SLURMD_NODENAME=n2"}
    if failure == "down":
        cluster("scontrol", "update", "nodename=n2", "state=down", "reason=test")
    send(processes_with(marks), signal.SIGKILL)
    try:
        cluster.wait(lambda: cluster.state(job) not in ("", "RESIZING"), log)
    finally:
        cluster("scontrol", "update", "nodename=n2", "state=resume", code=None)
    text, found = log.read_text(), summary(run)
    assert cluster.state(job) == "COMPLETED" and "start 1:" not in text, text
    assert (found["ranks"], steps(run), len(found["failures"])) == (4, 1250, 1) and found["resumed_at"] > 0, text
    assert failure != "down" or found["failures"][0].endswith(", also on host n3"), text
    assert found["parameters_sha256"] == undisturbed(tmp_path, *training)["parameters_sha256"]
    cluster.wait(lambda: not processes_with(marks - {"SLURMD_NODENAME=n2"}), log)


def test_a_job_that_survives_is_requeued_if_its_first_node_is_lost(cluster, submit):
    job, run, log = submit("--nodes", "2", "--survive", "--no-preflight", *LONG[:-1], "99")
    cluster.wait(lambda: steps(run) > 100, log)
    try:
        cluster("scontrol", "update", "nodename=n1", "state=down", "reason=test")
        cluster.wait(lambda: "Restarts=1" in cluster("scontrol", "show", "job", job), log)
    finally:
        cluster("scancel", job)
        cluster("scontrol", "update", "nodename=n1", "state=resume", code=None)
        cluster.wait(cluster.idle)


def test_a_job_that_makes_room_for_an_urgent_one_continues_later(cluster, submit):
    job, run, log = submit("--nodes", "2", "--time", "9", "--no-preflight", *SLOWED)
    cluster.wait(lambda: steps(run) > 100, log)
    cluster("sbatch", "--partition=urgent", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=sleep 2")
    cluster.wait(lambda: "continues at step" in log.read_text(), log)
    cluster.wait(lambda: cluster.state(job) == "COMPLETED", log)
    assert int(re.search(r"continues at step (\d+) of 1000", log.read_text())[1]) >= 50
    assert (summary(run)["steps"], steps(run)) == (1000, 1000)


def test_a_job_that_is_preempted_with_a_grace_time_comes_back(cluster, submit):
    cluster("scontrol", "create", "PartitionName=grace", "Nodes=ALL", "GraceTime=120", "PreemptMode=REQUEUE")
    job, run, log = submit("-p", "grace", "--no-preflight", *SLOWED)
    cluster.wait(lambda: steps(run) > 20, log)
    cluster("sbatch", "--partition=urgent", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=true")
    cluster.wait(lambda: not cluster("squeue", "-h"), log)
    cluster("scontrol", "delete", "PartitionName=grace")
    assert cluster.state(job) == "COMPLETED" and summary(run)["resumed_at"] > 0, log.read_text()


FINISHES_IN_GRACE = """
import signal, time

heard = []
signal.signal(signal.SIGTERM, lambda number, frame: heard.append(number))
print("at work", flush=True)
while not heard:
    time.sleep(0.1)
"""


def test_a_program_that_leaves_its_work_in_a_grace_time_has_failed(cluster, site, tmp_path):
    site("requeue = true")
    (tmp_path / "own.py").write_text(FINISHES_IN_GRACE)
    cluster("scontrol", "create", "PartitionName=brief", "Nodes=ALL", "GraceTime=120", "PreemptMode=REQUEUE")
    told = cluster(*PROGRAM, "submit", "-p", "brief", "--ranks-per-node", "1", "own.py", PWD=str(tmp_path))
    job, log = re.fullmatch(r"job (\d+): its output is (.*)\n", told).groups()
    cluster.wait(lambda: (tmp_path / log).exists() and "at work" in (tmp_path / log).read_text())
    cluster("sbatch", "--partition=urgent", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=true")
    cluster.wait(lambda: not cluster("squeue", "-h"), tmp_path / log)
    cluster("scontrol", "delete", "PartitionName=brief")
    text = (tmp_path / log).read_text()
    assert "exit code 0 does not say that its work is finished" in text, text
    assert "ExitCode=143:0" in cluster("scontrol", "show", "job", job)


def test_where_jobs_may_not_be_requeued_the_next_one_continues(cluster, chained):
    job, run, log = chained
    cluster("scancel", "--batch", "--signal=USR1", job)  # as before the limit
    cluster.wait(lambda: (run / "summary.json").exists(), log)
    assert cluster.state(job) == "FAILED" and summary(run)["steps"] == 1000
    assert list(run.parent.iterdir()) == [run]
    cluster.wait(lambda: not cluster("squeue", "-h"))  # the one after that is gone, too


@pytest.mark.parametrize("event", ["preempted", "down"])
def test_where_jobs_may_not_be_requeued_the_next_one_follows_one_that_slurm_has_ended(cluster, site, submit, event):
    site("requeue = false")
    job, run, log = submit("--nodes", "2", "--ranks-per-node", "1", "--no-preflight", *SLOWED)
    cluster.wait(lambda: steps(run) > 60, log)
    try:
        if event == "down":
            cluster("scontrol", "update", "nodename=n2", "state=down", "reason=test")
        else:
            cluster("sbatch", "--partition=urgent", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=sleep 2")
        cluster.wait(lambda: not cluster("squeue", "-h"), log)
    finally:
        cluster("scontrol", "update", "nodename=n2", "state=resume", code=None)
    assert cluster.state(job) != "COMPLETED" and (run / "summary.json").exists(), log.read_text()
    assert summary(run)["resumed_at"] > 0


def test_run_starts_within_a_step_whose_memory_is_per_cpu(cluster, tmp_path):
    cluster.wait(cluster.idle)
    cluster("salloc", "-n1", "--mem-per-cpu=900", "srun", *PROGRAM, "run", *SHORT, "--folder", "run", PWD=str(tmp_path))
    assert summary(tmp_path / "run")["steps"] == 10


def test_a_cancelled_job_takes_the_next_one_along(cluster, chained):
    job, run, log = chained
    assert len(cluster("squeue", "-h").splitlines()) == 2
    cluster("scancel", job)
    cluster.wait(lambda: not cluster("squeue", "-h"), log)
    assert not (run / "summary.json").exists()


def test_the_wrong_kind_of_srun_is_refused_with_the_right_one(cluster, tmp_path):
    told = cluster("srun", "-N2", "--mpi=pmi2", *PROGRAM, *SHORT, code=2, PWD=str(tmp_path))
    assert "launch with srun --mpi=pmix, or with `mpitrain run -n 2`, which finds the right one" in told
    assert not (tmp_path / "runs").exists()


@pytest.mark.any_library
def test_adpsgd_across_nodes(cluster, submit):
    """Open MPI 4.1 has no windows over TCP but those of UCX, which Debian switches off."""
    options, settings = ("--nodes", "2", "--strategy", "adpsgd", "--no-preflight", *SHORT), {}
    if description().startswith("Open MPI v4"):
        job, _, log = submit(*options)
        cluster.wait(lambda: cluster.state(job), log)
        assert "use Open MPI 5.0 or later, or try OMPI_MCA_osc=ucx,sm" in log.read_text()
        assert "Traceback" not in log.read_text()
        settings = {"OMPI_MCA_osc": "ucx,sm"}
    job, run, log = submit(*options, **settings)
    cluster.wait(lambda: cluster.state(job), log)
    assert (cluster.state(job), summary(run)["ranks"]) == ("COMPLETED", 4), log.read_text()


@pytest.mark.parametrize("requeue", ["true", "false"])
def test_the_last_task_of_an_array_comes_back_alone(cluster, submit, site, tmp_path, requeue):
    site(f"requeue = {requeue}")
    job, run, _ = submit("--nodes", "1", "--array", "global-batch=2500,5", "--no-preflight", *SLOWED)
    first, last = (run.with_name(f"mlp-{job}-{task}") for task in range(2))
    cluster.wait(lambda: (first / "summary.json").exists() and steps(last) > 20)
    cluster("scancel", "--batch", "--signal=USR1", f"{job}_1")
    cluster.wait(lambda: (last / "summary.json").exists() and not cluster("squeue", "-h"))
    starts = [line for log in tmp_path.glob("*.out") for line in log.read_text().splitlines() if ", start " in line]
    assert sorted(re.search(r"runs/\S+-(\d) ", line)[1] for line in starts) == ["0", "1", "1"]
    assert steps(last) == 1000


def test_what_is_typed_beats_variables_also_in_the_next_job(cluster, submit, site):
    site("requeue = false\ncontiguous = true")
    variables = {"SBATCH_PARTITION": "urgent", "SBATCH_TIMELIMIT": "7", "SBATCH_OUTPUT": "no", "SBATCH_EXCLUSIVE": ""}
    job, run, log = submit("-p", "all", "-t", "9", "--no-exclusive", "--no-preflight", *SLOWED, **variables)
    cluster.wait(lambda: steps(run) > 0)
    found = cluster("squeue", "-h", "-o", "%P %l %C %O").splitlines()
    cluster("scancel", job)
    assert found == ["all 9:00 2 1"] * 2 and log.exists()


PROGRAM_OF_ONES_OWN = """
import multiprocessing, signal, sys, time
from pathlib import Path
from mpi4py import MPI

world, saved = MPI.COMM_WORLD, Path("saved")
if saved.exists():
    print("continued on", world.size, sys.argv[1:])
    sys.exit()
loader = multiprocessing.Process(target=time.sleep, args=(3600,), daemon=True)
loader.start()

def save(*_):
    time.sleep(1)
    if loader.is_alive():
        saved.touch()
    sys.exit(int(sys.argv[2]))

signal.signal(signal.SIGTERM, save)
world.Barrier()
print("at work", flush=True)
time.sleep(3600)
"""


@pytest.mark.parametrize(("requeue", "code"), on_any_library(("true", 75), ("false", 75), ("true", 0), ("false", 3)))
def test_a_program_comes_back_only_if_it_has_saved(cluster, site, tmp_path, requeue, code):
    site(f"requeue = {requeue}")
    (tmp_path / "own.py").write_text(PROGRAM_OF_ONES_OWN)
    told = cluster(*PROGRAM, "submit", "--ranks-per-node", "2", "own.py", "--time", code, PWD=str(tmp_path))
    job, log = re.fullmatch(r"job (\d+): its output is (.*)\n", told).groups()
    cluster.wait(lambda: (tmp_path / log).exists() and (tmp_path / log).read_text().count("at work") == 2)
    assert "Requeue=0" in cluster("scontrol", "show", "job", job)
    cluster("scancel", "--batch", "--signal=USR1", job)
    cluster.wait(lambda: not cluster("squeue", "-h"), tmp_path / log)
    text = "".join(path.read_text() for path in tmp_path.glob("own-*.out"))
    assert text.count(f"continued on 2 ['--time', '{code}']") == 2 * (code == 75), text
    assert (f"exit code {code or 143} after SIGUSR1" in text) == (code != 75), text


def run_by_srun(cluster, tmp_path, **settings):
    """`mpitrain run` sees no wheel's launcher, and an mpirun that only points to srun."""
    for name in ("mpirun", "mpiexec"):
        (tmp_path / name).write_text("#!/bin/sh\necho installed without the mpiexec/mpirun commands; exit 2\n")
        (tmp_path / name).chmod(0o755)
    hide = "from mpitrain import cli; import mpitrain.launch.launcher as l; l._wheel_launcher = lambda: None"
    run = (sys.executable, "-c", f"{hide}; cli.main()", "run", *SHORT)
    path = f"{tmp_path}:{cluster.environment['PATH']}"
    return cluster("salloc", "-n3", *run, PWD=str(tmp_path), PATH=path, **settings)


@pytest.mark.any_library
def test_where_there_is_only_srun(cluster, tmp_path):
    run_by_srun(cluster, tmp_path)
    assert summary(next(tmp_path.glob("runs/*")))["ranks"] == 3


@pytest.mark.parametrize("ranks", [["1"], ["0", "1", "2"]])
def test_ranks_that_cannot_load_mpi_end_the_step_in_one_line(cluster, tmp_path, ranks):
    hide = f"os.environ.get('PMIX_RANK') in {ranks} and os.environ.update(MPI4PY_LIBMPI='/nowhere/libmpi.so')"
    (tmp_path / "sitecustomize.py").write_text(f"import os; {hide}")
    told = run_by_srun(cluster, tmp_path, code=2, PYTHONPATH=str(tmp_path))
    assert told.count("mpitrain: ") == told.count("cannot load an MPI library") == 1, told


@pytest.mark.parametrize("kind", ["none", "pmi2", "pmix"])
def test_in_an_interactive_shell_of_two_tasks(cluster, tmp_path, kind):
    """What is typed there runs once: by itself, on new ranks, or as a new job."""
    ways = {"alone": "", "ranks": "run", "job": "submit --ranks-per-node 3 --no-preflight"}
    lines = [shlex.join([*PROGRAM, *way.split(), "--folder", name, *SHORT]) for name, way in ways.items()]
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        ["srun", "-n2", f"--mpi={kind}", "--pty", "bash", "--norc"], stdin=theirs, stdout=theirs, stderr=theirs,
        env=cluster.environment, cwd=tmp_path,
    ) as shell:  # fmt: skip
        os.write(ours, f"{{ {'; '.join(lines)}; }} </dev/null >log 2>&1; exit\n".encode())
        shell.wait(LIMIT)
    os.close(ours)
    os.close(theirs)
    cluster.wait(lambda: (tmp_path / "job/summary.json").exists(), tmp_path / "log")
    assert [summary(tmp_path / name)["ranks"] for name in ways] == [1, 2, 3]


def test_a_run_under_srun_is_saved_when_timeout_ends_it(cluster, tmp_path):
    """SIGALRM brings the time limit forward. SIGTERM would make srun kill its ranks."""
    cluster.wait(cluster.idle)
    training = shlex.join(["timeout", str(LIMIT), *PROGRAM, "run", "--folder", "run", *SLOWED, "--save-every", "9999"])
    script = f"{training} & until [ -s run/metrics.jsonl ] || ! kill -0 $!; do sleep 0.1; done; kill -ALRM $!; wait $!"
    told = cluster("salloc", "-N2", "-n2", "bash", "-c", script, code=124, PWD=str(tmp_path))
    assert "mpitrain: saved at step" in told and any(tmp_path.glob("run/checkpoints/*/manifest.json")), told


@pytest.mark.parametrize(
    ("options", "memory"), [((), "2000M"), (("--mem", "1500M"), "1500M"), (("--partition", "capped"), "1800M")]
)
def test_a_whole_node_comes_with_its_memory_unless_the_site_has_a_limit(cluster, submit, options, memory):
    job, _, log = submit("--no-preflight", *options, *SHORT)
    cluster.wait(lambda: cluster.state(job), log)
    assert cluster.state(job) == "COMPLETED" and f",mem={memory}," in cluster("scontrol", "show", "job", job)


WAITING = """
import os, time
from pathlib import Path

Path(f"{os.getpid()}.rank").touch()
while not Path("resumed").exists():
    time.sleep(0.1)
"""


@pytest.mark.parametrize("start", ["salloc", "sbatch"])
def test_a_job_that_is_suspended_has_lost_no_host(cluster, tmp_path, start):
    """After `salloc`, `run` is outside the job, and goes on. Here a host may be silent for 11 s."""
    cluster.wait(cluster.idle)
    (tmp_path / "waits.py").write_text(WAITING)
    (tmp_path / "job").write_text(f"#!/bin/sh\n{shlex.join(PROGRAM)} run waits.py >log 2>&1; echo $? >code\n")
    (tmp_path / "job").chmod(0o755)
    environment = cluster.environment | {"MPITRAIN_STALL_ABORT": "1"}
    with subprocess.Popen([start, "-N2", "-n2", "./job"], env=environment, cwd=tmp_path, stdin=subprocess.DEVNULL):
        cluster.wait(lambda: len([*tmp_path.glob("*.rank")]) == 2)
        job = cluster("squeue", "-h", "-o", "%A").strip()
        cluster("scontrol", "suspend", job)
        time.sleep(20)
        cluster("scontrol", "resume", job, code=None)
        (tmp_path / "resumed").touch()
        cluster.wait(lambda: not cluster("squeue", "-h"), tmp_path / "log")
    assert (tmp_path / "code").read_text() == "0\n", (tmp_path / "log").read_text()


def test_a_heterogeneous_job_is_refused_with_a_command_that_uses_it_whole(cluster, tmp_path):
    cluster.wait(cluster.idle)
    job = ("salloc", "-N1", "-n2", ":", "-N1", "-n1")
    told = cluster(*job, *PROGRAM, "run", *SHORT, code=2, PWD=str(tmp_path))
    remedy = re.search(r"is heterogeneous.* start all with (srun .*) python -m mpitrain\n", told)[1]
    training = f"{remedy} {shlex.join([*PROGRAM, '--folder', 'run', *SHORT])}"
    # After the last rank, the srun of SLURM 22.05 may wait for ever in pmixp_abort_agent_stop.
    script = f"{training} & until [ -s run/summary.json ] || ! kill -0 $!; do sleep 0.1; done; sleep 3; kill -KILL $!"
    told = cluster(*job, "bash", "-c", script, code=None, PWD=str(tmp_path))
    assert (tmp_path / "run/summary.json").exists() and summary(tmp_path / "run")["ranks"] == 3, told


def test_the_default_is_a_rank_for_each_core_not_each_thread(tmp_path):
    cluster = Cluster(tmp_path / "slurm", nodes=2, cores=3, threads=2)
    try:
        cluster(*PROGRAM, "submit", "--nodes", "2", "--folder", "run", *SHORT, PWD=str(tmp_path))
        cluster.wait(lambda: cluster.state("1") or cluster.state("2"))
    finally:
        cluster.close()
    assert summary(tmp_path / "run")["ranks"] == 6


def test_the_report_of_the_doctor(cluster, tmp_path):
    cluster.wait(cluster.idle)
    words = ("submit", "--nodes", "2", "--ranks-per-node", "2", "doctor", "--report", "it.html")
    told = cluster(*PROGRAM, *words, PWD=str(tmp_path), OMPI_MCA_mpi_yield_when_idle="1")  # the nodes share cores
    job, log = re.match(r"job (\d+): its output is (.*)\n", told).groups()
    cluster.wait(lambda: cluster.state(job), tmp_path / log)
    assert cluster.state(job) == "COMPLETED", (tmp_path / log).read_text()
    report = json.loads((tmp_path / "it.json").read_text())
    assert (report["job"]["nodes"], report["job"]["ranks"]) == (2, 4)
    implausible = [part["name"] for part in report["parts"] if part["text"].endswith("which is not plausible")]
    skipped = [name for name in ("calibration", "tuning") if implausible and name not in implausible]
    assert [part["name"] for part in report["parts"] if not part["records"]] == ["start", "GPUs", *skipped]


STUDY = """#!/bin/bash
#SBATCH --requeue --open-mode=append --output=output
{python} {study}
code=$?
case $code in 75|137|143) scontrol requeue $SLURM_JOB_ID;; esac
exit $code
"""


@pytest.mark.slurm(one_in=3)
@pytest.mark.parametrize("seed", [3, 5, 9])
def test_a_seeded_history_of_several_trainings(cluster, tmp_path, seed):
    plan = job_histories.drawn(seed)
    (tmp_path / "job.sh").write_text(STUDY.format(python=sys.executable, study=job_study.__file__))
    for name, interruptions in (("plain", []), ("job", plan["interruptions"][:3])):
        (tmp_path / name).mkdir()
        (tmp_path / name / "plan.json").write_text(json.dumps(plan | {"interruptions": interruptions}))
    cluster(sys.executable, job_study.__file__, PWD=str(tmp_path / "plain"))
    job = cluster("sbatch", "--parsable", "../job.sh", PWD=str(tmp_path / "job")).strip()
    cluster.wait(lambda: cluster.state(job) == "COMPLETED", tmp_path / "job.sh")
    assert job_histories.results_in(tmp_path / "job") == job_histories.results_in(tmp_path / "plain")
    assert "Restarts=0" not in cluster("scontrol", "show", "job", job)


def test_a_job_keeps_its_options_while_its_file_is_edited_and_counts_its_own_starts(cluster, submit, tmp_path):
    """It is submitted as from a job that was requeued once: SLURM 22.05 hands that count on."""
    (tmp_path / "run.toml").write_text('hidden = [8]\nglobal-batch = 5\nepochs = 1\nprogress = "plain"\n')
    job, run, log = submit("--nodes", "1", "--no-preflight", "--config", "run.toml", SLURM_RESTART_COUNT="1")
    (tmp_path / "run.toml").write_text("hidden = [8]\nglobal-batch = 5\nsteps = 3\n")
    cluster.wait(lambda: steps(run) > 20, log)
    cluster("scancel", "--batch", "--signal=USR1", job)
    cluster.wait(lambda: cluster.state(job) == "COMPLETED", log)
    assert summary(run)["steps"] == 1000 and log.read_text().count("run.toml has changed") == 2, log.read_text()
    (history,) = tmp_path.glob(".mpitrain-jobs/*.jsonl")
    assert {json.loads(line)[0] for line in history.read_text().split("\n")[1:]} == {0, 1}


@pytest.mark.slurm(one_in=2)
@pytest.mark.parametrize("requeue", ["--requeue", "--no-requeue"])
def test_a_guard_acts_on_a_silent_first_node_before_slurm_does(tmp_path, requeue):
    cluster, run, log = Cluster(tmp_path / "slurm", nodes=2, patience=600), tmp_path / "run", tmp_path / "log"
    command = shlex.join((*PROGRAM, "run", "--survive", "--ranks-per-node", "1", "--folder", "run", *LONG[:-1], "99"))
    options, frozen = ("--parsable", "--nodes=2", "--no-kill", requeue, "--output=log", f"--wrap={command}"), []
    try:
        job = cluster("sbatch", *options, PWD=str(tmp_path)).strip()
        cluster.wait(lambda: steps(run) > 20, log)
        own = os.readlink(f"/proc/{(cluster.folder / 'n1.pid').read_text().strip()}/ns/uts")
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                frozen += [int(entry.name)] * (os.readlink(entry / "ns/uts") == own)
        send(frozen, signal.SIGSTOP)
        cluster.wait(lambda: "JobState=RUNNING" not in cluster("scontrol", "show", "job", job), log)
        assert ("Restarts=1" if requeue == "--requeue" else "JobState=C") in cluster("scontrol", "show", "job", job)
        assert "down" not in cluster("sinfo", "-h", "-n", "n1", "-o", "%t")
    finally:
        send(frozen, signal.SIGCONT)
        cluster.close()
