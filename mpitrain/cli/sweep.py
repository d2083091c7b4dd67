"""`mpitrain run -n 8 sweep --vary lr=0.01,0.1 --vary seed=1,2 --folder F`: many trainings at once."""

import re
from collections.abc import Sequence
from copy import copy
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Argument, ArgumentCollection, CycloptsError, Group, Parameter, Token

from mpitrain.cli.guesses import real_name
from mpitrain.cli.options import Asked, parsed_ahead
from mpitrain.cli.parser import parser, say
from mpitrain.cli.runs import print_sweep
from mpitrain.cli.train import check_trace, on_ranks
from mpitrain.engines.agreement import text_of
from mpitrain.errors import Diverged, UsageError
from mpitrain.launch.lifeline import for_launcher
from mpitrain.tools.sweeps.search import Axis, Range, Value
from mpitrain.tools.sweeps.sweep import OF_THE_JOB, Sweep
from mpitrain.tools.sweeps.trials import TrialSignals
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import Whole
from mpitrain.training.description.misplaced import put_in_place
from mpitrain.world import World

DEFAULTS = Config()

SWEEP = Group("The sweep", sort_key=(0,))

NUMBER = r"[+-]?\d*\.?\d+(?:[eE][+-]?\d+)?"
RANGE = re.compile(rf"({NUMBER})\.\.({NUMBER})(:.*)?|(\d+)-(\d+)")
"""Such as 1e-4..0.1:log; or 0-9, as `submit --array` has it."""

BETWEEN_VALUES = re.compile(r",(?![^(]*\))(?![^\[]*\])")
"""A comma outside of brackets."""


def sweep(
    *,
    vary: Annotated[list[str], Parameter(negative="", consume_multiple=True, group=SWEEP)],
    folder: Annotated[Path, Parameter(group=SWEEP)],
    trials: Annotated[Whole | None, Parameter(group=SWEEP)] = None,
    ranks_per_trial: Annotated[Whole, Parameter(group=SWEEP)] = 1,
    config: Annotated[Path | None, Parameter(negative="", group=SWEEP)] = None,
    preflight: Annotated[bool, Parameter(negative="", group=SWEEP)] = False,
    options: Annotated[Config, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Train with many settings at once, and list them, the best first: a search for hyperparameters.

    mpitrain run -n 8 sweep --vary lr=0.01,0.1 --vary seed=1,2 --folder runs/rates [train options]

    Free ranks take the next trial. The same command continues a sweep that was stopped.

    Parameters
    ----------
    vary
        An option of train and its values: lr=0.01,0.1 or "hidden=64,128 64". Or a range: seed=1..5, and with --trials
        also dropout=0..0.5 or lr=1e-4..0.1:log. Put a value with commas in [brackets]. Repeat it for each option.
    folder
        Folder of the sweep. Each trial is a run in it.
    trials
        Train this many random combinations, which --seed chooses. Default: all combinations.
    ranks_per_trial
        Ranks that train one trial together.
    config
        TOML file with any options of train, without the dashes. Options on the command line take precedence.
    preflight
        First check that all ranks run the same software, and that messages pass between the nodes.
    """
    planned, signals = _planned(vary, folder, trials, ranks_per_trial, options), TrialSignals()
    for values in planned.record.trials.values():
        for note in put_in_place(values, "command")[1]:
            say(note)
    check_trace([planned.job, *(trial.config for trial in planned.trials)], config)
    return for_launcher(on_ranks(planned.job, partial(_train, planned, signals), signals, preflight))


def _train(planned: Sweep, signals: TrialSignals, world: World) -> bool:
    """Train the sweep, and print its table. Return False if a signal has ended it before its end. Collective."""
    failed, folder, endings = planned.train(world, signals), planned.folder, list[str | None]()
    if world.rank == 0:
        endings = [folder.ending(name) for name in planned.record.trials]
        print_sweep(folder)
    left, finished = map(int, text_of(world, f"{endings.count(None)} {endings.count('finished')}").split())
    count = len(planned.trials)
    if left and signals.ending:
        if world.rank == 0:
            signals.answer(f"mpitrain: saved, with {left} of {count} trials left; the same command continues the sweep")
        return False
    if failed:
        raise UsageError(f"{len(failed)} of {count} trials failed, and the same command tries again; {failed[0]}", True)
    if not finished:
        raise Diverged("all trials have diverged; try a smaller --lr, or a warm-up (--warmup-steps)")
    return True


def sweep_options(arguments: Sequence[str]) -> tuple[Sweep, Asked]:
    """Check the options of a sweep before a job starts. Return it, and what its first trial means to `train`."""
    bound = parsed_ahead("sweep", arguments)
    bound.apply_defaults()
    planned = _planned(*(bound.arguments[name] for name in ("vary", "folder", "trials", "ranks_per_trial", "options")))
    planned.folder.check_takes(planned.record)
    return planned, Asked(planned.trials[0].config, None, planned.trials[0].folder)


def _planned(vary: Sequence[str], folder: Path, trials: int | None, ranks_per_trial: int, options: Config) -> Sweep:
    known = parser()["train"].assemble_argument_collection()
    axes: dict[str, Axis] = {}
    for text in vary:
        try:
            axis = _axis(text, known)
        except UsageError as error:
            raise UsageError(f"--vary {text}: {error}") from None
        if axes.setdefault(axis.field, axis) is not axis:
            raise UsageError(f"--vary {text}: expected {axis.option} only once, with all its values")
    if not axes:
        raise UsageError("--vary: expected an option and its values, such as lr=0.01,0.1")
    return Sweep.of(options, [*axes.values()], trials, ranks_per_trial, folder.expanduser())


def _axis(text: str, known: ArgumentCollection) -> Axis:
    """Read one --vary. `known` are the options of `train`."""
    name, _, listed = text.partition("=")
    if not name or not listed:
        raise UsageError("expected an option and its values, such as lr=0.01,0.1")
    argument = _argument(f"--{name.replace('_', '-')}", known)
    option, field = argument.name[2:], argument.field_info.name
    if found := RANGE.fullmatch(listed):
        low, high = (_value(argument, end).parsed for end in (found[1] or found[4], found[2] or found[5]))
        if type(low) in (int, float):
            return Axis(option, field, _range(low, high, found[3]))
        if found[1]:
            raise UsageError(f"expected a list of values, since {option} is not a single number")
    values = [_value(argument, one.strip()) for one in BETWEEN_VALUES.split(listed)]
    if len({value.parsed for value in values}) < len(values):
        raise UsageError("expected each value only once")
    return Axis(option, field, values)


def _argument(name: str, known: ArgumentCollection) -> Argument:
    """Return the option of `train` that has this name, if it can vary."""
    names = {one: argument for argument in known if argument.parse for one in argument.names if one[:2] == "--"}
    name = name if name in names else real_name(name, names) or name
    if name not in names:
        near = get_close_matches(name[2:], [one[2:] for one in names], 1)
        raise UsageError("expected an option of train before the =" + "".join(f"; did you mean {one}?" for one in near))
    argument = names[name]
    if not argument.keys or argument.field_info.name in (*OF_THE_JOB, "slow"):
        raise UsageError(f"expected an option of a training: all trials have the same {argument.name}")
    return argument


def _value(argument: Argument, text: str) -> Value:
    """Convert a value as the command line does for this option."""
    text = text[1:-1].strip() if text[:1] + text[-1:] == "[]" else text
    if not text:
        raise UsageError("expected a value before and after each comma")
    _, takes_several = argument.token_count()
    words = text.split() if takes_several else [text]
    argument = copy(argument)  # which is converted only once
    argument.tokens = [Token(keyword=argument.name, value=word, source="cli", index=i) for i, word in enumerate(words)]
    try:
        parsed = argument.convert_and_validate()
    except CycloptsError as error:
        raise UsageError(" ".join(str(error).split())) from None
    return Value(parsed if isinstance(parsed, str) else " ".join(words), parsed)  # a short name is written out


def _range(low: Any, high: Any, scale: str | None) -> Range:
    if scale not in (None, ":log"):
        raise UsageError(f"expected :log or nothing after the range, found {scale}")
    if not (low < high and max(abs(low), abs(high)) < 1 << 53):
        raise UsageError("expected two numbers below 2^53, the smaller one first")
    if scale and low <= 0:
        raise UsageError("expected numbers above 0 with :log")
    return Range(low, high, bool(scale))
