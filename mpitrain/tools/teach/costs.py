"""Run a student's function on virtual ranks, in the student's process, and measure what it costs each rank."""

import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from mpitrain.collectives.source_lines import spot
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network, read
from mpitrain.programs.mpi.place import here
from mpitrain.programs.mpi.report import Call, Cost
from mpitrain.programs.run import run, with_comm
from mpitrain.tools.teach.watching import BYTES_PER_SECOND, CallWatch

PICKLE = 256
"""Bytes of each message that are not counted if a call pickles: an array's header takes about 140."""

LOOKING = ("wait", "test", "get_")
"""How calls begin that start nothing."""


@cache
def ideal_network() -> Network:
    """Return a network without latency: there each collective takes the algorithm that sends the fewest bytes."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "ideal.toml"
        path.write_text(f'topology = "flat"\nalpha = "0 us"\nbeta = "{BYTES_PER_SECOND} B/s"\ngamma = "1000 GB/s"\n')
        return read(path)


def run_measured(call: Callable[[Any, CallWatch], Any], size: int, path: str, measures: Sequence[str]) -> list[Any]:
    """Return each rank's `result` of `call(comm, watch)`, its `lines`, its `calls` of MPI, and its `costs`.

    A cost is an amount, the line that causes most of it, and the name of the call or variable there. `ScheduleError` if
    a message is left over. `measures` are the costs that count: with any, it runs on the ideal network.
    """
    watches = [CallWatch(path) for _ in range(size)]

    def main(comm: Any) -> tuple[Any, int, int, float]:
        return call(comm, watches[comm.rank]), here().messages, here().nbytes, float(here().now())

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        return watches[here().number].trace(frame, event, argument) if frame.f_code.co_filename == path else None

    sys.settrace(trace if {"memory", "growth"} & set(measures) else None)
    try:
        done = run(with_comm(main), size, ideal_network() if measures else "flat", report=True, arguments=(path,))
    finally:
        sys.settrace(None)
    assert done.report is not None
    for rank, name, site in sorted(done.unwaited, key=lambda found: found[0]):
        raise ScheduleError(f"{_at(site)}rank {rank} does not wait for its {name}: call wait() on what it returns")
    for lost in done.left_over:
        raise ScheduleError(
            f"{_at(lost.send.site)}no rank receives what rank {lost.source} sends to rank {lost.target}"
        )
    ranks = []
    for rank, (result, messages, nbytes, seconds) in enumerate(done.outcome.results):
        watch = watches[rank]
        calls = {one: cost for one, cost in done.report.costs.items() if one.rank == rank}
        started = {one: cost for one, cost in calls.items() if not one.name.lower().startswith(LOOKING)}
        headers = PICKLE * sum(cost.messages for one, cost in calls.items() if one.name.islower())
        costs = {
            "bytes": (nbytes, *_dearest(started, "nbytes")),
            "messages": (messages, *_dearest(started, "messages")),
            "calls": (sum(cost.calls for cost in started.values()), *_dearest(started, "calls")),
            "seconds": (seconds, *_dearest(calls, "seconds")),
            "memory": (watch.kept, watch.variables.get(watch.largest, (0, ""))[1], watch.largest),
        }
        names = sorted((one.name, one.line) for one in calls)
        details = {"headers": headers, "variables": watch.variables, "kept_if_copied": watch.kept_if_copied}
        ranks.append({"result": result, "lines": watch.lines, "calls": names, "costs": costs} | details)
    return ranks


def _at(site: tuple[str, int] | None) -> str:
    return "" if site is None else f"{spot(*site)}: "


def _dearest(calls: Mapping[Call, Cost], measure: str) -> tuple[str, str]:
    """Return the line and the name of the call that costs most."""
    found = max(calls, key=lambda call: getattr(calls[call], measure), default=None)
    return ("", "") if found is None else (found.line, found.name)
