"""The file of `mpitrain calibrate`: JSON to read and to write, a line for each cost.

{
  "format": "mpitrain calibration",
  "version": 1,
  "places": [
    {
      "mpi_library": "Open MPI v5.0.11", "ranks": 2, "nodes": 1, "ranks_per_node": 2, "crowded": false,
      "barrier_us": 0.49,
      "machine": {"cores": 2, "cpu": "AMD EPYC", ...},
      "about": {"date": "2026-11-25", "dtype": "float32", "memory": "world.empty", "rounds": 15, ...},
      "flat": {"alpha": 1.5e-6, "beta": 8e-11, "gamma": 5e-11},        seconds a message, a byte sent, a byte reduced
      "knots": {"near": [32768, ...], "far": [16777216, ...]},         bytes
      "engines": {
        "shared": {
          "eager": 1024, "tile": 262144, "samples": 120,
          "errors": {"median": 0.023, "mean": 0.046, "largest": 0.36}, of the samples themselves
          "microseconds": {"call": 0.75, "group": 0.05, ...},
          "nanoseconds_per_kib": {"read_own": [...], ...}              at each knot
        }, ...
      }
    }
  ]
}
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import log
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.files import parsing, read_json
from mpitrain.errors import UsageError
from mpitrain.tools.measure.costs.model import CostModel, Errors
from mpitrain.tools.measure.costs.terms import COUNTED, FAR, KNOTS, MOVING, NEAR
from mpitrain.tuning.measured import JobShape, Wrong, of_kind, places_in, shown

APART = 1.15
"""How many times longer a barrier takes where ranks are no longer as near to each other."""


class Flat(NamedTuple):
    """Seconds a message, a byte sent, and a byte reduced: a flat network."""

    alpha: float
    beta: float
    gamma: float


@dataclass(frozen=True, eq=False)
class Calibration:
    """`barrier`: seconds that one took meanwhile, which tells how near ranks are to each other: whether their cores
    share a cache. That follows from how they are bound, and on a virtual machine may change by the minute. `models` by
    engine; `flat`: alpha, beta and gamma of messages, as `mpitrain price` takes them."""

    place: JobShape
    barrier: float
    models: Mapping[str, CostModel]
    flat: Flat
    machine: Mapping[str, Any] = field(default_factory=dict)
    about: Mapping[str, Any] = field(default_factory=dict)


def alike(barrier: float, other: float) -> bool:
    """Return True if barriers of these seconds say that ranks are equally near to each other."""
    return 1 / APART < barrier / other < APART


def with_another(calibrations: Sequence[Calibration], later: Calibration) -> tuple[Calibration, ...]:
    """Append a calibration. It replaces one of the same place whose ranks were equally near."""
    others = [c for c in calibrations if c.place != later.place or not alike(c.barrier, later.barrier)]
    return (*others, later)


def nearest(calibrations: Sequence[Calibration], barrier: float) -> Calibration:
    """Return the calibration whose barrier took most nearly this many seconds."""
    return min(calibrations, key=lambda c: abs(log(c.barrier / barrier)))


# The file.

FORMAT, VERSION = "mpitrain calibration", 1
AGAIN = "make a new one with `mpitrain run -n N calibrate --out FILE`"

PER_KIB = 1e9 * 1024
"""Nanoseconds a KiB of a second a byte."""


def read_calibrations(path: Path, option: str) -> tuple[Calibration, ...]:
    """Return all calibrations in the file that an option names. `UsageError` if it cannot be used."""
    source = f"{option} {path}"
    try:
        content = path.read_bytes()
    except OSError as error:
        raise UsageError(f"{source}: cannot be read: {error.strerror}; {AGAIN}") from None
    return parsed(content, source)


def of_place(calibrations: tuple[Calibration, ...], place: JobShape, source: str) -> tuple[Calibration, ...]:
    """Return the calibrations of this place. `UsageError` if there are none."""
    if here := tuple(found for found in calibrations if found.place == place):
        return here
    places = "; ".join(dict.fromkeys(str(found.place) for found in calibrations)) or "none"
    raise UsageError(f"{source}: expected a calibration of {place}, found {places}; {AGAIN}")


def as_text(calibrations: tuple[Calibration, ...]) -> str:
    content = {"format": FORMAT, "version": VERSION, "places": [_entry(found) for found in calibrations]}
    return f"{shown(content)}\n"


def parsed(text: str | bytes, source: str) -> tuple[Calibration, ...]:
    """Return the calibrations in a file's text. `UsageError` names `source` and the first thing in it that is wrong."""
    with parsing(f"{source}: not JSON", f"expected a calibration; {AGAIN}"):
        content = read_json(text)
    try:
        return _parsed(content)
    except Wrong as wrong:
        raise UsageError(f"{source}: {wrong}; {AGAIN}") from None


def _parsed(content: Any) -> tuple[Calibration, ...]:
    calibrations = []
    for where, place, entry in places_in(content, FORMAT, VERSION):
        if entry.get("knots") != _KNOTS:
            raise Wrong(f"{where}, knots", "those of this mpitrain", entry.get("knots"))
        flat = of_kind(entry.get("flat"), dict, f"{where}, flat")
        alpha, beta, gamma = (_number(flat.get(name), f"{where}, flat, {name}") for name in ("alpha", "beta", "gamma"))
        engines = of_kind(entry.get("engines"), dict, f"{where}, engines")
        calibrations.append(
            Calibration(
                place,
                _above_0(entry.get("barrier_us"), f"{where}, barrier_us") / 1e6,
                {engine: _model(engine, found, f"{where}, engines, {engine}") for engine, found in engines.items()},
                Flat(alpha, beta, gamma),
                of_kind(entry.get("machine", {}), dict, f"{where}, machine"),
                of_kind(entry.get("about", {}), dict, f"{where}, about"),
            )
        )
    return tuple(calibrations)


def _model(engine: str, entry: Any, where: str) -> CostModel:
    if engine not in COUNTED:
        raise Wrong(where, f"one of {', '.join(COUNTED)}", engine)
    entry = of_kind(entry, dict, where)
    eager, tile, samples = (of_kind(entry.get(key), int, f"{where}, {key}") for key in ("eager", "tile", "samples"))
    if tile < 1:
        raise Wrong(f"{where}, tile", "1 or more", tile)
    errors = of_kind(entry.get("errors"), dict, f"{where}, errors")
    counted = of_kind(entry.get("microseconds"), dict, f"{where}, microseconds")
    moved = of_kind(entry.get("nanoseconds_per_kib"), dict, f"{where}, nanoseconds_per_kib")
    costs = {}
    for term in MOVING[engine]:
        row = of_kind(moved.get(term), list, f"{where}, {term}")
        if len(row) != len(KNOTS):
            raise Wrong(f"{where}, {term}", f"{len(KNOTS)} numbers", row)
        costs[term] = tuple(_number(value, f"{where}, {term}") / PER_KIB for value in row)
    return CostModel(
        engine,
        eager,
        tile,
        {term: _number(counted.get(term), f"{where}, {term}") / 1e6 for term in COUNTED[engine]},
        costs,
        samples,
        Errors(*(_number(errors.get(name), f"{where}, errors, {name}") for name in Errors._fields)),
    )


def _number(value: Any, where: str) -> float:
    if type(value) not in (int, float) or not 0 <= value < 1e12:
        raise Wrong(where, "a number, 0 or more", value)
    return float(value)


def _above_0(value: Any, where: str) -> float:
    if _number(value, where) < 1e-6:
        raise Wrong(where, "a number above 0", value)
    return float(value)


_KNOTS = {"near": list(NEAR), "far": list(FAR)}


def _entry(calibration: Calibration) -> dict[str, Any]:
    return calibration.place._asdict() | {
        "barrier_us": _rounded(calibration.barrier * 1e6),
        "machine": dict(calibration.machine),
        "about": dict(calibration.about),
        "flat": _costs(calibration.flat._asdict(), 1),
        "knots": _KNOTS,
        "engines": {engine: _engine(model) for engine, model in calibration.models.items()},
    }


def _engine(model: CostModel) -> dict[str, Any]:
    return {
        "eager": model.eager,
        "tile": model.tile,
        "samples": model.samples,
        "errors": {name: _rounded(value) for name, value in model.errors._asdict().items()},
        "microseconds": _costs(model.counted, 1e6),
        "nanoseconds_per_kib": {
            term: [_rounded(value * PER_KIB) for value in row] for term, row in model.moved.items()
        },
    }


def _costs(costs: Mapping[str, float], unit: float) -> dict[str, float]:
    return {term: _rounded(value * unit) for term, value in costs.items()}


def _rounded(value: float) -> float:
    return float(f"{value:.5g}")
