"""Explain a NaN or inf in a step or an evaluation: repeat the passes under a `NanSearch`, and agree on its source.

    bad data        a sample has NaN, inf, or a number so large that it overflows
    an operation    finite numbers go into a layer or a line of the user's code, and NaN or inf comes out
    a divergence    the same, but the loss has risen, or the weights have grown while the loss has not fallen

A smaller learning rate is advised only for a divergence. The repeated passes do not notify the strategy, and leave
buffers and gradients as they were.
"""

import json
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import Array, assign, namespace, to_host
from mpitrain.base.messages.spelling import named, spelled, worded
from mpitrain.data.samples.batch import Batch, counted_targets, unpacked_targets
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.engines.agreement import first_rank, first_text
from mpitrain.errors import Diverged
from mpitrain.nn.first_nan import DataPlace, NanSearch, Source, are_usual, huge_numbers, samples_by_rows
from mpitrain.nn.hooks import replaced
from mpitrain.nn.observer import Observed, PassObserver, is_profiled
from mpitrain.ops.cast import is_half
from mpitrain.optim.loss_scale import LEAST_SCALE, LossScale
from mpitrain.parallel.mesh import INSIDE
from mpitrain.training.batches import Batches
from mpitrain.training.replica import Replica
from mpitrain.training.weights.learner_state import LearnerState
from mpitrain.world import World

GROWN, EXPLODED = 10, 1000
"""Growth factors of a divergence: of the loss or the weights for an overflow, and of the weights for any fault."""

JUMPED, FIRST_STEPS = 2, 10
"""Within the `FIRST_STEPS`, the weights also count as grown if their norm has grown by the factor `JUMPED`."""

EARLIER_STEPS = 4
"""How many steps before a divergence have their data searched: after a fill value, a few steps may still be finite."""

CORRECT_IT = "correct that number, or leave it out"


def largest_magnitude(vector: Array) -> float:
    """Return the largest absolute value in a vector; NaN if it has one, and 0 if it is empty."""
    with np.errstate(invalid="ignore"):
        return float(np.max([to_host(vector.max()), -to_host(vector.min())])) if vector.size else 0.0


def squared_norm(vector: Array) -> float:
    """Return the sum of the squares of a vector, without a copy of it; NaN for half precision."""
    with np.errstate(all="ignore"):
        return math.nan if is_half(vector.dtype) else float(to_host(namespace(vector).vdot(vector, vector)))


def symptom_of(loss: float, terms: Mapping[str, float]) -> str:
    """Describe the value that was not finite in a step: one of the `terms`, `loss` or the gradient."""
    wrong = (f"the term {name} of the loss is {value}" for name, value in terms.items() if not math.isfinite(value))
    return next(wrong, "the gradient is not finite" if math.isfinite(loss) else f"the loss is {loss}")


@contextmanager
def observing(observer: PassObserver, replica: Replica) -> Iterator[None]:
    """Let `observer` watch the passes of `replica`, and its loss with the unmasked targets, in a `with` block."""

    def loss(output: Any, batch: Batch, *given: Any, **options: Any) -> Any:
        observed = Observed("loss", None, (output, _targets_that_count(batch)))
        return observer.run(observed, lambda: type(replica).loss(replica, output, batch, *given, **options))

    with replaced(replica, "loss", loss), observer.observing():
        yield


def _targets_that_count(batch: Batch) -> Any:
    if batch.target_mask is not None and batch.targets.dtype.kind == "f":
        return np.where(counted_targets(batch), batch.targets, 0)
    return unpacked_targets(batch.targets)


class Diagnosis:
    """The search for the cause of a NaN or inf in a `step`, counted from 1, or if `is_held_out` in its evaluation.

    `symptom` names the value that was not finite, and `last_loss` is the loss of the last good step.
    """

    def __init__(self, learner: LearnerState, step: int, symptom: str, last_loss: float, is_held_out: bool = False):
        self._learner = learner
        self._step = step
        self._symptom = symptom
        self._last_loss = last_loss
        self._is_held_out = is_held_out
        self._is_agreed = is_held_out or learner.strategy.alike
        self._ranks: World = learner.world if self._is_agreed else learner.mesh[INSIDE]
        self._run = learner.description

    def error(self, repeat: Callable[[NanSearch], Any], batches: Batches | None = None) -> Diverged:
        """Search for the cause, and return a `Diverged` that names it. Collective for the ranks that saw the fault.

        `repeat` runs the passes again; on the step's arrays in `batches`, if those are given.
        """
        if not self._is_agreed and self._run.learners[0].network.ranks > 1:  # other replicas do not come
            return Diverged(self._line(f"{self._symptom}; to find its source, train with one model for all"), False)
        try:
            text = self._judge_weights()
            text = (self._has_diverged(overflows=True) and self._judge_earlier_data()) or text
            if not text and first_rank(self._ranks, is_profiled()) is not None:
                text = self._without_source("; its source cannot be searched under a profiler")
            if not text:
                before = batches and batches.checksum()
                source = self._search(repeat).result()
                if batches and first_rank(self._ranks, batches.checksum() != before) is not None:
                    batches.read_again(self._step - 1)  # the model writes into its inputs, and so did the step
                    source = self._search(repeat).result()
                text = self._first_of_ranks(source)
        except Exception as error:  # other ranks may wait for this one, so it must end the job
            failure = f"{self._symptom}; the search for its source has failed: {type(error).__name__}: {error}"
            return Diverged(self._line(failure), agreed=self._is_agreed and self._ranks.size == 1)
        return Diverged(text, self._is_agreed)

    def fails_at_any_scale(self, repeat: Callable[[NanSearch], Any]) -> bool:
        """Repeat the passes with the smallest loss scale, and return whether a gradient is still not finite.

        If so, that scale stays, so that `error` finds no overflow first. Collective.
        """
        update = self._learner.update
        before, update.loss_scale = update.loss_scale, LossScale(LEAST_SCALE)
        fails = first_rank(self._ranks, self._search(repeat).has_wrong_gradient) is not None
        if not fails:
            update.loss_scale = before
        return fails

    def _search(self, repeat: Callable[[NanSearch], Any]) -> NanSearch:
        """Repeat the passes under a search for NaN or inf on this rank, and return that search."""
        stage = self._learner.partition.stage
        search = NanSearch(stage.parts, [*map(stage.place, range(len(stage.parts)))], stage.last)
        with self._state_kept(), observing(search, self._learner.replica):
            repeat(search)
        return search

    def _has_diverged(self, overflows: bool) -> bool:
        """Return whether growth of the loss or the weights explains the fault. Call `_judge_weights` first."""
        first, last = self._learner.first_loss, self._last_loss
        has_risen = last - first > (GROWN - 1) * abs(first)
        has_grown = self._growth >= GROWN or (self._step <= FIRST_STEPS and self._has_jumped)
        return self._growth >= EXPLODED or (overflows and (has_risen or (has_grown and last >= first)))

    @contextmanager
    def _state_kept(self) -> Iterator[None]:
        """Restore buffers and gradients after the block. Before repeating a step, reset buffers that are not finite."""
        replica, strategy = self._learner.replica, self._learner.strategy
        buffers = replica.buffers.copy()
        gradients = np.array(to_host(strategy.summed())) if self._learner.learns else None
        if buffers.size and not self._is_held_out:
            xp = namespace(buffers)
            replica.layout.initialise_buffers(replica.buffers)
            replica.buffers[...] = xp.where(xp.isfinite(buffers), buffers, replica.buffers)
        try:
            yield
        finally:
            replica.buffers[...] = buffers
            if gradients is not None:
                assign(strategy.summed(), gradients)

    def _judge_weights(self) -> str:
        """Record the growth of the weights. Return the error text if a weight is not finite, else "". Collective."""
        learner = self._learner
        masters, start = learner.strategy.masters, learner.largest_at_start
        slots = learner.partition.layout.slots
        sizes = {slot.name: largest_magnitude(masters[learner.update._own(slot.span)]) for slot in slots}
        wrong = [name for name, size in sizes.items() if math.isnan(size) or (size == math.inf and start < size)]
        own = [max([0.0, *(size for name, size in sizes.items() if name not in wrong)]), np.nan_to_num(start)]
        self._largest, start = self._ranks.allreduce(np.array([*own], float), "max").tolist()
        self._growth = self._largest / max(1.0, start)
        now, before = self._ranks.allreduce(np.array([squared_norm(masters), learner.squares_at_start]))
        self._has_jumped = bool(now >= JUMPED**2 * before > 0)
        has_inf = any(sizes[name] == math.inf for name in wrong)
        found = [wrong[-1], has_inf, math.isnan(learner.largest_at_start)] if wrong else None
        if not (text := first_text(self._ranks, json.dumps(found) if found else "")):
            return ""
        name, has_inf, was_given = json.loads(text)
        kind, updates = "inf" if has_inf else "NaN", self._step - (not self._is_held_out)
        may_have_learnt = self._run.own_step and not self._is_held_out  # earlier in this step
        if was_given or not (updates or may_have_learnt):
            return self._line(f"{kind} first in {name}, with which the run began; check its initial weights", False)
        what = (
            f"{kind} first in {name}, after {'its last update' if may_have_learnt else f'the update of step {updates}'}"
        )
        if has_inf or self._has_diverged(overflows=True):
            return self._line(self._divergence(what), False)
        optimiser = type(learner.update.plain).__name__
        remedy = f"check {optimiser}, the schedule of its rate, and code that writes into the weights"
        return self._line(f"{what}, whose gradients were finite; {remedy}", False)

    def _judge_earlier_data(self) -> str:
        """Return the error's text if a huge number in the last steps' data has made the weights grow. Collective."""
        learner, text, counts = self._learner, "", np.zeros(2, np.int64)  # the samples with such a number, and all
        for step, samples, batch in learner.batches.before(self._step - (not self._is_held_out), EARLIER_STEPS):
            by_rows, concerned = samples_by_rows(batch.inputs, samples), set()
            for role, arrays in ("inputs", batch.inputs), ("targets", _targets_that_count(batch)):
                for place in huge_numbers(role, arrays, by_rows):
                    where = _describe_data(place, "sample", schema_in(learner.samples))
                    what = f"{self._symptom}, from {place.number:.3g} in the data of step {step + 1}"
                    text = text or self._line(f"{what}: {where}; {CORRECT_IT}")
                    concerned.add(place.sample)
            counts += len(concerned), len(samples)
        return first_text(self._ranks, "" if are_usual(*self._ranks.allreduce(counts)) else text)

    def _first_of_ranks(self, source: Source | None) -> str:
        """Return the error text for the earliest source of NaN or inf that any rank has found. Collective."""
        is_first = source is not None
        for number in (0,) * 5 if source is None else source.order:
            own = np.array([number if is_first else math.inf], float)
            is_first &= bool(self._ranks.allreduce(own.copy(), "min")[0] == own[0])
        if text := first_text(self._ranks, self._line(self._describe(source)) if source and is_first else ""):
            return text
        causes = "the exchange between ranks, random numbers or state in custom code, and the hardware"
        return self._without_source(f", but the repeated passes showed no source; check {causes}")

    def _without_source(self, why: str) -> str:
        has_diverged = self._has_diverged(overflows=True)
        return self._line(self._divergence(self._symptom) if has_diverged else self._symptom + why, False)

    def _describe(self, source: Source) -> str:
        sample = "held-out sample" if self._is_held_out else "sample"
        data = source.data and _describe_data(source.data, sample, schema_in(self._learner.samples))
        if not source.where:
            if self._run.own_step and not self._is_held_out:
                return f"{source.kind} first in the arguments of learn, from {sample} {source.sample}"
            is_cast = source.kind == "inf" and self._learner.precision == "fp16"
            return f"{source.kind} first in the data: {data}; {'float16 ends at 65504; ' * is_cast}{CORRECT_IT}"
        what = f"{source.kind} first in {source.where}" + (f", at {source.site}" if source.site else "")
        if source.stored:
            return f"{what}, since {source.stored} is not finite"
        if source.data is not None and not self._has_diverged(source.overflows):
            return f"{what}, from {source.data.number:.3g} in the data: {data}; {CORRECT_IT}"
        what += "" if source.sample is None else f", from {sample} {source.sample}"
        if self._has_diverged(source.overflows):
            return self._divergence(what)
        if source.overflows and self._learner.precision == "fp16":
            return f"{what}; float16 ends at 65504: scale the data, or use {spelled('precision', 'bf16')}"
        return what

    def _divergence(self, what: str) -> str:
        last = "" if math.isnan(self._last_loss) else f", and the last finite loss was {self._last_loss:.6g}"
        return (
            f"{what}; the training has diverged: the largest weight is {self._largest:.3g}{last}; try a smaller "
            f"learning rate ({named('lr')}), or {worded('a warm-up (--warmup-steps)', 'clip=')}"
        )

    def _line(self, text: str, of_this_rank: bool = True) -> str:
        world = self._learner.world
        names_rank = world.size > 1 and (of_this_rank or not self._is_agreed)
        when = f"evaluation after step {self._step}" if self._is_held_out else f"step {self._step}"
        return f"{when}{f', rank {world.rank}' * names_rank}: {text}"


def _describe_data(place: DataPlace, sample: str, schema: Schema | None) -> str:
    """Describe a place in the data, such as `sample 177, column 2 of its inputs`."""
    who = f"a {sample}" if place.sample is None else f"{sample} {place.sample}"
    if place.column is None:
        return f"{who}, its {place.role}"
    names = schema and (schema.column_names or schema.input_names if place.role == "inputs" else schema.targets)
    column = repr(names[place.column]) if names and len(names) == place.columns else f"column {place.column}"
    return f"{who}, {column} of its {place.role}"
