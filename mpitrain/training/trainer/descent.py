"""How a step gets from its batch to new parameters: by one pass and an update, or by a search that repeats the pass.

    Descent      pass, exchange, update
    LineSearch   pass, exchange;   new values, pass, exchange;   new values, pass, exchange ...
                 the step's own    trials, until the optimiser accepts one

A step reports the results of its own pass, and only that one moves running statistics.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple, cast

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.messages.log import logger
from mpitrain.data.samples.batch import Batch
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Call, is_plain
from mpitrain.ops.tape.traced import flattened, is_array, mapped
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.trainer.passes import Passes, wait_for_passes
from mpitrain.training.trainer.unused import UnusedParameters

BOUND = ("values", "gradients", "running")
"""The attributes in which a layer has its views of the trainer's vectors."""

NUMBERS = (np.ndarray, np.generic)


class Descended(NamedTuple):
    """A step's exchange, whether its gradient was finite, the means of the loss's terms, and its learning rate."""

    exchanged: Exchanged
    updated: bool
    terms: Mapping[str, float]
    lr: float


class Descent:
    """The steps of an optimiser that needs one gradient for each. `passes` get it from the `batches`."""

    def __init__(self, passes: Passes, batches: Batches, unused: UnusedParameters | None = None):
        self.passes, self.batches, self.strategy, self.unused = passes, batches, passes.strategy, unused

    def descend(self, step: int, counted: Totals, reported: Totals, schedule: Callable[[int], float]) -> Descended:
        """Descend the mean loss of the `counted` targets. Terms are means over the `reported` samples. Collective.

        The `schedule` is asked once for the learning rate of this step.
        """
        if (statistics := self.passes.statistics) is not None:
            statistics.begin()
        if self.strategy._between_replicas.sits_out:
            self.passes.sit_out(self.batches, step)
        else:
            self.passes.forward_and_backward(self.batches, step, counted)
            self._await_passes()
        lr = schedule(step)  # only now: it may use the loss of these passes, as Polyak's step size does
        self.strategy._between_replicas.take_loss(partial(self.passes.mean_loss, counted))
        if statistics is None:
            exchanged, updated = self.strategy.step(lr)  # waits for the allreduces, and updates
        else:
            with statistics.with_running():
                exchanged, updated = self.strategy.step(lr)
        return Descended(self.passes.summed(exchanged), updated, self.passes.loss_terms(reported.samples), lr)

    def _await_passes(self) -> None:
        """Wait until the device has done the passes. Raise `IndexOutOfRange` if it has met such an index.

        Then tell the update which parameters have no gradient. Collective.
        """
        self.passes.replica.check_bound()
        wait_for_passes(self.passes.world)
        self.passes.clock.lag()
        if self.unused is not None:
            self.unused.find()


class HeldBatches:
    """Stands for `batches` in one step: reads each microbatch once, and hands out copies that layers may change."""

    def __init__(self, batches: Batches, step: int):
        self._batches = batches
        self._held = [batches.take(step, number) for number in range(batches.microbatches)]
        self.checksum = _checksum(self._held)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batches, name)

    def take(self, step: int, number: int) -> Batch:
        """Return a copy of a microbatch."""
        return cast(Batch, mapped(deepcopy, self._held[number]))


class Passed(NamedTuple):
    """The results of one pass over a step's batch, with the running statistics that it would leave."""

    loss: float
    exchanged: Exchanged
    terms: Mapping[str, float]
    buffers: Array


class LineSearch(Descent):
    """The steps of an optimiser that needs `repeated_passes`.

    The last trial of a step stands for the next step's own pass if that would compute the same: batch, weights,
    statistics and the layers' attributes are unchanged, and no layer has read the number of the step, from which all
    random numbers derive. This changes no bit, so a checkpoint need not keep the trial.
    """

    def __init__(self, passes: Passes, batches: Batches, unused: UnusedParameters | None = None):
        super().__init__(passes, batches, unused)
        batches.reshuffles = batches.steps_an_epoch > 1
        if batches.reshuffles and batches.global_batch and passes.world.rank == 0:
            logger.info("a line search works best with all %d samples as the global batch", batches.total)
        self._steps_read = set[int]()
        passes.make_call = _watched_call(self._steps_read)
        self._kept: tuple[bytes, Passed] | None = None  # the last trial, and a checksum of all that went into it
        self._gradients = self.strategy.summed().copy()  # of that trial; during a search, of the step's own pass

    def descend(self, step: int, counted: Totals, reported: Totals, schedule: Callable[[int], float]) -> Descended:
        lr = schedule(step)
        strategy, clock, buffers = self.strategy, self.passes.clock, self.passes.replica.buffers
        held, publish, passed = HeldBatches(self.batches, step), clock.timed(strategy.publish), list[Passed]()

        def evaluate() -> tuple[float, Array]:
            publish()
            passed.append(self._pass(held, step, counted))
            return passed[-1].loss, strategy.summed()

        own, lr, asked = clock.timed(self._agree)(self._circumstances(held), lr)
        if own is None:
            own = self._pass(held, step, counted)
            passed.append(own)
            self._gradients[...] = strategy.summed()
        buffers[...] = own.buffers
        searched = strategy.update.search(own.loss, self._gradients, evaluate, lr)
        if searched.accepted:
            self._kept = self._circumstances(held), passed[-1]
        elif passed and passed[-1] is not own:
            publish()
        of_last_trial = strategy.summed().copy()
        strategy.summed()[...] = self._gradients  # for `Trainer.gradients`
        self._gradients = of_last_trial
        exchanged = _with_times(own.exchanged, [one.exchanged for one in passed], self.passes.world.now())
        return Descended(exchanged._replace(asked=asked), math.isfinite(searched.loss), own.terms, lr)

    def _circumstances(self, held: HeldBatches) -> bytes:
        """Return a checksum of what a pass depends on. A callback may change attributes, such as a term's weight."""
        layers = (vars(layer) for _, layer in descendants(self.passes.replica.model))
        public = [value for one in layers for name, value in one.items() if name[:1] != "_" and name not in BOUND]
        settings = [value for value in flattened(public)[0] if is_plain(value) or isinstance(value, NUMBERS)]
        return _checksum([held.checksum, self.strategy.masters, self.passes.replica.buffers, settings])

    def _agree(self, checksum: bytes, lr: float) -> tuple[Passed | None, float, tuple[float, ...]]:
        """Return the last trial if all ranks can use it again, rank 0's `lr`, and the sums of what they have asked.

        Collective. With different rates, the ranks would end their searches after different numbers of passes.
        """
        world = self.passes.world
        kept, self._kept = self._kept, None
        is_stale = kept is None or kept[0] != checksum or bool(self._steps_read)
        self._steps_read.clear()
        own = np.array([is_stale, float(lr) if world.rank == 0 else 0.0, *self.strategy.asked], np.float64)
        stale, lr, *asked = world.allreduce(own).tolist()
        return None if stale or kept is None else kept[1], lr, tuple(asked)

    def _pass(self, held: HeldBatches, step: int, counted: Totals) -> Passed:
        """Compute the loss and the summed gradients at the present weights. Running statistics stay as they are."""
        passes, buffers = self.passes, self.passes.replica.buffers
        before = buffers.copy()
        passes.forward_and_backward(cast(Batches, held), step, counted)
        self._await_passes()
        exchanged = passes.summed(self.strategy._sum_gradients())
        terms, after = passes.loss_terms(counted.samples), buffers.copy()
        buffers[...] = before
        return Passed(exchanged.loss_sum / (counted.targets or 1) + sum(terms.values()), exchanged, terms, after)


def _watched_call(steps_read: set[int]) -> type[Call]:
    """Return a kind of `Call` that adds its `step` to a set whenever a layer reads it."""

    class WatchedCall(Call):
        __slots__ = ()

        @property
        def step(self) -> int:
            steps_read.add(super().step)
            return super().step

    return WatchedCall


def _checksum(nested: Any) -> bytes:
    """Return a hash of the arrays and plain values in nested tuples, lists, dicts, and objects such as graphs."""
    found = blake2b()
    for one in flattened(nested)[0]:
        if is_array(one) and one.dtype.hasobject:  # the targets of graphs, whose bytes are only addresses
            found.update(_checksum(one.tolist()))
        elif is_array(one):
            found.update(repr((one.shape, one.dtype)).encode())
            found.update(to_host(one).tobytes())
        else:
            found.update(_checksum(vars(one)) if hasattr(one, "__dict__") else repr(one).encode())
    return found.digest()


def _with_times(sums: Exchanged, exchanges: Sequence[Exchanged], now: float) -> Exchanged:
    """Return these `sums` with the time of all `exchanges` of a step. The last one counts as its wait."""
    if not exchanges:
        return sums._replace(overlapped=0.0, arrived=now, ended=now)
    *earlier, last = exchanges
    overlapped = last.overlapped + sum(one.seconds for one in earlier)
    return sums._replace(overlapped=overlapped, arrived=last.arrived, ended=last.ended)
