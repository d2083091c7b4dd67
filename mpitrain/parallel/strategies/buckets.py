"""Gradients in buckets: they are summed over all ranks while backward still runs.

They lie in one vector, in the order in which backward finishes them, behind a header that carries the batch's loss
along with the first bucket:

    message:  | header | fc2 .......... | conv2 ............ | conv1 |
                         bucket 0         bucket 1              2       each goes out once backward is past it
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import to_host
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged, Strategy, wide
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
    buckets, start, end = [], 0, max((span.stop for span in units.values()), default=0)
    for unit, span in units.items():
        if (span.stop - start) * itemsize >= bucket_bytes or span.stop == end:
            buckets.append(Bucket(slice(start, span.stop), unit))
            start = span.stop
    return buckets


class BucketedStrategy(Strategy):
    """Gradient bucketing: sum the gradients over all ranks, bucket by bucket, while the backward still runs."""

    def exchange_by(self, buckets: Sequence[Bucket], algorithm: str, dtype: np.dtype, gradients: Any = None) -> None:
        """Make the plans, and memory for gradients unless they have some: then the header travels by itself."""
        self.buckets, world = buckets, self.world
        self._header_plan: Plan | None = None
        if gradients is None and dtype.itemsize >= 4 and buckets:
            message = world.empty(HEADER + self.layout.count, dtype)
            self.header, self.gradients = message[:HEADER], message[HEADER:]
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
        self.plans = [world.plan(self.collectives[0], message, algorithm=algorithm) for message in messages]
        self._under_way: list[Work] = []
        self._header_work: Work | None = None
        self.overlapped = 0.0
        self._in_header = NOTHING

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
        """What the header carries is known."""
        self.header[0], self.header[1] = loss_sum, score_sum
        if self.asked != self._in_header:  # on a device each number costs a launch
            for place, number in enumerate(self.asked, 2):
                self.header[place] = number
        self._under_way = []
        self._header_work = None if self._header_plan is None else self._header_plan.start()

    def finished(self, unit: str) -> None:
        """A bucket goes out if it is complete, and earlier ones move on."""
        entered = self.world.now()
        self.world.move_on()
        waiting = len(self._under_way)
        if waiting < len(self.buckets) and self.buckets[waiting].last_unit == unit:
            self._under_way.append(self.plans[waiting].start())
        self.overlapped += self.world.now() - entered

    def _finished_units(self, units: Sequence[str]) -> None:
        """Pass over the units that complete no bucket, after a graph's whole backward. A subclass may want all."""
        if len(units) == len(self.layout.units) and type(self).finished is BucketedStrategy.finished:
            units = [bucket.last_unit for bucket in self.buckets]
        super()._finished_units(units)

    def finish(self) -> Exchanged:
        """Wait for all buckets: `gradients` are the global batch's then."""
        if len(self._under_way) < len(self.buckets):
            unit = self.buckets[len(self._under_way)].last_unit
            raise RuntimeError(
                f"the gradients of {unit} were not summed over the ranks: its backward did not say that they are "
                f'complete; expected finished("") after its backward_weights, as Layer.backward does'
            )
        arrived = self.world.now()
        for work in self._under_way if self._header_work is None else [self._header_work, *self._under_way]:
            work.wait()
        sums = to_host(self.header[: 2 + len(NOTHING)])  # on a device this waits for all before it
        loss_sum, score_sum, *asked = map(float, sums)
        self._in_header = tuple(asked)
        ended = self.world.now()
        overlapped, self.overlapped, self._header_work = self.overlapped, 0.0, None
        return Exchanged(loss_sum, score_sum, overlapped, arrived, ended, self._in_header)

    def close(self) -> None:
        super().close()
        if self._header_plan is not None:
            self._header_plan.free()
