"""DiLoCo: ranks train by themselves for long, with an optimiser of their own. What they have learnt on average is the
gradient of an outer optimiser, Nesterov's, which moves the model from which all go on.

    difference = start - mean of all models
    velocity   = momentum * velocity + difference
    start      = start - outer_lr * (difference + momentum * velocity)

The model is exchanged in fragments, one after the other, and each travels while the next step is computed. What a rank
learns in that step is kept.

    Douillard et al., DiLoCo: distributed low-communication training of language models, 2023
    Douillard et al., Streaming DiLoCo with overlapping communication, 2025
"""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from mpitrain.array import Array
from mpitrain.data import share
from mpitrain.nn.layout import Layout
from mpitrain.parallel.compressors import Compressor, compressor_for
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.update import Update
from mpitrain.world import Work, World


class DiLoCo(OwnModels):
    """Streaming DiLoCo: local steps, and an outer optimiser with Nesterov momentum on the mean change of the models.

    The model is cut into `fragments`, and each is exchanged once in `every` steps. With `compress`, the whole model is
    exchanged at once, and the ranks wait for it.
    """

    collectives = ("allreduce",)
    kept = ("start", "velocity", "sent", "message")
    recipe: ClassVar[Mapping[str, Any]] = {"optimiser": "adamw", "lr": 1e-3, "weight_decay": 0.01}

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        every: int = 20,
        fragments: int = 4,
        outer_lr: float = 0.7,
        momentum: float = 0.9,
        algorithm: str = "auto",
        compress: Callable[[Layout, int], Compressor] | None = None,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.every, self.outer_lr, self.momentum = every, outer_lr, momentum
        self.start, self.velocity = self.masters.copy(), self.masters * 0
        self.sent = self.masters.copy()  # this rank's model when its fragments set out
        self.message = world.empty(layout.count, self.masters.dtype)
        self.message[...] = 0
        if compress is not None:
            self.feedback = ErrorFeedback(world, compressor_for(compress, layout, world.rank), self.masters)
        count = 1 if compress is not None else min(fragments, every, max(1, layout.size))
        spans = [share(layout.size, number, count) for number in range(count)]
        self.fragments = [slice(layout.position(span.start), layout.position(span.stop)) for span in spans]
        self.plans = [
            world.plan("allreduce", self.message[span], op="mean", algorithm=algorithm) for span in self.fragments
        ]
        self._under_way: Work | None = None

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        with self.exchanging():
            if (fragment := self._due(self.number)) is not None:  # it set out a step ago
                self._arrive(fragment)
            if (fragment := self._due(self.number + 1)) is not None:
                self._set_out(fragment)
        return moved

    def _due(self, step: int) -> int | None:
        """The fragment that sets out before this step, if there is one."""
        into, count = step % self.every, len(self.fragments)
        number = -(-into * count // self.every) % count
        return number if step > 0 and number * self.every // count == into else None

    def _set_out(self, fragment: int) -> None:
        span = self.fragments[fragment]
        self.sent[span] = self.masters[span]
        self.message[span] = self.start[span] - self.sent[span]
        if self.feedback is None:
            self._under_way = self.plans[fragment].start()
        else:
            self.message[...] = self.feedback.mean(self.message)

    def _arrive(self, fragment: int) -> None:
        """The outer step; this rank's model goes on from there with what it has learnt meanwhile."""
        self._settle()
        span = self.fragments[fragment]
        difference, velocity, start = self.message[span], self.velocity[span], self.start[span]
        velocity *= self.momentum
        velocity += difference
        start -= self.outer_lr * (difference + self.momentum * velocity)
        self.masters[span] += start - self.sent[span]

    def _settle(self) -> None:
        """What is under way has arrived."""
        if self._under_way is not None:
            self._under_way.wait()
            self._under_way = None

    def own_state(self) -> dict[str, Array]:
        self._settle()
        return super().own_state()

    def close(self) -> None:
        self._settle()
        super().close()
