"""Whether all ranks have the same data, and by which numbers these are known."""

from typing import Any

import numpy as np

from mpitrain.data import Stream
from mpitrain.data.samples.batch import as_batch, unpacked_targets
from mpitrain.data.samples.labelled import Labelled
from mpitrain.engines.agreement import TREE, first_rank, rows
from mpitrain.errors import UsageError
from mpitrain.rank_names import numbered
from mpitrain.tape.traced import flattened
from mpitrain.training.batches import name_of
from mpitrain.world import World


def _sums(batch: Any, name: str, by_place: bool = False) -> list[float]:
    """Return the sum of the absolute values of each array of a batch; `by_place`, later samples weigh more."""
    inputs, targets, *_ = as_batch(batch, name)
    arrays = [np.abs(array) for array in flattened((inputs, unpacked_targets(targets)))[0] if array is not None]
    return [float((array.T * np.arange(1.0, len(array) + 1) if by_place else array).sum()) for array in arrays]


def known_by(world: World, samples: Any) -> tuple[float, ...]:
    """Return some numbers by which the data are known. Raise `UsageError` if they differ between ranks, which would
    train on what others hold out.

    Held-out samples are normalised by all of those to train on, so that they tell of both.
    """
    sums = []
    if samples.test_count:
        sums = _sums(samples.test_batch(slice(0, min(8, samples.test_count))), name_of(samples))
    own = np.array([samples.steps if isinstance(samples, Stream) else samples.count, samples.test_count, *sums], float)
    first = []
    if isinstance(samples, Labelled) and not samples.streamed:  # rows in another order have the same statistics
        first = _sums(samples.batch(np.arange(min(16, samples.count))), name_of(samples), by_place=True)
    shown = np.array([*own, *first])
    differs = not np.allclose(shown, world.bcast(shown.copy(), algorithm=TREE), rtol=1e-4, equal_nan=True)
    if first_rank(world, differs) is not None:
        others = np.flatnonzero(rows(world, np.array([int(differs)]))).tolist()
        raise UsageError(
            f"{name_of(samples)}: {numbered(others)} {'has' if len(others) == 1 else 'have'} other samples than rank "
            f"0, expected the same arrays on all ranks; if they are drawn or shuffled, give the generator a seed",
            agreed=True,
        )
    return tuple(own.tolist())
