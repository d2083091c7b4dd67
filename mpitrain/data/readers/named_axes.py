"""Arrays whose axes have labels, without --lead: which axes of a sample are space, and which are channels.

Where labels, `--axes` or a run say so, that decides. Else `arrays.py` tells them by their places and lengths.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import NamedTuple

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations import axis_roles
from mpitrain.data.readers.simulations.axis_roles import (
    TIMES,
    channels_by_place,
    described_axis,
    direction_of,
    plain_role,
)
from mpitrain.data.readers.simulations.file_sets import File, FileArray
from mpitrain.data.readers.simulations.units import units_differ
from mpitrain.data.readers.simulations.variables import check_levels, field_axes
from mpitrain.data.samples.field_keys import Axis, FieldAxes
from mpitrain.data.samples.protocols import Converted, Rows, SampleKind
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

KIND_OF_SPACE: tuple[SampleKind, ...] = ("features", "series", "images", "images")
FEW_CHANNELS = 16  # of series: so few, before a much longer axis, are taken for the channels


class NamedAxes(NamedTuple):
    """The axes of the arrays of a request.

    Attributes:
        request: It may state their roles, or have those of a run.
        file: Has their labels.
        samples: The axes that number the samples.
        sides: For each input, and then the target, the names and lengths of the axes of one sample.
        inputs: The names of the inputs.
        main: The one of them whose labels the `file` has.
        arrays: Each input and the target, as each of its files has it.
    """

    request: Request
    file: File
    samples: Sequence[str]
    sides: Mapping[str, Mapping[str, int]]
    inputs: Sequence[str]
    main: str
    arrays: Mapping[str, Sequence[FileArray]]

    @property
    def units(self) -> dict[str, str]:
        """The unit of each array that has one."""
        return {name: own[0].unit for name, own in self.arrays.items() if own[0].unit}

    def space(self, kind_by_name: str | None) -> list[Axis] | None:
        """Return the axes of space, in the run's order if there is one; None if nothing but their places tells them."""
        request, sides = self.request, self.sides[self.main]
        if request.preprocessing is not None:
            return None
        every = [described_axis(self.file, axis, "space", size) for axis, size in sides.items()]
        if request.schema is not None:
            self._compare_with_run(every)
            return self._like_the_run(every)
        known = axis_roles.known_roles(request)
        roles = {axis: known.get(axis) or plain_role(self.file, axis) for axis in sides}
        space = [axis for axis in every if roles[axis.name] not in ("channel", "text")]
        if known.keys() & sides.keys():
            if len(space) > 3:
                raise UsageError(
                    f"{request.path}: {self.main} has {len(space)} axes of space, expected at most 3; give the "
                    f"role of one more, as in --axes {min(space, key=lambda axis: sides[axis.name]).name}=channel"
                )
            return space
        if len(space) == len(every):
            if (found := self._space_of_field(every, roles)) is None:
                return None
            space = found
            self._check_other_axes([axis.name for axis in every if axis not in space], roles)
        kind = KIND_OF_SPACE[len(space)] if len(space) <= 3 else None
        suits = kind_by_name in (None, kind) and (not request.kinds or kind in request.kinds)
        if not (kind and suits and (space or len(self.inputs) == 1)):
            return None
        axis_roles.check_versions(request, self.main, {axis.name: sides[axis.name] for axis in space})
        for axis in (axis for axis in every if roles[axis.name] in (*TIMES, "member") and sides[axis.name] > 1):
            request.note(
                f"each sample has the axis {axis.name}, which is taken for {'space' if axis in space else 'channels'}; "
                f"for a sample at each entry, add --axes {axis.name}={self._role_of_samples(roles[axis.name])}"
            )
        return space

    def _space_of_field(self, every: list[Axis], roles: Mapping[str, str]) -> list[Axis] | None:
        """Return the space of a field without a channel axis. Its horizontal axes are never its channels.

        Return None where labels do not say more than the places and lengths of the axes do.
        """
        sides, labels = self.sides[self.main], {axis: self.file.label(axis.name) for axis in every}
        horizontal = [axis for axis in every if axis.direction in ("X", "Y")]
        declared = [axis for axis, label in labels.items() if label.direction in ("X", "Y") or label.has_places]
        surface = horizontal if len(horizontal) == 2 else declared
        having = [{name for name, own in self.sides.items() if axis.name in own} for axis in every]
        if not all(some >= {*self.inputs} for some in having):
            return surface or every
        is_stacked, is_shared = len(self.inputs) > 1, all(len(some) == len(self.sides) for some in having)
        if len(horizontal) == 2 and len(every) <= 3:
            is_map = len(every) == 3 or is_shared or horizontal == declared  # x and y may be mere names of pixels
            return (every if is_stacked else horizontal) if is_map else None
        if len(every) == 1 and not is_stacked and not labels[every[0]].has_places:  # as the columns of a table
            if (
                is_shared
                and len(self.sides) > 1
                and "series" not in self.request.kinds
                and sides[name := every[0].name] > 1
            ):
                self.request.note(f"each entry of {name} is a feature; for a field along it, add --axes {name}=space")
            return None
        if not surface or (is_stacked and len(every) <= 3):
            return None
        if len(every) > 2:
            is_misread = is_stacked or len(every) > 4 or channels_by_place(sides) in [axis.name for axis in surface]
            return surface if is_misread else None
        is_image = len(every) == 2 and (
            len(set(sides.values())) == 1 or (is_shared and min(sides.values()) > FEW_CHANNELS)
        )
        is_field = all(surface[0].name in own for own in self.sides.values()) and not {*TIMES} & {*roles.values()}
        return surface if is_field and not is_image else None

    def _role_of_samples(self, role: str) -> str:
        """Return the role that makes samples of an axis with this one. Only one axis can be the time."""
        return "member" if role == "member" or axis_roles.known_time_axis(self.request) else "time"

    def _check_other_axes(self, others: Sequence[str], roles: Mapping[str, str]) -> None:
        """Raise `UsageError` if a further axis of a map is a time or an ensemble, and too long to be its channels."""
        sides = self.sides[self.main]
        for axis in others:
            if roles[axis] in ("time", "period", "member") and axis != channels_by_place(sides):
                raise UsageError(
                    f"{self.request.path}: each sample of {self.main} has the axis {axis}, expected space and "
                    f"channels; add --axes {axis}={self._role_of_samples(roles[axis])} for a sample at each entry, "
                    f"or {axis}=channel, or {axis}=space"
                )

    def _compare_with_run(self, every: Sequence[Axis]) -> None:
        """Raise `UsageError` for other units or levels than the run's, and for another order of unlabelled channels."""
        request, schema = self.request, self.request.schema
        if schema is None or schema.field_axes is None:
            return
        units = dict(schema.field_axes.units)
        for name, in_run in zip(self.sides, (*schema.inputs, *schema.targets), strict=False):
            check_levels(request, name, in_run, self.arrays[name])
            if units_differ(unit := self.units.get(name, ""), units.get(in_run, "")):
                raise UsageError(
                    f"{request.path}: {name} in {unit!r}, expected {units[in_run]!r} as in the run; convert it"
                )
        for axis in (axis for axis in schema.field_axes.with_role("channel") if not axis.entries):
            for own in (one for one in every if one.name == axis.name or one.direction == (axis.direction or None)):
                axis_roles.check_order(request, axis, own, may_turn=False)

    def _like_the_run(self, every: Sequence[Axis]) -> list[Axis] | None:
        """Return the axes that are the run's space; None unless names or directions tell them all."""
        schema = self.request.schema
        if schema is None or schema.field_axes is None or not schema.field_axes.axes:
            return None
        run = schema.field_axes.with_role("space")
        names, directions = {axis.name for axis in run}, {axis.direction for axis in run} - {""}
        channels = {axis.name for axis in schema.field_axes.with_role("channel")}
        own = [
            axis for axis in every if axis.name in names or (axis.direction in directions and axis.name not in channels)
        ]
        own = list(every) if len(every) == len(run) and not schema.field_axes.with_role("channel") else own
        return axis_roles.matched_axes(self.request, run, own) if len(own) == len(run) else None

    def turned(self, space: Sequence[Axis]) -> list[str]:
        """Return the axes of space that run the other way than the run's."""
        run = axis_roles.space_of_run(self.request) if self.request.schema else list(space)
        return [own.name for axis, own in zip(run, space, strict=True) if axis_roles.is_turned(axis, own)]

    def arranged(self, name: str, rows: Rows, space: Sequence[Axis]) -> Rows:
        """Return an array as (samples, *space, channels), as the run has it. A target may stay as it is."""
        sides, names, turned = self.sides[name], [axis.name for axis in space], self.turned(space)
        whole = {**self.sides[self.main], **sides}
        lacking = [axis for axis in names if axis not in sides]
        if lacking and not (name in self.inputs and sides.keys() <= self.sides[self.main].keys()):
            is_changed = turned or names != [axis for axis in self.sides[self.main] if axis in names]
            if name in self.inputs or (is_changed and len(rows.shape) > len(names) and prod(rows.shape[1:]) > 1):
                raise UsageError(
                    f"{self.request.path}: {name} has the axes ({listed(sides)}), expected {listed(names)} among them, "
                    f"as {self.main} has; rename them, as xarray's rename does"
                )
            return rows
        others = [axis for axis in sides if axis not in names]
        order = [0, *(1 + [*sides, *lacking].index(axis) for axis in (*names, *others))]
        flipped, entries = [1 + names.index(axis) for axis in turned], self._entries(name, others)
        is_plain = not flipped and not lacking and entries is None
        is_alone = self.request.schema is None and len(self.inputs) == len(whole) == 1
        is_mesh = is_alone and any(self.file.label(axis).has_places for axis in names)
        is_row = not (others or is_mesh or name in self.inputs)  # its model decides whether that is a field
        if is_plain and order == sorted(order) and (len(others) == 1 or is_row):
            return rows

        def view(some: np.ndarray) -> np.ndarray:
            if lacking:  # it is repeated along these
                some = some.reshape(*some.shape, *[1] * len(lacking))
                some = np.broadcast_to(some, (*some.shape[: -len(lacking)], *map(whole.__getitem__, lacking)))
            some = np.flip(some.transpose(order), tuple(flipped))
            some = some.reshape(*some.shape[: 1 + len(names)], prod(sides[axis] for axis in others))
            return some if entries is None else some[..., entries]

        if isinstance(rows, np.ndarray) and is_plain and len(others) <= 1:
            return view(rows)
        shift = (
            order[1] - 1 if names and order[1 : 1 + len(names)] == [*range(order[1], order[1] + len(names))] else None
        )
        is_cut_early = shift is not None and not flipped and not lacking and shift <= 1
        return Converted(rows, view, shift if is_cut_early else None)

    def _entries(self, name: str, channels: Sequence[str]) -> list[int] | None:
        """Return which of an array's channels are those of the run; None for all, in their order."""
        schema = self.request.schema
        if schema is None or schema.field_axes is None:
            return None
        in_run = schema.inputs[self.inputs.index(name)] if name in self.inputs else schema.targets[0]
        run = schema.field_axes.channel_axes(in_run)
        if not run or len(run) != len(channels):
            return None
        own = [described_axis(self.file, axis, "channel", self.sides[name][axis]) for axis in channels]
        partners = axis_roles.matched_axes(self.request, run, own)
        chosen = [axis_roles.chosen_entries(self.request, *pair) for pair in zip(run, partners, strict=True)]
        places = np.arange(prod(len(axis.entries) for axis in own)).reshape([len(axis.entries) for axis in own])
        found = places.transpose([own.index(axis) for axis in partners])[np.ix_(*chosen)].ravel().tolist()
        return None if found == list(range(places.size)) else list(found)

    def described(self, space: Sequence[str]) -> FieldAxes:
        """Return the roles for a schema, given the names of the axes of space.

        The entries of a channel axis are stored if they are variables or levels, or if `--axes` has made it one.
        """
        file, known = self.file, axis_roles.known_roles(self.request)
        is_time = {axis: (known.get(axis) or plain_role(file, axis)) in TIMES for axis in self.samples}
        axes = [Axis(axis, "time" if is_time[axis] and axis == self.samples[0] else "member") for axis in self.samples]
        axes += [Axis(axis, role) for axis, role in known.items() if role == "member" and axis not in self.samples]
        axes += [described_axis(file, axis, "space", 0) for axis in space]
        channels = {}
        for name, sides in self.sides.items():
            own = [axis for axis in sides if axis not in space and (name in self.inputs or {*space} <= sides.keys())]
            if all(axis in known or file.label(axis).role == "text" or direction_of(file, axis) == "Z" for axis in own):
                channels[name] = [described_axis(file, axis, "channel", sides[axis]) for axis in own]
            elif name in self.inputs:
                axes += [described_axis(file, axis, "channel", 0)._replace(entries=()) for axis in own]
        labelled = {axis.name for own in channels.values() for axis in own}
        others = [axis for axis in dict.fromkeys(axes) if axis.name not in labelled]
        found = field_axes(self.request, others, channels, self.arrays)
        return replace(found, units=tuple(self.units.items()))
