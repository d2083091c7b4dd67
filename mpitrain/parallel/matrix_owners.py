"""Apply a function to whole matrices of which ranks hold parts, once for each matrix: Muon's orthogonalisation.

    shards --gather--> a tensor rank's cut --gather--> the whole matrix on its owner, and the same way back

The matrices go in rounds, the largest first. In a round each rank owns at most one, so all compute at the same time,
and none holds more than that one.

    Liu et al., Muon is scalable for LLM training, arXiv:2502.16982, 2025, section 2.3
"""

import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.engines.agreement import rows
from mpitrain.nn.layer import Cut, Parameter
from mpitrain.parallel.pieces import UNCUT
from mpitrain.world import World

Function = Callable[[Array], Array]


class MatrixOwners:
    """The owners of some `matrices`, which `tensor` ranks cut, and `shards` divide further. Collective to make.

    This rank holds so many elements of each as `lengths` says.
    """

    def __init__(self, shards: World, tensor: World, matrices: Sequence[Parameter], lengths: Sequence[int]):
        self._shards = shards
        self._tensor = tensor
        self._matrices = matrices
        self._lengths = rows(shards, np.array(lengths, np.int64)).T
        cuts = np.array([one.cut or UNCUT for one in matrices], np.int64)
        self._cuts = rows(tensor, cuts.ravel()).reshape(tensor.size, len(matrices), len(UNCUT))
        self._order = sorted(range(len(matrices)), key=lambda number: -math.prod(matrices[number].shape))

    def __call__(self, part_of: Callable[[int], Array], function: Function) -> Iterator[tuple[int, Array]]:
        """Yield the number of each matrix, and this rank's flat part of the `function` of it. Collective, to the end.

        `part_of(number)` returns this rank's flat part of a matrix, which is overwritten.
        """
        shards, ranks = self._shards, self._shards.size * self._tensor.size
        for start in range(0, len(self._order), ranks):
            roots = {number: place % shards.size for place, number in enumerate(self._order[start : start + ranks])}
            parts, cuts = {number: part_of(number) for number in roots}, {}
            for number, root in roots.items():
                if (cut := shards.gather(parts[number], None, root, self._lengths[number].tolist())) is not None:
                    cuts[number] = cut
            self._apply_to_cuts(cuts, function)
            for number, root in roots.items():
                yield (
                    number,
                    shards.scatter(cuts.pop(number, None), parts.pop(number), root, self._lengths[number].tolist()),
                )

    def _apply_to_cuts(self, cuts: dict[int, Array], function: Function) -> None:
        """Overwrite this rank's `cuts`, by their numbers, with those of the results. Each tensor rank owns one."""
        tensor = self._tensor
        joined = [
            own if self._matrices[number].cut is None else tensor.gather(own, None, root, self._counts(number))
            for root, (number, own) in enumerate(cuts.items())
        ]
        if tensor.rank < len(cuts):
            self._apply([*cuts][tensor.rank], joined[tensor.rank], function)
        for root, (number, own) in enumerate(cuts.items()):
            if self._matrices[number].cut is None:
                tensor.bcast(own, root)
            else:
                tensor.scatter(joined[root], own, root, self._counts(number))

    def _apply(self, number: int, joined: Array, function: Function) -> None:
        """Overwrite the cuts of a matrix, which are `joined` one behind the other, with those of its result."""
        shape = self._matrices[number].shape
        whole, views = joined, []
        if self._matrices[number].cut is not None:
            whole = namespace(joined).empty(shape, joined.dtype)
            for cut, count in zip(self._cuts_of(number), self._counts(number), strict=True):
                views.append((cut, joined[:count].reshape(cut.shape(shape))))
                joined = joined[count:]
        for cut, view in views:
            cut.put(view, whole)
        whole[...] = function(whole.reshape(shape[0], math.prod(shape[1:]))).reshape(whole.shape)
        for cut, view in views:
            view[...] = cut.of(whole)

    def _cuts_of(self, number: int) -> list[Cut]:
        return [Cut(*row) for row in self._cuts[:, number].tolist()]

    def _counts(self, number: int) -> list[int]:
        return [math.prod(cut.shape(self._matrices[number].shape)) for cut in self._cuts_of(number)]
