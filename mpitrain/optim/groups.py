"""Groups of parameters with a learning rate or a weight decay of their own."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from mpitrain.base.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.optim.optimiser import Optimiser


class ParameterGroup(NamedTuple):
    """Settings for some parameters: `Trainer(..., groups=[ParameterGroup("head", lr_scale=10)])`.

    If several groups set the same for one parameter, the last one wins.

    Attributes:
        patterns: Which parameters: one pattern or several, as for `freeze`.
        lr_scale: Their learning rate is this many times the trainer's, in every step. Default: 1.
        weight_decay: Their weight decay. Default: the optimiser's.
    """

    patterns: str | Sequence[str]
    lr_scale: float | None = None
    weight_decay: float | None = None


class Segment(NamedTuple):
    """A range of the flat vector whose parameters have the same settings, and the optimiser of that range."""

    span: slice
    lr_scale: float
    optimiser: Optimiser


class GroupedOptimiser(Optimiser):
    """Steps each segment of `values` with its own optimiser. Its state is that of one optimiser for the whole vector,
    so checkpoints do not depend on the groups."""

    def __init__(self, values: Array, segments: Sequence[Segment]):
        super().__init__(values)
        self.segments = segments
        for span, _, optimiser in segments:
            for name, array in optimiser.state().items():
                if array.shape not in ((), values[span].shape):
                    raise UsageError(
                        f"groups: {type(optimiser).__name__} keeps {name} of shape {array.shape}, expected only "
                        f"numbers "
                        f"and vectors like its values; omit the groups"
                    )

    def _takes_argument(self, name: str) -> bool:
        return any(one.optimiser._takes_argument(name) for one in vars(self).get("segments", ()))

    def _why_in_vain(self, name: str) -> str:
        return "each group of parameters has its own; set it for those of its `segments`"

    def step(self, gradients: Array, lr: float, scale: float | Array = 1.0, copy: Array | None = None) -> None:
        for span, lr_scale, optimiser in self.segments:
            optimiser.step(gradients[span], lr * lr_scale, scale, None if copy is None else copy[span])

    def state(self) -> dict[str, Array]:
        """Return the segments' vectors, joined in new memory, and the numbers that they all keep."""
        states = [segment.optimiser.state() for segment in self.segments]
        join = namespace(self.values).concatenate
        return {name: join([one[name] for one in states]) if first.ndim else first for name, first in states[0].items()}

    def load_state(self, state: Mapping[str, Array]) -> None:
        for span, _, optimiser in self.segments:
            optimiser.load_state({name: array[span] if array.ndim else array for name, array in state.items()})
