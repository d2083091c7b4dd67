"""An executor does the parts of a step for `Trainer.step`, which alone knows their order.

    batch -> passes -> exchange and update -> results
             run_passes        update         results

`Executor` is the plain one, and the definition of a step. The others compute the same:

    replayed_steps.py    on a CPU, replays a record of the passes
    steps_ahead.py       on a GPU, launches passes and update as graphs, and reads the results up to three steps later
    graphed_updates.py   on a GPU, if the strategy decides on the host: graphs, too, and one wait in each step
    line_search.py       for L-BFGS, repeats the passes within the update

No executor knows the trainer. A strategy declares what it offers them.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.trainer.passes import Passes, wait_for_passes

if TYPE_CHECKING:
    from mpitrain.training.trainer.unused import UnusedParameters


class Results(NamedTuple):
    """A step's exchange, whether it has updated the weights, and the means of the loss's terms."""

    exchanged: Exchanged
    updated: bool
    terms: Mapping[str, float]


@dataclass(slots=True)
class Step:
    """A step that has begun.

    Attributes:
        number: Its number, from 0.
        executor: What does its parts.
        counted: The samples and targets whose mean loss it descends.
        reported: Those whose mean loss it reports.
        asked: The numbers that travel with its gradients.
        lr: Its learning rate; until `rate` is called, a function that returns it.
        results: What the executor has found, unless a device has that yet.
    """

    number: int
    executor: "Executor"
    counted: Totals
    reported: Totals
    asked: tuple[float, ...]
    lr: float | Callable[[], float]
    results: Results | None = None

    def rate(self) -> float:
        """Return the learning rate. A program's function is asked only once."""
        if callable(self.lr):
            self.lr = self.lr()
        return self.lr


class Executor:
    """Does the parts of a step in the plain way: `passes` get one gradient of the `batches`. Methods are collective."""

    asks_rate_first = False  # else only after the passes: it may use their loss, as Polyak's step size does
    sees_all_changes = False  # `takes` notices whatever a program changes between two steps

    def __init__(self, passes: Passes, batches: Batches, unused: "UnusedParameters | None"):
        self.passes = passes
        self.batches = batches
        self.strategy = passes.strategy
        self.between = passes.strategy.between_replicas
        self.unused = unused

    def takes(self, number: int, under_way: int) -> bool:
        """Return whether this executor can begin the step `number`, while so many of its steps are `under_way`."""
        return not under_way

    def run_passes(self, step: Step) -> None:
        """Compute the gradients. The strategy hears of each layer's, and may begin to exchange them."""
        if self.passes.statistics is not None:
            self.passes.statistics.begin()
        if self.between.sits_out:
            self.passes.sit_out(self.batches, step.number)
        else:
            self.passes.forward_and_backward(self.batches, step.number, step.counted)
            self._await_passes()

    def update(self, step: Step) -> None:
        """Let the strategy finish its exchange, and update the weights."""
        passes = self.passes
        lr = step.rate()
        self.between.take_loss(partial(passes.mean_loss, step.counted))
        if passes.statistics is None:
            exchanged, updated = self.strategy.step(lr)
        else:
            with passes.statistics.with_running():
                exchanged, updated = self.strategy.step(lr)
        step.results = Results(passes.summed(exchanged), updated, passes.loss_terms(step.reported.samples))

    def results(self, step: Step) -> Results | None:
        """Return the results of the oldest step under way; None if all these steps are undone, and must be plain."""
        return step.results

    def postpones(self, error: BaseException) -> bool:
        """Undo a step that an `error` has ended. Return True to raise that later, in `takes`, after earlier steps."""
        return False

    def note_step(self, step: Step) -> None:
        """Take note of a step that another executor has taken, to prepare for later ones like it."""

    def wait_for_device(self) -> None:
        """Wait until a device has done the passes. Raise `IndexOutOfRange` if it has met such an index."""
        wait_for_passes(self.passes.world)

    def _await_passes(self) -> None:
        """Wait until the device has done the passes, and tell the update which parameters have no gradient."""
        self.passes.replica.check_bound()
        self.wait_for_device()
        self.passes.clock.lag()
        if self.unused is not None:
            self.unused.find()
