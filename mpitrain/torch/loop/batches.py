"""Read this rank's microbatches of a PyTorch data set.

A global batch is cut into parts. Their samples and their random numbers follow from the seed, the step and the part's
number alone. So there is no position to save, and neither workers nor a resume change a bit.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import DataLoader, IterableDataset, Subset, default_collate

from mpitrain.data import epoch_order, share
from mpitrain.errors import UsageError
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.fingerprint import INDICES, Fingerprint, Sketches, sketches_of, spread_over
from mpitrain.torch.loop.values import crc_of


class BatchPart(NamedTuple):
    """The part with this `number` of a `step`, from 0, and the indices of its `samples`."""

    step: int
    number: int
    samples: list[int]


class PartReader:
    """Reads and collates parts of a `dataset`, also in a worker. It leaves the global generators seeded."""

    def __init__(self, dataset: Any, collate: Callable[[Any], Any] | None, seed: int):
        if isinstance(dataset, IterableDataset) or not (
            hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
        ):
            raise UsageError(
                f"state.steps: found a {type(dataset).__name__}, expected a data set with len() and indexing; to keep "
                f"your own loader, give the number of steps"
            )
        self.dataset = dataset
        self._collate = collate or default_collate
        self.seed = seed

    def __getitem__(self, part: BatchPart) -> Any:
        randomness.seed(self.seed, "data", part.step, part.number)
        several = getattr(self.dataset, "__getitems__", None)
        return self._collate(several(part.samples) if several else [self.dataset[index] for index in part.samples])

    def fingerprints(self, workers: int) -> tuple[Fingerprint, Sketches, Sketches]:
        """Return the hashes of the first and the last sample, and the sketches of two readings of some from all over.

        They are read in a worker, if there are to be `workers`: a data set that opens a file at its first read must not
        do so here, since forked workers would share its position. Each sample is collated with itself, since their
        sizes may differ.
        """
        last = len(self.dataset) - 1
        ends = [BatchPart(-1, 0, [index] * 2) for index in (0, last)]
        spread = [BatchPart(-1, 0, [index] * 2) for index in spread_over(last + 1)]
        parts = ends + spread * 2
        randomness.seed(self.seed, "workers")
        batches = iter(_loader(self, parts, 1) if workers else map(self.__getitem__, parts))
        hashes, first = Fingerprint.of([next(batches), next(batches)]), sketches_of(islice(batches, len(spread)))
        subset, indices = self.dataset, Sketches()
        while isinstance(subset, Subset):
            indices.setdefault(INDICES, []).append(float(crc_of(np.fromiter(subset.indices, np.int64))))
            subset = subset.dataset
        return hashes, first | indices, sketches_of(batches) | indices


def _loader(reader: PartReader, parts: Iterable[BatchPart], workers: int, **options: Any) -> DataLoader[Any]:
    return DataLoader(reader, batch_size=None, sampler=parts, num_workers=workers, collate_fn=_unchanged, **options)


class DatasetBatches:
    """Deals the samples of a `reader` to steps, and reads ahead in so many `workers`.

    Of so many `parts` of each global batch, this rank has those that are `own`.
    """

    def __init__(
        self,
        reader: PartReader,
        global_batch: int,
        epochs: int,
        drop_last: bool,
        workers: int,
        parts: int,
        own: Sequence[int],
    ):
        self._reader = reader
        self._count = len(reader.dataset)
        self._global_batch = global_batch
        self._workers = workers
        self._parts = parts
        self._own = own
        self.steps_an_epoch = (self._count if drop_last else self._count + global_batch - 1) // global_batch
        self.last = epochs * self.steps_an_epoch
        self.fewest_parts = 1
        self._order = -1, np.empty(0, int)  # an epoch, and its order
        self._ahead: Any = None
        self._again: Any = None
        self._repeated: list[BatchPart] = []

    def samples_of(self, step: int) -> np.ndarray:
        """Return the indices of the global batch of a step, from 0."""
        epoch, at = divmod(step, self.steps_an_epoch)
        if epoch != self._order[0]:
            self._order = epoch, epoch_order(self._count, self._reader.seed, epoch)
        return self._order[1][at * self._global_batch :][: self._global_batch]

    def parts_of(self, step: int) -> Iterator[BatchPart]:
        """Yield this rank's parts of a step, but for empty ones."""
        samples = self.samples_of(step)
        # A short last batch has fewer parts, rather than single samples, which batch norm would refuse.
        parts = (
            min(self._parts, max(self.fewest_parts, len(samples) // 2))
            if self._global_batch >= 2 * self._parts
            else self._parts
        )
        for number in self._own:
            if number < parts and (own := share(len(samples), number, parts)):
                yield BatchPart(step, number, samples[own.start : own.stop].tolist())

    def read(self, parts: list[BatchPart], is_repeated: bool) -> Iterator[Any]:
        """Return the batches of this rank's `parts` of a step. Unless it `is_repeated`, that must be the next step."""
        if not self._workers or not parts:
            return map(self._reader.__getitem__, parts)
        if is_repeated:  # by further workers, since the others have read ahead
            self._repeated[:] = parts
            if self._again is None:
                self._again = _loader(self._reader, self._repeated, self._workers, persistent_workers=True)
            return iter(self._again)
        if self._ahead is None:
            end = (parts[0].step // self.steps_an_epoch + 1) * self.steps_an_epoch
            coming = (one for step in range(parts[0].step, end) for one in self.parts_of(step))
            self._ahead = iter(_loader(self._reader, coming, self._workers))
        return self._ahead

    def close(self) -> None:
        """End the workers. Each epoch needs new ones, which see what the program has changed in its data set."""
        for batches in (self._ahead, None if self._again is None else self._again._iterator):
            if batches is not None:
                batches._shutdown_workers()  # a traceback may still hold the iterator
        self._ahead = self._again = None


def _unchanged(batch: Any) -> Any:
    return batch
