"""`mpitrain doctor`: is this machine fit for jobs of many ranks, and if not, what is to be done?"""

import os
import re
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from cyclopts import Parameter
from rich.table import Table

from mpitrain.base.files import write_json
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.messages.console import Console, styled
from mpitrain.cli.inputs import tuning_file
from mpitrain.engines.watch.endings import abort_without_mpi
from mpitrain.engines.watch.starting import limited
from mpitrain.errors import UsageError
from mpitrain.launch.environment import HEAD_START, environment_rank, extra_start_seconds, stdout_terminal
from mpitrain.launch.library import MissingLibrary
from mpitrain.launch.wrong_launcher import wrong_launcher
from mpitrain.tools.doctor.checks import CHECKS, FAIL, NOTE, OK, Finding, Report, diagnose
from mpitrain.tools.doctor.facts import PROBES, Facts, look
from mpitrain.tools.doctor.trial import try_launch

if TYPE_CHECKING:
    from mpitrain.tools.doctor.evidence import Evidence

PATIENCE = 45.0
"""Seconds within which the ranks of a small job must have started, and again for their reports."""

STYLES = {OK: "green", NOTE: "yellow", FAIL: "bold red"}


def doctor(
    *,
    json_file: Annotated[Path | None, Parameter(name="--json")] = None,
    report_file: Annotated[Path | None, Parameter(name="--report")] = None,
) -> int:
    """Check this machine or job, its MPI and its Python; say what is wrong and what to do.

    Alone it starts two ranks, to see whether they find each other. Under a launcher (mpirun -n 4 python -m mpitrain
    doctor) it checks all ranks, and names those that differ. Exit code 0: nothing failed; 1: something failed; 2: wrong
    arguments.

    Parameters
    ----------
    json_file
        Write everything that the checks found to this file, as JSON.
    report_file
        Also measure the job, for about five minutes, and write this page: FILE.html. It shows nodes and links,
        our collectives beside the MPI library's, small trainings, and what to do. FILE.json gets the same facts. Both
        are free of user names, paths and secrets.
    """
    launched = environment_rank(os.environ)
    alone = launched is None or (launched.size == 1 and launched.launcher.startswith("srun"))
    speaks = launched is None or launched.rank == 0
    evidence = None if report_file is None else _evidence(report_file, json_file, speaks)
    here = _own_facts(alone)
    has_mpi = not alone and _start_mpi(here)
    if evidence is not None:
        evidence.meet(here, has_mpi)
    report = _report_alone(here) if alone else _report_of_ranks(here)
    findings = [] if report is None else diagnose(report)
    refusal = ""  # raised at the end, when no other rank waits for this one
    if report is not None:
        if json_file is not None and speaks:
            content = {
                "findings": [finding._asdict() for finding in findings],
                "ranks": list(report.ranks),
                "launch": report.trial._asdict() if report.trial else None,
            }
            try:
                check_outputs({"--report": report_file, "--json": json_file}, [tuning_file()])
                write_json(json_file, content)
            except UsageError as error:
                refusal = str(error)
        ranks = f"{len(report.ranks)} ranks" if len(report.ranks) > 1 else "one process"
        _console().print(styled(f"mpitrain {here['mpitrain']} on {here['host']}, {ranks}\n", "bold"))
        _show(findings)
    if evidence is not None:
        evidence.add_checks(report, findings)
        for finding in evidence.measure(here, can_start=launched is None or "size" in here):
            findings.append(finding)
            _show([finding])
    if report is None:  # rank 0 speaks
        return 0
    failed = [finding.name for finding in findings if finding.verdict == FAIL]
    if failed and not speaks:  # MPI has not started, and an exit would end rank 0 before it has spoken
        time.sleep(HEAD_START)
        if not here["library"]:  # the node of rank 0 may have one
            print(f"mpitrain: {MissingLibrary(here['faults'].get('library', ''))}", file=sys.stderr)
    text = f"{len(failed)} of {len(findings)} failed: {', '.join(failed)}" if failed else "Ready to train."
    where = "" if report_file is None else f" The report is {report_file}."
    _console().print(styled(f"\n{text}{'.' * bool(failed and where)}{where}", STYLES[FAIL if failed else OK]))
    if not alone and not here["library"]:
        abort_without_mpi(1)
    if refusal:
        raise UsageError(refusal, agreed=True)
    return int(bool(failed))


def _evidence(page: Path, json_file: Path | None, speaks: bool) -> "Evidence":
    """Begin the report, which only the rank that `speaks` writes. Raise `UsageError` for a wrong name."""
    from mpitrain.tools.doctor.evidence import Evidence

    if page.suffix != ".html":
        raise UsageError(f"--report {page}: expected a name that ends in .html, such as cluster.html", agreed=True)
    if json_file is not None and json_file.resolve() == page.with_suffix(".json").resolve():
        raise UsageError(f"--json {json_file}: --report writes this file; omit --json, or name another", agreed=True)
    return Evidence(page, speaks)


def _own_facts(alone: bool) -> Facts:
    # If a launcher has done its part, to look for it again would only cost every rank some time.
    probes = {name: probe for name, probe in PROBES.items() if alone or name != "launcher"}
    return look({**probes, "library": _library})


def _report_alone(here: Facts) -> Report:
    return Report(here, [here], try_launch() if here["library"] and here["launcher"] else None)


def _start_mpi(here: Facts) -> bool:
    """Start MPI, and add what it says of this rank to its facts. Return False if it does not start."""
    if not here["library"]:
        return False
    with _patience(here):
        try:
            from mpitrain.engines.mpi.start import MPI
        except UsageError as trap:
            here["trap"] = str(trap)
            return False
    world = MPI.COMM_WORLD
    here["trap"] = wrong_launcher(os.environ, MPI.Get_library_version(), world.size)
    here |= {"rank": world.rank, "size": world.size, "threads": MPI.Query_thread() == MPI.THREAD_MULTIPLE}
    return True


def _report_of_ranks(here: Facts) -> Report | None:
    """Return the facts of all ranks on rank 0, and None on the others. Without MPI, return those of this process."""
    if "size" not in here:
        return Report(here, [here], None)
    from mpitrain.engines.mpi.start import MPI

    with _patience(here):
        ours = look({"window": lambda: _window(MPI)})
        here |= {"window": ours["window"], "faults": here["faults"] | ours["faults"]}
        ranks = MPI.COMM_WORLD.gather(here)
    return Report(here, ranks, None) if ranks else None


def _patience(here: Facts) -> AbstractContextManager[None]:
    """Return a block that ends this rank, with a line, if the others do not answer."""
    rank, size = here["started_by"]["rank"], here["started_by"]["size"]
    seconds = PATIENCE + extra_start_seconds(size or 1)
    silence = (
        f"mpitrain: doctor: rank {rank} of {size or 'some'} got no answer from the others within {seconds:g} s: "
        f"do all ranks run the same Python and MPI, and can their hosts reach each other?"
    )
    return limited((seconds + 2 * bool(rank), silence))  # rank 0 speaks first, and the launcher ends the others


def _library() -> dict[str, str]:
    """The MPI library that mpi4py loads. Does not start it."""
    import mpi4py

    mpi4py.rc.initialize, mpi4py.rc.finalize = False, True  # as in engines/mpi/start.py, which may come later
    from mpi4py import MPI

    vendor, version = MPI.get_vendor()
    loaded = re.findall(r"/\S*/lib(?:mpi|mpich|mpi_cray\w*)\.so\S*", Path("/proc/self/maps").read_text())
    return {
        "name": vendor, "version": ".".join(map(str, version)), "path": loaded[0] if loaded else "",
        "family": "openmpi" if vendor == "Open MPI" else "mpich",
        "settings": _settings_that_lack_networks(vendor, loaded[0]) if loaded else "",
    }  # fmt: skip


def _settings_that_lack_networks(vendor: str, library: str) -> str:
    """The folder of settings of this environment's own Open MPI, if nothing there or elsewhere says where it need not
    look for networks; else ""."""
    folder = Path(library).parent.parent / "etc"
    settings = folder / "openmpi-mca-params.conf"
    if vendor != "Open MPI" or not settings.is_relative_to(sys.prefix) or "OMPI_MCA_btl" in os.environ:
        return ""
    told = settings.exists() and re.search(r"^btl\s*=", settings.read_text(), re.MULTILINE)
    return "" if told else str(folder)


def _window(mpi: Any) -> int:
    """Write and read memory that the ranks of this node share; gives their number. Collective on the node."""
    node = mpi.COMM_WORLD.Split_type(mpi.COMM_TYPE_SHARED)
    window = mpi.Win.Allocate_shared(8, 8, comm=node)
    places = [np.frombuffer(window.Shared_query(rank)[0], np.int64) for rank in range(node.size)]
    window.Lock_all()
    places[node.rank][0] = node.rank + 1
    window.Sync()
    node.Barrier()
    window.Sync()
    read = [int(place[0]) for place in places]
    window.Unlock_all()
    node.Barrier()  # all have read
    del places
    window.Free()
    if read != list(range(1, node.size + 1)):
        raise ValueError(
            f"shared memory: expected {[*range(1, node.size + 1)]} from the ranks of this node, found {read}"
        )
    return int(node.size)


def _console() -> Console:
    size = stdout_terminal(os.environ)
    return Console(width=size[0] if size else 100, force_terminal=size is not None, highlight=False)


def _show(findings: Sequence[Finding]) -> None:
    table = Table(box=None, show_header=False, padding=(0, 2, 0, 0))
    table.add_column("verdict", width=len(FAIL))
    table.add_column("name", width=max(map(len, CHECKS)))
    table.add_column("text", overflow="fold")
    for finding in findings:
        table.add_row(styled(finding.verdict, STYLES[finding.verdict]), finding.name, styled(finding.text))
        if finding.mend:
            table.add_row("", "", styled(f"→ {finding.mend}", STYLES[finding.verdict]))
    _console().print(table)
