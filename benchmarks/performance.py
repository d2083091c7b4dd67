"""Measure what docs/explanation/performance.md tells, and write it there: `make bench`.

    python benchmarks/performance.py [--jobs 3] [--only world layers ...]

Every command runs in several jobs, all commands once before any runs again, so that a busy minute does not spoil all
jobs of one. Then this processor's column of each table is renewed; those of other processors stay.
"""

import importlib.util
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import cyclopts
import performance_tables as tables

from mpitrain import __version__
from mpitrain.base.native import kernel_path
from mpitrain.base.process.resource_limits import cpu_model
from mpitrain.launch.launcher import plan, survey

HERE = Path(__file__).resolve().parent
PAGE = HERE.parent / "docs/explanation/performance.md"
COLLECTIVES = ("allreduce", "reduce_scatter", "allgather", "bcast", "alltoall")
FEW = "--rounds 9"  # there are several jobs


SIZES = "8,64,256,1K,4K,16K,64K,256K,1M,4M,16M,32M"  # of the tables of messages
LIBRARIES = {"MPICH": ".venv-mpich/bin/python", "Intel MPI": ".venv-intel/bin/python"}


class Command(NamedTuple):
    """A program on so many `ranks` of this machine, or on each of so many make-believe `hosts`."""

    ranks: int
    program: str
    hosts: int = 0
    rate: str = "none"
    python: str = "python"

    def __str__(self) -> str:
        if self.hosts:
            where = f"--hosts {self.hosts} --ranks-per-host {self.ranks} --rate {self.rate} --mtu 9000"
            return f"{self.python} benchmarks/hosts/hosts.py {where} -- {self.program}"
        return f"mpirun -n {self.ranks} python {self.program}" if self.ranks > 1 else f"python {self.program}"


Result = dict[str, Any]
Results = dict[Command, list[Result]]
Table = Callable[[Mapping[Any, list[Result]]], tables.Column]


class Section(NamedTuple):
    """`shown` is the command as the page tells it; `table` turns what they measured, by title, into a column."""

    shown: str
    commands: Mapping[Any, Command]
    table: Table


def single(command: Command, table: Table) -> Section:
    """Return the section of one command."""
    return Section(str(command), {command.ranks: command}, table)


def on_two(program: str, choices: Iterable[str], table: Table, ranks: int = 2) -> Section:
    """`program` has a place for one of the choices."""
    commands = {choice: Command(ranks, program.format(choice)) for choice in choices}
    return Section(str(Command(ranks, program.format("|".join(commands)))), commands, table)


def sections() -> dict[str, Section]:
    """All that can be measured here, by name."""
    bench = "-m mpitrain bench"
    versus_library = Command(2, "benchmarks/versus_library.py")
    installed = {name: python for name, python in LIBRARIES.items() if (HERE.parent / python).exists()}
    others = {name: versus_library._replace(python=python) for name, python in installed.items()}
    found = {"libraries": Section(str(versus_library), {"Open MPI": versus_library, **others}, tables.libraries)}
    places = {"one node": Command(2, "benchmarks/every_call.py")}
    if os.geteuid() == 0:
        places["two hosts"] = places["one node"]._replace(ranks=1, hosts=2)
    found["calls"] = Section(str(places["one node"]), places, tables.calls)
    every = {name: Command(2, f"{bench} {name} {FEW}") for name in COLLECTIVES}
    found["world"] = Section(f"mpirun -n 2 python {bench} COLLECTIVE {FEW}", every, tables.world)
    found["versus_numpy"] = single(Command(1, "benchmarks/versus_numpy.py"), tables.versus_numpy)
    if importlib.util.find_spec("torch") is not None:
        versus, models = "benchmarks/versus_torch.py --model {}", ("mlp", "cnn", "resnet20", "gpt", "gpt-small")
        found["layers"] = single(Command(1, "benchmarks/layers.py"), tables.layers)
        found["versus_torch"] = on_two(f"{versus} --compile", models, tables.versus, ranks=1)
        found["versus_ddp"] = on_two(versus, ("mlp", "cnn", "gpt"), tables.versus)
    return found | (sections_of_hosts() if os.geteuid() == 0 else {})


def sections_of_hosts() -> dict[str, Section]:
    """Return the sections that need root, for the network namespaces."""

    def bench(collective: str) -> str:
        return f"-m mpitrain bench {collective} --call adhoc --memory foreign --nbytes {SIZES} {FEW}"

    allreduce, two = bench("allreduce"), Command(1, bench("allreduce"), hosts=2)
    rows = {
        "allreduce, 2 hosts": two,
        "allreduce, 2 hosts of 2 ranks": Command(2, allreduce, hosts=2),
        "allreduce, 4 hosts at 1 Gb/s": Command(1, allreduce, hosts=4, rate="1gbit"),
    }
    for name in ("reduce_scatter", "allgather", "bcast", "alltoall"):
        rows[f"{name}, 3 hosts"] = Command(1, bench(name), hosts=3)
    shown = "python benchmarks/hosts/hosts.py --hosts H --ranks-per-host N --rate none|1gbit --mtu 9000 --"
    found = {"hosts": Section(f"{shown} {bench('COLLECTIVE')}", rows, tables.hosts)}
    if importlib.util.find_spec("torch") is not None:
        steps = {name: Command(1, f"benchmarks/versus_torch.py --model {name}", hosts=2) for name in ("mlp", "cnn")}
        found["hosts_ddp"] = Section(f"{steps['mlp']}|cnn", steps, tables.versus)
    return found


def run(command: Command, file: Path) -> Result:
    """One job, and what it wrote. Ends the program, with what the job said, if it fails."""
    words, environment = [*command.program.split(), "--json", str(file)], dict(os.environ)
    if command.hosts:
        python, *hosts = str(command._replace(program="")).split()
        words = [sys.executable if python == "python" else str(HERE.parent / python), *hosts, *words]
    elif command.python != "python":
        python = HERE.parent / command.python
        words = [str(python.with_name("mpiexec")), "-n", str(command.ranks), str(python), *words]
        environment["I_MPI_FABRICS"] = "shm"
    elif command.ranks > 1:
        launch = plan(os.environ, survey(os.environ), command.ranks, (sys.executable, *words))
        words, environment = [*launch.command], environment | dict(launch.environment)
    else:
        words = [sys.executable, *words]
    job = subprocess.run(words, cwd=HERE.parent, env=environment, capture_output=True, text=True)
    if job.returncode != 0:
        sys.exit(f"{command} ended with {job.returncode}:\n{job.stdout}{job.stderr}")
    return json.loads(file.read_text())


def measure(commands: Sequence[Command], jobs: int) -> Results:
    results: Results = {command: [] for command in commands}
    with tempfile.TemporaryDirectory() as folder:
        for number in range(1, jobs + 1):
            for command in commands:
                began = time.monotonic()
                results[command].append(run(command, Path(folder) / "result.json"))
                print(f"job {number} of {jobs}, {time.monotonic() - began:5.1f} s: {command}", flush=True)
    return results


Dots = Mapping[str, Collection[float]]
"""The ratios in each row of a picture, by the row's title."""


def draw_dots(name: str, panels: Mapping[str, Dots], label: str, ticks: Sequence[float]) -> None:
    """Write a picture of the manual with a dot for each ratio. The `panels` stand side by side, with the same rows."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    rows = next(iter(panels.values()))
    figure = Figure(figsize=(7.5, 2 + len(rows) / 4), layout="constrained")
    for axes, title in zip(
        figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)[0], panels, strict=True
    ):
        for row, own in enumerate(panels[title].values()):
            found = sorted(own)
            heights = [row + (place * 3 % 7 - 3) / 11 for place in range(len(found))]  # so neighbours do not overlap
            colours = ["#0072b2" if ratio >= 1 else "#d55e00" for ratio in found]
            axes.scatter(found, heights, 16 / len(panels), colours, linewidths=0)
        axes.axvline(1, color="0.3", linewidth=0.8)
        axes.set_xscale("log")
        axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
        axes.minorticks_off()
        axes.grid(axis="x", color="0.9")
        axes.set_axisbelow(True)
        axes.set_title(title, fontsize="medium")
        axes.spines[["top", "right"]].set_visible(False)
    axes.set_yticks(range(len(rows)), [f"{group} ({len(own)})" for group, own in rows.items()])
    axes.invert_yaxis()
    figure.supxlabel(label, fontsize="medium")
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": name}):
        figure.savefig(HERE.parent / f"docs/pictures/{name}.svg", metadata={"Date": None, "Creator": None})


def draw_layers(by_title: Mapping[Any, list[Result]], processor: str) -> None:
    """Draw a dot for each case of layers.py."""
    (jobs,) = by_title.values()
    rows = {group: own.values() for group, own in tables.ratios_of_layers(jobs).items()}
    label = f"PyTorch's time over ours; right of the line, ours is faster. One core of {processor}"
    draw_dots("layer_speed", {"": rows}, label, [0.25, 0.5, 1, 2, 4, 8, 16, 32])


def draw_calls(by_place: Mapping[str, list[Result]], processor: str) -> None:
    """Draw a dot for each row of every_call.py."""
    panels = {place: tables.ratios_of_calls(jobs) for place, jobs in by_place.items()}
    label = f"mpi4py's time over ours; right of the line, ours is faster. {processor}"
    draw_dots("call_speed", panels, label, [0.02, 0.1, 0.5, 1, 2, 8])


PICTURES = {"layers": draw_layers, "calls": draw_calls}


def main(
    *, jobs: int = 3, only: Annotated[tuple[str, ...], cyclopts.Parameter(consume_multiple=True, negative="")] = ()
) -> None:
    """Measure, and rewrite docs/explanation/performance.md.

    Parameters
    ----------
    jobs
        Jobs of each command.
    only
        Sections to measure; the others, and what is said of the machine, stay as they are. Default: all.
    """
    known = sections()
    if unknown := [name for name in only if name not in known]:
        sys.exit(f"--only {' '.join(unknown)}: expected some of {', '.join(known)}")
    chosen = {name: section for name, section in known.items() if not only or name in only}
    results = measure(list(dict.fromkeys(c for section in chosen.values() for c in section.commands.values())), jobs)
    page = PAGE.read_text()
    processor = tables.processor_title(cpu_model(), kernel_path().name, __version__)
    for name, (shown, commands, table) in chosen.items():
        by_title = {title: results[command] for title, command in commands.items()}
        page = tables.renewed(page, name, shown, processor, table(by_title))
        if name in PICTURES:
            PICTURES[name](by_title, processor)
    if not only:
        facts = results[known["world"].commands["allreduce"]][-1]["environment"]
        page = tables.renewed(page, "machine", "", processor, tables.machine(facts, time.strftime("%-d %B %Y"), jobs))
    PAGE.write_text(page)


if __name__ == "__main__":
    cyclopts.run(main)
