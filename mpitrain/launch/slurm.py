"""What we ask of SLURM, and how its srun starts the ranks of an MPI library. Needs nothing but Python."""

import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, MutableMapping, Sequence
from contextlib import suppress
from functools import cache

from mpitrain.base.process.resource_limits import (
    hardware_threads,
    physical_cores,
    slurm_cpus_of_nodes,
    slurm_cpus_per_core,
    slurm_cpus_per_task,
)
from mpitrain.errors import UsageError
from mpitrain.launch.hosts import Host
from mpitrain.launch.library import answer, name_of

OF_A_TASK = ("PMI_RANK", "PMI_SIZE", "PMI_FD", "PMI_JOBID", "PMIX_RANK", "PALS_RANKID", "SLURM_CPU_BIND")
"""What srun tells one task, and the tasks of another step must not inherit from a shell of `srun --pty`."""

_OF_GPUS = r"SLURM_(GPUS|GPUS_PER_\w+|\w+_PER_(GPU|TRES)|(GPU|TRES|GRES)_\w+)"
"""The variables from which srun takes the job's options for GPUs."""


def kinds() -> frozenset[str]:
    """Return what `srun --mpi=` accepts, "none" among it; nothing without an srun."""
    return frozenset(answer("srun", "--mpi=list")[1].split()) | {"none"} if shutil.which("srun") else frozenset()


def kind_for(library: str, environment: Mapping[str, str]) -> str | None:
    """Return by which kind of `srun --mpi=` a library's ranks find each other; `library` is its description."""
    name = name_of(library)
    if name == "Intel MPI" and (client := environment.get("I_MPI_PMI_LIBRARY")):
        return "pmix" if "pmix" in client else "pmi2" if "pmi2" in client else "none"
    if name == "Open MPI" or re.search(r"--with-pmi=pmix|--with-pmix=", library):
        return "pmix"
    return {"Cray MPICH": "cray_shasta", "MPICH": "pmi2", "MVAPICH": "pmi2", "Intel MPI": "pmi2"}.get(name)


def cpus_per_core(environment: Mapping[str, str]) -> int:
    """Return how many of the job's CPUs make a core. Without sinfo, its nodes are taken to be like this one."""
    nodes = []
    if "SLURM_JOB_NODELIST" in environment and shutil.which("sinfo"):
        _, told = answer("sinfo", "--all", "-h", "-N", f"--nodes={environment['SLURM_JOB_NODELIST']}", "-o", "%c %X %Y")
        found = re.findall(r"^(\d+) ([1-9]\d*) ([1-9]\d*)$", told, re.MULTILINE)
        nodes = [(int(cpus), int(sockets) * int(cores)) for cpus, sockets, cores in found]
    own = len(hardware_threads()), physical_cores()
    return max(slurm_cpus_per_core(environment, cpus, cores) for cpus, cores in nodes or [own])


def srun(
    environment: Mapping[str, str], kind: str | None, ranks: int, per_node: int | None, nodes: Sequence[str] = ()
) -> tuple[str, ...]:
    """Return the command that starts so many ranks in this job, or on some of its `nodes`.

    Without a `kind`, they start as the site has set it up.
    """
    options, cpus = [f"--mpi={kind}"] * (kind is not None), slurm_cpus_of_nodes(environment)
    if each := slurm_cpus_per_task(environment):  # srun no longer takes it over from sbatch by itself
        options.append(f"--cpus-per-task={max(1, min(each, sum(cpus) // ranks)) if cpus else each}")
    elif per_node is not None and cpus:  # the ranks of a node share its CPUs
        options.append(f"--cpus-per-task={max(1, min(cpus) // per_node)}")
    binding = _binding_gpus(environment)
    if per_node is not None and (binding or not _tasks_per_gpu(environment)):  # srun refuses the two together
        options.append(f"--ntasks-per-node={per_node}")
    if cpus and (ranks > sum(cpus) or (per_node or 0) > min(cpus)):
        options.append("--overcommit")
    if environment.get("SLURM_EXPORT_ENV", "ALL") != "ALL":  # srun would inherit `sbatch --export=NONE`
        options.append("--export=ALL")
    # SLURM 22.05 miscounts the GPUs of an overlapping step that gives only their total, and refuses it.
    has_only_total = "SLURM_GPUS" in environment and "SLURM_GPUS_PER_NODE" not in environment
    if (nodes and not has_only_total) or "SLURM_STEP_ID" in environment:
        options.append("--overlap")  # a step that has failed, or that of `srun --pty`, holds the cores
    if "SLURM_STEP_ID" in environment and "SLURM_MEM_PER_CPU" in environment:
        options.append("--mem=0")  # and its memory: so take that of the job, and ask for none besides
    if nodes and environment.get("SLURM_DISTRIBUTION", "").startswith("arbitrary"):  # it wants a name for each task
        options.append("--distribution=block")
    if binding and (tasks := _tasks_per_gpu(environment)) and "SLURM_GPUS" not in environment:
        options.append(f"--gpus-per-node={-(-per_node // tasks)}" if per_node else f"--gpus={-(-ranks // tasks)}")
    if nodes:
        options += [f"--nodes={len(nodes)}", f"--nodelist={','.join(nodes)}"]
    return (*_without(binding), "srun", *options, "-n", str(ranks))


def beside_ranks(environment: Mapping[str, str], nodes: Sequence[str]) -> tuple[str, ...]:
    """Return the command that starts one process on each of some `nodes`. They outlive each other, and hold nothing."""
    count = len(nodes)
    return (
        *without_task(environment), *_without([name for name in environment if re.fullmatch(_OF_GPUS, name)]),
        "srun", "--overlap", "--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--mpi=none",
        "--export=ALL", "--cpu-bind=none", "--mem=0", "--gres=none", "--job-name=keeper", "--ntasks-per-node=1",
        f"--nodes={count}", f"--ntasks={count}", f"--nodelist={','.join(nodes)}", *_without_fabric(),
    )  # fmt: skip


@cache
def _without_fabric() -> tuple[str, ...]:
    """Return the options of a step that needs only TCP. Slingshot has room for few steps on a node that use it."""
    with suppress(UsageError):
        settings = answer("scontrol", "show", "config")[1]
        if re.search(r"^SwitchType *= *switch/hpe_slingshot", settings, re.MULTILINE):
            return () if re.search(r"^SLURM_VERSION *= *22\.", settings, re.MULTILINE) else ("--network=no_vni",)
    return ()


def nodes_of_job(environment: Mapping[str, str]) -> list[str]:
    """Return the names of this job's nodes. Raise `UsageError` if SLURM does not say."""
    listed = environment.get("SLURM_JOB_NODELIST", "")
    code, names = answer("scontrol", "show", "hostnames", listed)
    if code or not names.split():
        raise UsageError(f"--survive: expected the names of the nodes {listed!r} from scontrol, got {names.strip()!r}")
    return names.split()


def narrowed(environment: Mapping[str, str], nodes: Sequence[Host], cpus: Mapping[str, int]) -> dict[str, str]:
    """Return those of this job's variables that would differ if it had only some `nodes`, for launchers that read them.

    `cpus` are those of the job on each node, by name.
    """
    names, ranks = ",".join(node.name for node in nodes), sum(node.ranks for node in nodes)
    values = {
        "SLURM_JOB_NODELIST": names, "SLURM_NODELIST": names, "SLURM_JOB_NUM_NODES": len(nodes),
        "SLURM_NNODES": len(nodes), "SLURM_NTASKS": ranks, "SLURM_NPROCS": ranks,
        "SLURM_TASKS_PER_NODE": ",".join(str(node.ranks) for node in nodes),
        "SLURM_JOB_CPUS_PER_NODE": ",".join(str(cpus.get(node.name, node.ranks)) for node in nodes),
    }  # fmt: skip
    gpus = _narrowed_gpus(environment, nodes) if "SLURM_GPUS" in environment else {}
    return {name: str(value) for name, value in values.items() if name in environment} | gpus


def _narrowed_gpus(environment: Mapping[str, str], nodes: Sequence[Host]) -> dict[str, str]:
    """Return the variables that ask for the GPUs of some `nodes`, in a job of `--gpus=[type:]number,...`.

    To unset SLURM_GPUS would not help: a step that names no GPUs gets the job's total from the controller.
    """
    held, counts = _gpus_of_nodes(environment), {}
    for prefix, total in re.findall(r"([^,]+:)?(\d+)(?:,|$)", environment["SLURM_GPUS"]):
        share = max(1, int(total) // int(environment.get("SLURM_JOB_NUM_NODES", len(nodes))))
        each = [held[node.name][prefix] if node.name in held else share for node in nodes]
        if tasks := _tasks_per_gpu(environment):  # srun would start further tasks for further GPUs
            each = [min(count, -(-node.ranks // tasks)) for count, node in zip(each, nodes, strict=True)]
        if any(each):
            counts[prefix] = each
    variables = {"SLURM_GPUS": ",".join(f"{prefix}{sum(each)}" for prefix, each in counts.items())}
    if all(len(set(each)) == 1 for each in counts.values()):
        variables["SLURM_GPUS_PER_NODE"] = ",".join(f"{prefix}{each[0]}" for prefix, each in counts.items())
    return variables if counts else {}


def _gpus_of_nodes(environment: Mapping[str, str]) -> dict[str, Counter[str]]:
    """Count this job's GPUs on each node: all under "", and by "type:". Return nothing if SLURM does not answer."""
    job, lists = environment.get("SLURM_JOB_ID", ""), defaultdict(list)
    held: dict[str, Counter[str]] = {}
    with suppress(UsageError):
        records = answer("scontrol", "--details", "show", "job", job)[1]  # an array lists other tasks, too
        record = f"\n{records}".partition(f"\nJobId={job} ")[2].partition("\nJobId=")[0]
        for listed, resources in re.findall(r"\bNodes=(\S+) CPU_IDs=.* GRES=(\S*)", record):
            for prefix, count in re.findall(r"\bgpu:([^:,(]+:)?(\d+)\(", resources):
                lists[prefix, int(count)].append(listed)
        for (prefix, count), parts in lists.items():
            for name in nodes_of_job({"SLURM_JOB_NODELIST": ",".join(parts)}):
                held.setdefault(name, Counter()).update({"": count, prefix: count})
    return held


def _binding_gpus(environment: Mapping[str, str]) -> list[str]:
    """Return the variables by which a step would bind each task to some GPUs, unless the job has a --gpu-bind.

    NCCL fails if ranks cannot see each other's GPUs. Without these variables, a step gets the same GPUs from the
    controller, and the ranks deal them. --gpu-bind=none would not do: SLURM 22.05 then shows other jobs' GPUs, too.
    """
    for_each_task = "SLURM_GPUS_PER_TASK" in environment or "gpu" in environment.get("SLURM_TRES_PER_TASK", "")
    if _has_gpu_bind(environment) or not (for_each_task or _tasks_per_gpu(environment)):
        return []
    return [
        name
        for name in environment
        if re.fullmatch(r"SLURM_((GPUS|TRES)_PER_TASK|NTASKS_PER_(GPU|TRES)|TRES_BIND)", name)
    ]


def _has_gpu_bind(environment: Mapping[str, str]) -> bool:
    """Return whether the job has asked for a binding of GPUs, by --gpu-bind or --tres-bind.

    From SLURM 23.11 on that is in SLURM_TRES_BIND, as in "gres/gpu:closest+gres/nic:closest". But so is the implicit
    binding, and an option that says the same cannot be told from it. That is "per_task:N" for the GPUs of a task: of
    all types, or before 25.05 of the first. Within a step it is also "single:N" for the tasks of a GPU.
    """
    of_task = environment.get("SLURM_TRES_PER_TASK", "").split(",")  # such as gres/gpu:a100=2; 23.11 has ":" for "="
    counts = [re.split("[:=]", one)[-1] for one in of_task if re.match(r"gres/gpu\b", one)]
    each = [int(count) if count.isdecimal() else 1 for count in counts]
    implicit = {f"per_task:{sum(each)}", f"per_task:{sum(each[:1])}"}
    if "SLURM_STEP_ID" in environment:
        implicit.add(f"single:{_tasks_per_gpu(environment)}")
    bindings = re.findall(r"gres/gpu:([^+]+)", environment.get("SLURM_TRES_BIND", ""))
    return "SLURM_GPU_BIND" in environment or not implicit.issuperset(bindings)


def _tasks_per_gpu(environment: Mapping[str, str]) -> int:
    """Return the job's --ntasks-per-gpu; 0 if it has none."""
    return int(environment.get("SLURM_NTASKS_PER_GPU") or environment.get("SLURM_NTASKS_PER_TRES") or 0)


def refuse_heterogeneous(environment: Mapping[str, str], library: str) -> None:
    """Raise `UsageError` in a job of several components: srun and mpirun would use only the first."""
    told = environment.get("SLURM_HET_SIZE") or environment.get("SLURM_PACK_SIZE", "")  # the name before 20.02
    if "SLURM_JOB_ID" in environment and told.isdecimal() and int(told) > 1:
        mpi = f" --mpi={kind}" if (kind := kind_for(library, environment)) else ""
        raise UsageError(
            f"SLURM job {environment['SLURM_JOB_ID']} is heterogeneous, and `run` would use only the first of its "
            f"{told} components: expected a job of one; or start all with srun{mpi} --het-group=0-{int(told) - 1} "
            f"python -m mpitrain"
        )


def complete_start(environment: MutableMapping[str, str]) -> None:
    """Ask SLURM for the number and the time of this start of a job, if its variables say that it was requeued.

    SLURM 22.05 has no variable for the time. And a job's first start has the number of the job that has submitted it.
    """
    if environment.get("SLURM_RESTART_COUNT", "0") == "0":
        return
    job = environment["SLURM_JOB_ID"]
    with suppress(UsageError):
        records = answer("env", "SLURM_TIME_FORMAT=%s", "scontrol", "--oneliner", "show", "job", job)[1]
        if found := re.search(rf"^JobId={job} .* Restarts=(\d+) .* StartTime=(\d+) ", records, re.MULTILINE):
            environment["SLURM_RESTART_COUNT"], environment["SLURM_JOB_START_TIME"] = found.groups()


def is_running(job: str) -> bool:
    """Return whether SLURM says that a job is on its nodes."""
    with suppress(UsageError):
        states = answer("squeue", "--noheader", f"--jobs={job}", "--format=%A %T")[1].splitlines()
        return not {f"{job} RUNNING", f"{job} SUSPENDED"}.isdisjoint(states)
    return False


def is_suspended(environment: Mapping[str, str]) -> bool:
    """Return whether SLURM says that it has suspended this job; False if it does not answer."""
    job = environment.get("SLURM_JOB_ID")
    try:
        states = answer("squeue", "--noheader", "--states=all", f"--jobs={job}", "--format=%A %T")[1]
    except UsageError:
        return False
    return not {f"{job} SUSPENDED", f"{job} STOPPED"}.isdisjoint(states.splitlines())  # an array lists other tasks, too


def has_lost(environment: Mapping[str, str], node: str) -> bool:
    """Return whether SLURM has taken a node that is down out of this job; False if it does not answer."""
    job = environment.get("SLURM_JOB_ID")
    with suppress(UsageError):
        records = answer("scontrol", "--oneliner", "show", "job", str(job))[1]  # an array lists other tasks, too
        for nodes in re.findall(rf"^JobId={job} .* NodeList=([^\s(]+)", records, re.MULTILINE):
            return node not in nodes_of_job({"SLURM_JOB_NODELIST": nodes})
    return False


def limits_memory(partitions: str) -> bool:
    """Return whether the site limits a job's memory on a node of these partitions, or of the default one for "".

    There a job that asks for all memory may wait for ever, and `sbatch --test-only` does not tell.
    """
    if shutil.which("scontrol") is None:
        return False
    marks = {f"PartitionName={name}" for name in partitions.split(",")} if partitions else {"Default=YES"}
    listed = answer("scontrol", "--all", "--oneliner", "show", "partition")[1].splitlines()
    chosen = [line for line in listed if not marks.isdisjoint(line.split())]
    settings = [*chosen, answer("scontrol", "show", "config")[1]] if chosen else []
    return any(re.search(r"\bMaxMemPer(Node|CPU) *= *[1-9]", text) for text in settings)


def without_task(environment: Collection[str]) -> tuple[str, ...]:
    """Return what to put before a command, so that it does not pass for a task of the step that we are in."""
    inherited = [name for name in environment if name.startswith(OF_A_TASK)] if "SLURM_STEP_ID" in environment else []
    return _without(inherited)


def _without(variables: Collection[str]) -> tuple[str, ...]:
    """Return what to put before a command, so that it does not inherit these variables."""
    return ("env", *(word for name in sorted(variables) for word in ("-u", name))) if variables else ()
