"""Leave a parameter as it is in a step in which it has no gradient: no decay, no momentum, as in PyTorch.

An optimiser steps one flat vector. So the numbers of such a parameter, and its part of the optimiser's state, are put
back afterwards. That works with any optimiser, and costs nothing while all parameters are used. Adam, which steps the
parameters apart anyway once their counts of steps differ, passes over them instead.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.ops.tape.traced import is_array
from mpitrain.optim import Adam, AdamW, Optimiser
from mpitrain.optim.groups import Segment
from mpitrain.parallel.optimiser_checks import optimisers_in


class IdleParameters:
    """The parameters that have no gradient in a step, and in how many steps each has had none.

    Args:
        names: All trainable parameters of the model.
        spans: The range of the values that each parameter on this rank has, in ascending order.
        segments: The optimisers of the values.
        is_noisy: Whether a compression may give a gradient to a parameter that no rank has ever used.

    Attributes:
        now: The names of those that are idle in this step. The trainer sets it.
        counts: A row for each name with the steps in which it was idle; the last row has all steps.
    """

    def __init__(self, names: Sequence[str], spans: Mapping[str, slice], segments: Sequence[Segment], is_noisy: bool):
        self._rows = {name: row for row, name in enumerate(names)}
        self._spans, self._is_noisy = spans, is_noisy
        # Each optimiser with its length, and the range that each parameter has in it.
        self._segments: list[tuple[Any, int, dict[str, slice]]] = [
            (optimiser, whole.stop - whole.start, {n: part for n in spans if (part := _within(spans[n], whole))})
            for whole, _, optimiser in segments
        ]
        self.now: Sequence[str] = ()
        self._skipping: Sequence[str] = ()  # those of them that the present step skips
        self.counts = np.zeros((len(names) + 1, 1), np.int64)  # with two axes, so that it is never taken for a vector

    def count_step(self, gradients: Array) -> bool:
        """Take note of a step down these `gradients`. Return whether it must be taken within `skipped`."""
        self._skipping = [name for name in self.now if self._is_idle(name, gradients)]
        for name in self._skipping:
            self.counts[self._rows[name], 0] += 1
        self.counts[-1, 0] += 1
        return int(np.count_nonzero(self.counts)) > 1

    @contextmanager
    def skipped(self, copy: Array | None) -> Iterator[None]:
        """Undo what a step within the block does to the idle parameters, also in their `copy` of a half type."""
        spans = [self._spans[name] for name in self._skipping if name in self._spans]
        kept = [] if copy is None else [({"": copy}, "", span, copy[span].copy()) for span in spans]
        for optimiser, count, parts in self._segments:
            idle = [parts[name] for name in self._skipping if name in parts]
            if type(optimiser) in (Adam, AdamW):
                vars(optimiser)["_lags"] = self._lags(parts)
                continue
            for holder, name in _vectors_of(optimiser, count) if idle else ():
                kept += [(holder, name, part, holder[name][..., part].copy()) for part in idle]
            for one in optimisers_in(optimiser):
                if one._needs.repeated_passes:
                    vars(one)["_idle"] = idle
                elif isinstance(one, Adam) and len(one.values) == count:
                    one._lags = self._lags(parts)
        yield
        for holder, name, part, numbers in kept:
            if is_array(holder.get(name)):
                holder[name][..., part] = numbers

    def _is_idle(self, name: str, gradients: Array) -> bool:
        """Return whether to skip an unused parameter: a strategy may bring it a gradient of another step or rank."""
        was_never_used = self._is_noisy and self.counts[self._rows[name]] == self.counts[-1]
        return bool(was_never_used or not gradients[self._spans.get(name, slice(0))].any())

    def _lags(self, parts: Mapping[str, slice]) -> list[tuple[int, int | None]]:
        """Return where each of Adam's `parts` starts, and how many steps it has missed; None if it misses this one."""
        missed = self.counts[:, 0].tolist()
        return [(part.start, None if n in self._skipping else missed[self._rows[n]]) for n, part in parts.items()]


def _within(span: slice, whole: slice) -> slice | None:
    """Return the part of a `span` that lies in the range `whole`, counted from its start; None if there is none."""
    start, stop = max(span.start, whole.start), min(span.stop, whole.stop)
    return slice(start - whole.start, stop - whole.start) if start < stop else None


def _vectors_of(optimiser: Any, count: int) -> list[tuple[dict[str, Any], str]]:
    """Return where an optimiser of `count` values keeps these and its vectors, or stacks of them: a dict and a key."""
    if isinstance(optimiser, Optimiser) and optimiser._needs.repeated_passes:
        # L-BFGS: a part of its history must not change alone.
        return []
    holders = [vars(one) for one in (optimiser, *optimisers_in(optimiser))]
    holders += [holder["own"] for holder in holders if "own" in holder]
    found: dict[int, tuple[dict[str, Any], str]] = {}
    for holder in holders:
        for name, array in holder.items():
            if is_array(array) and array.shape[-1:] == (count,) and getattr(array.flags, "writeable", True):
                found.setdefault(id(array), (holder, name))
    return list(found.values())
