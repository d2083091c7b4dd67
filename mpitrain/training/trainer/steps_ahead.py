"""The executor for steps on a GPU that the host launches whole, and whose results it reads late.

    host     launch n+2 | read n, log | launch n+3 | read n+1, log
    GPU              step n+1         |         step n+2
             gather, forward, backward, buckets, norm, decide, update; the results go to pinned memory

The host assumes that each step is an ordinary one. The GPU decides: if a loss or a gradient is not finite, or an index
was bad on any rank, it halts, and neither this update nor a later one changes anything. When the host reads that, it
puts back its counters and the running statistics, and takes this step again in the plain way. That one then raises the
error, or lowers the scale of the loss. So the plain step stays the only definition of what is not ordinary.

All ranks launch and read in the same order, whether their passes are graphs or not.
"""

import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.samples.batch import Batch
from mpitrain.engines.devices.messages import pinned_like
from mpitrain.ops.flat import Postponed
from mpitrain.ops.indices import IndexOutOfRange, raise_bad_index
from mpitrain.ops.norm import decide
from mpitrain.optim.loss_scale import LossScale
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged
from mpitrain.training.batches import Batches
from mpitrain.training.trainer.cuda_graph import GraphedPasses
from mpitrain.training.trainer.executor import Executor, Results, Step
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.records import has_users_code
from mpitrain.training.trainer.unused import UnusedParameters

AHEAD = 3
"""The most steps that are launched and not read. With two, the GPU would idle whenever the host writes its metrics."""

IN_HEADER = 2 + len(NOTHING)


class RecordedUpdate:
    """The update of some `passes`, as kernels that a graph can hold.

    Attributes:
        joins_pass: Whether it is a part of the last microbatch's graph, if there is one.
        kind: Differs whenever other kernels must be recorded.
        results: What `decide` has found in the last step.
        marks: On several ranks, the events between which the GPU has waited for the last step's sums.
    """

    def __init__(self, passes: GraphedPasses, joins_pass: bool):
        strategy = passes.strategy.recordable()
        assert strategy is not None
        self._strategy = strategy
        self._graphs = weakref.proxy(passes.graphs)
        self._buffers = passes.replica.buffers
        self._xp = xp = passes.replica.device.xp
        self.joins_pass = joins_pass
        self.kind: tuple[Any, ...] = ()
        self.results = xp.zeros(2 + IN_HEADER, np.float64)
        self._alive = xp.ones(1, np.int32)
        self.marks: list[Any] = []
        self._good_buffers = self._buffers.copy()  # after the last step that has updated
        self._postponed = Postponed()
        self._is_handed_over = False

    def prepare(self, lr: float, is_first: bool) -> None:
        """Count a step with this rate in the optimiser. If it `is_first`, the host has read all earlier ones."""
        strategy = self._strategy
        update = self._strategy.update
        if is_first and self._buffers.size:
            self._good_buffers[...] = self._buffers
        self._is_handed_over = False
        self.marks = []
        with Postponed() as self._postponed:
            update.move(strategy.gradients, lr, 1.0)  # the GPU finds the true scale
        self.kind = update.clip, update.scale
        strategy.write_asked()

    def hand_over(self) -> np.ndarray:
        """Return the numbers of the kernels, for a graph that holds them."""
        self._is_handed_over = True
        return np.array(self._postponed.numbers, np.float64)

    def take_sums(self, loss_sum: Array, score_sum: Array) -> None:
        """Do what the strategy's `scored` does, within a graph."""
        self._strategy.header[0] = loss_sum
        self._strategy.header[1] = score_sum
        self._graphs.later(self._strategy.start_header)

    def follow_pass(self, numbers: Array) -> None:
        """Update after a backward, within its graph."""
        if self._strategy.world.size > 1:
            self._graphs.between(self._await_sums)
        self._run(numbers)

    def complete(self, halts: bool = False) -> None:
        """Launch the update, unless a pass has. If it `halts`, the step is to be taken again in the plain way."""
        if not self._is_handed_over:
            self._await_sums()
            if halts:
                self._alive.fill(0)
            self._graphs.run(self._run, self.hand_over(), ("update", *self.kind))
        self._strategy.in_header = NOTHING
        self._strategy.overlapped = 0.0

    def _await_sums(self) -> None:
        stream = self._xp.cuda.get_current_stream()
        self.marks = [stream.record(self._xp.cuda.Event())]
        self._strategy.await_sums()
        self.marks.append(stream.record(self._xp.cuda.Event()))

    def _run(self, numbers: Array) -> None:
        strategy = self._strategy

        def allreduce(squares: Array) -> Array:
            self._graphs.between(strategy.world._repeated_sum(squares))
            return squares

        norm, scale = strategy.update.clipped(strategy.gradients, allreduce)
        decide(strategy.header[:IN_HEADER], norm, scale, self._alive, self.results)
        self._postponed.launch(scale, numbers)
        if self._buffers.size:
            self._good_buffers[...] = self._xp.where(self._alive != 0, self._buffers, self._good_buffers)

    def undo_pass(self) -> None:
        """Put back the running statistics of the last step that has updated."""
        self._buffers[...] = self._good_buffers

    def resume(self) -> None:
        """Undo the passes since the GPU has halted, and let it update again."""
        self.undo_pass()
        self._alive.fill(1)
        with suppress(IndexOutOfRange):  # it may be that of a later step
            raise_bad_index()

    @contextmanager
    def switched_off(self) -> Iterator[None]:
        """Let the updates within a block change nothing."""
        alive = self._alive.copy()
        self._alive.fill(0)
        try:
            yield
        finally:
            self._alive[...] = alive
            self._strategy.in_header = ()  # unknown: they may have cleared it


class Counters(NamedTuple):
    """What the host counts of the updates: copies of `Update.counters`, and the scale of the loss."""

    arrays: list[np.ndarray]
    loss_scale: LossScale | None


class Launched(NamedTuple):
    """A step whose `results` are in pinned memory after the event `ended`. `before` are the counters before it."""

    begun: float
    before: Counters
    taken: dict[tuple[int, int], Batch]
    data_waits: list[tuple[float, float]]
    checks_records: bool
    marks: list[Any]
    results: np.ndarray
    ended: Any


class StepsAhead(Executor):
    """Launches ordinary steps whole, if it `suits` them.

    Attributes:
        launched: The steps whose results are not read yet, the oldest first.
    """

    asks_rate_first = True
    passes: GraphedPasses

    def __init__(self, passes: Passes, batches: Batches, unused: UnusedParameters | None):
        # Only a user's modules may begin to add terms, or to leave parameters unused.
        super().__init__(passes, batches, unused if has_users_code(passes.replica) else None)
        self._xp = passes.replica.device.xp
        self._update = RecordedUpdate(self.passes, joins_pass=self.unused is None)
        self.passes.graphs.clear()  # those for earlier samples have the arrays of an earlier update
        self._most = 1 if batches.runs_program else AHEAD  # a program's samples may look at the trainer
        self._counters = self.strategy.update.counters()
        self._before: Counters | None = None  # the step that is being launched
        self._slots = deque(pinned_like(self._xp, self._update.results) for _ in range(AHEAD))
        self.launched = deque[Launched]()
        self._error: Exception | None = None  # of the launch after those
        self._read_at = 0.0
        self._is_ordinary = True

    @staticmethod
    def suits(passes: Passes) -> bool:
        """Return whether graphs can hold the passes, the exchange and the update; the same on all ranks."""
        strategy = passes.strategy
        is_graphed = (
            isinstance(passes, GraphedPasses) and passes.partition.complete and passes.world.engine != "virtual"
        )
        can_record = strategy.recordable() is not None and strategy.update.can_be_postponed
        return is_graphed and can_record and strategy.masters.dtype == np.float32

    def note_step(self, step: Step) -> None:
        """Let further steps be plain, too, if this one had terms, or if parameters have ever been unused."""
        assert step.results is not None
        self._is_ordinary = not step.results.terms and not self.strategy.update.has_had_idle
        self._read_at = self.passes.world.now()

    def takes(self, number: int, under_way: int) -> bool:
        if self._error is not None and not under_way:
            error = self._error
            self._error = None
            raise error
        may_launch = self._is_ordinary and self._error is None and not self.passes.is_plain
        return may_launch and under_way < self._most and not self.passes.probe.is_due_after(under_way)

    def run_passes(self, step: Step) -> None:
        self._before = Counters([one.copy() for one in self._counters], self.strategy.update.loss_scale)
        self._update.prepare(step.rate(), is_first=not self.launched)
        self.passes.update = self._update
        try:
            self.passes.forward_and_backward(self.batches, step.number, step.counted)
        finally:
            self.passes.update = None
        self.passes.replica.check_bound()

    def update(self, step: Step) -> None:
        update = self.strategy.update
        self._update.complete(halts=self.unused is not None and self.unused.finds_any_or_terms())
        if update.loss_scale is not None:
            update.loss_scale = update.loss_scale.after(True)
        self._slots.rotate()
        stream = self._xp.cuda.get_current_stream()
        self._update.results.get(stream, out=self._slots[0], blocking=False)
        assert self._before is not None
        of_host = self.batches.taken(step.number), self.batches.waits, self.passes.checks_records
        of_device = self._update.marks, self._slots[0], stream.record()
        self.launched.append(Launched(self.passes.clock.begun, self._before, *of_host, *of_device))
        self._before = None

    def postpones(self, error: BaseException) -> bool:
        if self._before is not None:
            self._put_back(self._before)
            self._before = None
        if not (self.launched and isinstance(error, Exception)) or self.passes.world.size > 1:  # others wait in it
            return False
        self._update.undo_pass()
        self._error = error
        return True

    def results(self, step: Step) -> Results | None:
        passes = self.passes
        one = self.launched[0]
        one.ended.synchronize()
        has_halted, norm, loss_sum, score_sum, *asked = one.results.tolist()
        if has_halted:
            self._drop()
            return None
        self.launched.popleft()
        passes.clock.begun = max(one.begun, self._read_at)
        passes.clock.summing = 0.0
        self._read_at = passes.world.now()
        waited = self._xp.cuda.get_elapsed_time(*one.marks) / 1e3 if one.marks else 0.0
        arrived = max(passes.clock.begun, self._read_at - waited)
        self.batches.waits = one.data_waits
        self.strategy.update.norm = norm
        passes.probe.end_step(step.counted.samples)
        if one.checks_records:
            passes.confirm_records()
        return Results(Exchanged(loss_sum, score_sum, 0.0, arrived, self._read_at, tuple(asked)), True, {})

    def _drop(self) -> None:
        """Undo all launched steps, since the GPU has halted at the oldest."""
        self.launched[-1].ended.synchronize()  # until then, the GPU writes into the slots
        self._put_back(self.launched[0].before)
        self._update.resume()
        self.batches.put_back(self.launched[0].taken)  # later ones are of our samples, which give the same again
        self.launched.clear()
        self._error = None
        self._is_ordinary = False  # until that step has ended in the plain way

    def _put_back(self, counters: Counters) -> None:
        self.strategy.update.loss_scale = counters.loss_scale
        for array, kept in zip(self._counters, counters.arrays, strict=True):
            array[...] = kept
