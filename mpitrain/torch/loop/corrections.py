"""The gossips that correct their steps, around a user's optimiser.

They need more than the optimiser's change: its kind and its rate, and some change the gradients before it.

    at the end of a pass            .grad += offset; so the program clips the corrected gradient, as a `Trainer` does
    when an optimiser steps         that gradient is added to the sum that the ranks mix; `gossip` limits the step of
                                    SGD, and lengthens that of Adam and its like

Nobody can know whether a program will clip, so `gossip` tracks the gradients with any optimiser.
"""

import math
from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, cast

import numpy as np
import torch

from mpitrain.ops.norm import sum_of_squares
from mpitrain.optim import SGD
from mpitrain.parallel.strategies.gossip import CorrectedGossip
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.torch.loop.batch_norm import GossipedNorms, norms_among
from mpitrain.torch.loop.exchange import FlatVectors, StrategyExchange, Tensors, UsersUpdate
from mpitrain.torch.loop.longer_steps import LongerTorchSteps, normalises
from mpitrain.torch.loop.objects import Objects, parameters_of
from mpitrain.torch.loop.values import as_real
from mpitrain.world import World


def corrects_steps(making: Maker) -> bool:
    """Return whether `making` makes a strategy that needs a `CorrectedExchange`."""
    return getattr(making.kind, "traits", Traits()).corrects_steps


class UsersStep(UsersUpdate):
    """The update of a strategy that is told the true rate. The user's `optimisers` have already applied that."""

    def __init__(self, optimisers: Collection[Any], **options: Any):
        super().__init__(**options)
        self.optimisers = optimisers
        self.has_stepped = False

    @property
    def groups(self) -> list[dict[str, Any]]:
        """The groups of parameters of all optimisers."""
        return [group for one in self.optimisers for group in one.param_groups]

    @property
    def plain(self) -> SGD | None:
        """Our SGD with the settings of the optimisers, if all are PyTorch's SGD with the same momentum."""
        if any(type(one) is not torch.optim.SGD for one in self.optimisers):
            return None
        settings = {(group["momentum"], group["nesterov"]) for group in self.groups}
        return SGD(np.empty(0), *settings.pop()) if len(settings) == 1 else None

    @property
    def normalises(self) -> bool:
        """Whether larger gradients make no optimiser's steps longer."""
        return bool(self.optimisers) and all(map(normalises, self.optimisers))

    @property
    def is_adam(self) -> bool:
        """Whether all optimisers are PyTorch's Adam or AdamW, with a first moment."""
        are_adam = {type(one) for one in self.optimisers} <= {torch.optim.Adam, torch.optim.AdamW}
        return are_adam and self.normalises and all(group["betas"][0] > 0 for group in self.groups)

    def norm_of(self, vector: np.ndarray) -> float:
        """Return the norm of a vector like the values."""
        return math.sqrt(sum_of_squares(vector).item())

    def apply(self, gradients: np.ndarray, lr: float) -> bool:
        return super().apply(gradients, 1.0) and self.has_stepped


class CorrectedExchange(StrategyExchange):
    """The exchange of a gossip that corrects its steps, beside a loop's `objects`. Collective."""

    def __init__(self, world: World, making: Maker, vectors: FlatVectors, objects: Objects, microbatches: int):
        super().__init__(world, making, vectors, partial(UsersStep, objects.optimisers.values()))
        self._users = cast(UsersStep, self.strategy.update)
        self._names = {parameter: name for name, parameter in vectors.parameters.items()}
        self._made: list[torch.Tensor] = []  # the parameters whose gradient is only the offset
        self._gossip = self.strategy if isinstance(self.strategy, CorrectedGossip) and world.size > 1 else None
        self._longer: LongerTorchSteps | None = None
        self._norms: GossipedNorms | None = None
        if self._gossip is not None:
            if self._gossip.offset is None:
                self._gossip.track_gradients()
            if norms := norms_among(objects.layers()):
                self._norms = GossipedNorms(norms, self._gossip, microbatches)
            self._gossip.gradients[...] = 0  # the signal of longer steps also reads those that no pass has made
            self._longer = LongerTorchSteps(self._gossip, vectors)
        self._offsets: Tensors = {}
        if (offset := getattr(self.strategy, "offset", None)) is not None:
            self._offsets = vectors.views(offset.vector)
            self._gradient_sums = vectors.views(offset.gradient_sum)

    def begin(self, step: int) -> None:
        super().begin(step)
        self._corrected: set[str] = set()  # the gradients of the last pass, which are kept in the strategy's
        self._summed: set[str] = set()  # a gradient counts once in a step, however often its optimiser steps
        self._waiting: Any = None  # the optimiser whose closure is about to make a pass
        self._users.has_stepped = False
        self._note_rate()
        if self._norms is not None:
            self._norms.statistics.begin()

    def in_pass(self, loss_scale: float) -> AbstractContextManager[None]:
        """Return the context of a pass whose losses are `loss_scale` times as large."""
        return nullcontext() if self._norms is None else self._norms.in_pass(loss_scale)

    def mix_models(self, loss_sum: float) -> None:
        self._leave_optimisers()
        if self._gossip is not None and (longer := self._gossip.longer_steps) is not None and self._summed:
            norm = self._users.norm_of(self._gossip.gradients)
            longer.compare(self._gossip.gradients, norm)
            longer.measure_signal(self._gossip.gradients, norm, self._users.norm_of)
        with nullcontext() if self._norms is None else self._norms.with_running():
            super().mix_models(loss_sum)

    def _note_rate(self) -> None:
        self.rate = max((float(group.get("lr") or 0) for group in self._users.groups), default=1.0)

    def drop_made_gradients(self) -> None:
        """Set those `.grad` to None that no backward has made."""
        while self._made:
            self._made.pop().grad = None

    @torch.no_grad()
    def correct(self, loss: float, scale: float) -> None:
        """Add the offsets to the gradients of a pass with this `loss`. They are `scale` times too large."""
        self._corrected = set()
        for name, offset in self._offsets.items():
            parameter = self.parameters[name]
            if parameter.grad is None:
                if not (parameter.requires_grad and offset.any()):
                    continue
                parameter.grad = torch.zeros_like(parameter)  # other ranks use this parameter
                self._made.append(parameter)
            parameter.grad.add_(offset.to(parameter.grad), alpha=scale)
            torch.div(parameter.grad.to(offset), scale, out=self._gradients[name])
            self._corrected.add(name)
        if self._waiting is not None:
            self._take_gradients(self._waiting, loss, scale)
            self._waiting = None

    def before_step(self, optimiser: Any, loss: float, has_closure: bool) -> None:
        """Prepare for the step of an optimiser: down the gradients of a `loss`, or those that its closure makes."""
        self._note_rate()
        if getattr(optimiser, "found_inf", False):  # a fused optimiser unscales, and skips the step, by itself
            return
        self._users.has_stepped = True
        if has_closure:
            self._waiting = optimiser
        else:
            scale = getattr(optimiser, "grad_scale", None)
            self._take_gradients(optimiser, loss, 1.0 if scale is None else float(scale))
        if self._longer is not None:
            self._longer.around_step(optimiser)

    def close(self) -> None:
        self._leave_optimisers()
        super().close()

    def _leave_optimisers(self) -> None:
        if self._longer is not None:
            self._longer.leave()

    @torch.no_grad()
    def _take_gradients(self, optimiser: Any, loss: float, scale: float) -> None:
        """Limit an optimiser's step, and add the corrected gradients of its parameters to their sums."""
        if self._gossip is not None and self._gossip.limit.limit:
            self._gossip.limit.loss = loss
            self._limit_step(self._gossip, optimiser, scale)
        for name in (self._corrected - self._summed).intersection(map(self._names.get, parameters_of(optimiser))):
            self._summed.add(name)
            as_real(self._gradients[name]).nan_to_num_(0, 0, 0)  # the program may have repaired its `.grad`
            self._gradient_sums[name].add_(self._gradients[name])

    def _limit_step(self, gossip: CorrectedGossip, optimiser: Any, scale: float) -> None:
        """Shorten the gradients, which are `scale` times too large, as much as the strategy says."""
        rated = [(float(group["lr"]), one.grad) for group in optimiser.param_groups for one in group["params"]]
        rated = [(lr, gradient) for lr, gradient in rated if gradient is not None]
        promised = sum(lr * (torch.linalg.vector_norm(gradient).double() / scale) ** 2 for lr, gradient in rated)
        if (share := gossip.share_of_step(float(promised))) < 1:
            for _, gradient in rated:
                gradient.mul_(share)
