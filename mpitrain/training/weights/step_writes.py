"""Track the writes into weights during a program's custom step, such as weight clipping and pruning.

The step gets the weights in full precision (masters.py), and a write takes effect in the next call of a layer. Before
each update and at the end of the step, the ranks compare their writes.
"""

import zlib
from collections.abc import Callable, Mapping
from typing import NamedTuple

from mpitrain.base.array import Array, to_host
from mpitrain.errors import UsageError
from mpitrain.nn.container import owners_of
from mpitrain.training.weights.learner_state import LearnerState


class Lent(NamedTuple):
    """A `weight`, and a `copy` to detect writes. The step gets the copy if an `obstacle` forbids writes."""

    weight: Array
    copy: Array
    obstacle: str


class LentWeights:
    """The weights of some `learners` that one step or evaluation has read. With an `obstacle`, none may be written."""

    def __init__(self, learners: Mapping[str, LearnerState], obstacle: str = ""):
        self.bound_learners, self._obstacle = learners, obstacle
        self._lent: dict[str, Lent] = {}

    def lend(self, name: str, array: Array) -> tuple[Array, Callable[[], None] | None]:
        """Return the array that the program gets for the parameter `name`, for which the layers use `array`.

        The second result is a function that passes writes on to the layers; None if that is not needed.
        """
        learner = self.bound_learners[name.partition(".")[0]]
        if name not in self._lent:
            owner, obstacle = owners_of(learner.model).get(name, name), self._obstacle
            if owner in learner.frozen:
                obstacle = "it is frozen: expected a parameter that learns; for other values, give initial="
            elif learner.options.weights == "shared":
                obstacle = obstacle or "the ranks share its memory: expected another strategy than SharedWeights"
            if learner.writes.lends and not obstacle:
                array = learner.writes.masters.lend(owner)
            self._lent[name] = Lent(array, array.copy(), obstacle)
        weight, copy, obstacle = self._lent[name]
        if obstacle:
            return copy, None
        return weight, learner.adopt_writes if learner.writes.lends else None

    def refresh(self) -> None:
        """Record the current weights as the baseline for detecting writes, after an update."""
        for weight, copy, _ in self._lent.values():
            copy[...] = weight

    def written(self) -> str:
        """Describe the writes since `refresh` in a text that differs for different writes; "" if there are none.

        Raises:
            UsageError: The program has written into a read-only weight.
        """
        names, checksum = [], 0
        for name, (weight, copy, obstacle) in self._lent.items():
            if not (weight.view(f"u{weight.itemsize}") != copy.view(f"u{weight.itemsize}")).any():
                continue
            if obstacle:
                raise UsageError(f"{name} is changed in place, but {obstacle}")
            names.append(name)
            checksum = zlib.crc32(to_host(weight).tobytes(), checksum)
        return f", after a write into {', '.join(names)} (checksum {checksum:08x})" if names else ""

    def end_step(self) -> None:
        """Apply all writes to the master weights, and forget the lent arrays."""
        readers = {name.partition(".")[0] for name in self._lent}
        for name, learner in self.bound_learners.items():
            if learner.learns or name in readers:
                learner.adopt_writes()
        self._lent.clear()
