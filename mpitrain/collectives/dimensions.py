"""An allreduce on a torus, made of reduce-scatters along its rings that take turns.

The data are cut into parts, and each part into one chunk for each rank. In each step a part works along one dimension,
and the next step takes the next dimension. Parts begin with different dimensions, so together they use all links:

    sides 9 x 9    step      0  1  2  3
                   part 0    x  y  x  y
                   part 1    y  x  y  x

A rank still sums the chunks of those owners that it still sums along every ring. When only its own chunks are left, the
sums go back the way that their terms came. Ranks stand on the torus in row-major order.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, product
from math import prod
from typing import NamedTuple

from mpitrain.collectives.steps import Copy, Reduce, Send, Step, backwards
from mpitrain.errors import ScheduleError

Sides = int | tuple[int, ...]

Message = tuple[int, Sequence[range]]
"""A peer's place on a ring, and the owners whose chunks travel. The algorithm numbers the owners as it likes."""


class RingStep(NamedTuple):
    """What a rank sends and adds in one step along one ring, and the owners whose chunks it `keeps` summing."""

    sends: Sequence[Message]
    receives: Sequence[Message]
    keeps: Sequence[range]


class DataShare(NamedTuple):
    """A share of the data: the dimension that it begins with, and a rank's steps along each ring."""

    first: int
    rings: Sequence[Sequence[RingStep]]


def shape_of(size: int, sides: Sides) -> tuple[int, ...]:
    """Return the sides of the torus that are longer than 1; without `sides`, the ranks make one ring."""
    given = (sides,) if isinstance(sides, int) else sides or (size,)
    if prod(given) != size or min(given) < 1:
        raise ScheduleError(f"sides={'+'.join(map(str, given))} at size {size}: expected sides whose product is {size}")
    return tuple(side for side in given if side > 1) or (1,)


def places_of(rank: int, shape: Sequence[int]) -> list[int]:
    """Return a rank's place on each ring."""
    return [rank // prod(shape[axis + 1 :]) % side for axis, side in enumerate(shape)]


def as_ranges(numbers: Sequence[int]) -> list[range]:
    """Return these numbers as few ranges, in ascending order."""
    ordered = sorted(numbers)
    gaps = [index for index in range(1, len(ordered)) if ordered[index] != ordered[index - 1] + 1]
    return [range(ordered[a], ordered[b - 1] + 1) for a, b in zip([0, *gaps], [*gaps, len(ordered)], strict=True) if b]


def allreduce_of(rank: int, shape: Sequence[int], parts: Sequence[DataShare]) -> Iterator[Step]:
    """Yield the steps of all parts together. What they have for the same peer in a step is one message."""
    steps = []
    for turns in zip(*(_messages(rank, shape, part, number) for number, part in enumerate(parts)), strict=True):
        sends, receives = defaultdict[int, list[range]](list), defaultdict[int, list[range]](list)
        for turn in turns:
            for by_peer, messages in zip((sends, receives), turn, strict=True):
                for peer, chunks in messages:
                    by_peer[peer] += chunks
        steps.append(Step([Send(*one) for one in sends.items()], [Reduce(*one) for one in receives.items()]))
    yield from steps
    yield from backwards(steps, Copy)


def _messages(rank: int, shape: Sequence[int], part: DataShare, number: int) -> Iterator[list[list[Message]]]:
    """Yield what a part sends and what it receives in each step, as ranks and chunks of the whole."""
    axes, places = [(part.first + turn) % len(shape) for turn in range(len(shape))], places_of(rank, shape)
    kept: dict[int, Sequence[range]] = {axis: [range(shape[axis])] for axis in axes}
    for lap in range(max(map(len, part.rings))):
        for axis in (axis for axis in axes if lap < len(part.rings[axis])):
            step, stride = part.rings[axis][lap], prod(shape[axis + 1 :])
            yield [
                [
                    (rank + (place - places[axis]) * stride, _chunks(number, shape, kept | {axis: owners}))
                    for place, owners in messages
                    if owners
                ]
                for messages in (step.sends, step.receives)
            ]
            kept[axis] = step.keeps


def _chunks(part: int, shape: Sequence[int], owners: dict[int, Sequence[range]]) -> list[range]:
    """Return a part's chunks of the ranks that are among the `owners` on every ring. The last ring counts fastest."""
    axes, unit = list(owners), 1
    while len(axes) > 1 and list(owners[axes[-1]]) == [range(shape[axes[-1]])]:
        unit *= shape[axes.pop()]
    *outer, inner = axes
    found = []
    for numbers in product(*(chain(*owners[axis]) for axis in outer)):
        row = part
        for axis, number in zip(outer, numbers, strict=True):
            row = row * shape[axis] + number
        row *= shape[inner]
        found += [range((row + one.start) * unit, (row + one.stop) * unit) for one in owners[inner]]
    return found
