"""An algorithm within another: some of the ranks run it, on some of the chunks.

Rank r of the inner program is `ranks[r]` of the whole, and its chunk c is a list of chunk ranges of the whole:

    ring.allreduce on ranks 1, 3, 5      its rank  0 1 2 -> 1 3 5       its chunk  0 1 2 -> 4-5, 6-7, 8-9

A message of the inner program stays one message, with a range for each contiguous piece of its chunks; it is left out
if they are empty. Scratch goes along: as many chunks of it for each chunk that the inner program has.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache

from mpitrain.collectives.algorithm import SHORT_NAMES, Algorithm, in_family, near, written_for
from mpitrain.collectives.steps import Chunks, Entry, Step
from mpitrain.errors import ScheduleError

Ranges = Sequence[range]
"""Chunks of the whole that make one chunk of an inner program: one range, several, or none."""


@dataclass(frozen=True)
class Consecutive:
    """Chunks of an inner program that follow each other in the whole: chunk c is `range(cuts[c], cuts[c + 1])`."""

    cuts: Sequence[int]

    def __len__(self) -> int:
        return len(self.cuts) - 1


InnerChunks = Sequence[Ranges] | Consecutive
"""Where all chunks of an inner program are in the whole."""


def ranges_of(chunks: InnerChunks, start: int, stop: int) -> list[range]:
    """Return the ranges of the whole that make the inner chunks from `start` to before `stop`."""
    if isinstance(chunks, Consecutive):
        return [range(chunks.cuts[start], chunks.cuts[min(stop, len(chunks))])]
    return [piece for ranges in chunks[start:stop] for piece in ranges]


def embed(algorithm: Algorithm, rank: int, ranks: Sequence[int], chunks: InnerChunks, total: int) -> Iterator[Step]:
    """The steps of `rank`, one of `ranks`, in `algorithm` on these chunks of a whole of `total` chunks."""
    parameters, size = dict(algorithm.parameters), len(ranks)
    if algorithm.equal_blocks:
        raise ScheduleError(f"{algorithm} needs equal blocks: it cannot work on part of the data")
    assert algorithm.chunks(size, **parameters) == len(chunks)
    at = cache(lambda part: whole(part, chunks, total))

    def embedded(messages: Sequence[Sequence[Entry]]) -> Iterator[Entry]:
        for message in messages:
            if pieces := [piece for entry in message for piece in at(entry.chunks)]:
                peer, _, *rest = first = message[0]
                yield type(first)(ranks[peer], pieces, *rest)

    for step in algorithm(ranks.index(rank), size, **parameters):
        send, recv = list(embedded(step.outgoing)), list(embedded(step.incoming))
        local = [
            action._replace(source=source, target=target)
            for action in step.local
            for source, target in zip(at(action.source), at(action.target), strict=True)
        ]
        if send or recv or local:
            yield Step(send, recv, local)


def whole(part: Chunks, chunks: InnerChunks, total: int) -> list[Chunks]:
    """The whole's chunks for these of an inner program, as few contiguous pieces as can be.

    Both ends of a message find the same pieces, be they output or scratch, since chunks of one length are made of the
    same ranges. Scratch chunk j of the inner program is in its turn j // len(chunks) as output chunk j % len(chunks).
    """
    found: list[Chunks] = []
    for turn in range(part.start // len(chunks), (part.stop - 1) // len(chunks) + 1):
        first = turn * len(chunks)
        mine = ranges_of(chunks, max(part.start - first, 0), part.stop - first)
        pieces: list[list[int]] = []
        for start, stop in sorted((piece.start, piece.stop) for piece in mine if piece):
            if pieces and pieces[-1][1] == start:
                pieces[-1][1] = stop
            else:
                pieces.append([start, stop])
        found += [Chunks(part.space, turn * total + start, turn * total + stop) for start, stop in pieces]
    return found


def cut(chunks: range, parts: int) -> Consecutive:
    """These chunks of the whole as so many equal ranges, one for each chunk of an inner program."""
    length, rest = divmod(len(chunks), parts)
    assert rest == 0
    return Consecutive(range(chunks.start, chunks.stop + 1, length))


def part(collective: str, name: str) -> Algorithm:
    """The algorithm of that name, to embed; `ScheduleError` if there is none whose steps are known."""
    found = in_family(SHORT_NAMES.get(name, name), collective)
    if found is None:
        raise ScheduleError(
            f"no algorithm {name!r} for {collective}: expected {near(name, written_for(collective), collective)}"
        )
    return found
