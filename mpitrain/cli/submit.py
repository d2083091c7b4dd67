"""`mpitrain submit`: train in a SLURM job that saves the run at its time limit, and continues until it is finished."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from cyclopts import Parameter

from mpitrain.base.files import toml
from mpitrain.cli.arguments import check_at_least
from mpitrain.cli.delimiter import with_delimiter
from mpitrain.cli.early_start import option_files
from mpitrain.cli.options import Asked, check_data, check_ranks_of_job, train_options
from mpitrain.cli.run import as_command, programs_of, seconds_to_wait
from mpitrain.errors import UsageError
from mpitrain.launch.job_script import EARLY, VALUE, WITHOUT_CHECKPOINTS, Folder, Job, Swept, early, swept_by
from mpitrain.launch.record import hash_of, options_in
from mpitrain.launch.slurm import limits_memory

SITE = Path("~/.config/mpitrain.toml")
"""What a site wants of every job. Its table [submit] may have `setup`, lines of shell; `requeue`, false where jobs may
not go back into the queue; and any long option of sbatch, such as `account` and `partition`."""

NEVER = "Requested node configuration is not available"
"""What SLURM says of a job that none of its nodes can run."""

MOST_JOBS = 256
"""The limit of --jobs. The member that ends a round reads the change of each other one, while all wait."""

JOB, TASK = "$SLURM_JOB_ID", "$SLURM_ARRAY_JOB_ID-$SLURM_ARRAY_TASK_ID"
"""By what runs are named."""

NEEDED = ("requeue", "no-requeue", "open-mode", "array")
"""Options of sbatch that the script relies on."""

MEMORY = {"mem": "SBATCH_MEM_PER_NODE", "mem-per-cpu": "SBATCH_MEM_PER_CPU", "mem-per-gpu": "SBATCH_MEM_PER_GPU"}
"""The options by which a job asks for memory, and their variables. sbatch takes only one of them."""

ALL_MEMORY = "0"
"""The value of --mem that asks for all of a node's memory; --exclusive gives only all its CPUs."""

VARIABLES = {"time": "SBATCH_TIMELIMIT", "array": "SBATCH_ARRAY_INX", "mem": MEMORY["mem"]}
"""Those of sbatch that are not named after their options."""

OF_THE_SITE = ("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT", "SLURM_TIME_FORMAT")
"""SLURM's variables that say nothing of the job that we may be in."""


class Training(NamedTuple):
    """What a job trains.

    Attributes:
        arguments: Its options, without its folder.
        folder: That folder.
        name: The name of the job, unless one is given.
        runs: What the options mean: to each task of an array, or to each trial of a sweep.
        ranks_per_trial: Those of a sweep; else None.
    """

    arguments: tuple[str, ...]
    folder: Folder
    name: str
    runs: Sequence[Asked]
    ranks_per_trial: int | None = None


def submit(
    *arguments: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)],
    nodes: Annotated[str | None, Parameter(alias="-N")] = None,
    ranks_per_node: Annotated[int | None, Parameter(alias="--ntasks-per-node")] = None,
    time: Annotated[str | None, Parameter(alias="-t")] = None,
    gpus_per_node: int | None = None,
    array: Annotated[str | None, Parameter(allow_repeating=False)] = None,
    jobs: int | None = None,
    partition: Annotated[str | None, Parameter(alias="-p")] = None,
    account: Annotated[str | None, Parameter(alias="-A")] = None,
    job_name: Annotated[str | None, Parameter(alias="-J")] = None,
    exclusive: bool | None = None,
    preflight: bool = True,
    mem: str | None = None,
    survive: Annotated[bool, Parameter(negative="")] = False,
    spare_nodes: int = 0,
    wait_for_hosts: str | None = None,
    dry_run: Annotated[bool, Parameter(negative="")] = False,
) -> int:
    """Train in a SLURM job: mpitrain submit --nodes 2-4 --ranks-per-node 8 --time 2:00:00 [train options]

    Two minutes before its time limit the job saves the run, and goes back into the queue; there it continues, on the
    nodes that it gets. After a preemption, or if a node fails, it continues from its last checkpoint.

    `mpitrain help train` shows the options of a training.

    A sweep continues likewise: mpitrain submit --nodes 2 sweep --vary lr=0.01,0.1 --folder runs/rates

    Inference, too: mpitrain submit --nodes 2 predict RUN FILE -o results.nc, or eval, or generate.

    To try a cluster: mpitrain submit --nodes 4 --time 15 doctor --report cluster.html

    Other programs, too: mpitrain submit --nodes 2 train.py [its arguments], or exec --torch train.py. They get SIGUSR1
    two minutes before the limit, and are started again only if they exit with code 75, as mpitrain.fit does.

    Parameters
    ----------
    nodes
        Number of nodes, or the least and the most, such as 2-4. Default: 1.
    ranks_per_node
        Processes on each node. Default: one for each GPU, or else for each core.
    time
        Time limit of the job, as sbatch takes it: 90 (minutes), 2:00:00, 1-12. Default: that of the site.
    gpus_per_node
        GPUs on each node; the training then uses them.
    array
        Many runs that differ in one option: seed=0-9, lr=0.1,0.03,0.01, or seed=0-99%10 for ten at a time.
    jobs
        With --join: so many jobs, up to 256, train one model together. Each takes part as soon as it starts.
    partition
        Partition. Default: that of ~/.config/mpitrain.toml, or the site's.
    account
        Account that pays. Default: likewise.
    job_name
        Name of the job and its output. Default: that of the run or the program.
    exclusive
        Take whole nodes, which is the default; else a core for each of --ranks-per-node, or one.
    preflight
        Before a training, check all nodes and the links between them.
    mem
        Memory on each node, such as 64G. Default: all of a whole node, unless the site sets a limit.
    survive
        If a rank or a node fails, go on within the job, from a snapshot in the memory of the nodes.
    spare_nodes
        With --survive: take so many more nodes, which wait to take the place of lost ones.
    wait_for_hosts
        With --survive: how long a job that has too few nodes left waits for them, such as 30s. Default: 5m.
    dry_run
        Only show the job script.
    """
    if arguments[:1] == ("--name",) and as_command(arguments[2:])[1][:1] == ("exec",):
        job_name, arguments = arguments[1], arguments[2:]
    asked = {
        "nodes": nodes, "time": time, "gpus-per-node": gpus_per_node, "partition": partition, "account": account,
        "job-name": job_name, "exclusive": exclusive, "mem": mem,
    }  # fmt: skip
    typed = {name: value for name, value in asked.items() if value is not None}
    check_at_least("--ranks-per-node", ranks_per_node)
    if jobs is not None and jobs > MOST_JOBS:
        raise UsageError(f"--jobs {jobs}: expected at most {MOST_JOBS}; for more ranks, give each job more --nodes")
    if mem is not None and not re.fullmatch(r"[0-9]+([KMGT]B?)?", mem, re.IGNORECASE):
        raise UsageError(f"--mem {mem}: expected a whole number with K, M, G or T, such as 64G, or 0 for all")
    if spare_nodes < 0 or (spare_nodes and not survive):
        raise UsageError(f"--spare-nodes {spare_nodes}: expected 0 or more, and --survive with it")
    seconds_to_wait(wait_for_hosts, survive)
    swept = None if array is None else swept_by(array)
    if (command := as_command(arguments)[1])[:1] == ("exec",):
        training, folder, name = None, None, _name_of_program(command)
    elif command[:1] and command[0] in WITHOUT_CHECKPOINTS:
        training, folder, name = None, None, command[0]
        arguments = _other_command(arguments, bool(gpus_per_node), swept is not None or survive)
    else:
        training = _training(arguments, swept, bool(gpus_per_node), preflight)
        arguments, folder, name = training.arguments, training.folder, training.name
        if any(argument.partition("=")[0] == "--name" for argument in arguments):
            typed.setdefault("job-name", name)
    job = _job(name, typed, arguments, folder, ranks_per_node or gpus_per_node, swept)
    joins = training is not None and training.runs[0].join is not None
    if joins and survive:
        from mpitrain.training.loop.joined.admission import NO_SURVIVING

        raise UsageError(NO_SURVIVING)
    if jobs is not None:
        if jobs < 1 or swept is not None or not (joins or command[:1] == ("exec",)):
            raise UsageError(f"--jobs {jobs}: expected 1 or more, with --join or a program, and without --array")
        job = job.several(jobs)
    if training is not None:
        check_ranks_of_job(training.runs, str(job.options["nodes"]), job.ranks_per_node, training.ranks_per_trial)
    job = job.surviving(spare_nodes, wait_for_hosts) if survive else job
    programs = programs_of(as_command(arguments)[1], None if training is None else training.runs[0])
    configs = [*map(os.path.expanduser, swept.checked)] if swept and swept.option == "config" else []
    job = replace(job, known=_known(arguments if training else (), configs, programs))
    text = job.script()
    if dry_run:
        print(text, end="")
        if names := _overriding(job):
            print(f"mpitrain: {', '.join(names)} would beat this script's lines: unset before sbatch", file=sys.stderr)
        if not job.requeue:
            print(
                "mpitrain: the next job gets no options that you give sbatch: write them into the script",
                file=sys.stderr,
            )
        return 0
    if training is not None:
        check_data(training.runs[0])
    _tell(job, number := _queued(job, text, ranks_per_node))
    if training is None and "--dry-run" in arguments:
        told = f"job {number} is queued, and its program gets --dry-run; options of submit go before the program"
        print(f"mpitrain: {told}", file=sys.stderr)
    return 0


def _known(arguments: Sequence[str], configs: Sequence[str], programs: Sequence[str]) -> dict[str, Any]:
    """Return what the record of a job has from now on: the options of its files, and the hashes of its programs.

    `configs` are the values of --config in an array of jobs.
    """
    files = option_files(_without(_without(arguments, "--folder"), "--resume"))
    paths = [*map(os.path.abspath, files), *map(os.path.abspath, configs)]
    hashes = {os.path.abspath(name): hash_of(name) for name in programs}
    known = {"options": {path: options_in(path) for path in paths}, "programs": hashes}
    return {name: value for name, value in known.items() if value}


def _name_of_program(command: Sequence[str]) -> str:
    """Return a name for the job of `exec ... program.py`. `UsageError` if there is no such file."""
    words = with_delimiter(list(command))
    program = words[words.index("--") + 1 :]
    if program[:1] == ["-m"] and program[1:]:
        return program[1]
    if not program or not Path(program[0]).exists():
        raise UsageError(f"{program[0] if program else 'exec'}: no such file, expected a program")
    return Path(program[0]).stem


def _other_command(arguments: Sequence[str], on_gpus: bool, is_of_training: bool) -> tuple[str, ...]:
    """Return the arguments of a command that is no training. Raise if its parser refuses them; files may come later."""
    from mpitrain.cli.parser import parser

    if is_of_training:
        raise UsageError(f"{arguments[0]}: expected no --array or --survive, which are for trainings; omit it")
    parser().parse_args(list(arguments), exit_on_error=False, print_error=False)
    return _with_device(arguments, on_gpus and arguments[0] != "doctor")  # which finds them by itself


def _with_device(arguments: Sequence[str], on_gpus: bool) -> tuple[str, ...]:
    lacks_device = on_gpus and not any(argument.startswith("--device") for argument in arguments)
    return (*arguments, *("--device", "cuda") * lacks_device)


def _training(arguments: Sequence[str], swept: Swept | None, on_gpus: bool, preflight: bool) -> Training:
    """Return what a job with these options of `train` or `sweep` trains."""
    given = list(_with_device(arguments, on_gpus))
    if given[:1] == ["sweep"]:
        return _sweep(given, swept, preflight)
    if swept is not None and swept.option.replace("_", "-") == "run-dir":
        raise UsageError(f"--array {swept.option}=...: expected an option of the training, or folder= with each run's")
    tasks = [[]] if swept is None else [[f"--{swept.option}", value] for value in swept.checked]
    runs = [train_options([*given, *own]) for own in tasks]
    options, config = runs[0], runs[0].config
    folder = Folder("--folder", shlex.quote(f"{config.run_dir}/{config.name}-") + (JOB if swept is None else TASK))
    name, path = ("--folder", options.folder) if options.folder else ("--resume", options.resume)
    if options.join is not None:  # with --array, each member has another value, such as its own data
        folder, given = Folder("--join", shlex.quote(str(options.join))), _without(given, "--join")
    elif swept is not None and name == f"--{swept.option}":
        if given != _without(given, name) or len({one.folder or one.resume for one in runs}) < len(runs):
            raise UsageError(f"--array {swept.option}=...: expected another folder for each run, and no {name} with it")
        folder = Folder(name, VALUE)
    elif path is not None:
        if swept is not None and name == "--resume":
            raise UsageError("--array: expected no --resume with it; --folder starts or continues each of its runs")
        own = "" if swept is None else "-$SLURM_ARRAY_TASK_ID"
        folder, given = Folder(name, shlex.quote(str(path)) + own), _without(given, name)
    words = (*given, *["--preflight"] * (preflight and "--preflight" not in given))
    return Training(words, folder, str(config.name), runs)


def _sweep(given: list[str], swept: Swept | None, preflight: bool) -> Training:
    """Return what a job with these options of `sweep` trains."""

    if swept is not None:
        raise UsageError(f"--array: expected none with sweep; use --vary {swept.option}=... instead")
    from mpitrain.cli.sweep import sweep_options

    sweep, _ = sweep_options(given[1:])
    words = (*_without(given, "--folder"), *["--preflight"] * (preflight and "--preflight" not in given))
    trials = [Asked(trial.config, None, trial.folder) for trial in sweep.trials]
    folder = Folder("--folder", shlex.quote(str(sweep.folder.path)))
    return Training(words, folder, str(sweep.job.name), trials, sweep.ranks_per_trial)


def _without(arguments: Sequence[str], name: str) -> list[str]:
    """Return the arguments without an option and its value."""
    joined = [argument for argument in arguments if not argument.startswith(f"{name}=")]
    return [argument for before, argument in pairwise(["", *joined]) if name not in (before, argument)]


def read_site(path: Path) -> dict[str, Any]:
    """Its table [submit]; nothing if there is no such file. `UsageError` for what is none."""
    if not path.exists():
        return {}
    expected = "expected a table [submit] with options of sbatch, `setup` and `requeue`"
    found = toml(path.read_bytes(), f"{path}: not TOML", expected).get("submit", {})
    if not isinstance(found, dict) or not all(isinstance(value, str | int) for value in found.values()):
        raise UsageError(f"{path}: {expected}")
    for name, value in found.items():
        if not re.fullmatch(r"\w[\w-]*", name):
            raise UsageError(f"{SITE}: {name!r} in [submit]: expected a long option of sbatch, such as partition")
        if name.endswith("requeue") and isinstance(value, str):
            raise UsageError(f"{SITE}: {name} = {value!r}: expected true or false, without quotes")
    return found


def _job(
    name: str, typed: dict[str, Any], arguments: Sequence[str], folder: Folder | None, ranks_per_node: int | None,
    swept: Swept | None,
) -> Job:  # fmt: skip
    """Return the job: what was `typed` beats the site's file, which beats our defaults."""
    site = read_site(SITE.expanduser())
    setup = str(site.pop("setup", "")).strip()
    requeue = bool(site.pop("requeue", not site.pop("no-requeue", False))) and "SBATCH_NO_REQUEUE" not in os.environ
    limit = typed.get("time", os.environ.get(VARIABLES["time"], site.get("time")))
    if "mem" in typed:
        site = {name: value for name, value in site.items() if name not in MEMORY}
    options = {"signal": f"B:USR1@{early(limit)}", "job-name": name, "nodes": "1"} | site | typed
    if not options.setdefault("exclusive", True) and ranks_per_node is not None:
        options |= {"ntasks-per-node": ranks_per_node, "ntasks-per-core": options.get("ntasks-per-core", 1)}
    if options["exclusive"] is True and not any(name in options or key in os.environ for name, key in MEMORY.items()):
        partition = typed.get("partition", os.environ.get("SBATCH_PARTITION", site.get("partition", "")))
        options["mem"] = False if limits_memory(str(partition)) else ALL_MEMORY
    options |= {"requeue" if requeue and folder is not None else "no-requeue": True, "open-mode": "append"}
    options.setdefault("output", f"%x-{'%j' if swept is None else '%A-%a'}.out")
    options |= {} if swept is None else {"array": swept.tasks}
    return Job(options, frozenset((*typed, *NEEDED)), setup, requeue, arguments, folder, ranks_per_node, swept)


def _overriding(job: Job) -> list[str]:
    """Return the variables that are set, and would beat binding lines of the script."""
    names = (VARIABLES.get(name, f"SBATCH_{name.upper().replace('-', '_')}") for name in job.binding & {*job.options})
    return sorted(name for name in names if name in os.environ)


def _queued(job: Job, text: str, ranks_per_node: int | None) -> str:
    """Give the script to sbatch, and return the job's number."""
    if shutil.which("sbatch") is None:
        raise UsageError("sbatch is not on the PATH: expected a login node of a SLURM cluster; --dry-run shows the job")
    environment = {name: value for name, value in os.environ.items() if name not in _overriding(job)}
    if "SLURM_JOB_ID" in environment:  # the new job would inherit this one's tasks and nodes
        for name in [*environment]:
            if name.startswith(("SLURM_", "PMI_", "PMIX_RANK", "PALS_")) and not name.startswith(OF_THE_SITE):
                del environment[name]

    def sbatch(*options: str) -> subprocess.CompletedProcess[str]:
        command = ["sbatch", *options, *job.command_line()]
        return subprocess.run(command, input=text, capture_output=True, text=True, env=environment)

    tasks = [f"--ntasks-per-node={ranks_per_node}"] * (ranks_per_node is not None)
    if NEVER in sbatch("--test-only", *tasks).stderr:  # it would wait for ever, or have more ranks than cores
        cores = f" with cores for {ranks_per_node} ranks each" * (ranks_per_node is not None)
        memory = f" and --mem {job.options.get('mem')}" * (job.options.get("mem", 0) not in (0, ALL_MEMORY))
        raise UsageError(
            f"sbatch: no partition has {job.options['nodes']} nodes{cores}{memory}: `sinfo -o '%P %D %c %m'` lists "
            f"partitions, their nodes, cores and MiB"
        )
    done = sbatch("--parsable")
    if done.returncode:
        told = " ".join(done.stderr.replace("sbatch: error: ", "").split())
        raise UsageError(f"sbatch: {told or f'exit code {done.returncode}'}")
    return done.stdout.strip().partition(";")[0]


def _tell(job: Job, number: str) -> None:
    """Print where the job's results will be."""
    name = job.options["job-name"] if "job-name" in job.binding else os.environ.get("SBATCH_JOB_NAME")
    marks = {"%x": str(name or job.options["job-name"]), "%j": number, "%A": number, "%a": "N"}
    output = re.sub("%[xjAa]", lambda mark: marks[mark[0]], os.environ.get("SBATCH_OUTPUT", str(job.options["output"])))
    if job.folder is None or job.folder.path == VALUE:
        print(f"job {number}: its output is {output}")
    else:
        run = shlex.split(job.folder.path)[0].replace(JOB, number).replace(TASK, f"{number}-N")
        run = run.replace("$SLURM_ARRAY_TASK_ID", "N")
        print(f"job {number}: its run is {run}, its output {output}")
    if early(job.options.get("time")) < EARLY:
        print(f"its time limit, {job.options['time']}, is a few minutes: for hours write 2:00:00")
