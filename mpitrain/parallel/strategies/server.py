"""A parameter server: workers push gradients and fetch parameters; the servers hold the parameters and the optimiser.

    worker   gradient ... | wait for who is too far behind | push and fetch | gradient ...
    server   add | add | add, step | add ...

A server takes a step for each global batch: as soon as it has as many gradients as there are ranks, whoever has sent
them. So the learning rate, momentum and clipping mean what they mean in synchronous training. All ranks are workers,
and a server does its duty beside its own passes.

A worker's next gradient mostly counts one step later than the parameters that it fetches. With momentum, that delay
alone would cost the default model 10 points of accuracy. So a worker computes where the next step will lead: the server
adds that step's momentum to what it shows, and for SGD the worker adds its own last gradient.

    Li et al., Scaling distributed machine learning with the parameter server, OSDI 2014
    Ho et al., More effective distributed ML via a stale synchronous parallel parameter server, NIPS 2013
    Zhang, Gupta, Lian and Liu, Staleness-aware async-SGD for distributed deep learning, IJCAI 2016 (1-softsync)
    Hakimi, Barkai, Gabel and Schuster, Taming momentum in a distributed asynchronous environment, 2019 (look-ahead)
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.data import share
from mpitrain.nn.layout import Layout
from mpitrain.ops.cast import widened
from mpitrain.ops.flat import add_scaled
from mpitrain.optim import SGD
from mpitrain.parallel.parameter_shard import ParameterShard
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Strategy, Traits
from mpitrain.parallel.tickets import Counters
from mpitrain.parallel.update import Update
from mpitrain.world import World

RESTS = 1 << 40
"""The clock of a rank that takes no further step: nobody waits for it."""


class ParameterServer(OwnModels):
    """A sharded parameter server with bounded staleness (stale synchronous parallel).

    The first `servers` ranks each hold a part of the parameters. If a step needs whole layers or the norm of all
    gradients, rank 0 holds them all. No rank is more than `staleness` steps ahead of the slowest; 0 is synchronous.
    `masters` are the parameters that this rank has fetched.
    """

    own_pace = True
    weighs = "exchange"
    traits = Traits(more_vectors=2, keeps_writes=False, shares_optimiser=True)
    algorithms = "parameter server"
    why = "each rank at its own pace"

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
        def update_served(values: Array, copy: Array | None, **more: Any) -> Update:
            self.served = values.copy()
            return updating(values=self.served, **more)

        super().__init__(world, layout, update_served, **options)
        self.staleness = staleness
        if staleness < 1:  # all gradients of a step are parts of one, as those of `sync` are
            self.own_pace = self.of_own_samples = False
            self.weighs = "gradients"
            self.why = "all ranks wait for each step"
        servers = min(servers, world.size) if self.update.is_elementwise else 1
        parts = [share(layout.count, rank, servers) for rank in range(servers)]
        self.parts = [slice(part.start, part.stop) for part in parts]
        self._is_stale = self.own_pace and world.size > 1
        self.shard = ParameterShard(world, self.update, self.served, self.parts, looks_ahead=self._is_stale)
        self.clocks = Counters(world, world.size)  # at rank 0: how often each rank has pushed since all have met
        self.steps = 0  # this rank's clock
        self._targets = 1.0

    def take_targets(self, count: float) -> None:
        self._targets = count

    def learn(self, lr: float) -> bool:
        weight = self._targets if self.of_own_samples else 1 / self.world.size
        factor = (self._targets * self.replica_weight if self.of_own_samples else 1) / self.update.scale
        clipped = self.update.measure(self.gradients)
        gradients = widened(self.gradients)
        header = (math.nan if clipped is None else factor, weight, lr)
        servers = [(self.world.rank + 1 + away) % len(self.parts) for away in range(len(self.parts))]
        with self.exchanging():
            if self._is_stale:
                self._wait_for_slowest()
                for server in servers:
                    self.shard.push(server, gradients, header, self.masters)
                if clipped is not None:
                    self._anticipate(gradients, lr * to_host(clipped.scale).item())
            else:
                tickets = [self.shard.push(server, gradients, header) for server in servers]
                for server, ticket in zip(servers, tickets, strict=True):
                    self.shard.fetch_after(server, ticket, self.masters)
        if not self.of_own_samples and self.world.size > 1:
            self.update.norm = None  # it is that of one rank's share, which means nothing
        return clipped is not None

    def _anticipate(self, gradients: Array, lr: float) -> None:
        """Move the fetched parameters as the servers' SGD would, if all workers had these `gradients`."""
        for span, lr_scale, optimiser in self.update.segments:
            if type(optimiser) is SGD:
                add_scaled(self.masters[span], -lr * lr_scale, gradients[span])

    def _wait_for_slowest(self) -> None:
        """Count this rank's step, and wait until no rank is more than `staleness` steps behind."""
        if math.isinf(self.staleness):
            return
        self.steps += 1
        self.clocks.add(0, place=self.world.rank)
        clocks = np.empty(self.world.size, np.int64)

        def is_near() -> bool:
            self.clocks.window.get(clocks, 0)
            self.clocks.window.flush(0)
            return int(clocks.min()) >= self.steps - self.staleness

        self.world.until(is_near)

    def rest(self) -> None:
        if not math.isinf(self.staleness):
            self.clocks.add(0, RESTS, place=self.world.rank)

    def met(self) -> None:
        self.steps = 0
        if self.world.rank == 0:
            self.clocks.window.local[...] = 0
            self.clocks.window.flush()
        self.shard.settle()
        self.masters[...] = self.served
        self.join()
        self.publish()

    def join(self) -> None:
        self._take_from_servers(self.masters)

    @contextmanager
    def _own_model(self) -> Iterator[Array]:
        """Take the servers' model, which is that of every rank. Collective."""
        with self.consensus():
            yield self.masters

    def _take_from_servers(self, vector: Array) -> None:
        """Give all ranks each part of a vector as its server has it. Collective."""
        for server, part in enumerate(self.parts):
            self.world.bcast(vector[part], root=server)

    def state(self) -> dict[str, Array]:
        """Return copies, since a server goes on as soon as the first workers do. Collective."""
        self.world.barrier()
        self.shard.settle()
        state = {name: array.copy() for name, array in ({"values": self.served} | self.update.state()).items()}
        if len(self.parts) > 1:
            for vector in filter(self.is_vector, state.values()):
                self._take_from_servers(vector)
        self.world.barrier()
        return state

    def own_state(self) -> dict[str, Array]:
        return {}

    def load_state(self, state: Mapping[str, Array]) -> None:
        Strategy.load_state(self, state)
        self.shard.begin(self.masters)

    def close(self) -> None:
        super().close()
        self.clocks.close()
        self.shard.close()
