"""What a network is trained for: its loss, and the one number by which people judge it."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from mpitrain.array import Array, namespace
from mpitrain.nn.loss import binary_cross_entropy, huber, softmax_cross_entropy


class Score(NamedTuple):
    """`of(mean loss, mean score)`, means over predictions, is that number; `key` is its name in files, `label` its name
    on screen, and `text` the format in which it is shown there."""

    key: str
    label: str
    of: Callable[[float, float], float]
    text: str
    unit: str = ""

    def shown(self, value: float) -> str:
        return f"{value:{self.text}}{self.unit}"


class Task(NamedTuple):
    """`loss(output, targets, scale)` gives the sums of loss and score, and the gradient; see `nn/loss.py`.

    `targets` are classes or numbers.
    """

    loss: Callable[[Array, Array, float], Any]
    score: Score
    targets: str = "classes"

    def in_unit(self, deviation: Sequence[float]) -> "Task":
        """Return the task for targets that were divided by `deviation`: its RMSE is in their own unit."""
        if self.score.key != "rmse" or all(one == 1 for one in deviation):
            return self
        unit = math.hypot(*deviation) / math.sqrt(len(deviation))  # so that the sums stay small enough for any type
        score = self.score._replace(of=lambda loss, squares: unit * self.score.of(loss, squares / len(deviation)))

        def loss(output: Array, targets: Array, scale: float) -> Any:
            xp, errors = namespace(output), output.astype("float32") - targets
            squares = sum(
                (errors[:, i] * errors[:, i]).sum(dtype="float64") * (one / unit) ** 2
                for i, one in enumerate(deviation)
            )
            return self.loss(output, targets, scale)._replace(
                score_sum=float(squares) if xp.__name__ == "numpy" else squares
            )

        return self._replace(score=score, loss=self.loss if len(deviation) == 1 else loss)


CLASSES = Task(softmax_cross_entropy, Score("accuracy", "accuracy", lambda loss, right: right, ".2%"))
NEXT_BYTE = Task(
    softmax_cross_entropy, Score("bits_per_byte", "bits per byte", lambda loss, right: loss / math.log(2), ".4f")
)
NEXT_TOKEN = Task(
    softmax_cross_entropy, Score("perplexity", "perplexity", lambda loss, right: math.exp(min(loss, 700)), ".2f")
)
LIKED = Task(binary_cross_entropy, Score("accuracy", "accuracy", lambda loss, right: right, ".2%"), "numbers")
NUMBERS = Task(huber, Score("rmse", "RMSE", lambda loss, squares: math.sqrt(squares), ".4f"), "numbers")
