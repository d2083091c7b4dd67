"""Bring what a program writes into weights between two steps into the arrays that are updated and stored.

    layers compute with     a half copy, or the gathered shards      a callback writes here
    a run stores            the masters, and the frozen originals    so the write is copied here

A checksum before and after the program's code says whether it has written. So nothing changes if it has not, and it may
still write into the masters themselves. Where layers compute with the stored arrays, there is nothing to watch.
"""

import zlib

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import differs, first_rank
from mpitrain.errors import UsageError
from mpitrain.ops.cast import cast
from mpitrain.ops.changes import checksum, take_changes
from mpitrain.ops.tape.traced import is_array
from mpitrain.parallel.mesh import REPLICAS, Mesh
from mpitrain.parallel.strategies.shared_weights import SharedWeights
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.training.trainer.replica import Replica

SAME_WRITE = "expected the same write on all ranks"


def adopt_values(strategy: Strategy) -> None:
    """Give the masters each number in which the vector that the layers compute with differs from them."""
    own, masters = strategy.values, strategy.masters
    if strategy.part is not None:
        own = namespace(masters).empty(masters.shape, own.dtype)
        strategy.part.take(strategy.values, own)
    take_changes(own, masters)
    if (copy := strategy._between_replicas.copy) is not None and copy is not strategy.values:
        cast(masters, copy)


class WriteWatch:
    """Adopts the writes into one learner's weights that a program makes between `begin` and `end`.

    Args:
        mesh: All ranks.
        strategy: Holds the trainable parameters.
        replica: Has the layers, and the frozen parameters.
        is_shared: Whether the ranks of `strategy.world` have one copy of the values. Then they may meet in `begin` and
            `end`, which otherwise send nothing.
    """

    def __init__(self, mesh: Mesh, strategy: Strategy, replica: Replica, is_shared: bool):
        self._mesh, self._strategy, self._replica, self._frozen = mesh, strategy, replica, replica.frozen
        are_stored = strategy.masters is strategy.values
        if isinstance(strategy, SharedWeights):
            are_stored = strategy.copy is None
        self._keeps_writes = strategy._between_replicas._keeps_writes
        self._watches_values = is_array(strategy.values) and not (are_stored and self._keeps_writes)
        self._meets = is_shared and self._watches_values
        self._before: tuple[int, int] | None = None
        self._unwritten: Array | None = None  # the masters before the writes that a watch has adopted in its midst
        self._history = 0  # a checksum of the values after each write since the last comparison
        self._is_compared = True
        self._is_open = self._has_warned = False

    def begin(self, meets: bool = True) -> None:
        """Take the weights as they are now for unwritten. Unless it `meets`, wait for no rank, and end no watch."""
        self._is_open = True
        if (self._watches_values or self._frozen.types) and (meets or self._before is None):
            self._before = self._checksums()
            if self._meets and meets:
                self._strategy.world.barrier()

    def pause(self) -> bool:
        """Adopt the writes so far, as for an evaluation. Return whether to `begin` again.

        Until the `end` the program may yet undo them, without any loss of precision.
        """
        return self._adopt(is_last=False)

    def end(self, meets: bool = True) -> None:
        """Adopt the writes since `begin`, also arrays that were put in the place of weights. Else do nothing."""
        if self._is_open:
            self._is_open = False
            self._replica.adopt_replaced()
        self._adopt(is_last=True, meets=meets)
        self._unwritten = None

    def _adopt(self, is_last: bool, meets: bool = True) -> bool:
        before, self._before, strategy = self._before, None, self._strategy
        if before is None:
            return False
        if self._meets and meets:
            strategy.world.barrier()
        values, frozen = self._checksums()
        if values != before[0]:
            if self._unwritten is not None:
                strategy.masters[...] = self._unwritten
            elif not is_last and strategy.masters.dtype != strategy.values.dtype:
                self._unwritten = strategy.masters.copy()
            adopt_values(strategy)
            self._history = zlib.crc32(values.to_bytes(4), self._history)
        if frozen != before[1]:
            self._frozen.adopt_writes()
        self._is_compared = False
        return True

    def checksum_of_all(self) -> int:
        """Return a checksum of all weights that a program can write."""
        values = [self._strategy.values] if is_array(self._strategy.values) else []
        return checksum([*values, *(() if self._frozen.is_constant else self._frozen.in_use.values())])

    def _checksums(self) -> tuple[int, int]:
        """Return the checksums of the trainable values, and of the frozen copies."""
        values = [self._strategy.values] if self._watches_values else []
        return checksum(values), checksum(self._frozen.changeable_copies())

    def compare(self, step: int) -> None:
        """Report the writes up to this `step` that not all ranks have made, or that do not last. Collective.

        Raises:
            UsageError: Ranks that shard one model have written differently, or a constant weight was written.
        """
        if self._is_compared:
            return
        self._is_compared = True
        history, self._history = self._history, 0
        strategy, frozen = self._strategy, self._frozen
        if frozen.is_constant and self._any(frozen.has_changed_on_device()):
            fault = "a frozen weight was written, but those of this model are constant: for other values, give initial="
            raise UsageError(f"step {step}: {fault}", agreed=True)
        has_written = self._watches_values and self._any(history != 0)
        if has_written and strategy.part is not None and self._any(differs(strategy.world, history)):
            fault = "ranks that shard one model have written different numbers into its weights"
            raise UsageError(f"step {step}: {fault}: {SAME_WRITE}", agreed=True)
        if has_written and not self._keeps_writes:
            self._warn(
                f"step {step}: a write into the weights has no effect, since each step fetches them from the servers: "
                f"expected another strategy; for other first values, give initial="
            )
        differ = has_written and strategy.alike and differs(self._mesh[REPLICAS], checksum([strategy.values]))
        if frozen.types and not frozen.is_constant:
            differ |= self._frozen_differ()
        elif not has_written:
            return
        if self._any(differ):
            self._warn(f"step {step}: the replicas differ after a write into their weights: {SAME_WRITE}")

    def _frozen_differ(self) -> bool:
        """Return whether any ranks hold different numbers for one frozen parameter that is not cut. Collective."""
        own = {name: checksum([piece.array]) for name, piece in self._frozen.pieces() if piece.cut is None}
        bounds = [(own[name], -own[name]) if name in own else (-(1 << 40),) * 2 for name in sorted(self._frozen.types)]
        return bool((self._mesh.world.allreduce(np.array(bounds), "max").sum(axis=1) > 0).any())

    def _any(self, holds: bool) -> bool:
        """Return whether something `holds` on any rank. Collective."""
        return first_rank(self._mesh.world, holds) is not None

    def _warn(self, line: str) -> None:
        if self._mesh.world.rank == 0 and not self._has_warned:
            logger.warning("%s", line)
        self._has_warned = True
