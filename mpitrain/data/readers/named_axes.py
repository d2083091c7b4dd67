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
from mpitrain.data.readers.simulations.axis_roles import described_axis, direction_of, plain_role
from mpitrain.data.readers.simulations.file_sets import File
from mpitrain.data.readers.simulations.variables import field_axes
from mpitrain.data.samples.axes import Axis, FieldAxes
from mpitrain.data.samples.protocols import Converted, Rows, SampleKind
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

KIND_OF_SPACE: tuple[SampleKind, ...] = ("features", "series", "images", "images")
MOST_COLOURS = 4


class NamedAxes(NamedTuple):
    """The axes of the arrays of a request.

    Attributes:
        request: It may state their roles, or have those of a run.
        file: Has their labels.
        samples: The axes that number the samples.
        sides: For each input, and then the target, the names and lengths of the axes of one sample.
        inputs: The names of the inputs.
        units: That of each of them that has one, and of the target.
    """

    request: Request
    file: File
    samples: Sequence[str]
    sides: Mapping[str, Mapping[str, int]]
    inputs: Sequence[str]
    units: Mapping[str, str]

    def space(self, kind_by_name: str | None) -> list[Axis] | None:
        """Return the axes of space, in the run's order if there is one; None if nothing but their places tells them."""
        request, sides = self.request, self.sides[self.inputs[0]]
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
                    f"{request.path}: {self.inputs[0]} has {len(space)} axes of space, expected at most 3; give the "
                    f"role of one more, as in --axes {space[0].name}=channel"
                )
            return space
        is_stacked = len(self.inputs) > 1
        horizontal = [axis for axis in every if axis.direction in ("X", "Y")]
        if len(space) == len(every):
            if len(horizontal) != 2 or len(every) > 3:
                return None
            is_declared = all(self.file.label(axis.name).direction for axis in horizontal)
            is_shared = all(own.keys() >= sides.keys() for own in self.sides.values())
            if len(every) == 2 and not (is_declared or is_shared):  # x and y may be mere names for rows and columns
                return None
            space = every if is_stacked else horizontal
            self._check_other_axis(sides, [axis.name for axis in every if axis not in space], roles)
        kind = KIND_OF_SPACE[len(space)] if len(space) <= 3 else None
        suits = kind_by_name in (None, kind) and (not request.kinds or kind in request.kinds)
        return space if kind and suits and (space or not is_stacked) else None

    def _check_other_axis(self, sides: Mapping[str, int], others: Sequence[str], roles: Mapping[str, str]) -> None:
        """Raise `UsageError` if the third axis of a map is a time or an ensemble, and too long to be its channels."""
        first, *_, last = sides
        lengths = list(sides.values())
        by_place = first if lengths[-1] > MOST_COLOURS and lengths[0] < min(lengths[1:]) else last
        for axis in others:
            if roles[axis] in ("time", "period", "member") and axis != by_place:
                role = "member" if roles[axis] == "member" else "time"
                raise UsageError(
                    f"{self.request.path}: each sample of {self.inputs[0]} has the axis {axis}, expected space and "
                    f"channels; add --axes {axis}={role} for a sample at each entry, or {axis}=channel, or {axis}=space"
                )

    def _compare_with_run(self, every: Sequence[Axis]) -> None:
        """Note other units than the run's. Raise `UsageError` if channels without stored labels have another order."""
        request, schema = self.request, self.request.schema
        if schema is None or schema.field_axes is None:
            return
        units = dict(schema.field_axes.units)
        for name, in_run in zip(self.sides, (*schema.inputs, *schema.targets), strict=False):
            if (unit := self.units.get(name)) and units.get(in_run, unit) != unit:
                request.note(f"{name} is in {unit!r}, and in the run in {units[in_run]!r}: convert it, if these differ")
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
        own = [axis for axis in every if axis.name in names or axis.direction in directions]
        own = list(every) if len(every) == len(run) and not schema.field_axes.with_role("channel") else own
        return axis_roles.matched_axes(self.request, run, own) if len(own) == len(run) else None

    def turned(self, space: Sequence[Axis]) -> list[str]:
        """Return the axes of space that run the other way than the run's."""
        run = axis_roles.space_of_run(self.request) if self.request.schema else list(space)
        return [own.name for axis, own in zip(run, space, strict=True) if axis_roles.is_turned(axis, own)]

    def arranged(self, name: str, rows: Rows, space: Sequence[Axis]) -> Rows:
        """Return an array as (samples, *space, channels), as the run has it. A target may stay as it is."""
        sides, names, turned = self.sides[name], [axis.name for axis in space], self.turned(space)
        if not set(names) <= sides.keys():
            is_changed = turned or names != [axis for axis in self.sides[self.inputs[0]] if axis in names]
            if name in self.inputs or (is_changed and len(rows.shape) > len(names) and prod(rows.shape[1:]) > 1):
                raise UsageError(
                    f"{self.request.path}: {name} has the axes ({listed(sides)}), expected {listed(names)} among them, "
                    f"as {self.inputs[0]} has; rename them, as in {axis_roles.FROM_XARRAY}"
                )
            return rows
        others = [axis for axis in sides if axis not in names]
        order = [0, *(1 + list(sides).index(axis) for axis in (*names, *others))]
        flipped, entries = [1 + names.index(axis) for axis in turned], self._entries(name, others)
        is_plain = not flipped and entries is None
        if is_plain and order == sorted(order) and (len(others) == 1 or (not others and name not in self.inputs)):
            return rows

        def view(some: np.ndarray) -> np.ndarray:
            some = np.flip(some.transpose(order), tuple(flipped))
            some = some.reshape(*some.shape[: 1 + len(names)], prod(sides[axis] for axis in others))
            return some if entries is None else some[..., entries]

        if isinstance(rows, np.ndarray) and is_plain and len(others) <= 1:
            return view(rows)
        shift = (
            order[1] - 1 if names and order[1 : 1 + len(names)] == [*range(order[1], order[1] + len(names))] else None
        )
        is_cut_early = shift is not None and not flipped and shift <= 1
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
        is_time = {axis: (known.get(axis) or plain_role(file, axis)) in ("time", "period") for axis in self.samples}
        axes = [Axis(axis, "time" if is_time[axis] and axis == self.samples[0] else "member") for axis in self.samples]
        axes += [Axis(axis, role) for axis, role in known.items() if role == "member" and axis not in self.samples]
        axes += [described_axis(file, axis, "space", 0) for axis in space]
        channels = {}
        for name, sides in self.sides.items():
            own = [axis for axis in sides if axis not in space] if set(space) <= sides.keys() else []
            if all(axis in known or file.label(axis).role == "text" or direction_of(file, axis) == "Z" for axis in own):
                channels[name] = [described_axis(file, axis, "channel", sides[axis]) for axis in own]
            elif name in self.inputs:
                axes += [described_axis(file, axis, "channel", 0)._replace(entries=()) for axis in own]
        labelled = {axis.name for own in channels.values() for axis in own}
        found = field_axes(self.request, [axis for axis in dict.fromkeys(axes) if axis.name not in labelled], channels)
        return replace(found, units=tuple(self.units.items()))
