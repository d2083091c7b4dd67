"""One rank's training: model, data, optimiser and strategy, moved on one step at a time."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any, NamedTuple, NoReturn, Self

import numpy as np

from mpitrain.array import Array, namespace, to_host
from mpitrain.data import Form, Samples, Stream
from mpitrain.data.batch import Batch, as_batch
from mpitrain.data.labelled import Labelled
from mpitrain.data.scaling import Scaling
from mpitrain.data.schema import schema_in
from mpitrain.device import find
from mpitrain.engines.agreement import agreed, rows
from mpitrain.errors import Diverged, UsageError
from mpitrain.models.task import Task
from mpitrain.native import kernel_path
from mpitrain.nn.batch_norm import BatchNorm
from mpitrain.nn.container import leaves
from mpitrain.nn.cost import InputMismatch
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layout import ON_DEVICES
from mpitrain.nn.predict import checked_inputs, rows_of
from mpitrain.old_names import add_old_names
from mpitrain.optim import SGD, Optimiser
from mpitrain.parallel.expert import mixtures
from mpitrain.parallel.fixed_tree import Turns
from mpitrain.parallel.footprint import unwrapped
from mpitrain.parallel.gradients import GradientAccumulator
from mpitrain.parallel.mesh import OWN_PARAMETERS, OWN_SAMPLES, REPLICAS, Mesh, sides_of
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.parallel.strategies.catalogue import strategy_named
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged, Strategy
from mpitrain.parallel.update import Update
from mpitrain.rank_names import numbered
from mpitrain.training.batches import Batches, PartBatches, StreamBatches, name_of
from mpitrain.training.description.precision import PRECISIONS
from mpitrain.training.trainer.capacity import check_memory
from mpitrain.training.trainer.cleanup import Resources, close_unused
from mpitrain.training.trainer.cuda_graph import GraphedPass
from mpitrain.training.trainer.evaluation import Evaluation, evaluate, predict
from mpitrain.training.trainer.initial import Initial, describe_start, normalised_as_before, start_of
from mpitrain.training.trainer.options import (
    Computation,
    Optimisation,
    Parallelism,
    frozen_parameters,
    group_settings,
    with_keywords,
)
from mpitrain.training.trainer.own_pace import OwnPace
from mpitrain.training.trainer.replica import Replica, own_part, placed
from mpitrain.training.trainer.reproducible import Parts, algorithm_for, prepare
from mpitrain.world import World

UPDATE_FLOPS = 6
"""Operations for each parameter: in SGD weight decay, momentum and the step, each a product and a sum."""


SAMPLES_HAVE = ("test_count", "count", "batch", "test_batch")

Blocks = Iterator[tuple[str, np.ndarray]]
"""Arrays in flat blocks of some megabytes on the host, each with the name of its array, and valid until the next."""


class StepDone(NamedTuple):
    """What one step of a `Trainer` did. Where replicas have models of their own, the numbers are this replica's.

    Attributes:
        step: The number of steps that are done, with this one.
        epoch: Its epoch, from 1.
        loss: The mean loss over the targets of the global batch that count.
        score: The task's score on the global batch.
        samples: The samples in the global batch.
        lr: The learning rate.
        begun: When the step began, in seconds on the world's clock.
        ended: When it ended.
        exchanged: The sums that the ranks exchanged, and the time that this took.
        met: True if it was no step: ranks that go at their own pace have waited for each other.
        waits: From when to when this rank waited for others that have parts of the same network.
        targets: The targets in the global batch that count.
    """

    step: int
    epoch: int
    loss: float
    score: float
    samples: int
    lr: float
    begun: float
    ended: float
    exchanged: Exchanged
    met: bool = False
    waits: tuple[tuple[float, float], ...] = ()
    targets: float = 0


class Trainer:
    """Trains a network on all ranks of a world. Give it to `fit`, or call `step` in a loop of your own.

    Every rank makes one with the same arguments. Making it and all its methods are collective.

    Args:
        world: The ranks that train, such as `mpitrain.init()` or a part of it from `world.split`.
        model: The network. The trainer binds it to its weights.
        task: The loss, the score and further metrics, such as `mpitrain.models.CLASSES`.
        samples: The data: `Samples`, or a `Stream`.
        optimiser: A class of `mpitrain.optim`. For other settings: `functools.partial(AdamW, weight_decay=0.1)`.
        strategy: How replicas learn from each other: a class of `mpitrain.parallel`, or a name such as "local".
        lr: The learning rate; or a function of the step, from 0, and of the number of steps.
        global_batch: The samples of all ranks together in one step. Omit it for a `Stream`.
        epochs: Passes over the samples.
        steps: End after this many steps, if that is earlier. The schedule of the learning rate stays the same.
        seed: The seed of the initial weights, the order of the samples, and dropout.
        initial: The weights to start from instead of random ones: all parameters and buffers by name, a .safetensors
            file, or the folder of a run. Default: those that `mpitrain.load` has given to layers of the model, if any.
        reinitialise: Patterns, as for `freeze`, of parameters that start from random values all the same: a new head.
        optimisation: Frozen parameters, groups, clipping, and the moving average.
        parallelism: The mesh, microbatches, recomputation, and whether the bits may depend on the ranks.
        computation: The device and the precision.
        **options: Any field of those three groups by itself, such as `freeze=["encoder"]` or `clip=1.0`.

    Attributes:
        done: The number of steps that are done.
        world: The ranks that train.
        model: The network.

    Raises:
        UsageError: The arguments do not fit together, or the ranks have different data.
    """

    def __init__(
        self,
        world: World,
        model: Layer,
        task: Task,
        samples: Samples | Stream,
        optimiser: Callable[..., Optimiser] = SGD,
        strategy: Callable[..., Strategy] | str = DataParallel,
        *,
        lr: float | Callable[[int, int], float],
        global_batch: int | None = None,
        epochs: int = 1,
        steps: int | None = None,
        seed: int = 0,
        initial: Initial = None,
        reinitialise: str | Sequence[str] = (),
        optimisation: Optimisation | None = None,
        parallelism: Parallelism | None = None,
        computation: Computation | None = None,
        **options: Any,
    ):
        groups = optimisation or Optimisation(), parallelism or Parallelism(), computation or Computation()
        self.optimisation: Optimisation
        self.parallelism: Parallelism
        self.computation: Computation
        self.optimisation, self.parallelism, self.computation = with_keywords(groups, options)
        self.world, self.seed, self.precision = world, seed, self.computation.precision
        self.model = model  # all of it, of which the replica may have a part
        self._task, self._lr, self._length = task, lr, (global_batch, epochs, steps)
        self._check_arguments(samples)
        agreed(world, kernel_path)
        close_unused(world)
        self.device = self.computation.device or find("cpu")
        mesh = self.parallelism.mesh or Mesh(world)
        self.mesh = Mesh(world, **sides_of(mesh)) if isinstance(mesh, str) else mesh
        making = strategy_named(strategy) if isinstance(strategy, str) else strategy
        self.parts: Parts | None = None
        if self.parallelism.reproducible:
            prepare(self, making, samples)
        self.frozen = frozen_parameters(model, self.optimisation)
        self.pace: OwnPace | None = None
        self._asked_to_end: Callable[[], bool] | None = None  # set by `fit` while a signal may end an evaluation
        self._counted_length = 0
        start = agreed(world, lambda: start_of(model, initial, reinitialise))
        if initial is None and world.rank == 0:
            describe_start(model, start)
        self.use(normalised_as_before(samples, start, world.rank == 0))
        try:
            self._build(optimiser, making, start.weights)
        except InputMismatch as error:
            raise UsageError(f"the network does not take {self.batches.name}: {error}", agreed=True) from error
        self._check_strategy()
        if self.strategy.own_pace:
            self.pace = OwnPace(world, self.strategy, self.batches)
        # The ranks whose samples make one gradient.
        self.together = self.mesh[OWN_PARAMETERS] if self.strategy.of_own_samples else world
        self.update = self.strategy.update
        self._vectors = {name: getattr(self.strategy, name) for name in ("values", "gradients", "masters")}
        graphs = self.computation.graphs
        self.graphed = GraphedPass(self.device, self._whole_pass, self.replica.buffers) if graphs else None
        self.collected: GradientAccumulator
        if self.parts is None:
            self.collected = GradientAccumulator(self.partition, self.strategy, self.parallelism.microbatches)
        else:
            self.collected = self.parts.gradients
            self.use(self.samples)  # now that the strategy's algorithm says which parts this rank has
        self.done = 0
        self.last_loss = math.nan
        self.flops = 0.0  # that this rank has done in its steps, as `nn/cost.py` counts them
        self.resources = Resources(self.strategy.close, self.partition.close)

    def _check_arguments(self, samples: Any) -> None:
        task, (global_batch, epochs, _) = self._task, self._length
        if not isinstance(task, Task):
            raise TypeError(f"task {task!r}: expected a Task, such as mpitrain.models.CLASSES, before the samples")
        stream, name, microbatches = isinstance(samples, Stream), name_of(samples), self.parallelism.microbatches
        missing = [] if stream else [one for one in SAMPLES_HAVE if not hasattr(samples, one)]
        if missing:
            raise TypeError(
                f"samples: {type(samples).__name__} has no {missing[0]}, expected Samples or a Stream; for a list or a "
                f"data set, use mpitrain.data.from_dataset"
            )
        if global_batch is None and not stream:
            raise TypeError("Trainer() needs the argument global_batch: the samples of all ranks in one step")
        names = ["loss", "train_loss", *{task.score.key} - {"loss"}, *(metric.name for metric in task.metrics)]
        twice = next((name for name in names if names.count(name) > 1), None)
        reproducible, parts = self.parallelism.reproducible, self.parallelism.reproducible_parts
        size = math.inf if global_batch is None else global_batch
        for wrong, told in (
            (stream and global_batch is not None, f"global_batch {size}: expected none: a Stream has its own batches"),
            (size < 1, f"global_batch {size}: expected 1 or more"),
            (epochs < 1, f"epochs {epochs}: expected 1 or more"),
            (not stream and samples.count < 1, f"{name}: no samples to train on, expected some"),
            (not stream and samples.test_count < 1, f"{name}: no samples are held out, expected some to evaluate with"),
            (microbatches < 1, f"microbatches {microbatches}: expected 1 or more"),
            (
                microbatches > size and not reproducible,
                f"microbatches {microbatches}: expected at most the {size} of a step",
            ),
            (
                self.computation.graphs and microbatches > 1,
                f"graphs: expected 1 microbatch with them, found {microbatches}",
            ),
            (
                self.computation.graphs and mixtures(self.model),
                "graphs: expected a network without experts, whose tokens are routed on the host; omit graphs",
            ),
            (
                parts != Parallelism.reproducible_parts and not reproducible,
                f"reproducible_parts {parts}: expected reproducible=True with it",
            ),
            (self.precision not in PRECISIONS, f"precision {self.precision}: expected one of {', '.join(PRECISIONS)}"),
            (twice, f"metric {twice}: the task has another result of that name, expected a name of its own"),
        ):
            if wrong:
                raise UsageError(told, agreed=True)

    def use(self, samples: Any) -> None:
        """Train and evaluate on these `samples` from now on. They must have the shapes of the earlier ones."""
        (global_batch, epochs, steps), schema = self._length, schema_in(samples)
        self.samples = samples
        self.task = self._task if schema is None else self._task.in_unit(schema.target_deviation)
        self.shown = _alike(self.world, samples)
        kind: Callable[..., Batches] = StreamBatches if isinstance(samples, Stream) else Batches
        if self.parallelism.reproducible:
            turns = Turns(self.parallelism.reproducible_parts, [None]) if self.parts is None else self.parts.turns
            kind = partial(PartBatches, turns=turns)
        self.batches = kind(
            self.world,
            samples,
            global_batch or 0,
            epochs,
            steps,
            microbatches=self.parallelism.microbatches,
            seed=self.seed,
            mesh=self.mesh,
            ignored=self._task.ignored_label,
        )
        self.task = self.task.per_number(self.batches.numbers_in_prediction)
        self.global_batch, self.steps_an_epoch = self.batches.global_batch, self.batches.steps_an_epoch
        described = all(hasattr(samples, name) for name in ("kind", "shape", "classes"))
        self.form = Form.of(samples) if described else None
        self.model._scaling = self.scaling = Scaling.of(self.form, schema)
        if self.pace is not None:
            self.pace.batches = self.batches

    def _build(
        self,
        optimiser: Callable[..., Optimiser],
        strategy: Callable[..., Strategy],
        initial: Mapping[str, Array] | None,
    ) -> None:
        """Cut the network for this rank, let the strategy make its vectors, and bind the layers to them."""
        model, kind, others = self.model, PRECISIONS[self.precision], self.mesh[REPLICAS]
        if self.samples.test_count:
            first = self.batches.checked(self.samples.test_batch(slice(0, 1)))
            sample = first.inputs
            self._counted_length = 0 if first.mask is None else first.mask.shape[1]
            self.positions = self.batches.predictions or (1 if first.mask is None else first.mask.shape[1])
        else:
            sample, self.positions = rows_of(checked_inputs(self.samples.example, None)[0], slice(0, 1)), 1
        inputs = placed(find("cpu"), own_part(sample, self.mesh, first=True), np.dtype(np.float32))
        self.partition = partition = ModelPartition(
            model, self.mesh, self.parallelism.pipeline, inputs, self.device.xp.empty, self.frozen
        )
        if initial:
            partition.layout, partition.frozen = partition.layout.starting(initial), partition.frozen.starting(initial)
        self.layout = partition.layout
        if not self.device.on_host:
            partition.frozen = partition.frozen.aligned(ON_DEVICES)
            if _is_built_in(strategy):  # a program's own expects vectors without padding
                partition.layout = self.layout.aligned(ON_DEVICES)
        updating = partial(
            Update,
            world=others,
            partition=partition,
            optimiser=optimiser,
            decays=self.optimisation.decays,
            clip=self.optimisation.clip,
            average=self.optimisation.average,
            scaled=kind.scaled,
            settings=group_settings(model, self.optimisation),
            reproducible=self.parallelism.reproducible,
        )
        if self.parallelism.reproducible:
            learning = partition.whole.only(partition.whole.parameters.keys() - self.frozen)
            summing = algorithm_for(strategy, self.mesh, learning)
            strategy = partial(strategy, **summing)
        if self.device.on_host:
            check_memory(self.mesh, partition, strategy, optimiser, kind.dtype, self.optimisation.average > 0)
        self.strategy = strategy(others, partition.layout, updating, seed=self.seed, dtype=kind.dtype)
        self.replica = Replica(partition, self.task, self.strategy.values, self.device, self.seed)
        self.replica.bind(self.strategy.gradients, own_part(sample, self.mesh))
        if self.parallelism.recompute:
            self.replica.recompute()
        self.replica.forget_below_lowest()
        partition.stage.parts = [self.strategy.asking(part) for part in partition.stage.parts]
        if self.parallelism.reproducible:
            parts = self.parallelism.reproducible_parts
            self.parts = Parts(self.strategy, self.replica, self.mesh, parts, summing["algorithm"])
        self.replica.own(model)

    def _check_strategy(self) -> None:
        if not self.strategy.keeps_gradients and self.mesh.sides["pipeline"] > 1:
            raise UsageError(
                "--shard gradients or parameters: expected no pipeline, whose microbatches would each send all "
                "gradients; use --shard optimiser",
                agreed=True,
            )
        if self.strategy.own_pace and self.mesh.sides["data"] < self.world.size:
            raise UsageError(
                f"mesh {self.mesh}: expected data parallel ranks alone, each of which goes at its own pace", agreed=True
            )
        if self.mesh.sides["sequence"] > 1 and (self.strategy.of_own_samples or not self.strategy.alike):
            raise UsageError(
                f"mesh {self.mesh}: expected --strategy sync, since the parts of a sequence need one model; or no "
                f"sequence ranks",
                agreed=True,
            )
        if self.mesh.sides["sequence"] > 1 and not (self._task.positionwise or _is_built_in(self._task.loss)):
            raise UsageError(
                f"mesh {self.mesh}: a loss of your own would get only a part of each sequence; if it is a sum over "
                f"single positions, say so by Task(..., positionwise=True); else use no sequence ranks",
                agreed=True,
            )
        if self.strategy.own_pace and isinstance(self.samples, Stream):
            raise UsageError(
                f"{type(self.strategy).__name__}: expected a synchronous strategy for a Stream, or Samples", agreed=True
            )

    def step(self, asked: tuple[float, ...] = NOTHING) -> StepDone:
        """Train on one global batch: forward, backward, exchange and update.

        Args:
            asked: Three numbers that travel with the gradients; `exchanged.asked` has their sums. `fit` uses them.

        Returns:
            What the step did. Ranks of their own pace that find nothing left to do before step `pace.until` wait for
            each other instead: they have `met`.

        Raises:
            Diverged: The loss or the gradient is not finite.
        """
        begun, _ = self.world.now(), self.partition.waits()
        strategy, batches = self.strategy, self.batches
        if self.pace is not None:
            step = self.pace.next_step(asked)
            if step is None:
                return self._meet(self.pace, begun)
            self.done = step
        strategy.asked = asked
        strategy.begin(self.done)
        self.replica.resume()
        batches.begin(self.done)  # a stream may use the network to make its batch
        counted = reported = batches.totals(self.done, of_replica=strategy.of_own_samples)
        if strategy.of_own_samples == strategy.alike:
            reported = batches.totals(self.done, of_replica=not strategy.alike)
        scale = self.update.scale / (counted.targets or 1)
        own_loss_sum = (
            self._pass(scale, counted.samples) if self.graphed is None else self._pass_by_graph(self.graphed, scale)
        )
        self.replica.check_bound()
        self.world.wait_for_compute()  # what comes after this is the exchange
        if self.parallelism.slowdown > 1:
            self.world.sleep((self.parallelism.slowdown - 1) * (self.world.now() - begun))
        lr, skipping = self.lr(self.done), self.update.loss_scale is not None
        exchanged, moved = strategy.step(lr)
        self._check_vectors()
        exchanged, waits = self._of_all(exchanged, asked), tuple(self.partition.waits())
        if self.parts is not None:
            loss_sum, score_sum = self.parts.end()
            exchanged = exchanged._replace(loss_sum=loss_sum, score_sum=score_sum)
        exchanged = exchanged._replace(overlapped=exchanged.overlapped + sum(ended - begun for begun, ended in waits))
        loss = exchanged.loss_sum / (reported.targets or 1)
        if not (math.isfinite(loss) and (moved or skipping)):
            self._report_divergence(loss, own_loss_sum)
        self._computed(UPDATE_FLOPS * self.layout.count)
        epoch = self.done // self.steps_an_epoch + 1
        self.done += 1
        self.last_loss = loss
        score = self.task.score.of(loss, exchanged.score_sum / (reported.targets or 1))
        ended = self.world.now()
        return StepDone(
            self.done, epoch, loss, score, reported.samples, lr, begun, ended, exchanged, False, waits, reported.targets
        )

    def _computed(self, flops: float) -> None:
        self.flops += flops
        self.world.compute(flops=flops)

    def _check_vectors(self) -> None:
        """Network and optimiser are bound to the strategy's vectors: they would never hear of new ones."""
        for name, vector in self._vectors.items():
            if getattr(self.strategy, name) is not vector:
                raise UsageError(
                    f"strategy {type(self.strategy).__name__}: self.{name} is another array now: expected a change in "
                    f"place, as in self.{name}[...] = new"
                )

    def _meet(self, pace: OwnPace, begun: float) -> StepDone:
        """Wait for all others: from here on they are at one step."""
        self.done, asked = pace.meet()
        ended = self.world.now()
        exchanged = Exchanged(0.0, 0.0, 0.0, begun, ended, asked)
        return StepDone(
            self.done, self.done // self.steps_an_epoch, 0.0, 0.0, 0, 0.0, begun, ended, exchanged, met=True
        )

    @property
    def values(self) -> Array:
        """All parameters as one vector, in float32."""
        found = [array.ravel() for _, array in self.parameters()]
        return namespace(found[0]).concatenate(found)

    def parameters(self) -> Iterator[tuple[str, Array]]:
        """Yield the name and the present value of each parameter, in float32. Every rank must take all of them."""
        return ((name, self.device.xp.asarray(array)) for name, array in self._whole(self._parameter_blocks()))

    def _parameter_blocks(self, own: Array | None = None, but: Collection[str] = ()) -> Blocks:
        """Yield the parameters of the whole network, `but` for some, from a vector like `masters`. Collective."""
        own = self.strategy.masters if own is None else own
        return self.partition.blocks(own, partial(self.strategy.whole, own), self.replica.frozen, but)

    def _weight_blocks(self) -> Blocks:
        """Yield what `weights` does, in blocks. Collective, to the end."""
        with self._statistics_kept(), self.consensus():
            yield from self._parameter_blocks()
            buffers = to_host(self.partition.gathered_buffers(self.replica.buffers))
            for name, array in self.partition.whole.named_buffers(buffers).items():
                yield name, array.ravel()

    def _whole(self, blocks: Blocks) -> Iterator[tuple[str, np.ndarray]]:
        """Put parameters and buffers together from their blocks, in new memory."""
        shapes, done = self.partition.whole.shapes, 0
        for name, block in blocks:
            if not done:
                whole = np.empty(math.prod(shapes[name]), block.dtype)
            whole[done : done + block.size] = block
            done += block.size
            if done == whole.size:
                done = 0
                yield name, whole.reshape(shapes[name])

    def lr(self, step: int) -> float:
        """Return the learning rate of a `step`, from 0."""
        return self._lr(step, self.batches.steps) if callable(self._lr) else self._lr

    def _pass(self, scale: float, count: int) -> Any:
        """Pass all microbatches; buckets go out while the last backward runs. Return the sum of the losses.

        The gradient is the mean over `count` samples, and `scale` is the factor of each target's loss.
        """
        weight = self.update.scale / (count or 1)
        microbatches = [self._microbatch(number, scale, weight) for number in range(self.batches.microbatches)]
        if self.parts is not None:
            microbatches = self.parts.watched(microbatches, count)
        self.collected.begin()
        self._own_sums = self.partition.stage.run(microbatches, self._forward_done)
        self.collected.end()
        return self._own_sums[0]

    def _microbatch(self, number: int, scale: float, weight: float) -> Microbatch:
        """Return a microbatch of this step. Unless it may have a mask, it is read when a stage asks for it."""
        samples, counts = self.batches.dealt(self.done, number)
        taken: Callable[[], Batch] = cache(partial(self.batches.take, self.done, number))
        # The ranks that have the same layers.
        alike = self.mesh[OWN_SAMPLES[1:] if self.strategy.of_own_samples else OWN_SAMPLES]
        replica, reduce = self.replica, alike.allreduce if alike.size > 1 and self.parts is None else None
        mask = None if self.batches.fixed else replica.place_mask(taken().mask, len(samples))
        # Operations were counted for one sample; a batch without its spare padding has another length.
        work = len(samples) * (1 if mask is None else mask.shape[1] / (self._counted_length or mask.shape[1]))
        positions, taken = replica.own_positions(taken, self._computed)
        call = Call(True, self.seed, self.done, samples, reduce, mask=mask, counts=counts)
        return Microbatch(
            len(samples),
            lambda: replica.place(taken().inputs),
            call._replace(positions=positions, sample_weight=weight),
            lambda output: replica.loss(output, taken(), scale),
            lambda part, back: self._computed(replica.flops(part, back) * work),
            partial(self._finished, work, number),
            accumulate=self.collected.accumulate(number),
        )

    def _forward_done(self, loss_sum: Any, score_sum: Any) -> None:
        """Of a network in parts no rank knows the loss alone: it is summed at the end."""
        self.strategy.scored(*((loss_sum, score_sum) if self.partition.complete else (0.0, 0.0)))

    def _of_all(self, exchanged: Exchanged, asked: tuple[float, ...]) -> Exchanged:
        """With the sums over all ranks, or over the replica's if replicas are not alike: the strategy only knows those
        of ranks with the same part."""
        if self.partition.complete:
            return exchanged
        summing = self.world if self.strategy.alike else self.together
        loss, score, *answered = map(float, summing.allreduce(np.array([*map(float, self._own_sums), *asked])))
        exchanged = exchanged._replace(loss_sum=loss, score_sum=score)
        return exchanged._replace(asked=tuple(answered)) if self.strategy.alike else exchanged

    def _pass_by_graph(self, graphed: GraphedPass, scale: float) -> Any:
        """The same, of one microbatch, as one launch; buckets go out after it."""
        batch = self.batches.take(self.done, 0)
        if batch.mask is not None or batch.target_mask is not None:
            raise UsageError("graphs: expected batches without masks or ignored labels; omit graphs")
        sums = graphed(batch.inputs, batch.targets, scale)
        self.strategy.scored(*sums)
        for unit in self.layout.units:
            self._finished(len(batch.targets), 0, unit)
        return sums[0]

    def _whole_pass(self, inputs: Any, targets: Any, scale: float) -> tuple[Any, Any]:
        """What a graph is made of: all that happens on the device between a batch and its gradients."""
        scored = self.replica.pass_placed(inputs, targets, scale, Call(True, self.seed))
        return scored.loss_sum, scored.score_sum

    def evaluate(self) -> Evaluation:
        """Return the loss, the score and the metrics on the held-out samples, which are dealt to all ranks.

        It uses the moving average of the weights, if one is kept, and the mean of the replicas, if they differ. Running
        statistics that each rank has kept for itself become their mean, unless each replica has a model of its own.
        """
        self._check_open("evaluate")
        return evaluate(self)

    def predict(self, inputs: Any, mask: Array | None = None) -> np.ndarray:
        """Compute the network's outputs on any mesh, with the weights that `evaluate` uses. The ranks share the work.

        Args:
            inputs: An array with one sample in each row, or a tuple of such arrays; the same on all ranks. If the
                samples normalise their inputs, as `Features` do, these are normalised alike.
            mask: For padded sequences, (samples, length): True at the real positions.

        Returns:
            On every rank, one row for each sample: for classes their logits, for numbers the predictions.
        """
        self._check_open("predict")
        with self._statistics_kept():
            return predict(self, inputs, mask)

    def _check_open(self, method: str) -> None:
        if self.resources.closed:
            raise UsageError(f"{method}: the trainer is closed, expected an open one; use mpitrain.load", agreed=True)

    @property
    def statistics_differ(self) -> bool:
        """Whether each rank keeps running statistics of its own."""
        own = not self.strategy.alike and self.layout.buffer_count > 0
        if self.parts is not None:
            return False
        return self.world.size > 1 and (own or any(type(layer) is BatchNorm for _, layer in leaves(self.model)))

    def weights(self) -> Iterator[tuple[str, np.ndarray]]:
        """Yield the name and a copy on the host of each parameter and buffer, as `evaluate` uses them.

        Every rank must take all of them, as `dict(trainer.weights())` does.
        """
        return self._whole(self._weight_blocks())

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Give all replicas the network that is evaluated, with the mean of their statistics, while this lasts."""
        with nullcontext() if self.strategy.alike else self._statistics_kept():
            if self.statistics_differ:
                self.mesh[OWN_SAMPLES].allreduce(self.replica.buffers, "mean")
            with self.strategy.consensus():
                yield

    @contextmanager
    def _statistics_kept(self) -> Iterator[None]:
        """Put this rank's running statistics back at the end."""
        kept = self.replica.buffers.copy()
        yield
        self.replica.buffers[...] = kept

    def gradients(self) -> dict[str, np.ndarray]:
        """Return the gradients of the last step by name, on the host. Frozen parameters have none."""
        return dict(self._whole(self._parameter_blocks(self.strategy.summed(), self.frozen)))

    def close(self) -> None:
        """Free the trainer's shared memory and plans. A second call does nothing.

        `with Trainer(...) as trainer` calls this. A trainer that `fit` has trained need not be closed.
        """
        self.batches.close()
        self.resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:  # after an error, other ranks may never come
            self.close()

    def _finished(self, samples: float, number: int, unit: str) -> None:
        """A microbatch's backward is past a unit."""
        self._computed(self.replica.unit_flops.get(unit, 0.0) * samples)
        self.collected.finished(number, unit)

    def _report_divergence(self, loss: float, own_loss_sum: Any) -> NoReturn:
        if not self.strategy.alike:
            raise Diverged(
                f"rank {self.world.rank}, step {self.done + 1}: the loss is {loss}, or the gradient is not finite; try "
                f"a smaller learning rate (--lr), or a warm-up (--warmup-steps)", agreed=False,
            )  # fmt: skip
        finite = rows(self.world, np.array([math.isfinite(float(own_loss_sum))]))
        culprits = [rank for rank in range(self.world.size) if not finite[rank]]
        where = f"the loss is {loss}, on {numbered(culprits)}" if culprits else "the gradient is not finite"
        last = f"the last finite step is {self.done}, loss {self.last_loss:.6g}" if self.done else "no step was finite"
        raise Diverged(
            f"step {self.done + 1}: {where}; {last}; try a smaller learning rate (--lr), or a warm-up (--warmup-steps)"
        )


def _is_built_in(function: Callable[..., Any]) -> bool:
    """Return whether a strategy or a loss is one of mpitrain's."""
    return str(getattr(unwrapped(function)[0], "__module__", "")).startswith("mpitrain.")


def _sums(batch: Any, name: str, by_place: bool = False) -> list[float]:
    """Return the sum of the absolute values of each array of a batch; `by_place`, later samples weigh more."""
    inputs, targets, *_ = as_batch(batch, name)
    arrays = [np.abs(array) for array in (*(inputs if isinstance(inputs, tuple) else (inputs,)), targets)]
    return [float((array.T * np.arange(1.0, len(array) + 1) if by_place else array).sum()) for array in arrays]


def _alike(world: World, samples: Any) -> tuple[float, ...]:
    """Return some numbers by which the data are known. Raise `UsageError` if they differ between ranks, which would
    train on what others hold out.

    Held-out samples are normalised by all of those to train on, so that they tell of both.
    """
    sums = []
    if samples.test_count:
        sums = _sums(samples.test_batch(slice(0, min(8, samples.test_count))), name_of(samples))
    own = np.array([samples.steps if isinstance(samples, Stream) else samples.count, samples.test_count, *sums], float)
    first = []
    if isinstance(samples, Labelled) and not samples.streamed:  # rows in another order have the same statistics
        first = _sums(samples.batch(np.arange(min(16, samples.count))), name_of(samples), by_place=True)
    table = rows(world, np.array([*own, *first]))
    others = [rank for rank in range(world.size) if not np.allclose(table[rank], table[0], rtol=1e-4, equal_nan=True)]
    if others:
        raise UsageError(
            f"{name_of(samples)}: {numbered(others)} {'has' if len(others) == 1 else 'have'} other samples than rank "
            f"0, "
            f"expected the same arrays on all ranks; if they are drawn or shuffled, give the generator a seed",
            agreed=True,
        )
    return tuple(own.tolist())


add_old_names(__name__)
