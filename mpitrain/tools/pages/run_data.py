"""What a run has left behind, or a trace: its metrics, what its ranks did, and what follows from that.

It reads what a run's folder has, finished or not: the metrics of steps and epochs, the timeline, the summary once it
has ended, and the last calls of its ranks until then.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, groupby, takewhile
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from mpitrain.analysis.price import price
from mpitrain.base.files import parsing, read_json
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import find, full_name
from mpitrain.collectives.schedule import Schedule
from mpitrain.engines.perfetto import Counter, read_trace
from mpitrain.engines.watch.autopsy import Flight, report
from mpitrain.engines.watch.autopsy import read as read_flights
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.interconnect import Network
from mpitrain.training.loop.profiling import profile_listings
from mpitrain.training.loop.results import Listing, check_details, final_mean
from mpitrain.training.loop.time_shares import TOGETHER, WORTH_SHOWING
from mpitrain.training.loop.timeline import A_STEP, MEMORY, OF_WHICH_DATA
from mpitrain.training.store.experiment import Experiment
from mpitrain.training.store.metric_fields import EVENTS, TEXTS
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.summary_file import read_summary, without_added
from mpitrain.world import Activity

Line = dict[str, Any]


class Call(NamedTuple):
    """A collective that some ranks have made together: how long it took on the one that came last."""

    what: str
    nbytes: int
    ranks: tuple[int, ...]
    seconds: float


class Times(NamedTuple):
    """Seconds of each rank for each of some `names`, computing first; and milliseconds a step that it computes, window
    by window, which began `at` so many seconds and had so many `steps`. A trace has no windows."""

    names: Sequence[str]
    seconds: np.ndarray
    computing: np.ndarray
    at: Sequence[float]
    steps: Sequence[float]
    data: np.ndarray | None = None  # of each rank's computing, the seconds in which it waited for data


@dataclass(frozen=True)
class Part:
    """Of a run, on some number of ranks: what they did. A run that was resumed on other ranks has several."""

    ranks: int
    activities: Sequence[Activity] = ()
    counters: Sequence[Counter] = ()

    @cached_property
    def collectives(self) -> list[Call]:
        """Those that were seen."""
        made: defaultdict[tuple[str, int, tuple[int, ...]], defaultdict[int, list[Activity]]]
        made = defaultdict(lambda: defaultdict(list))
        for one in self.activities:
            if one.kind == "collective":
                made[one.what, one.nbytes, one.ranks or tuple(range(self.ranks))][one.rank].append(one)
        return [
            Call(*what, float(max(one.ended for one in call) - max(one.begun for one in call)))
            for what, by_rank in made.items()
            for call in zip(*by_rank.values(), strict=False)  # the n-th of each rank
        ]

    @cached_property
    def steps_seen(self) -> int:
        """Of rank 0; a trace has none."""
        return sum(one.kind == "step" and one.rank == 0 for one in self.activities)

    def traffic(self, bytes_a_step: float = 0.0) -> np.ndarray | None:
        """(p, p): bytes from rank to rank in a step, or in all of a trace. None if that is not known: the MPI library
        does not show it, nor do windows, where a rank is known to send more in a step than was seen."""
        sent = np.zeros((self.ranks, self.ranks))
        messages = [one for one in self.activities if one.kind == "send"]  # of virtual ranks each is there
        for one in messages:
            sent[one.rank, one.peer] += one.nbytes
        shares: dict[tuple[str, int], np.ndarray | None] = {}
        for call in () if messages else self.collectives:
            key = call.what, len(call.ranks)
            if key not in shares:
                shares[key] = _shares_sent(call)
            if (share := shares[key]) is None:
                return None
            sent[np.ix_(call.ranks, call.ranks)] += share * call.nbytes / max(1, self.steps_seen)
        return sent if sent.any() and sent.sum() >= bytes_a_step * self.ranks / 2 else None

    def prices(self, network: Network | None) -> Iterator[tuple[Call, int, float | None]]:
        """For each kind of collective: one with the median time, how many there were, and its price on this network."""
        groups: defaultdict[tuple[str, int, int], list[Call]] = defaultdict(list)
        for call in self.collectives:
            groups[call.what, call.nbytes, len(call.ranks)].append(call)
        for calls in sorted(groups.values(), key=lambda calls: -sum(call.seconds for call in calls)):
            typical = calls[0]._replace(seconds=median(call.seconds for call in calls))
            schedule = _schedule(typical)
            known = schedule is not None and network is not None and schedule.size > 1
            yield typical, len(calls), float(price(schedule, typical.nbytes, network)) if known else None  # type: ignore[arg-type]

    @cached_property
    def times(self) -> Times | None:
        """None if nothing is known."""
        windows: defaultdict[int, list[Counter]] = defaultdict(list)
        for counter in self.counters:
            if counter.name == A_STEP:
                windows[counter.rank].append(counter)
        if not windows[0]:
            seconds = np.zeros((self.ranks, 2))
            for one in self.activities:
                if one.kind in ("compute", "wait"):
                    seconds[one.rank, int(one.kind == "wait")] += float(one.ended - one.begun)
            return Times(TOGETHER, seconds, np.zeros((self.ranks, 0)), [], []) if seconds.any() else None
        names = [name for name in windows[0][0].values if name not in ("steps", OF_WHICH_DATA)]
        tables = [  # one for each rank: windows, parts and steps
            np.array([[one.values.get(name, 0) for name in (*names, "steps")] for one in windows[rank]]).reshape(
                -1, len(names) + 1
            )
            for rank in range(self.ranks)
        ]
        seconds = np.array([table[:, :-1].T @ table[:, -1] for table in tables]) / 1e3
        common = min(map(len, tables))  # ranks that train at their own pace have more or fewer
        first = np.array([table[:common, 0] for table in tables])
        data = [
            sum(one.values.get(OF_WHICH_DATA, 0) * one.values["steps"] for one in windows[rank])
            for rank in range(self.ranks)
        ]
        began = [one.at for one in windows[0][:common]]
        return Times(names, seconds, first, began, tables[0][:common, -1].tolist(), np.array(data) / 1e3)

    @property
    def memory(self) -> dict[int, float]:
        """MiB that each rank's process had in use, the last time that it was looked at."""
        return {one.rank: one.values["MiB"] for one in self.counters if one.name == MEMORY}

    @classmethod
    def all_of(cls, path: Path) -> "list[Part]":
        """In a file. Starts on the same number of ranks, one after the other, are one part."""
        parts = []
        for ranks, starts in groupby(read_trace(path), lambda start: 1 + max(start.ranks)):
            _, *lists = zip(*starts, strict=True)
            parts.append(cls(ranks, *(list(chain.from_iterable(one)) for one in lists)))
        return parts


@dataclass(frozen=True)
class RunData:
    """`state`: whether it has ended. `calls`: what its ranks did last, if it has died or does not move. `recorded`: how
    many ranks have left such records. `damaged`: what could not be read."""

    name: str
    state: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)
    steps: Sequence[Line] = ()
    epochs: Sequence[Line] = ()
    summary: Mapping[str, Any] = field(default_factory=dict)
    stalls: Sequence[tuple[float, str]] = ()
    calls: str = ""
    recorded: int = 1
    damaged: Sequence[str] = ()
    parts: Sequence[Part] = ()
    lines: Sequence[Line] = ()  # all of the metrics
    profile: Sequence[Listing] = ()

    @classmethod
    def of_run(cls, path: Path, options: Mapping[str, Any], state: str) -> "RunData":
        """From a run's folder."""
        folder, damaged = RunFolder(path), list[str]()

        def read(file: Path, reader: Callable[[Path], Any]) -> Any:
            """None if it is not there, or damaged."""
            try:
                return reader(file) if file.exists() else None
            except UsageError as error:
                damaged.append(str(error))

        lines = read(folder.metrics, _lines) or []
        summary = read(folder.summary, _summary) or {}
        flights = read(folder.calls, _flights) or {}
        recorded = len(flights) or 1
        if state == "running" and flights:
            time.sleep(STILL)
            if read(folder.calls, _flights) != flights:
                flights = {}
        stalls = summary.get("stalls", [stall for flight in flights.values() for stall in flight.stalls])
        steps, epochs = ([line for line in lines if line.get("kind") == kind] for kind in ("step", "epoch"))
        calls, parts = "\n".join(report(flights)) if flights else "", read(folder.timeline, Part.all_of) or []
        profile = read(folder.experiment, _profile) or []
        found = path.name, state, options, steps, epochs, summary, sorted(stalls), calls, recorded, damaged, parts
        return cls(*found, lines, profile)

    @classmethod
    def of_summary(cls, summary: Mapping[str, Any]) -> "RunData":
        """Return a run that has just ended, with only its metrics and the summary that it has returned."""
        path = Path(summary["folder"])
        lines = _lines(RunFolder(path).metrics)
        steps = [line for line in lines if line["kind"] == "step"]
        return cls(path.name, steps=steps, summary=without_added(summary), lines=lines)

    @classmethod
    def of_trace(cls, path: Path) -> "RunData":
        """From a file that --trace has written."""
        parts = Part.all_of(path)
        if not parts:
            raise UsageError(f"{path}: nothing in it, expected a file that --trace has written")
        return cls(path.name, parts=parts)

    @cached_property
    def reports(self) -> list[Line]:
        """The lines of the metrics that are of an epoch or an evaluation."""
        return [line for line in self.lines if line["kind"] in ("epoch", "evaluation")] or list(self.epochs)

    @cached_property
    def results(self) -> list[str]:
        """The names of the held-out results besides the loss: the task's score, if it has one, and its metrics."""
        keys = dict.fromkeys(key for line in (*self.reports, self.summary) for key in line if key.startswith("test_"))
        return [key.removeprefix("test_") for key in keys if key != "test_loss"]

    @property
    def has_score(self) -> bool:
        """Whether the first of the `results` is the task's score, which a step's line has before its "lr"."""
        return any(name in takewhile("lr".__ne__, step) for name in self.results[:1] for step in self.steps[:1])

    @property
    def score_key(self) -> str:
        """The name of the task's score in the metrics."""
        return self.results[0] if self.has_score else "loss"

    @property
    def final_loss(self) -> float | None:
        """The training loss of the end, or of the latest steps if the run has not ended."""
        known = self.summary.get("final_train_loss"), final_mean(self.steps), self.summary.get("train_loss")
        return next((loss for loss in known if loss is not None), None)

    @property
    def events(self) -> list[Line]:
        """The lines of the metrics that tell of failures, hosts and members."""
        return [line for line in self.lines if line["kind"] in EVENTS]

    @property
    def ranks(self) -> int:
        """At the end."""
        return self.parts[-1].ranks if self.parts else self.summary.get("ranks", self.recorded)


STILL = 1.0
"""Seconds without a new call, after which a run that is at work seems to hang."""


def _lines(path: Path) -> list[Line]:
    """Without one that was cut short."""
    with parsing(f"{path}: damaged", "expected what a run has written", KeyError, TypeError):
        found = [read_json(line) for line in path.read_text().splitlines() if line.endswith("}")]
        for line in found:
            _ = line["step"] + sum(line[key] for key in line if key not in TEXTS)  # raises unless they are numbers
            if line["kind"] == "step":
                _ = line["seconds"]
        return found


NUMBER = int | float
SUMMARY: dict[str, Any] = {
    "ranks": int, "mesh": str, "engine": str, "algorithm": str, "network": str | None, "shown_score": str,
    "test_loss": NUMBER | None, "train_loss": NUMBER | None, "samples_per_second": NUMBER | None,
    "computing_seconds": NUMBER, "communicating_seconds": NUMBER, "waiting_seconds": NUMBER | None,
    "bytes_a_step": NUMBER, "device_bytes_taken": int | None, "stalls": list, "best": dict | None,
    "stopped": str | None, "details": dict | None, "held_out_samples": int | None, "parameters": int | None,
    "useful_share": NUMBER | None, "failures": list, "total_seconds": NUMBER, "training_seconds": NUMBER | None,
    "apart": NUMBER | None, "shown_own_score": str | None, "shown_worst_own_score": str | None,
    "final_train_loss": NUMBER | None,
}  # fmt: skip
"""What a page shows of it."""


def _summary(path: Path) -> Line:
    with parsing(f"{path}: damaged", "expected the summary of a run", KeyError, TypeError):
        found = read_summary(path)
        found["stalls"] = [(float(at), str(text)) for at, text in found.get("stalls", ())]
        found.setdefault("failures", [])
        if (best := found.get("best")) is not None:
            _ = f"{best['metric']} {best['value']:g} {best['epoch']:d} {best['step']:d}"  # it can be shown
        if (details := found.get("details")) is not None:
            check_details(details)
        loads = dict(found.get("expert_loads", {}))
        found["expert_loads"] = {str(path): [int(count) for count in counts] for path, counts in loads.items()}
        if wrong := [name for name, kind in SUMMARY.items() if not isinstance(found.get(name), kind)]:
            raise ValueError(f"{wrong[0]} is {found.get(wrong[0])!r}")
        return found


def _profile(path: Path) -> list[Listing]:
    with parsing(f"{path}: damaged", "expected what a run has written", TypeError, IndexError, ArithmeticError):
        return list(profile_listings(Experiment.read(RunFolder(path.parent)).profile))


def _flights(folder: Path) -> dict[int, Flight]:
    return read_flights(folder) if any(folder.iterdir()) else {}


def _schedule(call: Call) -> Schedule | None:
    """None if it is the MPI library's, or nobody knows its steps any more."""
    collective, _, name = call.what.partition(" ")
    with suppress(ScheduleError):
        found = find(collective, name)
        if isinstance(found, Algorithm) and full_name(name) == name:  # else a custom algorithm has our short name
            return found.schedule(len(call.ranks))
    return None


def _shares_sent(call: Call) -> np.ndarray | None:
    """From rank to rank, as multiples of the data."""
    schedule = _schedule(call)
    if schedule is None:
        return None
    shares = np.zeros((schedule.size, schedule.size))
    for rank, program in enumerate(schedule.programs):
        for send in (send for step in program for send in step.send):
            shares[rank, send.peer] += (send.chunks.stop - send.chunks.start) / schedule.chunks
    return shares


SLOW, LOST = 1.25, 0.05
"""A rank is called slow that computes so many times as long as the others (their median), if it loses at least this
part of their whole time so."""

ALWAYS = 0.75
"""Of the windows, in which a rank was slow: then nobody asks when."""


def slowest(times: Times) -> Iterator[str]:
    """Who was slow in all, then who was slow for a while, those first that have lost most."""
    whole, others = times.seconds[:, 0], of_others(times.computing)
    slow = times.computing > SLOW * others
    lost = (times.computing - others) * np.array(times.steps) / 1e3
    beside, told = whole / np.maximum(of_others(whole), 1e-12), -1
    if beside.max() > SLOW:
        worst = int(beside.argmax())
        waited = f" They waited {of_others(times.seconds[:, 2])[worst]:.3g} s." if len(times.names) > 2 else ""
        data = 0.0 if times.data is None else times.data[worst] / whole[worst]
        why = f" For {data:.0%} of that time it waited for its data." if data >= WORTH_SHOWING else ""
        yield f"Rank {worst} was the slowest: it computed {beside[worst]:.3g} times as long as the others.{why}{waited}"
        told = worst if slow[worst].mean() > ALWAYS else -1
    spells = list[tuple[float, str]]()
    for rank in (rank for rank in range(len(slow)) if rank != told):
        for late, group in groupby(range(slow.shape[1]), slow[rank].tolist().__getitem__):
            first, *_, last = (spell := list(group)) * 2
            seconds = float(lost[rank, spell].sum())
            if late and seconds > LOST * np.median(whole):
                begun = f"{times.at[first]:.3g} s" if first else "the start"
                ended = f"{times.at[last + 1]:.3g} s" if last + 1 < slow.shape[1] else "the end"
                spells.append((seconds, f"Rank {rank} was slow from {begun} to {ended}: this cost {seconds:.3g} s."))
    yield from (text for _, text in sorted(spells, reverse=True))


def of_others(values: np.ndarray) -> np.ndarray:
    """For each rank the median over all others."""
    return np.array([np.median(np.delete(values, rank, axis=0), axis=0) for rank in range(len(values))])
