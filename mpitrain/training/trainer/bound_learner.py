"""One learner of a run on one rank: a network bound to its loss, optimiser, strategy, data and state."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.messages.spelling import worded
from mpitrain.base.process.ownership import is_ours
from mpitrain.data import Form
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import schema_in
from mpitrain.errors import UsageError
from mpitrain.nn.container import leaves
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.marks import marks_of
from mpitrain.optim import SCHEDULES
from mpitrain.optim.loss_scale import LEAST_SCALE
from mpitrain.parallel.copies import Copies, Sharing, misaligned
from mpitrain.parallel.mesh import OWN_PARAMETERS, OWN_SAMPLES
from mpitrain.parallel.strategies.sharded import gather_range
from mpitrain.parallel.traffic import Traffic
from mpitrain.training.description.run import Description
from mpitrain.training.trainer.assembly import assemble, task_for
from mpitrain.training.trainer.attributes import LayerAttributes
from mpitrain.training.trainer.cleanup import Resources
from mpitrain.training.trainer.descent import Descent, LineSearch
from mpitrain.training.trainer.diagnosis import largest_magnitude, squared_norm
from mpitrain.training.trainer.ingredients import Ingredients
from mpitrain.training.trainer.same_model import check_one_model
from mpitrain.training.trainer.start import Start
from mpitrain.training.trainer.survivors import survivors_of
from mpitrain.training.trainer.unused import UnusedParameters
from mpitrain.training.trainer.write_watch import WriteWatch
from mpitrain.world import World

Blocks = Iterator[tuple[str, np.ndarray]]
"""Arrays in flat blocks of some megabytes on the host, each with the name of its array, and valid until the next."""


def join_blocks(blocks: Blocks, shapes: Mapping[str, tuple[int, ...]]) -> Iterator[tuple[str, np.ndarray]]:
    """Put parameters and buffers together from their blocks, in new memory."""
    done = 0
    for name, block in blocks:
        if not done:
            whole = np.empty(math.prod(shapes[name]), block.dtype)
        whole[done : done + block.size] = block
        done += block.size
        if done == whole.size:
            done = 0
            yield name, whole.reshape(shapes[name])


class BoundLearner:
    """The learner that a `run` describes, made of the `given` ingredients. Making it and its methods are collective.

    Attributes:
        given: The ingredients, without the samples and the initial weights, which may be large.
        frozen: The names of the parameters that do not learn.
        layout: That of the others on this rank, without padding.
        descent: Takes its steps, with the passes and the strategy.
        shown: Some numbers by which the samples are known.
        positions: The number of predictions that a sample has.
        largest_at_start: The largest magnitude among this rank's initial weights, by which a divergence is known.
        squares_at_start: The sum of their squares, for the same purpose.
        first_loss: The loss of the first step in this process, likewise.
        attributes: What the custom layers keep on `self`.
        traffic: The bytes that its strategy has sent in the steps of this process.
        writes: Adopts what the program writes into the weights between two steps.
        survivors: Knows the living ranks, if the training goes on after the faults of virtual ranks; else None.
    """

    def __init__(self, world: World, run: Description, given: Ingredients):
        self.world, self.resources = world, Resources()
        self._asked = run.options
        self.traffic = Traffic()
        self.attributes = LayerAttributes(given.model)
        self.split_at_start: Mapping[str, Any] = {}  # of the run that has trained the first weights
        self._set_up(run, given)

    def _set_up(self, run: Description, given: Ingredients) -> None:
        parts = assemble(self.world, run, given, self.traffic)
        run, given, self.split_at_start = parts.run, parts.given, self.split_at_start or parts.split
        self._run, self.passes, self.positions = run, parts.passes, parts.positions
        self.given, self.model, self.options = given._replace(samples=None, initial=None), given.model, run.options
        self.seed, self.precision = run.options.seed, run.options.precision
        self.passes.clock.slowdown = float(given.slowdown)
        self.mesh, self.together = self.passes.mesh, self.passes.together
        self.replica, self.strategy = self.passes.replica, self.passes.strategy
        self.partition, self.device, self.update = self.replica.partition, self.replica.device, self.strategy.update
        is_alike = self.strategy.alike and not self.passes.has_own_pace
        has_all_weights = is_alike and self.strategy.part is None and self.mesh.size(OWN_PARAMETERS) == 1
        self.attributes.bind(self.mesh, self.partition, self.device.xp, has_all_weights)
        self.frozen = frozenset(self._run.learners[0].frozen)
        self.layout = self.partition.unpadded
        self.resources.add(self.strategy.close, self.partition.close, self.replica.frozen.close)
        self._vectors = {
            name: getattr(self.strategy._between_replicas, name) for name in ("values", "gradients", "masters")
        }
        self.largest_at_start = largest_magnitude(self.strategy.masters)
        self.squares_at_start = squared_norm(self.strategy.masters)
        self.first_loss = math.nan
        self._has_updated = False  # in this process
        self.writes = WriteWatch(self.mesh, self.strategy, self.replica, run.options.weights == "shared")
        self._before_mean: tuple[Array, Array] | None = None  # the buffers of this rank, and their mean
        self.unused = UnusedParameters(self.passes, self.model, self.frozen) if self.replica.terms.has_modules else None
        self.take(parts.samples, parts.shown)
        self.strategy._between_replicas._watch_attributes()
        self.hold_copies_together(every=False)
        check_one_model(self)
        self.survivors = survivors_of(self)

    def stand_in_for_crashed(self) -> None:
        """Let the mean of all models be that of the living ranks, if faults have ended some. Collective."""
        if self.survivors is not None:
            self.survivors.stand_in()

    def hold_copies_together(self, every: bool) -> None:
        """Let copies of parameters follow the first in each step: `every` one, or those that could drift apart."""
        strategy, sharings = self.strategy, self.partition.sharings
        between = strategy._between_replicas
        self._unifies_always = every or not (is_ours(type(between)) and is_ours(type(self.update.plain)))
        sums_norms = self.update._needs.norms and (strategy.part is not None or self.partition.group.size > 2)
        if not (self._unifies_always or strategy.feedback or hasattr(between, "compressor")):
            has_orders = max(strategy.world.size, between.world.size) > 2 or sums_norms  # a + b is b + a
            has_orders &= not self.options.reproducible
            algorithm = "" if sums_norms or not strategy.alike else strategy.algorithms
            sharings = misaligned(sharings, self.partition.layout, algorithm) if has_orders else []
        copies = self.copies(sharings) if sharings else None
        self._unifies_always |= sums_norms
        self.update.copies = copies if strategy.alike or (between is not strategy and strategy.world.size > 2) else None
        self._drifting = copies if self._unifies_always or not strategy.alike else None

    def copies(self, sharings: Sequence[Sharing]) -> Copies:
        """Return the copies that some `sharings` have in the strategy's vectors."""
        return Copies(sharings, self.partition.layout, self.strategy.world, self.strategy.part)

    def unify_copies(self, after_step: bool = False) -> None:
        """Give the copies of each parameter the values of the first, unless equal gradients keep them equal."""
        if self._drifting is not None and (self._unifies_always or self.strategy._has_mixed or not after_step):
            self._drifting.unify(self.strategy.masters)
            self.strategy.publish()

    def replace(self, start: Start, frozen: frozenset[str]) -> None:
        """Free the learner's parts, and make them for its network as it is now, with these `frozen` parameters."""
        self.close()
        self._set_up(
            self._run, self.given._replace(samples=start.samples, mesh=self.mesh, initial=start, frozen=frozen)
        )

    def plan_again(self, chosen: str, weights: Mapping[str, Array]) -> None:
        """Make the parts anew on the mesh that the planner has `chosen` earlier, if that still suits the ranks."""
        self.close()
        start = Start({name: weights[name] for name in self.partition.whole.shapes}, self.samples)
        run = replace(self._run, options=replace(self._asked, chosen=chosen))
        self._set_up(run, self.given._replace(samples=self.samples, initial=start, frozen=self.frozen))

    def take(self, samples: Any, shown: tuple[float, ...]) -> None:
        """Train on these `samples` from now on."""
        task = self.given.task
        self.samples, self.shown = samples, shown
        self.batches = self.passes.deal(samples, task.ignored_label)
        self.replica.slab = self.batches.slab
        if task._loss.sees_whole_batch:
            self.batches.keep_padding()
        self.descent = (LineSearch if self.update.repeats_passes else Descent)(self.passes, self.batches, self.unused)
        self.task = task_for(task, samples).per_number(self.batches.numbers_in_prediction)
        self.global_batch, self.steps_an_epoch = self.batches.global_batch, self.batches.steps_an_epoch
        described = all(hasattr(samples, name) for name in ("kind", "shape", "classes"))
        self.form = Form.of(samples) if described else None
        self.scaling = Scaling.of(self.form, schema_in(samples))
        self.replica.use(self.model, self.task, self.scaling)
        if self.passes.replay is not None:
            self.passes.replay.forget()

    @property
    def description(self) -> Description:
        """The run of this learner alone, in plain values."""
        options = replace(self._run.options, global_batch=self.global_batch or None, data=self.batches.name)
        return replace(self._run, options=options, steps=self.batches.steps)

    def lr(self, step: int) -> float:
        """Return the learning rate of a `step`, from 0. A program's function may count its calls: ask once a step."""
        lr, steps, options = self.given.lr, self.batches.steps, self.options
        if callable(lr):
            return lr(step, steps)
        return SCHEDULES[options.schedule or "constant"](lr, step, steps, min(options.warmup_steps or 0, steps // 2))

    def check_schedule(self, step: int) -> None:
        """Raise `UsageError` for a `step`, from 0, after the end of a schedule that has fallen to 0 by then."""
        if self.options.schedule not in (None, "constant", "step") and step >= self.batches.steps:
            raise UsageError(
                f"step {step + 1}: {self._run.given('schedule')} has ended with step {self.batches.steps}, expected "
                f"enough {worded('--epochs', 'epochs')} for all steps; give the trainer more",
                agreed=not self.passes.has_own_pace,
            )

    def check_vectors(self) -> None:
        """Raise `UsageError` if the strategy has new vectors: network and optimiser would never hear of them.

        Likewise if it keeps state that no checkpoint can hold. Call this after each step.
        """
        strategy = self.strategy._between_replicas
        for name, vector in self._vectors.items():
            if getattr(strategy, name) is not vector:
                raise UsageError(
                    f"strategy {type(strategy).__name__}: self.{name} is another array now: expected a change in "
                    f"place, as in self.{name}[...] = new"
                )
        if strategy._attributes is not None:
            strategy._attributes.count_step()

    def has_diverged(self, loss: float, updated: bool) -> bool:
        """Return whether a step's loss or gradient was not finite, unless a scale of the loss explains that."""
        if math.isnan(self.first_loss) and math.isfinite(loss):
            self.first_loss = loss
        self._has_updated |= updated
        may_overflow = self.update.loss_scale is not None and self.update.scale >= LEAST_SCALE
        return not (math.isfinite(loss) and (updated or may_overflow))

    def has_skipped_all(self, done: int) -> bool:
        """Return whether the run ends when so many steps are `done`, and the scale of the loss has skipped each."""
        return not self._has_updated and self.update.skipped >= done == self.batches.last

    def parameter_blocks(self, own: Array | None = None, but: Collection[str] = (), to_all: bool = True) -> Blocks:
        """Yield the parameters, `but` for some, from a vector like `masters`: `to_all` ranks, or only to rank 0."""
        strategy = self.strategy
        own = strategy.masters if own is None else own
        if not to_all and self.mesh.at["data"] and self.mesh.sides["shard"] > 1:  # the first replica has all
            return iter(())
        of = partial(strategy.whole, own) if to_all else partial(gather_range, strategy, own)
        return self.partition.blocks(own, of, self.replica.frozen, but, to_all)

    def weight_blocks(self, but: Collection[str] = (), to_all: bool = True) -> Blocks:
        """Yield the parameters, `but` for some, and the buffers. Within `consensus`, they are those to evaluate."""
        yield from self.parameter_blocks(but=but, to_all=to_all)
        buffers = to_host(self.partition.gathered_buffers(self.replica.buffers))
        for name, array in self.partition.whole.named_buffers(buffers).items():
            yield name, array.ravel()
        yield from marks_of(self.model).items()

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of the arrays that `weight_blocks` yields, in their order."""
        return self.partition.whole.shapes | {name: mark.shape for name, mark in marks_of(self.model).items()}

    def attribute_weights(self) -> dict[str, np.ndarray]:
        """Return the weights that hold all attributes of custom layers, in new memory."""
        return {name: array.copy() for name, array in self.attributes.weights(self.shapes).items()}

    @property
    def is_replicated(self) -> bool:
        """Whether each replica has masters for the same parameters as this rank. They may be a shard."""
        return self.strategy.part is None or self.mesh.sides["shard"] > 1

    @property
    def learns(self) -> bool:
        """Whether it has an optimiser."""
        return True

    @property
    def statistics_differ(self) -> bool:
        """Whether the ranks may have different running statistics in some layer of the whole model."""
        if self.options.reproducible or self.world.size == 1 or not self.partition.whole.buffers:
            return False
        summed = sum(len(one.buffers()) for _, one in leaves(self.model) if declaration_of(one).sums_statistics)
        return summed < len(self.partition.whole.buffers) or not self._run.exchange.one_model

    def mean_statistics(self) -> Array:
        """Return the mean of the ranks' running statistics: a robust one, if any. Equal ones keep their bits."""
        buffers, xp = self.own_statistics().copy(), self.device.xp
        robust_mean = self.strategy._between_replicas._robust_mean
        trusted = OWN_SAMPLES if robust_mean is None else OWN_SAMPLES[1:]
        for sides, weight in ((("sequence", "space"), 1.0), (trusted, self.passes.weight())):
            if (ranks := self.mesh[sides]).size > 1 and buffers.size:
                highest, minus_lowest = ranks.allreduce(xp.stack([buffers, -buffers]), "max")
                mean = ranks.allreduce(buffers * float(weight), "mean")
                buffers[...] = xp.where(highest == -minus_lowest, buffers, mean)
        return robust_mean(buffers) if robust_mean is not None and buffers.size else buffers

    def average_statistics(self) -> None:
        """Replace the running statistics by their `mean_statistics`."""
        self.restore_buffers()
        buffers = self.replica.buffers
        own = buffers.copy()
        buffers[...] = self.mean_statistics()
        means = self.layout.named_buffers(buffers)
        norms = {path for path, layer in leaves(self.model) if is_ours(type(layer))}
        for name, array in self.layout.named_buffers(own).items():
            if name.rpartition(".")[0] in norms:  # a batch norm goes on from the mean
                array[...] = means[name]
        self._before_mean = own, buffers.copy()

    def own_statistics(self) -> Array:
        """Return the buffers with which the training goes on: a custom layer may keep a queue, for example."""
        if self._before_mean is None:
            return self.replica.buffers
        own, mean = self._before_mean
        return self.device.xp.where(self.replica.buffers == mean, own, self.replica.buffers)

    def restore_statistics(self) -> None:
        """Give the layers the buffers and attributes with which this rank takes its next step."""
        self.restore_buffers()
        self.attributes.before_step()

    def restore_buffers(self) -> None:
        """Give custom layers the buffers that they had before `average_statistics`, unless these have changed since."""
        if self._before_mean is not None:
            self.replica.buffers[...] = self.own_statistics()
            self._before_mean = None

    @contextmanager
    def consensus(self, statistics_differ: bool) -> Iterator[None]:
        """Give all replicas the network that is evaluated, with the mean of their statistics, while this lasts."""
        is_watched = self.writes.pause()
        self.stand_in_for_crashed()
        with nullcontext() if self.strategy.alike else self.statistics_kept():
            if statistics_differ:
                self.average_statistics()
            with self.attributes.in_common(), self.strategy.consensus():
                self.unify_copies()
                if is_watched:
                    self.writes.begin()
                yield
                self.writes.pause()
        if is_watched:
            self.writes.begin()

    @contextmanager
    def statistics_kept(self) -> Iterator[None]:
        """Put this rank's running statistics back at the end."""
        kept = self.replica.buffers.copy(), self._before_mean
        try:
            with self.attributes.own_kept():
                yield
        finally:
            self.replica.buffers[...], self._before_mean = kept

    def close(self) -> None:
        """Free the learner's shared memory and plans. A second call does nothing."""
        self.batches.close()
        self.resources.close()
