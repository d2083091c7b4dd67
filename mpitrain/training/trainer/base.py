"""What `fit` needs of a trainer, and what `Trainer` and `StepTrainer` do in the same way with their learners."""

import math
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, Self, cast

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.process.assignments import HOLDERS
from mpitrain.base.process.ownership import is_ours
from mpitrain.data.samples.schema import schema_in
from mpitrain.errors import Diverged, UsageError
from mpitrain.nn.container import descendants
from mpitrain.ops.product_precision import Products
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged
from mpitrain.training.batches.same_data import known_by
from mpitrain.training.checks.same_model import compare_rates
from mpitrain.training.description.options import OWN
from mpitrain.training.description.run import Description
from mpitrain.training.scoring.evaluation import Evaluation
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.trainer.cleanup import Resources
from mpitrain.training.trainer.keywords import grouped
from mpitrain.training.trainer.lost_changes import FixedArguments
from mpitrain.training.trainer.option_groups import Computation, Optimisation, Parallelism
from mpitrain.training.trainer.records import has_users_code
from mpitrain.training.weights.initial import schema_of_data
from mpitrain.training.weights.learner_state import Blocks, join_blocks
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.trainer.own_pace import OwnPace
    from mpitrain.training.trainer.reproducible import ReproduciblePasses


class _StepFields(NamedTuple):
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


class StepDone(_StepFields):
    """What one step of a `Trainer` did. Where replicas have models of their own, the numbers are this replica's.

    Attributes:
        step: The number of steps that are done, with this one.
        epoch: Its epoch, from 1.
        loss: The mean loss over the targets of the global batch that count, plus the `terms`.
        score: The task's score on the global batch.
        samples: The samples in the global batch.
        lr: The learning rate.
        begun: When the step began, in seconds on the world's clock.
        ended: When it ended.
        exchanged: The sums that the ranks exchanged, and the time that this took.
        met: True if it was no step: ranks that go at their own pace have waited for each other.
        waits: From when to when this rank waited for others that have parts of the same model.
        targets: The targets in the global batch that count.
        terms: By name, what modules have added to the loss in this step: the mean over the samples of the global batch.
        results: By name, the means of what the step of a `StepTrainer` has returned, and of its models' terms.
        data_waits: From when to when this rank waited for its data.
        weight: How much these numbers count in the means of all replicas, if each has a model of its own.
    """

    weight: float = 1.0
    terms: Mapping[str, float] = {}
    results: Mapping[str, float] = {}
    data_waits: tuple[tuple[float, float], ...] = ()

    @property
    def has_loss(self) -> bool:
        """Whether the step had any target that counts, or any term. If not, its `loss` and `score` are 0."""
        return bool(self.targets or self.terms)

    @property
    def data_seconds(self) -> float:
        """The time for which this rank has waited for its data."""
        return sum(end - start for start, end in self.data_waits)


class BaseTrainer(FixedArguments, ABC):
    """A run of some `learners` by name; that of a `Trainer` is called "". A subclass says how they step and evaluate.

    `fit` knows a trainer by this class alone. It calls `step` and `evaluate`, and saves the state of the
    `bound_learners`. The attributes that describe the data and the ranks are those of the `main_learner`: the first
    with an optimiser.
    """

    def __init__(self, world: World, learners: Mapping[str, BoundLearner]):
        self.world = world
        self.bound_learners = learners
        self.main_learner = next(learner for learner in learners.values() if learner.learns)
        self.resources = Resources(*(learner.resources.close for learner in learners.values()))
        self.products = Products(self.main_learner.precision)
        self.done = 0
        self.last_loss = math.nan
        self._gives_weights = False
        self._is_fitting = self._was_fitted = False
        self._first_step: int | None = None  # of this process
        self._rates_hash = 0  # of the learning rates of all steps so far
        self._asked_to_end: Callable[[], bool] | None = None  # set by `fit` while a signal may end an evaluation
        self._connect()
        self._is_left_to_program = True  # its code may run between any two steps
        self.watch_writes()

    @property
    def _is_under_way(self) -> bool:
        """Whether the trainer is expected to take more steps."""
        return self._is_fitting or not (self.resources.closed or self._was_fitted or self.done >= self.batches.last)

    def _resume_layers(self) -> None:
        """Prepare the layers for a step: they get their learners' arrays, with all that the program has changed."""
        self._was_fitted = False
        if self._first_step is None:
            self._first_step = self.done
        for learner in self.bound_learners.values():
            if not self._is_fitting:
                learner.writes.refuse_lost()
            learner.replica.resume()

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        """Let the layers compute with the trainer's weights while this lasts, also if a later one has the model."""
        with ExitStack() as stack:
            for learner in self.bound_learners.values():
                learner.replica.check_layers()
                stack.enter_context(learner.writes.with_replaced())
            self.settle_writes()
            if not self._is_fitting and self.done >= self.batches.last:
                self._check_updated()
            for learner in self.bound_learners.values():
                stack.enter_context(learner.replica.resumed())
            yield

    def _check_updated(self) -> None:
        """Raise `Diverged` if the scale of the loss has skipped each step of some learner. Collective."""
        for name, learner in self.bound_learners.items():
            if learner.update.loss_scale is None or not learner.learns:
                continue
            own = np.array([learner.has_updated, learner.update.skipped], np.int64)
            updated, skipped = self.world.allreduce(own, "max" if self.pace is None else "sum").tolist()
            if skipped and not updated and (self._first_step == 0 or skipped >= self.done):
                whose = f" of {name}" if name else ""
                raise Diverged(
                    f"fp16: each step{whose} was skipped, since its gradient was not finite, so "
                    f"the weights are the initial ones: expected more steps, in which the scale of the loss can fall; "
                    f"or use bf16"
                )

    def watch_writes(self, meets: bool = True) -> None:
        """Look out for writes into the weights, until the next step or `end_watch`. Collective if it `meets`."""
        for learner in self.bound_learners.values():
            if meets and learner.writes.is_open:
                learner.writes.end()
            learner.writes.begin(meets)

    def end_watch(self) -> None:
        """Adopt the writes since `watch_writes`. Collective."""
        for learner in self.bound_learners.values():
            if learner.writes.is_open:
                learner.replica.check_layers()
                learner.writes.end()

    def settle_writes(self, all_come: bool = True) -> None:
        """Adopt the writes so far; a watch goes on. Compare them between the ranks, if these shard or `all_come`."""
        for learner in self.bound_learners.values():
            if learner.writes.pause():
                learner.writes.begin()
            if all_come or learner.strategy.part is not None:
                learner.writes.compare(self.done, unseen=all_come and not self._is_fitting)
            elif not self._is_fitting:
                learner.writes.refuse_lost()
        self.passes.confirm_records(all_come)

    @contextmanager
    def driven_by_fit(self) -> Iterator[None]:
        """Watch no longer between all steps while this lasts, unless a subclass may write there. Collective."""
        self.end_watch()
        was_left = self._is_left_to_program
        self._is_fitting = True
        self._is_left_to_program = was_left and not is_ours(type(self))
        try:
            self.settle_writes()
            yield
        finally:
            if self.is_ahead and self.world.size == 1:  # several ranks cannot go on after an error
                with suppress(Exception):
                    self._catch_up()
            self._is_left_to_program = was_left
            self._is_fitting = False
            self._was_fitted = True
            if was_left:  # after an error, other ranks may not come here
                self.watch_writes(meets=sys.exception() is None)

    def _connect(self) -> None:
        """Take over what the learners have, after these have got their parts or other samples."""
        main = self.main_learner
        learners = self.bound_learners.values()
        self.model = main.model
        self.options = main.options
        self.seed = main.seed
        self.precision = main.precision
        self.mesh = main.mesh
        self.device = main.device
        self.passes = main.passes
        self.replica = main.replica
        self.strategy = main.strategy
        self.update = main.update
        self.partition = main.partition
        self.layout = main.layout
        self.samples = main.samples
        self.shown = main.shown
        self.form = main.form
        self.task = main.task
        self.batches = main.batches
        self.global_batch = main.global_batch
        self.steps_an_epoch = main.steps_an_epoch
        self.frozen = frozenset(
            name for one in learners for name in (one.frozen if one.learns else one.layout.parameters)
        )
        vars(self).pop("description", None)
        for one in learners:
            schema = schema_of_data(schema_in(one.samples), one.form)
            one.writes.hold(one.model, schema, one.statistics_differ, one.attributes)
            held = [*(layer for _, layer in descendants(one.model)), getattr(one, "learner", one)]
            HOLDERS.update({id(thing): self for thing in held})
        self.compare_attributes()

    @abstractmethod
    def step(self, asked: tuple[float, ...] = NOTHING) -> StepDone:
        """Train on one global batch. The sums of the numbers that the ranks have `asked` come with the result."""

    def asking(self, ask: Callable[[], tuple[float, ...]], until: int) -> Any:
        """Return what `fit` gives to `step`: the numbers of `ask`, or leave to begin the steps before `until` early."""
        return ask()

    def _catch_up(self) -> None:
        """Count the steps that a device has taken, after an error or an interrupt has ended the loop of one rank."""

    @property
    def runs_program(self) -> bool:
        """Whether a step or an evaluation calls code of the program, which may change the layers or the samples."""
        main = self.main_learner
        if self.description.own_step or has_users_code(main.replica):
            return True
        parts = self, self.samples, main.strategy.between_replicas, main.update.plain
        return self._has_programs_schedule or not all(is_ours(type(part)) for part in parts)

    @property
    def _has_programs_schedule(self) -> bool:
        """Whether the program's code gives the rate. It is asked after a step's passes, and may look at them."""
        return callable(self.main_learner.rate) or "lr" in vars(self)

    @property
    def is_ahead(self) -> bool:
        """Whether a device has got steps that are not `done` yet."""
        return False

    @abstractmethod
    def evaluate(self) -> Evaluation:
        """Return the results on the held-out samples."""

    @cached_property
    def description(self) -> Description:
        """The run in plain values, as its checkpoints store it."""
        return self.main_learner.description

    def use(self, samples: Any) -> None:
        """Train and evaluate on these `samples` from now on. They must have the shapes of the earlier ones."""
        if self.options.non_iid == OWN:
            from mpitrain.training.batches.own_samples import for_one_run

            samples = for_one_run(self.world, samples)
        shown = known_by(self.world, samples, self.mesh, self.options)
        is_watched = self.main_learner.writes.is_open
        self.end_watch()
        for learner in self.bound_learners.values():
            learner.take(samples, shown)
        self._connect()
        if is_watched:
            self.watch_writes()

    def _note_rates(self, *rates: float) -> None:
        """Add the learning rates of a step to the hash that `fit` compares between the ranks."""
        self._rates_hash = hash((self._rates_hash, *map(float, rates))) % 2**62

    def _compare_rates(self) -> None:
        """Raise `UsageError` if the program's code has given the ranks different learning rates. Collective."""
        if not is_ours(type(self)) or any(callable(one.rate) for one in self.bound_learners.values()):
            compare_rates(self.main_learner, self.done, self._rates_hash)

    def compare_attributes(self) -> None:
        """Find out whether `consensus` must exchange the attributes of custom layers. Collective."""
        for learner in self.bound_learners.values():
            learner.attributes.compare()

    def _count_steps(self, done: int) -> None:
        """Note that so many steps are `done`. Collective for ranks that train one model."""
        self.done = done
        if done.bit_count() == 1 or done == self.batches.last:  # ever more rarely
            self._compare_rates()
            self.compare_attributes()
        if self._is_left_to_program and not self.main_learner.writes.is_open:  # a replayed step may leave it open
            if self.mesh.sides["pipeline"] > 1:  # the stages compute with copies of the layers
                self.main_learner.attributes._show()
            self.watch_writes()

    @property
    def flops(self) -> float:
        """The operations that this rank has done in its steps."""
        return self.passes.flops

    @property
    def slowdown(self) -> float:
        """How many times as long this rank takes for its passes. It may be set between two steps."""
        return self.passes.clock.slowdown

    @slowdown.setter
    def slowdown(self, factor: float) -> None:
        self.passes.clock.slowdown = factor

    @property
    def pace(self) -> "OwnPace | None":
        """The passes, if each rank goes at its own pace: set their `until` to the step at which ranks are to meet."""
        return cast("OwnPace", self.passes) if self.passes.has_own_pace else None

    @property
    def parts(self) -> "ReproduciblePasses | None":
        """The passes, if the run is reproducible."""
        return cast("ReproduciblePasses", self.passes) if self.passes.is_reproducible else None

    @property
    def optimisation(self) -> Optimisation:
        """The trainer's options of this group."""
        return grouped(Optimisation, self.options, self.main_learner.given)

    @property
    def parallelism(self) -> Parallelism:
        """The trainer's options of this group."""
        return grouped(Parallelism, self.options, self.main_learner.given)

    @property
    def computation(self) -> Computation:
        """The trainer's options of this group."""
        return grouped(Computation, self.options, self.main_learner.given)

    @property
    def values(self) -> Array:
        """All parameters as one vector, in float32."""
        found = [array.ravel() for _, array in self.parameters()]
        return namespace(found[0]).concatenate(found)

    def parameters(self) -> Iterator[tuple[str, Array]]:
        """Yield the name and the present value of each parameter, in float32. Every rank must take all of them."""
        with ExitStack() as stack:
            for learner in self.bound_learners.values():
                stack.enter_context(learner.writes.with_replaced())
            self.settle_writes(all_come=False)
            blocks = chain.from_iterable(one.parameter_blocks() for one in self.bound_learners.values())
            yield from ((name, self.device.xp.asarray(array)) for name, array in join_blocks(blocks, self._shapes))

    def weights(self) -> Iterator[tuple[str, np.ndarray]]:
        """Yield the name and a copy on the host of each parameter and buffer, as `evaluate` uses them.

        The state that custom layers keep on `self` follows. Every rank must take all of them, as
        `dict(trainer.weights())` does.
        """
        for name, array in join_blocks(self._weight_blocks(), self._shapes):
            self.bound_learners.get(name.partition(".")[0], self.main_learner).writes.note_given(name, array)
            yield name, array
        yield from self.attribute_weights().items()

    def attribute_weights(self, all_come: bool = False) -> dict[str, np.ndarray]:
        """Return those of the `weights` that hold the attributes of custom layers, in new memory. Collective."""
        learners = self.bound_learners.values()
        found = (one.attributes.weights(one.shapes, partial(one.take_outputs, self.done), all_come) for one in learners)
        return {name: array.copy() for arrays in found for name, array in arrays.items()}

    def _weight_blocks(self, but: Collection[str] = (), to_all: bool = True) -> Blocks:
        """Yield the `weights` as `BoundLearner.weight_blocks` does. A subclass may have its own `consensus`."""
        with ExitStack() as stack:
            for learner in self.bound_learners.values():
                stack.enter_context(learner.statistics_kept())
            is_nested = self._gives_weights  # an overridden `consensus` may ask for the weights itself
            if not is_nested:
                self._gives_weights = True
                stack.callback(setattr, self, "_gives_weights", False)
            stack.enter_context(BaseTrainer.consensus(self) if is_nested else self.consensus())
            for learner in self.bound_learners.values():
                yield from learner.weight_blocks(but, to_all)

    def gradients(self) -> dict[str, np.ndarray]:
        """Return the gradients of each model's last update by name, on the host. Frozen parameters have none."""
        learning = (one for one in self.bound_learners.values() if one.learns)
        blocks = chain.from_iterable(one.parameter_blocks(one.strategy.summed(), one.frozen) for one in learning)
        return dict(join_blocks(blocks, self._shapes))

    @property
    def _shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of all parameters and buffers, in the order of `weights`."""
        return {name: shape for one in self.bound_learners.values() for name, shape in one.shapes.items()}

    @property
    def held_out_count(self) -> int:
        """The number of samples that `evaluate` takes."""
        return min(int(self.samples.test_count), self.options.eval_samples or sys.maxsize)

    @property
    def statistics_differ(self) -> bool:
        """Whether each rank keeps running statistics of its own."""
        return any(learner.statistics_differ for learner in self.bound_learners.values())

    def _statistics_differ_in(self, learner: BoundLearner) -> bool:
        """Return whether a learner's statistics differ between ranks. Of an only learner, a subclass may decide."""
        return self.statistics_differ if len(self.bound_learners) == 1 else learner.statistics_differ

    def lr(self, step: int) -> float:
        """Return the learning rate of a `step`, from 0; of several learners, that of the first with an optimiser."""
        return self.main_learner.lr(step)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Give all replicas the weights that are evaluated, with the mean of their statistics, while this lasts."""
        with ExitStack() as stack:
            for learner in self.bound_learners.values():
                stack.enter_context(learner.writes.with_replaced())
            self.settle_writes(all_come=False)
            for learner in self.bound_learners.values():
                stack.enter_context(learner.writes.giving())
                stack.enter_context(learner.consensus(self._statistics_differ_in(learner)))
            yield

    def _check_open(self, method: str) -> None:
        if self.resources.closed:
            raise UsageError(f"{method}: the trainer is closed, expected an open one; use mpitrain.load", agreed=True)

    def close(self) -> None:
        """Free the trainer's shared memory and plans. A second call does nothing.

        `with Trainer(...) as trainer` calls this. A trainer that `fit` has trained need not be closed.
        """
        for learner in self.bound_learners.values():
            if learner.writes.pause(meets=False):
                learner.writes.begin(meets=False)
            learner.batches.close()
        self.resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:  # after an error, other ranks may never come
            self.close()
