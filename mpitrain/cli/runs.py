"""`mpitrain runs`: what became of the runs in a folder."""

import os
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.errors import UsageError
from mpitrain.escaping import one_line
from mpitrain.files import FAULTS, read_json
from mpitrain.training.command.config_file import read_options
from mpitrain.training.store.folder_lock import LOCK, is_locked
from mpitrain.training.store.formats import migrate_summary
from mpitrain.training.store.run_folder import RunFolder

LAST_LINE = 1 << 12
"""Bytes; no line of the metrics is longer."""


class Found(NamedTuple):
    """A row of the table."""

    model: str
    steps: int | None
    result: str
    seconds: float | None
    state: str


def runs(folder: Path = Path("runs")) -> None:
    """List the runs in a folder, the newest last: what they have reached, and which can continue (--resume).

    Parameters
    ----------
    folder
        The --run-dir of the runs.
    """
    rows: list[tuple[str, ...]] = [("run", "model", "steps", "result", "seconds", "state")]
    for path in by_age(folder):
        found = look(RunFolder(path))
        steps, seconds = ("" if number is None else f"{number:,.0f}" for number in (found.steps, found.seconds))
        rows.append(tuple(map(one_line, (str(path), found.model, steps, found.result, seconds, found.state))))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def by_age(folder: Path) -> list[Path]:
    """The runs in a folder, the newest last. `UsageError` if there are none."""
    there = {path.parent for name in ("config.toml", "metrics.jsonl") for path in folder.glob(f"*/{name}")}
    if not there:
        raise UsageError(f"{folder}: no runs there: expected the --run-dir of a training")
    return sorted(there, key=lambda path: (_changed(path), path.name))


DAMAGED: tuple[type[Exception], ...] = (
    *FAULTS, UsageError, OSError, KeyError, TypeError, AttributeError, OverflowError,
)  # fmt: skip
"""What the files of a damaged run may raise."""


def look(run: RunFolder) -> Found:
    try:
        run.check_format()
    except UsageError:
        return Found("", None, "", None, "stored by a newer mpitrain")
    try:
        options = {"model": "own network"}  # by `fit`
        if run.config.exists():
            options = read_options(run.config, str(run.path))
        model = str(options.get("model"))
        if run.summary.exists():
            told = migrate_summary(read_json(run.summary.read_text()))
            seconds = None if told.get("resumed_at") else float(told["total_seconds"])  # nobody knows those before
            state = "finished" if told["epochs"] >= options.get("epochs", 0) else unfinished(run)  # by --steps
            state = "finished early" if "stopped" in told else state
            return Found(model, int(told["steps"]), str(told["shown_score"]), seconds, state)
        line = last_metrics(run)
        steps, result = (int(line["step"]), f"loss {line['loss']:.4g}") if "loss" in line else (None, "")
    except DAMAGED as error:
        return Found("", None, "", None, f"damaged: {error}")
    return Found(model, steps, result, None, unfinished(run))


def last_metrics(run: RunFolder) -> dict[str, Any]:
    """The last whole line; nothing before the first step."""
    if not run.metrics.exists():
        return {}
    with run.metrics.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - 2 * LAST_LINE))
        whole = [line for line in file.read().split(b"\n")[:-1] if line.startswith(b"{") and line.endswith(b"}")]
    return read_json(whole[-1]) if whole else {}


def unfinished(run: RunFolder) -> str:
    """Running or stopped, and where it was saved."""
    if is_locked(run.path):
        return "running"
    if run.saved_steps:
        return f"stopped, saved at step {run.saved_steps[0]:,}"
    return "stopped before it was saved"


def _changed(run: Path) -> float:
    """When it was last worked on."""
    return max(path.stat().st_mtime for path in run.iterdir() if path.name != LOCK)
