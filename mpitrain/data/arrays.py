"""Samples from arrays with names: which array holds the inputs, which the targets, and what their axes are.

| name                             | holds                                                                  |
| images                           | (n, height, width), with colours as the last or the second axis        |
| series                           | (n, length) or (n, length, channels); NaN is missing                   |
| features                         | (n, features); NaN is missing                                          |
| x, inputs, data                  | any of these, told by its shape                                        |
| labels                           | the class of each: whole numbers, strings, or one-hot rows             |
| targets, angles                  | (n,) or (n, values), numbers to predict                                |
| y                                | classes or numbers, told by its values                                 |
| x_train, test_images, val/y, ... | the same, of data that come split                                      |

`--inputs` and `--target` name other arrays. The files are opened by `array_files.py` and `chunked.py`.
"""

import math
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from mpitrain.data.array_files import open_npy, open_npz
from mpitrain.data.assemble import Found, Part, assemble
from mpitrain.data.cache import SMALL
from mpitrain.data.chunked import FEWEST_LANES, Openers, chunked_in, open_hdf5, open_zarr
from mpitrain.data.folders import PARTS
from mpitrain.data.images import MOST_CLASSES
from mpitrain.data.labelled import Labelled
from mpitrain.data.request import Request
from mpitrain.data.samples import Converted, Rows, SampleKind, described
from mpitrain.data.schema import Schema
from mpitrain.data.tables.cells import CLASS_NAMES, are_classes, canonical, in_order, number_text
from mpitrain.data.wording import counted, find_name, listed, resolved
from mpitrain.errors import UsageError
from mpitrain.files import check_folder
from mpitrain.tensor_files import open_safetensors

KINDS: dict[str, SampleKind] = {"images": "images", "image": "images", "series": "series", "features": "features"}
INPUTS = (*KINDS, "x", "inputs", "input", "data")
NUMBERS = ("targets", "angles")
TARGETS = ("labels", "label", *NUMBERS, "target", "y")
MOST_COLOURS = 4
FEW_CHANNELS = 16  # of series: so few, before a much longer axis, are taken for the channels
AT_ONCE = 1 << 18  # targets looked at together


def read_npz(request: Request) -> Labelled:
    """Read a .npz archive."""
    return _samples(request, open_npz(request.path, request))


def read_npy(request: Request) -> Labelled:
    """Read a folder of .npy files, or one such file."""
    path = request.path
    if not path.is_file():
        check_folder(path, ".npy files")
    files = [path] if path.is_file() else sorted(file for file in path.glob("*.npy") if not file.name.startswith("."))
    return _samples(request, {file.stem: partial(open_npy, file) for file in files})


def read_safetensors(request: Request) -> Labelled:
    """Read a .safetensors file."""
    arrays = open_safetensors(request.path)
    return _samples(request, {name: partial(arrays.__getitem__, name) for name in arrays})


def read_hdf5(request: Request) -> Labelled:
    """Read an HDF5 or NetCDF-4 file."""
    file = open_hdf5(request.path)
    request.cache.depends_on(lambda: file.other_files)
    return _samples(request, file.arrays, file.axes)


def read_zarr(request: Request) -> Labelled:
    """Read a Zarr folder."""
    group = open_zarr(request.path)
    return _samples(request, group.arrays, group.axes)


def _samples(request: Request, arrays: Openers, axes: Mapping[str, Sequence[str]] | None = None) -> Labelled:
    inputs, target, names = _chosen(request, sorted(arrays))
    order = _same_axes(
        request,
        {name: tuple((axes or {}).get(name, ())[1:]) for part in names for name in map(part.get, inputs) if name},
    )
    opened = [{base: arrays[name]() for base, name in part.items()} for part in names]
    parts, kind = [], None
    for part, rows in zip(names, opened, strict=True):
        first = rows[inputs[0]]
        for base, other in rows.items():
            if not other.shape or len(other) != len(first):
                found = f"{len(other)} of them" if other.shape else "one number"
                expected = f"{len(first)}, as many as {part[inputs[0]]}" if first.shape else "a row for each sample"
                raise UsageError(f"{request.path}: {part[base]}: {found}, expected {expected}")
        joined = _joined(request, {part[base]: _fit_to_shuffle(request, part[base], rows[base]) for base in inputs})
        kind, shaped = _with_axes(request, part[inputs[0]], inputs[0], joined, len(inputs) > 1, kind)
        parts.append(Part(shaped, None))
        if shaped.shape[1:] != (expected_shape := parts[0].inputs.shape[1:]):
            raise UsageError(
                f"{request.path}: {part[inputs[0]]} of shape {shaped.shape}, expected {(-1, *expected_shape)}"
            )
    assert kind is not None
    classes: tuple[str, ...] = ()
    if target is not None:
        targets, classes = _targets(
            request, target, {part[target]: rows[target] for part, rows in zip(names, opened, strict=True)}
        )
        parts = [part._replace(targets=own) for part, own in zip(parts, targets, strict=True)]
    schema = Schema(kind=kind, inputs=tuple(inputs), axes=order, targets=(target,) if target else (), classes=classes)
    identity = [names, parts[0].inputs.shape, len(classes)]
    return assemble(request, Found(schema, parts, identity, recorded=True))


# Which arrays are used.


def _split_name(name: str) -> tuple[str, str]:
    """Return the part that an array is of, and its name without that: ("test", "x") for x_test or test/x."""
    words = "|".join(sorted(PARTS, key=len, reverse=True))
    found = re.fullmatch(rf"(?P<part>{words})(?:_set)?[-_/.](?P<base>.+)", name, re.IGNORECASE)
    found = found or re.fullmatch(rf"(?P<base>.+)[-_/.](?P<part>{words})", name, re.IGNORECASE)
    return (PARTS[found["part"].lower()], found["base"]) if found else ("train", name)


def _chosen(request: Request, names: Sequence[str]) -> tuple[list[str], str | None, list[dict[str, str]]]:
    """Return the names of the inputs and of the target without their parts, and for each part their full names."""
    by_part: dict[str, dict[str, str]] = {"train": {}, "val": {}, "test": {}}
    for name in names:
        part, base = _split_name(name)
        by_part[part][base if base not in by_part[part] else name] = name
    bases = list(dict.fromkeys(base for part in by_part.values() for base in part))
    options, schema, labelled = request.options, request.schema, request.purpose != "predict"
    target = _named(request, "--target", options.target, schema.targets if schema else (), TARGETS, bases, labelled)
    rest = [base for base in bases if base not in target]
    inputs = _named(request, "--inputs", options.inputs, schema.inputs if schema else (), INPUTS, rest, True)
    if len(target) > 1:
        raise UsageError(f"--target {','.join(target)}: expected one array, which may have several columns")
    wanted = [*inputs, *target] if labelled else inputs
    there = [part for part in by_part if by_part[part].keys() & set(wanted)]
    used = there if request.purpose != "train" else ["train", *[part for part in there if part != "train"][:1]]
    for part in used:
        if missing := [base for base in wanted if base not in by_part[part]]:
            raise UsageError(
                f"{request.path}: no {' and no '.join(missing)} of the part {part}, expected them together with "
                f"{listed(sorted(names))}"
            )
    chosen = [{base: by_part[part][base] for base in wanted} for part in used]
    taken = {name for part in chosen for name in part.values()}
    if labelled and (unused := [name for name in names if name not in taken]):
        request.note(f"{counted(len(unused), 'array')} not used: {listed(unused)}")
    return inputs, target[0] if labelled else None, chosen


def _named(
    request: Request,
    option: str,
    given: Sequence[str],
    known: Sequence[str],
    usual: Sequence[str],
    bases: Sequence[str],
    needed: bool,
) -> list[str]:
    """Return the arrays that an option names; else those `known` from the run; else the one that has a `usual` name."""
    if given:
        given = [name if find_name(name, bases) else _split_name(name)[1] for name in given]
        return resolved(option, given, bases, f"the arrays of {request.path}")
    if known and all(name in bases for name in known):
        return list(known)
    found = [base for base in bases if base.rpartition("/")[2].lower() in usual]
    if option == "--inputs" and not found and len(bases) == 1:
        return list(bases)
    if len(found) != 1 and needed:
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
    if math.prod(rows.shape) * rows.dtype.itemsize <= SMALL:
        return np.ascontiguousarray(rows[:])
    fill = ("rows", f"copying {name}", rows.shape, rows.dtype, rows.__getitem__, chunked.rows if chunked else 0)
    return request.prepared(["rows first", name], lambda draft: draft.fill(*fill)).arrays["rows"]


def _joined(request: Request, arrays: dict[str, Rows]) -> Rows:
    """Return the one array; or several as the channels of one, in the cache."""
    (first, rows), *others = arrays.items()
    if not others:
        return rows
    for name, other in others:
        if other.shape != rows.shape:
            raise UsageError(f"{request.path}: {name} of shape {other.shape}, expected {rows.shape} like {first}")
    dtype = np.result_type(*(array.dtype for array in arrays.values()))

    def stacked(part: slice) -> np.ndarray:
        return np.stack([array[part] for array in arrays.values()], axis=-1)

    chunked = chunked_in(rows)
    fill = ("rows", "joining the arrays", (*rows.shape, len(arrays)), dtype, stacked, chunked.rows if chunked else 0)
    return request.prepared(["joined", list(arrays)], lambda draft: draft.fill(*fill)).arrays["rows"]


def _with_axes(
    request: Request, name: str, base: str, rows: Rows, stacked: bool, kind: SampleKind | None
) -> tuple[SampleKind, Rows]:
    """Return what kind of samples these are, and the rows with the channels last. `stacked`: they are last already."""
    sides, schema = rows.shape[1:], request.schema
    by_name = KINDS.get(base.rpartition("/")[2].lower())
    kind = kind or (schema.kind if schema and schema.kind in KINDS else by_name) or _kind(request, name, rows, stacked)
    fewest, most = {"images": (2, 3), "series": (1, 2), "features": (0, 1)}[kind]
    if not fewest <= len(sides) <= most:
        if schema is not None:
            return kind, rows  # its shape is reported
        raise UsageError(
            f"{request.path}: {name}: {described(rows)}, expected {fewest + 1} or {most + 1} dimensions for {kind}"
        )
    if len(sides) == fewest:
        return kind, _viewed(rows, lambda some: some[..., np.newaxis])
    if schema is not None and schema.preprocessing is None:  # else its shape is not that of the arrays
        first = sides[-1] != schema.shape[-1] and sides[0] == schema.shape[-1]
    elif kind == "images":
        first = sides[-1] > MOST_COLOURS and sides[0] < min(sides[1:])
    else:
        first = kind == "series" and by_name is None and sides[0] <= FEW_CHANNELS and 2 * sides[0] < sides[1]
    if stacked or not first:
        return kind, rows
    request.note(f"{name} of shape {rows.shape} is taken to have its {counted(sides[0], 'channel')} first")
    return kind, _viewed(rows, lambda some: np.moveaxis(some, 1, -1))


def _viewed(rows: Rows, view: Callable[[np.ndarray], np.ndarray]) -> Rows:
    return view(rows) if isinstance(rows, np.ndarray) else Converted(rows, view)


def _kind(request: Request, name: str, rows: Rows, stacked: bool) -> SampleKind:
    """Return the kind of inputs whose name does not say it: by their shape, and by what the model takes."""
    sides = rows.shape[1:]
    possible: tuple[SampleKind, ...] = ("features", "series") if len(sides) < 2 else ("images",)
    if len(sides) == 2:
        looks_like_images = not stacked and (rows.dtype == np.uint8 or sides[0] == sides[1])
        possible = ("images", "series") if looks_like_images else ("series", "images")
    taken = [kind for kind in possible if kind in request.kinds]
    if len(sides) == 2 and not taken:
        other = "--model wav takes them as series" if possible[0] == "images" else "--model cnn takes them as images"
        request.note(f"{name} of shape {rows.shape} is taken for {possible[0]}; {other}")
    return (taken or possible)[0]


# The targets.


def _blocks(rows: Rows) -> Iterator[tuple[int, np.ndarray]]:
    step = max(1, AT_ONCE // math.prod(rows.shape[1:]))
    for start in range(0, len(rows), step):
        block = np.asarray(rows[start : start + step])
        yield start, block.reshape(len(block), -1)


def _targets(request: Request, base: str, arrays: dict[str, Rows]) -> tuple[list[Rows], tuple[str, ...]]:
    """Return the targets of each part, and the names of the classes; none for numbers."""
    for name, rows in arrays.items():
        first = next(iter(arrays.values()))
        if len(rows.shape) > 2 or (rows.dtype.kind in "SUOT" and math.prod(rows.shape[1:]) > 1):
            raise UsageError(
                f"{request.path}: {name}: {described(rows)}, expected a class or a row of numbers for each sample"
            )
        if rows.shape[1:] != first.shape[1:]:
            raise UsageError(f"{request.path}: {name} of shape {rows.shape}, expected {(-1, *first.shape[1:])}")
    classes = request.once(lambda: _classes(request, base, arrays), "reading the targets")
    if classes is None:
        numbers = [
            Converted(rows, lambda some: some.reshape(len(some), math.prod(some.shape[1:]))) for rows in arrays.values()
        ]
        return [_kept(request, name, rows) for name, rows in zip(arrays, numbers, strict=True)], ()
    encode = partial(_class_numbers, {name: number for number, name in enumerate(classes)})
    return [_kept(request, name, Converted(rows, encode), classes) for name, rows in arrays.items()], tuple(classes)


def _kept(request: Request, name: str, rows: Converted, classes: Sequence[str] = ()) -> Rows:
    """Return converted targets as an array: in memory if it is small, else in the cache."""
    if max(math.prod(rows.shape) * rows.dtype.itemsize, math.prod(rows.rows.shape)) <= SMALL:
        return rows[:]
    step = max(1, AT_ONCE // math.prod(rows.rows.shape[1:]))
    fill = ("targets", f"reading {name}", rows.shape, rows.dtype, rows.__getitem__, step)
    return request.prepared(["targets", name, classes], lambda draft: draft.fill(*fill)).arrays["targets"]


def _class_names(labels: np.ndarray) -> tuple[list[str], np.ndarray]:
    """Return the names of the different labels (n,) or (n, 1), and for each label the place of its name."""
    values, places = np.unique(labels.reshape(len(labels)), return_inverse=True)
    if labels.dtype.kind not in "SUOT":
        return [
            number_text(float(value) if labels.dtype.kind not in "iu" else value) for value in values.tolist()
        ], places
    texts = (value.decode(errors="replace") if isinstance(value, bytes) else str(value) for value in values.tolist())
    return [canonical(text) for text in texts], places


def _class_numbers(numbers: dict[str, int], labels: np.ndarray) -> np.ndarray:
    if math.prod(labels.shape[1:]) > 1:
        return labels.argmax(axis=1).astype(np.int32)
    names, places = _class_names(labels)
    return np.array([numbers[name] for name in names], np.int32)[places]


def _classes(request: Request, base: str, arrays: dict[str, Rows]) -> list[str] | None:
    """Check the targets, and return the names of their classes in order; None if they are numbers to predict."""
    first, short = next(iter(arrays.values())), base.rpartition("/")[2].lower()
    strings, width = first.dtype.kind in "SUOT", math.prod(first.shape[1:])
    wanted = _wanted_as_classes(request, base, short) if not strings else True
    names: set[str] = set()
    one_hot = width > 1
    for name, rows in arrays.items():
        for start, block in _blocks(rows):
            if (
                block.dtype.kind == "U"
                and np.ascontiguousarray(block).view(block.dtype.str[0] + "u4").max() > sys.maxunicode
            ):
                raise UsageError(f"{request.path}: {name}: damaged strings, expected Unicode; copy the file again")
            if not strings:
                _check_finite(request.path, name, start, block)
            if width > 1:
                one_hot = one_hot and bool(((block == 0) | (block == 1)).all() and (block.sum(axis=1) == 1).all())
            elif wanted is not False and len(names) <= MOST_CLASSES:
                names.update(_class_names(block)[0])
    whole = one_hot or (width == 1 and len(names) <= MOST_CLASSES and all(re.fullmatch(r"-?\d+", n) for n in names))
    if wanted is None:
        count = sum(map(len, arrays.values()))
        wanted = one_hot or (whole and are_classes([int(name) for name in names], count))
        if whole:
            taken, other = ("classes", "--numbers") if wanted else ("numbers", "--categories")
            request.note(f"{base} is taken for {taken} to predict; {other} {base} changes that")
    if not wanted:
        return None
    if len(names) > MOST_CLASSES:
        raise UsageError(
            f"{request.path}: {base}: more than {MOST_CLASSES:,} classes; to predict numbers, add --numbers {base}"
        )
    if not (whole or strings):
        raise UsageError(
            f"{request.path}: {base}: {described(first)} that are no classes, expected whole numbers, strings or "
            f"one-hot rows; to predict these numbers, add --numbers {base}"
        )
    if one_hot:
        known = request.schema.classes if request.schema else ()
        return list(known) if len(known) == width else [str(number) for number in range(width)]
    if request.named and whole and not strings and all(0 <= int(name) < MOST_CLASSES for name in names):
        return [str(number) for number in range(max(map(int, names)) + 1)]
    return in_order(names)


def _wanted_as_classes(request: Request, base: str, short: str) -> bool | None:
    """Return whether the run, an option or its name says that the target has classes; None if nothing does."""
    if request.schema is not None:
        return bool(request.schema.classes)
    for option, given in (("--numbers", request.options.numbers), ("--categories", request.options.categories)):
        if resolved(option, [_split_name(name)[1] for name in given], [base], "the targets"):
            return option == "--categories"
    return True if short in CLASS_NAMES else False if short in NUMBERS and request.named else None


def _check_finite(path: Path, name: str, start: int, block: np.ndarray) -> None:
    with np.errstate(over="ignore"):  # as large numbers are, too, once they are float32
        wrong = ~np.isfinite(block.astype(np.float32)).all(axis=1)
    if wrong.any():
        place = start + int(wrong.argmax())
        raise UsageError(f"{path}: {name}: the target of sample {place} is not a finite number, expected one")
