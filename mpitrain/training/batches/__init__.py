"""This rank's microbatches: which samples each one has, and how they are read. Data in files are prefetched.

A microbatch's samples depend only on its number, so neither prefetching nor resuming at any step changes a bit.
Data in memory are not prefetched: taking them when they are needed is cheaper than handing them over from a thread.
"""

import math
import pickle
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from weakref import WeakMethod

import numpy as np

from mpitrain.base.graph import Graph, arrays_of
from mpitrain.base.process.global_generators import BORROWED, global_states, put_back, seeded
from mpitrain.base.process.ownership import is_ours
from mpitrain.base.scalars import native
from mpitrain.data import Images, epoch_order, share
from mpitrain.data.samples.adapters import DatasetSamples
from mpitrain.data.samples.batch import (
    IGNORED,
    Batch,
    as_batch,
    copy_of,
    count_samples,
    count_targets,
    numbers_in_prediction,
    packed_targets,
    with_target_mask,
    without_spare_padding,
)
from mpitrain.data.samples.graph_targets import count_named_rows, is_named, with_weights
from mpitrain.data.samples.protocols import Samples, has_targets_per_position
from mpitrain.data.samples.schema import schema_in
from mpitrain.data.samples.shuffle import Order
from mpitrain.engines.agreement import differs, rows
from mpitrain.errors import UsageError
from mpitrain.nn.predict import pixels_in, samples_at_once
from mpitrain.nn.program_state import READING_AHEAD
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.parallel.fixed_tree import Turns
    from mpitrain.parallel.space.reading import SlabSamples

HELD_OUT = -1
"""The stand-in for the epoch in the seed of held-out samples, which are the same in every evaluation."""

COUNTED_AT_ONCE = 64
"""The number of held-out graphs that are read together to count their rows."""

REPEATED_BATCHES, REPEATED_SAMPLES = 3, 8
"""The number of distinct batches, and of samples in them, from which identical batches on ranks are an error."""

THREAD_SECONDS = 2e-4
"""The approximate time to start a thread and wait for it. A quicker read is done without a thread."""

SPARE_SECONDS, TRIAL_SECONDS = 0.02, 2e-6
"""The total time that direct reads may lose before a thread takes over; and the credit per step to try them again."""


class Prefetch:
    """A prefetcher: `take(step)` returns `read(step)`, and starts `read(step + 1)` in a thread if `step + 1 < end`.

        step      0         1         2
        program   read 0 compute 0 | compute 1 | compute 2 |
        beside             read 1  |  read 2   |

    `background` is `World.background`. `read` must depend only on the step; two reads never run at the same time.
    `take` raises the error of its step's read. Steps may be taken in any order, at the cost of a discarded read.

    With a `clock`, `take` reads directly for as long as that is quicker than a thread, as for small batches of cached
    files. A slow direct read holds up all ranks, so its delay is multiplied by `ranks`.
    """

    def __init__(
        self,
        background: Callable[..., Any],
        read: Callable[[int], Any],
        end: int,
        clock: Callable[[], float] | None = None,
        ranks: int = 1,
    ):
        self.background, self.read, self.end = background, read, end
        self._clock, self._ranks = clock, ranks
        self._spare = math.inf  # the first read opens files, and does not count
        self._begun: tuple[int, Any] | None = None  # a step, and the read that is under way

    def take(self, step: int) -> Any:
        """Return the batch of `step`, and start to prefetch the next batch if that is worthwhile."""
        if self._begun is not None and self._begun[0] == step:
            (_, work), self._begun = self._begun, None
            batch = work.wait()
            self._spare += TRIAL_SECONDS  # a thread's read is not timed: it also waits for the GIL
        else:
            self.close()
            batch = self._read_in_place(step)
        if step + 1 < self.end and (self._clock is None or self._spare < 0):
            self._begun = step + 1, self.background(lambda: self.read(step + 1))
            READING_AHEAD.set(WeakMethod(self.wait))
        return batch

    def _read_in_place(self, step: int) -> Any:
        if self._clock is None:
            return self.read(step)
        began = self._clock()
        batch = self.read(step)
        saved = THREAD_SECONDS - (self._clock() - began)
        self._spare = min(SPARE_SECONDS, self._spare + (saved if saved > 0 else saved * self._ranks))
        return batch

    def wait(self) -> None:
        """Wait until the background read, if any, has finished. Keep its result or error for `take`."""
        if self._begun is not None:
            with suppress(Exception):  # `take` raises it, if anybody takes that step
                self._begun[1].wait()

    def close(self) -> None:
        """Wait for the background read, if any, and discard its result or error."""
        self.wait()
        self._begun = None


class Dealt(NamedTuple):
    """This rank's share of a microbatch.

    `samples` has the indices (n,) of its samples in the training set. `counts` has the number of samples of each rank
    that shares layers with this rank.
    """

    samples: np.ndarray
    counts: tuple[int, ...]


class Totals(NamedTuple):
    """The number of samples in a step, and the number of their targets that count.

    `weight` is how much each sample of this replica counts. Over several replicas, `targets` is a weighted sum.
    """

    samples: int
    targets: float
    weight: float = 1.0


class Dealing:
    """A rule that cuts samples into one share for each of `places` ranks: equal shares, unless a subclass differs."""

    def __init__(self, places: int):
        self.places = places
        self.borders = lru_cache(8)(self._borders)
        self.cut = lru_cache(256)(self._cut)

    def _borders(self, count: int) -> np.ndarray:
        """Return the index at which each place's share of `count` samples begins, followed by `count`."""
        return np.arange(self.places + 1) * count // self.places

    def share(self, count: int, place: int) -> range:
        """Return which of `count` samples belong to a place."""
        return range(*self.borders(count)[place : place + 2].tolist())

    def _cut(
        self, count: int, number: int, microbatches: int, place: int, group: range
    ) -> tuple[range, tuple[int, ...]]:
        """Return a place's share of one microbatch of `count` samples, and the lengths of its `group`'s shares."""
        batch = share(count, number, microbatches)  # identical on any number of ranks
        own = self.share(len(batch), place)
        return batch[own.start : own.stop], tuple(len(self.share(len(batch), other)) for other in group)

    def largest(self, count: int) -> int:
        """Return the length of the largest share of `count` samples."""
        return int(np.diff(self.borders(count)).max())


class Batches:
    """The source of this rank's microbatches: it deals each step's samples to ranks and microbatches, and reads them.

    The run has `steps` steps in all `epochs`, and stops after `last` steps: `most`, if that is fewer. `predictions` is
    the number of targets of one sample, if known. Unless that number is `fixed`, the targets of each batch are counted.
    """

    counts_whole_fields = False
    has_common_order = True  # all replicas take their shares of numbered global batches
    reshuffles = True  # else all epochs have the order of the first
    _chosen: Mapping[int, int] = {}  # the numbers of the batches that `choose` has given to steps
    deal: tuple[int, ...] = ()  # if replicas have their own samples: the number of replicas, and a checksum
    common_name = ""  # of the run's data, if the ranks' samples may have different names
    replica_weights: np.ndarray | None = None  # with a mean of 1, if such replicas count by their samples

    def __init__(
        self,
        world: World,
        samples: Samples,
        global_batch: int,
        epochs: int,
        most: int | None = None,
        microbatches: int = 1,
        seed: int = 0,
        mesh: Mesh | None = None,
        ignored: int | None = IGNORED,
        steps: int | None = None,
    ):
        """Prepare to read `samples`. Ranks of the `mesh` that share layers must know each other's sample counts.
        `ignored` is the label of targets that do not count. So many `steps`, if given, replace the `epochs`."""
        self.samples: Any = samples
        self.mesh, self.name, self.ignored = mesh or Mesh(world), name_of(samples), ignored
        self.ranks, self.place, sides = self.mesh.size(OWN_SAMPLES), self.mesh.place(OWN_SAMPLES), self.mesh.sides
        first = self.place - self.mesh.at["tensor"]
        self.group = range(first, first + sides["tensor"])
        self._trains_as = self.place, self.group  # held-out samples are always dealt by the rank's own place
        self.dealing = Dealing(self.ranks)
        self.microbatches, self.seed = microbatches, seed
        self.global_batch, self.steps_an_epoch = self._sizes(global_batch)
        self.steps = steps or self.steps_an_epoch * epochs
        self.epochs = -(-self.steps // self.steps_an_epoch)
        self.last = min(self.steps, most or self.steps)
        self.of_step: list[Batch] = []
        self._taken: dict[tuple[int, int], Batch] = {}  # in this step: a data set may never give the same again
        self._put_back: dict[tuple[int, int], Batch] = {}
        self.waits: list[tuple[float, float]] = []  # for this step's data: from when to when
        self._held_out: list[Batch] = []
        self.slab = slab_of(samples, self.mesh)
        self._source: Any = samples if self.slab is None else self.slab.samples
        readers = (
            getattr(self._source, name, None) for name in ("batch", "test_batch", "batch_of_epoch", "next_batch")
        )
        self._may_reuse = not all(map(is_ours, filter(None, readers)))  # a program may fill the same arrays again
        self._held_out = [self._masked(self._read_held_out(slice(0, 1)))] if samples.test_count else []
        self._held_out = self._held_out if self.slab is None else list(map(self.slab.outline, self._held_out))
        self.pixels = pixels_in([(one.inputs, one.targets) for one in self._held_out])  # of a held-out sample
        has_graphs = any(isinstance(batch.inputs, Graph) for batch in self._held_out)
        self.predictions: int | None = None if has_graphs else native(getattr(samples, "predictions", None))
        self.fixed = self.predictions is not None and ignored in (None, IGNORED) and not self._begins_with_masks()
        # Ranks that exchange activations need one length.
        self._trims = getattr(type(samples), "trimmable", False) and sides["pipeline"] == sides["tensor"] == 1
        self._shuffled: tuple[int, Order] = (-1, np.empty(0, np.int64))  # an epoch and its order
        self._last: tuple[Any, Dealt] = (None, Dealt(np.empty(0, np.int64), ()))  # what was asked for last
        self._named_rows: np.ndarray | None = None  # of the step that has begun; see `count_named_rows`
        self._held_out_rows: np.ndarray | None = None  # the same of the held-out samples
        self.runs_program = isinstance(samples, DatasetSamples) or not is_ours(type(samples))
        self._ahead: Prefetch | None = None
        if getattr(samples, "streamed", False):
            clock = None if self.runs_program else world.now  # a program has asked for the thread
            self._ahead = Prefetch(world.background, self._read, self.last * microbatches, clock, world.size)

    @property
    def total(self) -> int:
        """The number of samples to train on, of all replicas."""
        return int(self.samples.count)

    def _sizes(self, global_batch: int) -> tuple[int, int]:
        """Return the number of samples in a step, and the number of steps in an epoch."""
        return min(global_batch, self.total), math.ceil(self.total / global_batch)

    def _begins_with_masks(self) -> bool:
        count, at_once = min(8, self.samples.test_count), samples_at_once(8, self.pixels)
        parts = (slice(start, min(start + at_once, count)) for start in range(0, max(1, count), at_once))
        batches = (self._masked(self._read_held_out(part)) for part in parts)
        found = any(batch.mask is not None or batch.target_mask is not None for batch in batches)
        return found if self.slab is None else bool(self.mesh["space"].allreduce(np.array([int(found)]), "max")[0])

    def _read_held_out(self, part: slice) -> Any:
        return self._source.test_batch(part)

    def held_out(self, part: slice) -> Batch:
        """Read the slice `part` of the held-out samples. Of fields that are split, read only this rank's slab."""
        if self._may_reuse and self._ahead is not None:
            self._ahead.wait()  # both may fill one buffer
        return _weighted(self._marked(self.checked(self._read_held_out(part))), self._held_out_rows)

    def example(self) -> Batch:
        """Return the first held-out sample, with the shapes that it has in a run on a single rank."""
        return self.held_out(slice(0, 1)) if self.slab is None else self._held_out[0]

    def _marked(self, batch: Batch) -> Batch:
        return batch if self.slab is None else self.slab.marked(batch)

    def own_targets(self, batch: Batch, predictions: int | None) -> float:
        """Return how many targets of a batch count on this rank. The space ranks' counts add up to the total."""
        if self.slab is not None and self.slab.cuts_targets and not self.counts_whole_fields:
            return count_targets(batch, None)
        return 0 if self.mesh.at["space"] else count_targets(batch, predictions)

    def numbers_in_prediction(self) -> float:
        """Return how many target values count as one prediction; 1 until a batch has been seen."""
        seen = self.of_step if self.of_step and self.slab is None else self._held_out
        return numbers_in_prediction(seen[0], self.predictions) if seen else 1

    def count_whole_fields(self) -> bool:
        """Count a field of numbers as one prediction from now on, as releases up to 0.3.0 did for arrays.

        Loss and gradient are then sums over the field. For other samples, change nothing and return False.
        """
        if not has_targets_per_position(self.samples) or self.samples.classes is not None or schema_in(self.samples):
            return False
        self.predictions, self.counts_whole_fields = 1, True
        return True

    def keep_padding(self) -> None:
        """Stop trimming the padding of texts, so that all ranks have the same sequence length."""
        self._trims = False

    def _masked(self, found: Any) -> Batch:
        if isinstance(found, tuple | list) and found and isinstance(found[0], list) and not found[0]:
            seen = (self._held_out or self.of_step)[:1]  # an empty list of graphs does not show their shapes
            if seen and isinstance(seen[0].inputs, Graph):
                return seen[0].rows(slice(0))
        return with_target_mask(self._kept(as_batch(found, self.name)), self.ignored)

    def _kept(self, batch: Batch) -> Batch:
        """Return `batch`, or a copy if later reads may overwrite its arrays."""
        return copy_of(batch) if self._may_reuse else batch

    def checked(self, found: Any) -> Batch:
        """Convert `found`, the result of reading samples, to a `Batch` whose `target_mask` marks counted targets.

        Padded texts lose the columns that are padding in all of them, where the mesh allows it.
        """
        if not self.fixed:
            return without_spare_padding(self._masked(found)) if self._trims else self._masked(found)
        if len(found) > 2 and any(mask is not None for mask in found[2:]):
            raise UsageError(
                f"{self.name}: a batch has a mask, expected none, since the first held-out samples have none; set the "
                f"attribute `predictions` to None"
            )
        return self._kept(Batch(found[0], packed_targets(found[1], found[0], self.name)))

    def count_held_out(self) -> None:
        """Count the rows of held-out graphs with named targets, once: `held_out` weighs them by that. Collective."""
        if self._held_out_rows is not None or not is_named(self._held_out[0].targets):
            return
        own = share(int(self.samples.test_count), self.mesh.place(OWN_SAMPLES), self.ranks)
        counts = count_named_rows(self._held_out[0].targets[:0])
        for start in own[::COUNTED_AT_ONCE]:
            batch = self._masked(self._read_held_out(slice(start, min(start + COUNTED_AT_ONCE, own.stop))))
            counts += count_named_rows(batch.targets)
        self._held_out_rows = np.asarray(self.mesh[OWN_SAMPLES].allreduce(counts))

    def begin(self, step: int) -> None:
        """Read this rank's microbatches of a step, if their targets have to be counted first."""
        self._named_rows = None
        self._taken, self.waits = {}, []
        if not self.fixed:
            self.of_step = [self._awaited(step, number) for number in range(self.microbatches)]

    def totals(self, step: int, of_replica: bool) -> Totals:
        """Count the samples and targets of a step that has begun: of all ranks, or of this replica. Collective."""
        weight = 1 if of_replica else self.sample_weight(step)
        if self.fixed:
            assert self.predictions is not None
            samples = self.own(step) if of_replica else self.count(step)
            return Totals(samples, samples * self.predictions, weight)
        sharing = self.mesh[(*(OWN_SAMPLES[1:] if of_replica else OWN_SAMPLES), "space")]
        if is_named(self.of_step[0].targets):
            return self._totals_of_graphs(sharing, weight)
        count: float = sum(map(count_samples, self.of_step))
        targets = weight * float(sum(self.own_targets(one, self.predictions) for one in self.of_step))
        if sharing.size > 1:
            count, targets = sharing.allreduce(np.array([count, targets])).tolist()
        return Totals(round(count) // self.mesh.sides["space"], targets, weight)

    def _totals_of_graphs(self, together: World, weight: float) -> Totals:
        """Count graphs with named targets, and their rows. A step's first count weights its gradient."""
        totals = together.allreduce(weight * np.sum([count_named_rows(one.targets) for one in self.of_step], axis=0))
        if self._named_rows is None:
            self._named_rows = totals
        return Totals(round(totals[0]), round(totals[0]), weight)

    def sample_weight(self, step: int) -> float:
        """Return how much each sample of this replica counts in a step's global batch. Their mean is 1."""
        return 1

    def count(self, step: int) -> int:
        """Return the number of samples in a step, over all ranks. The last step of an epoch may have fewer."""
        return min(self.global_batch, self.total - self._place_of(step)[1] * self.global_batch)

    def _place_of(self, step: int) -> tuple[int, int]:
        """Return the epoch whose order a step follows, and the number of its batch in that order."""
        return divmod(self._chosen.get(step, step), self.steps_an_epoch)

    def choose(self, step: int, numbers: Sequence[int]) -> None:
        """Let a `step` and the next ones take the batches that the steps with these `numbers` would have."""
        numbers = numbers if type(numbers) is tuple else np.ravel(numbers).tolist()  # also of a single number
        if not (numbers or self._chosen):
            return
        if numbers and (not self.has_common_order or min(numbers) < 0):
            raise UsageError(f"batches={list(numbers)}: expected numbers from 0, and samples that all replicas share")
        chosen = dict(enumerate(numbers, step))
        if self._chosen.get(step, step) != chosen.get(step, step):  # it may have been read ahead
            self.close()
            self._last = None, self._last[1]
        self._chosen = chosen

    def stand_in(self, place: int) -> None:
        """Train on the share of `place` from now on. Stop prefetching, since the next place is unknown."""
        self.close()
        self._trains_as = place, range(place, place + 1)
        self._ahead = None

    def end_at(self, last: int, steps: int) -> None:
        """Let the run stop after `last` steps, also beyond its epochs, and its schedule have so many `steps`."""
        self.close()  # prefetched samples are read again
        self.steps = steps
        self.last = last
        if self._ahead is not None:
            self._ahead.end = last * self.microbatches

    def deal_by(self, dealing: Dealing) -> None:
        """Cut microbatches into shares by `dealing` from now on. Prefetched samples are read again."""
        self.close()
        self.dealing, self._last = dealing, (None, self._last[1])

    def own(self, step: int) -> int:
        """Return the number of samples that this replica has in a step."""
        places, count = self.mesh.size(OWN_SAMPLES[1:]), self.count(step)
        first = self._trains_as[0] // places * places
        sizes = (len(share(count, n, self.microbatches)) for n in range(self.microbatches))
        return int(sum(borders[first + places] - borders[first] for borders in map(self.dealing.borders, sizes)))

    def of_replicas(self, count: int | None = None, dealing: Dealing | None = None) -> np.ndarray:
        """Return how many of `count` samples each replica gets. Defaults: a full step, and the current `dealing`."""
        count, borders = count or self.global_batch, (dealing or self.dealing).borders
        total = sum(borders(len(share(count, number, self.microbatches))) for number in range(self.microbatches))
        return np.diff(np.asarray(total)[:: self.mesh.size(OWN_SAMPLES[1:])])

    def dealt(self, step: int, number: int) -> Dealt:
        """Return this rank's share of microbatch `number` of `step`. Both count from 0."""
        asked, last = (step, number, self._trains_as), self._last  # read once: the thread that reads ahead sets it
        if last[0] != asked:
            last = self._last = asked, self._deal(step, number)
        return last[1]

    def order(self, number: int) -> int:
        """Return the sort key of this rank's share of microbatch `number` within the global batch."""
        return number * self.ranks + self.place

    def _deal(self, step: int, number: int) -> Dealt:
        own, counts = self.dealing.cut(self.count(step), number, self.microbatches, *self._trains_as)
        return Dealt(self._samples_at(step, own), counts)

    def _samples_at(self, step: int, places: range) -> np.ndarray:
        """Return the indices of the samples at the positions `places` of a step's global batch."""
        epoch, position = self._place_of(step)
        first = position * self.global_batch + places.start
        return np.array(self._order(epoch if self.reshuffles else 0)[first : first + len(places)])

    def take(self, step: int, number: int) -> Batch:
        """Return the arrays of this rank's share of microbatch `number`. Call `begin(step)` first."""
        if not self.fixed:
            return _weighted(self.of_step[number], self._named_rows)
        if (step, number) not in self._taken:
            self._taken[step, number] = self._awaited(step, number)
        return self._taken[step, number]

    def checksum(self) -> int:
        """Return a checksum of this step's inputs, to detect a model that writes into its inputs."""
        batches = self._taken.values() if self.fixed else self.of_step
        inputs = (arrays_of(one.inputs) if isinstance(one.inputs, Graph) else one.inputs for one in batches)
        arrays = [array for array in flattened(list(inputs))[0] if isinstance(array, np.ndarray)]
        return sum(zlib.crc32(array.tobytes()) for array in arrays)

    def read_again(self, step: int) -> None:
        """Read this rank's microbatches of the current step again, and replace the ones that are kept."""
        self.of_step = [batch for _, _, batch in self.before(step + 1, 1)]
        self._taken = {(step, number): batch for number, batch in enumerate(self.of_step)}

    def before(self, step: int, count: int) -> Iterator[tuple[int, np.ndarray, Batch]]:
        """Read this rank's microbatches of the `count` steps before `step` again; yield (step, indices, batch)."""
        self.close()
        for place in range(max(0, step - count) * self.microbatches, step * self.microbatches):
            earlier, number = divmod(place, self.microbatches)
            yield earlier, self.dealt(earlier, number).samples, self._read(place)

    def _awaited(self, step: int, number: int) -> Batch:
        """Read a microbatch, and note how long that takes."""
        began = self.mesh.world.now()
        batch = self._take(step, number)
        self.waits.append((began, self.mesh.world.now()))
        return batch

    def _take(self, step: int, number: int) -> Batch:
        if self._put_back and (step, number) in self._put_back:
            return self._put_back.pop((step, number))
        return self.read_by(self._read, step * self.microbatches + number)

    def read_by(self, read: Callable[[int], Batch], place: int) -> Batch:
        """Return `read(place)`, of a microbatch counted from the run's start. If samples are in files, read ahead."""
        if self._ahead is None:
            return read(place)
        if self._ahead.read != read:
            self._ahead.close()
            self._ahead.read = read
        return cast(Batch, self._ahead.take(place))

    def taken(self, step: int) -> dict[tuple[int, int], Batch]:
        """Return the microbatches that have been read for the `step` that has begun last, for `put_back`."""
        return self._taken if self.fixed else {(step, number): one for number, one in enumerate(self.of_step)}

    def put_back(self, taken: dict[tuple[int, int], Batch]) -> None:
        """Let a step that is taken again get these microbatches: a data set may never give the same again."""
        self._put_back |= taken

    def close(self) -> None:
        """Wait for the background read, if any, and discard its result."""
        if self._ahead is not None:
            self._ahead.close()

    def _read(self, place: int) -> Batch:
        """Read this rank's share of microbatch number `place`, counted from the start of the run."""
        step, number = divmod(place, self.microbatches)
        return self._read_samples(self.dealt(step, number).samples, step)

    def take_only(self, step: int, places: range) -> tuple[np.ndarray, Batch]:
        """Do as `dealt` and `take` for a step's one `fixed` microbatch, at these `places` of the global batch."""
        own = self._samples_at(step, places)
        began = self.mesh.world.now()
        batch = self._read_samples(own, step) if self._ahead is None and not self._put_back else self._take(step, 0)
        self._taken[step, 0] = batch
        self.waits.append((began, self.mesh.world.now()))
        return own, batch

    def places_of(self, count: int) -> range:
        """Return the places of this rank's samples in a global batch of `count`, if that is one microbatch."""
        return self.dealing.cut(count, 0, 1, *self._trains_as)[0]

    def _read_samples(self, own: np.ndarray, step: int) -> Batch:
        samples, epoch = self._source, self._place_of(step)[0]
        drawn = hasattr(type(samples), "batch_of_epoch")  # such as masked words, which are new in each epoch
        batch = self.checked(samples.batch_of_epoch(own, self.seed, epoch) if drawn else samples.batch(own))
        if count_samples(batch) != len(own):
            raise UsageError(
                f"{self.name}: a batch has {count_samples(batch)} samples, expected the {len(own)} asked for"
            )
        if isinstance(samples, Images) and samples.augment:
            batch = samples.augmented(batch, own, self.seed, epoch)
        return batch if self.slab is None else self.slab.marked(batch)

    def _order(self, epoch: int) -> Order:
        shuffled, samples = self._shuffled, self.samples
        if shuffled[0] != epoch:
            if hasattr(type(samples), "order_of_epoch"):  # not through a wrapper, which may have other samples
                order = samples.order_of_epoch(self.global_batch, self.seed, epoch)
            else:
                order = epoch_order(samples.count, self.seed, epoch)
            shuffled = self._shuffled = epoch, order
        return shuffled[1]


class PartBatches(Batches):
    """The batches of a reproducible run: each microbatch is one of a fixed number of parts, by this rank's `turns`.

    A program's samples are read with the global generators seeded. A thread cannot do that while the program runs. So
    the samples are prefetched only until a read first draws from a global generator.
    """

    def __init__(self, *arguments: Any, turns: "Turns", **options: Any):
        self.turns = turns
        options["microbatches"] = len(turns.own)
        super().__init__(*arguments, **options)
        self._trims = False  # a pipeline cannot trim, and padding changes how sums are cut
        self._has_read = False
        if self.runs_program and self._ahead is not None:
            self._ahead.read = self._read_unless_random

    def _read_held_out(self, part: slice) -> Any:
        with seeded((self.seed, HELD_OUT), part.start):
            return super()._read_held_out(part)

    def _read_unless_random(self, place: int) -> Batch | None:
        with BORROWED:
            before = global_states()
            batch = self._read(place)
            return batch if global_states() == before else None

    def _take(self, step: int, number: int) -> Batch:
        if not self.runs_program:
            return super()._take(step, number)
        place = step * self.microbatches + number
        if self._ahead is not None:
            if self._has_read:
                batch = self._ahead.take(place)
            else:
                with put_back():
                    batch = self._read_unless_random(place)
                self._has_read = True
            if batch is not None:
                return batch
            self.close()
            self._ahead = None
        with seeded((self.seed, step // self.steps_an_epoch), self.dealt(step, number).samples.tolist()):
            return self._read(place)

    def order(self, number: int) -> int:
        return self.turns.parts if (part := self.turns.own[number]) is None else part

    def _deal(self, step: int, number: int) -> Dealt:
        part = self.turns.own[number]
        own = self._samples_at(step, range(0) if part is None else share(self.count(step), part, self.turns.parts))
        return Dealt(own, (len(own),))

    def totals(self, step: int, of_replica: bool) -> Totals:
        if self.fixed or is_named(self.of_step[0].targets):  # sums of integers have no order
            return super().totals(step, of_replica)
        own = zip(self.turns.own, self.of_step, strict=True)
        counts = {part: count_targets(batch, self.predictions) for part, batch in own if part is not None}
        return Totals(self.count(step), sum_of_parts(self.mesh[OWN_SAMPLES], counts, self.turns.parts, 1).item())


def sum_of_parts(world: World, own: Mapping[int, Any], parts: int, width: int) -> np.ndarray:
    """Sum rows of `width` numbers over all parts and ranks. `own` has this rank's rows by part number. Collective.

    The bits do not depend on the ranks if each part is on a single rank: the allreduce only adds zeros.
    """
    table = np.zeros((parts, width))
    for part, row in own.items():
        table[part] = row
    return np.asarray(world.allreduce(table).sum(axis=0))


class StreamBatches(Batches):
    """The batches of a `Stream`: nothing is dealt, since each rank reads a local batch. `global_batch` is 0."""

    has_common_order = False

    def __init__(self, *arguments: Any, **options: Any):
        super().__init__(*arguments, **options)
        self._identical = [side for side in ("data", "shard") if self.mesh.sides[side] > 1]  # in their batches so far
        self._sizes_seen: dict[int, int] = {}  # of those batches, by their checksums

    reading: Any = None  # `fit` sets a function that reads in its place, and skips what a resumed run has had

    def _sizes(self, global_batch: int) -> tuple[int, int]:
        return 0, self.samples.steps

    def _next(self, step: int) -> Batch:
        return self._masked(self.samples.next_batch(step))

    def begin(self, step: int) -> None:
        """Read this rank's batch, and gather the batch sizes of the ranks that share its model. Collective."""
        began = self.mesh.world.now()
        batch = self._next(step) if self.reading is None else self.reading(self._next, step)
        self.waits = [(began, self.mesh.world.now())]
        count, together = count_samples(batch), self.mesh["pipeline", "sequence", "space", "tensor"]
        self._counts, self._named_rows = [count], None
        if self._identical:
            self._compare_ranks(batch, step)
        if together.size > 1:
            own = np.array([count, zlib.crc32(batch.targets.tobytes())])
            stages = rows(together, own).reshape(-1, len(self.group), 2)
            if (stages != stages[0]).any():
                sides = (f"{side} ranks" for side in ("sequence", "space") if self.mesh.sides[side] > 1)
                who = next(sides, "the stages of a pipeline")
                also = ' and mesh.at["shard"]' * (self.mesh.sides["shard"] > 1)
                raise UsageError(
                    f"{self.name}: {who} have different batches in step {step + 1}, expected the "
                    f'same; seed them by mesh.at["data"]{also}, not by the rank'
                )
            self._counts = stages[0, :, 0].tolist()
        parts = [share(count, number, self.microbatches) for number in range(self.microbatches)]
        self.of_step = [batch.rows(slice(part.start, part.stop)) for part in parts]

    def before(self, step: int, count: int) -> Iterator[tuple[int, np.ndarray, Batch]]:
        """Yield nothing: a stream gives each batch once."""
        return iter(())

    def _compare_ranks(self, batch: Batch, step: int) -> None:
        """Raise `UsageError` if the data or shard ranks have had several batches, always identical. Collective.

        A batch that never changes, such as the points of an equation, is no fault: it is all the data.
        """
        checksum, world = zlib.crc32(pickle.dumps(batch)), self.mesh.world
        self._sizes_seen[checksum] = count_samples(batch)
        sizes = [size for size in self._sizes_seen.values() if size]
        has_many = len(sizes) >= REPEATED_BATCHES and sum(sizes) >= REPEATED_SAMPLES
        own = [has_many, *(differs(self.mesh[side], checksum) for side in self._identical)]
        has_many, *have_differed = world.allreduce(np.array(own, np.int32), "max")
        self._identical = [side for side, has in zip(self._identical, have_differed, strict=True) if not has]
        if has_many and self._identical:
            places = " and ".join(f'mesh.at["{side}"]' for side in ("data", "shard") if self.mesh.sides[side] > 1)
            seed = "world.rank" if self.ranks == world.size else places
            who = " and ".join(self._identical)
            raise UsageError(
                f"{self.name}: the {who} ranks have had the same batches up to step "
                f"{step + 1}, expected other samples on each; seed them by {seed}",
                agreed=True,
            )

    def order(self, number: int) -> int:
        return self.place * self.microbatches + number

    def dealt(self, step: int, number: int) -> Dealt:
        """Return this rank's share of a microbatch. Its sample numbers seed dropout, so no other rank has them."""
        parts = [share(count, number, self.microbatches) for count in self._counts]
        own = np.asarray(parts[self.place - self.group.start], dtype=np.intp)
        return Dealt(own * self.ranks + self.place, tuple(map(len, parts)))


def _weighted(batch: Batch, named_rows: np.ndarray | None) -> Batch:
    return batch if named_rows is None else batch._replace(targets=with_weights(batch.targets, named_rows))


def name_of(samples: object) -> str:
    """Return the name of `samples` for messages: their `name` attribute, or else the name of their class."""
    return str(getattr(samples, "name", type(samples).__name__))


def slab_of(samples: Any, mesh: Mesh) -> "SlabSamples | None":
    """Return this rank's slab of the samples; None without space ranks, or if they cannot be read in slabs."""
    if mesh.sides["space"] == 1:
        return None
    from mpitrain.parallel.space.reading import SlabSamples

    return SlabSamples.of(samples, mesh)
