"""What the time of a call is made of: things counted, and bytes moved, whose cost depends on how much memory is in use.

A cost per byte has a value at each *knot*, and between two of them is interpolated on a logarithmic scale of bytes:
caches have no sharp edges. `NEAR` knots tell of the memory that one rank touches (its own caches); to that `FAR` knots
add what it costs more for all the memory that ranks of a node touch (the cache that they share, and main memory).
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from math import log

import numpy as np

from mpitrain.base.messages.sizes import KIB, MIB
from mpitrain.tools.measure.costs.parts import Cell, Placed, Touch

# Whose cache holds what: the bytes that parts move, by what they cost, once a call follows others like it.
#
#     read_own     in the rank's own cache, or nobody's
#     read_other   written last by another rank, in whose cache it is
#     write        anything; it has to go back to memory some day
#     claim        written though another rank's cache holds it, which must give it up
#     copy, combine, pull, pull_private   what is done with the bytes, wherever they are
#
# A part goes through its memory tile by tile: what it touches twice is in the first cache the second time, and costs
# nothing but what is done with it.
#
#     Papamarcos and Patel, A low-overhead coherence solution for multiprocessors with private cache memories, ISCA 1984

MOVED = ("read_own", "read_other", "write")
"""What goes through the caches and may go on to memory."""

DONE = ("copy", "combine", "pull", "pull_private")


class Caches:
    """Which ranks hold each cell, and who wrote it if nobody else has looked since."""

    def __init__(self) -> None:
        self._holders: dict[Cell, set[int]] = {}
        self._writer: dict[Cell, int | None] = {}

    def bytes_of(self, rank: int, touches: Iterable[Touch]) -> dict[str, float]:
        """Return the bytes that a part moves, by kind, and update the caches."""
        moved = defaultdict[str, float](float)
        touched: set[Cell] = set()
        for how, source, target, nbytes in touches:
            for cell in (*source, *target) if how == "combine" else source:
                kind = self._read(rank, cell)
                if cell not in touched:
                    moved[kind] += nbytes
                    touched.add(cell)
            for cell in target:
                if self._write(rank, cell):
                    moved["claim"] += nbytes
                if how == "combine" or cell not in touched:
                    moved["write"] += nbytes
                    touched.add(cell)
                moved[how] += nbytes
        return moved

    def _read(self, rank: int, cell: Cell) -> str:
        holders = self._holders.setdefault(cell, set())
        if rank in holders:
            return "read_own"
        holders.add(rank)
        return "read_own" if self._writer.pop(cell, None) is None else "read_other"

    def _write(self, rank: int, cell: Cell) -> bool:
        """Note a write. Return True if another rank's cache held the cell."""
        held = not self._holders.get(cell, set()) <= {rank}
        self._holders[cell], self._writer[cell] = {rank}, rank
        return held


def moved_bytes(order: Sequence[Placed], calls: int) -> list[list[dict[str, float]]]:
    """Return the bytes that each part moves in each of some calls in a row."""
    caches = Caches()
    return [[caches.bytes_of(part.rank, part.touches) for part, _ in order] for _ in range(calls)]


# The terms, as a vector.

NEAR = (32 * KIB, 128 * KIB, 512 * KIB, MIB, 2 * MIB, 4 * MIB)
FAR = (16 * MIB, 32 * MIB, 64 * MIB, 128 * MIB)
NOTHING_FAR = 8 * MIB
"""Bytes up to which `FAR` adds nothing."""

KNOTS = NEAR + FAR

COUNTED: Mapping[str, tuple[str, ...]] = {
    "shared": ("call", "group", "wait", "post", "copies", "combines", "signal"),
    "mpi": (
        "call", "stage", "local", "send", "receive", "short_bytes", "send_long", "receive_long", "copies", "combines",
        "signal",
    ),
}  # fmt: skip
"""By engine. `signal`: one rank waits for another on the longest way; `short_bytes`: of messages sent at once."""

MOVING: Mapping[str, tuple[str, ...]] = {
    engine: (*MOVED, "claim", *done, "beside") for engine, done in {"shared": DONE[:2], "mpi": DONE}.items()
}
"""By engine. `beside`: what ranks move while others are those that take longest; they share the way to memory."""


def place_of(engine: str, term: str, knot: int = 0) -> int:
    """Return the index of a term, or of its value at a knot, in the vector."""
    counted = COUNTED[engine]
    if term in counted:
        return counted.index(term)
    return len(counted) + MOVING[engine].index(term) * len(KNOTS) + knot


def number_of(engine: str) -> int:
    """Return the length of an engine's vector of terms."""
    return len(COUNTED[engine]) + len(MOVING[engine]) * len(KNOTS)


def shares(own: float, everywhere: float) -> np.ndarray:
    """Return the weight of each knot, if a rank touches `own` bytes and all ranks touch `everywhere`."""
    near = _between(NEAR, own)
    far = _between((NOTHING_FAR, *FAR), everywhere)[1:]
    return np.array(near + far)


def _between(knots: Sequence[int], nbytes: float) -> list[float]:
    found = [0.0] * len(knots)
    above = bisect_right(knots, nbytes)
    if above in (0, len(knots)):
        found[min(above, len(knots) - 1)] = 1.0
        return found
    low, high = knots[above - 1], knots[above]
    found[above] = log(nbytes / low) / log(high / low)
    found[above - 1] = 1 - found[above]
    return found


def vectors(engine: str, order: Sequence[Placed], calls: int) -> np.ndarray:
    """Return the terms of each part in `calls` calls in a row: [call, part, term]. `signal` and `beside` are 0."""
    touched: dict[int, dict[Cell, float]] = {}
    for part, _ in order:
        cells = touched.setdefault(part.rank, {})
        for touch in part.touches:
            cells.update(dict.fromkeys((*touch.source, *touch.target), touch.nbytes))
    everywhere = sum({cell: n for cells in touched.values() for cell, n in cells.items()}.values())
    counts = {rank: shares(sum(cells.values()), everywhere) for rank, cells in touched.items()}
    found = np.zeros((calls, len(order), number_of(engine)))
    for call, moved in enumerate(moved_bytes(order, calls)):
        for at, (part, _) in enumerate(order):
            for term, count in part.counts.items():
                found[call, at, place_of(engine, term)] = count
            for term, nbytes in moved[at].items():
                first = place_of(engine, term)
                found[call, at, first : first + len(KNOTS)] = nbytes * counts[part.rank]
    return found


# Clocks walk through all ranks' parts, some calls after each other: what the time of a call is made of.
#
# The model has calls in a row, so that what counts is by how much time grows with each: ranks that have less to do run
# ahead, as far as the others let them. The first calls fill caches and are not counted. The longest chain of parts
# through the other calls makes up the time; what ranks move meanwhile shares the way to memory with it.
#
# A bench writes its arrays and has a barrier between the calls. The fitted costs absorb that: terms for it predict no
# better on 2 real ranks, and stored calibrations hold the costs of these terms.

FIRST, TIMED = 2, 2
"""Calls that do not count, and calls that do."""


class Walk:
    """The terms of one schedule on data of one size, on one engine. `order` are all ranks' parts."""

    def __init__(self, engine: str, order: Sequence[Placed]):
        self._order = order
        first, then = vectors(engine, order, 2)
        self._calls = [first, *[then] * (FIRST + TIMED - 1)]
        self._signal = place_of(engine, "signal")
        self._moved = [place_of(engine, term) for term in MOVED]
        self._beside = place_of(engine, "beside")

    def terms(self, costs: np.ndarray) -> np.ndarray:
        """Return the terms of one call, on the way that takes longest with these costs."""
        signal, size = costs[self._signal], len(self._order)
        ended: list[float] = []
        before: list[int | None] = []  # what each part came after last
        latest: dict[int, int] = {}  # each rank's last part
        slowest: list[int] = []  # the part that ends last, when each call has ended
        for number, call in enumerate(self._calls):
            for at, (seconds, (part, after)) in enumerate(zip((call @ costs).tolist(), self._order, strict=True)):
                last = latest.get(part.rank)
                began = 0.0 if last is None else ended[last]
                for other in after:
                    if (then := ended[number * size + other] + signal) > began:
                        began, last = then, number * size + other
                before.append(last)
                ended.append(began + seconds)
                latest[part.rank] = number * size + at
            slowest.append(max(latest.values(), key=lambda part: ended[part]))
        found = (self._along(slowest[-1], before) - self._along(slowest[FIRST - 1], before)) / TIMED
        everything = self._calls[-1].sum(axis=0)
        for first in self._moved:
            knots = slice(first, first + len(KNOTS))
            found[self._beside : self._beside + len(KNOTS)] += np.maximum(everything[knots] - found[knots], 0)
        return found

    def _along(self, part: int | None, before: Sequence[int | None]) -> np.ndarray:
        """Sum the terms on the longest way to a part."""
        size = len(self._order)
        found = np.zeros(self._calls[0].shape[1])
        while part is not None:
            found += self._calls[part // size][part % size]
            last = before[part]
            if last is not None and self._order[last % size].part.rank != self._order[part % size].part.rank:
                found[self._signal] += 1
            part = last
        return found
