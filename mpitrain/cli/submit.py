"""`mpitrain submit`: train in a SLURM job that saves the run at its time limit, and continues until it is finished."""

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from cyclopts import Parameter

from mpitrain.cli.options import train_options
from mpitrain.errors import UsageError
from mpitrain.escaping import for_sbatch
from mpitrain.files import toml

SITE = Path("~/.config/mpitrain.toml")
"""What a site wants of every job. Its table [submit] may have `setup`, lines of shell; `requeue`, false where jobs may
not go back into the queue; and any long option of sbatch, such as `account` and `partition`."""

EARLY = 120
"""Seconds before the time limit at which a job saves itself."""


def submit(
    *arguments: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)],
    nodes: Annotated[str | None, Parameter(alias="-N")] = None,
    ranks_per_node: Annotated[int | None, Parameter(alias="--ntasks-per-node")] = None,
    time: Annotated[str | None, Parameter(alias="-t")] = None,
    gpus_per_node: int | None = None,
    array: Annotated[str | None, Parameter(allow_repeating=False)] = None,
    partition: Annotated[str | None, Parameter(alias="-p")] = None,
    account: Annotated[str | None, Parameter(alias="-A")] = None,
    preflight: bool = True,
    dry_run: Annotated[bool, Parameter(negative="")] = False,
) -> int:
    """Train in a SLURM job: mpitrain submit --nodes 2-4 --ranks-per-node 8 --time 2:00:00 [train options]

    Two minutes before its time limit the job saves the run, and goes back into the queue; there it continues, on the
    nodes that it gets. After a preemption, or if a node fails, it continues from its last checkpoint.

    Parameters
    ----------
    nodes
        Number of nodes, or the least and the most, such as 2-4. The job has them for itself. Default: 1.
    ranks_per_node
        Processes on each node. Default: one for each GPU, or else for each core.
    time
        Time limit of the job, as sbatch takes it: 90 (minutes), 2:00:00, 1-12. Default: that of the site.
    gpus_per_node
        GPUs on each node; the training then uses them.
    array
        Many runs that differ in one option: seed=0-9, lr=0.1,0.03,0.01, or seed=0-99%10 for ten at a time.
    partition
        Partition. Default: that of ~/.config/mpitrain.toml, or the site's.
    account
        Account that pays. Default: likewise.
    preflight
        Check all nodes and the links between them first.
    dry_run
        Only show the job script.
    """
    site = read_site(SITE.expanduser())
    asked = {"nodes": nodes, "time": time, "gpus-per-node": gpus_per_node, "partition": partition, "account": account}
    site = {"nodes": "1"} | site | {name: value for name, value in asked.items() if value is not None}
    swept = None if array is None else swept_by(array)
    on_gpus = gpus_per_node and not any(argument.startswith("--device") for argument in arguments)
    given = [*arguments, *(["--device", "cuda"] if on_gpus else [])]
    options = train_options([*given, *([] if swept is None else [f"--{swept.option}", swept.first])])
    config = options.config
    site = {"job-name": config.name} | site
    run, program = shlex.quote(f"{config.run_dir}/{config.name}-") + (JOB if swept is None else TASK), given
    for name, folder in (("--resume", options.resume), ("--folder", options.folder)):
        if folder is not None:
            run, program = shlex.quote(str(folder)), _without(program, name)
    program += ["--preflight"] * (preflight and "--preflight" not in program)
    how = "--resume" if options.resume is not None else "--folder"
    text = script(site, how, run, program, ranks_per_node or gpus_per_node, swept)
    if dry_run:
        print(text, end="")
        return 0
    config.load()  # before it waits in the queue
    if shutil.which("sbatch") is None:
        raise UsageError("sbatch is not on the PATH: expected a login node of a SLURM cluster; --dry-run shows the job")
    tasks = [f"--ntasks-per-node={ranks_per_node}"] * (ranks_per_node is not None)
    tried = subprocess.run(["sbatch", "--test-only", *tasks], input=text, capture_output=True, text=True)
    if NEVER in tried.stderr:  # it would wait in the queue for ever, or have more ranks than cores
        cores = f" with cores for {ranks_per_node} ranks each" * (ranks_per_node is not None)
        raise UsageError(
            f"sbatch: no partition has {site['nodes']} nodes{cores}: `sinfo -o '%P %D %c'` lists partitions, their "
            f"nodes and cores"
        )
    done = subprocess.run(["sbatch", "--parsable"], input=text, capture_output=True, text=True)
    if done.returncode:
        told = " ".join(done.stderr.replace("sbatch: error: ", "").split())
        raise UsageError(f"sbatch: {told or f'exit code {done.returncode}'}")
    job = done.stdout.strip().partition(";")[0]
    run = shlex.split(run)[0].replace(JOB, job).replace(TASK, f"{job}-N")
    print(f"job {job}: its run is {run}, its output {site['job-name']}-{job}{'' if swept is None else '-N'}.out")
    if early(site.get("time")) < EARLY:
        print(f"its time limit, {site['time']}, is a few minutes: for hours write 2:00:00")
    return 0


NEVER = "Requested node configuration is not available"
"""What SLURM says of a job that none of its nodes can run."""

JOB, TASK = "$SLURM_JOB_ID", "$SLURM_ARRAY_JOB_ID-$SLURM_ARRAY_TASK_ID"
"""By what runs are named."""


def _without(arguments: Sequence[str], name: str) -> list[str]:
    """The same, but for an option and its value."""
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
    return found


def script(
    site: Mapping[str, Any], how: str, run: str, program: Sequence[str], ranks_per_node: int | None,
    swept: "Swept | None",
) -> str:  # fmt: skip
    """The job. `site`: options of sbatch, `setup` and `requeue`; `how`: the option for the folder of the `run`."""
    options = {"signal": f"B:USR1@{early(site.get('time'))}"} | dict(site)
    setup, requeue = str(options.pop("setup", "")).strip(), options.pop("requeue", True)
    lines = [_directive(name, str(value)) for name, value in options.items()]
    lines += [
        "#SBATCH --exclusive",
        f"#SBATCH --{'requeue' if requeue else 'no-requeue'}",
        "#SBATCH --open-mode=append",
        f"#SBATCH --output=%x-{'%j' if swept is None else '%A-%a'}.out",
        *([] if swept is None else [f"#SBATCH --array={swept.tasks}"]),
    ]
    train, values = [*map(shlex.quote, program)], ""
    if swept is not None:
        values = f"values=({swept.values})\n"
        train += [f"--{swept.option}", '"${values[$SLURM_ARRAY_TASK_ID]}"']
    ranks = ranks_per_node or "$SLURM_CPUS_ON_NODE"
    return SCRIPT.format(
        options="\n".join(lines), before=f"{setup}\n\n" if setup else "", values=values, how=how, run=run,
        python=shlex.quote(sys.executable), ranks=ranks, program=" ".join(train),
        first="" if requeue else CHAIN, back=REQUEUE if requeue else CHAINED,
    )  # fmt: skip


def _directive(name: str, value: str) -> str:
    """Return the line that gives sbatch an option. `UsageError` for what would not stay on that line."""
    if not re.fullmatch(r"[\w-]+", name):
        raise UsageError(f"{SITE}: {name!r} in [submit]: expected a long option of sbatch, such as partition")
    try:
        return f"#SBATCH --{name}={for_sbatch(value)}"
    except ValueError as error:
        raise UsageError(f"--{'name' if name == 'job-name' else name} {value!r}: {error}, for the job script") from None


def early(limit: object) -> int:
    """Seconds before this time limit at which the job saves itself: `EARLY`, or a quarter of a short one, since SLURM
    may send its signal a minute early."""
    days, _, rest = str(limit or EARLY).rpartition("-")
    parts = rest.split(":")
    if not all(part.isdecimal() for part in (days or "0", *parts)):
        if rest.isalpha():  # such as UNLIMITED
            return EARLY
        raise UsageError(f"--time {limit}: expected minutes, or hours as in 2:00:00")
    units = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    seconds = 86400 * int(days or 0) + sum(int(part) * unit for part, unit in zip(parts, units, strict=False))
    return min(EARLY, seconds // 4)


class Swept(NamedTuple):
    """An option that differs from run to run: the numbers of the tasks, and in bash what they stand for."""

    option: str
    tasks: str
    values: str
    first: str


def swept_by(array: str) -> Swept:
    found = re.fullmatch(r"([a-z-]+)=([^%]+)(%\d+)?", array)
    if found is None:
        raise UsageError(f"--array {array}: expected an option and its values, such as seed=0-9 or lr=0.1,0.03")
    option, values, at_once = found.groups(default="")
    if bounds := re.fullmatch(r"(\d+)-(\d+)", values):
        first, last = map(int, bounds.groups())
        if first > last:
            raise UsageError(f"--array {array}: expected the smaller number first")
        return Swept(option, f"0-{last - first}{at_once}", f"{{{first}..{last}}}", str(first))
    several = values.split(",")
    return Swept(option, f"0-{len(several) - 1}{at_once}", " ".join(map(shlex.quote, several)), several[0])


SCRIPT = """\
#!/bin/bash
{options}

{before}set -uo pipefail
{values}run=${{MPITRAIN_RUN:-{run}}}
echo "job $SLURM_JOB_ID, start ${{SLURM_RESTART_COUNT:-0}}: $run on $SLURM_JOB_NODELIST"
{first}
# `mpitrain run` starts {ranks} ranks on each node that the job got, by the launcher that fits the MPI library.
{python} -m mpitrain run --ranks-per-node {ranks} {how} "$run" {program} &
training=$!

# The signal before the time limit comes to this script alone, which passes it on: the run saves itself, and ends.
trap 'kill -USR1 $training' USR1
while wait $training; code=$?; kill -0 $training 2>/dev/null; do :; done  # a signal ends `wait`, too
[ $code != 138 ] || echo "SIGUSR1 came before the run had begun: expected a longer --time"
[ $code = 0 ] || [ $code = 75 ] || [ ! -d "$run/checkpoints" ] || echo "to continue: mpitrain submit --resume $run"
{back}
exit $code
"""

REQUEUE = """
if [ $code = 75 ]; then  # saved, but not finished
    echo "job $SLURM_JOB_ID goes back into the queue, and will continue by itself"
    scontrol requeue "$SLURM_JOB_ID"
fi"""

CHAIN = """
# Jobs may not be requeued here. If this one fails, for whatever reason, the next one starts and continues its run.
next=$(MPITRAIN_RUN="$run" sbatch --parsable --dependency=afternotok:$SLURM_JOB_ID --kill-on-invalid-dep=yes \\
    ${SLURM_ARRAY_TASK_ID:+--array=$SLURM_ARRAY_TASK_ID} "$0")
trap 'scontrol show job "$SLURM_JOB_ID" | grep -q JobState=CANCELLED && scancel "$next"' TERM  # by scancel: all end
"""

CHAINED = """
if [ $code != 75 ]; then  # finished, or wrong: not to be continued
    scancel "$next"
else
    echo "job $next will continue this run"
fi"""
