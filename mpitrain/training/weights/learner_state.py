"""The state of one learner on one rank, and how its weights are read, averaged and kept equal.

Checks, evaluations and checkpoints use `LearnerState`. The trainer's `BoundLearner` adds the training step.
"""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.process.ownership import is_ours
from mpitrain.data import Form
from mpitrain.data.samples.scaling import Scaling
from mpitrain.models.task import Task
from mpitrain.nn.container import leaves
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.marks import marks_of
from mpitrain.parallel.copies import Copies, Sharing, misaligned
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh
from mpitrain.parallel.strategies.sharded import gather_range
from mpitrain.parallel.strategies.strategy import Strategy, robust_mean_of
from mpitrain.training.batches import Batches
from mpitrain.training.description.run import Description
from mpitrain.training.replica import Replica
from mpitrain.training.weights.layer_state import LayerAttributes
from mpitrain.training.weights.write_watch import WriteWatch, adopt_values
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.weights.survivors import Survivors

Blocks = Iterator[tuple[str, np.ndarray]]
"""An iterator of (array name, flat host block of a few megabytes). Each block is valid only until the next."""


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


class PassControl(Protocol):
    """The three methods of a trainer's `Passes` that are called between steps."""

    def weight(self) -> float: ...
    def continue_at(self, done: int) -> None: ...
    def make_room(self) -> None: ...


class LearnerState:
    """The model, strategy and data of one learner on one rank. Its methods are collective.

    Attributes:
        frozen: The names of the parameters that are not trainable.
        layout: The layout of the trainable parameters on this rank, without padding.
        rate: The learning rate, or the program's function that returns it.
        positions: The number of predictions that a sample has.
        largest_at_start: The largest magnitude among this rank's initial weights, used to detect divergence.
        squares_at_start: The sum of their squares, for the same purpose.
        first_loss: The loss of the first step in this process, for the same purpose.
        attributes: The state that custom layers keep on `self`.
        writes: Applies the program's writes into the weights between two steps.
        survivors: Tracks the living ranks, if training continues after the faults of virtual ranks; else None.
        learns: Whether the learner has an optimiser.
    """

    world: World
    attributes: LayerAttributes
    passes: PassControl
    rate: float | Callable[[int, int], float]
    samples: Any
    batches: Batches
    task: Task
    form: Form | None
    scaling: Scaling
    positions: int
    largest_at_start: float
    squares_at_start: float
    first_loss: float
    survivors: "Survivors | None"
    learns = True

    def _hold(self, run: Description, model: Layer, mesh: Mesh, replica: Replica, strategy: Strategy) -> None:
        """Store the components built for `run`. `model` is the whole model; `replica` holds this rank's part."""
        self._run, self.options, self.seed, self.precision = run, run.options, run.options.seed, run.options.precision
        self.model, self.mesh, self.replica, self.strategy = model, mesh, replica, strategy
        self.partition, self.device, self.update = replica.partition, replica.device, strategy.update
        self.frozen = frozenset(run.learners[0].frozen)
        self.layout = self.partition.unpadded
        self.writes = WriteWatch(mesh, strategy, replica, run.options.weights == "shared")
        self._before_mean: tuple[Array, Array] | None = None  # the buffers of this rank, and their mean

    @property
    def description(self) -> Description:
        """The description of a run with only this learner, in plain values."""
        name = self.batches.common_name or self.batches.name
        options = replace(self._run.options, global_batch=self.batches.global_batch or None, data=name)
        return replace(self._run, options=options, steps=self.batches.steps)

    @property
    def is_replicated(self) -> bool:
        """Whether every replica holds master weights for the same parameters as this rank, possibly a shard."""
        return self.strategy.part is None or self.mesh.sides["shard"] > 1

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of the arrays that `weight_blocks` yields, in their order."""
        return self.partition.whole.shapes | {name: mark.shape for name, mark in marks_of(self.model).items()}

    def parameter_blocks(self, own: Array | None = None, but: Collection[str] = (), to_all: bool = True) -> Blocks:
        """Yield the parameters in blocks, except the names in `but`, from `own` (default: the master weights).

        All ranks get the blocks if `to_all` is true; otherwise only rank 0 does.
        """
        strategy = self.strategy
        own = strategy.masters if own is None else own
        if not to_all and self.mesh.at["data"] and self.mesh.sides["shard"] > 1:  # the first replica has all
            return iter(())
        of = partial(strategy.whole, own) if to_all else partial(gather_range, strategy, own)
        return self.partition.blocks(own, of, self.replica.frozen, but, to_all)

    def weight_blocks(self, but: Collection[str] = (), to_all: bool = True) -> Blocks:
        """Yield parameters not in `but`, and buffers, in blocks. Within `consensus`, yield the evaluated ones."""
        yield from self.parameter_blocks(but=but, to_all=to_all)
        buffers = to_host(self.partition.gathered_buffers(self.replica.buffers))
        for name, array in self.partition.whole.named_buffers(buffers).items():
            yield name, array.ravel()
        yield from marks_of(self.model).items()

    def attribute_weights(self) -> dict[str, np.ndarray]:
        """Return copies of all attributes of custom layers, as named weight arrays."""
        return {name: array.copy() for name, array in self.attributes.weights(self.shapes).items()}

    def hold_copies_together(self, every: bool) -> None:
        """Make parameter copies follow the first copy in each step: all if `every`, else those that could drift."""
        strategy, sharings = self.strategy, self.partition.sharings
        between = strategy.between_replicas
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
        """Return the `Copies` that locate the shared parameters of `sharings` in the strategy's vectors."""
        return Copies(sharings, self.partition.layout, self.strategy.world, self.strategy.part)

    def unify_copies(self, after_step: bool = False) -> None:
        """Give the copies of each parameter the values of the first, unless equal gradients keep them equal."""
        if self._drifting is not None and (
            self._unifies_always or self.strategy.between_replicas.has_exchanged or not after_step
        ):
            self._drifting.unify(self.strategy.masters)
            self.strategy.publish()

    def stand_in_for_crashed(self) -> None:
        """Give crashed ranks, if any, the mean model of the living ranks. Collective."""
        if self.survivors is not None:
            self.survivors.stand_in()

    @property
    def statistics_differ(self) -> bool:
        """Whether the ranks may have different running statistics in some layer of the whole model."""
        if self.options.reproducible or self.world.size == 1 or not self.partition.whole.buffers:
            return False
        summed = sum(len(one.buffers()) for _, one in leaves(self.model) if declaration_of(one).sums_statistics)
        return summed < len(self.partition.whole.buffers) or not self._run.exchange.one_model

    def mean_statistics(self) -> Array:
        """Average the ranks' running statistics, robustly if the strategy does. Equal values keep their bits."""
        buffers, xp = self.own_statistics().copy(), self.device.xp
        robust_mean = robust_mean_of(self.strategy)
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
        """Return this rank's buffers for further training. A custom layer may keep a local queue, for example."""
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
    def statistics_kept(self) -> Iterator[None]:
        """Restore this rank's running statistics after the `with` block."""
        kept = self.replica.buffers.copy(), self._before_mean
        try:
            with self.attributes.own_kept():
                yield
        finally:
            self.replica.buffers[...], self._before_mean = kept

    @contextmanager
    def consensus(self, statistics_differ: bool) -> Iterator[None]:
        """Give all replicas the model to evaluate, with their mean running statistics, during the `with` block."""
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

    def adopt_writes(self) -> None:
        """Apply a custom step's writes to the master weights, and to the arrays that the layers compute with."""
        if self.writes.lends:
            self.writes.masters.adopt(self.writes.masters.written())
            self.writes.masters.commit()
        elif self.strategy.masters is not self.strategy.values and self.options.weights != "shared":
            adopt_values(self.strategy)


class HasLearners(Protocol):
    """A trainer as checks and evaluations see it. `main_learner` is its first learner with an optimiser."""

    done: int
    seed: int
    _asked_to_end: Callable[[], bool] | None

    @property
    def main_learner(self) -> LearnerState: ...
    @property
    def bound_learners(self) -> Mapping[str, LearnerState]: ...
    def compare_attributes(self) -> None: ...
    def consensus(self) -> AbstractContextManager[None]: ...
