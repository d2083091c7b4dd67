"""Test whether code couples samples: whether its result for one sample depends on the other samples of the batch.

    whole    a b c d
    alone    a   b   c   d                            if these agree with the whole, the test ends
    twins    a a a a   b b b b   c c c c   d d d d    the same shapes as the whole, so the same rounding and draws

Code is not judged if it cannot repeat its results, or if these depend on the samples of other ranks: it communicates.
Code that holds an iterator is not even run, since the state of an iterator cannot be restored.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from io import IOBase
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.engines.agreement import first_rank
from mpitrain.nn.program_state import ProgramState, wait_for_reading
from mpitrain.ops.product_precision import Products
from mpitrain.world import World

GROSS = 0.1
"""A relative difference that no rounding explains, even between batches of different sizes."""

THROUGH_MEMORY = 0.25
"""The share of the differences between samples that may reach other samples through a running mean."""

NOISE = 1e-9

TOTAL = "total"
Results = dict[Any, np.ndarray]
"""Arrays by key, with their rows ordered by sample. The array under `TOTAL` is a sum over the samples."""

Compute = Callable[[np.ndarray, np.ndarray, int], Results]
"""A function of the samples' positions, the numbers that seed their random draws, and a shift of seed and step."""


class CouplingTrial:
    """A coupling test of custom `code`: layers and functions. It leaves their state and the `buffers` unchanged.

    Args:
        everyone: The ranks that take part.
        sharing: The ranks of `everyone` that have the same layers as this rank, but other samples.
        tolerance: The relative difference that rounding may cause between batches of one size.
    """

    def __init__(
        self, code: Sequence[Any], buffers: Sequence[Array], everyone: World, sharing: World, tolerance: float
    ):
        self._code, self._buffers, self._tolerance = code, buffers, tolerance
        self._everyone, self._sharing = everyone, sharing

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Restore the code's state and the buffers after the `with` block. Collective: virtual ranks share globals."""
        wait_for_reading()
        self._everyone.barrier()
        self._state = ProgramState(*self._code)
        self._saved = [one.copy() for one in self._buffers]
        self._everyone.barrier()
        try:
            with np.errstate(all="ignore"), Products("fp32"):  # int16 scales each product by all its rows
                yield
            self._everyone.barrier()
        finally:
            self._put_back()
        self._everyone.barrier()

    def _put_back(self) -> None:
        self._state.put_back()
        for buffer, saved in zip(self._buffers, self._saved, strict=True):
            buffer[...] = saved

    def _anywhere(self, holds: bool) -> bool:
        return first_rank(self._everyone, holds) is not None

    def couples(self, compute: Compute, count: int, parts: int) -> bool:
        """Return whether the results for `count` samples depend on how they are cut into equal `parts`. Collective."""
        rows, tolerance = np.arange(count - count % parts), self._tolerance
        cuts = np.split(rows, parts)
        if self._anywhere(any(isinstance(x, Iterator) and not isinstance(x, IOBase) for x in self._state.objects)):
            return False

        def run(chosen: np.ndarray, numbers: np.ndarray = rows, shift: int = 0) -> Results:
            self._put_back()
            return compute(chosen, numbers, shift)

        whole, alone = run(rows), [run(cut, cut) for cut in cuts]
        sums_differ = _sums_differ(whole, alone, tolerance)
        if not self._anywhere(sums_differ or _differ(whole, alone, tolerance, if_unlike=True)):
            return False
        if self._anywhere(_differ(whole, [run(rows)], tolerance)):
            return False
        has_drawn = self._state.generators.have_drawn()
        self._state.generators.put_back()  # but nothing else
        remembers = self._anywhere(_differ(whole, [compute(rows, rows, 0)], tolerance))
        varies = self._anywhere(_differ(whole, [run(rows, shift=1)], tolerance) or has_drawn) or remembers
        twins = [run(np.tile(cut, parts)) for cut in cuts]
        among_twins = [_part_of(one, whole if varies else {}, at, parts) for at, one in enumerate(twins)]
        found = _differ(whole, among_twins, tolerance, THROUGH_MEMORY if remembers else 0.0)
        found |= not varies and (sums_differ or _differ(whole, alone, GROSS))
        if not self._anywhere(found):
            return False
        if self._sharing.size == 1:  # which shows no exchange
            return not any(isinstance(one, World) for one in self._state.objects)
        is_first = self._sharing.rank == 0
        beside_others = [run(np.tile(cut, parts) if is_first else rows) for cut in cuts]
        listens = any(_differ(one, [other], tolerance) for one, other in zip(twins, beside_others, strict=True))
        return not self._anywhere(is_first and listens)


def _part_of(twins: Results, like: Results, at: int, parts: int) -> Results:
    """Return part `at` of `twins`, split into equal `parts`. Omit arrays with another shape in `like`, as of graphs."""
    fitting = {key: one for key, one in twins.items() if key != TOTAL and like.get(key, one).shape == one.shape}
    return {key: np.array_split(one, parts)[at] for key, one in fitting.items()}


def _sums_differ(whole: Results, parts: list[Results], tolerance: float) -> bool:
    """Return whether the `TOTAL` of a batch is not the sum of those of its parts."""
    if not all(TOTAL in one for one in (whole, *parts)):
        return False
    sums = np.array([one[TOTAL] for one in parts])
    return bool(abs(whole[TOTAL] - sums.sum()) > tolerance * abs(sums).sum() + NOISE)


def _differ(
    whole: Results, parts: list[Results], tolerance: float, of_spread: float = 0.0, if_unlike: bool = False
) -> bool:
    """Return whether at least half of the `parts` differ from their rows of `whole`.

    One part is not enough, since a tie may be broken differently there.

    Args:
        tolerance: The allowed difference, relative to the root mean square of the values.
        of_spread: A further allowed difference, relative to the spread of the parts' means.
        if_unlike: The answer for an array whose parts are missing, or have shapes that do not fit.
    """
    for key, array in whole.items():
        if key == TOTAL or not array.size:
            continue
        found = [one[key] for one in parts if key in one and one[key].shape[1:] == array.shape[1:]]
        if len(found) < len(parts) or sum(map(len, found)) != len(array):
            if if_unlike:
                return True
            continue
        known = np.where(np.isfinite(array), array, 0)
        borders = np.cumsum([len(one) for one in found])[:-1]
        differences = np.where(np.isfinite(array), array - np.concatenate(found), 0)
        errors = sorted(_size(one) for one in np.split(differences, borders) if len(one))
        means = np.array([one.mean(axis=0) for one in np.split(known, borders) if len(one)])
        allowed = tolerance * _size(known) + of_spread * _size(means - means.mean(axis=0)) + NOISE
        if errors[len(errors) // 2] > allowed:
            return True
    return False


def _size(array: np.ndarray) -> float:
    """Return the root mean square of an array; infinity if it has a NaN."""
    size = math.sqrt(np.mean(abs(array) ** 2))
    return math.inf if math.isnan(size) else size
