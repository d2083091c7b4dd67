"""Gradients in buckets: they are summed over all ranks while backward still runs.

They lie in one vector, in the order in which backward finishes them, behind a header that carries the batch's loss
along with the first bucket:

    message:  | header | fc2 .......... | conv2 ............ | conv1 |
                         bucket 0         bucket 1              2       each goes out once backward is past it
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.engines.solo import SoloWorld
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged, Strategy, wide
from mpitrain.parallel.wide_sums import WidenedSum, sum_type
from mpitrain.world import Plan, Work

HEADER = 16
"""Elements before the gradients, one cache line of float32: sums of loss and score, what ranks `asked`, and room. Where
gradients are of a half type, which could not hold these sums, the header travels by itself."""


class Bucket(NamedTuple):
    """A range of the gradients, complete once backward has finished `last_unit`."""

    span: slice
    last_unit: str


def cut_buckets(units: Mapping[str, slice], bucket_bytes: int, itemsize: int) -> list[Bucket]:
    """Whole units in the order of backward; a bucket is closed once it has `bucket_bytes` bytes or more."""
    buckets = []
    start = 0
    end = max((span.stop for span in units.values()), default=0)
    for unit, span in units.items():
        if (span.stop - start) * itemsize >= bucket_bytes or span.stop == end:
            buckets.append(Bucket(slice(start, span.stop), unit))
            start = span.stop
    return buckets


LINE = 32
"""Elements that fill whole cache lines in any type. A bucket begins at a multiple of them in its buffer."""


class Place(NamedTuple):
    """The buffer in which a bucket lies, and its range there."""

    room: int
    span: slice

    def overlaps(self, other: "Place") -> bool:
        """Return whether two buckets have memory in common."""
        return self.room == other.room and self.span.start < other.span.stop and other.span.start < self.span.stop


def rooms(buckets: Sequence[Bucket], stay: set[int]) -> tuple[list[Place], dict[int, int]]:
    """Return the place of each bucket, and the length of each buffer; see `BucketBuffers`."""
    sizes = [span.stop - span.start for span, _ in buckets]
    turns = {number: -(-size // LINE) * LINE for number, size in enumerate(sizes) if number not in stay}
    lengths = {0: max(map(sum, pairwise([0, *turns.values()])))} if turns else {}
    places = {number: Place(1 + number, slice(0, sizes[number])) for number in sorted(stay)}
    lengths |= {room: span.stop for room, span in places.values()}
    for turn, (number, length) in enumerate(turns.items()):
        start = lengths[0] - length if turn % 2 else 0
        places[number] = Place(0, slice(start, start + sizes[number]))
    return [places[number] for number in range(len(buckets))], lengths


def staying(layout: Layout, buckets: Sequence[Bucket]) -> set[int]:
    """Buckets with parameters that layers far from each other use."""
    tied = [slot.offset for slot in layout.slots if slot.name in layout.tied]
    return {n for n, (span, _) in enumerate(buckets) if any(span.start <= at < span.stop for at in tied)}


class BucketBuffers:
    """A flat vector with double buffering: only two neighbouring buckets have memory, and those that must stay.

    bucket   0  1  2  3  4        `stay`: 4
    buffer   A  A  A  A  B

    Buckets take the beginning and the end of A in turns, so it is only as long as the largest pair of neighbours.
    """

    def __init__(self, empty: Callable[[int, np.dtype], Array], buckets: Sequence[Bucket], stay: set[int], dtype: Any):
        self.dtype = np.dtype(dtype)
        self.starts = [bucket.span.start for bucket in buckets]
        self.shape = (buckets[-1].span.stop if buckets else 0,)
        self.places, lengths = rooms(buckets, stay)
        self.rooms = {room: empty(length, self.dtype) for room, length in lengths.items()}
        for memory in self.rooms.values():
            memory[...] = 0

    @property
    def nbytes(self) -> int:
        return sum(memory.nbytes for memory in self.rooms.values())

    def __getitem__(self, span: slice) -> Array:
        """A range within a bucket."""
        number = bisect_right(self.starts, span.start) - 1
        start = self.starts[number]
        place = self.places[number]
        return self.rooms[place.room][place.span][span.start - start : span.stop - start]


class _Summed(Work):
    """The allreduce of a process that trains alone: there is nothing to do."""

    def test(self) -> bool:
        return True

    def wait(self) -> None:
        pass


SUMMED = _Summed()


class BucketedStrategy(Strategy):
    """Gradient bucketing: sum the gradients over all ranks, bucket by bucket, while the backward still runs."""

    _solo: SoloWorld | None = None  # there plans would only call the observers, in a tenth of a small step's time
    _is_alone = False  # on a device, where each plan would cost the host some events

    def exchange_by(self, buckets: Sequence[Bucket], algorithm: str, dtype: np.dtype, gradients: Any = None) -> None:
        """Make the plans, and memory for gradients unless they have some: then the header travels by itself."""
        self.buckets = buckets
        world = self.world
        self._header_plan: Plan | None = None
        if gradients is None and dtype.itemsize >= 4 and buckets:
            message = world.empty(HEADER + self.layout.count, dtype)
            self.header = message[:HEADER]
            self.gradients = message[HEADER:]
            starts = [HEADER + bucket.span.start if number else 0 for number, bucket in enumerate(buckets)]
            messages = [
                message[start : HEADER + bucket.span.stop] for start, bucket in zip(starts, buckets, strict=True)
            ]
        else:
            self.header = world.empty(HEADER, wide(dtype))
            self.gradients = world.empty(self.layout.count, dtype) if gradients is None else gradients
            self._header_plan = world.plan("allreduce", self.header, op="sum")
            messages = [self.gradients[bucket.span] for bucket in buckets]
        self.header[...] = 0
        self.plans = self._plans_for(messages, algorithm, dtype)
        self._under_way: list[Work] = []
        self._header_work: Work | None = None
        self.overlapped = 0.0
        self.in_header = NOTHING

    def _plans_for(self, messages: Sequence[Array], algorithm: str, dtype: np.dtype) -> list[Any]:
        """Plan each bucket's allreduce (a reduce-scatter, if sharded). Two at a time have a buffer of a wider type."""
        plan = partial(self.world.plan, self.collectives[0], algorithm=algorithm)
        if (summed := sum_type(dtype, self.world.size, algorithm)) == dtype:
            return list(map(plan, messages))
        buffers = BucketBuffers(self.world.empty, self.buckets, set(), summed)
        plans = list[WidenedSum]()
        for (span, _), message in zip(self.buckets, messages, strict=True):
            plans.append(WidenedSum(plan(buffers[span]), message, buffers[span], plans[-2:-1]))
        return plans

    def explain(self) -> str:
        """Return a line for each bucket: what runs, why, and what is next best."""
        lines = []
        for bucket, plan in zip(self.buckets, self.plans, strict=True):
            nbytes = self.gradients[bucket.span].nbytes
            choice = self.world.explain(self.collectives[0], nbytes)
            taken = choice if plan.why == choice.reason else f"{plan.engine} {plan.algorithm}: {plan.why}"
            lines.append(f"gradients up to {bucket.last_unit}, {nbytes:,} bytes: {taken}")
        return "\n".join(lines)

    def scored(self, loss_sum: Any, score_sum: Any) -> None:
        """Fill the header, and begin the exchange."""
        self.header[0] = loss_sum
        self.header[1] = score_sum
        self.write_asked()
        self.start_header()

    def write_asked(self) -> None:
        """Write into the header what this rank has `asked`, unless that is there: `in_header`."""
        if self.asked != self.in_header:  # on a device each number costs a launch
            for place, number in enumerate(self.asked, 2):
                self.header[place] = number
            self.in_header = self.asked

    def start_header(self) -> None:
        """Begin the exchange of a step, whose header is complete."""
        self._under_way = []
        self._header_work = None if self._header_plan is None or self._is_alone else self._header_plan.start()

    def finished(self, unit: str) -> None:
        """Start the allreduce of a bucket if this unit completes it, and move the earlier ones on."""
        waiting = len(self._under_way)
        is_full = waiting < len(self.buckets) and self.buckets[waiting].last_unit == unit
        if self._is_alone or (self._solo is not None and not self._solo.progress.observers):
            self._under_way += [SUMMED] * is_full
            return
        entered = self.world.now()
        self.world.move_on()
        if is_full:
            allreduce = self.plans[waiting]
            self._under_way.append(allreduce.start())
        self.overlapped += self.world.now() - entered

    def finished_units(self, units: Collection[str]) -> None:
        """Pass over the units that complete no bucket, if a whole backward is done. A subclass may want all."""
        if len(units) < len(self.layout.units) or type(self).finished is not BucketedStrategy.finished:
            super().finished_units(units)
        elif self._solo is not None and not self._solo.progress.observers:
            self._under_way = [SUMMED] * len(self.buckets)
        else:
            super().finished_units([bucket.last_unit for bucket in self.buckets])

    def finish(self) -> Exchanged:
        """Wait for the allreduces of all buckets. Then `gradients` are those of the global batch."""
        arrived = self.world.now()
        self.await_sums()
        sums = to_host(self.header[: 2 + len(NOTHING)])  # on a device this waits for all before it
        loss_sum, score_sum, *asked = sums.tolist()
        self.in_header = tuple(asked)
        overlapped, self.overlapped = self.overlapped, 0.0
        return Exchanged(loss_sum, score_sum, overlapped, arrived, self.world.now(), self.in_header)

    def await_sums(self) -> None:
        """Wait for the allreduces. On a device, its stream waits; the host only as far as it moves their data."""
        if len(self._under_way) < len(self.buckets):
            unit = self.buckets[len(self._under_way)].last_unit
            raise RuntimeError(
                f"the gradients of {unit} were not summed over the ranks: its backward did not say that they are "
                f'complete; expected finished("") after its backward_weights, as Layer.backward does'
            )
        for work in self._under_way if self._header_work is None else [self._header_work, *self._under_way]:
            work.wait()
        self._header_work = None

    def close(self) -> None:
        super().close()
        if self._header_plan is not None:
            self._header_plan.free()
