"""Ranks must call the layers that communicate in one order. A module's code is free to do otherwise: so they compare.

Before each such layer, and at the end of the module, they exchange a checksum of where they are. That is one small
allreduce, which is the same call wherever a rank is: so ranks that differ meet in it, and none hangs.
"""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from mpitrain.base.messages.rank_names import numbered
from mpitrain.engines.agreement import texts
from mpitrain.errors import UsageError
from mpitrain.world import World


class RanksDiffer(UsageError):
    """Ranks have come to different layers. `places` says where each of them is."""

    def __init__(self, places: str, agreed: bool = False):
        super().__init__(
            f"the ranks call different layers: {places}; expected the same calls on all ranks of each layer that "
            f"communicates (sharded parameters, experts, tensor and sequence ranks, BatchNorm); call it on every "
            f"rank, if need be with no rows, or make a BatchNorm with local=True",
            agreed,
        )
        self.places = places


class Lockstep:
    """The ranks of `group`, which have the same layers. `job` are all ranks; messages use their numbers.

    The comparisons have a world of their own, so that they do not wait behind parameters that are prefetched. It is
    made when the first one is due: all ranks of the group come to a first one, wherever that is.
    """

    def __init__(self, group: World, job: World):
        self._group, self._job = group, job
        self._own: World | None = None
        self._is_paused = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Compare nothing within a block, in which some ranks may launch a graph instead of running the code."""
        was_paused, self._is_paused = self._is_paused, True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def expect(self, path: str) -> None:
        """Raise `UsageError` unless all ranks are about to call the layer at this `path`. Collective."""
        self._compare(f"at {path}")

    def expect_end(self, path: str) -> None:
        """Raise `UsageError` unless the forward of the module at this `path` has ended on all ranks. Collective."""
        self._compare(f"at the end of {path or 'the model'}")

    def highest(self, numbers: list[int]) -> list[int]:
        """Return the highest of each number over all ranks. Collective."""
        if self._is_paused:
            return numbers
        if self._own is None:
            self._own = self._group.split(0)
        assert self._own is not None
        return list(self._own.allreduce(np.array(numbers, np.int64), "max").tolist())

    def _compare(self, where: str) -> None:
        checksum = zlib.crc32(where.encode(errors="replace"))
        if self.highest([checksum, -checksum]) == [checksum, -checksum]:
            return
        assert self._own is not None
        ranks: dict[str, list[int]] = {}
        for text in texts(self._own, f"{self._job.rank} {where}"):
            rank, _, place = text.partition(" ")
            ranks.setdefault(place, []).append(int(rank))
        found = ", ".join(f"{numbered(own)} {place}" for place, own in ranks.items())
        raise RanksDiffer(found, agreed=self._group.size == self._job.size)

    def close(self) -> None:
        """Free the world of the comparisons. Collective."""
        if self._own is not None:
            self._own.close()
            self._own = None
