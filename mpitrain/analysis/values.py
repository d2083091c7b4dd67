"""What a value is made of: the symbolic domains in which a schedule is proved.

A `Sum` is whose contributions, in which order, and rounded how. A `Mixture` is a weighted sum with exact weights. Both
carry a name for how they were rounded: values with one name were computed by the same additions, up to exchanging the
two operands (a + b and b + a round alike), and so are equal bit by bit.
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from typing import Generic, NamedTuple, Protocol, TypeVar

from mpitrain.base.messages.rank_names import numbered
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import (
    INPUT,
    LEFT,
    OUTPUT,
    SCRATCH,
    Chunks,
    Combine,
    Copy,
    Move,
    Send,
    Side,
    Space,
    Step,
)
from mpitrain.errors import ScheduleError

# What each collective promises: what a rank holds before it, and what it must hold after it.
#
# A contribution is (rank, chunk): the value that this rank had at the start, in this chunk. Two chunks are equally
# long if their length labels are equal; labels stand for counts that may differ from chunk to chunk.


class Contribution(NamedTuple):
    rank: int
    chunk: int


Contributions = tuple[Contribution, ...]


class Promise(NamedTuple):
    """`before(schedule, rank, chunk)` is the contribution that stands there at the start, None if nothing does.

    `after(schedule, rank, chunk)` are the contributions that must end there in rank order, None if anything may.
    `length(schedule, rank, chunk, given)` labels the length of a chunk of the input (given) or the output.
    `room(schedule, rank, chunk, given)`: whether the caller has memory for it.
    """

    before: Callable[[Schedule, int, int], Contribution | None]
    after: Callable[[Schedule, int, int], Contributions | None]
    length: Callable[[Schedule, int, int, bool], Hashable] = lambda schedule, rank, chunk, given: chunk
    room: Callable[[Schedule, int, int, bool], bool] = lambda schedule, rank, chunk, given: True


def _own(schedule: Schedule, rank: int, chunk: int) -> Contribution:
    return Contribution(rank, chunk)


def _from_all(schedule: Schedule, rank: int, chunk: int) -> Contributions:
    return _all_of(schedule.size, chunk)


@lru_cache(maxsize=1024)  # Every rank of an allreduce is promised the same.
def _all_of(ranks: int, chunk: int) -> Contributions:
    """Of the first so many ranks."""
    return tuple(Contribution(source, chunk) for source in range(ranks))


def _owner(schedule: Schedule, chunk: int) -> int:
    """Return the rank in whose block a chunk is."""
    return chunk // schedule.block_chunks


def _own_block(schedule: Schedule, rank: int, chunk: int) -> Contribution | None:
    return Contribution(rank, chunk) if rank == _owner(schedule, chunk) else None


def _exchanged(schedule: Schedule, rank: int, chunk: int) -> Contribution:
    """Return what an alltoall brings into an output chunk: a part of the block that its owner has for `rank`."""
    return Contribution(_owner(schedule, chunk), schedule.block(rank)[chunk % schedule.block_chunks])


PROMISES = {
    "allreduce": Promise(_own, _from_all),
    "reduce": Promise(_own, lambda s, rank, chunk: _from_all(s, rank, chunk) if rank == s.root else None),
    "reduce_scatter": Promise(
        _own, lambda s, rank, chunk: _from_all(s, rank, chunk) if rank == _owner(s, chunk) else None
    ),
    "allgather": Promise(_own_block, lambda s, rank, chunk: (Contribution(_owner(s, chunk), chunk),)),
    "bcast": Promise(
        lambda s, rank, chunk: Contribution(rank, chunk) if rank == s.root else None,
        lambda s, rank, chunk: (Contribution(s.root, chunk),),
    ),
    "gather": Promise(
        _own_block,
        lambda s, rank, chunk: (Contribution(_owner(s, chunk), chunk),) if rank == s.root else None,
        room=lambda s, rank, chunk, given: rank == (_owner(s, chunk) if given else s.root),
    ),
    "scatter": Promise(
        lambda s, rank, chunk: Contribution(rank, chunk) if rank == s.root else None,
        lambda s, rank, chunk: (Contribution(s.root, chunk),) if rank == _owner(s, chunk) else None,
        room=lambda s, rank, chunk, given: rank == (s.root if given else _owner(s, chunk)),
    ),
    "alltoall": Promise(
        _own,
        lambda s, rank, chunk: (_exchanged(s, rank, chunk),),
        lambda s, rank, chunk, given: (rank, chunk) if given else _exchanged(s, rank, chunk),
    ),
    "scan": Promise(_own, lambda s, rank, chunk: _all_of(rank + 1, chunk)),
    "exscan": Promise(_own, lambda s, rank, chunk: _all_of(rank, chunk) or None),
    "barrier": Promise(_own, _from_all),
    "gossip": Promise(_own, _from_all),
}


def spell(contributions: Contributions) -> str:
    """`chunk 3 of ranks 0-4, 6`."""
    chunks = sorted({c.chunk for c in contributions})
    return f"chunk {', '.join(map(str, chunks))} of {numbered([c.rank for c in contributions])}"


Value = TypeVar("Value")


class Domain(Protocol[Value]):
    """What can be done with values. A `ScheduleError` ends a sentence: "rank 1 adds to chunk 0 ..."."""

    def leaf(self, contribution: Contribution) -> Value:
        """What a rank has at the start."""

    def scale(self, value: Value, weight: Fraction) -> Value:
        """What travels in a message that carries a weight."""

    def combine(self, own: Value, incoming: Value, side: Side, weight: Fraction | None) -> Value:
        """What a Reduce or a Combine makes of two values."""


class Names:
    """Small numbers as names for how values were rounded: what is made alike is named alike."""

    def __init__(self) -> None:
        self._names: dict[tuple[Hashable, ...], int] = {}

    def __call__(self, *made_of: Hashable) -> int:
        return self._names.setdefault(made_of, len(self._names))


@dataclass(frozen=True, slots=True)
class Sum:
    contributions: Contributions
    ranks: int  # the set of contributing ranks as bits, to find doubles quickly
    rounding: int
    roundings: int  # the longest chain of additions that a contribution has gone through


class Sums:
    """The domain of all collectives that neither lose nor repeat a contribution."""

    def __init__(self) -> None:
        self._name = Names()

    def leaf(self, contribution: Contribution) -> Sum:
        return Sum((contribution,), 1 << contribution.rank, self._name(contribution), 0)

    def scale(self, value: Sum, weight: Fraction) -> Sum:
        raise ScheduleError(f"with weight {weight}, which only gossip supports")

    def combine(self, own: Sum, incoming: Sum, side: Side, weight: Fraction | None) -> Sum:
        if weight is not None:
            self.scale(incoming, weight)
        if own.contributions[0].chunk != incoming.contributions[0].chunk:
            raise ScheduleError(f"the data of another chunk: {spell(incoming.contributions)}")
        if own.ranks & incoming.ranks:
            twice = sorted(c.rank for c in incoming.contributions if own.ranks >> c.rank & 1)
            hint = "" if own.ranks & ~incoming.ranks else ". To replace what is there, use Copy."
            raise ScheduleError(f"the data of {numbered(twice)} a second time{hint}")
        left, right = (incoming, own) if side is LEFT else (own, incoming)
        return Sum(
            left.contributions + right.contributions,
            left.ranks | right.ranks,
            self._name(*sorted((own.rounding, incoming.rounding))),
            max(own.roundings, incoming.roundings) + 1,
        )


class Heard(Sums):
    """The domain of barriers: who is known to have come. To hear of somebody twice does no harm."""

    def combine(self, own: Sum, incoming: Sum, side: Side, weight: Fraction | None) -> Sum:
        if weight is not None:
            self.scale(incoming, weight)
        heard = tuple(sorted({*own.contributions, *incoming.contributions}))
        return Sum(heard, own.ranks | incoming.ranks, self._name(heard), 0)


@dataclass(frozen=True, slots=True)
class Mixture:
    weights: dict[Contribution, Fraction]
    rounding: int
    roundings: int


def domain_of(schedule: Schedule) -> Sums:
    """In which a schedule is proved that is no gossip."""
    return Heard() if schedule.algorithm.collective == "barrier" else Sums()


class Mixtures:
    """The domain of gossip: every value is a linear form of all contributions."""

    def __init__(self) -> None:
        self._name = Names()

    def leaf(self, contribution: Contribution) -> Mixture:
        return Mixture({contribution: Fraction(1)}, self._name(contribution), 0)

    def scale(self, value: Mixture, weight: Fraction) -> Mixture:
        weights = {contribution: w * weight for contribution, w in value.weights.items()}
        return Mixture(weights, self._name(weight, value.rounding), value.roundings)

    def combine(self, own: Mixture, incoming: Mixture, side: Side, weight: Fraction | None) -> Mixture:
        kept, taken = (1 - weight, weight) if weight is not None else (Fraction(1), Fraction(1))
        weights = {contribution: kept * w for contribution, w in own.weights.items()}
        for contribution, w in incoming.weights.items():
            weights[contribution] = weights.get(contribution, Fraction(0)) + taken * w
        name = self._name(*sorted(((kept, own.rounding), (taken, incoming.rounding))))
        return Mixture(weights, name, max(own.roundings, incoming.roundings) + 1)


# Symbolic memory: what every rank's chunks hold while a schedule is walked through.
#
# It is a reading for the walk of `replay`. It knows the effect of a step and nothing of what a value is, which is its
# domain's affair (`values`). On the way it finds chunks that are not there, chunks that are read before they hold
# anything, and data that move between chunks which need not be equally long.

Payload = tuple[Chunks, list[Hashable], list[Value]]
"""What a message carries: which chunks its sender named, and for each a label of its length, and its value."""


class Memory(Generic[Value]):
    """Every rank's chunks, at the start as the collective's promise says."""

    def __init__(self, schedule: Schedule, domain: Domain[Value]):
        self._schedule, self._domain = schedule, domain
        self._promise = PROMISES[schedule.algorithm.collective]
        self._spaces = (OUTPUT, SCRATCH) if schedule.algorithm.kind.in_place else (INPUT, OUTPUT, SCRATCH)
        self._ranks: list[dict[Space, dict[int, Value]]] = []
        for rank in range(schedule.size):
            start = {chunk: self._promise.before(schedule, rank, chunk) for chunk in range(schedule.chunks)}
            spaces: dict[Space, dict[int, Value]] = {space: {} for space in self._spaces}
            spaces[self._spaces[0]] = {chunk: domain.leaf(given) for chunk, given in start.items() if given is not None}
            self._ranks.append(spaces)

    def result(self, rank: int, chunk: int) -> Value | None:
        """What an output chunk holds now, None if nothing."""
        return self.held(rank, OUTPUT, chunk)

    def held(self, rank: int, space: Space, chunk: int) -> Value | None:
        """What any chunk holds now."""
        return self._ranks[rank].get(space, {}).get(chunk)

    def begin(self, rank: int, number: int, step: Step) -> Sequence[Payload[Value]]:
        payloads = []
        for send in step.send:
            lengths, values = self._lengths(rank, number, send.chunks), self._read(rank, number, send.chunks, "sends")
            payloads.append((send.chunks, lengths, self._weighted(rank, number, "sends", send, send.chunks, values)))
        return payloads

    def _weighted(
        self, rank: int, number: int, does: str, action: Send | Move, chunks: Chunks, values: list[Value]
    ) -> list[Value]:
        if action.weight is None:
            return values
        try:
            return [self._domain.scale(value, action.weight) for value in values]
        except ScheduleError as error:
            raise ScheduleError(f"rank {rank} {does} {_named(chunks)} {error}", rank=rank, step=number) from None

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[Payload[Value]]) -> None:
        for receive, (sent, lengths, values) in zip(step.recv, arrived, strict=True):
            if self._lengths(rank, number, receive.chunks) != lengths:
                puts = "copies" if isinstance(receive, Copy) else "adds"
                crossed = self._schedule.algorithm.collective == "alltoall"
                rule = "INPUT[b] of rank a is OUTPUT[a] of rank b" if crossed else "Both must name the same chunk"
                raise ScheduleError(
                    f"rank {receive.peer} sends {_named(sent)}, but rank {rank} {puts} it to {_named(receive.chunks)}. "
                    f"{rule}.",
                    rank=rank, step=number, chunks=receive.chunks,
                )  # fmt: skip
            if isinstance(receive, Copy):
                self._write(rank, receive.chunks, values)
            else:
                self._combine(rank, number, receive.chunks, values, receive.side, receive.weight)
        for action in step.local:
            if self._lengths(rank, number, action.target) != self._lengths(rank, number, action.source):
                raise ScheduleError(
                    f"rank {rank} moves {_named(action.source)} to {_named(action.target)}, whose length may differ",
                    rank=rank, step=number, chunks=action.target,
                )  # fmt: skip
            values = self._read(rank, number, action.source, "moves")
            if isinstance(action, Combine):
                self._combine(rank, number, action.target, values, action.side, None)
            else:
                self._write(rank, action.target, self._weighted(rank, number, "moves", action, action.source, values))

    def _read(self, rank: int, number: int, chunks: Chunks, does: str) -> list[Value]:
        held = self._ranks[rank][chunks.space]
        values = []
        for chunk in range(chunks.start, chunks.stop):
            if chunk not in held:
                name = _named(chunks.space[chunk])
                raise ScheduleError(
                    f"rank {rank} {does} {name}, which holds nothing yet: expected a Copy into it before",
                    rank=rank, step=number, chunks=chunks.space[chunk],
                )  # fmt: skip
            values.append(held[chunk])
        return values

    def _write(self, rank: int, chunks: Chunks, values: list[Value]) -> None:
        self._ranks[rank][chunks.space].update(zip(range(chunks.start, chunks.stop), values, strict=True))

    def _combine(
        self, rank: int, number: int, chunks: Chunks, incoming: list[Value], side: Side, weight: Fraction | None
    ) -> None:
        combined: list[Value] = []
        for own, value in zip(self._read(rank, number, chunks, "adds to"), incoming, strict=True):
            try:
                combined.append(self._domain.combine(own, value, side, weight))
            except ScheduleError as error:
                at = chunks.space[chunks.start + len(combined)]
                fault = f"rank {rank} adds to {_named(at)} {error}"
                raise ScheduleError(fault, rank=rank, step=number, chunks=at) from None
        self._write(rank, chunks, combined)

    def _lengths(self, rank: int, number: int, chunks: Chunks) -> list[Hashable]:
        """Labels of the chunks' lengths: equal labels are equal lengths, whatever the counts."""
        count, (space, start, stop) = self._schedule.chunks, chunks
        if space not in self._spaces or start < 0 or (stop > count and space is not SCRATCH):
            raise ScheduleError(f"rank {rank} names {_named(chunks)}{self._there(space)}", rank=rank, step=number)
        if space is not SCRATCH:
            for chunk in range(start, stop):
                if not self._promise.room(self._schedule, rank, chunk, space is INPUT):
                    collective, root = self._schedule.algorithm.collective, self._schedule.root
                    raise ScheduleError(
                        f"rank {rank} names {_named(space[chunk])}, for which it has no memory in a {collective} with "
                        f"root {root}: expected a chunk that it gives or gets, or SCRATCH[...]",
                        rank=rank, step=number,
                    )  # fmt: skip
        if self._schedule.algorithm.equal_blocks:
            return [chunk % self._schedule.block_chunks for chunk in range(start, stop)]
        length = self._promise.length
        return [length(self._schedule, rank, chunk % count, space is INPUT) for chunk in range(start, stop)]

    def _there(self, space: Space) -> str:
        """Which chunks there are instead."""
        count, collective = self._schedule.chunks, self._schedule.algorithm.collective
        if space not in self._spaces:
            return f", but in {collective} the input becomes the output: expected the chunk's number alone"
        if count == 1:
            return ", but the data are one chunk, number 0. chunks=per_rank cuts them into one for each rank."
        return f", but chunks are 0 to {count - 1}"


def _named(chunks: Chunks) -> str:
    return f"chunk{'s' * (chunks.stop - chunks.start > 1)} {chunks}"
