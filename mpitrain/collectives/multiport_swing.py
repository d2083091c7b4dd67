"""Swing on all links of a torus: two parts of the data for each dimension, and one is the other's mirror image.

Along a ring, partners are those of `swing`: 1, 1, 3, 5, 11, ... places apart. Where a part goes right, its mirror image
goes left, and the parts take turns with the dimensions (`dimensions`). So in each step a rank uses each of its links.

    4 x 4, step 0    rank 0 exchanges a quarter of the data each with the ranks 4, 1, 12 and 3

No rank is a guest. If a side is no power of two, a chunk with several ways leaves as late as it can. If it is odd, its
last rank stands aside, and exchanges single chunks with half of the others, then with half of the rest, and so on.

    De Sensi, Bonato, Saam and Hoefler, Swing: short-cutting rings for higher bandwidth allreduce, NSDI 2024,
    sections 3.2 and 4
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache

from mpitrain.collectives.algorithm import collective
from mpitrain.collectives.dimensions import (
    DataShare,
    Message,
    RingStep,
    Sides,
    allreduce_of,
    as_ranges,
    places_of,
    shape_of,
)
from mpitrain.collectives.steps import Step
from mpitrain.collectives.swing import partner, share_of


def swings(side: int) -> int:
    """Return the steps of a reduce-scatter on a ring."""
    return max(side - side % 2 - 1, 0).bit_length()


@lru_cache(maxsize=16)
def splits(side: int) -> list[tuple[list[int], list[int]]]:
    """Return the owners that place 0 of an even ring keeps, and those that it sends, in each step.

    Other even places do the same, shifted. Odd ones do the mirror image.
    """
    found: list[tuple[list[int], list[int]]] = []
    held = {0}
    for step in reversed(range(swings(side))):
        peer = partner(0, step, side)
        sent = {(peer - owner) % side for owner in held} - held
        found.insert(0, (list(held), list(sent)))
        held |= sent
    return found


def _halving(place: int, side: int) -> Iterator[RingStep]:
    """Yield the steps on a ring of a power of two, where chunks can be numbered so that each half is one range."""
    kept = range(side)
    for step in range(swings(side)):
        low, high = kept[: len(kept) // 2], kept[len(kept) // 2 :]
        kept, sent = (low, high) if share_of(place, side) in low else (high, low)
        peer = partner(place, step, side)
        yield RingStep([(peer, [sent])], [(peer, [kept])], [kept])


def _any_ring(place: int, side: int) -> Iterator[RingStep]:
    """Yield the steps on any other ring, where a chunk has the number of its owner."""
    even = side - side % 2

    def owners(origin: int, offsets: list[int]) -> list[int]:
        return [(origin - offset if origin % 2 else origin + offset) % even for offset in offsets]

    waiting = range(even if side % 2 else 0)  # for their exchange with the rank that stands aside
    for step, (kept, sent) in enumerate(splits(even)):
        count = len(waiting) if step == swings(side) - 1 else (len(waiting) + 1) // 2
        met, waiting, last = waiting[:count], waiting[count:], [range(even, side)]
        if place == even:
            sends = [(other, [range(other, other + 1)]) for other in met]
            yield RingStep(sends, [(other, last) for other in met], [range(waiting.start, side)])
            continue
        peer, aside = partner(place, step, even), place in met
        yield RingStep(
            [(peer, as_ranges(owners(place, sent))), *[(even, last)] * aside],
            [(peer, as_ranges(owners(peer, sent))), *[(even, [range(place, place + 1)])] * aside],
            as_ranges(owners(place, kept)) + last * (place in waiting),
        )


def along_ring(place: int, side: int, way: int) -> list[RingStep]:
    """Return the reduce-scatter of the rank at this place; with `way` -1, its mirror image."""

    def mirrored(messages: Sequence[Message]) -> list[Message]:
        return [(way * peer % side, owners) for peer, owners in messages]

    steps = (_any_ring if side & (side - 1) else _halving)(way * place % side, side)
    return [RingStep(mirrored(sends), mirrored(receives), keeps) for sends, receives, keeps in steps]


def terms(collective: str, size: int, sides: Sides) -> Mapping[str, tuple[int, ...]]:
    """Return what the card's formulas are made of, besides what all cards know."""
    return {"sides": shape_of(size, sides)}


def chunks_of(size: int, sides: Sides) -> int:
    """Return the number of chunks: one for each rank, dimension and direction."""
    return 2 * size * len(shape_of(size, sides))


@collective("allreduce", chunks=chunks_of, sides=())
def allreduce(rank: int, size: int, sides: Sides = ()) -> Iterator[Step]:
    """Run one Swing for each link of a rank, each on its own part of the data.

    steps      2 * sum(ceil_log2(max(side - side % 2, 1)) for side in sides)
    where      sides are those of the torus, or p alone
    bytes      2 * n * (p - 1) / p
    roundings  at most sum(side - 1 if side % 2 else ceil_log2(side) for side in sides)
    paper      De Sensi et al., NSDI 2024
    """
    shape = shape_of(size, sides)
    parts = []
    for way in (1, -1):
        rings = [along_ring(place, side, way) for place, side in zip(places_of(rank, shape), shape, strict=True)]
        parts += [DataShare(first, rings) for first in range(len(shape))]
    yield from allreduce_of(rank, shape, parts)
