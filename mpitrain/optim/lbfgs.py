"""L-BFGS: a quasi-Newton method that learns the curvature from its last steps s, and the gradient's changes y in them.

    direction = -H g        H: the inverse Hessian that these pairs imply, by the two-loop recursion
    values   += t * direction        t: from a line search (line_search.py)

The direction is a linear combination of g and all s and y. The recursion runs on its factors, and needs only inner
products. Most of these are known from earlier iterations. The new ones are taken at once, so ranks that have shards of
the vectors need one allreduce for them.

    Nocedal and Wright 2006, Numerical optimization, algorithms 7.4 and 7.5
    Chen, Wang and Zhou 2014, Large-scale L-BFGS using MapReduce: the vector-free recursion
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.ops.flat import check_vectors
from mpitrain.optim.line_search import Trial, strong_wolfe
from mpitrain.optim.optimiser import Needs, Optimiser, check_not_negative
from mpitrain.optim.products import Factors, combination, inner_products

LEAST_CURVATURE = 1e-8
"""A step must raise the directional derivative by this share to enter the history, so H stays positive definite."""

LEAST_CHANGE = 100
"""A first trial must change the loss, and values near 1, by so many rounding errors, or the search sees only noise."""

Evaluate = Callable[[], tuple[float, Array]]
"""Returns the loss and its gradient, for what the values are when it is called."""


class Searched(NamedTuple):
    """The result of an iteration.

    Attributes:
        loss: The loss at the new values, with the weight decay's penalty. NaN if the iteration could not start.
        accepted: Whether the new values are those of the last trial.
    """

    loss: float
    accepted: bool = False


class LBFGS(Optimiser):
    """L-BFGS with a line search for the strong Wolfe conditions. It is made for smooth losses of the whole data.

    One step of a `Trainer` is one iteration, whose search passes the step's batch as often as it needs. The learning
    rate is the first length that the search tries: give `lr=1`. Without a trainer, call `search`.

    Args:
        values: the parameters, a flat vector of float32 or float64. Steps change it in place.
        history_size: how many of the last steps it keeps. Each takes two vectors like the values.
        weight_decay: an L2 penalty: it minimises the loss plus weight_decay / 2 times the sum of the squared weights.
        weights: the slices of `values` that decay, one for each parameter, ascending and disjoint. None: all of it.
    """

    _fixed_arguments = ("history_size",)
    _needs = Needs(weights=True, repeated_passes=True)
    _recipe: ClassVar[Mapping[str, object]] = {
        "lr": 1.0,
        "scaling": "none",
        "schedule": "constant",
        "warmup_steps": 0,
        "clip": None,
        "weight_decay": 0.0,
    }
    _idle: Sequence[slice] = ()  # the parameters without a gradient, which do not decay; a trainer sets it
    _working_vectors = 5  # the gradient, the direction, the start, the penalty's gradient, and the trainer's gradient

    def __init__(
        self, values: Array, history_size: int = 100, weight_decay: float = 0.0, weights: Sequence[slice] | None = None
    ):
        if not isinstance(history_size, int | np.integer) or history_size < 1:
            raise UsageError(f"history size must be a whole number of at least 1, found {history_size!r}")
        check_not_negative(weight_decay=weight_decay)
        self.history_size, self.weight_decay = int(history_size), weight_decay
        # Row 0 is g. The pairs take their slots in turns; slot i has s in row 1 + 2 i, and y in the next.
        self._rows = namespace(values).zeros((1 + 2 * history_size, len(values)), values.dtype)
        self._with_changes = np.zeros((history_size, len(self._rows)))  # of each y with the rows that are not newer
        self._pairs = np.zeros((), np.int64)  # made since the history was last empty
        self._stalled = np.full((), math.nan)  # the loss that a search down the gradient could not lower
        history = {f"{name}{slot}": self._pair(slot)[n] for slot in range(history_size) for n, name in enumerate("sy")}
        super().__init__(values, products=self._with_changes, pairs=self._pairs, stalled=self._stalled, **history)
        self._set_weights(weights)

    def step(self, gradients: Array, lr: float, scale: float | Array = 1.0, copy: Array | None = None) -> None:
        """Raise `UsageError`: `gradients`, `lr`, `scale` and `copy` are not enough for a line search."""
        raise UsageError("LBFGS.step: its line search needs the loss at other values; use a Trainer, or LBFGS.search")

    def search(self, loss: float, gradients: Array, evaluate: Evaluate, lr: float = 1.0) -> Searched:
        """Do one iteration: choose a direction, and move the values along it.

        If the search finds no lower loss, the values stay, and the history is emptied.

        Args:
            loss: the loss at the present values.
            gradients: its gradient, a vector like the values. `evaluate` may overwrite it.
            evaluate: returns the same two for what the values are when it is called. They need not be finite.
            lr: the first length to try. Without a history it is divided by the gradient's 1-norm, if that is above 1
                or if the step would be lost in rounding.

        Returns:
            The new loss, and whether it is that of the last trial. If `loss` or `gradients` are not finite, it is NaN,
            and the values stay.
        """
        check_vectors(self.values, gradients, None)
        check_not_negative(lr=lr)
        with np.errstate(all="ignore"):  # a trial may go too far
            self._rows[0], penalty = self._with_penalty(gradients)
            loss, with_gradient, norm = self._measure(loss, penalty)
            if not (math.isfinite(loss) and math.isfinite(with_gradient[0])):
                return Searched(math.nan)
            if lr == 0 or loss == self._stalled:
                return Searched(loss)
            factors = self._factors(with_gradient)
            start = Trial(0.0, loss, float((factors * with_gradient).sum()))
            if not -math.inf < start.slope < 0:  # the gradient is 0, or rounding has spoilt the history
                self._pairs[...] = 0
                return Searched(loss)
            noise = float(np.finfo(self.values.dtype).eps) * max(abs(loss), norm)
            is_lost = norm > 0 and lr * -start.slope < LEAST_CHANGE * noise
            return self._move(factors, start, float(lr) / (norm if is_lost else max(1.0, norm)), evaluate)

    def _sum(self, loss: float, factors: Factors) -> tuple[float, list[np.ndarray]]:
        """Return the loss, and the inner products of each pair of `factors`. A trainer sums over its ranks instead."""
        return loss, [inner_products(rows, vector) for rows, vector in factors]

    def _pair(self, slot: int) -> Array:
        """Return the rows s and y of a slot."""
        return self._rows[1 + 2 * slot : 3 + 2 * slot]

    def _slots(self) -> list[int]:
        """Return the slots that are in use, from the oldest to the newest."""
        pairs = int(self._pairs)
        return [number % self.history_size for number in range(max(0, pairs - self.history_size), pairs)]

    def _with_penalty(self, gradients: Array) -> tuple[Array, Factors]:
        """Return the gradient with that of the weight decay, and factors whose product is twice the penalty."""
        if not self.weight_decay:
            return gradients, []
        pull = namespace(gradients).zeros_like(gradients)
        for piece in self.decayed.pieces:
            pull[piece] = self.values[piece] * self.weight_decay
        for piece in self._idle:
            pull[piece] = 0
        return gradients + pull, [(pull[np.newaxis], self.values)]

    def _measure(self, loss: float, penalty: Factors) -> tuple[float, np.ndarray, float]:
        """Take all new inner products. Return the penalised loss, those of g, and without a history g's 1-norm."""
        slots, gradient = self._slots(), self._rows[0]
        rows = self._rows[: 1 + 2 * len(slots)]
        other = self._pair(slots[-1])[1] if slots else namespace(gradient).sign(gradient)
        loss, (with_gradient, with_other, *twice) = self._sum(loss, [(rows, gradient), (rows, other), *penalty])
        if slots:
            self._with_changes[slots[-1], 1 : len(rows)] = with_other[1:]
            self._with_changes[: len(slots), 2 + 2 * slots[-1]] = with_other[2::2]
        return loss + float(np.sum(twice)) / 2, with_gradient, 0.0 if slots else float(with_other[0])

    def _factors(self, with_gradient: np.ndarray) -> np.ndarray:
        """Return the factor of each row in the direction, given the rows' products with g: the two-loop recursion."""
        slots, factors = self._slots(), np.zeros(len(with_gradient))
        factors[0] = -1.0
        if not slots:
            return factors
        products = self._with_changes[: len(slots), : len(factors)].copy()
        products[:, 0] = with_gradient[2::2]
        of_steps, of_changes, curvatures = factors[1::2], factors[2::2], products[:, 1::2].diagonal()
        for slot in reversed(slots):
            along = (products[:, 1 + 2 * slot] * of_changes).sum() - with_gradient[1 + 2 * slot]
            of_changes[slot] = -along / curvatures[slot]
        alphas = -of_changes
        factors *= curvatures[slots[-1]] / products[slots[-1], 2 + 2 * slots[-1]]
        for slot in slots:
            of_steps[slot] = alphas[slot] - (products[slot] * factors).sum() / curvatures[slot]
        return factors

    def _move(self, factors: np.ndarray, start: Trial, length: float, evaluate: Evaluate) -> Searched:
        """Search along the direction that has these `factors`, from a first `length`, and keep the new pair."""
        origin, direction = self.values.copy(), combination(self._rows[: len(factors)], factors)
        last, gradient = start, self._rows[0]

        def trial_at(length: float) -> Trial:
            nonlocal last, gradient
            self.values[...] = origin + length * direction
            loss, gradient = evaluate()
            gradient, penalty = self._with_penalty(gradient)
            loss, (slope, *twice) = self._sum(loss, [(direction[np.newaxis], gradient), *penalty])
            last = Trial(length, loss + float(np.sum(twice)) / 2, float(slope[0]))
            return last

        found = strong_wolfe(trial_at, start, length, float(np.finfo(origin.dtype).eps) * abs(start.loss))
        if found is start:
            self.values[...] = origin
            self._stalled[...] = math.nan if self._pairs else start.loss
            self._pairs[...] = 0
        elif found is not last:  # its gradient is gone, so it makes no pair
            self.values[...] = origin + found.length * direction
        elif found.slope - start.slope > LEAST_CURVATURE * -start.slope:
            pair = self._pair(int(self._pairs) % self.history_size)
            pair[0] = found.length * direction
            pair[1] = gradient - self._rows[0]
            self._pairs += 1
        return Searched(found.loss, found is last)
