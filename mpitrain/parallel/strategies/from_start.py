"""Replicas that exchange only how far their models have moved from a `start`, compressed or for an outer optimiser.

A program's write into the weights is no such move: it must be neither amplified nor compressed. So it moves `start`,
too. Where that leaves the replicas with different starts, they take the exact mean of these at their next exchange.

But some writes are part of the local steps, and must keep their balance with these. So a write counts as a step as far
as it takes back the replica's move, as a mask or a clamp does; or as far as it recurs, as a decay does: up to twice the
largest change that was written one step earlier.
"""

from collections.abc import Mapping, Sequence

from mpitrain.base.array import Array, namespace
from mpitrain.engines.agreement import differs
from mpitrain.ops.changes import checksum
from mpitrain.ops.flat import tiles_of
from mpitrain.parallel.strategies.own_models import OwnModels


class FromStart(OwnModels):
    """The base class of strategies that exchange the change of each model since `start`."""

    _anchors: tuple[str, ...] = ()  # earlier states of the masters, which follow a program's writes
    _unwritten: Array | None = None  # the masters before the program had its turn, since the last step
    _may_differ = False  # the starts may have been moved; the same on all ranks
    has_moved = 0  # 1 if this rank's has been
    largest_write = earlier_write = 0.0  # the largest change of a weight by the program: after this step, and the last

    def _keep_start(self) -> None:
        """Give all replicas the first one's model, and keep a copy of it as `start`. Collective."""
        if differs(self.world, checksum([self.masters])):
            self.world.bcast(self.masters)
            if self.update.average is not None:
                self.update.average.average[...] = self.masters
            self.publish()
        self.start = self.masters.copy()
        self._anchors = ("start",)

    @property
    def has_exchanged(self) -> bool:
        return (self.number + 1) % self.every == 0

    def expect_writes(self) -> None:
        self._may_differ = True
        if self._anchors and self._unwritten is None:
            self._unwritten = self.masters.copy()
            self.kept = tuple(dict.fromkeys([*self.kept, "largest_write", "earlier_write"]))

    def earlier_masters(self) -> list[Array]:
        self.has_moved = 1
        return [] if self._unwritten is None else [self._unwritten, *(getattr(self, name) for name in self._anchors)]

    def _follow_writes(self) -> None:
        """Move the anchors by what the program has written since `expect_writes`."""
        if self._unwritten is None:
            return
        xp = namespace(self.masters)
        recurring = 2 * self.earlier_write
        if recurring and (self._unwritten == self.start).all():  # all replicas are equal, and so shall their shifts be
            recurring = 0.0
        for tile in tiles_of(self.masters):
            if (self.masters[tile] != self._unwritten[tile]).any():
                old = self._unwritten[tile] - self.start[tile]
                new = self.masters[tile] - self.start[tile]
                least = xp.minimum(old - recurring, 0)
                most = xp.maximum(old + recurring, 0)
                shift = new - xp.minimum(xp.maximum(new, least), most)
                self.largest_write = max(self.largest_write, float(abs(new - old).max()))
                self.has_moved = self.has_moved or int(shift.any())
                for name in self._anchors:
                    getattr(self, name)[tile] += shift
                self._unwritten[tile] = self.masters[tile]

    def _join_starts(self, spans: Sequence[slice] = (slice(None),)) -> None:
        """Replace some ranges of `start` by their mean, if the program has made the starts differ. Collective."""
        self._may_differ = self._may_differ and differs(self.world, checksum([self.start]))
        if self._may_differ:
            for span in spans:
                self.world.allreduce(self.start[span], "mean")

    def begin(self, step: int) -> None:
        super().begin(step)
        self._follow_writes()
        self._unwritten = None
        self.earlier_write, self.largest_write = self.largest_write, 0.0

    def own_state(self) -> dict[str, Array]:
        self._follow_writes()
        return super().own_state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        super().load_state(state)
        self._may_differ = True
        if self._unwritten is not None:
            self._unwritten[...] = self.masters
