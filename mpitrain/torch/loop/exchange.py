"""Our strategies around a user's optimiser.

A strategy exchanges a flat vector, and hands the result to its update. Here that update is a stand-in:

    one model for all          it keeps the result, which becomes `.grad`; the user's optimiser comes afterwards
    a model on each replica    the user's optimiser comes first; what it has subtracted counts as the gradient
"""

import sys
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, cast

import numpy as np
import torch

from mpitrain.base.process.ownership import is_ours
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Parameter
from mpitrain.nn.layout import Layout, Slot
from mpitrain.parallel import DataParallel, Strategy
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.parallel.traffic import Traffic, count_bytes
from mpitrain.parallel.tree_gradients import NOTHING
from mpitrain.torch.loop.values import as_real
from mpitrain.training.checks.hardware import hash_of
from mpitrain.world import World

Tensors = dict[str, torch.Tensor]


class Allreduce(DataParallel):
    """Plain data parallelism in one bucket by default. It has no use for a copy of the parameters."""

    def __init__(self, *given: Any, algorithm: str = "auto", bucket_bytes: int = sys.maxsize, **options: Any):
        super().__init__(*given, algorithm=algorithm, bucket_bytes=bucket_bytes, **options)

    def hold(self, updating: Any, seed: int, dtype: Any, masters: Any = None, **options: Any) -> None:
        self.values = self.masters = np.empty(0, dtype)
        self.update = updating(values=self.masters)


class UsersUpdate:
    """What a strategy has in the place of `Update`. Unless it `moves` the values, it notes what was `applied`."""

    average = loss_scale = None
    scale = 1.0
    clip = np.inf
    is_taken = True
    is_one_kernel = False

    def __init__(self, values: np.ndarray, **_: Any):
        self._values = values
        self.moves = False
        self.applied: list[tuple[np.ndarray, float]] = []

    def apply(self, gradients: np.ndarray, lr: float) -> bool:
        if self.moves:
            self._values -= gradients if lr == 1 else lr * gradients
        else:
            self.applied.append((gradients, lr))
        return True

    def rest(self) -> None:
        """Do nothing for a rank that sits out: it gets its earlier parameters back."""

    def are_finite(self, gradients: np.ndarray) -> bool:
        return bool(np.isfinite(gradients).all())

    def state(self) -> dict[str, np.ndarray]:
        return {}

    def load_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Do nothing: the optimiser is saved as an object of the user."""


class FlatVectors:
    """The `layout` of some `parameters` in flat vectors. Each lies there in the order that it has in memory."""

    def __init__(self, parameters: Tensors, dtype: Any):
        self.parameters = parameters
        self.dtype = dtype
        self._likes = {name: as_real(torch.empty_like(one, device="meta")) for name, one in parameters.items()}
        slots = tuple(Slot(name, 0, tuple(like.shape), name) for name, like in self._likes.items())
        described = {slot.name: Parameter(slot.name, slot.shape, partial(self._values, slot.name)) for slot in slots}
        self.layout = Layout(slots, described).aligned(1)

    def _values(self, name: str, *_: Any) -> np.ndarray:
        vector = np.empty(self._likes[name].numel(), self.dtype)
        self._view(name, vector).copy_(self.parameters[name].detach())
        return vector

    def _view(self, name: str, vector: np.ndarray) -> torch.Tensor:
        view = torch.from_numpy(vector).as_strided(self._likes[name].shape, self._likes[name].stride())
        return torch.view_as_complex(view) if self.parameters[name].is_complex() else view

    def views(self, vector: np.ndarray) -> Tensors:
        """Return a view of a vector for each parameter."""
        return {slot.name: self._view(slot.name, vector[slot.span]) for slot in self.layout.slots}


@torch.no_grad()
def pack(views: Tensors, tensors: Tensors, factor: float = 1.0) -> None:
    """Write some tensors, times a `factor`, into the `views` of a vector. The other views get zeros."""
    for name, view in views.items():
        if name not in tensors:
            as_real(view).fill_(NOTHING)
        elif factor == 1:
            view.copy_(tensors[name])
        else:
            torch.mul(tensors[name].to(view), factor, out=view)


class StrategyExchange:
    """The `strategy` that `making` makes for some `vectors`. Collective to make."""

    rate = 1.0  # that the strategy is told

    def __init__(
        self,
        world: World,
        making: Callable[..., Strategy],
        vectors: FlatVectors,
        updating: Callable[..., UsersUpdate] = UsersUpdate,
    ):
        self.vectors = vectors
        self.parameters = vectors.parameters
        self.traffic = Traffic()
        world = self.traffic.around(world)
        self.strategy = strategy = making(world, vectors.layout, updating, seed=0, dtype=vectors.dtype)
        if strategy.part is not None or not strategy.keeps_gradients or strategy.own_pace:
            raise self._unfit("is sharded or asynchronous", "one in which all ranks take each step with a whole model")
        if getattr(strategy, "_draws", False):  # the loop's optimiser would go on for a rank that sits out
            raise self._unfit("has a share", "that all ranks train in each round; omit share")
        self._update = cast(UsersUpdate, strategy.update)
        self._update.moves = not strategy.alike
        self._is_custom = not is_ours(type(strategy))
        self._gradients = vectors.views(strategy.gradients)
        self._values = vectors.views(strategy.values) if strategy.values.size else {}

    def begin(self, step: int) -> None:
        """Prepare the strategy for a step, from 0."""
        self.traffic.steps += 1
        with self.traffic:
            self.strategy.begin(step)

    def sum_gradients(self, own: Tensors, factor: float, used: Collection[str], loss_sum: float) -> Tensors:
        """Exchange this rank's gradients, times a `factor`. Return views of the result for the `used`. Collective."""
        strategy = self.strategy
        pack(self._gradients, own, factor)
        if self._is_custom:
            pack(self._values, self.vectors.parameters)
        before = self._is_custom and hash_of([strategy.masters])
        self._step(0.0 if isinstance(strategy, Allreduce) else loss_sum)
        applied, self._update.applied = self._update.applied, []
        if not applied and not np.isfinite(self.exchanged.loss_sum):
            strategy.gradients[...] = np.nan
        elif [lr for _, lr in applied] != [1] or before != (self._is_custom and hash_of([strategy.masters])):
            raise self._unfit("updates the model its own way", "one call of update.apply(gradients, lr), or OwnModels")
        elif applied[0][0] is not strategy.gradients:
            strategy.gradients[...] = applied[0][0]
        return {name: self._gradients[name].detach() for name in used}  # a program may replace their `data`

    @torch.no_grad()
    def _take_change(self) -> None:
        """Write into the gradients what the program has subtracted from the parameters since the last exchange."""
        for name, parameter in self.vectors.parameters.items():
            change, before = self._gradients[name], self._values[name].to(parameter.dtype)
            torch.sub(before.to(change), parameter.to(change), out=change)

    def mix_models(self, loss_sum: float) -> None:
        """Give the strategy what this step has changed in the parameters, and give them its result. Collective."""
        self._take_change()
        self._step(loss_sum if np.isfinite(loss_sum) else 0.0)  # else this rank would not come to the exchange
        self._publish()

    def adopt_change(self) -> None:
        """Give this rank's model in the strategy what the program has changed after `mix_models`."""
        self._take_change()
        self.strategy.masters -= self.strategy.gradients
        self.strategy.publish()
        self._publish()

    def _step(self, loss_sum: float) -> None:
        with self.traffic:
            self.strategy.passed(loss_sum, 0.0)
            self.exchanged: Exchanged = self.strategy.step(self.rate)[0]

    def _publish(self) -> None:
        pack(self.vectors.parameters, self._values)

    def state(self) -> dict[str, np.ndarray]:
        """Return what the strategy keeps from step to step."""
        found = self.strategy.state() | self.strategy.own_state()
        return {name: array for name, array in found.items() if name != "values" or not self.strategy.alike}

    def load_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Continue from a `state`. Collective."""
        self.strategy.load_state({"values": self.strategy.masters, **state})
        if not self.strategy.alike:
            self._publish()

    def summary(self, world: World) -> dict[str, Any]:
        """Return the algorithms and the bytes of a step. Collective."""
        return {"algorithm": self.strategy.algorithms, **count_bytes(world, [self.traffic])}

    def close(self) -> None:
        """Free the strategy's plans. Collective."""
        self.strategy.close()

    def _unfit(self, fault: str, expected: str) -> UsageError:
        return UsageError(f"strategy {type(self.strategy).__name__} {fault}: a PyTorch loop expects {expected}")
