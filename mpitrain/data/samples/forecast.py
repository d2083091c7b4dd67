"""What the samples of a forecast hold: which variables, at which steps, in which channels.

    --lead 2 --history 2 --rollout 3        steps    i . i . t . t . t        i: an input, t: a target

    inputs     (samples, *space, history x varying + constants)      the oldest step first, the constants last
    targets    (samples, *space, targets), or (samples, *space, rollout, targets) for a rollout of more than 1

A variable has one mean and one deviation, as an input and as a target. So an output can be the next input as it is.
"""

from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

import numpy as np


class Variable(NamedTuple):
    """A variable of a simulation. Its `unit` is empty if the file names none."""

    name: str
    unit: str = ""


def duration_text(time: float, unit: str) -> str:
    """Return a time with its unit, such as "1 day" or "12 hours"."""
    is_one = f"{time:g}" == "1" and unit.endswith(("steps", "years", "months", "days", "hours", "minutes", "seconds"))
    return f"{time:g} {unit[:-1] if is_one else unit}".rstrip()


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The variables and the steps of a forecast, as a schema stores them.

    Attributes:
        lead: The steps of the data from the newest input to the first target, and between two inputs or targets.
        history: The number of steps in the inputs.
        rollout: The number of steps in the targets.
        varying: The inputs that change with time.
        constants: The inputs that do not.
        targets: The variables to predict.
        step: The time between two steps of the data.
        step_unit: Its unit, such as "hours". It is "steps" if the data have no times, and empty if these have no unit.
        rises: For each axis of space that has a coordinate, whether that rises.
    """

    lead: int
    history: int = 1
    rollout: int = 1
    varying: tuple[Variable, ...]
    constants: tuple[Variable, ...] = ()
    targets: tuple[Variable, ...]
    step: float = 1.0
    step_unit: str = "steps"
    rises: dict[str, bool] = field(default_factory=dict, hash=False)

    @property
    def channels(self) -> tuple[Variable, ...]:
        """The variable in each channel of the inputs."""
        return self.varying * self.history + self.constants

    @property
    def newest(self) -> tuple[int | None, ...]:
        """For each target, the channel of the inputs that holds its newest value; None if it is no input."""
        first = (self.history - 1) * len(self.varying)
        return tuple(first + self.varying.index(one) if one in self.varying else None for one in self.targets)

    def masked(self, inputs: Any, outputs: Any) -> Any:
        """Return the `outputs` for some raw `inputs`, with NaN where the newest input of a target is missing.

        The loss has never counted such places as land, so that the outputs there mean nothing.
        """
        is_input = np.array([channel is not None for channel in self.newest])
        missing = np.isnan(inputs[..., [channel or 0 for channel in self.newest]]) & is_input
        return np.where(missing[..., np.newaxis, :] if outputs.ndim > inputs.ndim else missing, np.nan, outputs)

    def lead_time(self, predictions: int = 1) -> str:
        """Return how far ahead so many predictions in a row reach, such as "12 hours"."""
        return duration_text(predictions * self.lead * self.step, self.step_unit)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields, for JSON."""
        return asdict(self)

    @classmethod
    def from_dict(cls, content: dict[str, Any]) -> "Forecast":
        """Return the forecast of `content`, which is `to_dict` after a way through JSON."""
        fields = dict(content)
        for key in ("varying", "constants", "targets"):
            fields[key] = tuple(Variable(*one) for one in content[key])
        return cls(**fields)
