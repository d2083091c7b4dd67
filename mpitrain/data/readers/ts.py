"""Series in .ts files, a pair to train on and to test, as in the UEA and UCR archives. Plain or gzipped.

    # a comment, or % a comment
    @problemName JapaneseVowels
    @dimensions 12                          others: @univariate, @equalLength, @seriesLength, @missing, @timeStamps
    @classLabel true 1 2 3                  or @targetLabel true: a number to predict
    @data
    1.86,1.89,?:-0.2,-0.19,0.23:1           channel : channel : ... : class; ? is missing

Series of unequal lengths end in NaN. The numbers are kept as float32: about half of what the text takes. Format: A.
Bagnall et al., The UEA multivariate time series classification archive, 2018.
"""

import math
import re
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import check_folder, decoded, unpacked
from mpitrain.base.files.unpack_limit import PARSED_BYTE, Budget, check_room
from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.found import Found, Part
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError

LINE_ENDS = b"\n\r\v\f\x1c\x1d\x1e"
OBJECT = 300  # bytes that Python takes for a line, or for the array of a channel
COMMENTS = ("#", "%")
KNOWN = ("classlabel", "targetlabel", "data", "dimension", "dimensions", "equallength", "missing", "problemname",
         "serieslength", "timestamps", "univariate")  # fmt: skip


class Header(NamedTuple):
    """`classes`: their names in order, or None if a number is to be predicted."""

    classes: tuple[str, ...] | None
    channels: int | None
    labelled: bool = True  # each case ends in its class or number


class Cases(NamedTuple):
    """Of each case its channels, float32 (length,) each; and all targets, int64 (n,) or float32 (n, 1)."""

    header: Header
    series: list[list[np.ndarray]]
    targets: np.ndarray

    @property
    def channels(self) -> int:
        return len(self.series[0])

    @property
    def longest(self) -> int:
        return max(len(channel) for channels in self.series for channel in channels)


def read_series(request: Request) -> Labelled:
    """Read the pair `..._TRAIN.ts` and `..._TEST.ts` in a folder, each perhaps with .gz, or one such file."""
    path = request.path
    if not request.rules.takes_one_file or not path.is_file():
        check_folder(path, ".ts files")
    paths = [path] if path.is_file() else [_find(path, "_TRAIN"), _find(path, "_TEST")]

    def make(draft: Draft) -> Any:
        arrays: dict[str, np.ndarray] = {}  # on the member that parses them
        about = request.once(lambda: _parse(paths, request.purpose != "predict", arrays), f"reading {path.name}")
        for name, dtype in (("series", np.float32), ("targets", np.int64 if about["classes"] else np.float32)):
            draft.stream(name, "", dtype, lambda name=name: [arrays[name]])  # type: ignore[misc]
        return about

    entry = request.prepared(["ts", request.purpose == "predict"], make)
    classes, ends = tuple(entry.about["classes"] or ()), np.cumsum(entry.about["counts"])[:-1]
    series = entry.arrays["series"].reshape(-1, *entry.about["shape"])
    targets = entry.arrays["targets"] if classes else entry.arrays["targets"][:, np.newaxis]
    parts = [Part(*both) for both in zip(np.split(series, ends), np.split(targets, ends), strict=True)]
    return assemble(request, Found(Schema(kind="series", classes=classes), parts))


def _parse(paths: list[Path], labelled: bool, arrays: dict[str, np.ndarray]) -> dict[str, Any]:
    """Put the series and targets of the files into `arrays`. Return their classes, counts and shape."""
    budget = Budget(paths[0].parent if len(paths) > 1 else paths[0])
    files = [read_ts(path, labelled, budget) for path in paths]
    for what, ours, theirs in (
        ("classes", files[0].header.classes, files[-1].header.classes),
        ("channels", files[0].channels, files[-1].channels),
    ):
        if ours != theirs:
            raise UsageError(f"{paths[-1]}: {what} {theirs}, expected {ours}, as in {paths[0].name}")
    length = max(cases.longest for cases in files)
    arrays["series"] = np.concatenate([_whole(path, cases, length) for path, cases in zip(paths, files, strict=True)])
    arrays["targets"] = np.concatenate([cases.targets for cases in files])
    counts = [len(cases.series) for cases in files]
    return {"classes": files[0].header.classes, "counts": counts, "shape": (length, files[0].channels)}


def read_ts(path: Path, labelled: bool = True, budget: Budget | None = None) -> Cases:
    """What is in one file. UsageError, naming file and line, for what is not of this format."""
    lines = _lines(path, budget or Budget(path))
    begin, header = _header(path, lines, labelled)
    numbers = None if header.classes is None else {name: number for number, name in enumerate(header.classes)}
    rows = [
        (number, line)
        for number, line in enumerate(map(str.strip, lines[begin:]), begin + 1)
        if line and not line.startswith(COMMENTS)
    ]
    if not rows:
        raise UsageError(f"{path}: no cases after @data, expected one in each line; fetch it again")
    # Each case is filled up to the longest.
    check_room(path, 4 * len(rows) * max((line for _, line in rows), key=len).count(","))
    cases = [_case(f"{path}: line {number}", line, header, numbers) for number, line in rows]
    channels = {len(channels) for channels, _ in cases}
    if len(channels) > 1:
        raise UsageError(
            f"{path}: cases of {min(channels)} and of {max(channels)} channels, expected the same number in all"
        )
    series = [case for case, _ in cases]
    targets = np.array([target for _, target in cases])
    if header.classes is None:
        return Cases(header, series, targets.astype(np.float32)[:, np.newaxis])
    return Cases(header, series, targets.astype(np.int64))


def _lines(path: Path, budget: Budget) -> list[str]:
    """Return the lines of a file, and spend the memory that they and their numbers will take."""
    content = bytearray()
    with unpacked(path, "a .ts file") as file:
        while block := file.read(1 << 20):
            objects = block.count(b":") + sum(block.count(end) for end in LINE_ENDS if end in block)
            budget.spend((2 if block.isascii() else 8) * len(block) + 4 * block.count(b",") + OBJECT * objects)
            content += block
    try:
        text = decoded(content)
    except UnicodeDecodeError as fault:
        raise UsageError(f"{path}: not text ({fault.reason} at byte {fault.start}), expected a .ts file") from None
    del content
    lines = text.splitlines()
    budget.check(PARSED_BYTE * max(map(len, lines), default=0))
    return lines


def _find(folder: Path, part: str) -> Path:
    found = sorted(path for path in folder.iterdir() if path.name.endswith((f"{part}.ts", f"{part}.ts.gz")))
    if len(found) != 1:
        there = ", ".join(path.name for path in found) or "none"
        raise UsageError(f"{folder}: files {there}, expected one that ends in {part}.ts or {part}.ts.gz")
    return found[0]


def _header(path: Path, lines: list[str], labelled: bool) -> tuple[int, Header]:
    """Where the cases begin, and what was said of them."""
    said: dict[str, list[str]] = {}
    for number, line in enumerate(lines, 1):
        words = line.split()
        if not words or words[0].startswith(COMMENTS):
            continue
        key = words[0].removeprefix("@").lower()
        if not words[0].startswith("@") or key not in KNOWN:
            known = ", ".join(f"@{name}" for name in KNOWN)
            raise UsageError(f"{path}: line {number}: {line[:40]!r} before @data, expected one of {known}")
        if key == "data":
            return number, _described(path, said, labelled)
        said[key] = [word.lower() for word in words[1:2]] + words[2:]
    raise UsageError(f"{path}: no @data in {len(lines)} lines, expected a .ts file; is it complete?")


def _described(path: Path, said: dict[str, list[str]], labelled: bool) -> Header:
    if said.get("timestamps", ["false"])[:1] != ["false"]:
        raise UsageError(f"{path}: @timeStamps true, expected series without timestamps; remove them")
    sides = said.get("dimensions") or said.get("dimension")
    if sides and not re.fullmatch(r"0*[1-9]\d{0,8}", sides[0], re.ASCII):
        raise UsageError(f"{path}: @dimensions {sides[0]}, expected a number of channels, at least 1")
    channels = int(sides[0]) if sides else 1 if said.get("univariate") == ["true"] else None
    if said.get("targetlabel", [])[:1] == ["true"]:
        return Header(None, channels)
    classes = said.get("classlabel") or ["false"]
    if classes == ["false"] and not labelled:
        return Header(None, channels, labelled=False)
    if classes[0] != "true" or len(set(classes[1:])) != len(classes) - 1 or len(classes) < 3:
        raise UsageError(
            f"{path}: @classLabel {' '.join(classes)}, expected @classLabel true and the names of two classes or more, "
            f"or @targetLabel true"
        )
    return Header(tuple(classes[1:]), channels)


def _case(where: str, line: str, header: Header, classes: dict[str, int] | None) -> tuple[list[np.ndarray], float]:
    *channels, label = line.split(":") + ([] if header.labelled else ["0"])
    if len(channels) != (header.channels or len(channels)) or not channels:
        raise UsageError(
            f"{where}: {len(channels)} channels and a label, expected {header.channels or 'some'}; is it complete?"
        )
    return [_numbers(where, channel) for channel in channels], _target(where, label.strip(), classes)


def _numbers(where: str, text: str) -> np.ndarray:
    try:
        numbers = np.array(text.replace("?", "nan").split(","), dtype=np.float32)
    except ValueError as fault:
        raise UsageError(f"{where}: {fault}, expected numbers between commas") from None
    if np.isinf(numbers).any():
        raise UsageError(f"{where}: an infinite number, expected finite ones, or ? for missing ones")
    return numbers


def _target(where: str, label: str, classes: dict[str, int] | None) -> float:
    if classes is not None:
        if label not in classes:
            raise UsageError(f"{where}: class {label!r}, expected one of {', '.join(classes)}")
        return classes[label]
    try:
        target = float(label)
    except ValueError:
        target = math.nan
    if not math.isfinite(target):
        raise UsageError(f"{where}: target {label!r}, expected a number")
    return target


def _whole(path: Path, cases: Cases, length: int) -> np.ndarray:
    """The series (n, length, channels) float32, with NaN after the end of those that are shorter."""
    shape = len(cases.series), length, cases.channels
    check_room(path, 4 * math.prod(shape))
    whole = np.full(shape, np.nan, np.float32)
    for row, channels in zip(whole, cases.series, strict=True):
        for channel, values in enumerate(channels):
            row[: len(values), channel] = values
    return whole
