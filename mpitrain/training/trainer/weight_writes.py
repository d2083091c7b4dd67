"""Writes into weights by a program's step, as clipping and pruning make them.

The step gets the arrays that the layers compute with, so any write shows at once. Before each update and at the step's
end, the ranks compare what they have written, and the masters in full precision take it over.
"""

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from mpitrain.array import Array, to_host
from mpitrain.errors import UsageError
from mpitrain.nn.container import owners_of
from mpitrain.parallel.pieces import pieces
from mpitrain.training.trainer.bound_learner import BoundLearner


class Lent(NamedTuple):
    """The `array` that a step has: the `original` weight, or a copy if there is an `obstacle`; and it as `before`."""

    array: Array
    before: Array
    original: Array
    obstacle: str


class LentWeights:
    """The weights of some `learners` that a program's code has read. With an `obstacle`, none may be written."""

    def __init__(self, learners: Mapping[str, BoundLearner], obstacle: str = ""):
        self._learners, self._obstacle = learners, obstacle
        self._lent: dict[str, Lent] = {}

    def lend(self, name: str, array: Array) -> Array:
        """Return what the code gets for the parameter of this `name`, with which the layers compute as `array`."""
        if name not in self._lent:
            learner, obstacle = self._learners[name.partition(".")[0]], self._obstacle
            if owners_of(learner.model).get(name, name) in learner.frozen:
                obstacle = "it is frozen: expected a parameter that learns; for other values, give initial="
            elif learner.options.weights == "shared":
                obstacle = obstacle or "the ranks share its memory: expected another strategy than SharedWeights"
            self._lent[name] = Lent(array.copy() if obstacle else array, array.copy(), array, obstacle)
        return self._lent[name].array

    def refresh(self) -> None:
        """Take the weights as they are now for unwritten, after something else has changed them."""
        for array, before, original, obstacle in self._lent.values():
            before[...] = original
            if obstacle:
                array[...] = original

    def settle(self) -> str:
        """Give the masters what has been written. Return words for the writes, which differ if these do; else "".

        Raises:
            UsageError: A weight was written that cannot be.
        """
        written, checksum = [], 0
        for name, (array, before, _, obstacle) in self._lent.items():
            if not (changed := ((array != before) & ((array == array) | (before == before))).ravel()).any():
                continue
            if obstacle:
                raise UsageError(f"{name} is changed in place, but {obstacle}")
            learner = self._learners[name.partition(".")[0]]
            strategy, owner = learner.strategy, owners_of(learner.model).get(name, name)
            masters = dict(pieces(strategy.masters, learner.partition.layout, strategy.part))
            if (piece := masters.get(owner)) is not None:
                own = slice(piece.start, piece.start + piece.array.size)
                piece.array[changed[own]] = array.ravel()[own][changed[own]]
            written.append(name)
            checksum = zlib.crc32(to_host(array).tobytes(), checksum)
        return f", after a write into {', '.join(written)} (checksum {checksum:08x})" if written else ""
