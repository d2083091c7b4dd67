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

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, ClassVar, NamedTuple

import numpy as np

from mpitrain.analysis.card import bytes_sent
from mpitrain.array import Array
from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.ops.cast import cast
from mpitrain.optim.optimiser import load_arrays
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.pieces import Shard
from mpitrain.parallel.update import Update
from mpitrain.world import Plan, World

NOTHING: tuple[float, ...] = (0.0, 0.0, 0.0)
"""What a rank asks for that asks for nothing; see `Strategy.asked`."""


class Exchanged(NamedTuple):
    """What a step brought: the sums of loss and score over the samples of all replicas, or of this one if they are not
    `alike`; seconds spent in calls that started or moved them on while backward ran; when
    this rank had nothing left to do but wait, and when the wait ended, on the world's clock; and the sums of what the
    ranks `asked`, if the step has brought them: else they ask by messages of their own."""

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


class Strategy:
    """`world` are the ranks that have the same part of the network, one of each replica.

    A subclass sets `values`, `gradients`, `masters` and `update`. `masters` are the parameters that this rank updates,
    in float32: its own `part` of that vector, or all (None). `copy` are the same in the network's type, if that is a
    half one.
    """

    recipe: ClassVar[Mapping[str, Any]] = {}
    """Options of the run that it wants where nobody has named an optimiser."""
    collectives: tuple[str, ...] = ()
    """What it runs by --algorithm; the first sums gradients."""
    alike = True
    """After each step all replicas have the same parameters."""
    of_own_samples = False
    """Gradients are the mean over this replica's samples, not its part of that over the whole batch."""
    own_pace = False
    """No rank waits for others to take its next step. They meet to evaluate and to save."""
    keeps_gradients = True
    """Microbatches add to them, and they are exchanged once a step; otherwise after each microbatch."""

    values: Array
    gradients: Array
    masters: Array
    update: Update
    copy: Array | None = None
    part: Shard | None = None
    every = 1
    """Steps between two exchanges."""
    feedback: ErrorFeedback | None = None
    """Where it compresses what it sends."""

    def __init__(self, world: World, layout: Layout):
        self.world, self.layout = world, layout
        self.plans: Sequence[Plan] = ()  # the collectives that it runs again and again
        self.asked = NOTHING  # numbers of this rank's; a step gives their sums over all, at no message of their own

    def hold(
        self, updating: Callable[..., Update], seed: int, dtype: Any, masters: Array | None = None, **options: Any
    ) -> None:
        """All parameters, drawn by the seed, and what updates them. `masters`: memory for them, if any will not do."""
        self.values = self.masters = self.world.empty(self.layout.count, wide(dtype)) if masters is None else masters
        self.layout.initialise(self.masters, seed)
        if np.dtype(dtype).itemsize < 4:
            self.values = self.copy = self.world.empty(self.layout.count, dtype)
            self.publish()
        self.update = updating(values=self.masters, copy=self.copy, **options)

    @property
    def algorithms(self) -> str:
        """Of its plans, such as `ring` or `ring, recursive_doubling`."""
        return ", ".join(dict.fromkeys(plan.algorithm for plan in self.plans))

    @property
    def engines(self) -> str:
        """Where they run, such as `shared`, or `shared, mpi`."""
        return ", ".join(dict.fromkeys(plan.engine for plan in self.plans)) or self.world.engine

    @property
    def why(self) -> str:
        """The reasons why these algorithms were taken."""
        return "; ".join(dict.fromkeys(plan.why for plan in self.plans))

    def explain(self) -> str:
        """Return what --explain prints: which algorithms run, and why."""
        return f"{self.algorithms}: {self.why}" if self.plans else f"{type(self).__name__} plans no collectives"

    def asking(self, network: Layer) -> Layer:
        """The same network; where a rank has not all parameters at a time, its layers ask for theirs."""
        return network

    def begin(self, step: int) -> None:
        """Nothing of this step, from 0, is computed yet."""

    def scored(self, loss_sum: Any, score_sum: Any) -> None:
        """Forward is done: these are this rank's sums over its samples."""
        self.sums = loss_sum, score_sum

    def finished(self, unit: str) -> None:
        """The gradients of this unit are complete."""
        self.world.move_on()

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        """Exchange and update; and whether the parameters moved. Collective."""
        raise NotImplementedError

    def summed(self) -> Array:
        """The gradients of the last step: a vector like `masters`."""
        return self.gradients

    def whole(self, own: Array, span: slice) -> Array:
        """This range of the layout's vector, of which each rank has its part, such as `masters`. Collective."""
        return own[span]

    def publish(self) -> None:
        """The masters have changed otherwise than by the update: the network reads them. Collective."""
        if self.copy is not None:
            cast(self.masters, self.copy)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """While it lasts all replicas have the parameters that are evaluated and saved: their moving average, if one is
        kept. Collective."""
        if self.update.average is None and self.alike:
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

    def join(self) -> None:
        """All replicas get the same masters, if they have not. Collective."""

    def state(self) -> dict[str, Array]:
        """What outlives a step: numbers, alike on all ranks, and vectors like `masters`."""
        return {"values": self.masters} | self.update.state()

    def own_state(self) -> dict[str, Array]:
        """The same of what each replica has of its own."""
        return {} if self.feedback is None else self.feedback.state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Continue from a `state()` and an `own_state()`, together. Collective."""
        load_arrays({"values": self.masters}, {"values": state["values"]}, "network", "a network")
        self.update.load_state({name: array for name, array in state.items() if name != "values"})
        if self.feedback is not None:
            self.feedback.load_state(state)
        self.publish()

    def rest(self) -> None:
        """At its own pace: this rank takes no further step until all have met."""

    def met(self) -> None:
        """They have. Collective."""

    @property
    def nbytes(self) -> float:
        """What a rank sends in a step, the mean over steps and ranks."""
        if self.feedback is not None:
            return self.feedback.compressor.nbytes(self.world.size) / self.every
        return sum(sent(plan, self.world.size) for plan in self.plans) / self.every

    def close(self) -> None:
        """Free what was made. Collective."""
        for plan in self.plans:
            plan.free()


def sent(plan: Any, size: int) -> float:
    """Bytes that a rank sends whenever a plan runs, the mean over ranks. Steps that nobody knows count as a ring's."""
    operation, found = plan.operation, plan.found
    return _share_sent(found if isinstance(found, Algorithm) else ring.allreduce, size) * operation.nbytes


@lru_cache(maxsize=256)
def _share_sent(algorithm: Algorithm, size: int) -> float:
    schedule = algorithm.schedule(size)
    ranks = range(size) if size <= 64 else range(1)
    return sum(float(bytes_sent(schedule, rank)) for rank in ranks) / len(ranks)


def wide(dtype: Any) -> np.dtype:
    """The type of the masters beside a network of that type."""
    return max(np.dtype(dtype), np.dtype(np.float32))
