"""Forward-only passes on any mesh: evaluation on the held-out samples, and prediction for a program's inputs."""

import json
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import cache, partial
from itertools import chain
from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.graph import Graph, number_rows, row_counts
from mpitrain.base.process.ownership import is_ours
from mpitrain.data import share
from mpitrain.data.samples.batch import IGNORED, Batch, counted_targets, has_target_rows, unpacked_targets
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import schema_in
from mpitrain.data.samples.shuffle import spread
from mpitrain.engines.agreement import different_texts, first_rank
from mpitrain.errors import UsageError
from mpitrain.models.task import Metric
from mpitrain.nn.layer import Call
from mpitrain.nn.logits import DeferredLogits
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import pixels_in, samples_at_once, widened_copy
from mpitrain.nn.selection import mixtures
from mpitrain.ops.cast import wide_type
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.product_precision import Products, enough_samples
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.mesh import INSIDE, OWN_SAMPLES
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.training.batches import Dealing, PartBatches, sum_of_parts
from mpitrain.training.replica import check_outputs
from mpitrain.training.replica.whole_batch import Pieces, joined
from mpitrain.training.scoring.details import Details, details_of, with_forecast
from mpitrain.training.scoring.own_scores import OwnScores, score_own_models
from mpitrain.training.scoring.prediction import Inference, Member, RawInputs, predict_on_all
from mpitrain.training.scoring.tallies import Tallies
from mpitrain.training.weights.learner_state import HasLearners, LearnerState
from mpitrain.world import Work, World

EVALUATED_AT_ONCE = 64
"""Samples in an evaluation's microbatch; fewer if their predictions would exceed `PREDICTED_AT_ONCE`."""

PREDICTED_AT_ONCE = 1024

STRETCHES = 16
"""The ranges of the held-out samples from which `eval_samples` come. They are few, since all ranks share each."""

LARGE = 10_000_000
"""A model with more parameters evaluates no more samples at once than it trains on, so it needs no more memory."""

Dealt = Iterator[tuple[int, Callable[[], Microbatch]]]
"""A rank's microbatches: for each, its part number and a function that makes it and may read its samples."""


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
        terms: The terms that modules add to the loss, by name; each is a mean over the samples.
        expert_loads: For each mixture of experts, by its path, the number of tokens that each expert got.
        own: If the replicas' models differ, the `mean` and the `worst` of their scores; else None. The other
            results are then those of the mean of all models.
    """

    metrics: Mapping[str, float]
    terms: Mapping[str, float] = {}
    expert_loads: Mapping[str, list[int]] = {}
    own: OwnScores | None = None
    _tallies: Tallies | None = None
    _lead_times: np.ndarray | None = None  # the total of a forecast's `LeadTimeMetric`
    not_stored = ("_tallies",)  # of an evaluation that a callback keeps
    _stored_module = "mpitrain.training.trainer.evaluation"  # as checkpoints name the class

    def __new__(cls, loss: float, score: float, metrics: Mapping[str, float] | None = None) -> Self:
        evaluation = super().__new__(cls, loss, score)
        evaluation.metrics = metrics or {}
        return evaluation

    @property
    def main(self) -> str:
        """The key of the `loss` in `metrics`. For a `StepTrainer` the key need not be "loss"."""
        return "loss" if "loss" in self.metrics else next(iter(self.metrics), "loss")

    def details(self, trainer: HasLearners) -> Details | None:
        """Return the baseline, and the results for each class or target, as summary.json has them. Collective.

        Args:
            trainer: The trainer that has made this evaluation.

        Returns:
            The details, identical on all ranks. None if the task has a custom score or no score, and is no forecast.
        """
        learner = trainer.main_learner
        if self._tallies is None or (self._tallies.kind is None and self._lead_times is None):
            return None
        world, task, details = learner.world, learner.task, None
        if (tally := self._tallies.total(world)) is not None:
            loss = self.loss - sum(self.terms.values())
            details = details_of(tally, task.score, loss, self.score, schema_in(learner.samples))
            details |= {} if task.objective.class_weights is None else {"class_weights": True}
        if self._lead_times is not None:
            field = _first_field(trainer)
            details = with_forecast(details, self._lead_times, field, learner.scaling) if world.rank == 0 else None
        text = np.frombuffer(json.dumps(details).encode(), np.uint8)
        text = np.resize(text, world.bcast(np.array([len(text)])))
        return json.loads(world.bcast(text).tobytes())


def evaluate(trainer: HasLearners) -> Evaluation:
    """Evaluate the model on the held-out samples, and each replica's model if the replicas differ. Collective."""
    learner = trainer.main_learner
    evaluation = _evaluate(trainer)
    if not learner.strategy.alike and math.isfinite(evaluation.loss):
        evaluation.own = score_own_models(learner, _evaluated(learner), evaluation.score, partial(_evaluate, trainer))
    return evaluation


def _evaluated(learner: LearnerState) -> list[range]:
    """Return the held-out samples that an evaluation takes: all, or `eval_samples` of them."""
    count = int(learner.samples.test_count)
    return spread(learner.options.eval_samples or count, count, STRETCHES)


def _evaluate(trainer: HasLearners, some: Sequence[range] = (), alone: bool = False) -> Evaluation:
    """Return the results on the held-out samples. Collective.

    Given `some` ranges of samples, return only their loss and score; NaN if no target counts.
    If `alone`, each replica evaluates all these samples with its local model.
    """
    learner = trainer.main_learner
    samples, batches, task = learner.samples, learner.batches, learner.task
    windows, world = some or _evaluated(learner), learner.mesh[INSIDE] if alone else learner.world
    held_out = sum(map(len, windows))
    if not samples.test_count:
        raise UsageError(f"{batches.name}: nothing is held out, expected a held_out batch to evaluate", agreed=True)
    if learner.mesh.sides["sequence"] > 1 and any(metric.whole for metric in task.metrics):
        raise UsageError("sequence: a metric needs whole sequences, expected a mesh without sequence", agreed=True)
    parts = _fixed_parts(learner) or 1
    totals: defaultdict[int, np.ndarray] = defaultdict(lambda: np.zeros(3))
    sums, loads = MetricSums(task.metrics, learner.scaling, parts), dict[str, Array]()
    tallies = Tallies(task, learner.scaling)

    def score(part: int, output: Array, batch: Batch, call: Call) -> Scored:
        predictions = batches.predictions if call.positions is None else None
        totals[part][2] += batches.own_targets(batch, predictions)
        if some:
            return learner.replica.loss(output, batch, 1.0, training=False, predictions=predictions)
        if has_target_rows(batch):  # tallies know each row by a number
            counts = row_counts(batch.inputs)["targets"]
            call = call._replace(samples=number_rows(counts, np.asarray(call.samples), samples.test_count))
        if isinstance(output, DeferredLogits) and (task.metrics or tallies.reads_outputs):
            output = output.whole()
        judged = learner.replica.judged(output, batch, call, any(metric.whole for metric in task.metrics))
        sums.add(*judged[:2], part)  # before the loss, which may overwrite the output
        tallies.add(*judged, part)
        return learner.replica.loss(output, batch, 1.0, training=False, predictions=predictions)

    def in_whole_batches() -> Dealt:
        """Yield the microbatches batch by batch. The first replica scores each batch once it is complete."""
        size, sharing = batches.global_batch or samples.test_count, learner.mesh[OWN_SAMPLES]
        for start in range(0, held_out, size):
            window, pieces = range(start, min(start + size, held_out)), Pieces()
            yield from _microbatches(trainer, window, partial(_keep, pieces), loads)
            if pieces.like is not None:
                whole = joined(list(pieces.gathered(sharing).values()))
                if sharing.rank == 0:
                    call = Call(False, samples=np.asarray(window))
                    found = score(0, pieces.placed(whole.outputs), Batch(*whole.batch), call)
                    totals[0][:2] += float(found.loss_sum), float(found.score_sum)

    learner.replica.terms.begin()
    batches.count_held_out()
    in_shares = chain.from_iterable(_microbatches(trainer, window, score, loads, alone) for window in windows)
    for part, found in _run(trainer, in_whole_batches() if task.objective.sees_whole_batch else in_shares, alone):
        totals[part][:2] += found
    loss_sum, score_sum, count = sum_of_parts(world, totals, parts, 3).tolist()
    if not count and some:
        return Evaluation(math.nan, math.nan)
    if not count:
        raise UsageError(f"{batches.name}: all held-out targets are ignored, expected some that count", agreed=True)
    terms = learner.replica.terms.means(world, held_out, task)
    loss = loss_sum / count + sum(terms.values())
    main = task.score.beside_terms(loss_sum / count, score_sum / count, sum(terms.values()))
    if some:
        return Evaluation(loss, main)
    evaluation = Evaluation(loss, main, {"loss": loss, task.score.key: main} | sums.values(learner.world) | terms)
    evaluation.terms = terms
    evaluation._tallies, evaluation._lead_times = tallies, sums.total_of_batches
    evaluation.expert_loads = {
        path: learner.world.allreduce(np.zeros(layer.experts, np.int64) + loads.get(path, 0)).tolist()
        for path, layer in mixtures(learner.model).items()
    }
    return evaluation


def _keep(pieces: Pieces, part: int, output: Any, batch: Batch, call: Call) -> Scored:
    assert call.samples is not None
    return pieces.keep(int(call.samples[0]) if len(call.samples) else 0, output, batch)


def _first_field(trainer: HasLearners) -> tuple[Batch, np.ndarray]:
    """Return the first held-out sample, and the model's output for it; both normalised. Collective."""
    learner = trainer.main_learner
    batch = learner.batches.checked(learner.samples.test_batch(slice(0, 1)))
    with learner.statistics_kept():
        return batch, flattened(predict(trainer, batch.inputs, None, Scaling()))[0][0]


def predict(trainer: HasLearners, inputs: Any, mask: Any, scaling: Scaling | None = None) -> Any:
    """Return the model's outputs for raw `inputs`, by default with the trainer's `scaling`. Collective."""
    learner = trainer.main_learner
    scaling = learner.scaling if scaling is None else scaling
    raw, replica, batches = RawInputs.on_all(learner.world, inputs, mask), learner.replica, learner.batches
    shares = _fixed_parts(learner) or batches.ranks
    at_once = min(_at_once(learner, pixels_in(raw.inputs)), math.ceil(raw.samples / shares) or 1)

    def finish(outputs: Any, part: slice) -> Any:
        for rows in () if isinstance(raw.inputs, Graph) else (len(y) for y in flattened(outputs)[0] if y.ndim):
            if rows != (count := part.stop - part.start):
                raise UsageError(f"predict: an output has {rows} rows, expected one for each of {count} samples")
        return outputs

    learner.passes.make_room()
    passes = _TrainerInference(trainer)
    member = Member(passes, partial(raw.read, learner.model, scaling, wide_type(replica.values.dtype)), finish)
    replica.resume()
    found = None
    trainer.compare_attributes()
    with (
        trainer.consensus(),
        replica.computing_all(),
        suppress(EvaluationCutShort),
    ):  # so that `consensus` ends as usual
        found = predict_on_all(member, raw.samples, at_once, "none")
    if found is None:
        raise EvaluationCutShort
    replica.check_bound()
    return scaling.outputs(found if passes.nested is None else passes.nested(flattened(found)[0]))


class _TrainerInference(Inference):
    """A trainer's forward passes, which a signal may end. `nested` gives arrays the structure of the outputs."""

    def __init__(self, trainer: HasLearners):
        learner = trainer.main_learner
        call = Call(False, trainer.seed, trainer.done, forgetting=True)
        super().__init__(learner.replica, learner.mesh, learner.precision, call)
        self._asked_to_end = trainer._asked_to_end
        self.nested: Callable[[Any], Any] | None = None

    def _kept(self, outputs: Any) -> Any:
        self.nested = flattened(outputs)[1]
        return _in_plain_containers(outputs)

    def end_turn(self) -> None:
        super().end_turn()
        if self._asked_to_end is not None and first_rank(self.mesh.world, self._asked_to_end()) is not None:
            raise EvaluationCutShort


def _in_plain_containers(outputs: Any) -> Any:
    """Return the `outputs` in plain tuples, lists and dicts: a program's classes may not be picklable."""
    if isinstance(outputs, dict):
        return {key: _in_plain_containers(part) for key, part in outputs.items()}
    if isinstance(outputs, tuple | list):
        return (list if isinstance(outputs, list) else tuple)(map(_in_plain_containers, outputs))
    return outputs


def _run(trainer: HasLearners, microbatches: Dealt, alone: bool) -> list[tuple[int, list[float]]]:
    """Run the microbatches through the model; return each one's part number and sums of loss and score. Collective.

    Between microbatches the ranks compare `trainer._asked_to_end()`, if `fit` has set it. If it is true on any rank,
    all raise `EvaluationCutShort` and leave the trainer unchanged. If `alone`, the replicas' models are not averaged.
    """
    learner = trainer.main_learner
    world, asked_to_end = learner.world, trainer._asked_to_end
    statistics = learner.replica.buffers.copy()
    sums: list[tuple[int, list[float]]] = []
    questions = deque[Work]()
    cut_short = False
    learner.passes.make_room()
    trainer.compare_attributes()
    with nullcontext() if alone else trainer.consensus(), Products(learner.precision):
        for part, make in microbatches:
            if sums and asked_to_end is not None:
                questions.append(world.start_allreduce(np.array([int(asked_to_end())]), "max"))
                # A pipeline has a microbatch in each stage: to wait for a later answer would empty it.
                if len(questions) == learner.mesh.sides["pipeline"] and questions.popleft().wait()[0]:
                    cut_short = True
                    break
            sums.append((part, list(map(float, learner.partition.stage.run([make()])))))
        for question in questions:
            question.wait()
    raise_bad_index()
    learner.partition.stage.raise_fault(learner.world)
    if cut_short:
        learner.replica.buffers[...] = statistics
        raise EvaluationCutShort
    return sums


def _microbatches(
    trainer: HasLearners,
    window: range,
    finish: Callable[[int, Array, Batch, Call], Scored],
    loads: dict[str, Array],
    alone: bool = False,
) -> Dealt:
    """Yield this rank's microbatches of a `window` of held-out samples, each with its part number.

    All ranks yield equally many. `finish` gets the part number and the output of each microbatch. `loads` counts the
    tokens of each expert. If `alone`, each replica gets the whole window.
    """
    learner = trainer.main_learner
    batches, replica, count = learner.batches, learner.replica, len(window)

    def computed(flops: float) -> None:
        learner.world.compute(flops=flops)

    def microbatch(part: int, shares: list[range]) -> Microbatch:
        own = shares[learner.partition.group.rank]
        read, counts = partial(batches.held_out, slice(own.start, own.stop)), tuple(map(len, shares))
        call = Call(False, trainer.seed, trainer.done, np.arange(own.start, own.stop), forgetting=True, counts=counts)
        return replica.microbatch(read, call._replace(loads=loads), partial(finish, part), computed, not batches.fixed)

    replica.resume()
    # The samples are cut into `shares`. Of each of its `rows`, a rank takes that of its place among the tensor ranks.
    shares, rows, dealing = batches.ranks, [list(batches.group)], batches.dealing
    if alone:
        shares = learner.mesh.size(OWN_SAMPLES[1:])
        rows, dealing = [[place % shares for place in batches.group]], Dealing(shares)
    if parts := _fixed_parts(learner):  # the same microbatches on any number of ranks
        shares, dealing = parts, Dealing(parts)
        rows = [[part] for part in share(shares, batches.place, batches.ranks)]
        rows += [[shares]] * (math.ceil(shares / batches.ranks) - len(rows))  # beyond the samples
    at_once = _at_once(learner)
    largest = max(1, dealing.largest(count))
    for row in rows:
        part = min(row[0], shares - 1) if parts else 0
        whole = [dealing.share(count, place) if place < shares else range(0) for place in row]
        whole = [window[own.start : own.stop] for own in whole]
        pieces = [math.ceil(at_once * len(own) / largest) for own in whole]  # a slower rank takes fewer at once
        for turn in range(math.ceil(largest / at_once)):
            yield part, partial(microbatch, part, [own[turn * n :][:n] for own, n in zip(whole, pieces, strict=True)])
    replica.check_bound()


def _fixed_parts(learner: LearnerState) -> int:
    """Return the number of parts into which a reproducible run cuts its samples; 0 for other runs."""
    return learner.batches.turns.parts if isinstance(learner.batches, PartBatches) else 0


def _at_once(learner: LearnerState, pixels: int = 0) -> int:
    """Return how many samples a rank computes at once. Each has `pixels` pixels, or a held-out sample's if more."""
    batches, pixels = learner.batches, max(pixels, learner.batches.pixels)
    in_step = math.ceil(batches.dealing.largest(batches.global_batch) / batches.microbatches)  # 0 if unknown
    if parts := _fixed_parts(learner):
        in_step = math.ceil(batches.global_batch / parts)
    most = max(1, min(enough_samples(learner.precision, EVALUATED_AT_ONCE), PREDICTED_AT_ONCE // learner.positions))
    if learner.partition.whole.size > LARGE and in_step:
        most = min(most, in_step)
    trained = learner.batches.pixels if learner.form is None else pixels_in(np.empty((0, *learner.form.shape)))
    return samples_at_once(most, pixels, learner.device.on_host, in_step * trained)


def _with_gaps(batch: Batch) -> Any:
    """Return the batch's targets; a target that does not count becomes `IGNORED`, or NaN if it is a float."""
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
    """This rank's running sums of each metric, kept separately for each of `parts` parts of the samples."""

    def __init__(self, metrics: Sequence[Metric], scaling: Scaling, parts: int = 1):
        self.metrics, self.scaling, self.parts = metrics, scaling, parts
        self.sums: defaultdict[str, dict[int, np.ndarray]] = defaultdict(dict)
        self.shapes: set[tuple[str, tuple[int, ...]]] = set()
        self.total_of_batches: np.ndarray | None = None  # after `values`: that of the metric that reads batches

    def add(self, output: Any, batch: Batch, part: int) -> None:
        """Add each metric's sums for one batch. Convert `output` and targets only to the forms that metrics need."""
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
            given = (output, batch) if metric.reads_batch else taken(metric.whole)
            if not metric.reads_batch and not is_ours(
                metric.sums
            ):  # it may write into its arguments, which may be the held-out data themselves
                given = mapped(lambda one: one.copy() if isinstance(one, np.ndarray) else one, given)
            if (sums := _as_numbers(returned := metric.sums(*given))) is None:
                raise UsageError(
                    f"metric {metric.name}: its sums are {type(returned).__name__}, expected a number, or numbers that "
                    f"make one array"
                )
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
            if metric.reads_batch:
                self.total_of_batches = total
            with np.errstate(divide="ignore", invalid="ignore"):  # 0 / 0 is NaN: not defined yet
                found[metric.name] = _single_number(metric.name, metric.value(total))
        return found


def _as_numbers(returned: Any) -> np.ndarray | None:
    """Convert the result of a metric's function to a float64 array. Return None if it is not numeric."""
    try:
        return None if returned is None else np.array(returned, np.float64)
    except (TypeError, ValueError):
        return None


def _single_number(name: str, returned: Any) -> float:
    """Convert the value that metric `name` has `returned` to a float. Raise `UsageError` unless it is one number."""
    if (numbers := _as_numbers(returned)) is None or numbers.size != 1:
        found = type(returned).__name__ if numbers is None else f"numbers of shape {numbers.shape}"
        raise UsageError(
            f"metric {name}: its value returns {found}, expected one number; make a Metric for each, or a mean",
            agreed=True,
        )
    return float(numbers.item())
