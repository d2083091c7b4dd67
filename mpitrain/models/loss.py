"""Every form of loss as one object, whose traits say how a trainer calls it and what it may assume."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.nn.loss import (
    Scored,
    binary_cross_entropy,
    huber,
    mean_absolute_error,
    mean_squared_error,
    softmax_cross_entropy,
)


@dataclass(frozen=True, eq=False)
class Loss:
    """A loss with its traits. It is called as `loss(output, targets, scale)`, like the `function` itself.

    Attributes:
        function: Returns the sums of a batch, and the gradient.
        name: What messages call it.
        is_built_in: It is a sum over single positions, takes one array of outputs, and runs no code of the program.
        takes_labels: It is the softmax cross-entropy: it takes `ignore`, `weights` and `in_place`, and logits in parts.
        scores_each_number: Its score is a sum over single numbers, also where a prediction has several.
        is_taped: The tape finds its gradient. It takes the mask of the targets and their count; see `FunctionLoss`.
        sees_whole_batch: It couples samples, and gets the global batch.
        class_weights: The weight of each class in training, if they differ.
        ignored: The label that a `partial` gives it as `ignore`, if any.
        samples_in_row: It takes the samples in rows of so many, such as an anchor and its positive; 0 if it has none.
        takes_columns: If it gets single numbers in the place of rows, it needs their `columns`: the target of each.
    """

    function: Callable[..., Scored]
    name: str
    is_built_in: bool = False
    takes_labels: bool = False
    scores_each_number: bool = False
    is_taped: bool = False
    sees_whole_batch: bool = False
    class_weights: np.ndarray | None = None
    ignored: int | None = None
    samples_in_row: int = 0
    takes_columns: bool = False

    def __call__(self, *arguments: Any, **options: Any) -> Scored:
        weights = {} if self.class_weights is None else {"weights": self.class_weights}
        return self.function(*arguments, **weights | options)

    @classmethod
    def of(cls, given: Callable[..., Any]) -> "Loss":
        """Return the loss that a program has given to `Task`. Nothing else looks at what kind of callable that is."""
        if isinstance(given, Loss):
            return given
        if not isinstance(given, partial):
            return next((one for one in BUILT_IN if one.function is given), None) or cls(given, name_of_function(given))
        inner, keywords = cls.of(given.func), given.keywords
        return replace(
            inner,
            function=given,
            class_weights=keywords.get("weights", inner.class_weights) if inner.takes_labels else None,
            ignored=keywords["ignore"] if isinstance(keywords.get("ignore"), int) else inner.ignored,
        )


def name_of_function(function: Callable[..., Any]) -> str:
    """Return the name of a function, of the one in a `partial`, or of the class of a callable object."""
    function = getattr(function, "func", function)
    return str(getattr(function, "__name__", type(function).__name__))


BUILT_IN = (
    Loss(softmax_cross_entropy, "softmax_cross_entropy", is_built_in=True, takes_labels=True),
    Loss(binary_cross_entropy, "binary_cross_entropy", is_built_in=True, scores_each_number=True),
    Loss(huber, "huber", is_built_in=True),
    Loss(mean_squared_error, "mean_squared_error", is_built_in=True),
    Loss(mean_absolute_error, "mean_absolute_error", is_built_in=True),
)

REGRESSION_LOSSES: dict[str, Callable[..., Scored]] = {
    "huber": huber,
    "squared": mean_squared_error,
    "absolute": mean_absolute_error,
}
"""The losses of a regression, by the names that `--loss` takes. The score of each is the sum of squared errors."""
