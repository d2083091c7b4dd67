"""Explain why a mesh and a single rank give different results: compare each call of a step, sample by sample."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.nn.container import Sequential, Wrapper
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.observer import Observed, PassObserver, float_arrays
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel.mesh import OWN_SAMPLES
from mpitrain.parallel.space.array import Split
from mpitrain.training.checks.diagnosis import observing
from mpitrain.training.weights.learner_state import LearnerState


class SampleRow(NamedTuple):
    """One sample's values in a call's result. For split sequences or fields, also their `places` along an `axis`."""

    sample: int
    numbers: np.ndarray
    axis: int = 0
    places: Sequence[int] | None = None


class StepRecord(PassObserver):
    """The record of a training step: the result `rows` of each call, and the `gradients`. Creating it is collective."""

    def __init__(
        self, learner: LearnerState, step: Callable[[], object], gradients: Callable[[], dict[str, np.ndarray]]
    ):
        super().__init__()
        self.rows = defaultdict[tuple[Any, ...], list[SampleRow]](list)
        self._earlier = Counter[tuple[Any, ...]]()  # calls of the same kind in this microbatch
        self._has_slabs = learner.mesh.sides["space"] > 1
        with observing(self, learner.replica):
            step()
        self.gradients = gradients()
        self.has_one_model = learner.strategy.alike

    def enter(self, observed: Observed) -> None:
        if observed.outer is None:
            self._earlier.clear()

    def leave(self, observed: Observed, results: Any) -> None:
        layer, call = observed.layer, observed.call
        if call is None or call.samples is None or not _is_compared(observed):
            return
        back = observed.back or observed.method == "loss"
        where = "the gradient of the loss" if layer is None and back else observed.where
        kind = back, where + (f", at {observed.site}" if observed.site else ""), observed.method
        self._earlier[kind] += 1
        for number, one in enumerate(flattened(results.gradient if observed.method == "loss" else results, False)[0]):
            axis, places = 0, None
            if isinstance(one, Split):
                axis, places = one.axis - 1, list(one.slabs.own(one.length))
            elif back and self._has_slabs:  # each slab has only a part of such a gradient
                continue
            elif call.positions is not None:
                places = [place for piece in call.positions.pieces for place in piece]
            for array in map(to_host, float_arrays(one)):
                if array.shape[:1] == (len(call.samples),):
                    rows = zip(call.samples.tolist(), np.array(array), strict=True)
                    self.rows[*kind, self._earlier[kind], number] += [SampleRow(*row, axis, places) for row in rows]


def _is_compared(observed: Observed) -> bool:
    """Return whether a call is comparable across meshes. Stages are not, nor backwards of layers that ranks share."""
    if observed.method in ("", "loss"):
        return True
    layer = observed.layer
    if layer is None or isinstance(layer, Wrapper) or type(layer) is Sequential:
        return False
    return observed.method in ("forward", "__call__") or (observed.method == "backward" and not is_built_in(layer))


def _differing_calls(alone: StepRecord, others: Sequence[StepRecord], tolerance: float) -> Iterator[tuple[bool, str]]:
    """Yield (is a backward, location) for each call whose results differ from those on one rank, in call order."""
    for key, rows in alone.rows.items():
        whole = {row.sample: row.numbers for row in rows}
        for row in (row for other in others for row in other.rows.get(key, ()) if row.sample in whole):
            expected = whole[row.sample]
            if row.places is not None and expected.shape != row.numbers.shape and 0 <= row.axis < expected.ndim:
                expected = expected.take([at for at in row.places if at < expected.shape[row.axis]], row.axis)
            if expected.shape == row.numbers.shape and _differ(row.numbers, expected, tolerance):
                yield key[:2]


def _differ(found: np.ndarray, expected: np.ndarray, tolerance: float) -> bool:
    largest = np.abs(expected[np.isfinite(expected)]).max(initial=1.0)
    return not np.allclose(found, expected, rtol=0, atol=tolerance * largest, equal_nan=True)


def explain_difference(
    alone: StepRecord, again: StepRecord, ranks: Sequence[StepRecord], sides: Mapping[str, int], tolerance: float
) -> str:
    """Describe where the first step on `ranks` first differs from that on one rank, run twice: `alone` and `again`."""
    for _, where in _differing_calls(alone, [again], tolerance):
        return (
            f"Even on one rank, two runs first differ in {where}. Likely cause: random numbers of a global generator, "
            f"or state that is kept between calls; draw from self.random or call.seed"
        )
    if not ranks[0].has_one_model:
        return "Likely cause: the strategy, with which each replica has a model of its own"
    causes = []
    if any(sides.get(side, 1) > 1 for side in OWN_SAMPLES):
        causes += ["a mean, a sum or a size over the batch, of which each rank has only a part"]
    if sides.get("sequence", 1) > 1 or sides.get("space", 1) > 1:
        causes += ["it mixes positions, of which each rank has only a part"]
    for back, where in _differing_calls(alone, ranks, tolerance):
        result = "gradient" if back else "output"
        cause = "; or ".join(causes) or "it depends on the rank, or on a layer of another stage"
        return f"The first {result} that differs is that of {where}. Likely cause: {cause}"
    for name, expected in reversed(alone.gradients.items()):
        if _differ(ranks[0].gradients[name], expected, tolerance):
            return (
                f"All outputs agree, and the first gradient that differs is that of {name}. Check whether its layer "
                f"divides by the size of the batch or drops `accumulate`, and what else in it depends on the batch"
            )
    return (
        "The passes of the first step agree, so the difference begins later: check running statistics, code that runs "
        "only in an evaluation, the optimiser and the strategy"
    )
