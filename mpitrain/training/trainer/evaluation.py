"""Passes without a backward, on any mesh: results on the held-out samples, and outputs for a program's inputs."""

import ast
import json
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np

from mpitrain.array import Array
from mpitrain.data import share
from mpitrain.data.samples.batch import IGNORED, Batch, counted_targets, has_target_rows, unpacked_targets
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import schema_in
from mpitrain.engines.agreement import different_texts, rows, text_of, texts
from mpitrain.errors import UsageError
from mpitrain.graph import Graph, arrays_of, number_rows, row_counts
from mpitrain.models.task import Metric
from mpitrain.nn.layer import Call
from mpitrain.nn.logits import DeferredLogits
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import checked_inputs, concatenated, pixels_in, rows_of, samples_at_once, widened_copy
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.product_precision import Products, enough_samples
from mpitrain.parallel.expert import mixtures
from mpitrain.parallel.mesh import OWN_SAMPLES
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.tape.traced import flattened
from mpitrain.training.batches import Dealing, sum_of_parts
from mpitrain.training.trainer.coupling import Pieces, joined
from mpitrain.training.trainer.details import Details, details_of, with_forecast
from mpitrain.training.trainer.replica import check_outputs
from mpitrain.training.trainer.tallies import Tallies
from mpitrain.world import Work, World

if TYPE_CHECKING:
    from mpitrain.training.trainer.base import BaseTrainer

EVALUATED_AT_ONCE = 64
"""Samples; fewer if each has many predictions, of which then `PREDICTED_AT_ONCE`."""

PREDICTED_AT_ONCE = 1024

LARGE = 10_000_000
"""Parameters. A larger network takes no more samples at once than in training, so it needs no more memory."""

Dealt = Iterator[tuple[int, Callable[[], Microbatch]]]
"""For each microbatch of a rank: its part, and a function that makes it, which may read its samples."""


class EvaluationCutShort(BaseException):
    """Raised on all ranks when a signal ends an evaluation of `fit`. No `except Exception` of a callback stops it."""


class _LossAndScore(NamedTuple):
    loss: float
    score: float


class Evaluation(_LossAndScore):
    """The results on the held-out samples. It unpacks as `loss, score`.

    Attributes:
        loss: The mean loss over the targets that count, plus the `terms`.
        score: The task's main result, such as an accuracy.
        metrics: All results by name: "loss", the score's key, each of the task's metrics, and the `terms`.
        terms: By name, what modules add to the loss: the mean over the samples.
        expert_loads: For each mixture of experts, by its path, the number of tokens that each expert got.
    """

    metrics: Mapping[str, float]
    terms: Mapping[str, float] = {}
    expert_loads: Mapping[str, list[int]] = {}
    _tallies: Tallies | None = None
    _lead_times: np.ndarray | None = None  # the total of a forecast's `LeadTimeMetric`

    def __new__(cls, loss: float, score: float, metrics: Mapping[str, float] | None = None) -> Self:
        evaluation = super().__new__(cls, loss, score)
        evaluation.metrics = metrics or {}
        return evaluation

    @property
    def main(self) -> str:
        """The name under which `metrics` have the `loss`: for a `StepTrainer` that need not be "loss"."""
        return "loss" if "loss" in self.metrics else next(iter(self.metrics), "loss")

    def details(self, trainer: "BaseTrainer") -> Details | None:
        """Return the baseline, and the results for each class or target, as summary.json has them. Collective.

        Args:
            trainer: The trainer that has made this evaluation.

        Returns:
            The same on all ranks. None for a task with a score of your own, or with none, unless it is a forecast.
        """
        if self._tallies is None or (self._tallies.kind is None and self._lead_times is None):
            return None
        world, task, details = trainer.world, trainer.task, None
        if (tally := self._tallies.total(world)) is not None:
            loss = self.loss - sum(self.terms.values())
            details = details_of(tally, task.score, loss, self.score, schema_in(trainer.samples))
            details |= {} if task._loss.class_weights is None else {"class_weights": True}
        if self._lead_times is not None:
            field = _first_field(trainer)
            details = with_forecast(details, self._lead_times, field, trainer.scaling) if world.rank == 0 else None
        text = np.frombuffer(json.dumps(details).encode(), np.uint8)
        text = np.resize(text, world.bcast(np.array([len(text)])))
        return json.loads(world.bcast(text).tobytes())


def evaluate(trainer: "BaseTrainer") -> Evaluation:
    """Do the work of `Trainer.evaluate`."""
    samples, batches, task = trainer.samples, trainer.batches, trainer.task
    if not samples.test_count:
        raise UsageError(f"{batches.name}: nothing is held out, expected a held_out batch to evaluate", agreed=True)
    if trainer.mesh.sides["sequence"] > 1 and any(metric.whole for metric in task.metrics):
        raise UsageError("sequence: a metric needs whole sequences, expected a mesh without sequence", agreed=True)
    parts = 1 if trainer.parts is None else trainer.parts.turns.parts
    totals: defaultdict[int, np.ndarray] = defaultdict(lambda: np.zeros(3))
    sums, loads = MetricSums(task.metrics, trainer.scaling, parts), dict[str, Array]()
    tallies = Tallies(task, trainer.scaling)

    def score(read: Callable[[], Batch], part: int, call: Call, output: Array) -> Scored:
        batch = read()
        predictions = batches.predictions if call.positions is None else None
        if has_target_rows(batch):  # tallies know each row by a number
            counts = row_counts(batch.inputs)["targets"]
            call = call._replace(samples=number_rows(counts, np.asarray(call.samples), samples.test_count))
        totals[part][2] += batches.own_targets(batch, predictions)
        if isinstance(output, DeferredLogits) and (task.metrics or tallies.reads_outputs):
            output = output.whole()
        judged = trainer.replica.judged(output, batch, call, any(metric.whole for metric in task.metrics))
        sums.add(*judged[:2], part)  # before the loss, which may overwrite the output
        tallies.add(*judged, part)
        return trainer.replica.loss(output, batch, 1.0, training=False, predictions=predictions)

    def in_whole_batches() -> Dealt:
        """Yield the microbatches of one batch after another. When one is through, the first replica scores it."""
        size, sharing = batches.global_batch or samples.test_count, trainer.mesh[OWN_SAMPLES]
        for start in range(0, samples.test_count, size):
            window, pieces = range(start, min(start + size, samples.test_count)), Pieces()
            yield from _microbatches(
                trainer, window, batches.held_out, partial(_keep, pieces), not batches.fixed, loads
            )
            if pieces.like is not None:
                whole = joined(list(pieces.gathered(sharing).values()))
                if sharing.rank == 0:
                    call = Call(False, samples=np.asarray(window))
                    found = score(partial(Batch, *whole.batch), 0, call, pieces.placed(whole.outputs))
                    totals[0][:2] += float(found.loss_sum), float(found.score_sum)

    trainer.replica.terms.begin()
    batches.count_held_out()
    in_shares = _microbatches(trainer, range(samples.test_count), batches.held_out, score, not batches.fixed, loads)
    for part, found in _run(trainer, in_whole_batches() if task._loss.sees_whole_batch else in_shares):
        totals[part][:2] += found
    loss_sum, score_sum, count = sum_of_parts(trainer.world, totals, parts, 3).tolist()
    if not count:
        raise UsageError(f"{batches.name}: all held-out targets are ignored, expected some that count", agreed=True)
    terms = trainer.replica.terms.means(trainer.world, samples.test_count, task)
    loss = loss_sum / count + sum(terms.values())
    main = task.score.beside_terms(loss_sum / count, score_sum / count, sum(terms.values()))
    evaluation = Evaluation(loss, main, {"loss": loss, task.score.key: main} | sums.values(trainer.world) | terms)
    evaluation.terms = terms
    evaluation._tallies, evaluation._lead_times = tallies, sums.total_of_batches
    evaluation.expert_loads = {
        path: trainer.world.allreduce(np.zeros(layer.experts, np.int64) + loads.get(path, 0)).tolist()
        for path, layer in mixtures(trainer.model).items()
    }
    return evaluation


def _keep(pieces: Pieces, read: Callable[[], Batch], part: int, call: Call, output: Any) -> Scored:
    assert call.samples is not None
    return pieces.keep(int(call.samples[0]) if len(call.samples) else 0, output, read())


def _first_field(trainer: "BaseTrainer") -> tuple[Batch, np.ndarray]:
    """Return the first held-out sample, and the network's output for it; both normalised. Collective."""
    batch = trainer.batches.checked(trainer.samples.test_batch(slice(0, 1)))
    with trainer._main.statistics_kept():
        return batch, flattened(predict(trainer, batch.inputs, None, Scaling()))[0][0]


def predict(trainer: "BaseTrainer", inputs: Any, mask: Any, scaling: Scaling | None = None) -> Any:
    """Do the work of `Trainer.predict`, by default with the trainer's `scaling`."""
    scaling = trainer.scaling if scaling is None else scaling
    inputs, mask, count = checked_inputs(inputs, mask)
    world, own = trainer.world, list[Any]()
    said = texts(world, f"predict {inputs_checksum(inputs, mask)}")
    if not all(text.startswith("predict ") for text in said):
        raise UsageError("predict: not all ranks call it, expected all; for one rank alone, use model.predict")
    if len(set(said)) > 1:
        raise UsageError(
            "predict: the ranks have different inputs, expected the same on all; for a rank's own inputs, use "
            "model.predict",
            agreed=True,
        )

    def read(part: slice) -> Batch:
        return Batch(scaling.inputs(rows_of(inputs, part)), np.empty(0), None if mask is None else mask[part])

    def keep(read: Callable[[], Batch], part: int, call: Call, output: Array) -> Scored:
        own.append(trainer.replica.whole_outputs(output, call.positions))
        return Scored(0.0, 0.0, None)

    with trainer.replica.computing_all():
        _run(trainer, _microbatches(trainer, range(count), read, keep, mask is not None, pixels=pixels_in(inputs)))
    trainer.replica.terms.begin()
    outputs = concatenated(own) if own else None  # only last stages have any
    arrays = [
        array[: 0 if trainer.mesh.place(("sequence", "space")) else None] for array in flattened(outputs)[0] if own
    ]
    sketch = text_of(world, repr(_sketch(outputs)), world.size - 1)
    others, nested = flattened(outputs if own else ast.literal_eval(sketch))
    expected = None if isinstance(inputs, Graph) else count
    whole = [_gathered(world, arrays[number] if own else None, expected) for number in range(len(others))]
    return scaling.outputs(nested(whole))


def _sketch(outputs: Any) -> Any:
    """Return the same nesting in plain tuples, lists and dicts, with None for each array."""
    if isinstance(outputs, dict):
        return {key: _sketch(part) for key, part in outputs.items()}
    if isinstance(outputs, tuple | list):
        return (list if isinstance(outputs, list) else tuple)(map(_sketch, outputs))
    return None


def _gathered(world: World, outputs: np.ndarray | None, count: int | None) -> np.ndarray:
    """Return the rows of all ranks, `count` if known, given this rank's. The last rank has an array. Collective."""
    kind = None if outputs is None else (outputs.dtype.str, outputs.shape)
    dtype, (_, *shape) = json.loads(text_of(world, json.dumps(kind), world.size - 1))
    counts = rows(world, np.array([0 if outputs is None else len(outputs)]))[:, 0]
    if (found := int(counts.sum())) != count and count is not None:
        raise UsageError(f"predict: an output has {found} rows, expected one for each of {count} samples", agreed=True)
    sizes = (counts * math.prod(shape)).tolist()
    every = np.empty(sum(sizes), dtype)
    if outputs is not None:
        every[sum(sizes[: world.rank]) :][: outputs.size] = outputs.ravel()
    world.allgather(every, sizes)
    return every.reshape(found, *shape)


def _run(trainer: "BaseTrainer", microbatches: Dealt) -> list[tuple[int, list[float]]]:
    """Pass the microbatches through the network; return the part of each, and its sums of loss and score. Collective.

    Between two of them the ranks compare their `trainer._asked_to_end()`, if `fit` has set it. If it is true on any
    rank, all raise `EvaluationCutShort`, with the trainer as it was before.
    """
    world, asked_to_end = trainer.world, trainer._asked_to_end
    statistics = trainer.replica.buffers.copy()
    sums: list[tuple[int, list[float]]] = []
    questions = deque[Work]()
    cut_short = False
    with trainer.consensus(), Products(trainer.precision):
        for part, make in microbatches:
            if sums and asked_to_end is not None:
                questions.append(world.start_allreduce(np.array([int(asked_to_end())]), "max"))
                # A pipeline has a microbatch in each stage: to wait for a later answer would empty it.
                if len(questions) == trainer.mesh.sides["pipeline"] and questions.popleft().wait()[0]:
                    cut_short = True
                    break
            sums.append((part, list(map(float, trainer.partition.stage.run([make()])))))
        for question in questions:
            question.wait()
    raise_bad_index()
    trainer.partition.stage.raise_fault(trainer.world)
    if cut_short:
        trainer.replica.buffers[...] = statistics
        raise EvaluationCutShort
    return sums


def inputs_checksum(inputs: Any, mask: np.ndarray | None) -> str:
    """Return the shapes of some arrays, and the sums of some of their rows, as text."""
    inputs = tuple(arrays_of(inputs)) if isinstance(inputs, Graph) else inputs
    arrays = [*(inputs if isinstance(inputs, tuple) else (inputs,)), *(() if mask is None else (mask,))]
    some = [one[:: len(one) // samples_at_once(64, pixels_in(one)) + 1] for one in arrays]
    sums = (np.nansum(np.abs(rows, dtype=float)) for rows in some)
    return " ".join(f"{one.shape} {total:.4g}" for one, total in zip(arrays, sums, strict=True))


def _microbatches(
    trainer: "BaseTrainer",
    window: range,
    read: Callable[[slice], Batch],
    finish: Callable[[Callable[[], Batch], int, Call, Array], Scored],
    masked: bool,
    loads: dict[str, Array] | None = None,
    pixels: int = 0,
) -> Dealt:
    """Deal a `window` of samples to the ranks, and yield this rank's microbatches with their parts; as many on all.

    `finish` gets the output of each. Unless the batches are `masked`, only the stages that need one read it. `loads`
    count the tokens of experts; without them, the batches have no targets. `pixels` are those of a sample, if it may be
    larger than the held-out ones.
    """
    batches, replica, count = trainer.batches, trainer.replica, len(window)

    def computed(flops: float) -> None:
        trainer.world.compute(flops=flops)

    def microbatch(part: int, shares: list[range]) -> Microbatch:
        own = shares[trainer.partition.group.rank]
        taken: Callable[[], Batch] = cache(partial(read, slice(own.start, own.stop)))
        mask = replica.place_mask(taken().mask, len(own)) if masked else None
        positions, taken = replica.own_positions(taken, computed, targets=loads is not None)
        call = Call(False, trainer.seed, trainer.done, forgetting=True, mask=mask, counts=tuple(map(len, shares)))
        call = call._replace(samples=np.arange(own.start, own.stop), positions=positions, loads=loads)
        return Microbatch(
            len(own),
            lambda: replica.place(taken().inputs),
            call,
            partial(finish, taken, part, call),
            lambda layers, back: computed(replica.flops(layers, back) * len(own)),
        )

    replica.check_loaded()
    replica.resume()
    # The samples are cut into `shares`. Of each of its `rows`, a rank takes that of its place among the tensor ranks.
    shares, rows, turns, dealing = batches.ranks, [list(batches.group)], batches.microbatches, batches.dealing
    if trainer.parts is not None:  # the same microbatches on any number of ranks
        shares, turns, dealing = trainer.parts.turns.parts, 1, Dealing(trainer.parts.turns.parts)
        rows = [[part] for part in share(shares, batches.place, batches.ranks)]
        rows += [[shares]] * (math.ceil(shares / batches.ranks) - len(rows))  # beyond the samples
    at_once = _at_once(trainer, math.ceil(dealing.largest(batches.global_batch) / turns), max(pixels, batches.pixels))
    largest = max(1, dealing.largest(count))
    for row in rows:
        part = 0 if trainer.parts is None else min(row[0], shares - 1)
        whole = [dealing.share(count, place) if place < shares else range(0) for place in row]
        whole = [window[own.start : own.stop] for own in whole]
        pieces = [math.ceil(at_once * len(own) / largest) for own in whole]  # a slower rank takes fewer at once
        for turn in range(math.ceil(largest / at_once)):
            yield part, partial(microbatch, part, [own[turn * n :][:n] for own, n in zip(whole, pieces, strict=True)])
    replica.check_bound()


def _at_once(trainer: "BaseTrainer", in_step: int, pixels: int) -> int:
    """Return how many samples of so many `pixels` a rank takes at once. A microbatch has `in_step`; 0 if unknown."""
    most = max(1, min(enough_samples(trainer.precision, EVALUATED_AT_ONCE), PREDICTED_AT_ONCE // trainer.positions))
    if trainer.partition.whole.size > LARGE and in_step:
        most = min(most, in_step)
    trained = trainer.batches.pixels if trainer.form is None else pixels_in(np.empty((0, *trainer.form.shape)))
    return samples_at_once(most, pixels, trainer.device.on_host, in_step * trained)


def _with_gaps(batch: Batch) -> Any:
    """Return the targets with `IGNORED` for each label that does not count, and NaN for each such number."""
    targets, counted = batch.targets, counted_targets(batch)
    if batch.target_mask is None or targets.dtype.kind not in "iuf":
        return unpacked_targets(targets)
    if targets.dtype.kind == "f":
        return np.where(counted, targets, np.nan)
    return np.where(counted, targets.astype(np.int64), IGNORED)


def _counted_rows(output: Any, batch: Batch) -> tuple[Any, Any]:
    """Return outputs and targets with a row for each prediction that counts."""
    targets = batch.targets
    if not isinstance(output, np.ndarray):  # one without a row for each prediction keeps a row for each sample
        rows = [_rows_of_output(one, targets, batch.target_mask, strict=False) for one in flattened(output)[0]]
        return flattened(output)[1](one for one, _ in rows), min((own for _, own in rows), key=np.ndim)
    return _rows_of_output(output, targets, batch.target_mask, strict=True)


def _rows_of_output(
    output: np.ndarray, targets: np.ndarray, counted: np.ndarray | None, strict: bool
) -> tuple[np.ndarray, np.ndarray]:
    if counted is not None and not strict and output.shape[: counted.ndim] != counted.shape:
        return output, targets[counted]
    if counted is not None:
        check_outputs(output.shape, counted)
        return output[counted], targets[counted]
    if targets.dtype.kind in "iu" and output.shape[:-1] == targets.shape:
        return output.reshape(targets.size, output.shape[-1]), targets.ravel()
    if targets.dtype.kind == "f" and targets.ndim > 2 and output.shape == targets.shape:
        return output.reshape(-1, output.shape[-1]), targets.reshape(-1, targets.shape[-1])
    return output, targets


class MetricSums:
    """This rank's sums of each metric so far, for each of some `parts` of the samples."""

    def __init__(self, metrics: Sequence[Metric], scaling: Scaling, parts: int = 1):
        self.metrics, self.scaling, self.parts = metrics, scaling, parts
        self.sums: defaultdict[str, dict[int, np.ndarray]] = defaultdict(dict)
        self.shapes: set[tuple[str, tuple[int, ...]]] = set()
        self.total_of_batches: np.ndarray | None = None  # after `values`: that of the metric that reads batches

    def add(self, output: Any, batch: Batch, part: int) -> None:
        """Add the sums of one batch, given the network's output. Only what some metric takes is made of these."""
        if not (self.metrics and batch.targets.size) or not (batch.target_mask is None or batch.target_mask.any()):
            return

        @cache
        def in_units() -> tuple[Any, Batch]:
            unscaled = self.scaling.outputs
            return unscaled(widened_copy(output)), batch._replace(targets=unscaled(batch.targets))

        @cache
        def taken(whole: bool) -> tuple[Any, Any]:
            if whole:
                return in_units()[0], _with_gaps(in_units()[1])
            outputs, targets = _counted_rows(*in_units())
            return outputs, unpacked_targets(targets)

        for metric in self.metrics:
            given = (output, batch) if metric._reads_batch else taken(metric.whole)
            sums = np.array(metric.sums(*given), np.float64)
            self.shapes.add((metric.name, sums.shape))
            if self.sums[metric.name].setdefault(part, np.zeros(sums.size)).size == sums.size:
                self.sums[metric.name][part] += sums.ravel()

    def values(self, world: World) -> dict[str, float]:
        """Add the sums of all ranks, and return the value of each metric. Collective."""
        if not self.metrics:
            return {}
        seen = {
            (name, tuple(shape))
            for text in different_texts(world, json.dumps(sorted(self.shapes)))
            for name, shape in json.loads(text)
        }
        found = {}
        for metric in self.metrics:
            shape, *others = sorted(shape for name, shape in seen if name == metric.name)
            if others:
                raise UsageError(
                    f"metric {metric.name}: its sums have the shapes {shape} and {others[0]}, expected one shape for "
                    f"all batches; sum over the samples",
                    agreed=True,
                )
            total = sum_of_parts(world, self.sums[metric.name], self.parts, math.prod(shape)).reshape(shape)
            if metric._reads_batch:
                self.total_of_batches = total
            with np.errstate(divide="ignore", invalid="ignore"):  # 0 / 0 is NaN: not defined yet
                found[metric.name] = float(metric.value(total))
        return found
