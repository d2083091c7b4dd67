"""What a network is trained for: its loss, the one number by which people judge it, and further metrics."""

import inspect
import math
import reprlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.data.samples.batch import IGNORED, as_batch, with_target_mask
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.protocols import Samples
from mpitrain.errors import UsageError
from mpitrain.models.function_loss import FunctionLoss
from mpitrain.models.loss import REGRESSION_LOSSES, Loss, name_of_function
from mpitrain.nn.loss import binary_cross_entropy, huber, softmax_cross_entropy


class Score(NamedTuple):
    """The main result of a task, which follows from the sums that its loss returns.

    Attributes:
        key: Its name in files and for callbacks, such as "accuracy".
        label: Its name on the screen.
        of: Computes it from the mean loss and the mean of the loss's `score_sum`, both over the predictions.
        text: The format in which it is shown, such as ".2%".
        unit: What is shown after the number.
        higher_is_better: Which way is better, for callbacks; None if that is not known.
    """

    key: str
    label: str
    of: Callable[[float, float], float]
    text: str
    unit: str = ""
    higher_is_better: bool | None = None

    def beside_terms(self, loss: float, score: float, terms: float) -> float:
        """Compute it as `of` does. The `terms` that modules add to the loss count only if the score is the loss."""
        return self.of(loss + terms if self.key == "loss" else loss, score)

    def shown(self, value: float) -> str:
        """Return `value` as text, with the unit."""
        return f"{with_digits(value) if self.text == '.4f' else format(value, self.text)}{self.unit}"


def with_digits(value: float) -> str:
    """Return a number with four decimals; or with four significant digits, if those would show fewer than three."""
    return f"{value:#.4g}" if 0 < abs(value) < 0.01 else f"{value:.4f}"


LOSS = Score("loss", "loss", lambda loss, score: loss, ".4g", higher_is_better=False)
"""The score of a task that has nothing but its loss."""


class _MetricFields(NamedTuple):
    name: str
    sums: Callable[[Any, Any], Any]
    value: Callable[[np.ndarray], float]
    higher_is_better: bool | None = None


class Metric(_MetricFields):
    """A result on the held-out data, such as F1, that is computed from sums over the samples.

    The sums of all batches and ranks are added in float64 before `value` sees them. So counts are exact, and the result
    does not depend on how the samples are dealt to ranks.

    Attributes:
        name: What files and callbacks call it.
        sums: Called with the model's outputs and the targets of one batch, as NumPy arrays in the unit of the data.
            It returns a number or an array, always of one shape. Ignored targets are left out, and each pixel of a
            field or position of a sequence is one row.
        value: Computes the metric from the total of all those sums.
        higher_is_better: Which way is better. If omitted, a callback that watches the metric needs a `mode`.
        whole: Give `sums` whole fields or sequences instead of rows, with the samples on the first axis. A target that
            does not count is then NaN, or as a label `IGNORED`.
    """

    whole = False
    reads_batch = False  # `sums` gets the output and the `Batch` as the network has them, or a rank's positions of both
    _judges_as = ""  # the format of its value, if runs are compared by it in the place of their task's score

    def __new__(
        cls,
        name: str,
        sums: Callable[[Any, Any], Any],
        value: Callable[[np.ndarray], float],
        higher_is_better: bool | None = None,
        *,
        whole: bool = False,
    ) -> Self:
        metric = super().__new__(cls, name, sums, value, higher_is_better)
        metric.whole = whole
        return metric

    def _replace(self, **changes: Any) -> Self:
        """Return a copy with some `changes`, without calling the constructor: a subclass may have another one."""
        whole = changes.pop("whole", self.whole)
        metric = super()._replace(**changes)
        vars(metric).update(vars(self), whole=whole)
        return metric


class JudgingMetric(Metric):
    """A share, such as an F1, by which runs are compared in the place of their task's score."""

    _judges_as = ".2%"


def _right_of_each_class(logits: np.ndarray, labels: np.ndarray) -> list[np.ndarray]:
    classes, right = logits.shape[1], labels == logits.argmax(axis=1)
    known = labels.astype(np.int64).clip(0, classes - 1)  # the loss reports other labels
    return [np.bincount(known, right, classes), np.bincount(known, minlength=classes)]


BALANCED_ACCURACY = JudgingMetric(
    "balanced_accuracy", _right_of_each_class, lambda total: np.nanmean(total[0] / total[1]), higher_is_better=True
)
"""The mean recall of the classes that are held out."""

LABELS_AT_ONCE = 256
"""Samples whose labels are counted together."""


def balanced_weights(samples: Samples, ignored: int = IGNORED) -> np.ndarray:
    """Return class weights with which all classes count equally in training, as scikit-learn's "balanced".

    The weight of a class is labels / (classes * labels of that class), so the mean weight of all labels is 1. A class
    that no sample to train on has gets the weight 1.

    Args:
        samples: The data. All labels to train on are read; of a class of your own, the inputs, too.
        ignored: The label of targets that do not count.

    Raises:
        UsageError: The targets are not classes, or the samples are a `Stream`.
    """
    return weights_for_counts(count_labels(samples, ignored))


def count_labels(samples: Samples, ignored: int = IGNORED) -> np.ndarray:
    """Return how many labels to train on each class has. Raise `UsageError` as `balanced_weights` does."""
    name, classes = getattr(samples, "name", type(samples).__name__), getattr(samples, "classes", 0)
    if not hasattr(samples, "batch"):
        raise UsageError(f"{name}: expected Samples, whose labels can be counted; for a Stream, give weights yourself")
    counts = np.zeros(classes or 0, np.int64)
    for start in range(0, samples.count, LABELS_AT_ONCE):
        some = np.arange(start, min(start + LABELS_AT_ONCE, samples.count))
        found = (some, samples.train_targets[some]) if isinstance(samples, Labelled) else samples.batch(some)
        batch = with_target_mask(as_batch(found, name), ignored)
        labels = batch.targets.ravel() if batch.target_mask is None else batch.targets[batch.target_mask]
        if classes is None or labels.dtype.kind not in "iub" or labels.min(initial=0) < 0:
            raise UsageError(f"{name}: class weights: expected classes as targets, whole numbers from 0")
        new = np.bincount(labels.astype(np.int64), minlength=len(counts))
        new[: len(counts)] += counts
        counts = new
    return counts


def weights_for_counts(counts: np.ndarray) -> np.ndarray:
    """Return the balanced weights of classes that have so many labels."""
    even = counts.sum() / max(1, np.count_nonzero(counts))
    return np.where(counts > 0, even / np.maximum(counts, 1), 1.0)


def _takes(function: Callable[..., Any], count: int) -> bool:
    """Return whether a function takes so many arguments by position; True if it has no signature."""
    try:
        inspect.signature(function).bind(*range(count))
    except TypeError:
        return False
    except ValueError:
        return True
    return True


class Task(NamedTuple):
    """What a model is trained for. `CLASSES` and `NUMBERS` are the usual ones.

    `Task.from_function(loss)` is one of your own. `Task(loss)` is one whose gradient you write, too.

    Attributes:
        loss: Called as `loss(output, targets, scale)` for each batch, which may be empty. It returns a `Scored`: the
            sum of the losses, the sum for the score, and the gradient of `scale` times that first sum.
        score: The main result. Default: the loss.
        targets: "classes" or "numbers".
        metrics: Further results on the held-out data.
        ignored: For classes: the label of targets that do not count.
        positionwise: Says that a loss of your own is a sum over single positions, so that sequence ranks may each give
            it a part of every sequence.
    """

    loss: Callable[..., Any]
    score: Score = LOSS
    targets: str = "classes"
    metrics: Sequence[Metric] = ()
    ignored: int = IGNORED
    positionwise: bool = False

    @classmethod
    def from_function(
        cls,
        loss: Callable[..., Any],
        score: Callable[..., Any] | None = None,
        *,
        higher_is_better: bool | None = None,
        ignored: int = IGNORED,
        positionwise: bool = False,
    ) -> "Task":
        """Make a task from a loss in plain NumPy. Its gradient, masks, scaling and half types are done for it.

            Task.from_function(lambda output, targets: np.abs(output - targets).sum(axis=1))

        Args:
            loss: Takes the outputs and the targets of some samples, and returns a number for each sample; or for each
                position or target, in the first axes of the targets. The mean of those that count is minimised.
            score: A function of the same kind, whose mean is the main result. It gives the result its name. One
                that is named `accuracy` is the built-in result of that name, of which higher is better.
            higher_is_better: Which way of that score is better. If omitted, a callback that watches it needs a `mode`.
            ignored: The label of targets that do not count.
            positionwise: Says that each number depends on one position alone, so that sequence ranks may be used.

        Raises:
            UsageError: `loss` or `score` is no function of two arguments.
        """
        for name, function in {"loss": loss, "score": loss if score is None else score}.items():
            if not (callable(function) and _takes(function, 2)):
                found = "takes other arguments" if callable(function) else f"is a {type(function).__name__}"
                raise UsageError(
                    f"Task.from_function: {name} {found}, expected a function of outputs and targets that returns a "
                    f"number for each sample"
                )
        main = LOSS
        if score is not None:
            key = name_of_function(score)
            key = key if key.isidentifier() and key != LOSS.key else "score"
            main = Score(key, key.replace("_", " "), lambda loss, mean: mean, ".4g", higher_is_better=higher_is_better)
        main = ACCURACY if main.key == ACCURACY.key and higher_is_better is not False else main
        taped = Loss(FunctionLoss(loss, score), name_of_function(loss), is_taped=True)
        return cls(taped, main, ignored=ignored, positionwise=positionwise)

    def check_loss(self) -> None:
        """Raise `UsageError` if the loss has the form that `from_function` takes, but was given to `Task` itself."""
        if callable(self.loss) and not _takes(self.loss, 3) and _takes(self.loss, 2):
            raise UsageError(
                f"Task({name_of_function(self.loss)}): expected a loss of (output, targets, scale) that returns its "
                f"gradient, too; for one of outputs and targets, use Task.from_function",
                agreed=True,
            )

    def with_whole_batch(self) -> "Task":
        """Return the same task, whose loss sees the whole global batch: for one that couples samples, such as InfoNCE.

        Its results are then the same on any number of ranks. An evaluation takes the held-out samples in their order,
        in batches as large as the global batch; those of a `Stream` all at once. Metrics see the same batches.
        """
        return self._replace(loss=replace(self.objective, sees_whole_batch=True))

    @property
    def objective(self) -> Loss:
        """The loss with its traits."""
        return Loss.of(self.loss)

    @property
    def judged_by(self) -> Score:
        """The result that decides which evaluation or which run is the best. Its `of` is that of the `score`."""
        for metric in reversed(self.metrics):
            if text := metric._judges_as:
                label = metric.name.replace("_", " ")
                return Score(metric.name, label, self.score.of, text, higher_is_better=metric.higher_is_better)
        return self.score

    def with_metrics(self, *metrics: Metric) -> "Task":
        """Return the same task with these `metrics`, too."""
        return self._replace(metrics=(*self.metrics, *metrics))

    def with_loss(self, name: str) -> "Task":
        """Return the same regression with another loss, as `--loss` chooses it: `NUMBERS.with_loss("squared")`.

        Args:
            name: "squared", "absolute", or "huber", which `NUMBERS` has.

        Raises:
            UsageError: The name is another, or the task is not `NUMBERS` or made from it.
        """
        if name not in list(REGRESSION_LOSSES):
            raise UsageError(f"with_loss({name!r}): expected one of {', '.join(REGRESSION_LOSSES)}")
        if self.score is not RMSE:
            raise UsageError(f"with_loss({name!r}): expected a task that predicts numbers, such as NUMBERS")
        return self._replace(loss=REGRESSION_LOSSES[name])

    def with_class_weights(self, weights: Sequence[float] | np.ndarray) -> "Task":
        """Return the same task, in whose training the loss of each prediction is multiplied by its label's weight.

        The held-out loss stays without weights. The task gains the metric "balanced_accuracy": the mean recall.

        Args:
            weights: A number for each class, such as `balanced_weights(samples)`.

        Raises:
            UsageError: The loss is not `softmax_cross_entropy`, or the weights are not numbers of 0 or more.
        """
        if not self.objective.takes_labels:
            raise UsageError("class weights: expected a task with the loss softmax_cross_entropy, such as CLASSES")
        try:
            array = np.array(weights, np.float64)
        except (TypeError, ValueError):
            array = np.empty(0)
        if array.ndim != 1 or not (np.isfinite(array).all() and (array >= 0).all() and array.any()):
            raise UsageError(
                f"class weights {reprlib.repr(weights)}: expected a number of 0 or more for each class, not all 0; "
                f"balanced_weights(samples) computes them"
            )
        known = any(metric.name == BALANCED_ACCURACY.name for metric in self.metrics)
        task = self._replace(loss=replace(self.objective, class_weights=array))
        return task if known else task.with_metrics(BALANCED_ACCURACY)

    def higher_is_better(self, name: str) -> bool | None:
        """Return whether a higher value of the result `name` is better; None if the task does not know."""
        known = {metric.name: metric.higher_is_better for metric in self.metrics}  # they replace results of their name
        return {"loss": False, "train_loss": False, self.score.key: self.score.higher_is_better, **known}.get(name)

    @property
    def ignored_label(self) -> int | None:
        """The label that does not count: `ignored`, or the one that a `partial` of the loss is told to ignore."""
        if self.targets != "classes":
            return None
        return self.ignored if self.objective.ignored is None else self.objective.ignored

    def per_number(self, numbers: Callable[[], float]) -> "Task":
        """Return the task whose score is a mean over single numbers, where a prediction has `numbers()` of them."""
        if not (self.score is RMSE or (self.score is ACCURACY and self.objective.scores_each_number)):
            return self
        return self._replace(score=self.score._replace(of=lambda loss, total: self.score.of(loss, total / numbers())))

    def in_unit(self, deviation: Sequence[float]) -> "Task":
        """Return the task for targets that were divided by `deviation`: its RMSE is in their own unit."""
        if self.score.key != "rmse" or self.objective.is_taped or all(one == 1 for one in deviation):
            return self
        unit = math.hypot(*deviation) / math.sqrt(len(deviation))  # so that the sums stay small enough for any type
        score = self.score._replace(of=lambda loss, squares: unit * self.score.of(loss, squares / len(deviation)))

        def loss(output: Array, targets: Array, scale: float, columns: Array | None = None) -> Any:
            xp, errors = namespace(output), output.astype("float32") - targets
            each = (errors[..., i] if columns is None else errors * (columns == i) for i in range(len(deviation)))
            squares = sum(
                (own * own).sum(dtype="float64") * (one / unit) ** 2 for own, one in zip(each, deviation, strict=True)
            )
            return self.loss(output, targets, scale)._replace(
                score_sum=float(squares) if xp.__name__ == "numpy" else squares
            )

        weighing = replace(self.objective, function=loss, takes_columns=True)
        return self._replace(score=score, loss=self.loss if len(deviation) == 1 else weighing)


ACCURACY = Score("accuracy", "accuracy", lambda loss, right: right, ".2%", higher_is_better=True)
BITS = Score("bits_per_byte", "bits per byte", lambda loss, right: loss / math.log(2), ".4f", higher_is_better=False)
PERPLEXITY = Score(
    "perplexity", "perplexity", lambda loss, right: math.exp(min(loss, 700)), ".2f", higher_is_better=False
)
RMSE = Score("rmse", "RMSE", lambda loss, squares: math.sqrt(squares), ".4f", higher_is_better=False)

CLASSES = Task(softmax_cross_entropy, ACCURACY)
"""The task of telling classes apart: cross-entropy, judged by the accuracy."""
NEXT_BYTE = Task(softmax_cross_entropy, BITS)
"""The task of predicting the next byte of a text: cross-entropy, judged in bits per byte."""
NEXT_TOKEN = Task(softmax_cross_entropy, PERPLEXITY)
"""The task of predicting the next token of a text: cross-entropy, judged by the perplexity."""
LIKED = Task(binary_cross_entropy, ACCURACY, "numbers")
"""The task of a decision between yes and no: binary cross-entropy, judged by the accuracy."""
NUMBERS = Task(huber, RMSE, "numbers")
"""The task of predicting numbers: Huber's loss, judged by the root of the mean squared error. See `Task.with_loss`."""
