"""A microbatch's forward, loss and backward as CUDA graphs; graphs.py records and launches them.

A small network is done with its kernels sooner than Python can launch them one by one. What differs from step to step
is `Given` to a graph as data. A batch of another shape, another scale of an unmasked loss, or another place in the step
has its own graph. A pass is cut into several graphs where the host must act:

    gather, forward | sum a batch norm's statistics | ..., backward | start a bucket's allreduce | ... update

Virtual ranks launch their graphs in streams of their own, and then let the forward's simulated time pass. Meanwhile
the other ranks launch theirs, so all run side by side before the host waits for the first.

records.py has the guard and the checks, and steps_ahead.py or graphed_updates.py adds the update.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.messages.log import logger
from mpitrain.base.process.ownership import is_ours
from mpitrain.data.samples.batch import Batch, count_targets
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Call
from mpitrain.nn.loss import Scored
from mpitrain.nn.modules.random_numbers import RandomNumbers
from mpitrain.nn.padding import reads_mask_on_host
from mpitrain.ops.dropout import counting_from
from mpitrain.ops.indices import bad_indices_ignored, nan_after_bad_index
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.strategies.buckets import BucketedStrategy
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.batches.feed import Feed
from mpitrain.training.replica import Replica, check_outputs
from mpitrain.training.replica.terms import Summands
from mpitrain.training.trainer.graphs import Graphs
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.records import MOST_RENEWALS, Guard

if TYPE_CHECKING:
    from mpitrain.training.trainer.steps_ahead import RecordedUpdate

KEEPS_CHANGING = (
    "graphs: %s keeps changing up to step %d, and such steps get no graph: make it a frozen nn.Weight, or an input"
)

READS_CALL = (
    "graphs: %s, which a graph would repeat, so the steps get no graph: put what depends on it into a frozen nn.Weight "
    "that a callback sets"
)


class Given(NamedTuple):
    """The arrays that a graph reads.

    Attributes:
        batch: A microbatch, as `Feed.take` gives it with its `moves`.
        counters: The step and the samples; see `counters_on_device`.
        scale: If targets may be masked, the factor of the loss's gradient, float64 (1,). Else None.
        numbers: If the graph holds the update, the numbers of its kernels. Else None.
    """

    batch: Batch
    moves: Array | None
    counters: Array
    scale: Array | None
    numbers: Array | None


class GraphedPasses(Passes):
    """Passes of which each microbatch is one launch, or one for each exchange within it.

    Attributes:
        graphs: Records and launches them.
        guard: Watches what they depend on.
        were_graphs: Whether the last passes have run in `graphs`. Only then `sums` has their sums of loss and score.
        update: Is set while a step is launched whose results are read late. Its last graph may hold this.
    """

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._is_virtual = self.world.engine == "virtual"
        # Plain passes lend their memory to the strategy, to checks and to checkpoints: three vectors of float32.
        spare = None if self.options.graphs else 12 * self.replica.layout.count
        self.graphs = Graphs(self.replica.device, self._is_virtual, spare)
        self.guard = Guard(self.replica, self.strategy.gradients)
        self.update: RecordedUpdate | None = None
        self._recorded_update: RecordedUpdate | None = None  # the last one that a graph has held
        self._feed: Feed | None = None
        self.were_graphs = False
        self.sums = self.replica.device.xp.zeros(3, np.float64)  # of loss and score; the loss, or NaN for a bad index
        self._reads_masks = reads_mask_on_host(self.replica.model)
        self._classes = 0  # of the network's output, if the loss takes labels
        self._reads: list[str] = []  # of the step or the samples of a call, by the user's code
        self._graphed_call = _call_noting_reads(self._reads)
        self._step = 0

    def deal(self, samples: Any, ignored: int | None) -> Batches:
        batches = super().deal(samples, ignored)
        if self.options.graphs and not self.replica.objective.is_taped:
            batches.keep_padding()  # else nearly every batch would have another shape
        return batches

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        self._follow_settings(self._step)
        try:
            with super().undisturbed():
                yield
        finally:
            if self._feed is not None and self._feed.keeps_all:
                self.close()

    def _without_lockstep(self) -> AbstractContextManager[None]:
        """Let modules not compare their calls: each rank decides by itself whether it records, launches or is plain."""
        return nullcontext() if self.partition.lockstep is None else self.partition.lockstep.paused()

    def forward_and_backward(self, batches: Batches, step: int, counted: Totals) -> None:
        with nullcontext() if self.is_plain or self.probe.is_due else self._without_lockstep():
            self._launch_or_run(batches, step, counted)

    def _launch_or_run(self, batches: Batches, step: int, counted: Totals) -> None:
        feed = self._feed_for(batches, step)
        self.were_graphs = feed is not None
        if feed is None:
            return super().forward_and_backward(batches, step, counted)
        self._note_step(batches, step)
        self._step = step
        if not self.is_undisturbed:
            self._follow_settings(step)
        scale = self.scale(counted)
        weight = self._factor(counted) / (counted.samples or 1)
        summands = Summands()
        last = batches.microbatches - 1
        for number in range(last + 1):
            batch, moves = feed.take(step, number)
            samples, counts = batches.dealt(step, number)
            if self._classes:
                self.replica.check_labels(batch, self._classes)
            is_masked = not batches.fixed and _has_masked_scale(batch, counted, batches.predictions)
            update = self.update if number == last and self.update and self.update.joins_pass else None
            numbers = None if update is None else update.hand_over()
            counters = np.concatenate(([step], samples), dtype=np.int64)
            given = Given(batch, moves, counters, np.array([scale]) if is_masked else None, numbers)
            call = self._graphed_call(True, self.options.seed, step, samples, counts=counts, sample_weight=weight)
            work = partial(self._pass, feed, batch, call, scale, self.strategy.update.scale, number, update)
            kind = None if is_masked else scale, weight, number == 0, number == last, update and update.kind
            if found := self.graphs.run(work, given, (*kind, self._sum_weight), compares=number == 0)[1]:
                # The next graph may overwrite them, and each would keep a block of the graphs' pool from being freed.
                summands += mapped(lambda one: one if namespace(one) is np else one.copy(), found)
            if self._reads:
                self.graphs.clear()
        if self._reads and self.world.rank == 0:
            logger.warning(READS_CALL, self._reads[0])
        if self.graphs.failure and self.world.rank == 0:
            logger.info("%s, so from step %d on the passes run plainly", self.graphs.failure, step + 1)
        self.replica.terms.summands = summands
        if self.guard.settings is None:
            self.guard.settings = self.guard.present()
            self.guard.settings.allow_appending()

    def _feed_for(self, batches: Batches, step: int) -> Feed | None:
        """Return what gives the graphs these batches; None if the passes of this step are plain."""
        if self.graphs.failure or self._reads or self.is_plain or self.probe.is_due:
            return None
        if not batches.fixed:  # unasked, they keep their bits, and skip their padding
            if not self.options.graphs or self.replica.objective.is_taped:
                return None
            if self._reads_masks and any(batches.take(step, n).mask is not None for n in range(batches.microbatches)):
                return None
        if self._feed is None or self._feed.batches is not batches:
            self._feed = Feed(batches, self.replica.device)
            self.graphs.clear()
        if not self._feed.is_stored and batches.take(step, 0).targets.dtype.names:
            if self.options.graphs:
                raise UsageError("graphs: expected batches with one array of targets; omit graphs")
            return None
        if self.is_undisturbed and self.guard.settings is not None and not self._is_virtual:
            self._feed.keep_all_if_worthwhile(step)  # only now is the memory of a pass taken
        return self._feed

    def close(self) -> None:
        self._feed = None
        self.graphs.clear()

    def make_room(self) -> None:
        self.graphs.make_room()

    def _follow_settings(self, step: int) -> None:
        """Drop the graphs if an attribute of a layer has changed. Warn once if that happens in every step."""
        if changed := self.guard.changed():
            self.graphs.clear()
            if self.guard.keeps_changing() and self.world.rank == 0 and self.options.graphs:
                logger.warning(KEEPS_CHANGING, changed, step + 1)
        elif self.guard.renewals < MOST_RENEWALS:
            self.guard.renewals = 0

    def _check_last_record(self) -> str:
        if not self.guard.can_check:
            return self.guard.fault
        settings = self.guard.settings
        for ways in self.graphs.comparisons():
            with (
                nullcontext() if self.options.graphs else suppress(MemoryError),  # unasked, it must not end a run
                self._without_lockstep(),
                bad_indices_ignored(),  # the pass may be that of a step which has raised for one
                nullcontext() if self.statistics is None else self.statistics.message_kept(),
                nullcontext() if self._recorded_update is None else self._recorded_update.switched_off(),
            ):
                if not self.guard.agrees(*ways):
                    self.guard.found_stale(self._step)
        self.guard.settings = settings
        return self.guard.fault

    def _pass(
        self,
        feed: Feed,
        on_host: Batch,
        call: Call,
        scale: float,
        loss_scale: float,
        number: int,
        update: "RecordedUpdate | None",
        given: Given,
    ) -> tuple[Any, Summands]:
        """Do all between a microbatch and its gradients, and the `update` if any. Return its loss, and its terms.

        A check repeats this later, so it must read nothing that changes from step to step, such as the `loss_scale`.
        """
        replica = self.replica
        graphs = self.graphs
        batch = given.batch._replace(inputs=feed.inputs(given.batch.inputs, given.counters[1:], given.moves))
        size = replica.work(len(batch.targets), batch.mask)
        heard_calls = list[tuple[Any, bool, bool]]()
        self.guard.settings = None

        def add_heard(layer: Any, is_backward: bool, sums: Array, recomputing: bool = False) -> Array:
            assert self.statistics is not None
            heard_calls.append((layer, is_backward, recomputing))
            return self.statistics.with_heard(layer, is_backward, sums, loss_scale)

        def loss(output: Any, batch: Batch, call: Call) -> Scored:
            if replica.objective.takes_labels:
                scored = replica.loss(output, batch, scale if given.scale is None else given.scale)
                self._classes = output.shape[-1]
                replica.check_labels(on_host, self._classes)
                return scored
            if given.scale is None or not batch.targets.size:
                predictions = feed.batches.predictions
                return replica.loss(output, batch._replace(target_mask=None), scale, predictions=predictions)
            return _masked_loss(replica, output, batch, given.scale)

        def forward_done(*sums: Any) -> None:
            graphs.later(partial(self.computed, replica.flops(0, back=False) * size), needs_results=False)
            self._add_sums(sums, number, update)

        def finished(work: float, unit: str) -> None:
            if self._is_virtual:  # its buckets leave at the simulated times of a plain pass
                graphs.later(partial(self.computed, replica.unit_flops.get(unit, 0.0) * size), needs_results=False)
            self.gradients.add_unit(number, unit, self._announce)

        replica.terms.begin()
        self.gradients.forget_units()
        own = call._replace(
            mask=batch.mask,
            reduce=self._sum_between_graphs if self._of_other_samples.size > 1 else None,
            add_heard=None if self.statistics is None else add_heard,
        )
        accumulate = self.gradients.accumulate(number)
        microbatch = replica.microbatch(
            lambda: batch, own, loss, masked=False, finished=finished, accumulate=accumulate
        )
        assert call.samples is not None
        with counting_from(given.counters, call.samples, call.step):
            loss_sum, _ = self.partition.stage.run([microbatch], forward_done)
        if not self._is_virtual:
            graphs.later(partial(self.computed, sum(replica.unit_flops.values()) * size))
        if self.statistics is not None:
            graphs.later(partial(self.statistics.count_calls, heard_calls))
        if update is not None:
            self._recorded_update = update
            update.follow_pass(given.numbers)
        return loss_sum, replica.terms.summands

    def _sum_between_graphs(self, array: Array) -> Array:
        """Sum an array in place over the ranks with other samples, as a `Call.reduce` does."""
        self.graphs.between(self.clock.timed(self._of_other_samples._repeated_sum(array)))
        return array

    def _add_sums(self, sums: tuple[Any, ...], number: int, update: "RecordedUpdate | None") -> None:
        """Add a microbatch's sums of loss and score to the step's. After the last, let the strategy have them."""
        for place, one in enumerate(sums):
            one = float(one) if namespace(one) is np else one
            self.sums[place] = self.sums[place] + one if number else one
        if number < self.gradients.microbatches - 1:
            return
        self.sums[2] = nan_after_bad_index(self.sums[0])
        if update is None:
            self.graphs.later(self._tell_sums)
        else:
            update.take_sums(*self._weighted(self.sums[2], self.sums[1]))

    def _tell_sums(self) -> None:
        loss_sum, score_sum, marked = self.sums.copy()
        self.own_sums = loss_sum, score_sum
        self.strategy.scored(*self._weighted(loss_sum if self.update is None else marked, score_sum))

    def _forward_done(self, loss_sum: Any, score_sum: Any) -> None:
        super()._forward_done(loss_sum if self.update is None else nan_after_bad_index(loss_sum), score_sum)

    def _announce(self, unit: str) -> None:
        """Let the strategy hear that a unit's gradients are complete. If that fills a bucket, end the graph here."""
        strategy = self.strategy
        ends = [bucket.last_unit for bucket in getattr(strategy, "buckets", ())]
        wants_all = self._is_virtual or type(strategy).finished not in (Strategy.finished, BucketedStrategy.finished)
        if wants_all or unit in ends:
            self.graphs.later(partial(strategy.finished, unit))
        if unit in ends[:-1] and self.world.size > 1 and not self._is_virtual:
            self.graphs.cut()


def _has_masked_scale(batch: Batch, counted: Totals, predictions: int | None) -> bool:
    """Return whether the scale of a microbatch's loss depends on a mask: its own, or that of another in its step."""
    if batch.target_mask is not None or not len(batch.targets):
        return True
    return count_targets(batch, predictions) * counted.samples != counted.targets * len(batch.targets)


def _masked_loss(replica: Replica, output: Any, batch: Batch, scale: Array) -> Scored:
    """Return the loss of the predictions that count, in arrays whose shapes do not depend on the mask.

    The first prediction that counts takes the place of each that does not. Its share of the sums is then subtracted.
    """
    xp = namespace(scale)
    outputs, nested = flattened(output)
    counted = xp.ones(len(batch.targets), bool) if batch.target_mask is None else batch.target_mask
    for one in outputs:
        check_outputs(one.shape, counted)
    *rows, targets = (one.reshape(counted.size, *one.shape[counted.ndim :]) for one in (*outputs, batch.targets))
    counts = counted.reshape(-1)
    first = counts.argmax().reshape(1)
    every, stand_in = (
        replica.objective(nested(one[chosen] for one in rows), targets[chosen], 1.0)
        for chosen in (xp.where(counts, xp.arange(counts.size), first), first)
    )
    others = counts.size - counts.sum()
    sums = (xp.where(counts.any(), every[at] - others * stand_in[at], 0) for at in range(2))
    gradients = []
    for one, found in zip(outputs, flattened(every.gradient)[0], strict=True):
        is_counted = counts.reshape(-1, *(1,) * (one.ndim - counted.ndim))
        scaled = xp.zeros_like(one) if found is None else xp.where(is_counted, found.astype(np.float64) * scale, 0)
        gradients.append(scaled.astype(one.dtype).reshape(one.shape))
    return Scored(next(sums), next(sums), nested(gradients))


def _call_noting_reads(reads: list[str]) -> type[Call]:
    """Return a kind of `Call` that notes the first use of its `step` or its `samples` that a graph cannot follow."""

    def noting(name: str) -> property:
        def read(call: Call) -> Any:
            caller = sys._getframe(1)
            if not reads and (not is_ours(caller) or caller.f_code is RandomNumbers.shared.__code__):
                reads.append(f"{caller.f_code.co_qualname} reads call.{name}")
            return call[Call._fields.index(name)]

        return property(read)

    return type("NotingCall", (Call,), {"__slots__": (), "step": noting("step"), "samples": noting("samples")})
