"""How long a rank has been busy in a step, apart from the time in which it exchanges with others."""

from collections.abc import Callable
from typing import Any

from mpitrain.parallel.pipeline import PipelineStage
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.world import World


class StepClock:
    """Times the step of one rank, and makes the rank slower if that is asked for.

    Attributes:
        begun: When the step began, on the world's clock.
        summing: The seconds of this step in which layers have summed over other ranks, as a batch norm does.
        slowdown: How many times as long the rank takes for what it computes.
    """

    def __init__(self, world: World, strategy: Strategy, stage: PipelineStage):
        self.world = world
        self._strategy = strategy
        self._stage = stage
        self.begun = self.summing = self._slept = 0.0
        self.slowdown = 1.0

    def begin(self) -> None:
        """Begin a step."""
        self.begun = self.world.now()
        self.summing = 0.0
        self._slept = 0.0

    def timed(self, summing: Callable[..., Any]) -> Callable[..., Any]:
        """Return the same function, whose time counts as `summing`."""

        def call(*arguments: Any, **options: Any) -> Any:
            begun = self.world.now()
            total = summing(*arguments, **options)
            self.summing += self.world.now() - begun
            return total

        return call

    def lag(self) -> None:
        """Sleep for as long as a slow rank would have taken more up to here."""
        if self.slowdown <= 1:
            return
        self.world.wait_for_compute()
        now = self.world.now()
        waited = self.summing + self._strategy.overlapped + sum(end - start for start, end in self._stage.waits)
        owed = (self.slowdown - 1) * (now - self.begun - waited - self._slept) - self._slept
        if owed > 0:
            self.world.sleep(owed)
            self._slept += self.world.now() - now
