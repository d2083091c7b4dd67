"""Steps on a GPU that the host launches whole, and whose results it reads late.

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
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.samples.batch import Batch
from mpitrain.engines.devices.messages import pinned_like
from mpitrain.ops.flat import Postponed
from mpitrain.ops.indices import IndexOutOfRange, raise_bad_index
from mpitrain.ops.norm import decide
from mpitrain.optim.loss_scale import LossScale
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged
from mpitrain.training.batches import Totals
from mpitrain.training.trainer.base import StepDone
from mpitrain.training.trainer.cuda_graph import GraphedPasses
from mpitrain.training.trainer.descent import Descended
from mpitrain.training.trainer.records import has_users_code

if TYPE_CHECKING:
    from mpitrain.training.trainer import Trainer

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
        assert isinstance(passes.strategy, DataParallel)
        self._strategy, self._graphs, self._buffers = (
            passes.strategy,
            weakref.proxy(passes.graphs),
            passes.replica.buffers,
        )
        self._xp = xp = passes.replica.device.xp
        self.joins_pass = joins_pass
        self.kind: tuple[Any, ...] = ()
        self.results, self._alive = xp.zeros(2 + IN_HEADER, np.float64), xp.ones(1, np.int32)
        self.marks: list[Any] = []
        self._good_buffers = self._buffers.copy()  # after the last step that has updated
        self._postponed = Postponed()
        self._is_handed_over = False

    def prepare(self, lr: float, is_first: bool) -> None:
        """Count a step with this rate in the optimiser. If it `is_first`, the host has read all earlier ones."""
        strategy, update = self._strategy, self._strategy.update
        if is_first and self._buffers.size:
            self._good_buffers[...] = self._buffers
        self._postponed, self._is_handed_over, self.marks = Postponed(), False, []
        update.move(strategy.gradients, lr, self._postponed)
        self.kind = update.clip, update.scale
        strategy._write_asked()

    def hand_over(self) -> np.ndarray:
        """Return the numbers of the kernels, for a graph that holds them."""
        self._is_handed_over = True
        return np.array(self._postponed.numbers, np.float64)

    def take_sums(self, loss_sum: Array, score_sum: Array) -> None:
        """Do what the strategy's `scored` does, within a graph."""
        self._strategy.header[0], self._strategy.header[1] = loss_sum, score_sum
        self._graphs.later(self._strategy._start_header)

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
        self._strategy._in_header, self._strategy.overlapped = NOTHING, 0.0

    def _await_sums(self) -> None:
        stream = self._xp.cuda.get_current_stream()
        self.marks = [stream.record(self._xp.cuda.Event())]
        self._strategy._await_sums()
        self.marks.append(stream.record(self._xp.cuda.Event()))

    def _run(self, numbers: Array) -> None:
        strategy = self._strategy

        def allreduce(squares: Array) -> Array:
            self._graphs.between(strategy.world._repeated_sum(squares))
            return squares

        norm, scale = strategy.update._clipped(strategy.gradients, allreduce)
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
            self._strategy._in_header = ()  # unknown: they may have cleared it


class Counters(NamedTuple):
    """What the host counts of the updates: copies of `Update.counters`, and the scale of the loss."""

    arrays: list[np.ndarray]
    loss_scale: LossScale | None


class Launched(NamedTuple):
    """A step whose `results` are in pinned memory after the event `ended`. `before` are the counters before it."""

    asked: tuple[float, ...]
    lr: float
    counted: Totals
    begun: float
    before: Counters
    taken: dict[tuple[int, int], Batch]
    data_waits: list[tuple[float, float]]
    checks_records: bool
    marks: list[Any]
    results: np.ndarray
    ended: Any


class StepsAhead:
    """Takes the steps of a trainer for which `suits` is true. It holds no reference to that trainer.

    Attributes:
        launched: The steps that the trainer has not counted yet, the oldest first.
    """

    def __init__(self, trainer: "Trainer"):
        assert isinstance(trainer.passes, GraphedPasses)
        self._passes, self._xp = trainer.passes, trainer.device.xp
        # Only a user's modules may begin to add terms, or to leave parameters unused.
        self._unused = trainer._main.unused if has_users_code(trainer.replica) else None
        self._update = RecordedUpdate(self._passes, joins_pass=self._unused is None)
        self._passes.graphs.clear()  # those for earlier samples have the arrays of an earlier update
        self._most = 1 if trainer.batches._runs_program else AHEAD  # a program's samples may look at the trainer
        self._counters = trainer.update.counters()
        self._slots = deque(pinned_like(self._xp, self._update.results) for _ in range(AHEAD))
        self.launched = deque[Launched]()
        self._error: Exception | None = None  # of the launch after those
        self._read_at = 0.0
        self._is_ordinary = True

    @staticmethod
    def suits(trainer: "Trainer") -> bool:
        """Return whether a trainer of `DataParallel` on a device can launch its steps whole; the same on all ranks."""
        is_graphed = isinstance(trainer.passes, GraphedPasses) and trainer.world.engine != "virtual"
        return is_graphed and trainer.update.can_be_postponed and trainer.strategy.masters.dtype == np.float32

    def note_plain_step(self, trainer: "Trainer", done: StepDone) -> None:
        """Let further steps be plain, too, if this one had terms, or if parameters have ever been unused."""
        idle = trainer.update.idle
        self._is_ordinary = not done.terms and (idle is None or not (idle.now or idle.counts[:-1].any()))

    def step(self, trainer: "Trainer", ask: Callable[[], tuple[float, ...]], until: int) -> StepDone | None:
        """Launch steps before the step `until`, from 0, and return the oldest. Return None if it has to be plain."""
        launched, passes = self.launched, self._passes
        may_launch = self._is_ordinary and not (passes.is_plain or trainer._has_programs_schedule)
        while may_launch and self._error is None and len(launched) < min(self._most, until - trainer.done):
            if passes.probe.is_due_after(len(launched)):
                break
            before = Counters([one.copy() for one in self._counters], trainer.update.loss_scale)
            try:
                launched.append(self._launch(trainer, trainer.done + len(launched), ask(), before))
            except BaseException as error:
                self._put_back(trainer, before)
                if not (launched and isinstance(error, Exception)) or trainer.world.size > 1:  # others wait in it
                    raise
                self._update.undo_pass()
                self._error = error  # the steps before it are reported first
        if launched:
            return self._read(trainer)
        if self._error is not None:
            late, self._error = self._error, None
            raise late
        return None

    def _launch(self, trainer: "Trainer", step: int, asked: tuple[float, ...], before: Counters) -> Launched:
        main, passes, update, batches = trainer._main, self._passes, self._update, trainer.batches
        if is_first := not self.launched:
            trainer._end_watch()
            trainer._resume_layers()
            main.restore_statistics()
        passes.clock.begin()
        with main.traffic, trainer._products:
            main.check_schedule(step)
            batches.begin(step)
            counted, lr = batches.totals(step, of_replica=False), trainer.lr(step)
            trainer.strategy.asked = asked
            update.prepare(lr, is_first)
            passes.update = update
            try:
                passes.forward_and_backward(batches, step, counted)
            finally:
                passes.update = None
            passes.replica.check_bound()
            update.complete(halts=self._unused is not None and self._unused.finds_any_or_terms())
        if trainer.update.loss_scale is not None:
            trainer.update.loss_scale = trainer.update.loss_scale.after(True)
        self._slots.rotate()
        stream = self._xp.cuda.get_current_stream()
        update.results.get(stream, out=self._slots[0], blocking=False)
        of_host = batches.taken(step), batches.waits, passes._checks_records
        return Launched(
            asked, lr, counted, passes.clock.begun, before, *of_host, update.marks, self._slots[0], stream.record()
        )

    def _read(self, trainer: "Trainer") -> StepDone:
        """Wait for the oldest step, and count it."""
        one, passes = self.launched[0], self._passes
        one.ended.synchronize()
        has_halted, norm, loss_sum, score_sum, *asked = one.results.tolist()
        if has_halted:
            return self._again(trainer)
        self.launched.popleft()
        passes.clock.begun, self._read_at = max(one.begun, self._read_at), trainer.world.now()
        waited = self._xp.cuda.get_elapsed_time(*one.marks) / 1e3 if one.marks else 0.0
        arrived = max(passes.clock.begun, self._read_at - waited)
        exchanged = Exchanged(loss_sum, score_sum, 0.0, arrived, self._read_at, tuple(asked))
        passes.clock.summing, trainer.batches.waits, trainer.update.norm = 0.0, one.data_waits, norm
        passes.probe.end_step(one.counted.samples)
        if one.checks_records:
            passes.confirm_records()
        trainer._note_rates(one.lr)
        trainer._main.traffic.steps += 1
        trainer._main.has_diverged(loss := loss_sum / (one.counted.targets or 1), updated=True)
        return trainer._record(Descended(exchanged, True, {}, one.lr), loss, one.counted)

    def _again(self, trainer: "Trainer") -> StepDone:
        """Drop all launched steps, since the GPU has halted at the oldest. Take that one in the plain way."""
        dropped = self._drop(trainer)
        asked = tuple(map(sum, zip(*(one.asked for one in dropped), strict=True)))
        self._is_ordinary = False  # until that step has ended
        trainer.batches.put_back(dropped[0].taken)  # later ones are of our samples, which give the same again
        done = trainer.step(asked)
        self._read_at = done.ended
        return done

    def _drop(self, trainer: "Trainer") -> list[Launched]:
        dropped, self._error = list(self.launched), None
        self.launched.clear()
        dropped[-1].ended.synchronize()  # until then, the GPU writes into the slots
        self._put_back(trainer, dropped[0].before)
        self._update.resume()
        return dropped

    def _put_back(self, trainer: "Trainer", counters: Counters) -> None:
        trainer.update.loss_scale = counters.loss_scale
        for array, kept in zip(self._counters, counters.arrays, strict=True):
            array[...] = kept

    def catch_up(self, trainer: "Trainer") -> None:
        """Count the steps that the GPU has taken, after an error or an interrupt has ended the loop of one rank."""
        self._error = None
        while self.launched:
            self.launched[0].ended.synchronize()
            if self.launched[0].results[0]:
                self._drop(trainer)
            else:
                self._read(trainer)
