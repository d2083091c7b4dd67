"""Refuse a model or a loss that couples samples if the batch is split, since its results would depend on the split.

    CouplingProbe    the model of a `Trainer`, on a few samples; and its loss, on outputs that a step has computed
    LessonProbe      a loss that is given to `learn`, with all the code that it calls

Only custom code is tested (coupling_trial.py). Batch norm and dropout meanwhile compute as in an evaluation.
"""

import math
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.data.samples.batch import Batch, count_samples
from mpitrain.data.samples.graph_targets import count_named_rows, is_named, with_weights
from mpitrain.engines.agreement import differs, first_text, rows
from mpitrain.errors import FAILURES, UsageError
from mpitrain.models.loss import name_of_function
from mpitrain.nn.captured import has_own_method
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.hooks import hooked
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.logits import DeferredLogits
from mpitrain.nn.loss import Scored
from mpitrain.nn.modules.module import Module
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.predict import samples_at_once, widened_copy
from mpitrain.ops.cast import is_half
from mpitrain.ops.tape.traced import flattened, is_array, mapped, plain
from mpitrain.training.batches import Batches
from mpitrain.training.checks.coupling_trial import TOTAL, CouplingTrial, Results
from mpitrain.training.replica import Replica, layers_in
from mpitrain.training.replica.whole_batch import Piece, Pieces, joined
from mpitrain.world import World

DUE = (0, 10)
"""The steps after a start, from 0, with a coupling test. Weights that begin as zeros may hide a coupling at first."""

MODEL_SAMPLES = 4
"""The most samples on which a model is tested for coupling."""

PROBED_SAMPLES, PROBED_NUMBERS = 32, 1 << 20
"""The most samples and output elements on which a loss is tested for coupling. At least two samples are used."""

COMPARED = 4096
"""The most numbers of one row of a model's output that are compared."""

LOSS_TOLERANCE, TOLERANCE, HALF_TOLERANCE = 1e-4, 1e-3, 2e-2
"""Relative tolerances. A task's loss is tested in float64, but may use float32 inside. A model uses its own dtype."""

COUPLES = "couples samples: its result for one depends on the others of the batch, and so on ranks and microbatches"
IF_MEANT = "if each rank and microbatch is meant to be a batch of its own, set"


class CouplingProbe:
    """A test, in some of the first steps, of whether the model or the loss of a `replica` couples samples.

    Args:
        everyone: The ranks that train one model, among those of the `job`.
        sharing: The ranks of `everyone` that have the same layers as this rank, but other samples.
        is_cut: Whether the model gets a step's batch in several parts. If not, only a loss from a function is tested.
    """

    def __init__(self, replica: Replica, everyone: World, sharing: World, job: World, is_cut: bool):
        self._replica, self._everyone, self._sharing, self._is_cut = replica, everyone, sharing, is_cut
        self._is_agreed = everyone.size == job.size
        loss = replica.objective
        self._loss = loss.function.function if loss.is_taped else loss.function  # type: ignore[attr-defined]
        self._is_custom = not (loss.is_built_in or loss.sees_whole_batch or _says_local(self._loss))
        self._tries_loss = self._is_custom and (is_cut or loss.is_taped)
        whole = replica.model if replica.partition.split is None else replica.partition.split.model  # of all stages
        self._suspects = _custom_classes(whole) if is_cut and not _says_local(*layers_in(whole)) else []
        self._due = DUE[: None if is_cut else 1] if self._tries_loss or self._suspects else ()
        self._steps = 0
        self._outputs, self._most = Pieces(), PROBED_SAMPLES

    @property
    def is_due(self) -> bool:
        """Whether the current step has a coupling test. Its passes must then run plainly, without replay."""
        return self._steps in self._due

    def is_due_after(self, steps: int) -> bool:
        """Return whether the step that follows so many more has a coupling test."""
        return self._steps + steps in self._due

    def cancel(self) -> None:
        """Turn off the coupling tests, so that a test can find where the results of two meshes differ."""
        self._due = ()

    def try_model(self, batches: Batches, call: Call) -> None:
        """Raise `UsageError` if the model, or a loss on graphs, couples samples. Call it before a step. Collective."""
        replica = self._replica
        has_terms = self._is_cut and self._is_custom and is_named(batches.take(call.step, 0).targets)
        if not (self._suspects or has_terms):
            return
        layers = [layer for part in replica.partition.stage.parts for layer in layers_in(part)]
        code = [*replica.partition.stage.parts, *layers, self._loss]
        trial = CouplingTrial(code, [replica.buffers], self._everyone, self._sharing, _tolerance(replica))
        reduced: list[Any] = []
        call = call._replace(reduce=lambda vector, *_: reduced.append(True) or vector)  # type: ignore[func-returns-value]

        def compute(chosen: np.ndarray, numbers: np.ndarray, shift: int) -> Results:
            results.clear()
            counts = (len(chosen),) * replica.partition.group.size
            own = _shifted(call, numbers, shift)._replace(counts=counts)
            try:
                replica.partition.stage.run([replica.microbatch(lambda: batch.rows(chosen), own, finish)])
            except FAILURES:
                if len(chosen) > 1 or replica.partition.stage.world.size > 1:
                    raise
                return {}  # the code may not take a batch of one; the twins decide then
            return dict(results)

        def finish(output: Any, batch: Batch, call: Call) -> Scored:
            _note(results, "output", output._x if isinstance(output, DeferredLogits) else output, batch.mask)
            if has_terms:
                scored = replica.loss(output, batch, 1.0)
                _note(results, "gradient", scored.gradient)
                results[TOTAL] = np.array(float(scored.loss_sum))
            return Scored(0.0, 0.0, None)

        batches.take(call.step, 0)  # which may begin to read the next one, and must not be undone
        with _observed(layers, layers) as results, trial.opened():
            batch = self._samples(batches, call.step)
            count = count_samples(batch)
            couples = count > 1 and trial.couples(compute, count, count)
        replica.partition.waits()  # which are not those of the step
        if not couples or first_text(self._everyone, "sums over ranks" if reduced else ""):
            return
        culprits = " or ".join([*self._suspects[:3], *([f"the loss {replica.objective.name}"] if has_terms else [])])
        raise UsageError(
            f"{culprits} {COUPLES}; expected code for each sample alone, nn.BatchNorm, or a sum by "
            f"mpitrain.parallel.allreduce; {IF_MEANT} local_batch = True on it",
            agreed=self._is_agreed,
        )

    def _samples(self, batches: Batches, step: int) -> Batch:
        """Return equally many samples on each rank: the step's, or held-out ones if a rank has too few. Collective."""
        most = max(2, samples_at_once(MODEL_SAMPLES, batches.pixels))
        batch, held_out = batches.take(step, 0), min(most, batches.samples.test_count)
        count = int(self._everyone.allreduce(np.array([min(most, count_samples(batch))]), "min")[0])
        batch = batches.held_out(slice(0, held_out)) if count < held_out else batch.rows(np.arange(count))
        if is_named(batch.targets) and count_samples(batch):
            return batch._replace(targets=with_weights(batch.targets, count_named_rows(batch.targets)))
        return batch

    def watch(self, place: int, output: Any, batch: Batch) -> None:
        """Keep a microbatch's outputs for the test of the loss in `end_step`, until there are enough samples."""
        if not self._tries_loss:
            return
        arrays, kept = flattened(output)[0], self._outputs
        has_rows = all(array.shape[:1] == batch.targets.shape[:1] for array in arrays) and not is_named(batch.targets)
        if has_rows and len(batch.targets):
            # Slabs differ in size, and their ranks must keep the same samples.
            numbers = PROBED_NUMBERS if self._replica.partition.slabs else sum(array[0].size for array in arrays)
            self._most = min(PROBED_SAMPLES, max(2, PROBED_NUMBERS // max(1, numbers)))
            kept.keep(place, output, batch, max(0, self._most - sum(piece.samples for piece in kept.own.values())))
        else:
            kept.keep(place, mapped(lambda array: array.reshape(-1)[:0], output), Batch(None, batch.targets[:0]))

    def end_step(self, samples: int) -> None:
        """Count a step of `samples` samples. Raise `UsageError` if it shows that the loss couples them. Collective."""
        if not self.is_due:
            self._steps += 1
            return
        outputs, self._outputs = self._outputs, Pieces()
        self._steps += samples > 1
        if samples > 1 and self._tries_loss and self._loss_couples(outputs):
            loss = self._replica.objective
            shapes = "; but first check its shapes: outputs (n, 1) minus targets (n,) are broadcast to (n, n)"
            raise UsageError(
                f"the loss {loss.name} {COUPLES}; expected a loss of each sample alone, or task.with_whole_batch(); "
                f"{IF_MEANT} local_batch = True on the function{shapes if loss.is_taped else ''}",
                agreed=self._is_agreed,
            )

    def _loss_couples(self, outputs: Pieces) -> bool:
        """Return whether the loss couples samples. Collective.

        All last stages test the loss on the same gathered outputs, so that no rank needs two local samples.
        """
        replica, loss = self._replica, self._replica.objective
        whole = None if outputs.like is None else _first_samples(outputs, self._sharing, self._most)

        def compute(chosen: np.ndarray, numbers: np.ndarray, shift: int) -> Results:
            if whole is None:
                return {}
            piece = whole.rows(chosen)
            try:
                scored = replica.loss(outputs.placed(piece.outputs, np.float64), piece.batch, 1.0)
            except FAILURES as error:
                if not loss.is_taped:  # it may take only the batches of the run
                    return {}
                error.add_note(
                    "This call looks whether the loss couples samples. If it does, say so by task.with_whole_batch()."
                )
                raise
            gradients = (to_host(one).copy() for one in flattened(scored.gradient)[0] if one is not None)
            return {TOTAL: np.array(float(scored.loss_sum)), **dict(enumerate(gradients))}

        code = list(vars(loss.function).values()) if loss.is_taped else [loss.function]
        trial = CouplingTrial(code, [], self._everyone, self._sharing, LOSS_TOLERANCE)
        with trial.opened():
            return trial.couples(compute, 2 if whole is None else whole.samples, 2)


class LessonProbe:
    """A test of whether each loss that trains a `replica` in a `StepTrainer` couples samples, on all of `world`."""

    def __init__(self, replica: Replica, world: World):
        self._replica, self._world = replica, world
        self._calls = Counter[Any]()

    def couples(
        self,
        loss: Callable[..., Any],
        arguments: tuple[Any, ...],
        call: Call,
        samples: int,
        forward: Callable[[tuple[Any, ...], Call], Any],
    ) -> str:
        """Return an error text if `loss(*arguments)` couples the `samples` of a step, and else "". Collective.

        `forward` runs the loss as the learner does, with other arguments and another call.
        """
        key = getattr(getattr(loss, "func", loss), "__code__", type(loss))
        self._calls[key] += samples > 1
        if self._world.size == 1 or samples < 2 or self._calls[key] - 1 not in DUE:
            return ""
        own = list(layers_in(self._replica.partition.stage.parts[0]))
        beside = [model for layer in own if isinstance(layer, Module) for model in layer._conditions.beside]
        layers = [*own, *(layer for model in beside for layer in layers_in(model))]
        leaves, nested = flattened((arguments, call.mask))
        if _says_local(loss, *layers) or not (places := self._places_of_rows(arguments, call)):
            return ""
        assert call.samples is not None
        pieces, most = Pieces(), min(PROBED_SAMPLES, max(MODEL_SAMPLES, samples // self._world.size))
        pieces.keep(self._world.rank, [plain(leaves[at]) for at in places], Batch(None, call.samples), most)
        if (whole := _first_samples(pieces, self._world, most)) is None:
            return ""
        reduced: list[Any] = []
        call = call._replace(reduce=lambda vector, *_: reduced.append(True) or vector)  # type: ignore[func-returns-value]

        def compute(chosen: np.ndarray, numbers: np.ndarray, shift: int) -> Results:
            results.clear()
            cut = dict(zip(places, pieces.placed(whole.rows(chosen).outputs), strict=True))
            given, mask = nested(cut.get(at, one) for at, one in enumerate(leaves))
            try:
                forward(given, _shifted(call, numbers, shift)._replace(mask=mask, counts=(len(chosen),)))
            except FAILURES:  # it may have arrays of the batch that are no arguments
                return {}
            return dict(results)

        buffers = [array for layer in layers if not is_built_in(layer) for array in layer.running.values()]
        trial = CouplingTrial([loss, *layers, *leaves], buffers, self._world, self._world, _tolerance(self._replica))
        with _observed(own, layers) as results, trial.opened():
            couples = trial.couples(compute, whole.samples, min(whole.samples, MODEL_SAMPLES))
        if not couples or first_text(self._world, "sums over ranks" if reduced else ""):
            return ""
        return (
            f"the loss {name_of_function(loss)}, or a model that it calls, {COUPLES}; expected a loss of each sample "
            f"alone, or of all by mpitrain.parallel.allgather; {IF_MEANT} local_batch = True on the function"
        )

    def _places_of_rows(self, arguments: tuple[Any, ...], call: Call) -> list[int]:
        """Return the indices of the flattened arguments and mask that have a row for each sample. Collective.

        An array outside a `Batch` that is identical on all ranks is a table, whatever its length.
        """
        assert call.samples is not None
        marks = [isinstance(one, Batch) for one in arguments for _ in flattened(one)[0]]
        leaves, is_of_batch = flattened((arguments, call.mask))[0], [*marks, True]
        places = [at for at, one in enumerate(leaves) if is_array(one) and one.shape[:1] == call.samples.shape]
        if differs(self._world, zlib.crc32(repr(places).encode())):
            return []
        checksums = {at: zlib.crc32(to_host(plain(leaves[at])).tobytes()) for at in places if not is_of_batch[at]}
        return [at for at in places if is_of_batch[at] or differs(self._world, checksums[at])]


def _first_samples(pieces: Pieces, world: World, most: int) -> Piece | None:
    """Return the first samples that the ranks have kept, if two or more have the same shapes. Collective."""
    counts = rows(world, np.array([sum(piece.samples for piece in pieces.own.values())]))[:, 0]
    if counts[: world.rank].sum() >= most:
        pieces.own = {}
    found = list(pieces.gathered(world).values())
    found = [piece for piece in found if piece.shapes == found[0].shapes]
    return joined(found).rows(slice(max(2, most))) if sum(piece.samples for piece in found) > 1 else None


def _says_local(*code: Any) -> bool:
    """Return whether any of these layers or functions sets `local_batch`: it couples local samples on purpose."""
    return any(getattr(getattr(one, "func", one), "local_batch", getattr(one, "local_batch", False)) for one in code)


def _custom_classes(model: Layer) -> list[str]:
    """Return the class names of the layers in `model` that run custom code."""
    custom = (one for one in layers_in(model) if not is_built_in(one) or has_own_method(one))
    return list(dict.fromkeys(type(one).__name__ for one in custom))


def _tolerance(replica: Replica) -> float:
    return HALF_TOLERANCE if is_half(replica.values.dtype) else TOLERANCE


def _shifted(call: Call, numbers: np.ndarray, shift: int) -> Call:
    """Return the `Call` for a test forward of the samples with these `numbers`. `shift` changes the seed and step."""
    return call._replace(seed=call.seed ^ shift, step=call.step + shift, samples=numbers, forgetting=True)


def _note(results: Results, name: Any, found: Any, mask: np.ndarray | None = None) -> None:
    """Add a subset of each row of the nested arrays `found` to `results` under `name`. Padding counts as zero."""
    arrays = [plain(one) for one in flattened(found)[0] if is_array(one) and one.ndim]
    for at, array in enumerate(arrays):
        width = math.prod(array.shape[1:])
        places = slice(None, None, width // COMPARED | 1)
        some = widened_copy(array.reshape(len(array), width)[:, places])
        if mask is not None and mask.shape == array.shape[:2] and width:
            some = np.where(mask[:, np.arange(width)[places] * mask.shape[1] // width], some, 0)
        results[name, at] = results.get((name, at), 0) + some.astype(np.result_type(some, np.float64))


@contextmanager
def _observed(own: Sequence[Layer], layers: Sequence[Layer]) -> Iterator[Results]:
    """Run the batch norms and dropouts in `layers` in evaluation mode. Yield a dict of the loss terms of `own`."""
    results: Results = {}

    def rest(path: str, forward: Callable[..., Any], x: Any, call: Call) -> Any:
        return forward(x, call._replace(training=False))

    def add_loss(path: str, method: Callable[..., None], name: str, term: Any) -> None:
        method(name, term)
        _note(results, ("term", name), term)

    resting = [("", one) for one in layers if declaration_of(one).role == "batch_norm" or _is_our_dropout(one)]
    modules = [("", one) for one in own if isinstance(one, Module)]
    with hooked(resting, forward=rest), hooked(modules, add_loss=add_loss):
        yield results


def _is_our_dropout(layer: Layer) -> bool:
    return is_built_in(layer) and declaration_of(layer).drops
