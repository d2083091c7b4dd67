"""The executor for an optimiser that searches along a line, and so repeats the pass within one step.

    pass, exchange;   new values, pass, exchange;   new values, pass, exchange ...
    the step's own    trials, until the optimiser accepts one

A step reports the results of its own pass, and only that one moves running statistics.
"""

import math
from collections.abc import Mapping, Sequence
from copy import deepcopy
from hashlib import blake2b
from typing import Any, NamedTuple, cast

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.messages.log import logger
from mpitrain.data.samples.batch import Batch
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import BOUND_ARRAYS, Call, is_plain
from mpitrain.ops.tape.traced import flattened, is_array, mapped
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.trainer.executor import Executor, Results, Step
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.unused import UnusedParameters

NUMBERS = (np.ndarray, np.generic)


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


class LineSearch(Executor):
    """The steps of an optimiser that needs `repeated_passes`.

    The last trial of a step stands for the next step's own pass if that would compute the same: batch, weights,
    statistics and the layers' attributes are unchanged, and no layer has read the number of the step, from which all
    random numbers derive. This changes no bit, so a checkpoint need not keep the trial.
    """

    asks_rate_first = True

    def __init__(self, passes: Passes, batches: Batches, unused: UnusedParameters | None):
        super().__init__(passes, batches, unused)
        batches.reshuffles = batches.steps_an_epoch > 1
        if batches.reshuffles and batches.global_batch and passes.world.rank == 0:
            logger.info("a line search works best with all %d samples as the global batch", batches.total)
        self._steps_read = set[int]()
        passes.make_call = _watched_call(self._steps_read)
        self._kept: tuple[bytes, Passed] | None = None  # the last trial, and a checksum of all that went into it
        self._gradients = self.strategy.summed().copy()  # of that trial; during a search, of the step's own pass

    def run_passes(self, step: Step) -> None:
        lr = step.rate()
        self._held = HeldBatches(self.batches, step.number)
        self._passed = list[Passed]()  # in this step
        own, step.lr, self._asked = self.passes.clock.timed(self._agree)(self._circumstances(self._held), lr)
        if own is None:
            own = self._pass(self._held, step.number, step.counted)
            self._passed.append(own)
            self._gradients[...] = self.strategy.summed()
        self.passes.replica.buffers[...] = own.buffers
        self._own: Passed = own

    def update(self, step: Step) -> None:
        strategy = self.strategy
        held = self._held
        own = self._own
        passed = self._passed
        publish = self.passes.clock.timed(strategy.publish)

        def evaluate() -> tuple[float, Array]:
            publish()
            passed.append(self._pass(held, step.number, step.counted))
            return passed[-1].loss, strategy.summed()

        searched = strategy.update.search(own.loss, self._gradients, evaluate, step.rate())
        if searched.accepted:
            self._kept = self._circumstances(held), passed[-1]
        elif passed and passed[-1] is not own:
            publish()
        of_last_trial = strategy.summed().copy()
        strategy.summed()[...] = self._gradients  # for `Trainer.gradients`
        self._gradients = of_last_trial
        exchanged = _with_times(own.exchanged, [one.exchanged for one in passed], self.passes.world.now())
        step.results = Results(exchanged._replace(asked=self._asked), math.isfinite(searched.loss), own.terms)
        del self._held

    def _circumstances(self, held: HeldBatches) -> bytes:
        """Return a checksum of what a pass depends on. A callback may change attributes, such as a term's weight."""
        layers = (vars(layer) for _, layer in descendants(self.passes.replica.model))
        public = [
            value for one in layers for name, value in one.items() if name[:1] != "_" and name not in BOUND_ARRAYS
        ]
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
        passes = self.passes
        buffers = self.passes.replica.buffers
        before = buffers.copy()
        passes.forward_and_backward(cast(Batches, held), step, counted)
        self._await_passes()
        exchanged = passes.summed(self.strategy.exchange_gradients())
        terms = passes.loss_terms(counted.samples)
        after = buffers.copy()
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
