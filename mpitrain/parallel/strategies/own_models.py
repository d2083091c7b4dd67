"""Replicas with models of their own: each moves by the gradients of its own samples, and a subclass says how they come
together.

    rank 0   o--o--o--o       o--o--o--o
                       \\     /             the mean of all, of some neighbours, ...
    rank 1   o--o--o--o  o---o--o--o--o

What is evaluated and saved for use is the mean of all models. Then each rank continues with its own, so that to look at
them changes nothing.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np

from mpitrain.array import Array
from mpitrain.collectives.source_lines import begins
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy
from mpitrain.parallel.update import Update
from mpitrain.world import Event, World


class OwnModels(Strategy):
    """A subclass extends `learn`, which moves this rank's model. Collective to make."""

    alike = False
    of_own_samples = True
    kept: tuple[str, ...] = ()
    """Attributes that are saved, arrays and numbers: what a step leaves for later ones, besides model and optimiser."""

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
        if step == 0:
            self._kept()  # what could not be continued is refused now
        self.number = step

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        loss_sum, score_sum = map(float, self.sums)
        with nullcontext() if type(self).__module__.startswith("mpitrain.") else self._watched():
            moved = math.isfinite(loss_sum) and self.learn(lr)
        if moved is None:
            where = begins(type(self).learn)
            raise UsageError(f"{where}: learn returned None: expected True, or False if it has not learnt")
        seconds, self.seconds, now = self.seconds, 0.0, self.world.now()
        return Exchanged(loss_sum, score_sum, seconds, now, now), moved

    def learn(self, lr: float) -> bool:
        """Move this rank's model; False if its gradients are not finite."""
        return self.update.apply(self.gradients, lr)

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """While it lasts this rank deals with others, and may change its model; then the network reads the new one."""
        began, before = self.world.now(), self.seconds
        yield
        self.publish()
        self._counted = self.world.now()
        self.seconds = before + self._counted - began

    @contextmanager
    def _watched(self) -> Iterator[None]:
        """A user's `learn` may omit `exchanging`: its collectives are timed all the same, and its model is read."""

        def count(event: Event) -> None:
            now = self.world.now()
            self.seconds += now - max(event.begun, self._counted)
            self._counted = now

        self._counted, end = self.world.now(), self.world.observe(count)
        try:
            yield
        finally:
            end()
        self.publish()

    @contextmanager
    def consensus(self) -> Iterator[None]:
        if self.own_pace:
            self.world.barrier()
            self.met()
        with super().consensus():
            yield

    def join(self) -> None:
        self.world.allreduce(self.masters, "mean", algorithm="direct")  # in rank order: the same bits on each engine

    def state(self) -> dict[str, Array]:
        return {}

    def own_state(self) -> dict[str, Array]:
        return super().state() | super().own_state() | self._kept()

    def _kept(self) -> dict[str, Array]:
        """Numbers are all saved as floats: one that begins as 0 may be 0.9 later."""
        values: dict[str, Any] = {name: getattr(self, name, None) for name in self.kept}
        for name, value in values.items():
            if np.asarray(value).dtype.hasobject:
                raise UsageError(
                    f"strategy {type(self).__name__}: self.{name} is {value!r:.40}, and is in `kept`: expected a "
                    f"number or an array from __init__ on, such as np.zeros_like(self.masters)"
                )
        return {name: np.asarray(value, float if np.ndim(value) == 0 else None) for name, value in values.items()}

    def load_state(self, state: Mapping[str, Array]) -> None:
        for name in self.kept:
            value = getattr(self, name)
            if isinstance(value, np.ndarray):
                value[...] = state[name]
            elif isinstance(value, int) and state[name] % 1:
                setattr(self, name, float(state[name]))
            else:
                setattr(self, name, type(value)(state[name]))
        super().load_state(state)
