"""What the samples of a forecast hold: which variables, at which steps, in which channels.

    --lead 2 --history 2 --rollout 3        steps    i . i . t . t . t        i: an input, t: a target

    inputs     (samples, *space, history x varying + constants)      the oldest step first, the constants last
    targets    (samples, *space, targets), or (samples, *space, rollout, targets) for a rollout of more than 1

A variable has one mean and one deviation, as an input and as a target. So an output can be the next input as it is.
A forcing is a varying input that is no target. For a rollout, the inputs go on with the forcings at each later step.
"""

import re
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

NOT_QUITE_ZERO = 2.0**-24
"""Stands for a normalised input of 0 where 0 means missing. It is the smallest number that float16 has."""


class Variable(NamedTuple):
    """A variable of a simulation, or one entry of its channel axes. Its `unit` is empty if the file names none."""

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
        months: The calendar months of a step; 0 if it has one length, or if that was not stored.
        may_be_mid_month: False if such steps are whole days, so that their dates are not the middles of months.
        changes: For each target, the root mean square of its normalised change in one prediction. Empty up to 0.5.0.
        keeps_missing: A cell that is missing in the newest input is missing in all later inputs of a rollout.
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
    months: int = 0
    may_be_mid_month: bool = True
    changes: tuple[float, ...] = ()
    keeps_missing: bool = False

    @property
    def channels(self) -> tuple[Variable, ...]:
        """The variable in each channel of the inputs."""
        return self.varying * self.history + self.constants

    @property
    def newest(self) -> tuple[int | None, ...]:
        """For each target, the channel of the inputs that holds its newest value; None if it is no input."""
        first = (self.history - 1) * len(self.varying)
        return tuple(first + self.varying.index(one) if one in self.varying else None for one in self.targets)

    @property
    def forcings(self) -> tuple[Variable, ...]:
        """The varying inputs that are not predicted."""
        return tuple(one for one in self.varying if one not in self.targets)

    @property
    def rollout_channels(self) -> list[int]:
        """For each channel of the inputs of a whole rollout, the channel of one step's inputs with that variable."""
        later = [self.varying.index(one) for one in self.forcings]
        return [*range(len(self.channels)), *later * (self.rollout - 1)]

    def marked(self, raw: Any, normalised: Any) -> Any:
        """Return `normalised` inputs that are 0 only where the `raw` ones are missing, if a rollout needs to know."""
        if not self.keeps_missing or self.rollout == 1:
            return normalised
        return np.where((normalised == 0) & ~np.isnan(raw), np.float32(NOT_QUITE_ZERO), normalised)

    def lead_time(self, predictions: int = 1) -> str:
        """Return how far ahead so many predictions in a row reach, such as "12 hours"."""
        step, unit = (self.months, "months") if self.months else (self.step, self.step_unit)
        return duration_text(predictions * self.lead * step, unit)

    @classmethod
    def from_dict(cls, content: dict[str, Any]) -> "Forecast":
        """Return the forecast of `content`, which is `dataclasses.asdict` of it after a way through JSON."""
        fields: dict[str, Any] = dict(content, changes=tuple(content.get("changes", ())))
        fields["step_unit"] = _without_brackets(content.get("step_unit", cls.step_unit))
        for key in ("varying", "constants", "targets"):
            fields[key] = tuple(Variable(name, _without_brackets(unit)) for name, unit in content[key])
        return cls(**fields)


def _without_brackets(unit: str) -> str:
    """Return a stored unit as the file has it. 0.5.0 stored one of NetCDF's type `string` as the text of a list."""
    return re.sub(r"^\['|'\]$", "", unit)
