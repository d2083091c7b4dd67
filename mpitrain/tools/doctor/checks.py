"""The diagnosis: a table of checks, in the order in which a reader wants to know."""

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from mpitrain.base.messages.rank_names import grouped, numbered
from mpitrain.base.messages.sizes import MIB, format_size
from mpitrain.launch.library import GET_MPI
from mpitrain.tools.doctor.facts import Facts
from mpitrain.tools.doctor.trial import RANKS, Trial

# What a check works on and what it says: the report of facts, and a finding.

OK, NOTE, FAIL = "OK", "note", "FAIL"


class Finding(NamedTuple):
    """One line of the diagnosis. `mend` says what to do, where there is something."""

    name: str
    verdict: str
    text: str
    mend: str = ""


Judgement = tuple[str, str] | tuple[str, str, str]
"""A finding before it has a name: verdict, text and mend."""


class Report(NamedTuple):
    """This process's facts; those of all ranks of the job, in order of rank; the trial, if there was one."""

    here: Facts
    ranks: Sequence[Facts]
    trial: Trial | None

    @property
    def started(self) -> Sequence[Facts]:
        """Facts of ranks whose MPI was started: the job's own, or those of the trial."""
        told = self.trial.told["ranks"] if self.trial and self.trial.told else self.ranks
        return [facts for facts in told if "size" in facts]


def short(text: str) -> str:
    """Faults of libraries can be long, and the first words say what they are."""
    return text if len(text) <= 160 else text[:157] + "..."


# Where the ranks of a job differ, and which: a job is one program, and should run in one environment.


def _library(facts: Facts) -> str:
    loaded = facts["library"]
    return f"{loaded['name']} {loaded['version']}" if loaded else "missing"


COMPARED: Mapping[str, Callable[[Facts], Any]] = {
    "Python": lambda facts: facts["python"],
    "mpitrain": lambda facts: facts["mpitrain"],
    "mpi4py": lambda facts: facts["mpi4py"],
    "MPI library": _library,
    "numpy": lambda facts: (facts["packages"] or {}).get("numpy"),
    "ml_dtypes": lambda facts: (facts["packages"] or {}).get("ml_dtypes"),
}
"""What must be the same on all ranks."""


def differences(ranks: Sequence[Facts], compared: Mapping[str, Callable[[Facts], Any]] = COMPARED) -> list[str]:
    """Such as "Python 3.11.7 on ranks 0-2, 3.12.1 on rank 3"; nothing where all ranks are alike."""
    told = []
    for name, fact in compared.items():
        groups = grouped(fact(facts) for facts in ranks)
        if len(groups) > 1:
            told.append(f"{name} {', '.join(f'{value} on {numbered(members)}' for value, members in groups.items())}")
    return told


# Is the machine and its Python environment fit? Each check is a pure function of the report.

ROOM_NEEDED, ROOM_WISHED = 16 * MIB, 1024 * MIB
"""Free bytes of /dev/shm below which the check fails, and below which it gives a note.

MPI libraries need a little for their messages: the 64 MiB of a container suffice. Their windows, which asynchronous
strategies use, take as much as they hold. Our own shared memory is not there."""


def python(report: Report) -> Judgement:
    return OK, f"{report.here['python']} ({report.here['executable']})"


def packages(report: Report) -> Judgement:
    found: Mapping[str, str | None] = report.here["packages"] or {}
    missing = [name for name, version in found.items() if version is None]
    if missing or not found:
        return FAIL, f"missing: {', '.join(missing) or 'mpitrain itself'}", "install mpitrain again: pip install ."
    return OK, ", ".join(f"{name} {version}" for name, version in found.items())


def room(report: Report) -> Judgement:
    rooms = [facts["shared_room"] for facts in report.ranks]
    if None in rooms:
        return (
            FAIL,
            f"not found: {short(report.here['faults'].get('shared_room', 'on another rank'))}",
            "mount a tmpfs there",
        )
    least = min(rooms, key=lambda room: room["free"])
    text = f"{format_size(least['free'])} free of {format_size(least['total'])}"
    mend = "clear what old jobs left in /dev/shm, or enlarge it (docker run --shm-size=4g)"
    if least["free"] < ROOM_NEEDED:
        return FAIL, text, mend
    if least["free"] < ROOM_WISHED:
        return NOTE, f"{text}: enough to train, but asynchronous strategies keep each rank's model there", mend
    return OK, text


def memory(report: Report) -> Judgement | None:
    limits = [facts["memory"] for facts in report.ranks if facts["memory"]]
    least = min(limits, key=lambda limit: limit["free"], default=None)
    return None if least is None else (OK, f"{format_size(max(0, least['free']))} free {least['what']}")


def cores(report: Report) -> Judgement:
    facts = report.here
    text = f"{facts['cores']} for this process, of {facts['machine_cores']} hardware threads"
    node = [other for other in report.ranks if other["host"] == facts["host"]]
    allowed = {thread for other in node for thread in other["bound_to"] or ()}
    quotas = [quota for quota in facts["quotas"] or () if quota["cpus"] < len(allowed)]
    within = "".join(f", within {quota['what']}" for quota in quotas)
    if len(report.ranks) == 1:
        return OK, text + within
    text = f"{len(node)} ranks on {facts['host']} may use {len(allowed)} of {facts['machine_cores']} hardware threads"
    text += within
    for quota in quotas:
        sharing = sum(quota in (other["quotas"] or ()) for other in node)
        if quota["key"] and sharing > max(1, quota["cpus"]):
            return (
                NOTE,
                text,
                "the ranks wait for each other in turns: start fewer, or ask for more CPUs",
            )
    if len(node) > len(allowed):
        bound = "to use the others too: mpirun --bind-to none, or SLURM's --cpus-per-task"
        few = "more ranks than cores: they share the cores, and none computes at full speed"
        return NOTE, text, bound if len(allowed) < facts["machine_cores"] else few
    return OK, text


def numa(report: Report) -> Judgement | None:
    """Note the ranks that may run on several NUMA nodes, with the command that binds them; None if there are none."""
    ranks = report.started or report.ranks
    spanning = [rank for rank, facts in enumerate(ranks) if len(facts["numa_nodes"] or ()) > 1]
    if not spanning:
        return None
    most = max(len(ranks[rank]["numa_nodes"]) for rank in spanning)
    text = f"{numbered(spanning)} may run on {most} NUMA nodes: threads may be far from their memory, which is slower"
    command = f"{_numa_launch(ranks[spanning[0]])} python -m mpitrain"
    host = ranks[spanning[0]]["host"]
    count = len({node for facts in ranks if facts["host"] == host for node in facts["numa_nodes"] or ()})
    return NOTE, text, f"start a multiple of {count} ranks on each host, bind them, and compare the speed: {command}"


def _numa_launch(facts: Facts) -> str:
    """Return the start of a command by which this rank's launcher binds every rank to one NUMA node."""
    launcher = (facts["started_by"] or {}).get("launcher", "")
    library = (facts["library"] or {}).get("name", "Open MPI")
    if launcher.startswith("srun"):
        return f"{launcher} -n N --cpu-bind=ldoms"
    if "PALS" in launcher:
        return "mpiexec -n N --cpu-bind numa"
    if library == "Open MPI":
        return "mpirun -n N --map-by numa --bind-to numa"
    return "mpiexec -n N -genv I_MPI_PIN_DOMAIN numa" if library == "Intel MPI" else "mpiexec -n N -bind-to numa"


def kernels(report: Report) -> Judgement:
    from mpitrain.base.native import LOSS, VARIABLE

    for facts in report.ranks:
        if facts["kernels"] is None:
            fault = facts["faults"].get("kernels", "not found").removeprefix("UsageError: ")
            return FAIL, short(fault), f"unset {VARIABLE}" if VARIABLE in fault else "install mpitrain again"
    found = [facts["kernels"] for facts in report.ranks]
    paths = ", ".join(
        dict.fromkeys(one["path"] + (f" (bf16 on {one['tiles']})" if one["tiles"] else "") for one in found)
    )
    if slow := next((one for one in found if one["why"]), None):
        return NOTE, f"{paths} ({slow['why']}: {LOSS})", slow["remedy"]
    if any(one["tiles"] != one["wanted_tiles"] for one in found):
        return (
            NOTE,
            f"{paths}; Linux refuses AMX, so bf16 is slower",
            "it needs Linux 5.16, and no library with a small signal stack",
        )
    threads = report.here["kernels"]["threads"]
    return OK, f"{paths}, up to {threads} thread{'s' if threads > 1 else ''}"


def blas(report: Report) -> Judgement:
    pools = report.here["blas"]
    if not pools:
        fault = report.here["faults"].get("blas", "NumPy has no BLAS: its matrix products are slow")
        return FAIL, short(fault), "pip install --force-reinstall numpy"
    text = ", ".join(f"{pool['name']} {pool['version']}, {pool['threads']} threads" for pool in pools)
    variables = ", ".join(f"{name}={value}" for name, value in (report.here["thread_variables"] or {}).items())
    return OK, f"{text} ({variables or 'training uses only the cores of a rank'})"


def plots(report: Report) -> Judgement:
    version = report.here["matplotlib"]
    if version is None:
        return NOTE, "matplotlib is not installed: --plot needs it", 'pip install "mpitrain[plot]"'
    return OK, f"matplotlib {version}"


# What GPUs there are, and how data on them reach other ranks. Each check is a pure function of the report.


def gpu(report: Report) -> Judgement:
    card, cupy, faults = report.here["gpu"], report.here["cupy"], report.here["faults"]
    if cupy:
        return OK, f"{cupy['count']} x {', '.join(cupy['names'])}, by CuPy {cupy['version']}"
    if not card and any(
        name in faults.get("cupy", "") for name in ("cudaErrorInsufficientDriver", "cudaErrorNoDevice")
    ):
        return NOTE, "CuPy is installed, but this machine has no GPU", "to check the GPUs, run this on a node with one"
    if refusal := faults.get("cupy", "").partition("UsageError: ")[2]:
        text, _, mend = refusal.partition("; ")
        return FAIL, text, mend
    if "cupy" in faults:
        return (
            FAIL,
            f"CuPy does not work: {short(faults['cupy'])}",
            "CuPy and the driver must have the same CUDA version",
        )
    if card:
        extra = "cuda12" if "V100" in card else "cuda"
        return NOTE, f"{card}, but CuPy is not installed: CPU only", f'pip install "mpitrain[{extra}]"'
    return OK, 'CuPy is not installed: CPU only (with an NVIDIA GPU: pip install "mpitrain[cuda]")'


def between(report: Report) -> Judgement | None:
    """The transport that `engines.devices.transport` would take, and why; nothing to say of a machine without GPUs."""
    cupy, obstacle, faults = report.here["cupy"], report.here["cuda_aware"], report.here["faults"]
    if not cupy:
        return None
    if "cuda_aware" in faults:
        obstacle = faults["cuda_aware"]
    mpi = "MPI can send GPU memory" if not obstacle else f"MPI cannot send GPU memory ({short(obstacle)})"
    if cupy["nccl"] is not None:
        return OK, f"nccl: NCCL {_version(cupy['nccl'])}, or staged if ranks share a GPU; {mpi}"
    missing = f"CuPy finds no NCCL ({short(cupy['nccl_fault'])})"
    mend = 'pip install "mpitrain[cuda]", or "mpitrain[cuda12]" for CUDA 12 or a V100'
    return NOTE, f"{'staged, through the host' if obstacle else 'cuda_aware'}: {missing}; {mpi}", mend


def _version(number: int) -> str:
    """As NCCL numbers its versions since 2.9: 22809 is 2.28.9."""
    return f"{number // 10000}.{number // 100 % 100}.{number % 100}"


# Do MPI library, launcher and ranks go together? Each check is a pure function of the report.

FAMILIES = {"openmpi": "Open MPI", "mpich": "MPICH", "pals": "PALS"}


def library(report: Report) -> Judgement:
    found = report.here["library"]
    if report.here["mpi4py"] is None:
        return FAIL, "mpi4py is not installed", "pip install mpi4py"
    if found is None:
        fault = report.here["faults"].get("library", "").removeprefix("RuntimeError: ")
        return FAIL, f"mpi4py {report.here['mpi4py']} cannot load an MPI library ({short(fault)})", GET_MPI
    path = f" ({found['path']})" if found["path"] else ""
    text = f"{found['name']} {found['version']}{path}, by mpi4py {report.here['mpi4py']}"
    if found["settings"]:
        text += "; at each start it searches for network devices, which takes a second if there are none"
        text += ", and a plain mpirun starts no more ranks than there are cores"
        mend = f"printf 'btl = ^ofi\\nosc = ^ucx\\n' >> {found['settings']}/openmpi-mca-params.conf; "
        mend += f"echo 'rmaps_default_mapping_policy = slot:oversubscribe' >> {found['settings']}/prte-mca-params.conf"
        return NOTE, text, f"on a single machine: {mend}"
    return OK, text


def launcher(report: Report) -> Judgement:
    """Under a launcher, whether it and the library understood each other; alone, whether the one at hand would fit."""
    here = report.here
    if here.get("trap"):
        text, _, mend = here["trap"].partition(": launch with ")
        return FAIL, text, f"launch with {mend}"
    if "launcher" not in here:
        return OK, f"{here['started_by']['launcher']} started {here['started_by']['size'] or 'these'} ranks"
    found, loaded = here["launcher"], here["library"]
    if found is None:
        fault = here["faults"].get("launcher", "no mpirun or mpiexec, in this Python environment or on the PATH")
        return FAIL, fault.removeprefix("UsageError: "), GET_MPI
    text = f"{found['path']} ({FAMILIES.get(found['family'], 'unknown')} {found['version']})"
    if loaded is None:
        return OK, text
    if not found["family"]:
        return (
            NOTE,
            text,
            "unknown launcher: see in the next line whether its ranks find each other",
        )
    if found["family"] == "pals":  # it has versions of its own, and starts several libraries
        return OK, text
    if found["family"] != loaded["family"]:
        mend = f"put {FAMILIES[loaded['family']]}'s launcher first on the PATH, or keep one MPI only"
        return FAIL, f"{text}, but mpi4py loads {loaded['name']}", mend
    if found["version"] != loaded["version"]:
        mend = "if the ranks do not find each other, install the same version of both"
        return NOTE, f"{text}, but the library is {loaded['version']}", mend
    return OK, text


def trial(report: Report) -> Judgement:
    """Whether launched ranks see each other; the classic trap is that each believes itself alone."""
    if report.trial is None:
        return NOTE, "not tried: this needs an MPI library and a launcher"
    command, seconds, code, output, told = report.trial
    by_hand = f"to see its output, run: {command} {sys.executable} -m mpitrain doctor"
    if code is None:
        return FAIL, f"{command}: did not end within {seconds:.0f} s", f"{by_hand}; can this host resolve its own name?"
    if told is None:
        last = next((line for line in reversed(output.splitlines()) if line.strip(" -=")), "no output")
        return FAIL, f"{command}: ends with exit code {code}: {short(last.strip())}", by_hand
    if [facts.get("size") for facts in told["ranks"]] != [RANKS] * RANKS:
        reason = told["ranks"][0].get("trap") or f"{RANKS} processes were started, but each sees only itself"
        return FAIL, reason, "launcher and MPI library must belong together: see the lines above"
    if code != 0 and all(finding["verdict"] != FAIL for finding in told["findings"]):
        return FAIL, f"{command}: {RANKS} ranks found each other, but end with exit code {code}", by_hand
    return OK, f"{RANKS} ranks found each other ({seconds:.1f} s): {command}"


def alike(report: Report) -> Judgement:
    """Whether all ranks run the same; one of another kind would fail late, or change the numbers."""
    hosts = grouped(facts["host"] for facts in report.ranks)
    differing = differences(report.ranks)
    if differing:
        mend = "start all ranks from one Python environment, in a folder that all hosts can read"
        return FAIL, "; ".join(differing), mend
    if len(report.ranks) == 1:
        return OK, f"rank 0 alone, on {report.here['host']}"
    where = ", ".join(f"{host} ({numbered(ranks)})" for host, ranks in hosts.items())
    uneven = differences(report.ranks, {"cores": lambda facts: facts["cores"]})
    if uneven:
        return NOTE, "; ".join(uneven), "all ranks wait for the one with the fewest cores"
    return OK, f"the same Python and MPI on {where}"


def threads(report: Report) -> Judgement:
    if not report.started:
        return NOTE, "not tried: MPI did not start"
    if not all(facts["threads"] for facts in report.started):
        mend = "install one that has it: work in the background needs it"
        return FAIL, "the MPI library was built without MPI_THREAD_MULTIPLE", mend
    return OK, "MPI_THREAD_MULTIPLE"


def windows(report: Report) -> Judgement:
    if not report.started:
        return NOTE, "not tried: MPI did not start"
    for rank, facts in enumerate(report.started):
        if facts["window"] is None:
            return (
                FAIL,
                f"rank {rank}: {short(facts['faults']['window'])}",
                "check that /dev/shm exists, is writable, and has free space",
            )
    sizes = sorted({facts["window"] for facts in report.started})
    return OK, f"allocated, written and read by {' or '.join(map(str, sizes))} rank{'s' * (sizes != [1])} of a node"


CHECKS: Mapping[str, Callable[[Report], Judgement | None]] = {
    "Python": python,
    "packages": packages,
    "MPI library": library,
    "launcher": launcher,
    "launch": trial,
    "ranks": alike,
    "MPI threads": threads,
    "shared windows": windows,
    "/dev/shm": room,
    "cores": cores,
    "NUMA": numa,
    "memory": memory,
    "kernels": kernels,
    "BLAS": blas,
    "GPU": gpu,
    "between GPUs": between,
    "plots": plots,
}

OF_ONE, OF_MANY = "launch", "ranks"
"""The checks that make sense only for a process alone, and only for ranks of a job."""


def diagnose(report: Report) -> list[Finding]:
    """All checks that apply, in the table's order."""
    skipped = OF_MANY if report.trial or report.here["started_by"] is None else OF_ONE
    said = {name: check(report) for name, check in CHECKS.items() if name != skipped}
    return [Finding(name, *judgement) for name, judgement in said.items() if judgement is not None]
