"""Which axes of a variable are time, space, members and channels; and which axis of a run each of them is.

A role comes from the first of these that gives one: `--axes`, the run, the attributes of the coordinates, the name of
the axis. Only an axis of which none of them says anything gets its role from its place.
"""

import re
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.file_sets import File, FileArray
from mpitrain.data.samples.field_keys import Axis, stated_roles
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

TIME_NAMES = ("time", "t", "times", "valid_time", "t-coordinate", "time_counter", "step", "steps", "timestep")
COUNTERS = ("frame", "iteration", "iter", "cycle", "snapshot")  # names of the time, if no other axis is that
DIRECTION_OF_NAME = {
    **dict.fromkeys(("x", "lon", "longitude"), "X"),
    **dict.fromkeys(("y", "lat", "latitude"), "Y"),
    **dict.fromkeys(("z", "level", "lev", "plev", "depth", "height"), "Z"),
}
SPACE_NAMES = tuple(DIRECTION_OF_NAME)
MEMBER_NAMES = (
    "member", "members", "member_id", "ensemble", "ensemble_member", "ens", "realization", "realisation", "number",
    "run", "simulation", "sim", "trajectory", "sample", "case",
)  # fmt: skip
CHANNEL_NAME = re.compile(r"(.*_)?(variable|feature|channel|component)s?")
UNNAMED = re.compile(r"(phony_)?dim_\d+")
KINDS_OF_UNITS = {
    "an angle": r"deg.*",
    "a length": r"[kc]?m|(kilo|centi)?met(er|re)s?",
    "a pressure": r"h?pa|m(illi)?b(ar)?s?",
}
FILE = "file"
"""In `--axes file=time`: each file is one step."""

TIMES = "time", "period", "duration"
"""The values of `plain_role` that are a time."""

MOST_COLOURS = 4


def names_of_axes(axes: Sequence[str]) -> list[str]:
    """Return the names of some axes, with dim_0, dim_1, ... for those that have none."""
    return [axis or f"dim_{place}" for place, axis in enumerate(axes)]


def known_roles(request: Request) -> dict[str, str]:
    """Return the roles that `--axes` states, and those of the run's axes."""
    run = request.schema and request.schema.field_axes
    stated = stated_roles(request.options.axes)
    stored = {axis.name: axis.role for axis in (run.axes if run else ())}
    return {axis: role for axis, role in stored.items() if role != "time" or "time" not in stated.values()} | stated


def known_time_axis(request: Request) -> str:
    """Return the axis that `known_roles` make the time; "" if there is none."""
    return next((axis for axis, role in known_roles(request).items() if role == "time"), "")


def run_counts_steps(request: Request) -> bool:
    """Return whether the run has taken an axis for the time by its place, and so has not read its coordinate."""
    schema = request.schema
    if schema is None or schema.forecast is None or schema.forecast.step_unit != "steps":
        return False
    of_run = (option.removeprefix("axes=") for option in schema.options or () if option.startswith("axes="))
    return all("time" not in stated_roles(axes).values() for axes in (request.options.axes, *of_run))


def check_stated(request: Request, axes: Sequence[str]) -> None:
    """Raise `UsageError` if `--axes` names an axis that is not among these."""
    for axis, role in stated_roles(request.options.axes).items():
        if axis not in axes and (axis, role) != (FILE, "time"):
            raise UsageError(f"--axes {axis}={role}: expected one of the axes of {request.path}: {listed(axes, 30)}")


def check_versions(request: Request, name: str, space: Mapping[str, int]) -> None:
    """Raise `UsageError` if the axes of `space` include ERA5's of final and preliminary values, each with gaps."""
    if space.get("expver", 1) > 1 and "expver" not in known_roles(request) and request.field_rules:
        raise UsageError(
            f"{request.path}: {name} has final and preliminary values along expver, expected one field; merge them in "
            f"xarray, by a.isel(expver=0).combine_first(a.isel(expver=1)); or add --axes expver=channel"
        )


def plain_role(file: File, axis: str) -> str:
    """Return the role that the labels or the name of an axis give it, as `Label.role` or channel; else ""."""
    label, word = file.label(axis), axis.lower()
    if axis == file.time_axis:
        return "time"
    if label.role not in ("", "text"):
        return label.role
    if word in MEMBER_NAMES or word in TIME_NAMES:
        return "member" if word in MEMBER_NAMES else "time"
    return "channel" if CHANNEL_NAME.fullmatch(word) else label.role or "space" * (word in SPACE_NAMES)


def direction_of(file: File, axis: str) -> str:
    """Return X, Y or Z for an axis, by its labels or else by its name; "" if neither says."""
    return file.label(axis).direction or DIRECTION_OF_NAME.get(axis.lower(), "")


def described_axis(file: File, axis: str, role: str, size: int) -> Axis:
    """Return an axis as a schema stores it."""
    if role not in ("space", "channel"):
        return Axis(axis, role)
    label = file.label(axis)
    labels = [entry if isinstance(entry, str) else f"{entry:g}" for entry in label.entries]
    checksums = tuple(zlib.crc32(ascii(some).encode()) for some in (labels, sorted(labels)) if labels)
    entries = () if role == "space" else tuple(labels if len(set(labels)) == size else map(str, range(size)))
    return Axis(axis, role, label.unit, direction_of(file, axis), label.rises, entries, label.positive, checksums)


def roles_of_axes(
    request: Request, path: Path, file: File, name: str, is_alone: bool, scales_differ: Callable[[str], bool]
) -> dict[str, str]:
    """Return the role of each axis of a variable of a forecast. None is the time if the file is of one step.

    Args:
        request: It may state roles, or have those of a run.
        path: The file, for messages.
        file: What it holds.
        name: The variable.
        is_alone: No other file has it.
        scales_differ: Returns whether the entries along an axis have very different numbers.
    """
    array, known = file.arrays[name], known_roles(request)
    axes = names_of_axes(array.axes)
    sizes, run = dict(zip(axes, array.shape, strict=True)), request.schema and request.schema.field_axes
    fields = [axis.name for axis in (*run.with_role("space"), *run.channel_axes(name))] if run else []
    if run and not any(array.axes) and len(axes) == len(fields):  # one state
        return dict(zip(axes, (known[axis] for axis in sorted(fields)), strict=True))
    if run and not any(array.axes) and axes[-1:] != [max(axis.name for axis in run.axes)]:
        known = stated_roles(request.options.axes)
    roles = {axis: known.get(axis) or plain_role(file, axis) for axis in axes}
    renamed = {one.direction for one in (run.with_role("channel") if run else ()) if one.name not in axes} - {""}
    roles |= {axis: "channel" for axis in axes if axis not in known and direction_of(file, axis) in renamed}
    times = [axis for axis in axes if roles[axis] in TIMES]
    time = next((axis for axis in times if known.get(axis) == "time"), None)
    time = time or next((axis for axis in times if axis == file.time_axis), next(iter(times), None))
    others = [axis for axis in axes if axis != time and sizes[axis] > 1 and roles[axis] != "member"]
    is_spectrum = [roles[axis] for axis in others] == ["duration"]  # such as the periods of waves
    if not is_spectrum and (other := next((axis for axis in others if axis in times), None)):
        raise UsageError(
            f"{path}: {name} has two axes of time, {time} and {other}, expected one; to step along {other}, add "
            f"--axes {other}=time,{time}=member; to step along {time}, --axes {other}=member, {other}=channel or "
            f"{other}=space"
        )
    roles |= {axis: "space" for axis in times if axis != time}
    is_one_state = bool(run) and sum(size > 1 for size in sizes.values()) <= len(fields)
    if time is None and file.time_axis is not None and known.get(FILE) != "time" and not is_one_state:
        time = _time_by_place(request, path, file, name, roles, is_alone)
    if time is not None:
        roles[time] = "time"
        _check_text_times(request, path, file, time)
    is_before_time = axes[1:2] == [time] and len(axes) > 2 and "member" not in roles.values()
    has_spare_axis = not run or sum(sizes[axis] > 1 for axis in axes if axis != time) > len(fields)
    first = axes[0] if is_before_time and has_spare_axis else ""
    if first and (not roles[first] or (roles[first] == "text" and not scales_differ(first))):
        roles[first] = "member"
        request.note(
            f"the axis {first} of {name} comes before the time, and is taken for independent simulations; "
            f"--axes {first}=space or {first}=channel changes that"
        )
    has_space = any(roles[axis] in ("", "space") and sizes[axis] > 1 for axis in axes)
    for axis in axes:
        if roles[axis] in ("text", "channel") and axis not in known:
            roles[axis] = "channel" if has_space else "space"
    roles = {axis: role or "space" for axis, role in roles.items()}
    check_versions(request, name, {axis: sizes[axis] for axis in axes if roles[axis] == "space"})
    return roles


def _check_text_times(request: Request, path: Path, file: File, axis: str) -> None:
    """Say so if the times along an axis are text, which is not read. Raise `UsageError` if that text is unsorted."""
    label = file.label(axis)
    if label.role == "text" and not file.times:
        if list(label.entries) != sorted(label.entries) and re.match(r"\d{4}-\d\d", label.entries[0]):
            raise UsageError(f"{path}: the dates along {axis} are unsorted text, expected times; convert them to dates")
        request.note(f"the labels of {axis} are text, and are not read as times: the steps count in their order")


def _time_by_place(
    request: Request, path: Path, file: File, name: str, roles: Mapping[str, str], is_alone: bool
) -> str:
    """Return the axis of the time, if neither labels nor names tell it. Raise `UsageError` if it is in doubt."""
    axes, shape = list(roles), file.arrays[name].shape
    fitting = _fitting_axes(file, shape)
    place = fitting[0] if fitting else int(bool(axes) and roles[axes[0]] == "member")
    open_axes = [axis for axis in axes if not roles[axis]]
    axis = axes[place] if place < len(axes) else ""
    is_clear = UNNAMED.fullmatch(axis) or file.label(axis).is_unlimited or (is_alone and open_axes == [axis])
    is_clear = is_clear or axis.lower().removesuffix("s") in COUNTERS
    likely = [axis] if axis in open_axes else open_axes[:1]
    remedies = [f"if {one} is the time, add --axes {one}=time" for one in likely]
    if not is_alone:
        remedies.append(f"if each file is one step, --axes {FILE}=time")
    if axis in open_axes and (fitting or is_clear or not request.rules.refuses_doubts):
        assumed = f"the axis {axis} of {name}, of shape {tuple(shape)}, is taken for the time"
        if len(fitting) != 1:
            request.note(assumed)
        return axis
    raise UsageError(
        f"{path}: {name} has the axes ({listed(axes)}), and nothing says that one is the time, expected one with "
        f"--lead; {'; '.join(remedies) or 'name it with --axes NAME=time'}"
    )


def _fitting_axes(file: File, shape: Sequence[int]) -> list[int]:
    """Return those of the first two axes that are as long as the times. These may include the end, as in PDEBench."""
    return [place for spare in (0, 1) for place, size in enumerate(shape[:2]) if size == len(file.times) - spare]


def roles_as_released(request: Request, path: Path, file: File, name: str) -> dict[str, str]:
    """Return what `roles_of_axes` does, by names and places alone. The runs of 0.5.0 were read so."""
    array = file.arrays[name]
    axes = names_of_axes(array.axes)
    words = [axis.lower() for axis in axes]
    member = next((place for place, word in enumerate(words) if word in MEMBER_NAMES), None)
    time = next((place for place, word in enumerate(words) if word in TIME_NAMES), None)
    is_one_state = request.schema is not None and len(axes) == len(request.schema.axes)
    if file.time_axis in axes:
        time = axes.index(file.time_axis)
    elif time is None and file.time_axis is not None and not is_one_state:
        fitting = _fitting_axes(file, array.shape)
        time = fitting[0] if fitting else int(member == 0)
        if time >= len(axes) or words[time] in SPACE_NAMES:
            raise UsageError(
                f"{path}: {name} has the axes ({listed(axes)}), expected one for the time with --lead; call it time"
            )
        if len(fitting) != 1:
            request.note(f"the axis {axes[time]} of {name}, of shape {tuple(array.shape)}, is taken for the time")
    if member is None and time == 1 and len(axes) > 2 and words[0] not in SPACE_NAMES:
        member = 0
        request.note(f"the axis {axes[0]} of {name} comes before the time, and is taken for independent simulations")
    return {axis: {member: "member", time: "time"}.get(place, "space") for place, axis in enumerate(axes)}


def channels_by_place(sides: Mapping[str, int]) -> str:
    """Return the axis that gives the channels of an image or a volume with these `sides`, if it has no labels."""
    (first, *_, last), lengths = sides, list(sides.values())
    return first if lengths[-1] > MOST_COLOURS and lengths[0] < min(lengths[1:]) else last


def step_axes(request: Request, file: File, array: FileArray) -> list[str]:
    """Return the time of an array without --lead, or else what numbers its samples; nothing if it has only space."""
    known, axes = known_roles(request), names_of_axes(array.axes)
    roles = {axis: known.get(axis) or plain_role(file, axis) for axis in axes}
    found = [axis for axis in axes if roles[axis] == "time"] + [axis for axis in axes if roles[axis] == "member"]
    return (found or [axis for axis in axes[:1] if roles[axis] not in ("space", "channel")])[:1]


def lacks_steps(array: FileArray, main: FileArray, steps: Collection[str]) -> bool:
    """Return whether an input is a constant: it has only axes of the `main` one, and not its axis of `steps`."""
    is_named = all(array.axes) and all(main.axes) and bool(steps)
    return is_named and {*steps}.isdisjoint(array.axes) and array.axes[0] in main.axes


def sample_axes(request: Request, file: File, arrays: Sequence[FileArray], is_alone: bool = True) -> list[str]:
    """Return the axes that number the samples of some arrays without --lead: that of the steps, then any members.

    Return none if that is simply the first axis of each array, and `FILE` if each file is a sample. `file` has the
    first array, and `is_alone` if no other has.
    """
    known, axes = known_roles(request), names_of_axes(arrays[0].axes)
    shared = [axis for axis in axes if all(axis in names_of_axes(array.axes) for array in arrays)]
    found = [FILE] * (known.get(FILE) == "time") + [axis for axis in shared if known.get(axis) in ("time", "member")]
    roles = {axis: known.get(axis) or plain_role(file, axis) for axis in axes}
    if roles[axes[0]] not in ("space", "channel"):
        found += [axes[0]] * (axes[0] in shared and found[:1] != [FILE])
    elif not found:
        found = [axis for axis in shared if roles[axis] in ("time", "member")]
        is_map = sum(role == "space" for role in roles.values()) > 1 and (file.time_axis is None or not is_alone)
        found = found or [FILE] * (is_map or axes[0] in known)
    sides = {axis: size for axis, size in zip(axes, arrays[0].shape, strict=True) if axis not in found}
    is_volume = len(sides) == 4 and direction_of(file, channels_by_place(sides)) not in ("X", "Y")
    if request.schema is None and len(sides) > 3 and not is_volume and known.keys().isdisjoint(sides):
        has_channels = len(sides) == 4 and any(roles[axis] in ("channel", "text") for axis in sides)
        found += [axis for axis in shared if roles[axis] in (*TIMES, "member") and not has_channels]
    found = sorted(dict.fromkeys(found), key=lambda axis: axis != FILE and roles[axis] != "time")
    is_first = all(names_of_axes(array.axes)[:1] == found for array in arrays)
    return [] if is_first else found


# New data meet a run.


def space_of_run(request: Request) -> list[Axis]:
    """Return the run's axes of space. Of a run of 0.5.0 there are only their names, and perhaps whether they rise."""
    schema = request.schema
    assert schema is not None
    if schema.field_axes is not None:
        return schema.field_axes.with_role("space")
    rises = schema.forecast.rises if schema.forecast else {}
    return [Axis(name, "space", "", DIRECTION_OF_NAME.get(name.lower(), ""), rises.get(name)) for name in schema.axes]


def matched_axes(request: Request, run: Sequence[Axis], own: Sequence[Axis]) -> list[Axis]:
    """Return, for each of the `run`'s axes, the one of as many `own` axes that it is. Raise `UsageError` if none fits.

    Axes are known by their names, else by their directions. What is left stays in its order.
    """
    partners: dict[Axis, Axis] = {}
    for key in ("name", "direction"):
        for axis in run:
            free = [one for one in own if one not in partners.values() and getattr(one, key) == getattr(axis, key)]
            if axis not in partners and getattr(axis, key) and len(free) == 1 and not UNNAMED.fullmatch(axis.name):
                partners[axis] = free[0]
    left = [axis for axis in run if axis not in partners]
    partners |= dict(zip(left, (one for one in own if one not in partners.values()), strict=True))
    if len(left) > 1 and any(axis.name != partners[axis].name and not UNNAMED.fullmatch(axis.name) for axis in left):
        theirs, ours = listed(axis.name for axis in left), listed(partners[axis].name for axis in left)
        request.note(f"the axes {ours} are taken for {theirs} of the run, in this order: no label tells them apart")
    for axis, partner in partners.items():
        if axis.role == "space":
            check_order(request, axis, partner, may_turn=True)
        kinds = [_kind_of_unit(one.unit) for one in (axis, partner)]
        turns_away = axis.name != partner.name and len({axis.direction, partner.direction} - {""}) > 1
        if turns_away or (all(kinds) and kinds[0] != kinds[1]):
            found, expected = (f"{one.name}{f' in {one.unit}' * bool(one.unit)}" for one in (partner, axis))
            raise UsageError(
                f"{request.path}: the axis {found}, expected one like {expected} of the run; give data on such an axis"
            )
    return [partners[axis] for axis in run]


def _kind_of_unit(unit: str) -> str:
    return next((kind for kind, pattern in KINDS_OF_UNITS.items() if re.fullmatch(pattern, unit.strip().lower())), "")


def _scale_of_unit(unit: str) -> str:
    """Return the kind of a unit of levels, and tell pascals from hectopascals and metres from others."""
    is_basic = re.fullmatch(r"pa|m|met(er|re)s?", unit.strip().lower()) is not None
    return _kind_of_unit(unit) + " in its basic unit" * is_basic


def is_turned(run: Axis, own: Axis) -> bool:
    """Return whether an axis runs the other way than the run's."""
    counts_the_other_way = {run.positive, own.positive} == {"up", "down"}
    return None not in (run.rises, own.rises) and (run.rises != own.rises) != counts_the_other_way


def check_order(request: Request, run: Axis, own: Axis, may_turn: bool) -> None:
    """Raise `UsageError` unless an axis has the order of the `run`'s, or if it `may_turn`, the opposite one."""
    schema = request.schema
    if schema is not None and schema.field_axes is None and run.direction == "X":
        may_turn = False  # the ends of its longitudes are all that is known, and may lie on both sides of 0
    are_sorted = None not in (run.rises, own.rises)
    is_unsorted = run.rises is not None and own.rises is None and bool(own.checksums)
    is_shuffled = run.checksums[1:] == own.checksums[1:] and run.checksums != own.checksums and not are_sorted
    if is_unsorted or is_shuffled or (is_turned(run, own) and not may_turn):
        raise UsageError(
            f"{request.path}: {own.name} is in another order than in the run, expected the same; sort it so"
        )


def chosen_entries(request: Request, run: Axis, own: Axis) -> list[int]:
    """Return where the entries of a `run`'s channel axis are in the `own` one. Raise `UsageError` if one is missing."""
    is_numbered = [one.entries == tuple(map(str, range(len(one.entries)))) for one in (run, own)]
    if is_numbered[0] != is_numbered[1] and len(run.entries) == len(own.entries):
        request.note(f"the entries of {own.name} are taken for {listed(run.entries)} of the run, in this order")
        return list(range(len(run.entries)))
    places = {entry: place for place, entry in enumerate(own.entries)}
    lacking = [entry for entry in run.entries if entry not in places]
    if (
        lacking
        or len({_scale_of_unit(run.unit), _scale_of_unit(own.unit)} - {""}) > 1
        or (all(is_numbered) and run.entries != own.entries)
    ):
        found, expected = (f"{listed(one.entries)} {one.unit}".rstrip() for one in (own, run))
        raise UsageError(f"{request.path}: {own.name} has {found}, expected {expected} as in the run; select these")
    return [places[entry] for entry in run.entries]
