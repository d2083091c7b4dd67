"""A parameter server: all ranks fetch the parameters, learn, and push what has changed.

    worker   fetch | learn | push | wait for who is too far behind | fetch ...

`staleness` is how many steps a rank may be ahead of the slowest one. 0 is synchronous: all learn from the same
parameters, and all changes are in the next ones. Without a bound nobody ever waits.

    Li et al., Scaling distributed machine learning with the parameter server, OSDI 2014
    Ho et al., More effective distributed ML via a stale synchronous parallel parameter server, NIPS 2013
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data import share
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.tickets import Counters, Locks
from mpitrain.parallel.update import Update
from mpitrain.world import World

RESTS = 1 << 40
"""The clock of a rank that takes no further step: nobody waits for it."""


class ParameterServer(OwnModels):
    """A sharded parameter server with bounded staleness (stale synchronous parallel).

    The first `servers` ranks hold the parameters, and also train like all others. Each rank has its own optimiser.
    """

    own_pace = True
    _keeps_writes = False
    algorithms, why = "parameter server", "each rank at its own pace"

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        staleness: float = math.inf,
        servers: int = 4,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.staleness = staleness
        self.fetched = self.masters.copy()
        self.clocks = Counters(world, 2 * world.size)  # at rank 0: of each rank, how often it has pushed, and fetched
        self.steps = 0  # of this rank since all have met
        servers = min(servers, world.size)
        parts = [share(layout.count, rank, servers) for rank in range(servers)]
        self.parts = [slice(part.start, part.stop) for part in parts]
        self.window = world.window(max(map(len, parts)), self.masters.dtype)
        self.locks = Locks(world)
        self._serve()

    def _serve(self) -> None:
        """This rank's part is that of its own copy. Collective."""
        if self.world.rank < len(self.parts):
            own = self.parts[self.world.rank]
            self.window.local[: own.stop - own.start] = self.masters[own]
            self.window.flush()
        self.world.barrier()

    def begin(self, step: int) -> None:
        super().begin(step)
        with self.exchanging():
            self._wait(0)
            self._fetch()
            self.clocks.add(0, place=2 * self.world.rank + 1)

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        with self.exchanging():
            self._wait(1)
            change = self.masters - self.fetched
            change /= self.world.size
            self._push(change)
            self.steps += 1
            self.clocks.add(0, place=2 * self.world.rank)
        return moved

    def _fetch(self) -> None:
        for peer, part in enumerate(self.parts):
            with self.locks.taken(peer):
                self.window.get(self.fetched[part], peer)
                self.window.flush(peer)
        self.masters[...] = self.fetched

    def _push(self, change: Array) -> None:
        for away in range(len(self.parts)):
            peer = (self.world.rank + away) % len(self.parts)  # so that not all begin with the same
            with self.locks.taken(peer):
                self.window.accumulate(change[self.parts[peer]], peer)
                self.window.flush(peer)

    def _wait(self, kind: int) -> None:
        """Until no rank has pushed (0) or fetched (1) too few times."""
        if math.isinf(self.staleness):
            return
        clocks, least = np.empty(2 * self.world.size, np.int64), self.steps + kind - self.staleness

        def near() -> bool:
            self.clocks.window.get(clocks, 0)
            self.clocks.window.flush(0)
            return int(clocks[kind::2].min()) >= least

        self.world.until(near)

    def rest(self) -> None:
        for kind in range(2):
            self.clocks.add(0, RESTS, place=2 * self.world.rank + kind)

    def met(self) -> None:
        self.steps = 0
        if self.world.rank == 0:
            self.clocks.window.local[...] = 0
            self.clocks.window.flush()
        self._fetch()
        self.publish()
        self.world.barrier()

    def _scheduled_bytes(self, rank: int | None) -> float:
        """Count each rank's push of all parameters, and a server's part once for each rank that fetches it."""
        pushed, servers = self.masters.nbytes, len(self.parts)
        if rank is None:
            return 2 * pushed
        return pushed + (pushed * self.world.size / servers if rank < servers else 0)

    def load_state(self, state: Mapping[str, Array]) -> None:
        super().load_state(state)
        self._serve()

    def close(self) -> None:
        super().close()
        self.clocks.close()
        self.locks.close()
        self.window.free()
