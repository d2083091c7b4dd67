"""What a strategy is: how replicas learn from each other.

A replica is a copy of the network with samples of its own: a rank, or several that share one network. In each step the
trainer calls, on every rank,

    begin(step)                    before the first layer computes
    scored(loss_sum, score_sum)    once the loss of this rank's samples is known
    finished(unit)                 for each layer, from the last to the first, as soon as its gradients are complete
    step(lr)                       exchange and update, in whatever order

The network reads `values` and writes `gradients`, flat vectors of the layout. To write a strategy of your own, begin
with one of the short files beside this one.
"""

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.process.ownership import is_ours
from mpitrain.base.scalars import NativeArguments
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.nn.boxes import BLOCK
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.ops.cast import cast
from mpitrain.optim.optimiser import load_arrays
from mpitrain.parallel.pieces import Shard
from mpitrain.parallel.traffic import CountedWorld, Traffic
from mpitrain.parallel.update import Update
from mpitrain.world import Plan, World

if TYPE_CHECKING:
    from mpitrain.parallel.error_feedback import ErrorFeedback
    from mpitrain.parallel.strategies.buckets import BucketedStrategy
    from mpitrain.parallel.undeclared_state import CustomAttributes

NOTHING: tuple[float, ...] = (0.0, 0.0, 0.0)
"""What a rank asks for that asks for nothing; see `Strategy.asked`."""


class Exchanged(NamedTuple):
    """The result of one step's exchange: the totals of the batch, and timings.

    Attributes:
        loss_sum: The sum of the loss over the samples of all replicas, or of this one if the strategy is not `alike`.
        score_sum: The sum of the score over the same samples.
        overlapped: Seconds spent in calls that started or advanced exchanges while the backward ran.
        arrived: When this rank had nothing left to do but wait, on the world's clock.
        ended: When that wait ended.
        asked: The sums of `Strategy.asked` over the ranks. If None, the ranks exchange them in messages of their own.
    """

    loss_sum: float
    score_sum: float
    overlapped: float
    arrived: float
    ended: float
    asked: tuple[float, ...] | None = None

    @property
    def seconds(self) -> float:
        """What the exchange took of the step: calls during backward, and the wait at its end."""
        return self.overlapped + self.ended - self.arrived


class Traits(NamedTuple):
    """What a built-in strategy declares to the trainer, beyond the attributes of `Strategy`.

    Attributes:
        more_vectors: The vectors like the masters that it keeps, besides those of the update and of compression.
        keeps_writes: The next step begins with the masters as they are now.
        shares_optimiser: There is one state of the optimiser, although replicas are not `alike`.
        mixes_statistics: It has `carry_statistics`, for batch norm.
        corrects_steps: It needs the optimiser's kind and rate, or changes the gradients before the optimiser gets them.
        is_robust: No plain mean may combine the replicas' vectors; its method `robust_mean` does.
        most_lost: The share of lost messages up to which it learns well.
    """

    more_vectors: int = 0
    keeps_writes: bool = True
    shares_optimiser: bool = False
    mixes_statistics: bool = False
    corrects_steps: bool = False
    is_robust: bool = False
    most_lost: float = 1.0


class Measurable(Protocol):
    """A strategy on a device whose `step` decides on the host, by a few numbers that can be read at once."""

    def measure(self) -> list[Array]:
        """Launch the kernels with which a step begins, and return its numbers, each in an array. Nothing waits.

        A graph repeats the kernels while the update's `clip` and `scale` stay. They may change only the gradients.
        """

    def measured(
        self, numbers: Sequence[float], as_graph: AbstractContextManager[None]
    ) -> AbstractContextManager[None]:
        """Let the `step` in a `with` block go on from these `numbers`. It updates within `as_graph`, a `Postponed`."""


class Strategy(NativeArguments):
    """The base class of strategies, which decide how replicas exchange gradients or parameters, and update them.

    In each step the trainer calls `begin`, `scored`, `finished` for each unit, and `step`, on every rank. A subclass
    defines `step`, and sets `values`, `gradients`, `masters` and `update`; `hold` sets all but `gradients`.

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.

    Attributes:
        values: The flat vector of parameters that the model reads.
        gradients: The flat vector that its backward writes.
        masters: The master weights: the parameters that this rank updates, in float32 or wider.
        update: Applies gradients to the masters, with the optimiser.
        copy: The masters in the model's type if that is a half type, else None.
        part: The shard of the vector that the masters are, or None if they are all of it.
    """

    recipe: ClassVar[Mapping[str, Any]] = {}
    """Default options of the command line, unless it names an optimiser, or the model's recipe has the same one."""
    collectives: tuple[str, ...] = ()
    """The collectives to which --algorithm applies. The first one sums the gradients."""
    alike = True
    """After each step all replicas have the same parameters."""
    of_own_samples = False
    """Gradients are the mean over this replica's samples, not its part of that over the whole batch."""
    own_pace = False
    """No rank waits for others to take its next step. They meet to evaluate and to save."""
    keeps_gradients = True
    """Gradients accumulate over microbatches and are exchanged once a step. If False, after each microbatch."""
    elementwise = False
    """Set this in a custom strategy that treats each element of its vectors alone: no norm, shape or test of them
    decides anything. Only then it runs on a mesh with `shard`, where its layout and its vectors are one shard."""
    weighs = "gradients"
    """How replicas count by their samples, if each has its own: by a factor on their "gradients" or on their learning
    "rate"; in the "exchange", where the strategy applies `replica_weight` itself; or "never"."""
    sits_out = False
    """If `begin` of an `OwnModels` sets this, the replica has no forward, backward and update in that step."""
    traits: ClassVar[Traits] = Traits()
    """What only built-in strategies declare."""

    values: Array
    gradients: Array
    masters: Array
    update: Update
    copy: Array | None = None
    part: Shard | None = None
    divided_ranges: Sequence[slice] = ()
    """The ranges of which `part` has this rank's even share, if it is made so."""
    graph_name = ""
    """The name of the graph on which the strategy's state depends, if it has one."""
    every = 1
    """Steps between two exchanges."""
    feedback: "ErrorFeedback | None" = None
    """The compressor and its error feedback, if the strategy compresses what it sends."""
    overlapped = 0.0
    """The seconds for which it has exchanged during the passes of this step so far."""
    _sample_weights: np.ndarray | None = None  # of all replicas, with a mean of 1; None if they count equally
    _pace = 1.0  # with `own_pace`: the steps of the run for each one that this rank has taken
    _averaged = False  # the masters and their moving average have changed places
    custom_attributes: "CustomAttributes | None" = None
    """The state that a program's subclass keeps without declaring it."""

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a program's subclass note which attributes its own code sets."""
        super().__init_subclass__(**options)
        if not is_ours(cls) and cls.__setattr__ is object.__setattr__:
            cls.__setattr__ = _set_and_note  # type: ignore[method-assign, assignment]

    def __init__(self, world: World, layout: Layout):
        self.world = world
        self.layout = layout
        self.plans: Sequence[Plan] = ()  # the collectives that it runs again and again
        self.asked = NOTHING  # numbers of this rank's; a step gives their sums over all, at no message of their own

    def hold(
        self, updating: Callable[..., Update], seed: int, dtype: Any, masters: Array | None = None, **options: Any
    ) -> None:
        """Allocate and initialise all parameters, and make their update. Sets `values`, `masters`, `copy`, `update`.

        Args:
            updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and
                more.
            seed: Seeds the initial parameters.
            dtype: The type in which the model computes.
            masters: Memory for the masters. If omitted, it comes from the world.
            **options: Further arguments of `updating`.
        """
        self.values = self.masters = self.world.empty(self.layout.count, wide(dtype)) if masters is None else masters
        self.layout.initialise(self.masters, seed)
        if np.dtype(dtype).itemsize < 4:
            self.values = self.copy = self.world.empty(self.layout.count, dtype)
            self.publish()
        self.update = updating(values=self.masters, copy=self.copy, **options)

    @property
    def between_replicas(self) -> "Strategy":
        """The strategy by which replicas learn from each other: this one, unless it only joins two others."""
        return self

    def count_by(self, weights: np.ndarray | None) -> None:
        """Let the replicas count by these `weights` of their samples, or equally."""
        self._sample_weights = weights

    @property
    def weights_of_replicas(self) -> np.ndarray | None:
        """How much each replica counts at present, with a mean of 1; None if they count equally."""
        return self._sample_weights

    @property
    def replica_weight(self) -> float:
        """How much this replica counts, if it has a model of its own: its samples, divided by the mean of all."""
        weights = self.weights_of_replicas
        return 1.0 if weights is None else float(weights[self.world.rank]) * self._pace

    def take_pace(self, pace: float) -> None:
        """Take note of the `pace`: the run's steps for each one of this rank. Only called with `own_pace`."""
        self._pace = pace

    def take_targets(self, count: float) -> None:
        """Take note of the `count` of targets over which the gradients are the mean. Only called with `own_pace`."""

    def take_loss(self, loss: Callable[[], float]) -> None:
        """Call `loss` if the next `step` needs the mean loss of this replica. That call is collective for its ranks."""

    @property
    def has_exchanged(self) -> bool:
        """Whether the last step may have taken something from other replicas."""
        return True

    @property
    def wants_mean_statistics(self) -> bool:
        """Whether the replicas are to take the mean of their running statistics after the last step."""
        return False

    def watch_attributes(self) -> None:
        """Look from now on for state in the attributes that a program's code has set, or will set."""
        if is_ours(type(self)):
            return
        kept = getattr(self, "kept", ())

        def names() -> list[str]:
            custom = attributes.restored.union(vars(self).get("_custom_names", ()))
            return [name for name in vars(self) if name in custom and name not in kept]

        def declared() -> list[Any]:
            return [self.values, self.gradients, self.masters, *(getattr(self, name, None) for name in kept)]

        from mpitrain.parallel.undeclared_state import CustomAttributes, Holder

        holder = Holder(self, slice(0, len(self.masters)), names, declared)
        self.custom_attributes = attributes = CustomAttributes([holder], self.masters)
        attributes.begin()

    def expect_writes(self) -> None:
        """Take note that the program may write into the masters before the next step. All ranks are told so."""

    def earlier_masters(self) -> list[Array]:
        """Return the earlier states of the masters that must take the weights which a program loads."""
        return []

    def is_vector(self, array: Array) -> bool:
        """Return whether an array of the state has a number for each of the masters."""
        return bool(array.shape == self.masters.shape)

    @property
    def algorithms(self) -> str:
        """The algorithms of its plans, such as `ring` or `ring, recursive_doubling`; without plans, its graph."""
        return ", ".join(dict.fromkeys(plan.algorithm for plan in self.plans)) or self.graph_name

    @property
    def engines(self) -> str:
        """The engines on which its plans run, such as `shared` or `shared, mpi`."""
        return ", ".join(dict.fromkeys(plan.engine for plan in self.plans)) or self.world.engine

    @property
    def why(self) -> str:
        """The reasons why its algorithms were chosen."""
        return "; ".join(dict.fromkeys(plan.why for plan in self.plans))

    def explain(self) -> str:
        """Return what --explain prints: which algorithms run, and why."""
        return f"{self.algorithms}: {self.why}" if self.plans else f"{type(self).__name__} plans no collectives"

    def asking(self, network: Layer) -> Layer:
        """Return the `network` to run. If parameters are sharded, its layers are wrapped to gather theirs first."""
        return network

    def begin(self, step: int) -> None:
        """Prepare for the step with the number `step`, from 0. Called before any layer computes."""

    @property
    def hears_each_unit(self) -> bool:
        """Whether `finished` should be called while the backward runs, and not only after it."""
        return type(self).finished is not Strategy.finished or self.world.engine != "shared"

    def passed(self, loss_sum: Any, score_sum: Any) -> None:
        """Call `scored` with `loss_sum` and `score_sum`, and `finished` for all units, after a whole backward."""
        self.scored(loss_sum, score_sum)
        self.finished_units(self.layout.units)

    def finished_units(self, units: Collection[str]) -> None:
        """Call `finished` for several units whose gradients were complete at the same time."""
        for unit in units:
            self.finished(unit)

    def recordable(self) -> "BucketedStrategy | None":
        """Return the sums of buckets, if a step only waits for these and applies the update. A graph can hold that."""
        return None

    def measurable(self) -> Measurable | None:
        """Return the strategy itself, if graphs can hold its update although the host decides in each step."""
        return None

    def scored(self, loss_sum: Any, score_sum: Any) -> None:
        """Take this rank's totals, after the forward. By default they are stored in `self.sums`.

        Args:
            loss_sum: The sum of the loss over this rank's samples.
            score_sum: The sum of their scores.
        """
        self.sums = loss_sum, score_sum

    def finished(self, unit: str) -> None:
        """Take note that the gradients of `unit`, a layer's path, are complete. Their exchange may start now."""
        self.world.move_on()

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        """Exchange with the other replicas, and update the parameters. Collective.

        Args:
            lr: The learning rate of this step.

        Returns:
            The totals and timings of the step, and whether the parameters were updated.
        """
        raise NotImplementedError

    def exchange_gradients(self) -> Exchanged:
        """Do the exchange of `step` without its update, for a line search. `summed` has the result. Collective."""
        raise NotImplementedError

    def summed(self) -> Array:
        """Return the gradients of the last step, as a vector like `masters`."""
        return self.gradients

    def whole(self, own: Array, span: slice) -> Array:
        """Return a range of a vector that may be sharded over the ranks. Collective.

        Args:
            own: This rank's part of the vector, such as `masters`.
            span: The range, as indices of the layout's whole vector.
        """
        return own[span]

    def publish(self) -> None:
        """Make the model read the masters, after something other than the update has changed them. Collective."""
        if self.copy is not None:
            cast(self.masters, self.copy)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Give all replicas the parameters that are evaluated and saved, for a `with` block. Collective.

        These are the moving average of the parameters, if one is kept. Afterwards each replica has its own again.
        """
        if self.alike:
            with nullcontext() if self.update.average is None or self._averaged else self._average_swapped_in():
                yield
            return
        kept = self.masters.copy()
        if self.update.average is not None:
            self.masters[...] = self.update.average.average
        self.join()
        self.publish()
        try:
            yield
        finally:
            self.masters[...] = kept
            self.publish()

    @contextmanager
    def _own_model(self) -> Iterator[Array]:
        """Let the model compute with this replica's parameters, or with their moving average. Yield them, as `masters`.

        Collective within a replica.
        """
        with nullcontext() if self.update.average is None else self._average_swapped_in():
            yield self.masters

    @contextmanager
    def _average_swapped_in(self) -> Iterator[None]:
        """Let the masters and their moving average change places, which needs no third vector."""
        self._swap_average()
        try:
            yield
        finally:
            self._swap_average()

    def _swap_average(self) -> None:
        assert self.update.average is not None
        average = self.update.average.average
        self._averaged = not self._averaged
        for start in range(0, len(average), BLOCK):
            block = slice(start, start + BLOCK)
            kept = self.masters[block].copy()
            self.masters[block] = average[block]
            average[block] = kept
        self.publish()

    def join(self) -> None:
        """Give all replicas the same masters, if theirs differ. Collective."""

    def state(self) -> dict[str, Array]:
        """Return the state to save, by name: numbers that are equal on all ranks, and vectors like `masters`."""
        return {"values": self.masters} | self.update.state()

    def own_state(self) -> dict[str, Array]:
        """Return the state that differs between replicas, by name."""
        return {} if self.feedback is None else self.feedback.state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Continue from `state`, which has the entries of both `state()` and `own_state()`. Collective."""
        load_arrays({"values": self.masters}, {"values": state["values"]}, "network", "a model")
        self.update.load_state({name: array for name, array in state.items() if name != "values"})
        if self.feedback is not None:
            self.feedback.load_state(state)
        self.publish()

    def rest(self) -> None:
        """Announce that this rank takes no further step until all ranks have met. Only called with `own_pace`."""

    def met(self) -> None:
        """Take note that all ranks have met. Only called with `own_pace`. Collective."""

    @property
    def nbytes(self) -> float:
        """The bytes that this rank has sent or fetched in a step, as the mean over its steps so far."""
        traffic = self.world.traffic if isinstance(self.world, CountedWorld) else Traffic()
        return traffic.sent.total() / max(1, traffic.steps)

    def close(self) -> None:
        """Free the strategy's plans and other resources. Collective."""
        for plan in self.plans:
            plan.free()


def _set_and_note(strategy: Strategy, name: str, value: Any) -> None:
    """Set an attribute, and note its name if the program's code does that."""
    object.__setattr__(strategy, name, value)
    if not is_ours(caller := sys._getframe(1)):
        vars(strategy).setdefault("_custom_names", set()).add(name)
        if strategy.custom_attributes is not None and caller.f_locals.get("self") is not strategy:
            strategy.custom_attributes.begin(again=True)  # it is a setting, not state


def robust_mean_of(strategy: Strategy) -> Callable[[Array], Array] | None:
    """Return the function that combines the replicas' vectors, if the strategy allows no plain mean."""
    between: Any = strategy.between_replicas
    return between.robust_mean if between.traits.is_robust else None


def wide(dtype: Any) -> np.dtype:
    """Return the type of the masters beside a model that computes in `dtype`."""
    return max(np.dtype(dtype), np.dtype(np.float32))


def drifting_algorithm(strategy: Strategy) -> str:
    """Return the name of an allreduce that rounds differently on each rank, where replicas should stay identical."""
    strategy = strategy.between_replicas
    used = [getattr(plan, "found", None) for plan in strategy.plans if strategy.alike and strategy.world.size > 1]
    if not (sums := [one for one in used if isinstance(one, Algorithm) and one.collective == "allreduce"]):
        return ""
    from mpitrain.analysis.prove import bits_differ

    return next((one.name for one in sums if bits_differ(one, strategy.world.size)), "")
