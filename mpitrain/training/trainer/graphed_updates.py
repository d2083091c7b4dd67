"""The executor for steps on a GPU whose strategy decides on the host, as `gossip` does. The host waits once a step.

    GPU     passes | measure |                         | update | mix
    host                      read all numbers, decide   launch

A gossip's ranks do not decide together, and none can take back a message that its neighbours have used. So no step runs
ahead of its results, as those of steps_ahead.py do. Instead the plain `Strategy.step` decides all in each step: what is
not finite, the limit, the scale of the loss, the round. The kernels of its update are noted with their numbers, and
launched as one graph. A step with other kernels gets another graph.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from mpitrain.engines.devices.messages import pinned_like
from mpitrain.ops.flat import Postponed
from mpitrain.ops.indices import nan_after_bad_index, unread_checks
from mpitrain.parallel.strategies.strategy import Measurable
from mpitrain.training.batches import Batches
from mpitrain.training.trainer.cuda_graph import GraphedPasses
from mpitrain.training.trainer.executor import Executor, Step
from mpitrain.training.trainer.passes import Passes, wait_for_passes
from mpitrain.training.trainer.unused import UnusedParameters

MOST_NUMBERS = 8
"""That the host reads in a step: three of the passes, and the strategy's."""


class GraphedUpdates(Executor):
    """Launches the update of a `measurable` strategy as a graph, if it `suits` the passes. Each rank decides alone."""

    passes: GraphedPasses

    def __init__(self, passes: Passes, batches: Batches, unused: UnusedParameters | None, measurable: Measurable):
        super().__init__(passes, batches, unused)
        self._measurable = measurable
        self._xp = passes.replica.device.xp
        self._numbers = self._xp.zeros(MOST_NUMBERS, np.float64)
        self._on_host = pinned_like(self._xp, self._numbers)

    @staticmethod
    def suits(passes: Passes) -> bool:
        """Return whether graphs can hold the passes and the update of a rank that is a whole replica."""
        is_graphed = isinstance(passes, GraphedPasses) and passes.partition.complete and passes.together.size == 1
        return is_graphed and passes.strategy.update.can_be_postponed and passes.strategy.masters.dtype == np.float32

    def wait_for_device(self) -> None:
        """Leave the wait to `update`, which has more to read."""

    def update(self, step: Step) -> None:
        passes = self.passes
        update = self.strategy.update
        if not (passes.were_graphs and update.is_one_kernel):
            wait_for_passes(passes.world)
            return super().update(step)

        step.rate()  # a program's function may look at the gradients, which the strategy is about to change
        passes.graphs.run(self._measure, (), (self._numbers.data.ptr, update.clip, update.scale, unread_checks()))
        stream = self._xp.cuda.get_current_stream()
        self._numbers.get(stream, out=self._on_host, blocking=False)
        stream.record().synchronize()
        loss_sum, score_sum, marked, *measures = self._on_host.tolist()
        if math.isnan(marked):
            wait_for_passes(passes.world)  # it raises for a bad index
        passes.own_sums = loss_sum, score_sum
        self.strategy.scored(loss_sum, score_sum)
        with self._measurable.measured(measures, self._as_graph()):
            return super().update(step)

    def _measure(self, _: object) -> None:
        """Launch the kernels that gather all numbers which the host reads."""
        sums = self.passes.sums
        for place, number in enumerate([sums[0], sums[1], nan_after_bad_index(sums[0]), *self._measurable.measure()]):
            self._numbers[place : place + 1] = number

    @contextmanager
    def _as_graph(self) -> Iterator[None]:
        """Note the kernels of a `with` block, and launch them as one graph at its end."""
        with Postponed() as noted:
            yield
        given = np.array([noted.scale], np.float32), np.array(noted.numbers, np.float64)
        self.passes.graphs.run(lambda placed: noted.launch(*placed), given, noted.kind)
