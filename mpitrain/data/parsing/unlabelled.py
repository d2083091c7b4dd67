"""Find samples of arrays by their targets, and leave out those that have none."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.data.loading.chunked import chunked_in
from mpitrain.data.loading.found import Part
from mpitrain.data.loading.holdout import Chosen, Subset
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.protocols import Rows
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

AT_ONCE = 1 << 18  # targets looked at together


def places_where(targets: Rows, test: Callable[[np.ndarray], Any]) -> np.ndarray:
    """Return the places of the samples for which `test` is true. It gets their targets as (n, values)."""
    step = max(1, AT_ONCE // math.prod(targets.shape[1:]))
    blocks = (np.asarray(targets[start : start + step]) for start in range(0, len(targets), step))
    found = [test(block.reshape(len(block), -1)) for block in blocks]
    return np.flatnonzero(np.concatenate([np.empty(0, bool), *found]))


def without(request: Request, parts: dict[str, Part], places: dict[str, np.ndarray]) -> dict[str, Part]:
    """Return the parts, by the names of their targets, without the samples at `places`. Collective.

    A held-out part that is then empty goes. Raise `UsageError` if nothing is left to train on, or to score.
    """
    kept = {
        name: Part(
            _without(request, name, part.inputs, places[name]),
            None if part.targets is None else _without(request, name, part.targets, places[name]),
            None if part.dates is None else np.delete(part.dates, places[name]),
        )
        for name, part in parts.items()
        if len(places[name]) < len(part.inputs)
    }
    first = next(iter(parts))
    if not kept or (request.purpose == "train" and first not in kept):
        count = counted(len(places[first]), "sample")
        raise UsageError(f"{request.path}: {first}: no target for any of {count}, expected some; check --target")
    return kept


def _without(request: Request, target: str, rows: Rows, places: np.ndarray) -> Rows:
    if not len(places):
        return rows
    kept = Subset(rows, Chosen.at(len(rows), places), held_out=False)
    if (chunked := chunked_in(rows)) is None or rows.dtype.kind in "OT":
        return kept
    identity = ["with targets", target, chunked.where, kept.shape, int(places.sum())]
    return request.copied(identity, "rows", "copying the samples that have a target", kept)
