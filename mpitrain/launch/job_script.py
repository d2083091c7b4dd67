"""The script of a SLURM job that saves its work before the time limit, and comes back until it is finished."""

import json
import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from mpitrain.base.messages.escaping import for_sbatch
from mpitrain.errors import UsageError
from mpitrain.launch.record import JOB

EARLY = 120
"""Seconds before the time limit at which a job saves itself."""

WITHOUT_CHECKPOINTS = ("predict", "eval", "generate", "doctor")
"""The commands that train nothing to continue from, so that their jobs do not go back into the queue."""

VALUE = '"${values[$SLURM_ARRAY_TASK_ID]}"'
"""The value of the option of --array, as bash has it."""

Options = Mapping[str, str | int | bool]
"""Long options of sbatch. True: one without a value; False: it is left out."""


class Swept(NamedTuple):
    """An option that differs from run to run: the numbers of the tasks, and in bash what they stand for.

    `checked` are the values with which the options are checked: all of a list, and both ends of a range.
    """

    option: str
    tasks: str
    values: str
    checked: Sequence[str]


class Folder(NamedTuple):
    """Where a training keeps its run: the option that names it, and the path as bash has it."""

    option: str
    path: str


@dataclass(frozen=True)
class Job:
    """`binding` are the names of those `options` that no variable such as SBATCH_ACCOUNT may override.

    `arguments` follow `mpitrain run`. Without a `folder` they name a program of the user's.
    """

    options: Options
    binding: frozenset[str]
    setup: str
    requeue: bool
    arguments: Sequence[str]
    folder: Folder | None
    ranks_per_node: int | None
    swept: Swept | None
    of_run: Sequence[str] = ()  # options of `mpitrain run` itself
    known: Mapping[str, Any] = field(default_factory=dict)  # the fields that its `JobRecord` begins with

    def surviving(self, spare_nodes: int, wait_for_hosts: str | None) -> "Job":
        """Return this job with --survive, and with so many more nodes. SLURM would end it with a failed one."""
        nodes = str(self.options["nodes"])
        if spare_nodes and not re.fullmatch(r"\d+(-\d+(:\d+)?|(,\d+)*)", nodes):
            raise UsageError(f"--nodes {nodes}: expected numbers such as 4 or 2-4, to which --spare-nodes are added")
        nodes = re.sub(r"(?<![:\d])\d+", lambda count: str(int(count[0]) + spare_nodes), nodes)
        options = {**self.options, "nodes": nodes, "no-kill": True}
        of_run = ["--survive", *["--spare-nodes", str(spare_nodes)] * (spare_nodes > 0)]
        of_run += [] if wait_for_hosts is None else ["--wait-for-hosts", wait_for_hosts]
        return replace(self, options=options, binding=self.binding | {"nodes", "no-kill"}, of_run=of_run)

    def several(self, count: int) -> "Job":
        """Return an array of `count` such jobs."""
        output = str(self.options["output"]).replace("%x-%j.out", "%x-%A-%a.out")
        return replace(self, options={**self.options, "output": output, "array": f"0-{count - 1}"})

    def command_line(self) -> list[str]:
        """Return the options for sbatch itself: these beat its variables, which beat the lines of the script."""
        chosen = {name: value for name, value in self.options.items() if name in self.binding and value is not False}
        return [f"--{name}" if value is True else f"--{name}={value}" for name, value in chosen.items()]

    def script(self) -> str:
        """Return the text for sbatch. `UsageError` for an option that would not stay on its line."""
        words, before = [*map(shlex.quote, self.arguments)], []
        if self.swept is not None:
            before.append(f"values=({self.swept.values})\n")
            if self.folder is None or self.folder.path != VALUE:
                words += [f"--{self.swept.option}", VALUE]
        if self.folder is not None:
            before.append(f"run=${{1:-{self.folder.path}}}\n")
            at = int(words[:1] == ["sweep"])  # the command comes before its options
            words[at:at] = [self.folder.option, '"$run"']
        if self.known or not self.requeue:
            before.append(self._record())
        if self.ranks_per_node is not None:
            words = ["--ranks-per-node", str(self.ranks_per_node), *words]
        first, last = ENDINGS[self.folder is not None, self.requeue]
        of_program = "" if self.arguments and self.arguments[0] in WITHOUT_CHECKPOINTS else OF_A_PROGRAM
        of_run = OF_A_MEMBER if self.folder and self.folder.option == "--join" else OF_A_RUN
        again = shlex.join(option for option in self.command_line() if not option.startswith("--array="))
        return SCRIPT.format(
            options="\n".join(_directive(name, value) for name, value in self.options.items() if value is not False),
            setup=f"{self.setup}\n\n" if self.setup else "", before="".join(before),
            run=" $run" * (self.folder is not None), first=first.replace("OPTIONS", again),
            python=shlex.quote(sys.executable), words=" ".join([*self.of_run, *words]),
            outcome=of_run if self.folder else of_program, last=last.replace("OPTIONS", again),
        )  # fmt: skip

    def _record(self) -> str:
        """Return the lines that hand the job's record to `mpitrain run`."""
        lines, fields = [], []
        if self.known:
            lines.append("# What the job's files had when it was submitted. Remove `known` to read them as they are.")
            lines.append(f"known={shlex.quote(json.dumps(self.known)[1:-1])}")
            fields.append("${known:-}" if self.requeue else "${known:+$known, }")
        if not self.requeue:
            lines.append("first=${2:-$SLURM_JOB_ID} start=${3:-0}  # of the jobs that continue each other")
            fields.append(r"\"name\": \"$first\", \"start\": $start")
        lines.append(f'export {JOB}="$SLURM_JOB_ID {{{"".join(fields)}}}"')
        return "".join(f"{line}\n" for line in lines)


def _directive(name: str, value: str | int | bool) -> str:
    """Return the line that gives sbatch an option."""
    try:
        return f"#SBATCH --{name}" if value is True else f"#SBATCH --{name}={for_sbatch(str(value))}"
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


def swept_by(array: str) -> Swept:
    """Read the value of --array."""
    found = re.fullmatch(r"([a-z][a-z0-9_-]*)=([^%]+)(%\d+)?", array)
    if found is None:
        raise UsageError(f"--array {array}: expected an option and its values, such as seed=0-9 or lr=0.1,0.03")
    option, values, at_once = found.groups(default="")
    if bounds := re.fullmatch(r"(\d+)-(\d+)", values):
        first, last = map(int, bounds.groups())
        if first > last:
            raise UsageError(f"--array {array}: expected the smaller number first")
        return Swept(option, f"0-{last - first}{at_once}", f"{{{first}..{last}}}", (str(first), str(last)))
    several = values.split(",")
    if option in ("folder", "resume"):  # which the script uses, too
        several = [*map(os.path.expanduser, several)]
    return Swept(option, f"0-{len(several) - 1}{at_once}", " ".join(map(shlex.quote, several)), several)


SCRIPT = """\
#!/bin/bash
{options}

{setup}set -uo pipefail
export SLURM_EXPORT_ENV=ALL  # the ranks get this script's variables, whatever --export has given to the script
job=$SLURM_JOB_ID  # but the last task of an array has the number of the whole array
[ -z "${{SLURM_ARRAY_TASK_ID:-}}" ] || job=${{SLURM_ARRAY_JOB_ID}}_${{SLURM_ARRAY_TASK_ID}}
{before}echo "job $job, start ${{SLURM_RESTART_COUNT:-0}}:{run} on $SLURM_JOB_NODELIST"
{first}
# `mpitrain run` starts the ranks on all nodes that the job got, by the launcher that fits the MPI library.
{python} -m mpitrain run {words} &
training=$!

# The signal before the time limit comes to this script alone, which passes it on: the run saves itself, and ends.
warned=no
trap 'warned=yes; kill -USR1 $training' USR1
while wait $training; code=$?; kill -0 $training 2>/dev/null; do :; done  # a signal ends `wait`, too
[ $code != 138 ] || echo "the job has made no progress before its time limit: expected a longer --time"
{outcome}
{last}
exit $code
"""

IN_GRACE = 'scontrol show job "$job" | tr -d "\\n" | grep -q "JobState=RUNNING.*PreemptTime=[0-9]"'
"""True in the grace time of a preemption. The ranks have got SIGTERM; SLURM requeues no job that ends by then."""

OF_A_RUN = f"""\
[ $code != 143 ] || ! {IN_GRACE} || code=75  # preempted
if [ $code != 69 ]; then
    rm -f "$run.lost"
elif scontrol show job "$job" | grep -q JobState=RUNNING && echo "$SLURM_JOB_NODELIST" >> "$run.lost"; then
    [ "$(wc -l < "$run.lost")" -gt 3 ] || code=75  # a host was lost: go on from the last checkpoint, 3 times in a row
fi
[ $code = 0 ] || [ $code = 75 ] || [ ! -d "$run/checkpoints" ] || echo "to continue: mpitrain submit --resume $run\""""

OF_A_MEMBER = f"""\
[ $code != 143 ] || ! {IN_GRACE} || code=75  # preempted"""

OF_A_PROGRAM = """\
[ $warned = no ] || [ $code = 75 ] || [ $code = 138 ] ||
    echo "exit code $code after SIGUSR1: to come back, save and exit with 75"
""".strip()

REQUEUE = """
if [ $code = 75 ]; then  # saved, but not finished
    echo "job $job goes back into the queue, and will continue by itself"
    scontrol requeue "$job"
fi"""

FORBID_REQUEUE = """
# Nobody knows whether this program can continue after a preemption or a node's failure, so SLURM may not restart it.
[ "${SLURM_RESTART_COUNT:-0}" = 0 ] || scontrol update JobId="$job" Requeue=0
"""

ALLOW_REQUEUE = '[ $code != 75 ] || scontrol update JobId="$job" Requeue=1'

NEXT = '${SLURM_ARRAY_TASK_ID:+--array=$SLURM_ARRAY_TASK_ID} "$0" "${run:-}" "$first" $((start + 1))'

EVICTED = "PreemptTime=[0-9]|Reason=(TimeLimit|NodeDown)|JobState=(PREEMPTED|NODE_FAIL|TIMEOUT)"
"""What SLURM shows of a job that it has ended itself. The state may only be COMPLETING, as after scancel."""

CHAIN = f"""
# Jobs may not be requeued here. If this one fails, for whatever reason, the next one starts and continues its run.
idle=0  # the jobs in a row that have saved nothing; $4 is when the last one began
if [ -n "${{4:-}}" ] && [ -d "$run" ] && [ -z "$(find -L "$run" -name manifest.json -newermt "@$4")" ]; then
    idle=$(($5 + 1))
fi
[ $idle -lt 3 ] || {{ echo "three jobs in a row have saved nothing, so no more follow"; exit 138; }}
next=$(sbatch --parsable --dependency="afternotok:$job" --kill-on-invalid-dep=yes \\
    OPTIONS \\
    {NEXT} "$(date +%s)" $idle)
next=${{next%%;*}}
is_evicted() {{ scontrol show job "$job" | grep -qE '{EVICTED}'; }}
trap 'is_evicted || scancel "$next"' TERM  # by scancel: all end
"""

CHAINED = """
if [ $code = 75 ] || { [ $code != 0 ] && is_evicted; }; then
    echo "job $next will continue this run"
else  # finished, or wrong: not to be continued
    scancel "$next"
fi"""

SUBMIT_AGAIN = f"""
if [ $code = 75 ]; then  # saved, but not finished; jobs may not be requeued here
    echo "the next job continues this one, with an output file of its own"
    sbatch --dependency="afterany:$job" \\
        OPTIONS \\
        {NEXT}
fi"""

ENDINGS = {
    (True, True): ("", REQUEUE),
    (True, False): (CHAIN, CHAINED),
    (False, True): (FORBID_REQUEUE, ALLOW_REQUEUE + REQUEUE),
    (False, False): ("", SUBMIT_AGAIN),
}
"""Lines before and after the ranks, by whether they train, and whether the job may be requeued."""
