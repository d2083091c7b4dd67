"""How a step gets its gradients: the forward and backward of this rank's microbatches.

`Passes` is the plain way, and the interface of the others:

    cuda_graph.py      on a GPU, records the pass once, and launches it as a whole
    reproducible.py    sums a fixed number of parts in a fixed order
    balance.py         deals the samples by the speed of the replicas
    own_pace.py        each rank takes the next batch when it is ready

On a CPU, each of these may run its microbatches from records: see replay.py.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data import Stream
from mpitrain.data.samples.batch import Batch
from mpitrain.engines.agreement import agreed, first_rank, first_text
from mpitrain.errors import UsageError
from mpitrain.nn.hooks import replaced
from mpitrain.nn.layer import Call
from mpitrain.nn.loss import Scored
from mpitrain.ops.indices import IndexOutOfRange, raise_bad_index
from mpitrain.ops.product_precision import Products
from mpitrain.ops.tape.traced import mapped
from mpitrain.parallel.gradients import GradientAccumulator, UnsummedGradients
from mpitrain.parallel.mesh import INSIDE, OWN_SAMPLES, Mesh
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy, robust_mean_of
from mpitrain.training.batches import Batches, StreamBatches, Totals
from mpitrain.training.batches.same_data import fingerprint
from mpitrain.training.checks.coupling_probes import CouplingProbe
from mpitrain.training.description.options import OWN, Options
from mpitrain.training.replica import Replica
from mpitrain.training.replica.whole_batch import WholeBatchLoss
from mpitrain.training.trainer.records import next_check
from mpitrain.training.trainer.replay import Replay
from mpitrain.training.trainer.step_clock import StepClock

if TYPE_CHECKING:
    from mpitrain.training.trainer.gossiped_statistics import GossipedStatistics
from mpitrain.world import World


class Meeting(NamedTuple):
    """Ranks at their own pace have waited for each other: the steps that are done, and the sums of what they asked."""

    done: int
    asked: tuple[float, ...]


class Passes:
    """The passes of one rank through its `replica`, whose gradients go to the `strategy`.

    Attributes:
        gradients: Adds up those of the microbatches.
        own_sums: The sums of loss and score of this rank's last pass.
        flops: The operations that this rank has done in its steps, as nn/cost.py counts them.
        has_skipped: Whether these include padding or logits that it has skipped.
        clock: Times the steps.
        together: The ranks whose samples make one gradient.
        statistics: What batch norm hears of other replicas; None unless the strategy mixes that.
        probe: Looks whether a user's model or loss couples samples.
        replay: On a CPU, runs the microbatches from records; None if all passes are plain.
    """

    has_own_pace = False  # it is an `OwnPace`
    is_reproducible = False  # it is a `ReproduciblePasses`

    def __init__(self, options: Options, mesh: Mesh, replica: Replica, strategy: Strategy):
        self.options = options
        self.mesh = mesh
        self.replica = replica
        self.strategy = strategy
        self.world = mesh.world
        self.partition = replica.partition
        self.together = mesh[INSIDE] if strategy.of_own_samples else mesh.world
        self._one_model = self.world if strategy.alike else mesh[INSIDE]
        sharing = mesh[OWN_SAMPLES if strategy.alike else OWN_SAMPLES[1:]]
        self._of_other_samples = mesh[OWN_SAMPLES[1:] if strategy.of_own_samples else OWN_SAMPLES]
        is_cut = sharing.size > 1 or (options.parts or options.microbatches or 1) > 1
        self.probe = CouplingProbe(replica, self._one_model, sharing, self.world, is_cut)
        self.replay: Replay | None = None
        self.gradients = self._accumulator()
        self.own_sums: tuple[Any, Any] = 0.0, 0.0
        self.flops = 0.0
        self.clock = StepClock(self.world, strategy, self.partition.stage)
        self.has_skipped = False
        self._sum_weight: float = 1  # of this replica's loss and score in this step, in the sums of all replicas
        self._is_repeating = False  # then nobody hears of the loss, or counts operations
        self.checks_records = False  # in this step, on all ranks
        self.is_plain = False  # for a profile: every layer runs, even if a graph could stand for all
        self.is_undisturbed = False
        self.make_call: type[Call] = Call  # a line search watches what the layers read of it
        self.statistics: GossipedStatistics | None = None
        if (between := strategy.between_replicas).traits.mixes_statistics and between.world.size > 1:
            from mpitrain.training.trainer import gossiped_statistics

            if layers := gossiped_statistics.summing_layers(replica.model):
                count = options.microbatches or 1
                self.statistics = gossiped_statistics.GossipedStatistics(layers, between, count, replica.buffers)
            if mesh.sides["pipeline"] > 1 and first_rank(mesh["pipeline"], bool(layers)) is not None:
                between.weighs = "gradients"  # as with these statistics: all stages must count a replica in one way

    def _accumulator(self) -> GradientAccumulator:
        return GradientAccumulator(self.partition, self.strategy, self.options.microbatches or 1)

    def deal(self, samples: Any, ignored: int | None) -> Batches:
        """Return the batches that these passes take of some samples. `ignored`: the label that does not count."""
        kind: Callable[..., Batches] = StreamBatches if isinstance(samples, Stream) else Batches
        between = self.strategy.between_replicas
        if self.options.non_iid is not None:
            from mpitrain.training.batches.non_iid import NonIIDBatches, OwnBatches

            by_samples = self.options.replica_weights != "equal" and between.weighs != "never"
            kind = NonIIDBatches
            if self.options.non_iid == OWN:
                own = agreed(self.world, lambda: fingerprint(samples, (samples.count,), self.options))
                kind = partial(OwnBatches, checksum=own)
            kind = partial(kind, non_iid=self.options.non_iid, by_samples=by_samples)
        batches = batches_of(kind, samples, self.options, self.mesh, ignored)
        between.count_by(batches.replica_weights)
        return batches

    def weight(self) -> float:
        """Return how much this replica counts in a mean of all, as of running statistics; 1 for an even share."""
        weights = self.strategy.between_replicas.weights_of_replicas
        return 1.0 if weights is None else float(weights[self.mesh.at["data"]])

    def continue_at(self, done: int) -> None:
        """Take note that a checkpoint has put all ranks at this step. Collective."""

    def next_step(self, done: int, asked: tuple[float, ...]) -> int | Meeting:
        """Return the number of the step that this rank takes after so many are `done`, unless ranks meet instead."""
        return done

    def forward_and_backward(self, batches: Batches, step: int, counted: Totals) -> None:
        """Compute the gradients of the mean loss over the `counted` targets. Buckets go out meanwhile."""
        self.make_room()
        replica = self.replica
        numbers = range(batches.microbatches)
        scale = self.scale(counted)
        predictions = batches.predictions if self.partition.ring is None else None
        is_probed = self.probe.is_due and batches.global_batch != 1 and not self._is_repeating
        if is_probed:
            self.probe.try_model(batches, Call(True, self.options.seed, step))

        def own_loss(place: int, output: Any, batch: Batch) -> Scored:
            if is_probed:
                self.probe.watch(place, output, batch)
            return replica.loss(output, batch, scale, predictions=predictions)

        def finish(number: int, output: Any, batch: Batch, call: Call) -> Scored:
            return loss(batches.order(number), output, batch)  # whichever it is when the pass runs

        microbatches = [self._microbatch(batches, step, n, counted, partial(finish, n)) for n in numbers]
        loss: Callable[[int, Any, Batch], Scored] = own_loss
        if replica.objective.sees_whole_batch:
            whole = WholeBatchLoss(replica, self.mesh[OWN_SAMPLES], scale, predictions)
            # Reproducible ranks differ in their number of microbatches, and must all take the same way.
            if len(numbers) > 1 or self.options.reproducible:
                loss = whole.keep
                self._forward_only(microbatches)
                whole.compute()
            loss = whole.share
        replica.terms.begin()
        if self.replay is not None and step + 1 == batches.last:
            self.replay.check_soon()
        self._note_step(batches, step)
        self._run_microbatches(microbatches, step, counted)

    def sit_out(self, batches: Batches, step: int) -> None:
        """Let a step have no passes on this replica, and so no loss."""
        self.replica.terms.begin()
        self._note_step(batches, step)
        self.own_sums = 0.0, 0.0
        self.strategy.between_replicas.scored(*self.own_sums)

    def note_replay(self, sums: tuple[Any, Any], flops: float) -> None:
        """Count passes that an executor has replayed, with these sums of loss and score."""
        self.own_sums = sums
        self.flops += flops
        self.checks_records = False

    def _note_step(self, batches: Batches, step: int) -> None:
        """Note whether recorded passes are compared with plain ones in this step, and the weight of its sums."""
        if self.strategy.alike and not self.replica.objective.sees_whole_batch:  # one rank has the sums of such a loss
            self._sum_weight = batches.sample_weight(step)
        self.checks_records = step + 1 == batches.last or 0 < step == next_check(step - 1)

    def confirm_records(self, all_come: bool = True) -> None:
        """Raise `UsageError` if recorded passes have used an old value. Collective if `all_come`.

        Call it before weights are stored, evaluated or handed out. It checks the steps since the last check, too.
        """
        if not self.options.graphs and self.replica.device.on_host:  # unasked, a replay checks itself
            return
        all_come &= bool(self.options.graphs) and not self.has_own_pace  # such ranks meet only when they must
        with Products(self.options.precision):
            fault = self._check_last_record()
        if fault := first_text(self.world, fault) if all_come else fault:
            raise UsageError(fault, agreed=all_come)

    def _check_last_record(self) -> str:
        """Compare the latest recorded pass with a plain one. Return the error of this or an earlier check, or ""."""
        if self.replay is None:  # the passes sum over ranks, and so are plain
            return ""
        self.replay.check_last()
        return self.replay.guard.fault

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Rely on it within a block that no code of the program runs, so that layers and samples stay the same."""
        if self.replay is not None and self.replay.guard.changed():
            self.replay.forget()
        self.is_undisturbed = True
        try:
            yield
        finally:
            self.is_undisturbed = False

    def close(self) -> None:
        """Free the memory of recorded passes."""
        if self.replay is not None:
            self.replay.forget()

    def make_room(self) -> None:
        """Free what would keep a pass from fitting into memory, unless it runs as a CUDA graph."""

    def scale(self, counted: Totals) -> float:
        """Return the factor of the loss's gradient."""
        return self._factor(counted) / (counted.targets or 1)

    def _factor(self, counted: Totals) -> float:
        """Return the scale of the loss, times this replica's weight if the strategy wants that on the gradients."""
        strategy = self.strategy
        if strategy.between_replicas.weighs != "gradients":
            return strategy.update.scale
        return strategy.update.scale * (self.weight() if strategy.of_own_samples else counted.weight)

    def _weighted(self, loss_sum: Any, score_sum: Any) -> tuple[Any, Any]:
        """Return this rank's sums as they count in those of all replicas."""
        weight = self._sum_weight
        return (loss_sum, score_sum) if weight == 1 else (weight * loss_sum, weight * score_sum)

    def repeat(self, batches: Batches, step: int, counted: Totals, finished: Callable[[str, Array], None]) -> None:
        """Run the passes of a step again, in the plain way and unknown to the strategy. Collective for the replica.

        `finished` gets each unit with a microbatch's gradient of it.
        """
        with (
            replaced(self, "gradients", UnsummedGradients(self.partition, self.strategy, finished)),
            replaced(self, "replay", None),
            replaced(self, "own_sums", self.own_sums),  # the passes overwrite them
            replaced(self, "_is_repeating", True),
        ):
            Passes.forward_and_backward(self, batches, step, counted)

    def _forward_only(self, microbatches: list[Microbatch]) -> None:
        """Run the forward of a training step, but keep nothing, and leave inputs and running statistics as they are."""
        for one in microbatches:
            call = one.call._replace(forgetting=True, recomputing=True)
            self.partition.stage.run([one._replace(inputs=partial(_copy_of, one.inputs), call=call)])

    def loss_terms(self, samples: int) -> dict[str, float]:
        """Return the mean of each term that modules have added in a step of so many `samples`. Collective.

        Raises:
            UsageError: This step has shown that the loss couples samples, or that a recorded pass is stale.
        """
        if self.checks_records:
            self.confirm_records()
        self.probe.end_step(samples)
        return self.replica.terms.means(self._one_model, samples, self.replica.task, self._sum_weight)

    def _run_microbatches(self, microbatches: list[Microbatch], step: int, counted: Totals) -> None:
        """Run the forward and backward of each microbatch: in the order of the pipeline's schedule, or by replays."""
        self.gradients.begin()
        if self.replay is None or not self.replay.is_on or self.is_plain or self.probe.is_due:
            self.own_sums = self.partition.stage.run(microbatches, self._forward_done)
        else:
            self.own_sums = self.replay.run_all(microbatches, self._forward_done, step, self.scale(counted))
            if self.replay.guard.fault and not self.options.graphs:
                raise UsageError(self.replay.guard.fault)
        self.gradients.end()

    def _microbatch(
        self, batches: Batches, step: int, number: int, counted: Totals, finish: Callable[[Any, Batch, Call], Scored]
    ) -> Microbatch:
        """Return a microbatch of a step, whose loss is what `finish` returns."""
        replica = self.replica
        samples, counts = batches.dealt(step, number)
        read = partial(batches.take, step, number)
        if replica.skips_unused and not batches.fixed:  # such batches are read when their step begins
            self.has_skipped |= not all(mask is None or mask.all() for mask in read()[2:])
        weight = self._factor(counted) / (counted.samples or 1) / self.mesh.sides["space"]
        reduce = self._sum_over_samples()
        call = self.make_call(True, self.options.seed, step, samples, reduce, counts=counts, sample_weight=weight)
        if self.statistics is not None:
            call = call._replace(add_heard=self._add_heard)
        finished = partial(self._note_unit, number)
        accumulate = self.gradients.accumulate(number)
        return replica.microbatch(
            read, call, finish, self.computed, not batches.fixed, finished=finished, accumulate=accumulate
        )

    def _sum_over_samples(self) -> Callable[..., Any] | None:
        """Return the allreduce of the ranks that have the same layers and other samples; None if there are none."""
        others = self._of_other_samples
        return partial(self._reduce, others) if others.size > 1 else None

    def _reduce(self, others: World, *arguments: Any, **options: Any) -> Any:
        if self.replay is not None:
            self.replay.refuse("graphs: a layer sums over the ranks by call.reduce, expected no exchange in a pass")
        return self.clock.timed(others.allreduce)(*arguments, **options)

    def _add_heard(self, *arguments: Any) -> Any:
        assert self.statistics is not None
        if self.replay is not None:
            self.replay.refuse("graphs: a batch norm takes the statistics of other replicas, expected local=True")
        return self.statistics.add_heard(*arguments)

    def _forward_done(self, loss_sum: Any, score_sum: Any) -> None:
        """Tell the strategy the loss. Of a network in parts no rank knows it alone: `summed` adds it at the end."""
        if not self._is_repeating:
            self.strategy.scored(*(self._weighted(loss_sum, score_sum) if self.partition.complete else (0.0, 0.0)))

    def _note_unit(self, number: int, samples: float, unit: str) -> None:
        """Count the work of a unit whose backward is done for a microbatch, and pass its gradients on."""
        self.computed(self.replica.unit_flops.get(unit, 0.0) * samples)
        self.gradients.add_unit(number, unit)

    def computed(self, flops: float) -> None:
        """Take note of operations within the passes, where a rank that is to be slow loses its time."""
        if self._is_repeating:
            return
        self.count(flops)
        if self.clock.slowdown > 1:
            self.clock.lag()

    def count(self, flops: float) -> None:
        """Count operations that this rank has done. A virtual rank takes their time."""
        self.flops += flops
        self.world.compute(flops=flops)

    def mean_loss(self, counted: Totals) -> float:
        """Return the replica's mean loss in the last passes, with the terms of modules. Collective for its ranks."""
        terms = sum(float(total) for _, total in self.replica.terms.summands)
        own = float(self.own_sums[0]) / (counted.targets or 1) + terms / (counted.samples or 1)
        return own if self.together.size == 1 else float(self.together.allreduce(np.array([own]))[0])

    def summed(self, exchanged: Exchanged) -> Exchanged:
        """Return what the strategy has exchanged, with the sums of all ranks that have parts of the network.

        If replicas have models of their own, the sums are this replica's. Collective.
        """
        if self.partition.complete:
            return exchanged
        strategy = self.strategy
        between = self.strategy.between_replicas
        summing = self.world if strategy.alike else self.together
        own = self._weighted(*map(float, self.own_sums))
        loss, score, *answered = map(float, summing.allreduce(np.array([*own, *strategy.asked])))
        if math.isnan(loss):
            self.partition.stage.raise_fault(summing)
        if (robust_mean := robust_mean_of(strategy)) is not None:
            of_replica = self.together.allreduce(np.array([*map(float, self.own_sums)]))
            loss, score = map(float, between.world.size * robust_mean(of_replica))
        exchanged = exchanged._replace(loss_sum=loss, score_sum=score)
        return exchanged._replace(asked=tuple(answered)) if strategy.alike else exchanged


def wait_for_passes(world: Any) -> None:
    """Wait until a device has done a step's passes. Raise `IndexOutOfRange` if it has met such an index."""
    world.wait_for_compute()
    try:
        raise_bad_index()
    except IndexOutOfRange:
        if hasattr(world, "settle"):  # it reaches devices
            world.settle()  # the exchange has begun, and its plans must be free for the next step
        raise


def _copy_of(inputs: Callable[[], Any]) -> Any:
    return mapped(lambda array: array.copy(), inputs())


def batches_of(
    kind: Callable[..., Batches], samples: Any, options: Options, mesh: Mesh, ignored: int | None
) -> Batches:
    """Return batches of some `kind` that deal the samples as the options say."""
    return kind(
        mesh.world,
        samples,
        options.global_batch or 0,
        options.epochs or 1,
        options.steps,
        microbatches=options.microbatches or 1,
        seed=options.seed,
        mesh=mesh,
        ignored=ignored,
        steps=options.schedule_steps,
    )
