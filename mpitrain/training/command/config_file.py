"""Options in a TOML file: those of `--config`, and the configuration that a run has stored."""

import os
from collections.abc import Callable
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from mpitrain.base.files import Unreadable, toml
from mpitrain.base.messages.spelling import flag
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.record import kept_options
from mpitrain.training.command.config import Config
from mpitrain.training.description.changes import with_tuples
from mpitrain.training.description.options import OPTIONS
from mpitrain.training.store.damage import MISSING
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.torch_state import refuse_torch

CODE = ("strategy", "algorithm", "topology", "compress")
"""The options that may name a file of Python, and those that depend on them."""

OF_A_FILE = ("separator", "decimal", "encoding", "token_bits", "header", "dates", "sheet", "keep_rows", "missing")
"""The options for data in which joined jobs may differ. Of the others, they give the run's value or none."""


def _content(path: Path, what: str) -> dict[str, Any]:
    """Return the table in a file. A job gets that of its record, whatever has become of the file."""
    if (kept := kept_options(path)) is not None:
        return kept
    try:
        text = path.read_bytes()
    except OSError as error:
        if not isinstance(error, MISSING):
            raise Unreadable(f"{what}: cannot read {path}: {error.strerror}") from None
        if RunFolder(path.parent).saved_steps:
            refuse_torch(path.parent)
            raise UsageError(
                f"{path.parent}: a run of a model of your own, which `fit` has trained: start its program again to "
                f"continue it; mpitrain.load(folder, model) gives you the model"
            ) from None
        raise UsageError(f"{what}: cannot read {path}: {error.strerror}") from None
    return toml(text, f"{what}: {path} is not TOML", "expected a configuration")


def read_options(path: Path, what: str) -> dict[str, Any]:
    """The options that a file gives, each of its kind. `UsageError` names the file; `what` says who asked for it."""
    content = _content(path, what)
    hints = {flag(name)[2:]: (hint, OPTIONS[name].choices) for name, hint in get_type_hints(Config).items()}
    for key, value in content.items():
        if key not in hints:
            raise UsageError(f"{path}: unknown key {key!r}: expected some of {', '.join(sorted(hints))}")
        expected, holds = _kind(*hints[key])
        if key == "image-size" and _is_whole(value):
            value = content[key] = [value]
        if key == "missing":
            codes = value if isinstance(value, list) else [value]
            value = content[key] = [str(code) if type(code) in (int, float) else code for code in codes]
        if not holds(value) and not (key == "target" and _are_names(value)):
            raise UsageError(f"{path}: {key} = {value!r}: expected {expected}")
    if "scale-lr" not in content and path == (run := RunFolder(path.parent)).config and run.saved_steps:
        content["scale-lr"] = True  # up to format 17, each rate was
    if os.path.isfile(copy := RunFolder(path.parent).topology / Path(content.get("topology", "")).name):
        content["topology"] = str(copy.absolute())  # the user's file may be edited, or gone
    return content


def check_format(run: Path) -> None:
    """Raise `UsageError` if a newer version has stored this run. In a job, only rank 0 reads the manifests."""
    if (launched := environment_rank(os.environ)) is None or launched.rank == 0:
        RunFolder(run).check_format()


def options_of(run: Path) -> dict[str, Any]:
    """Return the options in a run's configuration. Raise `UsageError` if this version cannot read the run."""
    check_format(run)
    return read_options(RunFolder(run).config, f"{run}: expected the folder of a run")


def model_configuration(run: Path) -> Config:
    """Return the configuration of a run whose model is to be used. No file that it names is run as code."""
    return configuration({key: one for key, one in options_of(run).items() if key not in CODE}, RunFolder(run).config)


def configuration(options: dict[str, Any], path: Path) -> Config:
    """That of a run, from what `read_options` found in its file."""
    kinds = get_type_hints(Config)
    given = with_tuples({name: options[key] for name in kinds if (key := flag(name)[2:]) in options})
    given |= {name: Path(value) for name, value in given.items() if Path in (kinds[name], *get_args(kinds[name]))}
    return completed(Config(**given), path)


def completed(config: Config, path: Path) -> Config:
    """A run's own configuration, checked. `UsageError` names its file: nobody has typed these options."""
    try:
        return config.completed()
    except UsageError as error:
        raise UsageError(f"{path}: {error}") from None


Holds = Callable[[Any], bool]


def _is_whole(value: Any) -> bool:
    return type(value) is int and abs(value) < 1 << 63


def _is_number(value: Any) -> bool:
    return isinstance(value, float) or _is_whole(value)


def _are_names(value: Any) -> bool:
    return isinstance(value, str) or (isinstance(value, list) and all(isinstance(name, str) for name in value))


TOML_TYPES: dict[Any, tuple[str, Holds]] = {
    bool: ("true or false", lambda value: isinstance(value, bool)),
    int: ("a whole number", _is_whole),
    float: ("a number", _is_number),
    tuple[float, ...]: ("a list of numbers", lambda value: isinstance(value, list) and all(map(_is_number, value))),
    tuple[str, ...]: ("a list of names", _are_names),
    tuple[int, ...]: ("a list of whole numbers", lambda value: isinstance(value, list) and all(map(_is_whole, value))),
}
"""What a field of this type looks like in TOML; all others are text."""


def _kind(hint: Any, choices: tuple[str, ...]) -> tuple[str, Holds]:
    """Return what a field holds, in words and as a test."""
    if choices:
        return f"one of {', '.join(choices)}", lambda value: value in choices
    options = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    kind = next(option for option in options if option is not NoneType)
    return TOML_TYPES.get(kind, ("text", lambda value: isinstance(value, str) and "\0" not in value))
