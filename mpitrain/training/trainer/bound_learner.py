"""One learner of a run on one rank: a network bound to its loss, optimiser, strategy, data and state."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from mpitrain.base.array import Array
from mpitrain.base.messages.spelling import named, worded
from mpitrain.data import Form
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import schema_in
from mpitrain.errors import UsageError
from mpitrain.optim import SCHEDULES
from mpitrain.optim.loss_scale import LEAST_SCALE
from mpitrain.parallel.mesh import OWN_PARAMETERS
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.traffic import Traffic
from mpitrain.training.batches import StreamBatches
from mpitrain.training.checks.diagnosis import largest_magnitude, squared_norm
from mpitrain.training.checks.same_model import check_one_model
from mpitrain.training.description.run import Description
from mpitrain.training.description.words import OF_THE_EXCHANGE
from mpitrain.training.trainer.assembly import assemble, task_for
from mpitrain.training.trainer.cleanup import Resources
from mpitrain.training.trainer.executor import Executor
from mpitrain.training.trainer.ingredients import Ingredients, shield
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.replayed_steps import ReplayedSteps
from mpitrain.training.weights.exported_state import Change, Outputs
from mpitrain.training.weights.initial import start_of
from mpitrain.training.weights.layer_state import LayerAttributes
from mpitrain.training.weights.learner_state import LearnerState
from mpitrain.training.weights.start import Start
from mpitrain.world import World


class BoundLearner(LearnerState):
    """The learner that a `run` describes, made of the `given` ingredients. Making it and its methods are collective.

    Attributes:
        given: The ingredients, without the samples and the initial weights, which may be large.
        executor: Does the parts of its steps, unless a faster one takes them.
        shown: Some numbers by which the samples are known.
        traffic: The bytes that its strategy has sent in the steps of this process.
    """

    passes: Passes
    between_jobs: Maker | None = None  # in a joined run: the strategy by which its jobs meet

    def __init__(self, world: World, run: Description, given: Ingredients):
        self.world = world
        self.resources = Resources()
        self._asked = run.options
        self.traffic = Traffic()
        self.attributes = LayerAttributes(given.model)
        self.split_at_start: Mapping[str, Any] = {}  # of the run that has trained the first weights
        if self.attributes.has_layers:  # for `take_outputs`: by the first checkpoint, the installation may have changed
            import mpitrain.training.checks.same_outputs  # noqa: F401
        self._set_up(run, given)

    def _set_up(self, run: Description, given: Ingredients) -> None:
        parts = assemble(self.world, run, given, self.traffic)
        run = parts.run
        given = parts.given
        self.split_at_start = self.split_at_start or parts.split
        self.passes = parts.passes
        self.positions = parts.positions
        self.given = given._replace(samples=None, initial=None)
        self.rate = given.lr
        self.passes.clock.slowdown = float(given.slowdown)
        self._hold(run, given.model, self.passes.mesh, self.passes.replica, self.passes.strategy)
        is_alike = self.strategy.alike and not self.passes.has_own_pace
        has_all_weights = is_alike and self.strategy.part is None and self.mesh.size(OWN_PARAMETERS) == 1
        self.attributes.bind(self.mesh, self.partition, self.device.xp, has_all_weights)
        self.resources.add(self.passes.close, self.strategy.close, self.partition.close, self.replica.frozen.close)
        self._vectors = {
            name: getattr(self.strategy.between_replicas, name) for name in ("values", "gradients", "masters")
        }
        self.largest_at_start = largest_magnitude(self.strategy.masters)
        self.squares_at_start = squared_norm(self.strategy.masters)
        self.first_loss = math.nan
        self.has_updated = False  # in this process
        self.unused = None
        if self.replica.terms.has_modules:
            from mpitrain.training.trainer.unused import UnusedParameters

            self.unused = UnusedParameters(self.passes, self.model, self.frozen)
        self.take(parts.samples, parts.shown)
        self.strategy.between_replicas.watch_attributes()
        self.hold_copies_together(every=False)
        check_one_model(self)
        self.survivors = None
        if (job := shield(self.mesh.world)) is not None:
            from mpitrain.training.weights.survivors import survivors_of

            self.survivors = survivors_of(job, self.mesh, self.replica, self.strategy, run.own_step)

    def take_outputs(self, done: int, world: World, change: Change) -> Outputs | None:
        """Take the model's outputs after a change of its custom layers' attributes; None if no trial can run."""
        from mpitrain.training.checks.same_outputs import take_outputs

        return take_outputs(self, done, world, change)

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

    def train_synchronously(self) -> None:
        """Make the parts anew with the strategy `sync`. The strategy so far is the one `between_jobs` from now on."""
        start = start_of(self.world, self.model, None, (), self.samples)._replace(notes=(), warnings=())
        self.close()
        self.between_jobs = self.given.strategy
        run = replace(self._run, options=replace(self._run.options, strategy="sync"))
        making = Maker(DataParallel).with_fitting(
            **{key: self.between_jobs.arguments.get(key) for key in OF_THE_EXCHANGE}
        )
        self._set_up(
            run,
            self.given._replace(
                samples=self.samples, mesh=self.mesh, strategy=making, initial=start, frozen=self.frozen
            ),
        )

    def count_replicas_equally(self) -> None:
        """Take replica_weights="equal" from now on, as a stored run has."""
        self._run = replace(self._run, options=replace(self._run.options, replica_weights="equal"))
        self.options = self.passes.options = self._run.options
        self.take(self.samples, self.shown)

    def take(self, samples: Any, shown: tuple[float, ...]) -> None:
        """Train on these `samples` from now on."""
        task = self.given.task
        self.samples = samples
        self.shown = shown
        self.batches = self.passes.deal(samples, task.ignored_label)
        self.replica.slab = self.batches.slab
        if task.objective.sees_whole_batch:
            self.batches.keep_padding()
        self.executor = Executor(self.passes, self.batches, self.unused)
        if self.update.repeats_passes:
            from mpitrain.training.trainer.line_search import LineSearch

            self.executor = LineSearch(self.passes, self.batches, self.unused)
        self.task = task_for(task, samples).per_number(self.batches.numbers_in_prediction)
        self.global_batch = self.batches.global_batch
        self.steps_an_epoch = self.batches.steps_an_epoch
        described = all(hasattr(samples, name) for name in ("kind", "shape", "classes"))
        self.form = Form.of(samples) if described else None
        self.scaling = Scaling.of(self.form, schema_in(samples))
        self.replica.use(self.model, self.task, self.scaling)
        if self.passes.replay is not None:
            self.passes.replay.forget()

    def faster_executor(self) -> Executor | None:
        """Return an executor that takes ordinary steps with less work of Python, if one suits this learner."""
        parts = self.passes, self.batches, self.unused
        if self.update.repeats_passes or isinstance(self.batches, StreamBatches):
            return None
        if self.device.on_host:
            return ReplayedSteps(*parts, self.writes.is_passive) if ReplayedSteps.suits(*parts[:2]) else None
        if (measurable := self.strategy.measurable()) is not None:
            from mpitrain.training.trainer.graphed_updates import GraphedUpdates

            return GraphedUpdates(*parts, measurable) if GraphedUpdates.suits(self.passes) else None
        from mpitrain.training.trainer.steps_ahead import StepsAhead

        return StepsAhead(*parts) if StepsAhead.suits(self.passes) else None

    def lr(self, step: int) -> float:
        """Return the learning rate of a `step`, from 0. A program's function may count its calls: ask once a step."""
        lr = self.rate
        steps = self.batches.steps
        options = self.options
        if callable(lr):
            return lr(step, steps)
        warmup = min(options.warmup_steps or 0, steps // 2)
        least = (options.min_lr or 0.0) if step >= warmup else 0.0
        return least + SCHEDULES[options.schedule or "constant"](lr - least, step, steps, warmup)

    def check_schedule(self, step: int) -> None:
        """Raise `UsageError` for a `step`, from 0, after the end of a schedule that has fallen to its last rate."""
        if self.options.schedule not in (None, "constant", "step") and step >= self.batches.steps:
            length = named("schedule_steps") if self.options.schedule_steps else worded("--epochs", "epochs")
            raise UsageError(
                f"step {step + 1}: {self._run.given('schedule')} has ended with step {self.batches.steps}, expected "
                f"enough {length} for all steps; give the trainer more",
                agreed=not self.passes.has_own_pace,
            )

    def after_update(self) -> None:
        """Give copies of parameters equal values, and the replicas their mean statistics if the strategy wants that."""
        self.unify_copies(after_step=True)
        if self.executor.between.wants_mean_statistics and self.statistics_differ:
            self.average_statistics()

    def check_vectors(self) -> None:
        """Raise `UsageError` if the strategy has new vectors: network and optimiser would never hear of them.

        Likewise if it keeps state that no checkpoint can hold. Call this after each step.
        """
        strategy = self.strategy.between_replicas
        for name, vector in self._vectors.items():
            if getattr(strategy, name) is not vector:
                raise UsageError(
                    f"strategy {type(strategy).__name__}: self.{name} is another array now: expected a change in "
                    f"place, as in self.{name}[...] = new"
                )
        if strategy.custom_attributes is not None:
            strategy.custom_attributes.count_step()

    def has_diverged(self, loss: float, updated: bool) -> bool:
        """Return whether a step's loss or gradient was not finite, unless a scale of the loss explains that."""
        if (between := self.strategy.between_replicas).sits_out:
            return False
        if math.isnan(self.first_loss) and math.isfinite(loss):
            self.first_loss = loss
        self.has_updated |= updated
        may_overflow = self.update.loss_scale is not None and self.update.scale >= LEAST_SCALE
        if not math.isfinite(loss) or updated or may_overflow:
            return not math.isfinite(loss)
        # The `learn` of a model of its own may have chosen to take no step.
        return between.alike or self.update.has_refused or not self.update.are_finite(between.gradients)

    def has_skipped_all(self, done: int) -> bool:
        """Return whether the run ends when so many steps are `done`, and the scale of the loss has skipped each."""
        return not self.has_updated and self.update.skipped >= done == self.batches.last

    def close(self) -> None:
        """Free the learner's shared memory and plans. A second call does nothing."""
        self.batches.close()
        self.resources.close()
