"""Passes without a backward, on any mesh: results on the held-out samples, and outputs for a program's inputs."""

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np

from mpitrain.array import Array
from mpitrain.data import share
from mpitrain.data.batch import Batch, count_targets
from mpitrain.engines.agreement import texts
from mpitrain.errors import UsageError
from mpitrain.models.task import Metric
from mpitrain.nn.layer import Call
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import checked_inputs, rows_of, widened_copy
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.training.replica import check_outputs
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.trainer import Trainer

EVALUATED_AT_ONCE = 64
"""Samples; fewer if each has many predictions, of which then `PREDICTED_AT_ONCE`."""

PREDICTED_AT_ONCE = 1024

LARGE = 10_000_000
"""Parameters. A larger network takes no more samples at once than in training, so it needs no more memory."""


class _LossAndScore(NamedTuple):
    loss: float
    score: float


class Evaluation(_LossAndScore):
    """The results on the held-out samples. It unpacks as `loss, score`.

    Attributes:
        loss: The mean loss over the targets that count.
        score: The task's main result, such as an accuracy.
        metrics: All results by name: "loss", the score's key, and each of the task's metrics.
    """

    metrics: Mapping[str, float]

    def __new__(cls, loss: float, score: float, metrics: Mapping[str, float] | None = None) -> Self:
        evaluation = super().__new__(cls, loss, score)
        evaluation.metrics = metrics or {}
        return evaluation


def evaluate(trainer: "Trainer") -> Evaluation:
    """Do the work of `Trainer.evaluate`."""
    samples, batches, task = trainer.samples, trainer.batches, trainer.task
    if not samples.test_count:
        raise UsageError(f"{batches.name}: nothing is held out, expected a held_out batch to evaluate", agreed=True)
    totals, sums = np.zeros(3), MetricSums(task.metrics)

    def score(read: Callable[[], Batch], output: Array) -> Scored:
        batch = read()
        totals[2] += count_targets(batch, batches.predictions)
        if task.metrics and len(batch.targets):  # before the loss, which may overwrite the output
            sums.add(*_counted_rows(trainer, widened_copy(output), batch))
        return trainer.replica.loss(output, batch, 1.0)

    def read(part: slice) -> Batch:
        return batches.checked(samples.test_batch(part))

    with trainer.consensus():
        for microbatch in _microbatches(trainer, samples.test_count, read, score, not batches.fixed):
            totals[:2] += list(map(float, trainer.partition.stage.run([microbatch])))
    loss_sum, score_sum, count = trainer.world.allreduce(totals).tolist()
    if not count:
        raise UsageError(f"{batches.name}: all held-out targets are ignored, expected some that count", agreed=True)
    loss = loss_sum / count
    main = task.score.of(loss, score_sum / count)
    return Evaluation(loss, main, {"loss": loss, task.score.key: main} | sums.values(trainer.world))


def predict(trainer: "Trainer", inputs: Any, mask: Any) -> np.ndarray:
    """Do the work of `Trainer.predict`."""
    inputs, mask, count = checked_inputs(inputs, mask)
    world, own = trainer.world, list[np.ndarray]()
    said = texts(world, f"predict {_checksum(inputs, mask)}")
    if not all(text.startswith("predict ") for text in said):
        raise UsageError("predict: not all ranks call it, expected all; for one rank alone, use model.predict")
    if len(set(said)) > 1:
        raise UsageError(
            "predict: the ranks have different inputs, expected the same on all; for a rank's own inputs, use "
            "model.predict",
            agreed=True,
        )

    def read(part: slice) -> Batch:
        return Batch(trainer.scaling.inputs(rows_of(inputs, part)), np.empty(0), None if mask is None else mask[part])

    def keep(read: Callable[[], Batch], output: Array) -> Scored:
        own.append(widened_copy(output))
        return Scored(0.0, 0.0, None)

    with trainer.consensus():
        for microbatch in _microbatches(trainer, count, read, keep, mask is not None):
            trainer.partition.stage.run([microbatch])
    outputs = np.concatenate(own) if own else None  # only last stages have any
    kind = None if outputs is None else (outputs.dtype.str, outputs.shape)
    kinds = [json.loads(text) for text in texts(world, json.dumps(kind))]
    dtype, (_, *shape) = kinds[-1]
    sizes = [math.prod(kind[1]) if kind else 0 for kind in kinds]
    every = np.empty(sum(sizes), dtype)
    if outputs is not None:
        every[sum(sizes[: world.rank]) :][: outputs.size] = outputs.ravel()
    world.allgather(every, sizes)
    return trainer.scaling.outputs(every.reshape(count, *shape))


def _checksum(inputs: Any, mask: np.ndarray | None) -> str:
    """Return the shapes of some arrays, and the sums of some of their rows, as text."""
    arrays = [*(inputs if isinstance(inputs, tuple) else (inputs,)), *(() if mask is None else (mask,))]
    return " ".join(f"{one.shape} {np.nansum(np.abs(one[:: len(one) // 64 + 1], dtype=float)):.4g}" for one in arrays)


def _microbatches(
    trainer: "Trainer",
    count: int,
    read: Callable[[slice], Batch],
    finish: Callable[[Callable[[], Batch], Array], Scored],
    masked: bool,
) -> Iterator[Microbatch]:
    """Deal `count` samples to the ranks, and yield this rank's in microbatches, as many on all ranks.

    `finish` gets the output of each. Unless the batches are `masked`, only the stages that need one read it.
    """
    batches, replica = trainer.batches, trainer.replica
    at_once = max(1, min(EVALUATED_AT_ONCE, PREDICTED_AT_ONCE // trainer.positions))
    if trainer.partition.whole.size > LARGE and batches.global_batch:
        at_once = min(at_once, math.ceil(batches.global_batch / batches.ranks / batches.microbatches))
    shares = [share(count, rank, batches.ranks) for rank in batches.group]
    mine = shares[trainer.partition.group.rank]

    def microbatch(done: int) -> Microbatch:
        part = slice(*(min(mine.start + at, mine.stop) for at in (done, done + at_once)))
        counts = tuple(max(0, min(at_once, len(own) - done)) for own in shares)
        taken, size = cache(partial(read, part)), part.stop - part.start
        mask = replica.place_mask(taken().mask, size) if masked else None
        return Microbatch(
            size,
            lambda: replica.place(taken().inputs),
            Call(False, trainer.seed, trainer.done, forgetting=True, mask=mask, counts=counts),
            partial(finish, taken),
            lambda part, back: trainer.world.compute(flops=replica.flops(part, back) * size),
        )

    replica.check_loaded()
    replica.resume()
    yield from map(microbatch, range(0, max(1, math.ceil(count / batches.ranks)), at_once))
    replica.check_bound()


def _counted_rows(trainer: "Trainer", output: np.ndarray, batch: Batch) -> tuple[np.ndarray, np.ndarray]:
    """Return outputs and targets as metrics get them: in their own unit, and only the predictions that count."""
    output, targets = map(trainer.scaling.outputs, (output, batch.targets))
    if batch.target_mask is not None:
        check_outputs(output.shape, batch.target_mask)
        return output[batch.target_mask], targets[batch.target_mask]
    if targets.dtype.kind in "iu" and output.shape[:-1] == targets.shape:
        return output.reshape(targets.size, output.shape[-1]), targets.ravel()
    if targets.dtype.kind == "f" and targets.ndim > 2 and output.shape == targets.shape:
        return output.reshape(-1, output.shape[-1]), targets.reshape(-1, targets.shape[-1])
    return output, targets


class MetricSums:
    """This rank's sums of each metric so far."""

    def __init__(self, metrics: Sequence[Metric]):
        self.metrics = metrics
        self.sums: dict[str, np.ndarray] = {}
        self.shapes: set[tuple[str, tuple[int, ...]]] = set()

    def add(self, output: np.ndarray, targets: np.ndarray) -> None:
        """Add the sums of one batch."""
        for metric in self.metrics if len(targets) else ():
            sums = np.array(metric.sums(output, targets), np.float64)
            self.shapes.add((metric.name, sums.shape))
            if self.sums.setdefault(metric.name, np.zeros_like(sums)).shape == sums.shape:
                self.sums[metric.name] += sums

    def values(self, world: World) -> dict[str, float]:
        """Add the sums of all ranks, and return the value of each metric. Collective."""
        if not self.metrics:
            return {}
        seen = {
            (name, tuple(shape))
            for text in texts(world, json.dumps([*self.shapes]))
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
            total = world.allreduce(self.sums.get(metric.name, np.zeros(shape)).ravel()).reshape(shape)
            with np.errstate(divide="ignore", invalid="ignore"):  # 0 / 0 is NaN: not defined yet
                found[metric.name] = float(metric.value(total))
        return found
