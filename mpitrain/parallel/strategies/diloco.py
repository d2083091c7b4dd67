"""DiLoCo: ranks train by themselves for long, with an optimiser of their own. What they have learnt on average is the
gradient of an outer optimiser, Nesterov's, which moves the model from which all go on.

    difference = start - mean of all models
    velocity   = momentum * velocity + difference
    start      = start - outer_lr * (difference + momentum * velocity)

The model is exchanged in fragments, one after the other, and each travels while the next step is computed. What a rank
learns in that step is kept. Fragments are cut from the whole model, so they are the same on any mesh.

    Douillard et al., DiLoCo: distributed low-communication training of language models, 2023
    Douillard et al., Streaming DiLoCo with overlapping communication, 2025
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from mpitrain.base.array import Array
from mpitrain.data import share
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import drop_tiny
from mpitrain.parallel.compressors import Compressor, compressor_for
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.pieces import ShardLayout, held_before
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
    _more_vectors = 4
    recipe: ClassVar[Mapping[str, Any]] = {"optimiser": "adamw", "lr": 1e-3, "weight_decay": 0.01}
    _anchors = ("start", "sent")  # earlier states of the masters, which follow weights that a program loads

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
        held = layout.source if isinstance(layout, ShardLayout) else layout
        whole = held._whole or held
        count = 1 if compress is not None else min(fragments, every, max(1, whole.size))
        self.fragments = [_held_of(share(whole.size, number, count), whole, layout) for number in range(count)]
        self._plans_of = [
            [world.plan("allreduce", self.message[span], op="mean", algorithm=algorithm) for span in spans]
            for spans in self.fragments
        ]
        self.plans = [plan for plans in self._plans_of for plan in plans]
        self._under_way: list[Work] = []
        self._has_loaded = False

    def begin(self, step: int) -> None:
        super().begin(step)
        if self._has_loaded and self.feedback is None and (fragment := self._due(step)) is not None:
            self._set_out(fragment)  # once more, since the stored run may have had other fragments
        self._has_loaded = False

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        self._has_mixed = self._due(self.number) is not None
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
        for span in self.fragments[fragment]:
            self.sent[span] = self.masters[span]
            self.message[span] = self.start[span] - self.sent[span]
        if self.feedback is None:
            self._under_way = [plan.start() for plan in self._plans_of[fragment]]
        else:
            self.message[...] = self.feedback.mean(self.message)

    def _arrive(self, fragment: int) -> None:
        """The outer step; this rank's model goes on from there with what it has learnt meanwhile."""
        self._settle()
        for span in self.fragments[fragment]:
            difference, velocity, start = self.message[span], self.velocity[span], self.start[span]
            velocity *= self.momentum
            velocity += difference
            drop_tiny(velocity)
            start -= self.outer_lr * (difference + self.momentum * velocity)
            self.masters[span] += start - self.sent[span]

    def _settle(self) -> None:
        """What is under way has arrived."""
        while self._under_way:
            self._under_way.pop(0).wait()

    def own_state(self) -> dict[str, Array]:
        self._settle()
        return super().own_state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        self._settle()
        super().load_state(state)
        self._has_loaded = True

    def close(self) -> None:
        self._settle()
        super().close()


def _held_of(fragment: range, whole: Layout, layout: Layout) -> list[slice]:
    """Return the ranges of a rank's vector that belong to a `fragment` of the `whole` model's elements."""
    if isinstance(layout, ShardLayout):
        return [
            span for span in map(layout.part.of, _held_of(fragment, whole, layout.source)) if span.start < span.stop
        ]
    offsets = {slot.name: slot.offset for slot in whole.aligned(1).slots}
    spans: list[slice] = []
    for slot in layout.slots:
        shape = whole.parameters[slot.name].shape
        if not (size := math.prod(slot.shape)):
            continue
        within = (min(max(0, at - offsets[slot.name]), math.prod(shape)) for at in (fragment.start, fragment.stop))
        start, stop = (held_before(slot.cut, shape, at) for at in within)
        if start < stop:
            span = slice(slot.offset + start, slot.offset + stop if stop < size else layout._end(slot))
            spans.append(slice(spans.pop().start, span.stop) if spans and spans[-1].stop == span.start else span)
    return spans
