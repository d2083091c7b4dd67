"""A learner of a `StepTrainer`: its forward is whatever loss the program's step gives it.

So a learner has its own strategy, buckets, update and state, all as in a run of one network. Its layers have paths that
begin with its name, such as `critic.fc1`: those seed their weights, and name them in a checkpoint.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, towards
from mpitrain.engines.agreement import agreed
from mpitrain.errors import Diverged, UsageError
from mpitrain.models.task import Task
from mpitrain.nn.container import joined
from mpitrain.nn.first_nan import NanSearch
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.marks import copy_marks
from mpitrain.nn.modules.module import Module
from mpitrain.nn.selection import frozen_parameters, select
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.traced import is_array, is_inexact, mapped, plain
from mpitrain.optim import Optimiser
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy
from mpitrain.parallel.update import Update
from mpitrain.training.checks.coupling_probes import LessonProbe
from mpitrain.training.checks.diagnosis import Diagnosis, symptom_of
from mpitrain.training.description.network import describe_network
from mpitrain.training.description.run import LearnerDescription
from mpitrain.training.trainer.assembly import checked_group
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.trainer.keywords import translated
from mpitrain.training.trainer.learner import Learner
from mpitrain.training.trainer.lost_changes import RATE
from mpitrain.training.trainer.passes import wait_for_passes
from mpitrain.training.weights.inherited_state import join_attributes
from mpitrain.training.weights.initial import Initial, start_of
from mpitrain.training.weights.start import Start
from mpitrain.world import World


class Lesson(NamedTuple):
    """What an `Objective` takes in the place of a batch: some code, and what to call it with."""

    code: Callable[..., object]
    arguments: tuple[Any, ...]


class Objective(Module):
    """A module that has these networks as its layers, and runs the code of the `Lesson` that it is called with."""

    def __init__(self, **networks: Layer):
        vars(self).update(networks)

    def __call__(self, lesson: Any) -> Array:  # type: ignore[override]
        if isinstance(lesson, Lesson):  # else it is the sample by which a trainer counts operations
            lesson.code(*lesson.arguments)
        return np.zeros(1)


class NoUpdate(Strategy):
    """The strategy of a network that takes no gradients. It only holds the weights."""

    def __init__(self, world: World, layout: Layout, updating: Callable[..., Update], *, seed: int, dtype: Any):
        super().__init__(world, layout)
        self.hold(updating, seed, dtype)
        self.gradients = namespace(self.values).empty(layout.count, dtype)  # never written


WITHOUT_UPDATES: Mapping[str, Any] = {
    "optimiser": Optimiser,
    "lr": 0.0,
    "strategy": NoUpdate,
    "algorithm": "auto",
    "topology": None,
    "compress": None,
    "explain": False,
    "shard": None,
    "weights": "own",
}
"""The keywords of a learner without an optimiser."""


class Learnt(NamedTuple):
    """What one update did: the mean `loss`, the exchange, and this rank's sums of the terms that the network added."""

    loss: float
    exchanged: Exchanged
    terms: Mapping[str, Any]


class StepLearner(BoundLearner):
    """Holds one network of a `StepTrainer`, and updates it by the losses that it is given. Collective to make.

    Args:
        world: The ranks that train.
        name: The learner's name.
        learner: The network and its options.
        initial: The weights to start from, by their names within the network.
        samples: The data of the run.
        keywords: The options that all learners share.
    """

    def __init__(
        self,
        world: World,
        name: str,
        learner: Learner,
        initial: Initial,
        samples: Any,
        keywords: Mapping[str, Any],
    ):
        self.name = name
        self.network = learner.network
        self.learns = learner.optimiser is not None
        self._last_loss = math.nan
        self.learner = learner
        self._known_rate = learner.lr
        own = learner.optimisation
        join_attributes(world, self.network)
        try:  # on the network itself, so that errors have the names that the program knows
            start = start_of(world, self.network, initial, learner.reinitialise, samples, matches=False)
            frozen = frozen_parameters(self.network, _below("", own.freeze)) if self.learns else ()
            for group in own.groups:
                select(self.network, checked_group(group)[0], "groups")
        except UsageError as error:
            raise UsageError(f"learner {name}: {error}", error.agreed) from None
        weights = {joined(name, key): start.weights[key] for key in start.weights}
        notes, warnings = ([f"learner {name}: {line}" for line in some] for some in (start.notes, start.warnings))
        own = replace(own, groups=[one._replace(patterns=_below(name, one.patterns)) for one in own.groups])
        keywords = {**keywords, **vars(own), "initial": Start(weights, samples, notes, warnings)}
        keywords |= {"optimiser": learner.optimiser, "lr": learner.lr} if self.learns else WITHOUT_UPDATES
        objective = Objective(**{name: self.network})
        run, given = agreed(world, lambda: translated(world, objective, Task(_no_loss), samples, keywords))
        given = given._replace(frozen=frozenset(joined(name, one) for one in frozen))
        super().__init__(world, replace(run, own_step=True), given)
        self._probe = LessonProbe(self.replica, self.world)

    def check_rate(self) -> None:
        """Raise `UsageError` if the program has set the `lr` of the learner since the trainer has read it."""
        if self.learner.lr != self._known_rate:
            raise UsageError(f"{self.name}.lr was set after the trainer was made, which has no effect: {RATE}")

    def take(self, samples: Any, shown: tuple[float, ...]) -> None:
        super().take(samples, shown)
        self.replica.own(self.network, self.scaling)

    @property
    def described(self) -> LearnerDescription:
        """The learner in plain values, as a checkpoint stores it."""
        run = self.description
        options = {
            name: getattr(run.options, name)
            for name in ("lr", "clip", "average", "schedule", "warmup_steps", "min_lr")
            if self.learns
        }
        return run.learners[0]._replace(name=self.name, network=describe_network(self.network), options=options)

    def learn(
        self, loss: Callable[..., Array], arguments: tuple[Any, ...], call: Call, samples: int, lr: float
    ) -> Learnt:
        """Update the network by the mean of a loss over the global batch, which has so many `samples`. Collective."""
        strategy = self.strategy
        accumulator = self.passes.gradients
        objective = self.partition.stage.parts[0]
        assert call.samples is not None
        strategy.begin(call.step)
        if fault := self._probe.couples(loss, arguments, call, samples, partial(self._try_loss, loss)):
            raise UsageError(f"{self.name}.learn: {fault}", agreed=True)
        self.replica.terms.begin()
        own = {at: one for at, one in enumerate(arguments) if isinstance(one, list | dict)}  # which it may fill
        arguments = tuple(None if at in own else mapped(plain, one) for at, one in enumerate(arguments))
        lesson = Lesson(partial(self._add_loss, loss, len(call.samples), own), arguments)
        weight = self.batches.sample_weight(call.step)
        call = call._replace(sample_weight=self.update.scale * weight / (samples or 1))
        _, recording = objective.forward(lesson, call)
        self.adopt_writes()
        loss_sum = weight * sum(total for _, total in self.replica.terms.summands)
        self.passes.own_sums = loss_sum, float(bool(recording.uses))
        strategy.scored(*self.passes.own_sums)
        accumulator.begin()
        objective.backward(recording, None, finished=partial(accumulator.add_unit, 0), input_gradient=False)
        accumulator.end()
        self.replica.check_bound()
        wait_for_passes(self.world)
        if self.unused is not None:
            self.unused.find()
        exchanged, updated = strategy.step(lr)
        self.writes.masters.refresh()
        self.check_vectors()
        mean = exchanged.loss_sum / (samples or 1)
        if self.has_diverged(mean, updated):

            def repeat(search: NanSearch) -> None:
                objective.backward(objective.forward(lesson, call)[1], None, input_gradient=False)

            error = Diagnosis(self, call.step + 1, symptom_of(mean, {}), self._last_loss).error(repeat)
            raise Diverged(f"{self.name}, {error}", error.agreed)
        if math.isnan(self._last_loss) and not exchanged.score_sum:
            raise refusal(
                f"{self.name}.learn: the loss does not call {self.name}, so it has no gradient: expected the call "
                f"inside the loss; what the step has computed before is a constant"
            )
        self._last_loss = mean
        terms = dict[str, Any]()
        for name, total in self.replica.terms.summands[:-1]:  # the last is the loss itself
            terms[name] = terms.get(name, 0.0) + total
        return Learnt(mean, exchanged, terms)

    def _try_loss(self, loss: Callable[..., Array], arguments: tuple[Any, ...], call: Call) -> None:
        """Compute a loss as `learn` does, but without an update. Collective."""
        assert call.samples is not None
        lesson = Lesson(partial(self._add_loss, loss, len(call.samples), {}), mapped(plain, arguments))
        self.partition.stage.parts[0].forward(lesson, call)

    def _add_loss(self, loss: Callable[..., Array], rows: int, own: dict[int, Any], *arguments: Any) -> None:
        each = loss(*(own.get(at, one) for at, one in enumerate(arguments)))
        if not is_array(each) or each.shape != (rows,) or not is_inexact(each.dtype):
            found = f"{each.dtype} of shape {each.shape}" if is_array(each) else type(each).__name__
            raise refusal(
                f"{self.name}.learn: the loss returns {found}, expected a float for each of the {rows} samples; sum "
                f"over the other axes, and leave the mean over the samples to learn"
            )
        assert isinstance(self.model, Objective)
        self.model.add_loss("loss", each)

    def follow(self, leader: "StepLearner", decay: float) -> None:
        """Do the work of `Learner.follow`. Collective."""
        if self.learns:
            raise refusal(f"{self.name}.follow: {self.name} has an optimiser, expected a Learner without one")
        self.adopt_writes()
        leader.adopt_writes()
        own = self._arrays()
        theirs = leader._arrays()
        for name in own | theirs:
            shapes = [f"shape {one[name].shape}" if name in one else "none" for one in (own, theirs)]
            if shapes[0] != shapes[1]:
                raise refusal(
                    f"{self.name}.follow: for {name}, {self.name} has {shapes[0]} and {leader.name} has {shapes[1]}: "
                    f"expected models with the same parameters"
                )
        for name, array in own.items():
            target = namespace(array).asarray(theirs[name])
            if decay < 1:
                array[...] = towards(target, array, decay)
        self.attributes.follow(leader.attributes, decay)
        if decay < 1:
            copy_marks(leader.network, self.network)
        self.strategy.publish()
        self.writes.masters.refresh()

    def _arrays(self) -> dict[str, Array]:
        """Return the parameters in full precision, and the buffers, by their names in the network. Collective."""
        layout = self.partition.layout
        replica = self.replica
        masters = self.strategy.whole(self.strategy.masters, slice(0, layout.count))
        found = layout.named(masters) | self.partition.frozen.named(replica.frozen)
        return {name.partition(".")[2]: one for name, one in (found | layout.named_buffers(replica.buffers)).items()}


def _below(name: str, patterns: str | Sequence[str]) -> tuple[str, ...]:
    """Return patterns of parameters for a network that has this `name`."""
    each = [patterns] if isinstance(patterns, str) else patterns or ()
    return tuple("!" * one.startswith("!") + joined(name, one.removeprefix("!")) for one in each)


def _no_loss(output: Array, targets: Array, scale: float) -> Any:
    raise UsageError("a run with a step of its own has no task: expected the losses that the step gives to learn")
