"""Every axis of a field has a role, which a schema stores: time, space, member or channel.

    state(member, time, lat, lon, feature)    -->    samples of shape (lat, lon, channels)

Each member is a simulation of its own. Each entry of a channel axis is a channel, named such as `state[q]`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any, NamedTuple

from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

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
