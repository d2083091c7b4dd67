"""Add the gradients of a reproducible step's parts in the fixed tree of parallel/fixed_tree.py.

They stay in the tensors that autograd has made, so a part costs one addition, as an ordinary microbatch does.
"""

from collections.abc import Mapping

import numpy as np
import torch

from mpitrain.collectives.catalogue import find
from mpitrain.parallel.fixed_tree import halves, homes_of, loans
from mpitrain.torch.loop.exchange import Allreduce, FlatVectors, Tensors, pack
from mpitrain.training.trainer.reproducible import tree_of
from mpitrain.world import World


class GradientTree:
    """Sums so many `parts` in a `dtype`, for an allreduce by this `algorithm`. `own` are this rank's parts."""

    def __init__(self, world: World, algorithm: str, parts: int, dtype: torch.dtype):
        self._algorithm = algorithm
        homes = homes_of(tree_of([find("allreduce", algorithm)], world, Allreduce, algorithm), range(parts))
        every = loans(homes, parts)
        self._world = world
        self._parts = parts
        self._dtype = dtype
        self._home = homes[world.rank]
        self._going = [loan for loan in every if loan.helper == world.rank]
        self._coming = [loan for loan in every if loan.home == world.rank]
        at_home = [part for part in self._home if not any(part in loan.tree for loan in self._coming)]
        self.own = [*at_home, *(part for loan in self._going for part in loan.tree)]
        self._sums: dict[range, Tensors] = {}  # of subtrees that wait for their siblings
        self._spent: list[Tensors] = []

    def add(self, part: int, gradients: Tensors) -> None:
        """Take over the gradients of a part."""
        for name, one in gradients.items():
            if one.dtype != self._dtype:
                gradients[name] = one.to(torch.promote_types(one.dtype, self._dtype))
        self._add(range(part, part + 1), gradients)
        # One summand is freed for each that comes. Of several at once, malloc would return the pages to the system.
        if gradients and self._spent:
            self._spent.pop()

    def _add(self, tree: range, gradients: Tensors) -> None:
        parent, sibling, below = range(0), range(0), range(self._parts)
        while below != tree:
            parent, (first, second) = below, halves(below)
            below, sibling = (first, second) if tree.start in first else (second, first)
        if (other := self._sums.pop(sibling, None)) is None:
            self._sums[tree] = gradients
            return
        if both := [name for name in gradients if name in other]:
            torch._foreach_add_([other[name] for name in both], [gradients[name] for name in both])
            self._spent = [*self._spent, gradients][-self._parts.bit_length() :]
        self._add(parent, gradients | other)

    def take_sum(self, vectors: FlatVectors) -> Tensors:
        """Return the sum of this rank's subtree, once each of its parts is added or known to be empty. Collective."""
        for part in self.own:
            if not any(part in tree for tree in self._sums):
                self.add(part, {})
        for loan in self._going:  # a rank either helps or is helped, so none waits in a circle
            vector = np.empty(vectors.layout.count, vectors.dtype)
            pack(vectors.views(vector), self._sums.pop(loan.tree))
            self._world.send(vector, loan.home, loan.tree.start)
        for loan in self._coming:
            vector = self._world.recv(np.empty(vectors.layout.count, vectors.dtype), loan.helper, loan.tree.start)
            self._add(loan.tree, vectors.views(vector))
        total = self._sums.pop(self._home) if self._home else {}
        self._spent = [*self._spent, total][-self._parts.bit_length() :]
        return total

    def allreduce(self, rows: Mapping[int, np.ndarray], width: int) -> np.ndarray:
        """Return the sum of the rows of all parts, given this rank's, which it overwrites. Collective."""
        total = np.empty(width)
        vectors = FlatVectors({"row": torch.from_numpy(total)}, total.dtype)
        for part, row in rows.items():
            self.add(part, {"row": torch.from_numpy(row)})
        pack(vectors.parameters, self.take_sum(vectors))
        return self._world.allreduce(total, algorithm=self._algorithm)
