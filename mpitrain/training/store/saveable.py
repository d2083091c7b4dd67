"""The interface of a run that checkpoints and snapshots can save: the loop of `fit`, or a PyTorch program's."""

from collections.abc import Mapping
from typing import Any, Protocol

from mpitrain.training.store.checkpoint import Origin
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.world import World


class Saveable(Protocol):
    """What checkpoints and snapshots need of a run, whoever takes its steps."""

    world: World
    files: RunFolder

    @property
    def step(self) -> int:
        """The number of steps that are done."""

    @property
    def epoch(self) -> int:
        """The epoch of the last step, from 1."""

    @property
    def has_steps_left(self) -> bool:
        """Whether the run has neither taken its last step, nor been stopped."""

    def state_bytes(self) -> int:
        """Return about how many bytes `confirmed_state` reads."""

    def confirmed_state(self, compares_cores: bool = True) -> tuple[Origin, Mapping[str, Any]]:
        """Check the hardware; return the origin of the run's state, and this rank's share of it. Collective."""
