"""The one check of the files that a command is asked to write: none may replace an input, or a file of a run.

Any other file is replaced, so that a command can be repeated. Files are compared by identity, not by the spelling of
their paths. Call the check on one rank, before the work.
"""

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from mpitrain.base.files import first_bytes
from mpitrain.errors import UsageError

Outputs = Mapping[str, Path | None]
"""The files to write, by the options that name them. None stands for an option that is not given."""

Inputs = Iterable[str | Path | None]
"""The files that are read. They are looked at only if an output exists, so a generator may walk a large folder."""

FILE_OF_A_RUN = re.compile(
    r"""
    (state/)? (config\.toml | metrics\.jsonl | summary\.json | weights\.safetensors)
    | (timeline | mpitrain)\.json | best(-\d+)*\.safetensors | config-given-\d+\.toml | diverged\.txt | \.lock(-job)?
    | (checkpoints/\d+ | frozen) / (\d[^/]*\.safetensors | manifest\.json | schema\.json)
    | state/checkpoint\.safetensors | pretrained/.+ | calls/.+\.calls | tensorboard/events\..+ | stored_topology/.+
    """,
    re.VERBOSE,
)
"""The paths that a run keeps in its folder, now or later; see training/store/run_folder.py."""

METRICS_BEGIN = b'{"kind": "'
FILES_OF_A_SWEEP = "sweep.json", "sources.json", ".lock"
SWEEP_BEGIN = re.compile(rb'{\s*"format": \d+,\s*"options"')


def check_outputs(outputs: Outputs, inputs: Inputs) -> None:
    """Raise `UsageError` if one of the `outputs` cannot be written, or fails `check_nothing_lost`."""
    for option, path in outputs.items():
        if path is not None and not _is_stream(path) and (os.path.isdir(path) or not os.access(path.parent, os.W_OK)):
            raise UsageError(f"{option} {path}: expected a file in a folder where you can write")
    check_nothing_lost(outputs, inputs)


def check_nothing_lost(outputs: Outputs, inputs: Inputs) -> None:
    """Raise `UsageError` if one of the `outputs` is another of them, a file of a run, or one of the `inputs`."""
    options: dict[str, str] = {}  # by the real path of their file
    existing: dict[tuple[int, int] | None, str] = {}
    for option, path in outputs.items():
        if path is None or _is_stream(path):
            continue
        if (other := options.setdefault(os.path.realpath(path), option)) != option:
            raise UsageError(f"{option} {path}: {other} writes this file, too; expected another name")
        if owner := _owner_of(path):
            raise UsageError(f"{option} {path}: a file of {owner}, which would be lost; expected another name")
        if identity := _identity(path):
            existing[identity] = f"{option} {path}"
    for source in filter(None, inputs if existing else ()):
        if output := existing.get(_identity(os.path.expanduser(source))):
            raise UsageError(f"{output}: expected another file than the inputs; it is {source}, which would be lost")


def check_second_file(option: str, path: Path, begin: bytes) -> None:
    """Raise `UsageError` if a file that a command writes beside its output is not from an earlier call.

    The user has not named that file. `begin` is a regular expression for the first bytes that the command writes.
    """
    if (found := first_bytes(path)) and not re.match(begin, found):
        raise UsageError(f"{option}: it also writes {path}, which would be lost; expected another name")


def mapped_files(arrays: Iterable[object]) -> Inputs:
    """Yield the files of which these arrays, or those that they are views of, are maps."""
    for array in arrays:
        while array is not None:
            yield getattr(array, "filename", None)
            array = getattr(array, "base", None)


def _is_stream(path: Path) -> bool:
    """Return whether a path is a device or a pipe, such as /dev/null, which has no content to lose."""
    return os.path.exists(path) and not os.path.isfile(path) and not os.path.isdir(path)


def _identity(path: str | Path) -> tuple[int, int] | None:
    """Return the device and the inode of a file; None if there is no such file."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _owner_of(path: Path) -> str:
    """Name the run or the sweep that keeps a file at this path; "" if none does."""
    # Links may lead into a run, or out of it: to checkpoints on another disk, say.
    spellings = os.path.abspath(path), os.path.join(os.path.realpath(path.parent), path.name), os.path.realpath(path)
    for file in map(Path, spellings):
        if file.name in FILES_OF_A_SWEEP and SWEEP_BEGIN.match(first_bytes(file.with_name("sweep.json"))):
            return f"the sweep {file.parent}"
        for folder in file.parents:
            if FILE_OF_A_RUN.fullmatch(str(file.relative_to(folder))) and is_run(folder):
                return f"the run {folder}"
    return ""


def is_run(folder: Path) -> bool:
    """Return whether a folder holds a run. A user's project may have a config.toml and checkpoints/, too."""
    has_metrics = first_bytes(folder / "metrics.jsonl").startswith(METRICS_BEGIN)
    return has_metrics or any(folder.glob("checkpoints/[0-9]*/manifest.json"))
