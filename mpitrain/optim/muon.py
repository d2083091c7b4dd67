"""Muon: the momentum of each hidden matrix is made orthogonal, so that all of its directions learn equally fast.

    momentum = beta * momentum + (1 - beta) * scaled                      with scaled = scale * gradient
    move     = (1 - beta) * scaled + beta * momentum                      (Nesterov)
    X        = move / |move|, then five times X = a X + (b A + c A A) X   with A = X X^T: nearly U V^T of move = U S V^T
    value    = (1 - lr * weight_decay) * value - lr * 0.2 sqrt(max(rows, columns)) * X

The factor gives X the size of AdamW's moves, so that one learning rate serves both: all other parameters are AdamW's.

    Jordan et al., Muon: an optimizer for hidden layers in neural networks, 2024
    Liu et al., Muon is scalable for LLM training, arXiv:2502.16982, 2025, section 2.2
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

from mpitrain.base.array import Array, namespace
from mpitrain.ops.flat import Spans, drop_tiny
from mpitrain.ops.matmul import reproducible_product
from mpitrain.optim.adam import AdamW
from mpitrain.optim.groups import GroupedOptimiser
from mpitrain.optim.optimiser import Needs, check_below_one

ROOT = (3.4445, -4.7750, 2.0315)
"""a, b and c: they bring singular values near 1 in few steps, not exactly to it."""


def orthogonal(matrix: Array, steps: int = 5) -> Array:
    """(rows, columns): nearly U V^T of its singular value decomposition U S V^T."""
    a, b, c = (matrix.dtype.type(number) for number in ROOT)
    x = matrix.T if matrix.shape[0] > matrix.shape[1] else matrix
    x = x / (namespace(x).sqrt((x * x).sum()) + matrix.dtype.type(1e-7))
    for _ in range(steps):
        squares = reproducible_product(x, x.T)
        x = a * x + reproducible_product(b * squares + c * reproducible_product(squares, squares), x)
    return x.T if matrix.shape[0] > matrix.shape[1] else x


class Matrix(NamedTuple):
    """One that Muon moves: what is own of it in the flat vectors, and where that begins in the whole."""

    own: slice
    start: int
    shape: tuple[int, int]


class Muon(AdamW):
    """The Muon optimiser: matrices step by their orthogonalised momentum, and all else by AdamW.

    Args:
        values: the parameters, a flat vector of float32 or float64. Steps change it in place.
        momentum: how much of a matrix's mean gradient each step keeps.
        betas: how much of the mean of the gradients, and of the mean of their squares, each step keeps.
        eps: a small number that is added to the divisor.
        weight_decay: each step shrinks a weight by lr * weight_decay of itself.
        weights: the slices of `values` that decay, one for each parameter, ascending and disjoint. None: all of it.
        matrices: the matrices that Muon moves, ascending and disjoint.
        gathered: needed if ranks have parts of matrices. `gathered(vector, number)` returns the whole matrix of that
            number from each rank's own part of a vector.
    """

    _fixed_arguments = ("matrices",)
    _needs = Needs(weights=True, owned_matrices=True)
    _owners: Callable[..., Iterator[tuple[int, Array]]] | None = None

    def __init__(
        self,
        values: Array,
        momentum: float = 0.95,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        weights: Sequence[slice] | None = None,
        matrices: Sequence[Matrix] = (),
        gathered: Callable[[Array, int], Array] | None = None,
    ):
        check_below_one(momentum=momentum)
        self.momentum, self.matrices, self.gathered = momentum, matrices, gathered
        super().__init__(values, betas, eps, weight_decay, weights)

    def _set_weights(self, weights: Sequence[slice] | None) -> None:
        super()._set_weights(weights)
        edges = [0, *(edge for one in self.matrices for edge in (one.own.start, one.own.stop)), len(self.values)]
        others = [slice(start, stop) for start, stop in list(pairwise(edges))[::2] if start < stop]
        self.others = [(part, Spans(list(self.decayed.within(part)), part.stop - part.start)) for part in others]

    def step(self, gradients: Array, lr: float, scale: float | Array = 1.0, copy: Array | None = None) -> None:
        self.steps += 1
        apply = self._owners or self._apply_here
        for number, moved in apply(partial(self._nesterov, gradients, scale), orthogonal):
            self._descend(number, moved, lr, copy)
        for part, decayed in self.others:
            self.move(part, decayed, gradients, lr, scale, copy)

    def _descend(self, number: int, moved: Array, lr: float, copy: Array | None) -> None:
        """Move this rank's part of a matrix by its part of the orthogonalised move."""
        matrix = self.matrices[number]
        value = self.values[matrix.own]
        value *= 1 - lr * self.weight_decay
        value -= (lr * 0.2 * math.sqrt(max(matrix.shape))) * moved
        if copy is not None:
            copy[matrix.own] = value

    def _nesterov(self, gradients: Array, scale: float | Array, number: int) -> Array:
        """Update the momentum of this rank's part of a matrix, and return its move."""
        own, beta = self.matrices[number].own, self.values.dtype.type(self.momentum)
        scaled = gradients[own].astype(self.values.dtype) * scale
        mean = self.mean[own]
        mean += (1 - beta) * (scaled - mean)
        drop_tiny(mean)
        return scaled + beta * (mean - scaled)

    def _apply_here(
        self, part_of: Callable[[int], Array], function: Callable[[Array], Array]
    ) -> Iterator[tuple[int, Array]]:
        """Yield the number of each matrix and this rank's part of a `function` of it, all computed on this rank."""
        for number, matrix in enumerate(self.matrices):
            part = part_of(number)
            whole = part if self.gathered is None else self.gathered(part, number)
            yield number, function(whole.reshape(matrix.shape)).ravel()[matrix.start :][: len(part)]


class GroupedMuon(GroupedOptimiser):
    """Muon in `segments`, whose matrices all go to their `owners` together, so that these work at the same time."""

    def __init__(self, values: Array, segments: Sequence[Any], owners: Callable[..., Iterator[tuple[int, Array]]]):
        super().__init__(values, segments)
        self._owners = owners
        self._matrices: list[Any] = [
            (*one, number) for one in segments for number in range(len(one.optimiser.matrices))
        ]
        for one in segments:
            one.optimiser._owners = lambda *_: ()

    def step(self, gradients: Array, lr: float, scale: float | Array = 1.0, copy: Array | None = None) -> None:
        def part_of(place: int) -> Array:
            span, _, muon, number = self._matrices[place]
            return muon._nesterov(gradients[span], scale, number)

        for place, moved in self._owners(part_of, orthogonal):
            span, lr_scale, muon, number = self._matrices[place]
            muon._descend(number, moved, lr * lr_scale, None if copy is None else copy[span])
        super().step(gradients, lr, scale, copy)
