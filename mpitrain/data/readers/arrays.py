"""Samples from arrays with names: which array holds the inputs, which the targets, and what their axes are.

| name                             | holds                                                                  |
| images                           | (n, height, width), with colours as the last or the second axis        |
| images, of volumes               | (n, depth, height, width, channels), or with the channels second       |
| series                           | (n, length) or (n, length, channels); NaN is missing                   |
| features                         | (n, features); NaN is missing                                          |
| x, inputs, data                  | any of these, told by its shape                                        |
| labels                           | the class of each: whole numbers, strings, or one-hot rows             |
| targets, angles                  | (n,) or (n, values), numbers to predict                                |
| y                                | classes or numbers, told by its values                                 |
| masks                            | classes, if no array has one of the names of targets above             |
| x_train, test_images, val/y, ... | the same, of data that come split                                      |

Targets that have the height and width of the images, or the length of the series, are one for each pixel or step.
`--inputs` and `--target` name other arrays. The files are opened by `npy_files.py` and `stores.py`.

Samples whose target is NaN are left out. So are held-out samples with a mark in its place, as competitions have: a
label that no training sample has, and that is negative, a word for "missing", or the same for all held-out samples.
"""

import math
import re
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import check_folder
from mpitrain.base.files.tensor_files import open_safetensors
from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.cache import SMALL
from mpitrain.data.loading.chunked import FEWEST_LANES, chunk_sides, chunked_in
from mpitrain.data.loading.folders import HELD, MORE_PARTS, PARTS, is_only_a_part
from mpitrain.data.loading.found import Found, Part
from mpitrain.data.loading.request import Request
from mpitrain.data.mnist_cifar import MOST_CLASSES
from mpitrain.data.parsing.stores import Store
from mpitrain.data.parsing.times import without_times
from mpitrain.data.parsing.unlabelled import AT_ONCE, places_where, without
from mpitrain.data.readers.named_axes import FEW_CHANNELS, KIND_OF_SPACE, NamedAxes
from mpitrain.data.readers.npy_files import check_members, open_npy, open_npz
from mpitrain.data.readers.simulations.axis_roles import MOST_COLOURS, names_of_axes
from mpitrain.data.readers.simulations.file_sets import open_store
from mpitrain.data.readers.simulations.joined_files import JoinedFiles, OneFile
from mpitrain.data.readers.tables.cells import (
    CLASS_NAMES,
    FEW_CLASSES,
    are_classes,
    canonical,
    in_order,
    is_missing,
    number_text,
)
from mpitrain.data.samples.batch import IGNORED
from mpitrain.data.samples.field_keys import FieldAxes
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.protocols import (
    Converted,
    Picked,
    Rows,
    SampleKind,
    Stacked,
    bands,
    bytes_of,
    described,
    sides_of,
)
from mpitrain.data.samples.report import Grid
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import counted, find_name, in_order_of, listed, resolved
from mpitrain.errors import UsageError

KINDS: dict[str, SampleKind] = {"images": "images", "image": "images", "series": "series", "features": "features"}
INPUTS = (*KINDS, "x", "inputs", "input", "data")
NUMBERS = ("targets", "angles")
TARGETS = ("labels", "label", *NUMBERS, "target", "y")
MASKS = ("masks", "mask")
ANY_PART = re.compile("|".join(PARTS | MORE_PARTS), re.IGNORECASE)
AT_AN_END = (r"(?P<before>)(?P<part>{})(?:_set)?[-_/.](?P<after>.+)", r"(?P<before>.+)[-_/.](?P<part>{})(?P<after>)")
BETWEEN_GROUPS = r"(?P<before>.+/)(?P<part>{})/(?P<after>.+)"
NO_LABEL = ("unknown", "unlabeled", "unlabelled")  # beside the words for a missing cell of a table


def read_npz(request: Request) -> Labelled:
    """Read a .npz archive."""
    return _samples(
        request, OneFile(request, Store(open_npz(request.path, request), partial(check_members, request.path)))
    )


def read_npy(request: Request) -> Labelled:
    """Read a folder of .npy files, or one such file."""
    path = request.path
    if not path.is_file():
        check_folder(path, ".npy files")
    files = [path] if path.is_file() else sorted(file for file in path.glob("*.npy") if not file.name.startswith("."))
    named = {file.stem: file for file in files}
    if not named:
        inside = (file for file in sorted(path.glob("*/[!.]*.npy")) if is_only_a_part(file.parent.name))
        named = {f"{file.parent.name}/{file.stem}": file for file in inside}
    used: list[str] = []
    store = Store({name: partial(open_npy, file) for name, file in named.items()}, used.extend)
    samples = _samples(request, OneFile(request, store))
    assert samples.schema is not None
    used += [name for name in named if _split_name(request, name)[1] in samples.schema.targets]
    return replace(samples, report=samples.report._replace(files=tuple(named[name] for name in used)))


def read_safetensors(request: Request) -> Labelled:
    """Read a .safetensors file."""
    arrays = open_safetensors(request.path)
    return _samples(request, OneFile(request, Store({name: partial(arrays.__getitem__, name) for name in arrays})))


def read_store(request: Request) -> Labelled:
    """Read an HDF5 or NetCDF file, or a Zarr folder."""
    return _samples(request, OneFile(request, open_store(request)))


def read_files(request: Request) -> Labelled:
    """Read the files of a folder or a pattern, or a program's dataset, like one file that holds all their samples."""
    files = _joined_files(request)
    if request.dataset is None:
        request.format = f"{counted(len(files.paths), 'file')} of arrays"
    return _samples(request, files)


def _joined_files(request: Request) -> JoinedFiles:
    """Return the files of a request, in the parts in which its inputs and its target come."""
    files = JoinedFiles(request)
    by_part = _by_part(request, files.store)
    inputs, target = _wanted(request, files.store, by_part)
    files.choose([own[base] for base in (*target, *inputs) for own in by_part.values() if base in own])
    return files


def _samples(request: Request, files: OneFile | JoinedFiles) -> Labelled:
    store = files.store
    inputs, target, names = _chosen(request, store)
    if not files.survey(names, inputs):
        return _samples(request, _joined_files(request))
    _note_unused(request, store, names, files.referred)
    main = files.main
    opened = [
        {base: without_times(request, name, store.arrays[name]()) for base, name in part.items()} for part in names
    ]
    named = [_named_axes(request, files, part, rows, inputs) for part, rows in zip(names, opened, strict=True)]
    space = named[0] and named[0].space(KINDS.get(main.rpartition("/")[2].lower()))
    space = space if all(named) else None
    order = tuple(store.axes(names[0][main])[1:])
    if space is None:
        axes = {part[base]: tuple(store.axes(part[base])[1:]) for part in names for base in inputs}
        order = _same_axes(request, axes)
        if target is not None and request.rules.checks_task:
            _same_axes(request, axes | {part[target]: tuple(store.axes(part[target])[1:]) for part in names})
    else:
        request.variant = [request.variant, space, request.schema and repr(request.schema.field_axes)]
    parts: list[Part] = []
    kind = None if space is None else request.schema.kind if request.schema else KIND_OF_SPACE[len(space)]
    for part, rows, own in zip(names, opened, named, strict=True):
        first = rows[inputs[0]]
        for base, other in rows.items():
            if not other.shape or len(other) != len(first):
                found = f"{len(other)} of them" if other.shape else "one number"
                expected = f"{len(first)}, as many as {part[inputs[0]]}" if first.shape else "a row for each sample"
                raise UsageError(f"{request.path}: {part[base]}: {found}, expected {expected}")
        arrays = {base: _fit_to_shuffle(request, part[base], rows[base]) for base in inputs}
        if own and space is not None:
            shaped = _joined(
                request, {part[base]: own.arranged(base, arrays[base], space) for base in inputs}, 1 + len(space)
            )
            rows |= {} if target is None else {target: own.arranged(target, rows[target], space)}
        else:
            joined = _joined(request, {part[base]: arrays[base] for base in inputs})
            stacked, wanted = len(inputs) > 1, () if target is None else rows[target].shape[1:]
            kind = kind or _kind(request, part[inputs[0]], inputs[0], joined, stacked, wanted)
            shaped = _with_axes(request, part[inputs[0]], inputs[0], joined, stacked, kind)
        parts.append(Part(shaped, None, files.dates(part[main]) if isinstance(files, JoinedFiles) else None))
        if shaped.shape[1:] != (expected_shape := parts[0].inputs.shape[1:]):
            raise UsageError(
                f"{request.path}: {part[inputs[0]]} of shape {shaped.shape}, expected {(-1, *expected_shape)}"
            )
    assert kind is not None
    name, sides = names[0][main], parts[0].inputs.shape[1:-1]
    if space is None:
        after_channels = opened[0][main].shape[1 : 1 + len(sides)] != sides
        of_space = list(store.axes(name)[1 + after_channels :][: len(sides)])
    else:
        of_space = [axis.name for axis in space]
    roles = None
    if request.schema is None and files.labels(name) is not None:
        has_roles = named[0] and (all(store.axes(name)) or request.options.axes) and request.preprocessing is None
        roles = named[0].described(of_space) if named[0] and has_roles else FieldAxes()
        roles = replace(roles, constants=tuple(files.constants))
    schema, has_gaps = (
        Schema(kind=kind, inputs=tuple(inputs), axes=order if all(order) else (), field_axes=roles),
        False,
    )
    if roles is not None or isinstance(files, JoinedFiles):
        schema = replace(schema, field_rules=request.field_rules)
    if target is not None:
        by_name = {part[target]: rows[target] for part, rows in zip(names, opened, strict=True)}
        parts, classes, per_position, has_gaps = _with_targets(request, target, by_name, parts)
        schema = replace(schema, targets=(target,), classes=classes, per_position=per_position)
    if len(parts[0].inputs.shape) == 5 and not (request.schema or schema).per_position:
        raise UsageError(
            f"{request.path}: {inputs[0]}: 5 dimensions, expected 3 or 4 for images; volumes need a field as target"
        )
    identity = [names, parts[0].inputs.shape, len(schema.classes), *["per position"] * schema.per_position]
    samples = assemble(request, Found(schema, parts, identity, recorded=True, has_gaps=has_gaps))
    if request.schema is None or request.purpose != "predict":
        return samples
    turned = [1 + of_space.index(axis) for axis in named[0].turned(space)] if named[0] and space else []
    axes_named = store.axes(name)
    has_grid = len(parts) == 1 and axes_named and all(axes_named) and len(set(axes_named)) == len(axes_named)
    predicted = "".join(request.schema.targets[:1])
    grid = (
        partial(files.grid, name, of_space if samples.per_position else (), predicted)
        if has_grid
        else partial(Grid, ())
    )
    return replace(samples, report=samples.report._replace(grid=grid, turned=tuple(turned)))


def _named_axes(
    request: Request, files: OneFile | JoinedFiles, part: dict[str, str], rows: dict[str, Rows], inputs: list[str]
) -> NamedAxes | None:
    """Return the axes of the arrays of one part; None unless the inputs' have names, or roles by their numbers."""
    labels, sides = files.labels(part[files.main]), {}
    if labels is None:
        return None
    for base, name in part.items():
        axes = list(files.store.axes(name) or [""] * len(rows[base].shape))
        numbered = [axis for axis in names_of_axes([""] * (len(axes) + len(labels[1]) - 1)) if axis not in labels[1]]
        sides[base] = dict(zip(axes[1:] if all(axes[1:]) else numbered, rows[base].shape[1:], strict=False))
        is_known = all(axes) or request.options.axes or (request.schema and request.schema.known_axes.axes)
        if len(sides[base]) != len(axes) - 1 or (base in inputs and not is_known):
            return None
    return NamedAxes(request, *labels, sides, inputs, files.main, {base: files.arrays(part[base]) for base in part})


# Which arrays are used.


def _split_name(request: Request, name: str) -> tuple[str, str]:
    """Return the part that an array is of, and its name without that: ("test", "x") for x_test or test/x."""
    if not ANY_PART.search(name):
        return "train", name
    spellings: list[tuple[dict[str, str], tuple[str, ...]]] = [(PARTS, AT_AN_END)]
    if request.rules.splits_at_any_level:
        spellings += [(MORE_PARTS, AT_AN_END), (PARTS | MORE_PARTS, (BETWEEN_GROUPS,))]
    for parts, patterns in spellings:
        for pattern in patterns:
            if found := re.fullmatch(pattern.format("|".join(parts)), name, re.IGNORECASE | re.ASCII):
                return parts[found["part"].lower()], found["before"] + found["after"]
    return "train", name


def _by_part(request: Request, store: Store) -> dict[str, dict[str, str]]:
    """Return for each part the full names of its arrays, by their names without the part."""
    by_part: dict[str, dict[str, str]] = {part: {} for part in ("train", *HELD)}
    for name in sorted(store.arrays):
        part, base = _split_name(request, name)
        by_part[part][base if base not in by_part[part] else name] = name
    return by_part


def _wanted(request: Request, store: Store, by_part: dict[str, dict[str, str]]) -> tuple[list[str], list[str]]:
    """Return the names of the inputs, and that of the target if it is read, without their parts."""
    bases = list(dict.fromkeys(base for part in by_part.values() for base in part))
    objects: dict[str, object] = {}  # of the arrays that are taken without being named: not coordinates
    for part in by_part:
        for base, name in by_part[part].items():
            if name not in store.coordinates:
                objects.setdefault(base, store.objects.get(name, name))
    options, schema, labelled = request.options, request.schema, request.purpose != "predict"
    known = schema.targets if schema else ()
    target = _named(request, "--target", options.target, known, TARGETS, bases, objects, labelled)
    rest = [base for base in bases if base not in target]
    named = [name for text in options.inputs for name in ([text] if find_name(text, bases) else text.split(","))]
    if both := [name for name in named if find_name(name, bases) in target]:
        raise UsageError(
            f"--target {both[0]}: it is among the --inputs, too, expected another array, since the model would only "
            f"copy it; to predict it at a later step, add --lead 1"
        )
    inputs = _named(request, "--inputs", options.inputs, schema.inputs if schema else (), INPUTS, rest, objects, True)
    if schema is not None and len(inputs) == len(schema.inputs):
        inputs = in_order_of(schema.inputs, inputs)
    if len(target) > 1:
        raise UsageError(f"--target {','.join(target)}: expected one array, which may have several columns")
    return inputs, target if labelled else []


def _chosen(request: Request, store: Store) -> tuple[list[str], str | None, list[dict[str, str]]]:
    """Return the names of the inputs and of the target without their parts, and for each part their full names."""
    by_part = _by_part(request, store)
    inputs, target = _wanted(request, store, by_part)
    wanted = [*inputs, *target]
    there = [part for part in by_part if by_part[part].keys() & set(wanted)]
    used = there if request.purpose != "train" else ["train", *[part for part in there if part != "train"][:1]]
    for part in used:
        if missing := [base for base in wanted if base not in by_part[part]]:
            raise UsageError(
                f"{request.path}: no {' and no '.join(missing)} of the part {part}, expected them together with "
                f"{listed(sorted(store.arrays))}"
            )
    return inputs, target[0] if target else None, [{base: by_part[part][base] for base in wanted} for part in used]


def _note_unused(request: Request, store: Store, chosen: list[dict[str, str]], referred: Collection[str]) -> None:
    """Name the arrays that are neither `chosen`, nor coordinates, nor `referred` to by the chosen ones."""
    taken = {store.objects.get(name, name) for part in chosen for name in part.values()}
    unused = [name for name in sorted(store.arrays) if store.objects.get(name, name) not in taken]
    unused = [name for name in unused if name not in store.coordinates and name.rpartition("/")[2] not in referred]
    if request.purpose != "predict" and unused:
        request.note(f"{counted(len(unused), 'array')} not used: {listed(unused)}")


def _named(
    request: Request,
    option: str,
    given: Sequence[str],
    known: Sequence[str],
    usual: Sequence[str],
    bases: Sequence[str],
    objects: dict[str, object],
    needed: bool,
) -> list[str]:
    """Return the arrays that an option names; else those `known` from the run; else the one that has a `usual` name.

    That must be one of `objects`, where names with the same value are links to one array.
    """
    if given:
        given = [name if find_name(name, bases) else _split_name(request, name)[1] for name in given]
        return resolved(option, given, bases, f"the arrays of {request.path}")
    if known and all(name in bases for name in known):
        return list(known)
    bases = sorted((base for base in bases if base in objects), key=lambda base: base.count("/"))
    found = [base for base in bases if base.rpartition("/")[2].lower() in usual]
    if option == "--target" and not found and len(bases) > 1:
        found = [base for base in bases if base.rpartition("/")[2].lower() in MASKS]
    if option == "--inputs" and not found and len(bases) == 1:
        return list(bases)
    if len({objects[base] for base in found}) != 1 and needed:
        what = "inputs" if option == "--inputs" else "what is to be predicted"
        arrays = f"the arrays {listed(found or bases)}" if bases else "no array"
        raise UsageError(
            f"{request.path}: {arrays} for {what}, expected one with a name such as {listed(usual[:1])} or "
            f"{'x' if option == '--inputs' else 'y'}; name it with {option}"
        )
    return found[:1]


# The inputs.


def _same_axes(request: Request, axes: dict[str, tuple[str, ...]]) -> tuple[str, ...]:
    """Return the names of an input's axes. Raise `UsageError` if an array, or the run, has them in another order."""
    expected = (request.schema and request.schema.axes) or next(iter(axes.values()))
    for name, found in axes.items():
        if all(found) and sorted(found) == sorted(expected) and found != expected:
            raise UsageError(
                f"{request.path}: {name} has the axes {', '.join(found)}, expected {', '.join(expected)} like the "
                f"other inputs of the run; transpose it"
            )
    return expected if all(expected) else ()


def _fit_to_shuffle(request: Request, name: str, rows: Rows) -> Rows:
    """Return the array, or a copy if it is stored so that single rows are slow: columns first, or in huge chunks."""
    if rows.dtype.kind in "SUOT":
        raise UsageError(f"{request.path}: {name}: strings, expected numbers as inputs; choose others with --inputs")
    chunked = chunked_in(rows)
    if chunked is not None:
        slow = chunked.lanes < FEWEST_LANES
    else:
        slow = isinstance(rows, np.ndarray) and not rows.flags.c_contiguous
    if not slow:
        return rows
    if bytes_of(rows) <= SMALL:
        return np.ascontiguousarray(rows[:])
    return request.copied(["rows first", name], "rows", f"copying {name}", rows, *chunk_sides(rows))


def _joined(request: Request, arrays: dict[str, Rows], axes: int | None = None) -> Rows:
    """Return the one array; or several as the channels of one, in the cache. They share their first `axes`, or all."""
    (first, rows), *others = arrays.items()
    if not others:
        return rows
    for name, other in others:
        if other.shape[:axes] != rows.shape[:axes]:
            raise UsageError(f"{request.path}: {name} of shape {other.shape}, expected {rows.shape} like {first}")
    stacked = Stacked(list(arrays.values()), axes)
    if request.dataset is not None:
        return stacked
    return request.copied(["joined", list(arrays)], "rows", "joining the arrays", stacked, *chunk_sides(rows))


def _with_axes(request: Request, name: str, base: str, rows: Rows, stacked: bool, kind: SampleKind) -> Rows:
    """Return the rows with the channels last. `stacked`: they are last already."""
    sides, schema = rows.shape[1:], request.schema
    by_name = KINDS.get(base.rpartition("/")[2].lower())
    fewest, most = {"images": (2, 3), "series": (1, 2), "features": (0, 1)}[kind]
    is_volume = len(sides) == 4 and request.takes is None and (request.options.per_step or not request.kinds)
    if not fewest <= len(sides) <= most and not (kind == "images" and is_volume):
        if schema is not None:
            return rows  # its shape is reported
        raise UsageError(
            f"{request.path}: {name}: {described(rows)}, expected {fewest + 1} or {most + 1} dimensions for {kind}"
        )
    if len(sides) == fewest:
        return _viewed(rows, lambda some: some[..., np.newaxis], shift=0)
    if schema is not None and schema.preprocessing is None:  # else its shape is not that of the arrays
        first = sides[-1] != schema.shape[-1] and sides[0] == schema.shape[-1]
    elif kind == "images":
        first = sides[-1] > MOST_COLOURS and sides[0] < min(sides[1:])
    else:
        first = kind == "series" and by_name is None and sides[0] <= FEW_CHANNELS and 2 * sides[0] < sides[1]
    if stacked or not first:
        return rows
    request.note(f"{name} of shape {rows.shape} is taken to have its {counted(sides[0], 'channel')} first")
    return _viewed(rows, lambda some: np.moveaxis(some, 1, -1), shift=1)


def _viewed(rows: Rows, view: Callable[[np.ndarray], np.ndarray], shift: int) -> Rows:
    return view(rows) if isinstance(rows, np.ndarray) else Converted(rows, view, shift)


def _kind(request: Request, name: str, base: str, rows: Rows, stacked: bool, target: tuple[int, ...]) -> SampleKind:
    """Return the kind of the inputs: the run's; else by their name, their shape, that of a `target`, and the model."""
    if request.schema is not None and request.schema.kind in KINDS:
        return request.schema.kind
    if by_name := KINDS.get(base.rpartition("/")[2].lower()):
        return by_name
    sides = rows.shape[1:]
    possible: tuple[SampleKind, ...] = ("features", "series") if len(sides) < 2 else ("images",)
    if len(sides) == 1 and len(target) == 2 and sides[0] in target:
        possible = ("series", "features")
    if len(sides) == 2:
        per_pixel = len(target) == 3 or (target == sides and min(sides) > FEW_CHANNELS)
        looks_like_images = not stacked and (rows.dtype == np.uint8 or sides[0] == sides[1] or per_pixel)
        possible = ("images", "series") if looks_like_images else ("series", "images")
    taken = [kind for kind in possible if kind in request.kinds]
    if len(sides) == 2 and (len(target) > 1 or (request.options.per_step and target == sides[:1])):
        request.note(
            f"{name} of shape {rows.shape} is taken for {(taken or possible)[0]}; name it {possible[1]} to change that"
        )
    elif len(sides) == 2 and not taken:
        other = "--model wav takes them as series" if possible[0] == "images" else "--model cnn takes them as images"
        request.note(f"{name} of shape {rows.shape} is taken for {possible[0]}; {other}")
    return (taken or possible)[0]


# The targets.


def _blocks(rows: Rows) -> Iterator[tuple[int, np.ndarray]]:
    step = max(1, AT_ONCE // (math.prod(rows.shape[1:]) * max(1, rows.dtype.itemsize // 16)))  # strings may be long
    for start, band in product(range(0, len(rows), step), bands(rows, chunk_sides(rows)[1])):
        yield start, np.asarray(band[start : start + step])


def _with_targets(
    request: Request, base: str, arrays: dict[str, Rows], parts: list[Part]
) -> tuple[list[Part], tuple[str, ...], bool, bool]:
    """Return the parts with their targets, the names of the classes (none for numbers), whether there is a target for
    each position, and whether some of those numbers may be missing. `arrays` has the targets of each part."""
    (first_name, first), *others = arrays.items()
    for name, rows in others:
        if rows.shape[1:] != first.shape[1:]:
            raise UsageError(f"{request.path}: {name} of shape {rows.shape}, expected {(-1, *first.shape[1:])}")
    for name, rows in arrays.items():
        if chunked_in(rows) is not None and bytes_of(rows) <= SMALL:
            arrays[name] = rows[:]  # they are read several times
    view, shift = _values_last(request, base, first_name, first, parts[0].inputs.shape[1:-1])
    per_position = shift is not None
    parts = [part._replace(targets=rows) for part, rows in zip(parts, arrays.values(), strict=True)]
    if request.dataset is not None and per_position and _are_numbers(request, base, first):  # so they stay unread
        lazy = [
            part._replace(targets=Converted(rows, view, shift))
            for part, rows in zip(parts, arrays.values(), strict=True)
        ]
        return lazy, (), True, True
    labelled = _labelled(request, dict(zip(arrays, parts, strict=True)), per_position)
    arrays = {name: part.targets for name, part in labelled.items() if part.targets is not None}
    targets, classes, has_gaps = _targets(request, base, arrays, view, shift)
    parts = [part._replace(targets=own) for part, own in zip(labelled.values(), targets, strict=True)]
    return parts, classes, per_position, has_gaps


def _are_numbers(request: Request, base: str, rows: Rows) -> bool:
    """Return whether an option, a name or the first values show that targets are no classes."""
    wanted = _wanted_as_classes(request, base)
    return wanted is False or (wanted is None and _has_fractions(np.asarray(rows[:1])))


def _labelled(request: Request, parts: dict[str, Part], per_position: bool) -> dict[str, Part]:
    """Return the parts, by the names of their targets, without the samples that have none. Collective."""
    arrays = {name: part.targets for name, part in parts.items() if part.targets is not None}
    first_name, first = next(iter(arrays.items()))
    has_training = _split_name(request, first_name)[0] == "train" and (len(arrays) > 1 or request.purpose == "train")

    def known() -> Collection[str]:
        return _labels(first) if has_training else request.schema.classes if request.schema else ()

    def lacking(name: str) -> np.ndarray:
        rows, places = arrays[name], np.empty(0, np.int64)
        has_floats = rows.dtype.kind == "f" and request.rules.decodes_as_xarray and not per_position
        if has_floats and any(np.isnan(block.min()) for _, block in _blocks(rows)):
            places = places_where(rows, lambda block: np.isnan(block).any(axis=1))
            request.note(f"{counted(len(places), 'sample')} left out, since {name} is missing")
        if has_training and name == first_name:
            return places
        if per_position and len(_labels(Picked(rows, np.arange(1)))) > 1:
            return places
        marks = _marks(_labels(rows), known, all_alike=has_training and len(rows) > 1)
        marked = places_where(rows, partial(_have_only, marks)) if marks else places[:0]
        if has_training and _is_one_hot_array(first) and rows.dtype.kind not in "SUOT":
            marks, marked = marks or ["0"], places_where(rows, lambda block: (block <= 0).all(axis=1))
        if len(marked := np.setdiff1d(marked, places)):
            how = "are left out" if request.rules.checks_task else "count all the same, as in earlier releases"
            shown = listed(map(repr, marks), 3)
            request.note(f'{name}: {shown} stands for "no label"; these {counted(len(marked), "sample")} {how}')
        return np.union1d(places, marked) if request.rules.checks_task else places

    if not request.once(lambda: any([len(lacking(name)) for name in arrays]), "reading the targets"):
        return parts
    return without(request, parts, {name: lacking(name) for name in arrays})


def _labels(rows: Rows) -> set[str]:
    """Return the names of the different labels; of more than `MOST_CLASSES`, some."""
    names: set[str] = set()
    for _, block in _blocks(rows):
        names.update(_class_names(block.ravel()[: 2 * MOST_CLASSES] if _has_fractions(block) else block)[0])
        if len(names) > MOST_CLASSES or _has_fractions(block):
            break
    return names


def _has_fractions(block: np.ndarray) -> bool:
    return block.dtype.kind == "f" and bool((np.trunc(block) < block).any())


def _marks(held: Collection[str], known: Callable[[], Collection[str]], all_alike: bool = False) -> list[str]:
    """Return those of the `held`-out labels that stand for "no label". `known` gives the labels to train on.

    With `all_alike`, any label does that all held-out samples have.
    """
    alike = all_alike and len(held) == 1
    words = {label for label in held if alike or is_missing(label) or label.lower() in NO_LABEL}
    negative = {label for label in held if re.fullmatch(r"-\d+", label)}
    if not (words or negative) or not (trained := set(known())):
        return []
    signed = any(re.match(r"-\d|\d+\.\d", label) for label in trained)
    return sorted((words if signed else words | negative) - trained)


def _have_only(marks: Collection[str], block: np.ndarray) -> np.ndarray:
    names, places = _class_names(block)
    return np.array([name in marks for name in names])[places].reshape(block.shape).all(axis=1)


def _is_one_hot_array(rows: Rows) -> bool:
    wide = len(rows.shape) == 2 and rows.shape[1] > 1 and rows.dtype.kind not in "SUOT"
    return wide and _is_one_hot(next(_blocks(rows))[1])


def _targets(
    request: Request, base: str, arrays: dict[str, Rows], view: Callable[[Any], np.ndarray], shift: int | None
) -> tuple[list[Rows], tuple[str, ...], bool]:
    """Return the targets of each part in the shape of `view`, their classes if any, and if numbers are missing."""
    first, per_position = next(iter(arrays.values())), shift is not None
    viewed: dict[str, Rows] = {name: Converted(rows, view, shift) for name, rows in arrays.items()}
    classes, has_gaps = request.once(lambda: _classes(request, base, viewed, described(first)), "reading the targets")
    if classes is None:
        kept = [
            view(rows) if per_position and _reads_fast(rows) else _kept(request, name, Converted(rows, view, shift))
            for name, rows in arrays.items()
        ]
        return kept, (), has_gaps
    numbers = {name: number for number, name in enumerate(classes)}
    dtype = np.min_scalar_type(-len(classes)) if per_position else np.dtype(np.int32)  # masks are large
    encode = partial(_class_numbers, numbers, dtype)
    kept = [_kept(request, name, Converted(rows, encode, shift=0), classes) for name, rows in viewed.items()]
    return kept, tuple(classes), False


def _values_last(
    request: Request, base: str, name: str, rows: Rows, sides: tuple[int, ...]
) -> tuple[Callable[[Any], np.ndarray], int | None]:
    """Return what gives targets the shape (n, *sides, values), and its `Converted.shift`; or (n, values), and None."""
    shape, strings = tuple(rows.shape[1:]), rows.dtype.kind in "SUOT"
    if len(shape) <= 1 and not (shape == sides and _are_steps(request, base, name, rows)):
        if not strings or math.prod(shape) == 1:
            return lambda some: some.reshape(len(some), math.prod(shape)), None
    elif sides and shape == sides:
        return lambda some: some[..., np.newaxis], 0
    elif sides and shape[:-1] == sides and (shape[-1] == 1 or not strings):
        return np.asarray, 0
    elif sides and shape[1:] == sides and (shape[0] == 1 or not strings):
        request.note(f"{name} of shape {rows.shape} is taken to have its {counted(shape[0], 'channel')} first")
        return lambda some: np.moveaxis(some, 1, -1), 1
    each = f", or for each of its {sides_of(sides)} {'steps' if len(sides) == 1 else 'pixels'}" * bool(sides)
    found = f"{described(rows)}{f', {sides_of(shape)} for a sample' * bool(sides)}"
    raise UsageError(f"{request.path}: {name}: {found}, expected a class or a row of numbers for each sample{each}")


def _are_steps(request: Request, base: str, name: str, rows: Rows) -> bool:
    """Return whether targets (n, length) of series are one for each step, and not one row for the whole series."""
    if math.prod(rows.shape[1:]) == 1 or not len(rows):
        return False
    if request.schema is not None and not request.schema.per_position:
        return False
    if request.schema is not None or rows.dtype.kind in "SUOT":
        return True
    if _is_one_hot(next(_blocks(rows))[1]):
        return False
    if request.options.per_step or _wanted_as_classes(request, base):
        return True
    request.note(f"{name} of shape {rows.shape} is taken for one row of numbers; (n, length, 1) is one for each step")
    return False


def _is_one_hot(block: np.ndarray) -> bool:
    return bool(((block == 0) | (block == 1)).all() and (block.sum(axis=-1) == 1).all())


def _reads_fast(rows: Rows) -> bool:
    """Return whether single rows are read quickly, so that the array needs no copy."""
    return isinstance(rows, np.ndarray) and rows.flags.c_contiguous


def _kept(request: Request, name: str, rows: Converted, classes: Sequence[str] = ()) -> Rows:
    """Return converted targets as an array: in memory if it is small, else in the cache."""
    if max(bytes_of(rows), math.prod(rows.rows.shape)) <= SMALL:
        return rows[:]
    step = max(1, AT_ONCE // math.prod(rows.rows.shape[1:]))
    what = ["targets", name, classes, rows.shape]
    return request.copied(what, "targets", f"reading {name}", rows, step, chunk_sides(rows)[1])


def _class_names(labels: np.ndarray) -> tuple[list[str], np.ndarray]:
    """Return the names of the different labels, and for each label, in one row, the place of its name."""
    values, places = np.unique(labels.ravel(), return_inverse=True)
    if labels.dtype.kind not in "SUOT":
        return [
            number_text(float(value) if labels.dtype.kind not in "iu" else value) for value in values.tolist()
        ], places
    texts = (value.decode(errors="replace") if isinstance(value, bytes) else str(value) for value in values.tolist())
    return [canonical(text) for text in texts], places


def _class_numbers(numbers: dict[str, int], dtype: np.dtype[Any], labels: np.ndarray) -> np.ndarray:
    if labels.shape[-1] > 1:
        return labels.argmax(axis=-1).astype(dtype)
    names, places = _class_names(labels)
    return np.array([numbers.get(name, IGNORED) for name in names], dtype)[places].reshape(labels.shape[:-1])


def _classes(request: Request, base: str, arrays: dict[str, Rows], stored: str) -> tuple[list[str] | None, bool]:
    """Check targets (n, ..., values). Return their classes in order, or None for numbers; and whether some are NaN.

    `stored` describes them as the file has them.
    """
    first = next(iter(arrays.values()))
    strings, width, per_position = first.dtype.kind in "SUOT", first.shape[-1], len(first.shape) > 2
    wanted = _wanted_as_classes(request, base) if not strings else True
    names: set[str] = set()
    one_hot, trained, has_nan = width > 1, None, False
    has_gaps = per_position and request.rules.decodes_as_xarray
    for name, rows in arrays.items():
        for start, block in _blocks(rows):
            if (
                block.dtype.kind == "U"
                and np.ascontiguousarray(block).view(block.dtype.str[0] + "u4").max() > sys.maxunicode
            ):
                raise UsageError(f"{request.path}: {name}: damaged strings, expected Unicode; copy the file again")
            if not strings:
                _check_finite(request.path, name, start, block, has_gaps)
                has_nan = has_nan or (block.dtype.kind == "f" and bool(np.isnan(block.min())))
            if width > 1:
                one_hot = one_hot and _is_one_hot(block)
            elif wanted is not False and len(names) <= MOST_CLASSES:
                names.update(_class_names(block)[0])
        trained = set(names) if trained is None else trained
    gaps = {""} & names if has_gaps and not strings else set()
    names -= gaps
    whole = one_hot or (width == 1 and len(names) <= MOST_CLASSES and all(re.fullmatch(r"-?\d+", n) for n in names))
    if wanted is None:
        count = sum(map(len, arrays.values()))
        if per_position:  # the shades of an image are numbered from 0, too
            wanted = one_hot or (whole and len(names - {str(IGNORED)}) <= FEW_CLASSES)
        else:
            wanted = one_hot or (whole and are_classes([int(name) for name in names], count))
        if whole:
            taken, other = ("classes", "--numbers") if wanted else ("numbers", "--categories")
            request.note(f"{base} is taken for {taken} to predict; {other} {base} changes that")
    if not wanted:
        if has_nan:
            request.note(f"{base} is missing in some cells, which do not count for the loss and the score")
        return None, has_nan
    if per_position and request.rules.checks_task:
        known = request.schema.classes if request.schema else trained or ()
        gaps |= set(_marks(names - {str(IGNORED)}, lambda: set(known) - {str(IGNORED)}))
    if gaps:
        if not (names := names - gaps):
            raise UsageError(f"{request.path}: {base}: all labels are missing, expected classes")
        shown = listed(label or "NaN" for label in sorted(gaps))
        request.note(f"{shown} in {base} is a missing label, and does not count for the loss and the score")
    if len(names) > MOST_CLASSES:
        raise UsageError(
            f"{request.path}: {base}: more than {MOST_CLASSES:,} classes; to predict numbers, add --numbers {base}"
        )
    if not (whole or strings):
        raise UsageError(
            f"{request.path}: {base}: {stored} that are no classes, expected whole numbers, strings or "
            f"one-hot rows; to predict these numbers, add --numbers {base}"
        )
    if per_position and str(IGNORED) in names:
        names.remove(str(IGNORED))
        if not names:
            raise UsageError(
                f"{request.path}: {base}: all labels are {IGNORED}, which does not count; expected classes"
            )
        request.note(f"the label {IGNORED} in {base} does not count for the loss and the score")
    if one_hot:
        known = request.schema.classes if request.schema else ()
        return (list(known) if len(known) == width else [str(number) for number in range(width)]), False
    from_zero = whole and not strings and not request.rules.numbers_present_classes
    if from_zero and all(0 <= int(name) < MOST_CLASSES for name in names):
        return [str(number) for number in range(max(map(int, names)) + 1)], False
    return in_order(names), False


def _wanted_as_classes(request: Request, base: str) -> bool | None:
    """Return whether the run, an option or its name says that the target has classes; None if nothing does."""
    if request.schema is not None:
        return bool(request.schema.classes)
    for option, given in (("--numbers", request.options.numbers), ("--categories", request.options.categories)):
        if resolved(option, [_split_name(request, name)[1] for name in given], [base], "the targets"):
            return option == "--categories"
    short = base.rpartition("/")[2].lower()
    if short in CLASS_NAMES or short in MASKS:
        return True
    return False if short in NUMBERS and not request.rules.guesses_kind_of_targets else None


def _check_finite(path: Path, name: str, start: int, block: np.ndarray, but_nan: bool = False) -> None:
    with np.errstate(over="ignore"):  # large numbers are infinite, too, once they are float32
        numbers = block.astype(np.float32).reshape(len(block), -1)
    wrong = (np.isinf(numbers) if but_nan else ~np.isfinite(numbers)).any(axis=1)
    if wrong.any():
        place = start + int(wrong.argmax())
        remedy = "; fill the gaps, as xarray's fillna does" * bool(
            block.ndim > 2 and not but_nan and np.isnan(numbers).any()
        )
        raise UsageError(f"{path}: {name}: the target of sample {place} is not a finite number, expected one{remedy}")
