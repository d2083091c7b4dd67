"""The keys of a schema that describe arrays, fields and forecasts.

Every axis of a field has a role: time, space, member or channel.

    state(member, time, lat, lon, feature)    -->    samples of shape (lat, lon, channels)

Each member is a simulation of its own. Each entry of a channel axis is a channel, named such as `state[q]`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.samples.forecast import Forecast

ROLES = ("time", "space", "member", "channel")


class Axis(NamedTuple):
    """An axis of the data that a run has learnt from.

    Attributes:
        name: Its name in the files; dim_0, dim_1, ... if it has none.
        role: One of `ROLES`.
        unit: That of its coordinate, if any.
        direction: X, Y or Z, if that is known.
        rises: Whether its coordinate rises; None if it has none, or an unsorted one.
        entries: The labels of a channel axis.
        positive: Of levels: "up" or "down", if the file says which way their numbers grow.
        checksums: Of its labels as they stand, and sorted; empty if it has none. So another order of them is known.
    """

    name: str
    role: str
    unit: str = ""
    direction: str = ""
    rises: bool | None = None
    entries: tuple[str, ...] = ()
    positive: str = ""
    checksums: tuple[int, ...] = ()


@dataclass(frozen=True)
class FieldAxes:
    """The axes of some data.

    Attributes:
        axes: Each, with its role.
        channels: For each array with channel axes, its name and theirs.
        units: Of data without a lead: the name and the unit of each array that has one.
        levels: For each array on a single level: its name, and the name, the value and the unit of that coordinate.
        constants: Of data without a lead: the inputs that are the same in all steps.
    """

    axes: tuple[Axis, ...] = ()
    channels: tuple[tuple[str, tuple[str, ...]], ...] = ()
    units: tuple[tuple[str, str], ...] = ()
    levels: tuple[tuple[str, str, float, str], ...] = ()
    constants: tuple[str, ...] = ()

    @property
    def has_labels(self) -> bool:
        """Whether a unit, a coordinate or a time says that the arrays are quantities."""
        return bool(self.units) or any(axis.role == "time" or axis.unit or axis.checksums for axis in self.axes)

    def with_role(self, role: str) -> list[Axis]:
        """Return the axes that have this role."""
        return [axis for axis in self.axes if axis.role == role]

    def channel_axes(self, array: str) -> list[Axis]:
        """Return the channel axes of an array."""
        by_name = {axis.name: axis for axis in self.axes}
        return [by_name[name] for name in dict(self.channels).get(array, ())]

    def entries(self, array: str) -> list[str]:
        """Return the name of each channel of an array. Without a channel axis, that is the array's name."""
        labels = [axis.entries for axis in self.channel_axes(array)]
        return [f"{array}[{','.join(entry)}]" for entry in product(*labels)] if labels else [array]

    def entries_of(self, arrays: Iterable[str]) -> tuple[str, ...]:
        """Return the `entries` of several arrays, one array after the other."""
        return tuple(entry for array in arrays for entry in self.entries(array))

    def arrays_of(self, entries: Iterable[str]) -> list[str]:
        """Return the arrays that hold the channels with these names, each once."""
        holders = {entry: array for array, _ in self.channels for entry in self.entries(array)}
        return list(dict.fromkeys(holders.get(entry, entry) for entry in entries))

    def described(self) -> str:
        """Return the roles in words, such as "time (time), space (lat, lon)"."""
        groups = ((role, [axis.name for axis in self.with_role(role)]) for role in ROLES)
        return ", ".join(f"{role} ({listed(names)})" for role, names in groups if names)

    @classmethod
    def from_dict(cls, content: Mapping[str, Any]) -> "FieldAxes":
        """Return the axes of `content`, which is `dataclasses.asdict` of them after a way through JSON."""
        axes = (Axis(*axis) for axis in content["axes"])
        return cls(
            tuple(axis._replace(entries=tuple(axis.entries), checksums=tuple(axis.checksums)) for axis in axes),
            tuple((array, tuple(names)) for array, names in content["channels"]),
            tuple((array, unit) for array, unit in content.get("units", ())),
            tuple(map(tuple, content.get("levels", ()))),
            tuple(content.get("constants", ())),
        )


def stated_roles(text: str | None) -> dict[str, str]:
    """Return the role of each axis that `--axes` names. Raise `UsageError` if the text is not of that form."""
    roles: dict[str, str] = {}
    for pair in text.split(",") if text else ():
        name, _, role = (word.strip() for word in pair.rpartition("="))
        if not name or role not in ROLES or name in roles:
            raise UsageError(
                f"--axes {text}: expected each axis once, with one of the roles {listed(ROLES)}, as in "
                f"level=channel,step=time"
            )
        roles[name] = role
    if len(times := [name for name, role in roles.items() if role == "time"]) > 1:
        raise UsageError(f"--axes {text}: {listed(times)} are both time, expected one; make the other a member")
    return roles


def _forecast_from(content: dict[str, Any]) -> "Forecast":
    from mpitrain.data.samples.forecast import Forecast  # other runs do not load it

    return Forecast.from_dict(content)


@dataclass(frozen=True, kw_only=True)
class FieldKeys:
    """The part of a `Schema` that the readers of arrays, fields and forecasts own."""

    inputs: tuple[str, ...] = ()
    """The names of the arrays that are inputs."""

    axes: tuple[str, ...] = ()
    """The names of the axes of an input, as NetCDF has them."""

    field_axes: FieldAxes | None = field(default=None, metadata={"to_json": asdict, "from_json": FieldAxes.from_dict})
    """The role of each axis of arrays. None: they are read as in 0.5.0, by their names and places."""

    forecast: "Forecast | None" = field(default=None, metadata={"to_json": asdict, "from_json": _forecast_from})
    """The variables with their units, and the steps, of data that were read with `lead`; None for others."""

    missing_with: tuple[int | None, ...] = ()
    """For each target of a field, a channel of the inputs without which it was never there, or None."""

    field_rules: int = field(default=0, repr=False, metadata={"key": "_field_rules"})
    """The version of the rules by which the parts and the times of several files were found; 0 up to 0.6.0."""

    @property
    def known_axes(self) -> FieldAxes:
        """The `field_axes`; empty ones if none are stored."""
        return self.field_axes or FieldAxes()

    @property
    def rollout(self) -> int:
        """The number of steps in the targets; 1 unless the data are a forecast."""
        return self.forecast.rollout if self.forecast else 1

    @property
    def input_names(self) -> list[str]:
        """The names of the `inputs`; of a forecast, the variable in each channel of the inputs of a whole rollout."""
        if self.forecast is None:
            return list(self.inputs)
        return [self.forecast.channels[channel].name for channel in self.forecast.rollout_channels]

    @property
    def mask_channels(self) -> tuple[int | None, ...]:
        """For each target, the channel of the inputs without which it is not predicted; empty if there is none."""
        channels = self.missing_with or (self.forecast.newest if self.forecast else ())
        return channels if any(channel is not None for channel in channels) else ()

    def masked(self, inputs: Any, outputs: Any, fill: Any = np.nan) -> Any:
        """Return the `outputs` for some raw `inputs`, with `fill` in the cells that are not predicted, such as land."""
        if not (channels := self.mask_channels):
            return outputs
        has_input = np.array([channel is not None for channel in channels])
        missing = np.isnan(inputs[..., [channel or 0 for channel in channels]]) & has_input
        return np.where(missing[..., np.newaxis, :] if outputs.ndim > inputs.ndim else missing, fill, outputs)
