"""What differs between runs: their options and settings, and the first step at which their losses do."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpitrain.base.files import FAULTS
from mpitrain.errors import UsageError
from mpitrain.training.command.config_file import read_options
from mpitrain.training.store.experiment import Experiment
from mpitrain.training.store.run_folder import RunFolder

NOT_COMPARED = ("name", "run-dir", "progress", "profile")
"""Options that only say what is shown, and where."""


def options_in(run: Path) -> dict[str, Any]:
    """Return the options of a run: of its config.toml, or of a program's trainer with that program's settings."""
    folder = RunFolder(run)
    found = read_options(folder.config, str(run)) if folder.config.exists() else {}
    with suppress(UsageError):  # the report names what is damaged
        stored = Experiment.read(folder)
        found = (found or stored.options) | ({"start": stored.start} if stored.start else {})
        found |= {f"settings.{name}" if name in found else name: value for name, value in stored.settings.items()}
    return found


def differing(options: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of the options in which some runs differ."""
    names = dict.fromkeys(name for own in options for name in own if name not in NOT_COMPARED)
    return [name for name in names if len({str(own.get(name)) for own in options}) > 1]


def losses_in(run: Path) -> Iterator[tuple[int, float]]:
    """Yield each step of a run with its loss, up to the first damage. It reads only as far as it is asked."""
    with suppress(OSError, KeyError, TypeError, *FAULTS), RunFolder(run).metrics.open(errors="replace") as lines:
        for line in map(json.loads, lines):
            if line["kind"] == "step" and "loss" in line:
                yield int(line["step"]), float(line["loss"])


def first_difference(one: Iterable[tuple[int, float]], other: Iterable[tuple[int, float]]) -> tuple[int, float | None]:
    """Return the first step at which two runs have different losses, and by which part of the larger one.

    If they have none, return the last step that both have, and None.
    """
    last, others = 0, iter(other)
    step_of_other, loss_of_other = 0, 0.0
    for step, loss in one:
        while step_of_other < step:
            if (found := next(others, None)) is None:
                return last, None
            step_of_other, loss_of_other = found
        if step_of_other == step and loss != loss_of_other:
            return step, abs(loss - loss_of_other) / max(abs(loss), abs(loss_of_other))
        last = step if step_of_other == step else last
    return last, None
