"""Which samples are held out. A run that continues on other data must not score those that it has trained on."""

import zlib
from typing import Any

import numpy as np

from mpitrain.base.graph import Graph, arrays_of
from mpitrain.data import Stream
from mpitrain.data.samples.batch import as_batch
from mpitrain.nn.program_state import Generators, reachable
from mpitrain.ops.tape.traced import flattened
from mpitrain.training.batches import name_of
from mpitrain.training.trainer.same_data import LARGE_FIELD

SAMPLES, COLUMNS = 16, 8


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
