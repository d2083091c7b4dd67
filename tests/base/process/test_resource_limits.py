"""What a job may use, on a made-up host of 8 cores with 2 threads each. Files and variables are as Linux and SLURM
document them."""

import os
import socket
import subprocess
import sys

import pytest
from deadlines import LIMIT

from mpitrain import virtual
from mpitrain.base.process import resource_limits as allowance
from mpitrain.engines.cores import cores_of_rank
from mpitrain.interconnect import read
from mpitrain.launch import slurm
from mpitrain.launch.launcher import plan, survey

JOB = {"SLURM_JOB_ID": "7"}
V1, V2 = "4:memory:/job/step\n3:cpu,cpuacct:/job/step\n2:cpuset:/other", "0::/job/step"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Make the host, with this process in `groups`, these `files` of control groups, and these variables."""

    def make(groups=V2, files=(), mounts="", **variables):
        texts = {
            "proc/meminfo": "MemFree: 1 kB\nMemAvailable: 8 kB\nSwapFree: 1 kB",
            "proc/self/status": "RssAnon: 1024 kB",
            "proc/self/cgroup": groups,
            "proc/self/mountinfo": mounts,
            **{f"cpus/cpu{one}/topology/thread_siblings_list": f"{one % 8},{one % 8 + 8}" for one in range(16)},
            **{f"groups/{name}": text for name, text in dict(files).items()},
        }
        for name, text in texts.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        for name, folder in {"PROC": "proc", "CGROUPS": "groups", "CPUS": "cpus"}.items():
            monkeypatch.setattr(allowance, name, tmp_path / folder)
        monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(16)))
        for name in [name for name in os.environ if name.startswith("SLURM_")]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return make


def first_version(group, quota):
    return {f"cpu,cpuacct/{group}/cpu.cfs_quota_us": quota, f"cpu,cpuacct/{group}/cpu.cfs_period_us": 100000}


@pytest.mark.parametrize(
    ("groups", "files", "cores"),
    [
        (V2, {"job/step/cpu.max": "max 100000"}, 8),
        (V2, {"job/step/cpu.max": "max 100000", "job/cpu.max": "150000 50000"}, 3),
        (V2, {"job/step/cpu.max": "400000 100000", "cpu.max": "250000 100000"}, 2),
        (V2, {"job/cpu.max": "20000 100000"}, 1),
        (V2, {"job/cpu.max": "6400000 100000", "other/cpu.max": "100000 100000"}, 8),
        (V2, {"job/cpu.max": "rubbish"}, 8),
        (V1, first_version("job/step", -1) | first_version("job", 300000), 3),
        ("3:cpu,cpuacct:/docker/1f", first_version(".", 200000), 2),
        ("", {}, 8),
    ],
)
def test_the_lowest_quota_above_a_process_counts(host, groups, files, cores):
    host(groups, files)
    assert allowance.cores() == allowance.cores_of_job()[0] == cores


def test_a_container_sees_only_its_part_of_the_groups(host, tmp_path):
    mount = f"35 30 0:31 /docker/1f {tmp_path}/groups/elsewhere rw shared:9 - cgroup2 cgroup2 rw"
    host("0::/docker/1f/inner", {"elsewhere/inner/cpu.max": "200000 100000"}, mount)
    assert allowance.cores() == 2


@pytest.mark.parametrize(
    ("files", "variables", "each", "most"),
    [
        ({}, {}, 4, 16),
        ({"job/cpu.max": "500000 100000"}, {}, 2, 5),
        ({}, JOB | {"SLURM_CPUS_ON_NODE": "6"}, 3, 6),
        ({}, JOB | {"SLURM_CPUS_ON_NODE": "6", "SLURM_CPUS_PER_TASK": "2"}, 2, 6),
        ({}, JOB | {"SLURM_CPUS_ON_NODE": "1", "SLURM_JOB_CPUS_PER_NODE": "4(x2)", "MPI_LOCALNRANKS": "2"}, 2, 4),
        ({}, JOB | {"SLURM_CPUS_ON_NODE": "1", "SLURM_JOB_CPUS_PER_NODE": "1,2", "MPI_LOCALNRANKS": "2"}, 1, 2),
        ({}, JOB | {"SLURM_CPUS_PER_TASK": "many"}, 4, 16),
        ({}, {"SLURM_CPUS_PER_TASK": "1"}, 4, 16),
    ],
)
def test_two_ranks_share_what_the_job_has_and_spin_only_within_it(host, files, variables, each, most):
    host(V2, files, **variables)
    assert list(virtual.run(cores_of_rank, 2, read("cluster")).results) == [each, each]
    assert (allowance.is_crowded(most), allowance.is_crowded(most + 1)) == (False, True)


@pytest.mark.parametrize(
    ("listed", "variables", "cpus"),
    [
        ("n1\n", {"PBS_NODEFILE": "list", "NCPUS": "3"}, 3),  # select=1:ncpus=3
        ("n1.site\n" * 3 + "n10\n" * 3, {"PBS_NODEFILE": "list", "NCPUS": "3"}, 3),  # select=2:ncpus=3:mpiprocs=3
        ("n1\n" * 2, {"PBS_NODEFILE": "list", "NCPUS": "3"}, 6),  # select=1:ncpus=6:mpiprocs=2:ompthreads=3
        ("n0\n" * 5 + "N1\n" * 2, {"PBS_NODEFILE": "list"}, 2),  # Torque
        ("n1-ib\n" * 2, {"PBS_NODEFILE": "list"}, 2),
        ("", {"PBS_NODEFILE": "on the first host only", "NCPUS": "1"}, 8),
        ("", {"LSB_JOBID": "7", "LSB_MCPU_HOSTS": "an1 4 n1 2 n11 5 ", "LSB_DJOB_NUMPROC": "11"}, 2),
        ("", {"LSB_JOBID": "7", "LSB_MCPU_HOSTS": "a 4 b 2"}, 8),
        ("", {"LSB_JOBID": "7", "LSB_MCPU_HOSTS": "n1 1", "LSB_BIND_CPU_LIST": "0,1,2,3"}, 8),
        ("", {"LSB_JOBID": "7", "LSB_DJOB_NUMPROC": "3"}, 3),
        ("", {"JOB_ID": "7", "NSLOTS": "5", "NHOSTS": "1"}, 5),
        (
            "n0 4 a@n0 UNDEFINED\nn1 2 a@n1 UNDEFINED\nn1 1 b@n1 0,0",
            {"JOB_ID": "7", "NHOSTS": "2", "PE_HOSTFILE": "list"},
            3,
        ),
        ("", {"JOB_ID": "of something else"}, 8),
    ],
)
def test_the_cpus_of_pbs_lsf_and_grid_engine(host, tmp_path, monkeypatch, listed, variables, cpus):
    host(**variables)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "gethostname", lambda: "n1.cluster")
    (tmp_path / "list").write_text(listed)
    assert allowance.cores_of_job()[0] == cpus


RANK = {"OMPI_COMM_WORLD_RANK": "1", "SLURM_PROCID": "0"}
WRAPPER, DAEMON = "A=1\0OMPI_COMM_WORLD_RANK=1\0SLURM_PROCID=0\0", "SLURM_PROCID=0\0"


@pytest.mark.parametrize(
    ("ancestors", "most"),
    [
        ([(DAEMON, 4), (DAEMON, 16)], 4),
        ([(WRAPPER, 1), (WRAPPER, 1), (DAEMON, 4), (DAEMON, 16)], 4),
        ([(WRAPPER, 1), ("", 1), (DAEMON, 4), (DAEMON, 16)], 4),  # a setuid starter of containers
        ([(WRAPPER, 1), (DAEMON, 1), (DAEMON, 16)], 1),  # taskset -c 0 mpirun
        ([(WRAPPER, 1)], 16),  # the first process of a container
    ],
)
def test_a_bound_rank_counts_the_cores_of_its_launcher_behind_any_wrappers(
    host, tmp_path, monkeypatch, ancestors, most
):
    host(**RANK)
    threads = {0: 1}
    for number, (variables, threads[number]) in enumerate(reversed(ancestors), 1):
        (folder := tmp_path / f"proc/{number}").mkdir()
        (folder / "status").write_text(f"Name:\tsh\nPPid:\t{number - 1}\nUid:\t{os.getuid()}\t0\t0\t0\n")
        (folder / "environ").write_text(variables)
    monkeypatch.setattr(os, "getppid", lambda: len(ancestors))
    monkeypatch.setattr(os, "cpu_count", lambda: 16)
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(threads[process])))
    assert (allowance.is_crowded(most), allowance.is_crowded(most + 1)) == (False, True)


def test_run_starts_as_many_ranks_as_the_quota_allows_and_binds_none(host):
    host(V2, {"cpu.max": "200000 100000"})
    machine = survey({})
    if machine.launcher is None:
        pytest.skip("needs a launcher")
    launch = plan({}, machine, None, ())
    assert launch.ranks == 2 and launch.why.endswith(", within a quota (cgroup) of 2 CPUs")
    assert ("--bind-to" in launch.command) == (launch.family == "openmpi")


@pytest.mark.parametrize(
    ("variables", "per_core"),
    [
        ({"SLURM_JOB_CPUS_PER_NODE": "16"}, 2),
        ({"SLURM_JOB_CPUS_PER_NODE": "8", "SLURM_THREADS_PER_CORE": "1"}, 1),
        ({"SLURM_JOB_CPUS_PER_NODE": "8(x2)", "SLURM_HINT": "nomultithread"}, 1),
        ({"SLURM_JOB_CPUS_PER_NODE": "16", "SLURM_HINT": "nomultithread"}, 2),
        ({"SLURM_JOB_CPUS_PER_NODE": "8", "SLURM_HINT": "multithread"}, 2),
    ],
)
def test_threads_that_slurm_leaves_idle_are_not_counted_twice(host, variables, per_core):
    host()
    assert slurm.cpus_per_core(JOB | variables) == per_core


SECOND = {"job/memory.max": 1000, "job/memory.stat": "anon 100\nfile 500\nshmem 20", "job/step/memory.max": "max"}
FIRST = {
    "memory/job/memory.limit_in_bytes": 1000,
    "memory/job/memory.stat": "total_rss 100\ntotal_cache 9\ntotal_shmem 20\ntotal_swap 30",
    "memory/job/step/memory.limit_in_bytes": 9223372036854771712,
}


@pytest.mark.parametrize(
    ("groups", "files", "on_host", "in_group"),
    [
        (V2, SECOND, 9216, 880 + 1024),
        (V2, SECOND | {"job/step/memory.swap.max": 0}, 8192, 880),
        (V2, SECOND | {"memory.swap.max": 300, "memory.swap.current": 100, "job/memory.swap.max": "max"}, 8392, 1080),
        (V1, FIRST, 9216, 880 + 1024),
        (V1, FIRST | {"memory/job/memory.memsw.limit_in_bytes": 1200}, 9216, 1050),
        (V1, FIRST | {"memory/job/memory.swappiness": 0}, 9216, 880),
    ],
)
def test_cached_files_are_not_used_and_allowed_swap_is_free(host, groups, files, on_host, in_group):
    host(groups, files)
    name = socket.gethostname()
    found = [(limit.what, limit.free) for limit in allowance.memory_limits() if "ulimit" not in limit.what]
    assert found == [(f"on {name}", on_host), (f"under the job's limit (cgroup) on {name}", in_group)]


@pytest.mark.parametrize(
    ("variables", "mib"),
    [
        ({"SLURM_MEM_PER_NODE": "500"}, [499]),
        ({"SLURM_MEM_PER_CPU": "100", "SLURM_CPUS_ON_NODE": "3"}, [299]),
        ({"SLURM_MEM_PER_NODE": "0"}, []),
    ],
)
def test_the_memory_that_slurm_has_given(host, variables, mib):
    host(**JOB, **variables)
    assert [limit.free >> 20 for limit in allowance.memory_limits() if "SLURM" in limit.what] == mib


THREADS = """
import mpitrain
from mpitrain.engines.cores import blas_threads, kernel_threads
mpitrain.init()
print(blas_threads(), kernel_threads())
"""


def test_a_task_of_one_cpu_takes_one_thread_though_it_is_not_bound():
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    environment |= JOB | {"SLURM_CPUS_PER_TASK": "1"}
    assert subprocess.check_output([sys.executable, "-c", THREADS], env=environment, text=True) == "1 1\n"


@pytest.mark.jobs
@pytest.mark.parametrize(
    ("words", "code", "told"),
    [
        ("doctor", 0, "Ready to train."),
        pytest.param("run -n 2 --hidden 8 --steps 1 --strategy adpsgd", 0, "", marks=pytest.mark.any_library),
        ("run -n 2 --hidden 3000 3000 --steps 1 --strategy adpsgd", 2, "mpitrain: too little room in /dev/shm on "),
    ],
)
def test_with_the_dev_shm_of_a_container(tmp_path, words, code, told):
    private = ["unshare", "--map-root-user", "--mount", "sh", "-c"]
    mount = "mount -t tmpfs -o size=64m tmpfs /dev/shm"
    if subprocess.run([*private, mount], capture_output=True).returncode:
        pytest.skip("needs namespaces")
    done = subprocess.run(
        [*private, f'{mount} && exec "$0" -m mpitrain {words}', sys.executable], cwd=tmp_path, text=True, timeout=LIMIT,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        env=os.environ,  # without the variables that the start of MPI in an earlier test has set
    )  # fmt: skip
    assert done.returncode == code and told in done.stdout and "Traceback" not in done.stdout, done.stdout
    assert done.stdout.count("mpitrain: ") == (code == 2)
