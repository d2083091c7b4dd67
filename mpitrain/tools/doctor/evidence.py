"""`mpitrain doctor --report`: evidence from the user's own job, part by part.

Each part has a world of its own, and a time budget. Three things keep a bad part from ending the report:

    it is slow           it stops between two of its steps, and keeps its records
    it waits in vain     an alarm interrupts it, as when another rank has raised; its world is never used again
    it ends the job      the files are written before each part, and say that this one has not ended

The last is for a crash, and for a hang inside the MPI library, which no alarm reaches: the watch then ends the job.
"""

import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

from mpitrain import __version__
from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs, check_second_file
from mpitrain.base.process.resource_limits import cpu_model
from mpitrain.engines.agreement import first_text
from mpitrain.engines.init import init
from mpitrain.engines.watch.endings import say_last
from mpitrain.errors import UsageError
from mpitrain.tools.doctor import communication, trainings
from mpitrain.tools.doctor.checks import FAIL, NOTE, OK, Finding, Judgement, Report
from mpitrain.tools.doctor.facts import Facts
from mpitrain.tools.doctor.part import Occasion, Part
from mpitrain.tools.doctor.redaction import redacted
from mpitrain.tools.measure.records import Record
from mpitrain.tools.pages.doctor import doctor_page
from mpitrain.tuning.measured import VARIABLE
from mpitrain.world import World

RANKS, NODES = "2 or more ranks", "2 or more nodes"

PARTS = (
    Part("nodes", 10, trainings.nodes, trainings.judge_nodes),
    Part(
        "within a node",
        40,
        communication.within_nodes,
        communication.judge_collectives,
        f"{RANKS} on the first node",
        communication.are_plausible,
    ),
    Part(
        "between nodes",
        60,
        communication.between_nodes,
        communication.judge_collectives,
        NODES,
        communication.are_plausible,
    ),
    Part("meshes", 40, trainings.meshes, trainings.judge_meshes, RANKS),
    Part("scaling", 40, trainings.scaling, trainings.judge_scaling, RANKS),
    Part("GPUs", 40, trainings.gpus, trainings.judge_gpus, "a GPU on the first node, and CuPy"),
    Part(
        "calibration",
        20,
        communication.calibrate,
        communication.judge_calibration,
        RANKS,
        communication.has_plausible_latency,
        needs_plausible_times=True,
    ),
    Part("tuning", 50, communication.tune, communication.judge_tuning, RANKS, needs_plausible_times=True),
)
"""Their budgets add up to five minutes. The last tries algorithms that are hopeless on many ranks."""

GRACE = 30.0
"""Seconds beyond its budget after which a part is interrupted."""

LONGEST_FAULT = 400
"""Characters of an error that a row shows."""

START, LINKS = "start", "links"

UNFINISHED = (FAIL, "has not ended: it still runs, or the job has stopped in it", "see the job's output")
NOT_RUN = (NOTE, "not run")
ONE_NODE = (NOTE, f"not run: it needs {NODES}")

FREE_TEXTS = ("text", "remedy", "host", "hosts", "file")
"""The fields that may hold something of the user's. The others hold numbers, or names of software and hardware."""


class _Overdue(BaseException):
    """The alarm of a part. Like Ctrl-C, it passes handlers of ordinary errors."""


class Evidence:
    """The report as it grows. All ranks have one; that of the rank which `writes` keeps the files current."""

    def __init__(self, page: Path, writes: bool):
        self._page, self._writes = page, writes
        self._job: dict[str, Any] = {}
        self._checks: Sequence[Finding] = ()
        self._parts: dict[str, Record] = {}
        self._abandoned: list[BaseException] = []  # with their frames: other ranks may still read that memory
        self._implausible = ""  # the name of a part with such times; only rank 0 knows it
        for name in (START, LINKS, *(part.name for part in PARTS)):
            self._note(name, NOT_RUN)
        self._refusal = ""  # which the other ranks hear of when MPI has started
        try:
            for file in (page, page.with_suffix(".json")) * writes:
                check_outputs({"--report": file}, [os.environ.get(VARIABLE)])
            if writes:
                check_second_file(f"--report {page}", page.with_suffix(".json"), rb'{\s*"(mpitrain|findings)"')
            self._begin(START)
        except UsageError as error:
            self._refusal, self._writes = str(error), False

    def meet(self, here: Facts, has_mpi: bool) -> None:
        """Try the links. Then raise `UsageError` on all ranks if the files cannot be written. Collective."""
        if has_mpi:
            from mpitrain.engines.mpi.start import MPI

            self._try_links(here)
            self._refusal = MPI.COMM_WORLD.bcast(self._refusal)
        if self._refusal:
            raise UsageError(self._refusal, agreed=True)

    def _try_links(self, here: Facts) -> None:
        """Sample the links between the hosts. End the job if one is broken: all else would hang."""
        from mpitrain.engines.mpi.preflight import sample_links
        from mpitrain.engines.mpi.start import MPI

        self._begin(LINKS)
        links, hosts = sample_links()
        records = [
            {"hosts": [hosts[rank] for rank in link.ranks], "seconds": link.latency, "bytes_per_second": link.rate}
            for link in links
        ]
        finding = self._note(LINKS, communication.judge_links(records) if records else ONE_NODE, records)
        if finding.verdict == FAIL:
            self._job = _job(here, Counter(hosts.values()))
            self._note(START, (NOTE, "not run: it would wait for the broken links"))
            self._write()
            say_last(f"mpitrain: doctor: {finding.text}; {finding.mend}. The report is {self._page}")
            MPI.COMM_WORLD.Abort(1)

    def add_checks(self, report: Report | None, findings: Sequence[Finding]) -> None:
        """Add what the doctor has found without measuring. Only rank 0 has a `report`."""
        if report is not None:
            threads = {(facts["host"], thread) for facts in report.ranks for thread in facts["bound_to"] or ()}
            self._job = _job(report.here, Counter(facts["host"] for facts in report.ranks))
            self._job["hardware_threads"], self._checks = len(threads), [*findings, *_of_library(report)]
            self._write()

    def measure(self, here: Facts, can_start: bool) -> Iterator[Finding]:
        """Run all parts, and yield the finding of each. Collective."""
        longest = max(part.seconds for part in PARTS) + 2 * GRACE
        try:
            if not can_start:
                raise UsageError("MPI does not start; see the checks")
            job = init(stall_warn=longest, stall_abort=longest)
        except UsageError as error:
            yield self._note(START, (FAIL, str(error)))
        else:
            self._note(START, (OK, str(job.tuning.place) if job.size > 1 else "one rank"))
            yield Finding(*(self._parts[LINKS][field] for field in ("name", "verdict", "text", "remedy")))
            for part in PARTS:
                self._begin(part.name)
                yield self._run(job, part, here)
        self._write()

    def _run(self, job: World, part: Part, here: Facts) -> Finding:
        """Run one part, whatever becomes of it. Collective."""
        if part.needs_plausible_times and (where := first_text(job, self._implausible)):
            return self._note(part.name, (NOTE, f"not run: the times of the part '{where}' are not plausible"))
        world, began, records = job.split(0), time.monotonic(), list[Record]()
        assert world is not None
        occasion, fault, overdue = Occasion(world, here, self._page, began + part.seconds), "", ""
        try:
            with _alarm(part.seconds + GRACE):
                records.extend(part.measure(occasion))
                world.close()
        except _Overdue as error:
            self._abandoned.append(error)
            overdue = f"interrupted after {part.seconds + GRACE:g} s, on rank {job.rank} and perhaps others"
        except Exception as error:
            self._abandoned.append(error)
            fault = _describe(error, job.rank)
        judgement: Judgement = (NOTE, f"not run: it needs {part.needs}")
        try:
            if records and job.rank == 0:
                judgement = part.judge(records)
                if part.are_plausible is not None and not part.are_plausible(records):
                    self._implausible = part.name
        except Exception as error:
            fault = fault or _describe(error, job.rank)
        if failure := first_text(job, fault) or first_text(job, overdue):
            judgement = FAIL, failure[:LONGEST_FAULT] + (f". Until then: {judgement[1]}" if records else "")
        elif occasion.is_cut_short:
            verdict, text, *remedy = judgement if records else (NOTE, "nothing measured")
            text = f"{text}. It ran out of its {part.seconds:g} s before the end"
            judgement = FAIL if verdict == FAIL else NOTE, text, "".join(remedy)
        return self._note(part.name, judgement, records, time.monotonic() - began)

    def _begin(self, name: str) -> None:
        self._note(name, UNFINISHED)
        self._write()

    def _note(self, name: str, judgement: Judgement, records: Sequence[Record] = (), seconds: float = 0) -> Finding:
        finding = Finding(name, *judgement)
        self._parts[name] = _record_of(finding, seconds=round(seconds, 1), records=list(records))
        return finding

    def _write(self) -> None:
        if not self._writes:
            return
        facts = {
            "mpitrain": __version__,
            "date": time.strftime("%Y-%m-%d"),
            "job": self._job,
            "checks": [_record_of(finding) for finding in self._checks],
            "parts": list(self._parts.values()),
        }
        write_asked("--report", self._page.with_suffix(".json"), json.dumps(facts, indent=1) + "\n")
        write_asked("--report", self._page, doctor_page(facts))


@contextmanager
def _alarm(seconds: float) -> Iterator[None]:
    """Raise `_Overdue` in the block if it takes longer."""

    def ring(*_: object) -> NoReturn:
        raise _Overdue

    before = signal.signal(signal.SIGALRM, ring)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _describe(error: Exception, rank: int) -> str:
    return f"rank {rank}: {type(error).__name__}: {' '.join(str(error).split())}"


def _record_of(finding: Finding, **more: Any) -> Record:
    """Return a finding as the report has it."""
    name, verdict, text, remedy = finding
    return _without_private({"name": name, "verdict": verdict, "text": text, "remedy": remedy, **more})


def _job(here: Facts, ranks_by_host: Counter[str]) -> dict[str, Any]:
    """Return the facts that describe a job, as rank 0 sees it."""
    library, started_by = here["library"], here["started_by"]
    return {
        "nodes": len(ranks_by_host),
        "ranks": ranks_by_host.total(),
        "ranks_per_node": sorted(set(ranks_by_host.values())),
        "processor": cpu_model(),
        "kernels": here["kernels"] and here["kernels"]["path"],
        "mpi_library": library and f"{library['name']} {library['version']}",
        "launcher": started_by and started_by["launcher"],
    }


def _of_library(report: Report) -> list[Finding]:
    """Return a note if several nodes use an MPI library from the Python environment."""
    library = report.here["library"]
    if len({facts["host"] for facts in report.ranks}) == 1 or not library["path"].startswith(sys.prefix + os.sep):
        return []
    text = "it comes from the Python environment, and may not know this cluster's fast interconnect"
    return [Finding("site's MPI", NOTE, text, "install mpitrain without an MPI extra, and load the site's MPI module")]


def _without_private(value: Any, key: str = "") -> Any:
    """Return a value of JSON with its `FREE_TEXTS` redacted."""
    if isinstance(value, dict):
        return {name: _without_private(part, name) for name, part in value.items()}
    if isinstance(value, list):
        return [_without_private(part, key) for part in value]
    return redacted(value) if key in FREE_TEXTS else value
