"""Checks that all ranks have identical data, and the fingerprint by which a resumed run recognises its data."""

import hashlib
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.base.graph import Graph, arrays_of, as_graph
from mpitrain.base.messages.rank_names import numbered
from mpitrain.base.process.global_generators import seeded
from mpitrain.data import Stream
from mpitrain.data.samples.batch import NO_TARGETS, SAME_TEXT, Batch, as_batch, packed_targets, unpacked_targets
from mpitrain.data.samples.labelled import Labelled
from mpitrain.engines.agreement import TREE, first_rank, rows
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.program_state import Generators, reachable
from mpitrain.nn.state_encoding import generator_state
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel.mesh import INSIDE, Mesh
from mpitrain.training.batches import HELD_OUT, name_of, slab_of
from mpitrain.training.description.options import OWN, Options
from mpitrain.world import World

LARGE_FIELD = 1 << 18
"""A sample whose inputs have more values than this counts as a large field."""

OTHER_SAMPLES = (
    "samples than rank 0, expected the same arrays on all ranks; if they are drawn or shuffled, give the generator a "
    "seed; if each replica has its own, add non_iid='own'"
)
OTHER_HELD_OUT = "held-out samples than rank 0, expected the same on all ranks, with one normalisation"
OTHERS_IN_REPLICA = 'samples than the first rank of the same replica, expected the same; choose them by mesh.at["data"]'


def _stated(targets: np.ndarray) -> np.ndarray:
    """Return a batch's targets; empty ones if they follow from the inputs, and so add nothing to a checksum."""
    return np.zeros(len(targets), NO_TARGETS) if targets.dtype == np.dtype([(SAME_TEXT, np.uint32)]) else targets


def _sums(batch: Any, name: str, by_place: bool = False) -> list[float]:
    """Return the sum of the absolute values of each array of a batch. If `by_place`, later samples weigh more."""
    inputs, targets, *_ = as_batch(batch, name)
    inputs = arrays_of(inputs) if isinstance(inputs, Graph) else inputs
    arrays = [
        np.abs(array) for array in flattened((inputs, unpacked_targets(_stated(targets))))[0] if array is not None
    ]
    return [float((array.T * np.arange(1.0, len(array) + 1) if by_place else array).sum()) for array in arrays]


@contextmanager
def _seeded(options: Options, reached: list[Any]) -> Iterator[None]:
    """Seed the random generators identically on each rank and each time, and restore them after the `with` block.

    This covers the global generators, and the generators among the objects that are `reached` from the samples.
    """
    generators = Generators(reached)
    try:
        with seeded((options.seed, HELD_OUT)):
            generators.seed_own(options.seed)
            yield
    finally:
        generators.put_back()


def _generators_of(samples: Any) -> list[Any]:
    return [one for one in reachable(samples, through_all=True) if generator_state(one) is not None]


def known_by(world: World, samples: Any, mesh: Mesh | None, options: Options) -> tuple[float, ...]:
    """Return counts and sums that identify the data. Raise `UsageError` if they differ between ranks. Collective.

    With different data, one rank would train on samples that another holds out. Held-out samples are normalised by all
    training samples, so their sums reflect both sets. The space ranks of a `mesh` each read only their slab of files.
    If each replica has its own samples to train on, these are compared only within it.
    """
    sums, generators = [], _generators_of(samples)
    slab = slab_of(samples, mesh) if mesh is not None and getattr(samples, "streamed", False) else None
    if samples.test_count:
        source = samples if slab is None else slab.samples

        def read() -> list[float]:
            with _seeded(options, generators):
                return _sums(source.test_batch(slice(0, min(8, samples.test_count))), name_of(samples))

        sums = read()
        is_steady = isinstance(samples, Labelled) or np.array_equal(sums, read(), equal_nan=True)
        sums = sums if first_rank(world, not is_steady) is None else []  # as by generators without a seed
    if slab is not None and sums:
        total = slab.slabs.world.allreduce(np.array(sums)).tolist()
        sums = total if slab.cuts_targets else [total[0], *sums[1:]]
    own = np.array([samples.steps if isinstance(samples, Stream) else samples.count, samples.test_count, *sums], float)
    first = []
    if isinstance(samples, Labelled) and not samples.streamed:  # rows in another order have the same statistics
        with _seeded(options, generators):
            first = _sums(samples.batch(np.arange(min(16, samples.count))), name_of(samples), by_place=True)

    def compare(ranks: World, shown: np.ndarray, fault: str) -> None:
        differs = not np.allclose(shown, ranks.bcast(shown.copy(), algorithm=TREE), rtol=1e-4, equal_nan=True)
        if first_rank(world, differs) is not None:
            others = np.flatnonzero(rows(world, np.array([int(differs)]))).tolist()
            who = f"{numbered(others)} {'has' if len(others) == 1 else 'have'}"
            raise UsageError(f"{name_of(samples)}: {who} other {fault}", agreed=True)

    if options.non_iid != OWN:
        compare(world, np.array([*own, *first]), OTHER_SAMPLES)
    elif mesh is not None:
        compare(world, np.array([samples.test_count, sum(sums)], float), OTHER_HELD_OUT)
        compare(mesh[INSIDE], np.array([own[0], sum(first)]), OTHERS_IN_REPLICA)
    return tuple(own.tolist())


def with_middle_rows(samples: Any) -> Any:
    """Return a view of `samples` that reads only the middle row of large fields; return other samples unchanged."""
    if isinstance(samples, Labelled) and math.prod(samples.shape) > LARGE_FIELD:
        return samples._slab(range(samples.shape[0] // 2, samples.shape[0] // 2 + 1)) or samples
    return samples


def fingerprint(samples: Any, shown: tuple[float, ...], options: Options, whole: bool = False) -> str:
    """Return a checksum of `shown`, the result of `known_by`, and of up to 256 evenly spaced samples' targets.

    Of large fields only the middle row is read, unless `whole`, as in runs of 0.4.0 and before.
    """
    samples = samples if whole else with_middle_rows(samples)
    digest = hashlib.sha256(" ".join(f"{number:.4g}" for number in shown).encode())
    if not isinstance(samples, Stream):
        generators = _generators_of(samples)
        spread = np.arange(0, samples.count, math.ceil(samples.count / 256))

        def read(indices: np.ndarray) -> bytes:
            with _seeded(options, generators):
                inputs, targets, *_ = samples.batch(indices)
            if (graph := as_graph(inputs, name_of(samples))) is None:
                arrays = [_stated(packed_targets(targets, inputs, name_of(samples)))]
            else:
                arrays = flattened(unpacked_targets(as_batch((graph, targets), name_of(samples)).targets))[0]
            return b"".join(array.tobytes() for array in arrays)

        blocks = [spread[start : start + 16] for start in range(0, len(spread), 16)]  # inputs may be large
        targets = list(map(read, blocks))
        if isinstance(samples, Labelled) or not blocks or targets[0] == read(blocks[0]):
            digest.update(b"".join(targets))
    return digest.hexdigest()[:8]


def site_of(samples: Any, options: Options) -> str:
    """Return the checksum by which a joined run tells data sets apart, for any seed. Not collective.

    Sites may have the same labels and held-out samples. So it has sums of training inputs, unlike a `fingerprint`.
    """
    options, generators = replace(options, seed=0), _generators_of(samples)
    source, spread = with_middle_rows(samples), np.unique(np.linspace(0, samples.count - 1, 16, dtype=int))

    def read() -> list[float]:
        with _seeded(options, generators):
            blocks = [spread[start : start + 4] for start in range(0, len(spread), 4)]
            return [one for block in blocks for one in _sums(source.batch(block), name_of(samples), by_place=True)]

    sums = read()
    is_steady = isinstance(samples, Labelled) or np.array_equal(sums, read(), equal_nan=True)
    return fingerprint(samples, (*known_by(SoloWorld(), samples, None, options), *(sums if is_steady else ())), options)


def read_spread(samples: Any, options: Options, count: int) -> Batch:
    """Read so many evenly spaced training samples; of large fields only the middle row. No generator moves."""
    spread = np.unique(np.linspace(0, samples.count - 1, count, dtype=int))
    with _seeded(options, _generators_of(samples)):
        return as_batch(with_middle_rows(samples).batch(spread), name_of(samples))


def data_differ(world: World, samples: Any, shown: tuple[float, ...], checksum: str, options: Options) -> bool:
    """Return whether a stored `checksum` exists and differs from the `fingerprint` of rank 0's samples. Collective."""
    differ = (
        world.rank == 0
        and checksum
        and all(checksum != fingerprint(samples, shown, options, one) for one in (False, True))
    )
    return bool(world.allreduce(np.array([int(bool(differ))]), "max")[0])
