"""What this job may use: CPUs and memory. Whoever chooses a number of ranks or threads, or a size, asks here.

                      CPUs                                memory
    the process       its affinity                        ulimit -v, ulimit -d
    the host                                              available memory, and free swap
    control groups    cpu.max                             memory.max, memory.swap.max
      of version 1    cpu.cfs_quota_us                    memory.limit_in_bytes, memory.memsw.limit_in_bytes
    SLURM             the job's CPUs on the node,         --mem, --mem-per-cpu
                      --cpus-per-task
    PBS, LSF,         the job's CPUs on the node
      Grid Engine

A control group is also limited by all groups above it. The variables of batch systems count because many sites do not
enforce them.
Needs nothing but Python.
"""

import math
import os
import platform
import re
import resource
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

PROC, CGROUPS, CPUS = Path("/proc"), Path("/sys/fs/cgroup"), Path("/sys/devices/system/cpu")

RANK_VARIABLES = (
    "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMI_ID", "PMIX_RANK", "MV2_COMM_WORLD_RANK", "MVP_COMM_WORLD_RANK",
    "PALS_RANKID", "ALPS_APP_PE", "SLURM_PROCID",
)  # fmt: skip
"""The variables in which launchers tell a process its rank."""

_PROCESS = os.urandom(16).hex()  # in containers, ranks of one host may have the same process number


class Quota(NamedTuple):
    """A limit of so many `cpus`, which `what` names in a message. Processes that find the same `key` share it; "" is
    that of a limit for this process alone."""

    key: str
    what: str
    cpus: float


class Limit(NamedTuple):
    """A limit of memory with so many `free` bytes. Ranks that find the same `key` share it.

    `what` names it in a message. It counts a rank's `private` memory, its `shared` memory, or both; and
    perhaps that of `others`, which are processes of the job beside the ranks.
    """

    key: str
    what: str
    free: int
    private: bool = True
    shared: bool = True
    others: bool = True


class BatchShare(NamedTuple):
    """What a job of PBS, LSF or Grid Engine has on this host: `slots` for ranks, and `cpus` for all of them."""

    system: str
    slots: int
    cpus: int


# CPUs.


def hardware_threads() -> set[int]:
    """Return the numbers of the hardware threads on which this process may run."""
    return os.sched_getaffinity(0)


def physical_cores() -> int:
    """Return on how many cores this process may run. The hardware threads of a core share its arithmetic units."""
    return len({_text(CPUS / f"cpu{one}/topology/thread_siblings_list") or one for one in hardware_threads()})


def numa_nodes() -> list[int]:
    """Return the numbers of the NUMA nodes on whose cores this process may run; none if Linux does not list them."""
    allowed = sum(1 << thread for thread in hardware_threads())
    masks = {file.parent.name: _text(file).replace(",", "") for file in CPUS.parent.glob("node/node*/cpumap")}
    return sorted(int(name.removeprefix("node")) for name, mask in masks.items() if int(mask or "0", 16) & allowed)


def cores() -> int:
    """Return how many cores this process may keep busy, if no other one shares its limits; at least 1."""
    return max(1, int(min([physical_cores(), *(quota.cpus for quota in quotas())])))


def cores_of_job() -> tuple[int, str]:
    """Return how many cores all ranks that start from this process may keep busy on this host, and the quota that says
    so; "" if there is none below the cores."""
    least = min((quota for quota in quotas() if quota.key), key=lambda quota: quota.cpus, default=None)
    if least is None or least.cpus >= physical_cores():
        return physical_cores(), ""
    return max(1, int(least.cpus)), least.what


def is_crowded(ranks: int) -> bool:
    """Return whether so many ranks of this host cannot all run at the same time, so that none should spin."""
    threads = hardware_threads() | _threads_of_launcher()  # which may have bound this rank to one of them
    return ranks > max(1, min([len(threads), *(quota.cpus for quota in quotas() if quota.key)]))


def _threads_of_launcher() -> set[int]:
    """Return the hardware threads of the nearest ancestor that is no wrapper of this rank, such as a script.

    A wrapper has the rank's variables. One that hides them, as a container's setuid starter does, has the same user.
    """
    marks = {f"{name}={os.environ[name]}" for name in RANK_VARIABLES if name in os.environ}
    process = os.getppid()
    while marks and process:
        status = dict(re.findall(r"^(PPid|Uid):\s*(\d+)", _text(PROC / f"{process}/status"), re.MULTILINE))
        variables = _text(PROC / f"{process}/environ")
        if status.get("Uid") != str(os.getuid()) or (variables and not marks <= set(variables.split("\0"))):
            break
        process = int(status["PPid"])
    if marks and not process:  # the launcher is outside this container's process numbers
        return set(range(os.cpu_count() or 1))
    try:
        return os.sched_getaffinity(process)
    except OSError:
        return set()


def quotas() -> list[Quota]:
    """Return the limits on this process's CPUs besides its affinity."""
    host, found = socket.gethostname(), []
    for group in _groups("cpu"):
        told = _text(group / "cpu.max") or f"{_text(group / 'cpu.cfs_quota_us')} {_text(group / 'cpu.cfs_period_us')}"
        if numbers := re.fullmatch(r"([1-9]\d*) ([1-9]\d*)", told):  # no quota is "max", or -1
            cpus = int(numbers[1]) / int(numbers[2])
            found.append(Quota(f"{host} {group.stat().st_ino}", f"a quota (cgroup) of {_cpus(cpus)}", cpus))
    if on_node := _slurm_cpus_on_node(os.environ):
        found.append(Quota(f"{host} SLURM", f"the SLURM job's {_cpus(on_node)} on this node", on_node))
    if of_task := slurm_cpus_per_task(os.environ):
        found.append(Quota("", f"SLURM's {_cpus(of_task)} for a task", of_task))
    if share := batch_share(os.environ):
        what = f"the {share.system} job's {_cpus(share.cpus)} on this node"
        found.append(Quota(f"{host} {share.system}", what, share.cpus))
    return found


def _cpus(count: float) -> str:
    return f"{count:.3g} CPU{'s' * (count != 1)}"


# What PBS, LSF and Grid Engine say.


def batch_share(environment: Mapping[str, str]) -> BatchShare | None:
    """Return what a job of PBS, LSF or Grid Engine has on this host; None if there is none, or it does not say."""
    each = 1
    if "SLURM_JOB_ID" in environment:  # some sites set the variables of other systems, too
        return None
    if "PBS_NODEFILE" in environment:  # it has a line for each rank
        system, slots = "PBS", _slots_here(_text(Path(environment["PBS_NODEFILE"])), r"^({})\s*?()$")
        # NCPUS is `ompthreads`, or else all `ncpus` of a chunk, as in ncpus=8:mpiprocs=8. Torque does not set it.
        each = 1 if _count(environment, "NCPUS") in (0, slots) else _count(environment, "NCPUS")
    elif "LSB_JOBID" in environment and "LSB_BIND_CPU_LIST" not in environment:  # a bound slot may have several cores
        system, slots = "LSF", _slots_here(environment.get("LSB_MCPU_HOSTS", ""), r"(?<!\S)({}) +(\d+)(?!\S)")
        slots = slots if "LSB_MCPU_HOSTS" in environment else _count(environment, "LSB_DJOB_NUMPROC")
    elif "JOB_ID" in environment and _count(environment, "NHOSTS") > 1:
        system, slots = "Grid Engine", _slots_here(_text(Path(environment.get("PE_HOSTFILE", ""))), r"^({}) +(\d+)")
    elif "JOB_ID" in environment:
        system, slots = "Grid Engine", _count(environment, "NSLOTS")
    else:
        return None
    return BatchShare(system, slots, slots * each) if slots else None


def _slots_here(text: str, entry: str) -> int:
    """Return the slots that a list of hosts gives to this one. The pattern `entry` has a name and a number, or else 1.

    Domains are not compared. A list of one host is about this one, by whatever name.
    """
    own = re.escape(socket.gethostname().partition(".")[0]) + r"(?:\.\S*)?"
    found = re.findall(entry.format(own), text, re.MULTILINE | re.IGNORECASE)
    if not found:
        found = re.findall(entry.format(r"\S+"), text, re.MULTILINE)
        found = found if len(dict(found)) == 1 else []
    return sum(int(number or 1) for _, number in found)


def _count(environment: Mapping[str, str], name: str) -> int:
    """Return the number in a variable; 0 if there is none."""
    return int(text) if (text := environment.get(name, "")).isdecimal() else 0


# What SLURM says.


def _of_slurm(environment: Mapping[str, str], name: str) -> int:
    """Return the number in the variable SLURM_`name`; 0 if there is none, or no job."""
    return _count(environment, f"SLURM_{name}") if "SLURM_JOB_ID" in environment else 0


def slurm_runs(text: str) -> list[tuple[int, int]]:
    """Read SLURM's numbers for each node, such as 4(x2),3, as pairs of a number and how many nodes in a row have it."""
    return [(int(number), int(times or 1)) for number, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", text)]


def slurm_cpus_per_task(environment: Mapping[str, str]) -> int:
    """Return the job's --cpus-per-task; 0 if it has none."""
    return _of_slurm(environment, "CPUS_PER_TASK")


def slurm_cpus_of_nodes(environment: Mapping[str, str]) -> list[int]:
    """Return the job's CPUs on each of its nodes. Most sites count each hardware thread as a CPU."""
    found = [cpus for cpus, times in slurm_runs(environment.get("SLURM_JOB_CPUS_PER_NODE", "")) for _ in range(times)]
    if not found and (on_node := _of_slurm(environment, "CPUS_ON_NODE")):
        return [on_node] * (_of_slurm(environment, "JOB_NUM_NODES") or 1)
    return found


def slurm_cpus_per_core(environment: Mapping[str, str], cpus: int, cores: int) -> int:
    """Return how many of the job's CPUs make a core, on a node where SLURM counts so many `cpus` and `cores`.

    With --hint=nomultithread or --threads-per-core the job's CPUs do not include the threads that it leaves idle.
    """
    used = _of_slurm(environment, "THREADS_PER_CORE") or int("nomultithread" in environment.get("SLURM_HINT", ""))
    counted = max(1, cpus // cores)
    if used and min(slurm_cpus_of_nodes(environment), default=0) <= used * cores:  # else they are included after all
        return min(used, counted)
    return counted


def _slurm_cpus_on_node(environment: Mapping[str, str]) -> int:
    """Return the CPUs that SLURM has given to the ranks of this node; 0 if it does not say."""
    on_node = _of_slurm(environment, "CPUS_ON_NODE")
    if on_node and ("OMPI_COMM_WORLD_RANK" in environment or "MPI_LOCALNRANKS" in environment):
        # It may be that of the step of mpirun's daemon. So take the job's smallest node that can hold these ranks.
        ranks = _count(environment, "OMPI_COMM_WORLD_LOCAL_SIZE") or _count(environment, "MPI_LOCALNRANKS")
        sizes = {cpus for cpus, _ in slurm_runs(environment.get("SLURM_JOB_CPUS_PER_NODE", ""))} or {on_node}
        return max(on_node, min((cpus for cpus in sizes if cpus >= ranks), default=max(sizes)))
    return on_node


# Memory.


def memory_limits() -> list[Limit]:
    """Return the limits on this process's memory. Cached files do not count as used; swap that it may use is free."""
    host, node, status = socket.gethostname(), _numbers(PROC / "meminfo"), _numbers(PROC / "self/status")
    groups, found = list(_groups("memory")), []
    swaps = (_number(group / "memory.swap.max") - _number(group / "memory.swap.current", 0) for group in groups)
    swap = int(max(0, min([node.get("SwapFree", 0), *swaps])))
    if "MemAvailable" in node:
        found.append(Limit(host, f"on {host}", node["MemAvailable"] + swap))
    for group in groups:
        if (free := _free_in(group, swap)) < 1 << 60:  # version 1 writes a huge number for no limit
            found.append(Limit(f"{host} {group.stat().st_ino}", f"under the job's limit (cgroup) on {host}", int(free)))
    by_cpus = _of_slurm(os.environ, "MEM_PER_CPU") * _slurm_cpus_on_node(os.environ)
    for option, mib in (("--mem", _of_slurm(os.environ, "MEM_PER_NODE")), ("--mem-per-cpu", by_cpus)):
        if mib:  # --mem=0 asks for all
            what = f"under the job's limit (SLURM's {option}) on {host}"
            found.append(Limit(f"{host} {option}", what, (mib << 20) - status.get("RssAnon", 0)))
    for kind, used, flag in (resource.RLIMIT_AS, "VmSize", "-v"), (resource.RLIMIT_DATA, "VmData", "-d"):
        if (most := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            key, what = f"{_PROCESS} {os.getpid()} {flag}", f"under the limit of a process (ulimit {flag})"
            found.append(Limit(key, what, most - status.get(used, 0), shared=kind == resource.RLIMIT_AS, others=False))
    return found


def least_memory() -> Limit | None:
    """Return the limit that leaves this process the least memory; None if the system shows none."""
    return min(memory_limits(), key=lambda limit: limit.free, default=None)


def _free_in(group: Path, swap: int) -> float:
    """Return the bytes that a control group has left, with so much `swap`; infinity if it has no limit."""
    stat = _numbers(group / "memory.stat")
    used = sum(stat.get(kind, 0) for kind in ("total_rss", "total_shmem")) or stat.get("anon", 0) + stat.get("shmem", 0)
    most = min(_number(group / "memory.max"), _number(group / "memory.limit_in_bytes"))
    if _text(group / "memory.swappiness") == "0":
        swap = 0
    with_swap = _number(group / "memory.memsw.limit_in_bytes") - stat.get("total_swap", 0)
    return min(most + swap, with_swap) - used


# The kernel's files.


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control group and of those above it, in both versions."""
    mounts = _mounts()
    for line in _text(PROC / "self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        kind = controller if controllers else ""
        usual = {CGROUPS / controllers: "/", CGROUPS / kind: "/"}
        seen = set()
        for point, root in (usual | {point: root for kinds, root, point in mounts if kind in kinds}).items():
            # A container may see only its own part of the tree, and still the whole name of its group.
            own = Path(name).relative_to(root) if Path(name).is_relative_to(root) else Path()
            for folder in (point / part for part in (own, *own.parents) if ".." not in part.parts):
                with suppress(OSError):
                    if (real := folder.resolve(strict=True)) not in seen:
                        seen.add(real)
                        yield real


def _mounts() -> list[tuple[list[str], str, Path]]:
    """Return each mount of control groups: its controllers ([""] in version 2), its topmost group, and its folder."""
    pattern = r"^\S+ \S+ \S+ (\S+) (\S+) .* - cgroup(2?) \S+ (\S+)$"
    found = re.findall(pattern, _text(PROC / "self/mountinfo"), re.MULTILINE)
    return [([""] if second else options.split(","), root, Path(point)) for root, point, second, options in found]


def _text(path: Path) -> str:
    """Return a file's text without the space around it; "" if it cannot be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def _number(path: Path, default: float = math.inf) -> float:
    """Return the number in a file, or `default` if it has none, such as "max"."""
    return int(text) if (text := _text(path)).isdecimal() else default


def _numbers(path: Path) -> dict[str, int]:
    """Read the lines `name: 12 kB` or `name 12288` of a file as bytes by name; none if it cannot be read."""
    lines = [line.replace(":", " ").split() for line in _text(path).splitlines()]
    return {one[0]: int(one[1]) << 10 * (one[2:] == ["kB"]) for one in lines if len(one) > 1 and one[1].isdecimal()}


def cpu_model() -> str:
    """Return the processor's name, as Linux has it."""
    found = re.search(r"^(?:model name|Model|cpu)\s*:\s*(.+)$", _text(Path("/proc/cpuinfo")), re.MULTILINE)
    return found[1].strip() if found else platform.machine()
