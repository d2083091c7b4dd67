"""Writes into weights by a program's step, as clipping and pruning make them.

The step gets the weights in full precision (masters.py), and a write shows in the next call of a layer. Before each
update and at the step's end, the ranks compare what they have written.
"""

import zlib
from collections.abc import Callable, Mapping
from typing import NamedTuple

from mpitrain.base.array import Array, to_host
from mpitrain.errors import UsageError
from mpitrain.nn.container import owners_of
from mpitrain.training.weights.learner_state import LearnerState


class Lent(NamedTuple):
    """A `weight`, and a `copy` that shows writes. The step has the weight; if there is an `obstacle`, the copy."""

    weight: Array
    copy: Array
    obstacle: str


class LentWeights:
    """The weights of some `learners` that one step or evaluation has read. With an `obstacle`, none may be written."""

    def __init__(self, learners: Mapping[str, LearnerState], obstacle: str = ""):
        self._learners, self._obstacle = learners, obstacle
        self._lent: dict[str, Lent] = {}

    def lend(self, name: str, array: Array) -> tuple[Array, Callable[[], None] | None]:
        """Return what the code gets for the parameter of this `name`, with which the layers compute as `array`.

        If they would not see a write into that, a function comes with it that brings it to them.
        """
        learner = self._learners[name.partition(".")[0]]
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
        """Take the weights as they are now for unwritten, after an update."""
        for weight, copy, _ in self._lent.values():
            copy[...] = weight

    def written(self) -> str:
        """Return words for the writes since `refresh`, which differ if these do; "" if there are none.

        Raises:
            UsageError: A weight was written that cannot be.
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
        """Bring all writes into the masters, and take the weights back."""
        readers = {name.partition(".")[0] for name in self._lent}
        for name, learner in self._learners.items():
            if learner.learns or name in readers:
                learner.adopt_writes()
        self._lent.clear()
