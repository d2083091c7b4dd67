"""The learning rate of each step, and the outline by which a resume knows a program's schedule."""

from collections.abc import Callable
from typing import NamedTuple

PLACES = (0, 1 / 128, 1 / 64, 1 / 32, 1 / 16, *(eighths / 8 for eighths in range(1, 9)))
"""The shares of a run at which its schedule is asked. Warm-ups are short."""


class Outline(NamedTuple):
    """The `first` and the `highest` rate of a schedule, and its rates at `PLACES` as `shares` of the highest.

    A rate is None if it is not known. There are no shares if they are all equal, or not known.
    """

    first: float | None
    highest: float | None = None
    shares: tuple[float, ...] = ()


class Rates:
    """Gives the learning rate of a step, from a number or a function of the step and the number of steps."""

    def __init__(self, lr: float | Callable[[int, int], float]):
        self._lr = lr
        self._drawn: list[float] = []  # by `outline`, and due at the next step

    def at(self, step: int, steps: int) -> float:
        """Return the rate of a `step`, from 0, in a run of so many `steps`."""
        if not callable(self._lr):
            return self._lr
        return self._drawn.pop() if self._drawn else self._lr(step, steps)

    def outline(self, steps: int) -> Outline:
        """Ask for the rates at some steps of a run.

        A function may count its calls instead of reading the step. Then two calls for step 0 differ, and it is asked no
        further. The second answer is kept for the next step.
        """
        try:
            first, again = float(self.at(0, steps)), self.at(0, steps)
        except Exception:  # the first step will raise it
            return Outline(None)
        if first != float(again):
            self._drawn.append(again)
            return Outline(first)
        try:
            rates = [first, *(float(self.at(round(place * (steps - 1)), steps)) for place in PLACES[1:])]
        except Exception:  # it may be made only for the steps that are taken
            return Outline(first)
        highest = max(rates)
        is_constant = highest == min(rates) or not highest
        return Outline(first, highest, () if is_constant else tuple(round(rate / highest, 4) for rate in rates))
