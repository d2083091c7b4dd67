"""`mpitrain run` knows the outcome of a job by itself, whatever becomes of its hosts.

The hosts are loopback addresses. What stands for ssh gives each a name and a temporary folder of its own, and marks all
its processes by a variable.
"""

import os
import re
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest
from deadlines import LIMIT, wait_until
from failing_hosts import has_namespaces, send
from watching import alive

from mpitrain.launch.launcher import survey

pytestmark = [
    pytest.mark.jobs,
    pytest.mark.skipif(not has_namespaces(), reason="needs namespaces"),
]

SSH = """#!/bin/sh
while [ "${1#-}" != "$1" ]; do case $1 in -o) shift;; esac; shift; done
host=host${1##*.}
shift
case "$*" in *prted*|*orted*|*pmi_proxy*|*bstrap_proxy*) export ON_HOST=$host; eval "${BEFORE_DAEMON:-}";; esac
mkdir -p "$TMPDIR/$host"
TMPDIR=$TMPDIR/$host exec unshare --map-root-user --uts sh -c "hostname $host; $*"
"""

SETTINGS = {
    "OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo", "UCX_TLS": "tcp",
    "OMPI_MCA_mpi_yield_when_idle": "1",
}  # fmt: skip

PROGRAM = """
import os, socket, sys, time
from pathlib import Path
from mpi4py import MPI

world, how = MPI.COMM_WORLD, sys.argv[1]
rank = world.rank
Path(f"on{rank}").write_text(socket.gethostname())
if how in ("late", "_exit", "_exit early", "exec"):
    MPI.Finalize()
Path(f"new{rank}").write_text(str(os.getpid()))
Path(f"new{rank}").rename(f"rank{rank}")
while how == "talk":
    world.Barrier()
    time.sleep(0.1)
if how == "sleep" or (how == "late" and rank == 1):
    time.sleep(3600)
if how == "_exit early" and rank == 1:
    time.sleep(1)
    Path("saved").touch()
if how.startswith("_exit"):
    os._exit(0)
if how == "exec":
    os.execvp("sleep", ["sleep", "0.1"])
if how == "abort" and rank == 1:
    world.Abort(7)
if how == "abort":
    time.sleep(3600)
if how == "save":
    sys.exit(75)
"""

TRAINING = ("--hidden", "8", "--epochs", "9999", "--folder", "run", "--progress", "none")
TWO, THREE = "127.0.0.1:1,127.0.0.2:1", "127.0.0.1:1,127.0.0.2:2,127.0.0.3:1"
RESUME = "; --resume with the run's folder continues from its last checkpoint"
DAEMONS = ("prted", "orted", "hydra_pmi_proxy")


class Job:
    """A `mpitrain run` in a folder, by which its processes are known."""

    def __init__(self, process, folder):
        self.process, self.folder = process, folder

    def processes(self, host=None):
        """Return the numbers of those that live, on one host or on all."""
        marks = {f"OF_JOB={self.folder}".encode(), *([f"ON_HOST={host}".encode()] if host else [])}
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if marks <= set((entry / "environ").read_bytes().split(b"\0")) and alive(entry.name):
                    found.append(int(entry.name))
        return found

    def daemon(self, host):
        return [pid for pid in self.processes(host) if Path(f"/proc/{pid}/comm").read_text().strip() in DAEMONS]

    def await_ranks(self, count):
        assert wait_until(lambda: len([*self.folder.glob("rank?")]) == count), self.outcome()
        return [int((self.folder / f"rank{rank}").read_text()) for rank in range(count)]

    def await_steps(self):
        metrics = self.folder / "run" / "metrics.jsonl"
        assert wait_until(lambda: metrics.exists() and metrics.stat().st_size), self.outcome()

    def outcome(self):
        """Return the exit code and our lines, once nothing of the job is left."""
        out, err = self.process.communicate(timeout=LIMIT)
        print(out, err)
        assert wait_until(lambda: not self.processes())
        lines = [line.partition("mpitrain: ")[2] for line in err.splitlines() if "mpitrain: " in line]
        return self.process.returncode, lines


@pytest.fixture
def start(launch, tmp_path, tmp_path_factory):
    """Start `mpitrain run` on these hosts, if any, with these words, and return its `Job`."""
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    (tmp_path / "program.py").write_text(PROGRAM)
    jobs = []

    def start(hosts, *words, **variables):
        variables |= SETTINGS | {"OF_JOB": str(tmp_path), "TMPDIR": str(tmp_path_factory.mktemp("t"))}
        where = ("--hosts", hosts, "--ssh", str(tmp_path / "ssh")) if hosts else ()
        command = ("-m", "mpitrain", "run", *where, *words)
        jobs.append(Job(launch(0, *command, **variables), tmp_path))
        return jobs[-1]

    yield start
    for job in jobs:
        if left := job.processes():
            send(left, signal.SIGKILL)


def losses(lines):
    return [line for line in lines if " was lost" in line]


def test_a_training_that_loses_a_host_has_failed(start):
    job = start(TWO, *TRAINING)
    job.await_steps()
    send(job.processes("host2"), signal.SIGKILL)
    code, lines = job.outcome()
    (line,) = losses(lines)
    assert code == 69 and line.startswith("host 127.0.0.2 (host2) was lost, with rank 1: ") and line.endswith(RESUME)


def test_stall_abort_ends_a_job_with_a_silent_host(start):
    job = start(TWO, *TRAINING, "--stall-warn", "4", "--stall-abort", "8")
    job.await_steps()
    send(job.processes("host2"), signal.SIGSTOP)
    code, lines = job.outcome()
    (line,) = losses(lines)
    assert code == 69 and line.startswith("host 127.0.0.2 (host2) was lost, with rank 1: it has not answered for ")


@pytest.mark.jobs(one_in=2)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP], ids=["killed", "ended", "stopped"])
@pytest.mark.parametrize("victims", [pytest.param("processes", marks=pytest.mark.any_library), "daemon"])
def test_the_middle_one_of_three_hosts_is_named(start, victims, number):
    """The program makes no call in which a stall could be seen. A short limit for stalls would also be one for the
    start of MPI, which a busy machine exceeds."""
    launcher = survey(os.environ).launcher
    if number == signal.SIGTERM and (launcher.family != "openmpi" or launcher.is_before_openmpi_5):
        pytest.skip("MPICH's daemon outlives SIGTERM, and that of Open MPI 4 may first end its ranks, as in an abort")
    job = start(THREE, "program.py", "sleep")
    job.await_ranks(4)
    send(getattr(job, victims)("host2"), number)
    code, lines = job.outcome()
    assert code == 69
    assert [line.partition(": ")[0] for line in lines] == ["host 127.0.0.2 (host2) was lost, with ranks 1, 2"]


def test_a_host_that_is_lost_after_the_end_of_mpi_had_work_left(start):
    job = start(TWO, "program.py", "late")
    first, _ = job.await_ranks(2)
    assert wait_until(lambda: not alive(first))
    send(job.processes("host2"), signal.SIGKILL)
    code, lines = job.outcome()
    assert code == 69 and len(losses(lines)) == 1


@pytest.mark.parametrize("fault", ["exit 0", "exit 255", "exec sleep 3600"])
def test_a_host_that_is_lost_while_the_job_starts(start, fault):
    code, lines = start(TWO, "program.py", "end", BEFORE_DAEMON=f"[ $host != host2 ] || {fault}").outcome()
    (line,) = lines
    assert code and "127.0.0.2" in line and "127.0.0.1" not in line and "no rank has started" in line


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_that_is_killed_is_no_lost_host(start, victim):
    job = start(THREE, "program.py", "talk")
    send([job.await_ranks(4)[victim]], signal.SIGKILL)
    code, lines = job.outcome()
    assert code not in (0, 69) and not losses(lines)


@pytest.mark.parametrize(
    ("how", "code"),
    [
        ("end", 0),
        pytest.param("_exit", 0, marks=pytest.mark.any_library),
        pytest.param("exec", 0, marks=pytest.mark.any_library),
        pytest.param("abort", 7, marks=pytest.mark.any_library),
        ("save", 75),
    ],
)
def test_the_exit_code_of_a_program_is_that_of_the_job(start, how, code):
    launcher = survey(os.environ).launcher
    if launcher.family != "openmpi" and (how == "exec" or (how == "_exit" and not launcher.is_intel)):
        pytest.skip("MPICH's own mpiexec kills a job whose rank skips its exit handlers")
    assert start(THREE, "program.py", how).outcome() == (code, [])


@pytest.mark.any_library
def test_no_rank_is_killed_in_silence_after_another_has_skipped_its_exit_handlers(start, tmp_path):
    """MPICH's launcher kills it, and returns 0 or the signal's number, by chance."""
    code, lines = start("127.0.0.2:2", "program.py", "_exit early").outcome()
    if (tmp_path / "saved").exists():
        assert (code, lines) == (0, [])
    else:
        assert code or "MPICH's launcher kills the others" in "".join(lines)


@pytest.mark.parametrize("how", ["end", "sleep"])
def test_a_host_file_may_put_no_rank_beside_run(start, tmp_path, how):
    if survey(os.environ).launcher.family != "openmpi":
        pytest.skip("the variables are those of Open MPI")
    (tmp_path / "hosts").write_text("127.0.0.2 slots=2\n")
    (tmp_path / "ssh").write_text(SSH.replace("mkdir", "unset MPITRAIN_LIFELINE; mkdir"))  # as a real login
    variables = dict.fromkeys(("OMPI_MCA_orte_default_hostfile", "PRTE_MCA_prte_default_hostfile"), f"{tmp_path}/hosts")
    variables |= dict.fromkeys(("OMPI_MCA_plm_rsh_agent", "PRTE_MCA_plm_ssh_agent"), f"{tmp_path}/ssh")
    job = start("", "-n", "2", "program.py", how, **variables)
    job.await_ranks(2)
    if how == "sleep":
        send(job.processes("host2"), signal.SIGKILL)
    lost = (69, ["host host2 was lost, with ranks 0, 1: its processes were killed"])
    assert job.outcome() == ((0, []) if how == "end" else lost) and (tmp_path / "on0").read_text() == "host2"


def test_no_rank_outlives_run(start):
    job = start(THREE, "program.py", "sleep")
    job.await_ranks(4)
    job.process.kill()
    assert job.outcome()[0] == -signal.SIGKILL


def test_a_job_that_was_stopped_as_a_whole_has_lost_nothing(start):
    job = start(TWO, "program.py", "sleep", MPITRAIN_STALL_ABORT="1")
    job.await_ranks(2)
    send(processes := job.processes(), signal.SIGSTOP)
    time.sleep(13)  # longer than a host may be silent
    send(processes, signal.SIGCONT)
    time.sleep(5)
    assert job.process.poll() is None


@pytest.mark.parametrize(
    "variables",
    [
        pytest.param(
            {"PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe", "OMPI_MCA_rmaps_base_oversubscribe": "1"},
            marks=pytest.mark.any_library,
        ),
        {"PRTE_MCA_rmaps_default_mapping_policy": "node:oversubscribe", "OMPI_MCA_rmaps_base_mapping_policy": "node"},
    ],
    ids=["oversubscribe", "by node"],
)
def test_ranks_run_where_they_were_asked_to(start, tmp_path, variables):
    assert start("127.0.0.3:1,127.0.0.1:1,127.0.0.2:3", "program.py", "end", **variables).outcome() == (0, [])
    hosts = [(tmp_path / f"on{rank}").read_text() for rank in range(5)]
    assert (hosts.count("host3"), hosts.count("host2")) == (1, 3)


FIREWALL = """
import socket

if socket.gethostname() in ("host2", "host3"):  # MPI's own connections are not made by Python
    socket.socket.connect_ex = lambda *_: 0
"""


@pytest.mark.parametrize(
    ("hosts", "how", "code", "names"),
    [
        ("127.0.0.2:1,127.0.0.3:1", "end", 0, "127.0.0.2, 127.0.0.3"),
        ("127.0.0.2:1,127.0.0.3:1", "abort", 7, "127.0.0.2, 127.0.0.3"),
        ("127.0.0.2:1,127.0.0.4:1", "end", 0, "127.0.0.2"),
    ],
)
def test_hosts_behind_a_firewall_run_unwatched(start, tmp_path, hosts, how, code, names):
    (tmp_path / "sitecustomize.py").write_text(FIREWALL)
    path = os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH"))))
    found, (line,) = start(hosts, "program.py", how, PYTHONPATH=path).outcome()
    assert found == code and re.sub(r"port \d+", "port N", line) == (
        f"{names} cannot reach this host at TCP port N, as behind a firewall; the job goes on, but only the launcher "
        f"can notice a loss there"
    )


MISPLACING = """
import sys
from mpitrain.launch import launcher
from mpitrain.launch.hosts import hosts_of

if "run" in sys.orig_argv:
    on_hosts = launcher._on_hosts
    launcher._on_hosts = lambda found, machine, _, *rest: on_hosts(found, machine, hosts_of("127.0.0.2:2"), *rest)
"""


def test_ranks_that_run_elsewhere_end_the_job(start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(MISPLACING)
    code, (line,) = start(TWO, "program.py", "sleep", PYTHONPATH=str(tmp_path)).outcome()
    assert code == 2 and line.startswith(f"--hosts {TWO}: the launcher has placed the ranks otherwise (2 on host2); ")
