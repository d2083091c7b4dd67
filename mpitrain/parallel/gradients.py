"""From the backward passes of a replica to its strategy: microbatches are added up, and what several of its ranks have
of one parameter is summed over them, before the strategy hears that a layer's gradients are complete."""

from collections.abc import Callable
from itertools import cycle
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.ops.cast import add_up, cast, is_half
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.strategies.strategy import Strategy


class GradientAccumulator:
    """Adds up the gradients of a step's `microbatches`, and tells the strategy which units are complete.

    With `in_order`, each microbatch overwrites the gradients, and a subclass adds them in an order of its own.
    """

    _next: str

    def __init__(self, partition: ModelPartition, strategy: Strategy, microbatches: int, in_order: bool = False):
        self.partition, self.strategy, self.microbatches = partition, strategy, microbatches
        self.forget_units()
        self._waiting: list[str] = []  # in this order, complete but for the sum over the replica's ranks
        self.sums: Any = None  # of the microbatches' gradients, where their own type would lose the small ones
        self._adds = strategy.keeps_gradients and not in_order
        if microbatches > 1 and self._adds and is_half(strategy.gradients.dtype):
            self.sums = namespace(strategy.gradients).empty(partition.layout.count, np.float32)

    def accumulate(self, number: int) -> bool:
        """Whether layers add this microbatch's to those that are there."""
        return number > 0 and self.sums is None and self._adds

    def begin(self) -> None:
        """Prepare for the passes of a step."""

    def add_unit(self, number: int, unit: str, finished: Callable[[str], None] | None = None) -> None:
        """Take a microbatch's gradients of a unit. After the last one, call `finished`, by default the strategy's."""
        if unit not in self.partition.layout.units:  # its own parameters are frozen, and it shares another's
            return
        last = number == self.microbatches - 1 or not self.strategy.keeps_gradients
        if self.sums is not None:
            self._add_up(self.partition.layout.units[unit], number, last)
        if last:
            self._complete.add(unit)
        while self._next in self._complete:
            self._complete.remove(self._next)
            unit, self._next = self._next, next(self._order, "")
            if self.partition.complete:  # no other rank has a share of its gradients
                (finished or self.strategy.finished)(unit)
                continue
            self._waiting.append(unit)
            if self.partition.may_sum(self._waiting):
                self._pass_on()

    def forget_units(self) -> None:
        """Begin with the first unit again, also if a backward has not come to its end."""
        self._complete: set[str] = set()  # units that wait for one before them, whose weights are computed later
        self._order = cycle(self.partition.layout.units)  # in which the strategy hears of them
        self._next = next(self._order, "")

    def _add_up(self, span: slice, number: int, last: bool) -> None:
        """Add a `span` of a microbatch's gradients to the wider sums. After the `last`, round them."""
        gradients, sums = self.strategy.gradients[span], self.sums[span]
        add_up(gradients, sums, number == 0)
        if last:
            cast(sums, gradients)

    def end(self) -> None:
        """All backward passes of the step are done."""
        if self._waiting:
            self._pass_on()

    def _pass_on(self) -> None:
        """The units that wait have all gradients of this replica."""
        units, self._waiting = self._waiting, []
        self.partition.sum_gradients(units, self.strategy.gradients)
        self.strategy.finished_units(units)


class UnsummedGradients(GradientAccumulator):
    """Hands each microbatch's gradient of each unit to a function that is to `look` at it, and not to the strategy."""

    def __init__(self, partition: ModelPartition, strategy: Strategy, look: Callable[[str, Array], None]):
        super().__init__(partition, strategy, 1, in_order=True)
        self._look = look

    def add_unit(self, number: int, unit: str, finished: object = None) -> None:
        for slot in self.partition.layout.slots:
            if slot.unit == unit:
                self._look(unit, self.strategy.gradients[slot.span])
