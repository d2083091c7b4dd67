"""What `mpitrain tune` has measured: a table of places, and of each place, collective and way the time at some sizes.

Between two sizes a time is interpolated, both on logarithmic scales, where times of messages are nearly straight.
"""

import json
import os
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from math import exp, log
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.files import parsing
from mpitrain.collectives.catalogue import find
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.tuning.candidates import Candidate


class JobShape(NamedTuple):
    """The traits of a job on which the times of collectives depend. They are the same on all its ranks.

    Args:
        mpi_library: the name and version of the MPI library.
        ranks: the number of ranks.
        nodes: the number of nodes.
        ranks_per_node: the number of ranks on the fullest node.
        crowded: some node has more ranks than cores.
    """

    mpi_library: str  # name and version
    ranks: int
    nodes: int
    ranks_per_node: int
    crowded: bool

    def __str__(self) -> str:
        crowded = "more ranks than cores" if self.crowded else "a core for each rank"
        ranks, nodes = (
            f"{n} {word}{'' if n == 1 else 's'}" for n, word in ((self.ranks, "rank"), (self.nodes, "node"))
        )
        return f"{ranks} on {nodes}, {crowded}, {self.mpi_library}"


@dataclass(frozen=True, eq=False)
class Measured:
    """The measured times of one collective in one shape of job.

    Args:
        nbytes: the sizes of the whole buffer that were measured, ascending.
        seconds: for each candidate, its time at each size.
        about: how and when they were measured.
    """

    nbytes: tuple[int, ...]
    seconds: Mapping[Candidate, tuple[float, ...]]
    about: Mapping[str, Any] = field(default_factory=dict)  # how and when it was measured

    def around(self, nbytes: int) -> tuple[int, int] | None:
        """Return the measured sizes next to `nbytes`, below and above; None beyond the smallest or largest."""
        at = bisect_left(self.nbytes, nbytes)
        if at == len(self.nbytes) or nbytes < self.nbytes[0]:
            return None
        return self.nbytes[at if self.nbytes[at] == nbytes else at - 1], self.nbytes[at]

    def predict(self, way: Candidate, nbytes: int) -> float:
        """Return the seconds that a candidate takes, interpolated between the measured sizes.

        Args:
            way: the candidate.
            nbytes: the size in bytes, within the measured ones.
        """
        seconds, at = self.seconds[way], bisect_left(self.nbytes, nbytes)
        if self.nbytes[at] == nbytes:
            return seconds[at]
        below, above = self.nbytes[at - 1], self.nbytes[at]
        share = log(nbytes / max(1, below)) / log(above / max(1, below))
        return exp((1 - share) * log(seconds[at - 1]) + share * log(seconds[at]))


@dataclass(frozen=True, eq=False)
class PlaceTable:
    """All that is known of a place. `library_algorithms` is what the library's own algorithms took, as ways of the
    engine "mpi" that bear the library's names; no choice of ours, but of rules that we write for the library."""

    place: JobShape
    collectives: Mapping[str, Measured]
    library_algorithms: Mapping[str, Measured] = field(default_factory=dict)
    machine: Mapping[str, Any] = field(default_factory=dict)

    def updated(self, later: "PlaceTable") -> "PlaceTable":
        """With what was measured later, at the same place, in the stead of what is there."""
        return PlaceTable(
            self.place,
            {**self.collectives, **later.collectives},
            {**self.library_algorithms, **later.library_algorithms},
            later.machine,
        )


def merged(tables: tuple[PlaceTable, ...], later: PlaceTable) -> tuple[PlaceTable, ...]:
    """All places, with what was measured at one of them added or replaced."""
    by_place = {table.place: table for table in tables}
    earlier = by_place.get(later.place)
    by_place[later.place] = later if earlier is None else earlier.updated(later)
    return tuple(by_place[place] for place in sorted(by_place))


# JSON that people read, and what is wrong in what they wrote: for the files of `tune` and `calibrate`.

JSON_TYPES = {dict: "an object", list: "a list", str: "text", int: "a whole number", bool: "true or false"}
PLACE_KINDS = {"mpi_library": str, "ranks": int, "nodes": int, "ranks_per_node": int, "crowded": bool}


class Wrong(Exception):
    """What is wrong in a file: where, expected, found."""

    def __init__(self, where: str, expected: str, found: object):
        shown = json.dumps(found)
        super().__init__(f"{where}: expected {expected}, found {shown if len(shown) < 60 else f'{shown[:57]}...'}")


def of_kind(value: Any, kind: type, where: str) -> Any:
    """The value; `Wrong` if it is of another kind."""
    if type(value) is not kind:
        raise Wrong(where, JSON_TYPES[kind], value)
    return value


def shown(value: Any, indent: str = "") -> str:
    """JSON, in which lists and objects of plain values take a line each."""
    inner = f"{indent}  "
    parts = list(value.values()) if isinstance(value, dict) else value
    if not isinstance(value, dict | list) or not any(isinstance(part, dict | list) for part in parts):
        return json.dumps(value)
    if isinstance(value, dict):
        lines = [f"{inner}{json.dumps(key)}: {shown(part, inner)}" for key, part in value.items()]
        return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
    return "[\n" + ",\n".join(f"{inner}{shown(part, inner)}" for part in value) + f"\n{indent}]"


# The file of `mpitrain tune`: JSON to read and to write, a line for each way.
#
# {
#   "format": "mpitrain tuning",
#   "version": 1,
#   "places": [
#     {
#       "mpi_library": "Open MPI v5.0.11", "ranks": 2, "nodes": 1, "ranks_per_node": 2, "crowded": false,
#       "machine": {"cores": 2, "cpu": "AMD EPYC", ...},
#       "collectives": {
#         "allreduce": {
#           "about": {"date": "2026-11-25", "dtype": "float32", "rounds": 9, ...},
#           "nbytes": [1024, 4096, ...],
#           "microseconds": {"library": [1.28, 1.61, ...], "shared direct": [...], ...}
#         }, ...
#       },
#       "library_algorithms": {...}    as "collectives"; only where rules for the library were exported
#     }
#   ]
# }

FORMAT, VERSION = "mpitrain tuning", 1
AGAIN = "make a new one with `mpitrain run -n N tune --out FILE`"


VARIABLE = "MPITRAIN_TUNING"
"""Names the file, unless a command's --tuning does."""


def read_tables(given: str | Path | None, option: str = "--tuning") -> tuple[PlaceTable, ...]:
    """From the file that an option or else the environment names; none without one. `UsageError` if it cannot be."""
    path = os.environ.get(VARIABLE) if given is None else given
    if not path:
        return ()
    source = f"{VARIABLE}={path}" if given is None else f"{option} {path}"
    try:
        content = Path(os.path.expanduser(path)).read_bytes()
    except OSError as error:
        raise UsageError(f"{source}: cannot be read: {error.strerror}; {AGAIN}") from None
    return parsed(content, source)


def as_text(tables: tuple[PlaceTable, ...]) -> str:
    content = {"format": FORMAT, "version": VERSION, "places": [_place(table) for table in tables]}
    return f"{shown(content)}\n"


def parsed(text: str | bytes, source: str) -> tuple[PlaceTable, ...]:
    """The tables in a file's text. `UsageError` names `source` and the first thing in it that is wrong."""
    with parsing(f"{source}: not JSON", f"expected a tuning table; {AGAIN}"):
        content = json.loads(text)
    try:
        return _parsed(content)
    except Wrong as wrong:
        raise UsageError(f"{source}: {wrong}; {AGAIN}") from None


def places_in(content: Any, form: str, version: int) -> Iterator[tuple[str, JobShape, dict[str, Any]]]:
    """Yield where each place is in a file of this format and version, its shape, and its entry. Raise `Wrong`."""
    if not isinstance(content, dict) or content.get("format") != form:
        found = content.get("format") if isinstance(content, dict) else content
        raise Wrong("format", f'"{form}"', found)
    if content.get("version") != version:
        raise Wrong("version", f"{version}, which this mpitrain reads", content.get("version"))
    for number, entry in enumerate(of_kind(content.get("places"), list, "places"), start=1):
        where = f"place {number}"
        of_kind(entry, dict, where)
        place = {key: of_kind(entry.get(key), kind, f"{where}, {key}") for key, kind in PLACE_KINDS.items()}
        yield where, JobShape(**place), entry


def _parsed(content: Any) -> tuple[PlaceTable, ...]:
    tables = []
    for where, place, entry in places_in(content, FORMAT, VERSION):
        tables.append(
            PlaceTable(
                place,
                _collectives(entry, "collectives", where, _check_ours),
                _collectives(entry, "library_algorithms", where, lambda collective, way: None),
                of_kind(entry.get("machine", {}), dict, f"{where}, machine"),
            )
        )
    return tuple(tables)


def _collectives(
    entry: Mapping[str, Any], key: str, where: str, check: Callable[[str, Candidate], None]
) -> dict[str, Measured]:
    found = of_kind(entry.get(key, {}), dict, f"{where}, {key}")
    return {name: _measured(name, of_one, f"{where}, {key}, {name}", check) for name, of_one in found.items()}


def _measured(collective: str, entry: Any, where: str, check: Callable[[str, Candidate], None]) -> Measured:
    entry = of_kind(entry, dict, where)
    nbytes = of_kind(entry.get("nbytes"), list, f"{where}, nbytes")
    if not nbytes or any(type(n) is not int or n < 0 for n in nbytes) or sorted(set(nbytes)) != nbytes:
        raise Wrong(f"{where}, nbytes", "sizes in ascending order", nbytes)
    seconds = {}
    for text, times in of_kind(entry.get("microseconds"), dict, f"{where}, microseconds").items():
        try:
            check(collective, way := Candidate.of(text))
        except (ValueError, ScheduleError) as error:
            raise Wrong(f"{where}, microseconds", f"ways of this mpitrain ({error})", text) from None
        times = of_kind(times, list, f"{where}, {text}")
        if len(times) != len(nbytes) or any(type(t) not in (int, float) or not 0.001 <= t < 1e12 for t in times):
            raise Wrong(f"{where}, {text}", f"{len(nbytes)} times above 0", times)
        seconds[way] = tuple(t / 1e6 for t in times)
    return Measured(tuple(nbytes), seconds, of_kind(entry.get("about", {}), dict, f"{where}, about"))


def _check_ours(collective: str, way: Candidate) -> None:
    find(collective, way.algorithm)


def _place(table: PlaceTable) -> dict[str, Any]:
    parts = {"collectives": table.collectives, "library_algorithms": table.library_algorithms}
    return (
        table.place._asdict()
        | {"machine": dict(table.machine)}
        | {key: {name: _entry(found) for name, found in part.items()} for key, part in parts.items() if part}
    )


def _entry(measured: Measured) -> dict[str, Any]:
    microseconds = {str(way): [float(f"{t * 1e6:.5g}") for t in times] for way, times in measured.seconds.items()}
    return {"about": dict(measured.about), "nbytes": list(measured.nbytes), "microseconds": microseconds}
