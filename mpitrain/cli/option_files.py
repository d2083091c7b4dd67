"""Options from files: `--config run.toml`, and the configuration of a run that is continued, joined or used."""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cyclopts import App, Argument, ArgumentCollection, Token
from cyclopts.config import Dict

from mpitrain.base.files.access import NO_GROUP, barriers_before, group_for
from mpitrain.base.messages.spelling import as_flag, as_flags, flag
from mpitrain.data import NAMES
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank
from mpitrain.training.command.config_file import OF_A_FILE, check_format, options_of, read_options
from mpitrain.training.description.fields import OnResume, declarations
from mpitrain.training.description.misplaced import EXCHANGING, VALUES, put_in_place
from mpitrain.training.description.options import AUTO, NETWORK, OPTIMISATION, OPTIONS, DataOptions
from mpitrain.training.store.rounds import is_joined, refuse_joined
from mpitrain.training.store.run_folder import RunFolder

ASKED_ANEW = tuple(flag(name)[2:] for name, one in OPTIONS.items() if one.resume is OnResume.ASKED_ANEW)
"""What a resumed run does not take from its file: where it stopped, and which file to write over."""

NOT_WITH_RESUME = {"--config", "--run-dir", "--name"} | {
    flag(name) for name, one in OPTIONS.items() if one.resume is OnResume.FIXED and not one.interchangeable
}
"""The flags that would make it another run, or put it into another folder."""

OF_THE_DATA = ("data", "data_dir", *declarations(DataOptions))

OF_THE_MODEL = {"model", "tokenizer", "sequence", "image_size"} | {
    name for name, one in OPTIONS.items() if one.heading == NETWORK and name not in ("init_weights", "reinitialise")
}
"""What a training without --model takes from the run that gives its first weights."""

OF_A_MEMBER = {*OF_THE_MODEL, *OF_THE_DATA, "strategy", "global_batch", "seed", "augment", "replica_weights"} | {
    name for name, one in OPTIONS.items() if one.heading == OPTIMISATION or name in ("precision", "keep")
}
"""What a member takes from the run that it joins. Where and how it computes is its own matter."""


def from_toml(app: App, commands: tuple[str, ...], arguments: ArgumentCollection) -> None:
    """Give options that the command line leaves open the values of a file, as if they had been typed: of the one that
    `--config` names, of the run that is continued or joined, and of the run that gives the first weights."""
    config, resume, folder = (_given(arguments, name) for name in ("--config", "--resume", "--folder"))
    if resume is not None:
        for argument in arguments:
            moved = argument.name == "--data" and _given(arguments, "--data") not in NAMES
            if argument.tokens and not moved and argument.name in NOT_WITH_RESUME:
                values = _stored_and_typed(argument, Path(resume))
                raise UsageError(
                    f"{argument.name} cannot change when a run is resumed: {values}; omit it, or start a new run"
                )
    if config is not None:
        _give(app, arguments, Path(config), f"--config {config}")
    begun = run_with_options(*(None if one is None else Path(one) for one in (resume, folder)))
    if begun is not None:
        check_format(begun)
    if begun is not None and ((path := RunFolder(begun).config).exists() or resume is not None):
        asked = "--folder" if resume is None else "--resume"
        _give(app, arguments, path, f"{asked} {begun}: expected the folder of a run", ASKED_ANEW)
    has_data = any(_given(arguments, name) is not None for name in ("--data", "--data-dir"))
    if (join := _given(arguments, "--join")) is not None and is_joined(run := RunFolder(Path(join))):
        _give_of_run(app, arguments, run, OF_A_MEMBER - {"data_dir", *OF_A_FILE} if has_data else OF_A_MEMBER)
    elif (start := _given(arguments, "--init-weights")) is not None and _given(arguments, "--model") is None:
        run = RunFolder(Path(start) if os.path.isdir(start) else Path(start).parent)
        if run.config.exists() and run.saved_steps:
            _give_of_run(app, arguments, run, {*OF_THE_MODEL, *(() if has_data else OF_THE_DATA)} - {"from_scratch"})


def _give_of_run(app: App, arguments: ArgumentCollection, run: RunFolder, names: set[str]) -> None:
    """Give the options with these `names` the values of a run, if it has a configuration.

    Other users may have written that. So it names no code, and no data that are closed to them.
    """
    if not run.config.exists():
        return
    options = options_of(run.path)
    taken = {flag(name)[2:] for name in names} - {*ASKED_ANEW, "epochs" if "schedule-steps" in options else ""}
    if ".py" in options.get("strategy", ""):
        taken.discard("strategy")
    typed = {one.name[2:] for one in arguments if one.tokens}
    for key in (taken - typed) & {"data", "data-dir", "tokenizer"} & options.keys():
        is_shared = run.path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        if is_shared and group_for(run.config, barriers_before([options[key]])) == NO_GROUP:
            raise UsageError(
                f"{run.config} names {options[key]}, which is closed to the others who may write there; if you "
                f"want to train on it, give it as --{key}"
            )
    _give(app, arguments, run.config, str(run.path), [key for key in options if key not in taken])


def move_misplaced(arguments: ArgumentCollection) -> list[str]:
    """Give each word that has one meaning to the option that takes it, as `put_in_place` does. Return its notes."""
    named = {one.name: one for one in arguments if one.parse}
    options = {name: named[flag(name)] for name in VALUES if flag(name) in named}
    if "--strategies" in named:  # for `compare`, such a word is one of those that it compares
        options = {name: one for name, one in options.items() if name not in EXCHANGING}
    tokens = {name: one.tokens[-1] for name, one in options.items() if one.tokens}
    sources = ["cli", str(Path(_given(arguments, "--config") or ""))]  # and last, the run that is continued
    origins = {name: [*sources, token.source].index(token.source) for name, token in tokens.items()}
    changes, notes = put_in_place({name: token.value for name, token in tokens.items()}, "command", origins)
    if changes.keys() <= options.keys():  # else `Config.completed` moves them
        for name, value in changes.items():
            options[name].tokens[:] = [Token(keyword=flag(name), value=value, source="cli")]
    return notes


def run_with_options(resume: Path | None, folder: Path | None) -> Path | None:
    """Return the run whose stored options a training takes: a branch has those of --resume until it has its own.

    Raise `UsageError` if the run would be written into a checkpoint.
    """
    if (written := folder or resume) is not None:
        RunFolder(written).check_is_run()
    launched = environment_rank(os.environ)
    for run in map(RunFolder, filter(None, (resume, folder))):
        # Other users may have written a joined run's options. Only if these name code must each rank read a manifest.
        if launched is None or launched.rank == 0 or _names_code(run):
            as_flags()(refuse_joined)(run)
    has_begun = folder is not None and RunFolder(folder).config.exists() and RunFolder(folder).saved
    return folder if resume is None or has_begun else resume


def _names_code(run: RunFolder) -> bool:
    """Return whether the stored options of a run name a Python file."""
    return run.config.exists() and ".py" in str(read_options(run.config, str(run.path)))


def _stored_and_typed(argument: Argument, run: Path) -> str:
    """Say which value a run has for an option, and which one is typed."""
    name = argument.name[2:].replace("-", "_")
    if name not in OPTIONS or OPTIONS[name].resume is not OnResume.FIXED:
        return "it continues as its config.toml says"
    value = options_of(run).get(argument.name[2:])
    was = as_flag(name, tuple(value) if type(value) is list else value)
    typed = [argument.tokens[0].keyword or argument.name, *(token.value for token in argument.tokens if token.value)]
    found = " ".join(typed)
    return "it has that value already" if found == was else f"it was saved with {was}, found {found}"


def _give(app: App, arguments: ArgumentCollection, path: Path, what: str, but: Sequence[str] = ()) -> None:
    """The values of one file, `but` for these options."""
    content = {name: value for name, value in read_options(path, what).items() if name not in but}
    if but and _given(arguments, "--mesh") == AUTO != content.get("mesh"):  # a run had these for its earlier mesh
        content = {name: value for name, value in content.items() if name not in ("microbatches", "pipeline")}
    if _given(arguments, "--batch") is not None:
        content.pop("global-batch", None)
    if (lr := _given(arguments, "--lr")) is not None and not (but and _is_number(lr, content.get("lr"))):
        content.pop("scale-lr", None)  # it is of the file's rate; a run that is given its own rate again keeps it
    varied = [token.value for argument in arguments if argument.name == "--vary" for token in argument.tokens]
    if any(text.lstrip("-").startswith(("lr=", "learning-rate=")) for text in varied):
        content.pop("scale-lr", None)
    if isinstance(content.get("target"), list):
        content["target"] = ",".join(content["target"])
    Dict(content, source=str(path))(_WithoutCommands(app), (), arguments)  # type: ignore[arg-type]


def _is_number(text: str, number: object) -> bool:
    """Return whether a typed `text` says this `number`."""
    with suppress(ValueError):
        return float(text) == number
    return False


class _WithoutCommands:
    """An application of which no option in a file is taken for a command of the same name."""

    def __init__(self, app: App):
        self.app_stack = app.app_stack

    def __contains__(self, name: str) -> bool:
        return False


def _given(arguments: ArgumentCollection, name: str) -> str | None:
    argument = next((argument for argument in arguments if argument.name == name), None)
    return os.path.expanduser(argument.tokens[0].value) if argument is not None and argument.tokens else None
