"""What ranks did when, as a file that Perfetto opens (ui.perfetto.dev): some rows for every rank.

    rank 3   program       its steps, computing (within that, waiting for data) and waiting
             reduce        combining what has arrived
             out           messages on their way out of its port; an arrow leads to where each comes in
             in            messages on their way in
             collectives   from when each is called until it ends

It is the trace event format, times in microseconds:
https://docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.files import parsing, read_json
from mpitrain.base.files.access import create
from mpitrain.errors import UsageError
from mpitrain.world import Activity

ROWS = dict.fromkeys(("step", "compute", "data", "wait"), "program") | {
    "reduce": "reduce",
    "send": "out",
    "receive": "in",
}
"""In which row of its rank an activity stands; collectives, which may overlap, make rows of their own."""

NUMBERS = {row: number for number, row in enumerate(dict.fromkeys(ROWS.values()), 1)}
"""Perfetto would merge a row 0 with the row that has its rank's number."""

ARROWS = {"send": {"ph": "s"}, "receive": {"ph": "f", "bp": "e"}}
"""How an arrow begins and ends."""

TraceEvent = dict[str, Any]

HEAD, END = b'{"displayTimeUnit": "ns", "traceEvents": [', b"\n]}\n"

BLOCK = b"\n\n"
"""Begins what is added to a file in one go."""


class Counter(NamedTuple):
    """Numbers that a rank had at some time."""

    name: str
    rank: int
    at: float
    values: Mapping[str, float]


def write_trace(path: str | Path, activities: Iterable[Activity]) -> None:
    """Write what ranks did as a file of trace events, which Perfetto shows as a timeline.

    Args:
        path: the file to write.
        activities: the `activities` of the `Outcome` of a traced run.
    """
    activities = list(activities)
    names = as_text(rows_of(sorted({activity.rank for activity in activities})))
    Path(path).expanduser().write_bytes(HEAD + (names + as_text(events_of(activities))).removeprefix(b",") + END)


class TraceFile:
    """One that grows, and is whole whenever nobody writes to it. `seconds`: when the last event begins that it had.
    Each time that it is opened, a new part begins."""

    def __init__(self, path: Path, ranks: int):
        content = whole(path.read_bytes()) if path.exists() else HEAD + END
        times = re.findall(rb'"ts": ?([0-9.]+)', content[-10_000:])
        self.seconds, self.nbytes = max(map(float, times), default=0.0) / 1e6, len(content)
        if not path.exists():
            create(path).close()
        self._file = path.open("rb+")  # not emptied before it is written
        self._file.write(content)
        self._file.truncate()
        self.add(as_text(rows_of(range(ranks))))

    def add(self, text: bytes) -> None:
        """What `as_text` makes of events."""
        if not text:
            return
        self._file.seek(-len(END), 2)
        comma = b"" if self._file.tell() == len(HEAD) else b","
        self._file.write(comma + BLOCK + text.removeprefix(b",\n") + END)
        self._file.flush()

    def close(self) -> None:
        self._file.close()


def whole(content: bytes) -> bytes:
    """What a file has whose writer was killed: without the block that was cut short."""
    if content.endswith(END) or not HEAD.startswith(content[: len(HEAD)]):
        return content
    return (content[: max(0, content.rfind(BLOCK))].removesuffix(b",") or HEAD) + END


def as_text(events: Iterable[TraceEvent]) -> bytes:
    """To follow others in a file."""
    text = json.dumps(list(events), separators=(",", ":"))[1:-1]
    return f",\n{text}".encode() if text else b""


def events_of(activities: Iterable[Activity]) -> Iterator[TraceEvent]:
    in_order = sorted(activities, key=lambda activity: (activity.rank, activity.begun, -activity.ended))
    for number, activity in enumerate(in_order):
        yield from _collective(number, activity) if activity.kind == "collective" else [_slice(activity)]
    for kind in ARROWS:  # Perfetto takes events of one instant in the file's order: slices, then beginnings, then ends
        yield from (_arrow(activity) for activity in in_order if activity.kind == kind)


def event_of(counter: Counter) -> TraceEvent:
    name, rank, at, values = counter
    return {"ph": "C", "name": name, "pid": rank, "ts": _microseconds(at), "args": dict(values)}


def rows_of(ranks: Iterable[int]) -> Iterator[TraceEvent]:
    """The names of what each rank has."""
    for rank in ranks:
        yield {"ph": "M", "name": "process_name", "pid": rank, "args": {"name": f"rank {rank}"}}
        yield {"ph": "M", "name": "process_sort_index", "pid": rank, "args": {"sort_index": rank}}
        for row, number in NUMBERS.items():
            yield {"ph": "M", "name": "thread_name", "pid": rank, "tid": number, "args": {"name": row}}


def name_of(activity: Activity) -> str:
    """Such as `to rank 3`."""
    if activity.kind in ARROWS:
        return f"{'to' if activity.kind == 'send' else 'from'} rank {activity.peer}"
    return activity.what if activity.kind in ("step", "collective") else activity.kind


def _slice(activity: Activity) -> TraceEvent:
    where = {"cat": activity.kind, "pid": activity.rank, "tid": NUMBERS[ROWS[activity.kind]]}
    begun = _microseconds(activity.begun)
    lasted = round(_microseconds(activity.ended) - begun, 3)
    told = {key: value for key, value in (("bytes", activity.nbytes), ("what", activity.what)) if value}
    return {"ph": "X", "name": name_of(activity), **where, "ts": begun, "dur": lasted, "args": told}


def _arrow(activity: Activity) -> TraceEvent:
    """Return one end of a message's arrow. Perfetto joins two with the same category, name and id, a number."""
    number = int.from_bytes(blake2b(activity.what.encode(), digest_size=6).digest())  # which JavaScript holds exactly
    where = {"pid": activity.rank, "tid": NUMBERS[ROWS[activity.kind]], "ts": _microseconds(activity.begun)}
    return {"name": "message", "cat": "message", "id": number, **where, **ARROWS[activity.kind]}


def _collective(number: int, activity: Activity) -> Iterator[TraceEvent]:
    own = {"local": hex(number)}  # with a plain "id", those of all ranks would end each other, in one row
    what = {"name": activity.what, "cat": activity.kind, "pid": activity.rank, "id2": own}
    told = {"bytes": activity.nbytes} | ({"ranks": activity.ranks} if activity.ranks else {})
    yield {"ph": "b", **what, "ts": _microseconds(activity.begun), "args": told}
    yield {"ph": "e", **what, "ts": _microseconds(activity.ended)}


def _microseconds(seconds: object) -> float:
    """To the nanosecond."""
    return round(float(seconds) * 1e6, 3)  # type: ignore[arg-type]


# The way back.


class TracePart(NamedTuple):
    """Of a file: what was written without a new start."""

    ranks: list[int]
    activities: list[Activity]
    counters: list[Counter]


def read_trace(path: Path) -> list[TracePart]:
    """What such a file has. `UsageError` if it is none."""
    expected = "expected a file that --trace has written, or the folder of a run"
    try:
        content = whole(path.read_bytes())
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}; {expected}") from None
    with parsing(f"{path}: no trace", expected, KeyError, AttributeError, IndexError, TypeError):
        return _read(read_json(content)["traceEvents"])


def _key(event: TraceEvent) -> tuple[int, str]:
    """Return what the beginning and the end of a collective have in common. Files of 0.2.0 have a plain "id"."""
    return event["pid"], str(event["id2"]["local"] if "id2" in event else event["id"])


def _read(events: Iterable[TraceEvent]) -> list[TracePart]:
    parts, begun = list[TracePart](), dict[tuple[int, str], TraceEvent]()
    for event in events:
        kind, phase = event.get("cat", ""), event["ph"]
        if event["name"] == "process_name":  # the first that a new start writes of its ranks
            if not parts or event["pid"] in parts[-1].ranks:
                parts.append(TracePart([], [], []))
            parts[-1].ranks.append(event["pid"])
            continue
        _, activities, counters = parts[-1]
        if phase == "C":
            counters.append(Counter(event["name"], event["pid"], event["ts"] / 1e6, event["args"]))
        elif phase == "b":
            begun[_key(event)] = event
        elif phase == "e":
            first = begun.pop(_key(event))
            times, told = (first["ts"] / 1e6, event["ts"] / 1e6), first["args"]
            ranks = tuple(told.get("ranks", ()))
            activities.append(Activity(kind, event["pid"], *times, None, told["bytes"], event["name"], ranks))
        elif phase == "X" and kind in ROWS:
            peer = int(event["name"].rpartition(" ")[2]) if kind in ARROWS else None
            times, told = (event["ts"] / 1e6, (event["ts"] + event["dur"]) / 1e6), event["args"]
            activities.append(Activity(kind, event["pid"], *times, peer, told.get("bytes", 0), told.get("what", "")))
    for part in parts:
        told = {rank for one in part.activities for rank in (one.rank, one.peer, *one.ranks)}
        if unknown := (told | {one.rank for one in part.counters}) - {None, *part.ranks}:
            raise KeyError(f"rank {unknown.pop()}")
    return [part for part in parts if part.activities or part.counters]
