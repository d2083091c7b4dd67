"""Stochastic gradient push: gossip on directed graphs, by push-sum.

x = x - lr * gradient(x / w);   x = mix(x);   w = mix(w)

Assran, Loizou, Ballas and Rabbat, Stochastic gradient push for distributed deep learning, ICML 2019
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.nn.layout import Layout
from mpitrain.ops.cast import cast
from mpitrain.parallel.pieces import ShardLayout
from mpitrain.parallel.strategies.buckets import HEADER
from mpitrain.parallel.strategies.mixing import Mixing
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import wide
from mpitrain.parallel.update import Update
from mpitrain.world import World


class SGP(OwnModels):
    """Stochastic gradient push: gossip by push-sum, which also works on directed graphs.

    `masters` are the paper's x, `weight` its w, which travels before them; the model reads x / w. On graphs where
    all ranks take means w stays 1, until a rank crashes or a link is cut.
    """

    kept: tuple[str, ...] = ("weight",)
    collectives = ("gossip",)
    outlives = ("lose", "crash", "cut")
    _mean_weights: tuple[float, ...] = 1.0, 1.0  # of x, and of its moving average; faults take some away

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        graph: GraphLike = "one_peer_exponential",
        average: int = 0,
        dtype: Any = np.float32,
        **options: Any,
    ):
        message = world.empty(HEADER + layout.count, wide(dtype))
        message[:HEADER] = 0
        self.weight = message[:1]
        self.weight[...] = 1
        super().__init__(world, layout, updating, dtype=dtype, masters=message[HEADER:], **options)
        self.mixing = self.mix_by(Mixing(world, message, graph, average, pushes=True))
        if (sums := self.mixing.running_sums) is not None:
            sums.has_weight = True
        if self.copy is None and (sums is not None or not self.mixing.takes_means):
            self.values = self.masters.copy()
        self.average_weight = 1.0  # the w of the moving average of x
        if self.update.average is not None:
            self.kept = (*self.kept, "average_weight")

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        if moved and self.update.average is not None:
            self.average_weight += (1 - self.update.average.last_decay) * (float(self.weight[0]) - self.average_weight)
        with self.exchanging():
            self.mixing.mix(self.number)
            if self.mixing.average_if_due(self.number, self.masters):
                self.weight[...] = 1  # as the mean of all weights is
        return moved

    def _stand_in(self, replace_if_crashed: Callable[[Array], Array]) -> None:
        super()._stand_in(replace_if_crashed)
        own = np.array([float(self.weight[0]), self.average_weight], float)
        self._mean_weights = tuple(replace_if_crashed(own).tolist())
        self.weight[...] = own[0]
        self.average_weight = float(own[1])
        self.publish()

    def join(self) -> None:
        super().join()
        if (weight := self._mean_weights[self.update.average is not None]) != 1:
            self.masters /= weight

    def own_state(self) -> dict[str, Array]:
        """Scale x and w so that the mean of w is 1: a reader takes the mean of x for the model."""
        state = super().own_state()
        weight, of_average = self._mean_weights
        weights = {"values": weight, "weight": weight, "average.average": of_average, "average_weight": of_average}
        return state | {name: state[name] / one for name, one in weights.items() if name in state and one != 1}

    def load_state(self, state: Mapping[str, Array]) -> None:
        super().load_state(state)
        self._mean_weights = 1.0, 1.0

    def is_vector(self, array: Array) -> bool:
        is_weight = array is self.weight and isinstance(self.layout, ShardLayout)  # a shard may have one element, too
        return super().is_vector(array) and not is_weight

    @property
    def push_sum_weight(self) -> Array | None:
        return None if self.values is self.masters else self.weight

    def publish(self) -> None:
        if self.values is not self.masters:
            cast(self.masters if self.weight[0] == 1 else self.masters / self.weight, self.values)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        with self._with_weight(1.0, super().consensus()):
            yield

    @contextmanager
    def _own_model(self) -> Iterator[Array]:
        weight = float(self.weight[0]) if self.update.average is None else self.average_weight
        with self._with_weight(weight, super()._own_model()) as masters:
            yield masters / self.weight

    @contextmanager
    def _with_weight(self, weight: float, change: AbstractContextManager[Any]) -> Iterator[Any]:
        """Let w be this `weight` for the x that a `change` brings. Yield what that yields."""
        kept = self.weight.copy()
        self.weight[...] = weight
        with change as given:
            try:
                yield given
            finally:
                self.weight[...] = kept
