"""Replicas with models of their own: each moves by the gradients of its own samples, and a subclass says how they come
together.

    rank 0   o--o--o--o       o--o--o--o
                       \\     /             the mean of all, of some neighbours, ...
    rank 1   o--o--o--o  o---o--o--o--o

What is evaluated and saved for use is the mean of all models. Then each rank continues with its own, so that to look at
them changes nothing.

Replicas with samples of their own count by how many they have. Adam would cancel a factor on the gradients. So a
strategy either takes a weighted mean, or each replica gets a learning rate in proportion to its weight. Then the plain
mean of the models moves by the weighted mean of their steps.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.array import Array, assign, namespace, to_host
from mpitrain.base.process.ownership import is_ours
from mpitrain.collectives.source_lines import begins
from mpitrain.engines.agreement import first_rank
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.changes import checksum
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy
from mpitrain.parallel.update import Update
from mpitrain.world import Event, World

if TYPE_CHECKING:
    from mpitrain.parallel.strategies.mixing import Mixing

MOST_RATE = 2.0
"""The highest factor on a replica's learning rate. If a weight is higher, the rates of all replicas are lowered."""


class OwnModels(Strategy):
    """The base class of strategies in which each replica trains a model of its own, such as local SGD and gossip.

    A subclass extends `learn`. A checkpoint has the attributes that this changes. What is evaluated and
    saved for use is the mean of all models. `Trainer` makes it on all ranks together (collective).

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and more.
        seed: Seeds the initial parameters.
        dtype: The type in which the model computes.
        masters: Memory for the master weights. If omitted, it comes from the world.
    """

    alike = False
    of_own_samples = True
    weighs = "rate"
    kept: tuple[str, ...] = ()
    """Attributes that are always saved, arrays and numbers. Another number of replicas resumes with their mean."""
    outlives: tuple[str, ...] = ()
    """The kinds of faults of virtual ranks after which it goes on: any of "lose", "crash" and "cut". Name them only if
    `learn` communicates by gossips alone."""
    _rate_of_all = 1.0  # see `MOST_RATE`
    _mean: tuple[int, np.ndarray] | None = None  # a checksum of the masters at the last `join`, and its result

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        seed: int = 0,
        dtype: Any = np.float32,
        masters: Array | None = None,
    ):
        super().__init__(world, layout)
        self.gradients = world.empty(layout.count, dtype)
        self.hold(updating, seed, dtype, masters, world=SoloWorld())
        self.number = 0  # of the step
        self.seconds = 0.0  # that this step has spent on others
        self._counted = 0.0  # until when

    def begin(self, step: int) -> None:
        self.number = step
        self._mean = None

    def mix_by(self, mixing: "Mixing") -> "Mixing":
        """Take the plans and the graph of a built-in gossip's `mixing` for the strategy's own, and return it."""
        self.plans = mixing.plans
        self.graph_name = mixing.graph.name
        return mixing

    def _corrections(self) -> list[Any]:
        """Return the objects whose state belongs to the strategy's; see corrections.py."""
        return []

    def _kept(self) -> dict[str, tuple[Any, str]]:
        """Return the object and the attribute that hold each entry of the state, besides those of `Strategy`."""
        of_corrections = {key: (one, name) for one in self._corrections() for key, name in one.kept.items()}
        return of_corrections | {name: (self, name) for name in self.kept}

    def _weigh(self, vector: Array) -> None:
        """Multiply a vector by this replica's weight, if the strategy takes weighted means."""
        if self.weighs == "exchange" and (weight := self.replica_weight) != 1:
            vector *= weight

    def count_by(self, weights: np.ndarray | None) -> None:
        super().count_by(weights)
        self._rate_of_all = 1.0 if weights is None else min(1.0, MOST_RATE / float(weights.max()))

    def _rate_factor(self) -> float:
        """Return the factor on this replica's learning rate."""
        if self.weighs == "rate":
            return min(MOST_RATE, self.replica_weight * self._rate_of_all)
        return self._rate_of_all if self.weighs == "gradients" and self.of_own_samples else 1.0

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        loss_sum, score_sum = map(float, self.sums)
        if self._sample_weights is not None:
            lr = lr * self._rate_factor()
        with nullcontext() if is_ours(type(self)) else self._watched():
            moved = math.isfinite(loss_sum) and self.learn(lr)
        if moved is None:
            where = begins(type(self).learn)
            raise UsageError(f"{where}: learn returned None: expected True, or False if it has not learnt")
        now = self.world.now()
        exchanged = Exchanged(loss_sum, score_sum, self.seconds, now, now)
        self.seconds = 0.0
        return exchanged, moved

    def learn(self, lr: float) -> bool:
        """Update this rank's model with its own gradients. A subclass adds its exchange of `self.masters`.

        Args:
            lr: The learning rate of this step.

        Returns:
            True, or False if the model was not updated: the replica sits out, or its gradients are not finite.
        """
        if self.sits_out:
            self.update.rest()
            return False
        return self.update.apply(self.gradients, lr)

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Time a `with` block as communication. It may change `masters`; afterwards the model reads the new ones."""
        began = self.world.now()
        before = self.seconds
        yield
        self.publish()
        self._counted = self.world.now()
        self.seconds = before + self._counted - began

    @contextmanager
    def _watched(self) -> Iterator[None]:
        """A user's `learn` may omit `exchanging`: its collectives are timed all the same, and its model is read. What
        it keeps must fit the values of `__init__`, into which a resumed run reads it."""

        def count(event: Event) -> None:
            now = self.world.now()
            self.seconds += now - max(event.begun, self._counted)
            self._counted = now

        before = {name: self._saved(self, name) for name in self.kept}
        self._counted = self.world.now()
        end = self.world.observe(count)
        try:
            yield
        finally:
            end()
        self.publish()
        for name, was in before.items():
            if ((new := self._saved(self, name)).shape, new.dtype) != (was.shape, was.dtype):
                raise self._cannot_keep(name, f"has changed from {was.shape} {was.dtype} to {new.shape} {new.dtype}")

    @contextmanager
    def consensus(self) -> Iterator[None]:
        if self.own_pace:
            self.world.barrier()
            self.met()
        with super().consensus():
            yield

    def join(self) -> None:
        """Take the mean of all models. It is kept until the next step, so that it travels once while none changes."""
        own = checksum([self.masters])
        if first_rank(self.world, self._mean is None or self._mean[0] != own) is None:
            assert self._mean is not None
            assign(self.masters, self._mean[1])
            return
        self._weigh(self.masters)
        self.world.allreduce(self.masters, "mean", algorithm="direct")  # in rank order: the same bits on each engine
        self._mean = own, np.array(to_host(self.masters))

    def forget_neighbours(self) -> None:
        """Drop what holds only for the graph so far: a fault has changed it. All ranks do so after the same step."""

    def _stand_in(self, replace_if_crashed: Callable[[Array], Array]) -> None:
        """Pass all that makes up the model to a function that returns its mean over the living ranks. Collective."""
        replace_if_crashed(self.masters)
        if self.update.average is not None:
            replace_if_crashed(self.update.average.average)
        self.publish()

    @property
    def push_sum_weight(self) -> Array | None:
        """The number by which the masters are divided before the model reads them, as in push-sum; else None."""
        return None

    def state(self) -> dict[str, Array]:
        return {}

    def own_state(self) -> dict[str, Array]:
        return super().state() | super().own_state() | {key: self._saved(*at) for key, at in self._kept().items()}

    def _saved(self, holder: object, name: str) -> Array:
        """Return an attribute as an array. Numbers become floats: one that begins as 0 may be 0.9 later."""
        value = getattr(holder, name, None)
        if isinstance(value, namespace(value).ndarray):
            return value
        if not isinstance(value, Real | np.bool_) or (isinstance(value, Integral) and float(value) != int(value)):
            raise self._cannot_keep(name, f"is {value!r:.40}")
        return np.asarray(value, float)

    def _cannot_keep(self, name: str, fault: str) -> UsageError:
        return UsageError(
            f"strategy {type(self).__name__}: self.{name} {fault}, and is in `kept`: expected a number that a float "
            f"holds, or an array of one shape and type from __init__ on, such as np.zeros_like(self.masters)"
        )

    def load_state(self, state: Mapping[str, Array]) -> None:
        for key, (holder, name) in self._kept().items():
            value = getattr(holder, name)
            if isinstance(value, namespace(value).ndarray):
                assign(value, state[key])
            elif isinstance(value, Integral) and state[key] % 1:
                setattr(holder, name, float(state[key]))
            else:
                setattr(holder, name, type(value)(state[key]))
        super().load_state(state)
