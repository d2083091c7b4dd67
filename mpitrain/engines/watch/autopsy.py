"""Why a job hangs, or how it died: the calls that its ranks have recorded, laid side by side.

    rank 0   ... allreduce 812  allreduce 813 (waits)
    rank 1   ... allreduce 812  barrier 813 (waits)         <- the first that differs
    rank 2   ... allreduce 812  (then nothing)              <- or who has not arrived

Ranks may also make the same calls from different lines: then one of them went another way there.
"""

import json
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from mpitrain.base.files import parsing
from mpitrain.base.messages.rank_names import listed, numbered
from mpitrain.engines.watch.recorder import ENTRIES, HEAD, MAGIC, RING, STARTED, WORDS
from mpitrain.engines.watch.signature import Signature, headline
from mpitrain.engines.watch.tally import Name
from mpitrain.errors import UsageError

Told = tuple[float, str]
"""When, and what."""

MOST_RANKS = 1 << 24


class Record(NamedTuple):
    """A call of a rank; of a message `number` is that of the last collective before it. Times are in seconds."""

    world: Name
    number: int
    called: Signature
    begun: float
    ended: float | None
    is_message: bool
    started: bool  # without waiting for its end


class Flight(NamedTuple):
    """What one rank has recorded, the last call last, and which process it was."""

    rank: int
    size: int
    pid: int
    host: str
    records: tuple[Record, ...]
    worlds: frozenset[Name]  # that it belongs to
    told: tuple["Told", ...]  # by this rank when it ended the job
    stalls: tuple["Told", ...] = ()  # that it has reported

    def reaches(self, time: float) -> bool:
        """Whether its calls at that time are still in its records."""
        return len(self.records) < ENTRIES or self.records[0].begun <= time

    def until(self, time: float) -> "Flight":
        """What was known then. A rank that was stopped may go on while its job is already ending."""
        begun = (record for record in self.records if record.begun <= time)
        records = (r._replace(ended=r.ended if r.ended is not None and r.ended <= time else None) for r in begun)
        return self._replace(records=tuple(records))

    @classmethod
    def of(cls, content: bytes, where: str = "") -> "Flight":
        """From what a `Recorder` has, or its file. `UsageError` if it is damaged."""
        with parsing(
            f"{where}: damaged", "expected the recorded calls of a rank", KeyError, IndexError, TypeError,
            OverflowError, struct.error,
        ):  # fmt: skip
            head, *lines = content[RING:].decode().splitlines()
            who = json.loads(head)
            told: dict[str, list[str]] = {"kind": [], "line": [], "world": [], "told": [], "stalled": []}
            for line in lines:
                word, _, rest = line.partition(" ")
                told[word].append(rest)
            kinds = [json.loads(text) for text in told["kind"]]
            worlds = frozenset(_name(*json.loads(text)) for text in told["world"])
            records = []
            calls: dict[tuple[int, int], tuple[Name, Signature, bool]] = {}  # a loop makes the same ones again
            entries = struct.iter_unpack(f"<{WORDS}q", content[:RING])
            for what, counted, count, begun, ended in sorted(entries, key=itemgetter(3)):
                if begun == 0:
                    continue
                if (what, count) not in calls:
                    world, call, arguments = kinds[what & (STARTED - 1)]
                    called = replace(
                        Signature.of(str(call), _arguments(arguments, count)), site=told["line"][what >> 32]
                    )
                    calls[what, count] = _name(*world), called, len(arguments) == 1
                name, called, is_message = calls[what, count]
                end = ended / 1e9 if ended else None
                records.append(Record(name, counted, called, begun / 1e9, end, is_message, bool(what & STARTED)))
            ends, stalls = (
                tuple((float(at), str(text)) for at, text in map(json.loads, told[word]))
                for word in ("told", "stalled")
            )
            rank, size = int(who["rank"]), int(who["size"])
            if not 0 <= rank < size <= MOST_RANKS:
                raise ValueError(f"rank {rank} of {size}")
            return cls(rank, size, int(who["pid"]), str(who["host"]), tuple(records), worlds, ends, stalls)

    @property
    def process(self) -> str:
        """What has become of it, if that can be seen from here."""
        if self.host != socket.gethostname():
            return ""
        try:
            state = Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2][:1]
        except OSError:
            return "the process has ended"
        return {"T": "the process is stopped", "Z": "the process has ended"}.get(state, "the process is running")


def _name(first: object, second: object) -> Name:
    return int(str(first)), int(str(second))


def _recordings(folder: Path) -> Iterator[tuple[bytes, str]]:
    """Yield what each rank has recorded there, as `Flight.of` takes it, and the file. One file is open at a time.

    Up to format 11 a file has one rank: its ring, and its lines. Files that an earlier job may have left come last.
    """
    for path in sorted(folder.glob("*.calls"), key=lambda path: (path.stem.isdigit(), len(path.name), path.name)):
        content = path.read_bytes()
        if not content.startswith(MAGIC):
            yield content, str(path)
            continue
        with parsing(f"{path}: damaged", "expected the recorded calls of a node", struct.error):
            rings = HEAD.unpack_from(content)[1]
            if not 0 < rings <= (len(content) - HEAD.size) // RING:
                raise ValueError(f"{len(content):,} bytes for {rings} ranks")
            lines: defaultdict[int, list[bytes]] = defaultdict(list)
            for line in content[HEAD.size + rings * RING :].split(b"\n")[:-1]:  # the rest is being written
                ring, _, text = line.partition(b" ")
                if not 0 <= int(ring) < rings:
                    raise ValueError(f"a line of rank {int(ring)} of {rings}")
                lines[int(ring)].append(text)
        for number, texts in sorted(lines.items()):
            start = HEAD.size + number * RING
            yield content[start : start + RING] + b"\n".join(texts), str(path)


def stalls_in(folder: Path) -> list[Told]:
    """Return the reports of stalls that are recorded in a folder, without decoding the calls of other ranks."""
    reporting = (recording for recording in _recordings(folder) if b"\nstalled " in recording[0])
    return [stall for recording in reporting for stall in Flight.of(*recording).stalls]


def read(folder: Path) -> dict[int, Flight]:
    """By rank. `UsageError` if nothing is recorded there."""
    flights: dict[int, Flight] = {}
    for recording in _recordings(folder):
        flight = Flight.of(*recording)
        flights.setdefault(flight.rank, flight)
    if not flights:
        raise UsageError(
            f"{folder}: no calls are recorded there: expected the folder of a run that has not ended well, or the one "
            f"that MPITRAIN_RECORD named"
        )
    size = flights[min(flights)].size
    return {rank: flights[rank] for rank in sorted(flights) if rank < size}


def _arguments(arguments: list[object], count: int) -> dict[str, object]:
    """As the engines have given them: of a message the peer, of what has neither algorithm nor data none."""
    hash(tuple(arguments))  # `TypeError` for what no call has
    if len(arguments) == 1:
        return {"peer": "any" if arguments[0] is None else arguments[0], "bytes": count or None}
    if not arguments:
        return {}
    algorithm, engine, op, dtype, root = arguments
    return {"count": count, "dtype": dtype, "op": op, "algorithm": algorithm, "engine": engine, "root": root}


class Divergence(NamedTuple):
    """Where ranks part: in this call of a world. `missing`: those that have not made it."""

    number: int
    calls: Mapping[int, Record]
    missing: tuple[int, ...]


def divergence(flights: Mapping[int, Flight]) -> Divergence | None:
    """The first collective that differs between ranks, or that some have not made; None if there is none."""
    members: defaultdict[Name, dict[int, Flight]] = defaultdict(dict)
    for rank, flight in flights.items():
        for world in flight.worlds:
            members[world][rank] = flight
    found = [_in_world(world, ranks) for world, ranks in members.items()]
    partings = [parting for parting in found if parting is not None]
    return min(partings, key=lambda parting: min(record.begun for record in parting.calls.values()), default=None)


def _in_world(world: Name, ranks: Mapping[int, Flight]) -> Divergence | None:
    here = {rank: [record for record in flight.records if record.world == world] for rank, flight in ranks.items()}
    made = {rank: {one.number: one for one in records if not one.is_message} for rank, records in here.items()}
    last = {rank: max((record.number for record in records), default=None) for rank, records in here.items()}
    first = max((min(records) for records in made.values() if records), default=0)
    for number in sorted({number for records in made.values() for number in records if number >= first}):
        calls = {rank: records[number] for rank, records in made.items() if number in records}
        begun = min(record.begun for record in calls.values())
        missing = tuple(
            rank for rank, latest in last.items()
            if (ranks[rank].reaches(begun) if latest is None else latest < number)
        )  # fmt: skip
        if missing or len({record.called.text for record in calls.values()}) > 1:
            return Divergence(number, calls, missing)
    return None


def lines_apart(flights: Mapping[int, Flight], before: Divergence | None) -> Divergence | None:
    """The first collective that is the same on all ranks, but called from another line of the program by some."""
    worlds: defaultdict[tuple[Name, int], dict[int, Record]] = defaultdict(dict)
    for rank, flight in flights.items():
        for record in flight.records:
            if not record.is_message:
                worlds[record.world, record.number][rank] = record
    most = max(map(len, worlds.values()), default=0)
    for (_, number), calls in sorted(worlds.items(), key=lambda item: min(r.begun for r in item[1].values())):
        if before is not None and calls == before.calls:
            return None
        if len(calls) == most and len({record.called.site for record in calls.values()}) > 1:
            return Divergence(number, calls, ())
    return None


def report(flights: Mapping[int, Flight]) -> Iterator[str]:
    """Who is at fault, as far as the records say it, and where each rank was last."""
    told = sorted(one for flight in flights.values() for one in flight.told)
    stalls = [  # that lasted: the rank has neither begun nor ended a call since
        stall for flight in flights.values() for stall in flight.stalls
        if not flight.records or (flight.records[-1].ended or flight.records[-1].begun) < stall[0]
    ]  # fmt: skip
    for at, text in told[:1] or sorted(stalls)[-1:]:
        yield f"the last report was:\n{text}\n\nas recorded:"
        flights = {rank: flight.until(at) for rank, flight in flights.items()}
    size, parting = next(iter(flights.values())).size, divergence(flights)
    calls = {} if parting is None else {rank: record.called for rank, record in parting.calls.items()}
    if parting is None:
        yield f"{numbered(list(flights))} of {size} made the same collectives"
    elif len({called.text for called in calls.values()}) > 1:
        yield f"collective {parting.number}: {headline(calls, size)}"
    else:
        has = "have" if len(parting.missing) > 1 else "has"
        yield f"collective {parting.number}: {numbered(parting.missing)} of {size} {has} not arrived"
    yield from listed({rank: _last(flight) for rank, flight in flights.items()})
    if lost := [rank for rank in range(size) if rank not in flights]:
        yield f"  {numbered(lost)}: no records"
    earlier = lines_apart(flights, parting)
    if parting is not None and earlier is not None:
        yield f"collective {earlier.number} was the first that ranks called from different lines:"
        yield from listed({rank: record.called for rank, record in earlier.calls.items()})


def _last(flight: Flight) -> str:
    """The call that a rank is in, or else its last one."""
    process = f"; {flight.process}" if flight.process else ""
    if not flight.records:
        return f"no call{process}"
    last = flight.records[-1]
    if last.ended is not None:
        return f"in no call since {_clock(last.ended)}, the last was {last.called}{process}"
    if last.started:
        return f"started {last.called} at {_clock(last.begun)}, which has not ended{process}"
    return f"in {last.called} since {_clock(last.begun)}{process}"


def _clock(seconds: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(seconds))
