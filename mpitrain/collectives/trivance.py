"""Trivance: a rank exchanges with both sides of a ring at once, so each step divides the work by three.

In step s its partners are 3^s places to the left and to the right. It sends each the third of its chunks that this
partner will pass on or keep, and adds what both send. On a ring with a port for each link that takes log3(p) steps, and
as many to hand the sums back.

    p = 9, rank 0 sends    step 0: chunks of 1, 4, 7 to rank 1, of 8, 2, 5 to rank 8    step 1: of 3 to 3, of 6 to 6

If p is no power of three, the last step goes only as far as it must, and a chunk with several ways leaves as late as it
can. On a torus of D dimensions, D parts of the data take turns (`dimensions`). This is the paper's variant for
bandwidth; the one that sends all the data in each step is not here.

    Juerss, Addanki and Schmid, Trivance: latency-optimal allreduce by shortcutting multiport networks,
    arXiv 2602.17254, 2026; and the authors' simulator, sst-trivance
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

from mpitrain.collectives.algorithm import collective
from mpitrain.collectives.dimensions import DataShare, RingStep, Sides, allreduce_of, as_ranges, places_of, shape_of
from mpitrain.collectives.steps import Step


def ceil_log3(side: int) -> int:
    """Return the steps of a reduce-scatter on a ring."""
    return next(steps for steps in range(side) if 3**steps >= side)


class RingSplit(NamedTuple):
    """One step on a ring. Owners are counted from the rank itself, to the right; all ranks do alike."""

    distance: int
    kept: list[int]
    to_right: list[int]
    to_left: list[int]


@lru_cache(maxsize=16)
def splits(side: int) -> list[RingSplit]:
    """Return the steps on a ring. A rank sends what its partner keeps, unless it keeps that too."""
    found: list[RingSplit] = []
    held = {0}
    for step in reversed(range(ceil_log3(side))):
        distance, kept = 3**step if found else (side - 3**step + 1) // 2, list(held)
        right = {(owner + distance) % side for owner in kept} - held
        left = {(owner - distance) % side for owner in kept} - held - right
        held |= right | left
        found.insert(0, RingSplit(distance, kept, list(right), list(left)))
    return found


@lru_cache(maxsize=16)
def numbers(side: int) -> list[int]:
    """Return the number of each owner's chunk: by its digits in base 3, reversed. Then a third is one range."""
    order = [0]
    for digit in reversed(range(ceil_log3(side))):
        order = [owner + value * 3**digit for value in range(3) for owner in order]
    found = [0] * side
    for number, owner in enumerate(owner for owner in order if owner < side):
        found[owner] = number
    return found


def along_ring(place: int, side: int) -> list[RingStep]:
    """Return the reduce-scatter of the rank at this place."""
    number = numbers(side)

    def owners(origin: int, offsets: list[int]) -> list[range]:
        return as_ranges([number[(origin + offset) % side] for offset in offsets])

    steps = []
    for distance, kept, to_right, to_left in splits(side):
        left, right = (place - distance) % side, (place + distance) % side
        sends = [(right, owners(place, to_right)), (left, owners(place, to_left))]
        receives = [(left, owners(left, to_right)), (right, owners(right, to_left))]
        steps.append(RingStep(sends, receives, owners(place, kept)))
    return steps


def additions(side: int) -> int:
    """Return the longest chain of additions along a ring."""
    depth = [0] * side
    for distance, _, to_right, to_left in splits(side):
        for way, sent in ((distance, to_right), (-distance, to_left)):
            for owner in sent:
                depth[(owner - way) % side] = max(depth[(owner - way) % side], depth[owner]) + 1
    return depth[0]


def terms(collective: str, size: int, sides: Sides) -> Mapping[str, tuple[int, ...]]:
    """Return what the card's formulas are made of, besides what all cards know."""
    return {"sides": shape_of(size, sides)}


def chunks_of(size: int, sides: Sides) -> int:
    """Return the number of chunks: one for each rank and dimension."""
    return size * len(shape_of(size, sides))


@collective("allreduce", chunks=chunks_of, sides=())
def allreduce(rank: int, size: int, sides: Sides = ()) -> Iterator[Step]:
    """Send a third to the left and a third to the right, three times as far in each step; then the sums back.

    steps      2 * sum(ceil_log3(side) for side in sides)
    where      sides are those of the torus, or p alone; ceil_log3 is log3, rounded up
    bytes      2 * n * (p - 1) / p
    roundings  at most sum(additions(side) for side in sides)
    paper      Juerss, Addanki and Schmid, arXiv 2602.17254, 2026
    """
    shape = shape_of(size, sides)
    rings = [along_ring(place, side) for place, side in zip(places_of(rank, shape), shape, strict=True)]
    yield from allreduce_of(rank, shape, [DataShare(first, rings) for first in range(len(shape))])
