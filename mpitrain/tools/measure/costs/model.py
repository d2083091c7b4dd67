"""What the calls of one engine cost at one place, and its fit to measurements.

    seconds of a call = sum of its terms, each times what it costs

The terms are those of the way through all ranks' parts that takes longest (`Walk`), so that algorithms which
nobody measured have a price too. Costs are fitted to a few measured algorithms: least squares of relative errors, none
below zero; which way is the longest follows from the costs, so both take turns. Samples that another program disturbed
lose weight as their errors grow: the mean of absolute errors is what gets least.

    Holland and Welsch, Robust regression using iteratively reweighted least-squares,
    Communications in Statistics A6(9), 1977
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from mpitrain.collectives.schedule import Schedule
from mpitrain.tools.measure.costs.parts import group_parts, in_order, message_parts
from mpitrain.tools.measure.costs.terms import COUNTED, FAR, KNOTS, MOVING, NEAR, Walk, number_of, place_of, shares

EAGER = (1 << 10, 4 << 10, 8 << 10, 16 << 10, 64 << 10)
"""Bytes from which a message may be long; which it is in an MPI library, the fit finds out."""

LOOK, TURNS = 3, 8
"""How often costs and longest ways take turns: to find out `eager`, and then."""

TYPICAL_COUNT, TYPICAL_BYTE = 3e-7, 1e-11
"""Seconds. What a term costs, roughly: where the fit starts, and against which it weighs differences."""

SMOOTH = 5e-3
"""How much a difference between two neighbouring knots, as large as what is typical, weighs beside a relative error."""

FAINT = 1e-3
"""The same for the costs themselves: what no sample tells of stays 0."""

FINE = 0.03
"""Relative errors below this one count alike."""


class Sample(NamedTuple):
    """Seconds of a call; `nbytes` are those of the whole buffer."""

    schedule: Schedule
    nbytes: float
    seconds: float


class Errors(NamedTuple):
    """Absolute relative errors."""

    median: float
    mean: float
    largest: float

    @classmethod
    def of(cls, predicted: Sequence[float], measured: Sequence[float]) -> "Errors":
        errors = np.abs(np.array(predicted) / np.array(measured) - 1)
        return cls(float(np.median(errors)), float(errors.mean()), float(errors.max()))

    def __str__(self) -> str:
        return f"median {self.median:.1%}, mean {self.mean:.1%}, largest {self.largest:.1%}"


@dataclass(frozen=True, eq=False)
class CostModel:
    """`counted`: seconds of each thing; `moved`: seconds a byte at each knot. `eager`: bytes from which messages are
    long; `tile`: bytes of one row's turn in shared memory. `errors`: on the `samples` it was fitted to."""

    engine: str
    eager: int
    tile: int
    counted: Mapping[str, float]
    moved: Mapping[str, tuple[float, ...]]
    samples: int
    errors: Errors

    def predict(self, schedule: Schedule, nbytes: float) -> float:
        """Return the seconds of a call."""
        counted = [self.counted[term] for term in COUNTED[self.engine]]
        costs = np.concatenate([counted, *(self.moved[term] for term in MOVING[self.engine])])
        return float(_walk(self.engine, schedule, nbytes, self.eager, self.tile).terms(costs) @ costs)

    def per_byte(self, term: str, own: float, everywhere: float) -> float:
        """Return the seconds a byte of a term, if a rank touches `own` bytes and all ranks touch `everywhere`."""
        return float(shares(own, everywhere) @ self.moved[term])


def fit(engine: str, samples: Sequence[Sample], tile: int) -> CostModel:
    """Return the model of an engine that fits the samples best."""
    measured = np.array([sample.seconds for sample in samples])

    def walks(eager: int) -> list[Walk]:
        return [_walk(engine, sample.schedule, sample.nbytes, eager, tile) for sample in samples]

    def errors(walks: Sequence[Walk], costs: np.ndarray) -> Errors:
        return Errors.of([float(walk.terms(costs) @ costs) for walk in walks], measured.tolist())

    looks = {}
    for eager in EAGER if engine == "mpi" else EAGER[:1]:
        found = walks(eager)
        looks[eager] = errors(found, _fitted(engine, found, measured, LOOK)).mean
    eager = min(looks, key=lambda eager: looks[eager])
    found = walks(eager)
    costs = _fitted(engine, found, measured, TURNS)
    first = len(COUNTED[engine])
    counted = dict(zip(COUNTED[engine], costs[:first].tolist(), strict=True))
    rows = costs[first:].reshape(-1, len(KNOTS)).tolist()
    moved = {term: tuple(row) for term, row in zip(MOVING[engine], rows, strict=True)}
    return CostModel(engine, eager, tile, counted, moved, len(samples), errors(found, costs))


def _walk(engine: str, schedule: Schedule, nbytes: float, eager: int, tile: int) -> Walk:
    parts = message_parts(schedule, nbytes, eager) if engine == "mpi" else group_parts(schedule, nbytes, tile)
    return Walk(engine, in_order(parts))


def _fitted(engine: str, walks: Sequence[Walk], measured: np.ndarray, turns: int) -> np.ndarray:
    typical = np.full(number_of(engine), TYPICAL_BYTE)
    typical[: len(COUNTED[engine])] = TYPICAL_COUNT
    costs, weights = typical, np.ones(len(walks))
    prior = _prior(engine, typical, len(walks))
    for _ in range(turns):
        relative = np.array([walk.terms(costs) for walk in walks]) / measured[:, None]
        wanted = np.concatenate([weights, np.zeros(len(prior))])
        costs = nonnegative(np.concatenate([relative * weights[:, None], prior]), wanted)
        errors = np.abs(relative @ costs - 1)
        weights = np.sqrt(FINE / np.maximum(errors, FINE))
    return costs


def _prior(engine: str, typical: np.ndarray, samples: int) -> np.ndarray:
    """Return rows that pull the costs, and the differences between neighbouring knots, weakly towards 0."""
    smooth = []
    for term in MOVING[engine]:
        for knot in [*range(len(NEAR) - 1), *range(len(NEAR), len(NEAR) + len(FAR) - 1)]:
            row = np.zeros(len(typical))
            at = place_of(engine, term, knot)
            row[at], row[at + 1] = -1, 1
            smooth.append(row * SMOOTH * np.sqrt(samples) / typical[at])
    return np.concatenate([smooth, np.diag(FAINT / typical)])


# Least squares without negative numbers.
#
# Lawson and Hanson, Solving least squares problems, 1974, chapter 23


def nonnegative(matrix: np.ndarray, wanted: np.ndarray) -> np.ndarray:
    """Return the x without negative numbers for which |matrix x - wanted| is least."""
    size = np.sqrt((matrix**2).sum(axis=0))
    scale = np.where(size > 0, size, 1)
    columns = matrix / scale
    products, target = columns.T @ columns, columns.T @ wanted
    found, free = np.zeros(len(target)), np.zeros(len(target), bool)
    for _ in range(10 * len(target)):
        gain = np.where(free, -np.inf, target - products @ found)
        best = int(np.argmax(gain))
        if gain[best] <= 1e-10 * np.abs(target).max():
            break
        free[best] = True
        found = _within(products, target, found, free)
        free &= found > 0
    return found / scale


def _within(products: np.ndarray, target: np.ndarray, found: np.ndarray, free: np.ndarray) -> np.ndarray:
    """Return the solution in which only `free` numbers differ from 0; one that would get negative is fixed at 0."""
    free = free.copy()
    while True:
        chosen = np.flatnonzero(free)
        solution = np.zeros(len(target))
        solution[chosen] = np.linalg.lstsq(products[np.ix_(chosen, chosen)], target[chosen], rcond=None)[0]
        negative = free & (solution <= 0)
        if not negative.any():
            return solution
        ratios = found[negative] / (found[negative] - solution[negative])
        found = np.maximum(found + ratios.min() * (solution - found), 0)
        found[np.flatnonzero(negative)[ratios == ratios.min()]] = 0
        free &= found > 0
        if not free.any():
            return found
