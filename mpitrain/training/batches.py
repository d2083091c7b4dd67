"""What this rank computes on, microbatch by microbatch; read ahead where it comes from files.

Which samples these are depends on the number of the microbatch alone, so that reading them earlier, or beginning
anywhere after a resume, changes no bit. Data in memory are cheaper to take when they are needed than to hand over.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, cast

import numpy as np

from mpitrain.data import Images, epoch_order, share
from mpitrain.data.augment import crop_and_flip
from mpitrain.data.samples import Inputs, Samples
from mpitrain.data.shuffle import Order
from mpitrain.parallel.mesh import Mesh
from mpitrain.world import World


class Prefetch:
    """`take(step)` is `read(step)`, and begins `read(step + 1)` beside the program, up to the step before `end`.

        step      0         1         2
        program   read 0 compute 0 | compute 1 | compute 2 |
        beside             read 1  |  read 2   |

    `background` starts a function: a world's. `read` may depend on nothing but the step, and is never running twice.
    What a read raises, the `take` of its step raises. Steps may be taken in any order, which costs a read thrown away.
    """

    def __init__(self, background: Callable[..., Any], read: Callable[[int], Any], end: int):
        self.background, self.read, self.end = background, read, end
        self._begun: tuple[int, Any] | None = None  # a step, and the read that is under way

    def take(self, step: int) -> Any:
        """The batch of this step."""
        if self._begun is not None and self._begun[0] == step:
            (_, work), self._begun = self._begun, None
            batch = work.wait()
        else:
            self.close()
            batch = self.read(step)
        if step + 1 < self.end:
            self._begun = step + 1, self.background(lambda: self.read(step + 1))
        return batch

    def close(self) -> None:
        """Wait for what is still being read, and forget it with its error. Nothing is running afterwards."""
        if self._begun is not None:
            (_, work), self._begun = self._begun, None
            with suppress(Exception):  # of a step that nobody takes
                work.wait()


class Microbatch(NamedTuple):
    """Samples on the host."""

    inputs: Inputs
    targets: np.ndarray


class Dealt(NamedTuple):
    """Of a microbatch: this rank's positions (n,) in the part to train on, and how many each rank has that shares its
    layers."""

    samples: np.ndarray
    counts: tuple[int, ...]


class Batches:
    """`take(step, number)` gives a microbatch of this rank.

    The run's `epochs` have `steps` steps; it stops after `last`, which is `most` if that is less.
    """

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
    ):
        """By `mesh` ranks may share layers, and must know how many samples the others have then."""
        at, sides = ({}, {}) if mesh is None else (mesh.at, mesh.sides)
        group = sides.get("tensor", 1)
        self.ranks = world.size // sides.get("pipeline", 1)  # to so many; all stages of a pipeline have the same
        first = at["data"] * group if mesh else world.rank
        self.place, self.group = first + at.get("tensor", 0), range(first, first + group)
        self.samples, self.microbatches, self.seed = samples, microbatches, seed
        self.epochs, self.global_batch = epochs, min(global_batch, samples.count)
        self.steps_an_epoch = math.ceil(samples.count / self.global_batch)
        self.steps = self.steps_an_epoch * epochs
        self.last = min(self.steps, most or self.steps)
        self._shuffled: tuple[int, Order] = (-1, np.empty(0, np.int64))  # an epoch and its order
        self._last: tuple[Any, Dealt] = (None, Dealt(np.empty(0, np.int64), ()))  # what was asked for last
        self._ahead: Prefetch | None = None
        if samples.streamed:
            self._ahead = Prefetch(world.background, self._read, self.last * microbatches)

    def count(self, step: int) -> int:
        """Samples of all ranks in a step: fewer in the last of an epoch."""
        return min(self.global_batch, self.samples.count - step % self.steps_an_epoch * self.global_batch)

    def stand_in(self, place: int) -> None:
        """From now on this rank gets the samples of that place. Nothing is read ahead: nobody knows the next place."""
        self.close()
        self.place, self.group, self._ahead = place, range(place, place + 1), None

    def own(self, step: int) -> int:
        """Of this replica."""
        return sum(sum(self.dealt(step, number).counts) for number in range(self.microbatches))

    def dealt(self, step: int, number: int) -> Dealt:
        """Which samples of a microbatch of a step, both from 0, are this rank's."""
        asked, last = (step, number, self.place), self._last  # read once: the thread that reads ahead sets it, too
        if last[0] != asked:
            last = self._last = asked, self._deal(step, number)
        return last[1]

    def _deal(self, step: int, number: int) -> Dealt:
        epoch, position = divmod(step, self.steps_an_epoch)
        batch = self._order(epoch)[position * self.global_batch : (position + 1) * self.global_batch]
        batch = batch[_indices(share(len(batch), number, self.microbatches))]  # alike on any number of ranks
        own = batch[_indices(share(len(batch), self.place, self.ranks))]
        return Dealt(own, tuple(len(share(len(batch), rank, self.ranks)) for rank in self.group))

    def take(self, step: int, number: int) -> Microbatch:
        """This rank's share of a microbatch of a step, both from 0."""
        place = step * self.microbatches + number
        return self._read(place) if self._ahead is None else self._ahead.take(place)

    def close(self) -> None:
        """Nothing is being read afterwards."""
        if self._ahead is not None:
            self._ahead.close()

    def _read(self, place: int) -> Microbatch:
        """The microbatch at that place in the run."""
        step, number = divmod(place, self.microbatches)
        own, samples = self.dealt(step, number).samples, self.samples
        inputs, targets = samples.batch(own)
        if isinstance(samples, Images) and samples.augment:
            inputs = crop_and_flip(np.asarray(inputs), own, self.seed, step // self.steps_an_epoch)
        return Microbatch(inputs, targets)

    def _order(self, epoch: int) -> Order:
        shuffled, samples = self._shuffled, self.samples
        if shuffled[0] != epoch:
            if hasattr(type(samples), "order_of_epoch"):  # not through a wrapper, which may have other samples
                order = cast(Any, samples).order_of_epoch(self.global_batch, self.seed, epoch)
            else:
                order = epoch_order(samples.count, self.seed, epoch)
            shuffled = self._shuffled = epoch, order
        return shuffled[1]


def _indices(part: range) -> np.ndarray:
    return np.asarray(part, dtype=np.intp)
