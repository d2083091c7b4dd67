"""Which samples are held out. A run, or a second trainer, must not score those that its model has trained on."""

import zlib
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from mpitrain.base.graph import Graph, arrays_of
from mpitrain.data import Stream
from mpitrain.data.samples.batch import as_batch
from mpitrain.engines.agreement import from_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.nn.program_state import Generators, reachable
from mpitrain.ops.changes import checksum
from mpitrain.ops.tape.traced import flattened
from mpitrain.training.batches import name_of
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.same_data import LARGE_FIELD

SAMPLES, COLUMNS = 16, 8

SEARCHED = 4096
"""The most held-out samples among which those of an earlier training are looked for."""


class Trained(NamedTuple):
    """Checksums of a model's `weights` at the end of `fit`, of its `held_out` samples, and of some trained `rows`."""

    weights: int
    held_out: str
    rows: frozenset[int]


_TRAINED = WeakKeyDictionary[Layer, Trained]()


def held_out_checksum(samples: Any) -> str:
    """Return a checksum of how the first held-out inputs compare in some columns, which no normalisation changes.

    It is "" for a stream, for samples that are too large, and for those that are drawn or augmented at random.
    """
    if isinstance(samples, Stream) or (
        getattr(samples, "streamed", False) and np.prod(getattr(samples, "shape", 1)) > LARGE_FIELD
    ):
        return ""

    def read() -> int:
        inputs = as_batch(samples.test_batch(slice(0, min(SAMPLES, samples.test_count))), name_of(samples)).inputs
        found = 0
        for array in flattened(arrays_of(inputs) if isinstance(inputs, Graph) else inputs)[0]:
            if array.size and array.dtype.kind in "biuf":
                rows = array.reshape(len(array), -1)
                some = rows[:, np.linspace(0, rows.shape[1] - 1, COLUMNS + 2, dtype=int)[1:-1]]
                found = zlib.crc32((some[1:] > some[:-1]).tobytes(), found)
        return found

    generators = Generators(reachable(samples, through_all=True))
    is_steady = (first := read()) == read() and not generators.have_drawn()
    generators.put_back()
    return f"{first:08x}" if is_steady else ""


def _rows_in(batch: Any, name: str) -> set[int]:
    """Return a checksum of each sample's inputs; none for graphs."""
    inputs = as_batch(batch, name).inputs
    arrays = [] if isinstance(inputs, Graph) else flattened(inputs)[0]
    return {checksum(map(np.ascontiguousarray, row)) for row in zip(*arrays, strict=True)}


def note_training(trainer: BaseTrainer, held_out: str) -> None:
    """Remember some samples that a model has learnt, on rank 0. `held_out` is the `held_out_checksum`."""
    if trainer.world.rank == 0 and held_out:
        samples, generators = trainer.samples, Generators(reachable(trainer.samples, through_all=True))
        rows = _rows_in(samples.batch(np.unique(np.linspace(0, samples.count - 1, SAMPLES, dtype=int))), "")
        generators.put_back()
        _TRAINED[trainer.model] = Trained(checksum([trainer.strategy.masters]), held_out, frozenset(rows))


def refuse_seen_samples(trainer: BaseTrainer, held_out: str) -> None:
    """Raise `UsageError` if the model has learnt samples that are now held out, as in another fold. Collective."""

    def look() -> None:
        before, samples = _TRAINED.get(trainer.model), trainer.samples
        if before is None or held_out in ("", before.held_out) or trainer.description.learners[0].start:
            return
        if before.weights != checksum([trainer.strategy.masters]):
            return
        parts = [slice(start, start + SAMPLES) for start in range(0, min(SEARCHED, samples.test_count), SAMPLES)]
        parts[-1] = slice(parts[-1].start, min(parts[-1].stop, samples.test_count))
        if sum(len(before.rows & _rows_in(samples.test_batch(part), "")) for part in parts) > 1:
            raise UsageError(
                f"{name_of(samples)}: the model has been trained on some samples that are now held out, expected none; "
                f'for another fold, build the model anew, or give reinitialise="*"; to go on all the same, give '
                f"initial=dict(earlier.weights())"
            )

    from_rank_0(trainer.world, look)
