"""Between nodes, gradients travel while the rank's last backward still runs, in buckets as in DistributedDataParallel.

The buckets, their order and their numbers do not depend on when they are sent. So the bits do not either, and each rank
decides for itself what it can send early. They have a world of their own, since a rank without a last backward sends
later than the others, and the program may call a collective meanwhile.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import cast

import numpy as np
import torch

from mpitrain.parallel import Strategy
from mpitrain.torch.loop.exchange import Allreduce, FlatVectors, StrategyExchange, Tensors, pack
from mpitrain.torch.loop.values import array_of
from mpitrain.training.checks.hardware import hash_of
from mpitrain.world import World

BUCKET_BYTES = 1 << 20


class OverlappedExchange(StrategyExchange):
    """An allreduce that can begin during a backward. The `vectors` should be in its order. Collective to make."""

    def __init__(self, world: World, making: Callable[..., Strategy], vectors: FlatVectors):
        self._world = world.split(0, world.rank) or world
        super().__init__(self._world, partial(making, bucket_bytes=BUCKET_BYTES), vectors)
        self._unused = set[str]()  # so far; no bucket waits for these
        self._late = set[str]()  # they have changed after they were sent, so they now wait for the backward's end
        self._is_first = True
        self._begin_pass()

    def _begin_pass(self) -> None:
        self._packed: dict[str, tuple[torch.Tensor, int] | None] = {}  # each gradient, and its hash then
        self._unsent = list(self.vectors.parameters)[::-1]
        self._is_stale = False

    @contextmanager
    def sending(self, factor: float) -> Iterator[None]:
        """Send gradients, times a `factor`, as a block's backward completes them."""
        parameters = self.vectors.parameters
        idle = [name for name, one in parameters.items() if name in self._unused or not one.requires_grad]
        self._packed = dict.fromkeys(idle)
        pack({name: self._gradients[name] for name in idle}, {})
        self._is_stale = True  # if the backward fails, and the program goes on
        with ExitStack() as hooks:
            for name, one in parameters.items():
                if one.requires_grad and name not in self._late:
                    hooks.enter_context(one.register_post_accumulate_grad_hook(partial(self._take, name, factor)))
            yield
        self._is_stale = False
        for name, packed in self._packed.items():
            gradient = parameters[name].grad
            if gradient is not (packed and packed[0]) or (packed and hash_of([array_of(packed[0])]) != packed[1]):
                self._is_stale = True
                self._late |= set() if packed is None else {name}

    def _take(self, name: str, factor: float, parameter: torch.Tensor) -> None:
        if name not in self._packed and (gradient := parameter.grad) is not None and not gradient.is_sparse:
            pack({name: self._gradients[name]}, {name: gradient}, factor)
            self._packed[name] = gradient, hash_of([array_of(gradient)])  # a write to `.data` changes no version
            with np.errstate(over="ignore", invalid="ignore"):
                self._send_packed()

    def _send_packed(self) -> None:
        while self._unsent and self._unsent[-1] in self._packed:
            with self.traffic:
                if len(self._unsent) == len(self._gradients):
                    self.strategy.scored(0.0, 0.0)
                self.strategy.finished(self._unsent.pop())

    def finish(self, own: Tensors, factor: float) -> Tensors | None:
        """Send the rest of this rank's gradients, and return views of the sums. Collective.

        Return None on a rank where a gradient has changed after it was sent; all must then sum them again.
        """
        pack({name: view for name, view in self._gradients.items() if name not in self._packed}, own, factor)
        self._packed = dict.fromkeys(self._gradients)
        self._send_packed()
        self.exchanged = cast(Allreduce, self.strategy).finish()
        is_stale = self._is_stale
        if own:
            self._unused = (self._gradients.keys() if self._is_first else self._unused) - own.keys()
            self._is_first = False
        self._begin_pass()
        return None if is_stale else self._gradients

    def close(self) -> None:
        super().close()
        self._world.close()
