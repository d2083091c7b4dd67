"""`mpitrain runs`: what became of the runs in a folder."""

import math
import os
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.files import FAULTS, Unreadable, read_json
from mpitrain.base.messages.escaping import one_line
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank
from mpitrain.tools.pages.differences import differing, first_difference, losses_in, options_in
from mpitrain.tools.sweeps.folder import SweepFolder
from mpitrain.training.command.config_file import read_options
from mpitrain.training.loop.results import beside_guessing, check_details, final_mean
from mpitrain.training.store.damage import MISSING
from mpitrain.training.store.experiment import Experiment
from mpitrain.training.store.folder_lock import LOCK, is_locked, is_restarting
from mpitrain.training.store.rounds import is_joined
from mpitrain.training.store.run_folder import SWEEP, RunFolder
from mpitrain.training.store.summary_file import read_summary

LAST_LINE = 1 << 12
"""Bytes; no line of the metrics is longer."""

MOST_DIFFERENCES = 5
"""Options in a row of the table."""


class Found(NamedTuple):
    """A row of the table."""

    model: str
    steps: int | None
    result: str
    seconds: float | None
    state: str
    summary: dict[str, Any] | None = None
    left: str = ""


class Judgement(NamedTuple):
    """The result by which runs are compared: the lowest `worse` is the best. It may depend on a global `batch`."""

    label: str = ""
    shown: str = ""
    worse: float = math.inf
    batch: int = 0


def runs(folder: Path = Path("runs")) -> None:
    """List the runs in a folder, the newest last: what they have reached, and which can continue (--resume).

    It also shows the steps and the time that are left, the options and settings in which the runs of one model
    differ, and from which step a run's losses differ from those of an earlier one that began alike.

    For the folder of a sweep, list its trials, the best first.

    Parameters
    ----------
    folder
        The --run-dir of the runs, or the --folder of a sweep.
    """
    if (folder / SWEEP).exists():
        print_sweep(SweepFolder(folder))
        return
    rows: list[tuple[str, ...]] = [("run", "model", "steps", "result", "seconds", "state", "left", "differs")]
    paths = by_age(folder)
    differences = _differences([path for path in paths if not (path / SWEEP).exists()])
    for path in paths:
        found = look_at_sweep(SweepFolder(path)) if (path / SWEEP).exists() else look(RunFolder(path))
        steps, seconds = ("" if number is None else f"{number:,.0f}" for number in (found.steps, found.seconds))
        shown = str(path), found.model, steps, _main_result(found), seconds, found.state
        rows.append((*shown, found.left, differences.get(path, "")))
    columns = [column for at, column in enumerate(zip(*rows, strict=True)) if at < len(shown) or any(column[1:])]
    _print_table(list(zip(*columns, strict=True)))


def _differences(paths: Sequence[Path]) -> dict[Path, str]:
    """Return for each run its values of the options in which runs of its model differ, and whose losses it shares."""
    options: dict[Path, dict[str, Any]] = {}
    groups = defaultdict[Any, list[Path]](list)
    for path in paths:
        with suppress(*DAMAGED):
            options[path] = own = options_in(path)
            groups[str(own.get("model") or Experiment.read(RunFolder(path)).model), bool(own)].append(path)
    found, begun = {}, dict[tuple[int, float], Path]()
    for group in groups.values():
        names = differing([options[path] for path in group])
        for path in group:
            words = [f"{name}={options[path][name]!s:.40}" for name in names if name in options[path]]
            found[path] = " ".join(words[:MOST_DIFFERENCES]) + " ..." * (len(words) > MOST_DIFFERENCES)
    for path in paths:
        if (first := next(losses_in(path), None)) is None:
            continue
        origin = RunFolder(Path(start)).path if (start := options.get(path, {}).get("start")) else None
        if (earlier := origin if origin and origin.exists() else begun.get(first)) is not None:
            step, gap = first_difference(losses_in(path), losses_in(earlier))
            how = f"as {earlier.name}'s" if gap is None else f"unlike {earlier.name}'s from step {step:,}"
            found[path] = "; ".join(filter(None, (found.get(path), f"losses {how}")))
        begun[first] = path
    return found


def _print_table(rows: Sequence[Sequence[str]]) -> None:
    rows = [[one_line(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows)
    print("\n".join(lines), flush=True)


def by_age(folder: Path) -> list[Path]:
    """The runs and sweeps in a folder, the newest last. `UsageError` if there are none."""
    there = {path.parent for name in ("config.toml", "metrics.jsonl", SWEEP) for path in folder.glob(f"*/{name}")}
    if not there:
        raise UsageError(f"{folder}: no runs there: expected the --run-dir of a training")
    return sorted(there, key=lambda path: (_changed(path), path.name))


def newest_run() -> Path:
    """Return the run in runs/ that has a checkpoint and was last worked on, and say which that is."""
    folder = Path("runs")
    saved = (
        [path for path in by_age(folder) if RunFolder(path).saved_steps] if any(folder.glob("*/checkpoints")) else []
    )
    if not saved:
        raise UsageError(f"expected the folder of a run, since {folder}/ has none with a checkpoint")
    if (launched := environment_rank(os.environ)) is None or launched.rank == 0:
        print(one_line(f"the newest run is {saved[-1]}"), file=sys.stderr)
    return saved[-1]


DAMAGED: tuple[type[Exception], ...] = (
    *FAULTS, UsageError, OSError, KeyError, TypeError, AttributeError, OverflowError,
)  # fmt: skip
"""What the files of a damaged run may raise."""


def look(run: RunFolder) -> Found:
    try:
        return _look(run)
    except Unreadable as error:
        return Found("", None, "", None, str(error))


def _look(run: RunFolder) -> Found:
    try:
        run.check_format()
    except Unreadable:
        raise
    except UsageError:
        return Found("", None, "", None, "stored by a newer mpitrain")
    try:
        stored = Experiment()
        with suppress(UsageError):  # the run is whole without it
            stored = Experiment.read(run)
        options: dict[str, Any] = {"model": stored.model or "own model"}  # by `fit`
        if run.config.exists():
            options = read_options(run.config, str(run.path))
        model = str(options.get("model"))
        if run.summary.exists():
            summary = read_summary(run.summary)
            seconds = (
                None if summary.get("resumed_at") else float(summary["total_seconds"])
            )  # nobody knows those before
            steps = options.get("schedule-steps")
            has_ended = summary["steps"] >= steps if steps else summary["epochs"] >= options.get("epochs", 0)
            state = "finished" if has_ended else unfinished(run)  # by --steps
            state = "finished early" if "stopped" in summary else state
            return Found(model, int(summary["steps"]), str(summary["shown_score"]), seconds, state, summary)
        lines = last_metrics(run)
        line = lines[-1] if lines else {}
        left = _left(run, stored, lines)
        steps, result = int(line["step"]) if line else None, f"loss {line['loss']:.4g}" if "loss" in line else ""
    except DAMAGED as error:
        refused = isinstance(error, Unreadable | OSError) and not isinstance(error, MISSING)
        return Found("", None, "", None, f"{'cannot be read' if refused else 'damaged'}: {error}")
    return Found(model, steps, result, None, unfinished(run), left=left)


def _left(run: RunFolder, stored: Experiment, lines: Sequence[dict[str, Any]]) -> str:
    """Return the steps that are left after the latest `lines` of the metrics, and their time.

    That is by the pace since the run's latest start, with evaluations and callbacks: from the times of two files. In a
    copy these say nothing, so it is at least the pace of the steps alone.
    """
    done = int(lines[-1]["step"]) if lines else 0
    if (steps := stored.steps - done) <= 0:
        return ""
    times = [line["seconds"] for line in lines if line.get("kind") == "step"]
    if not times or is_joined(run):  # whose pace depends on who comes
        return counted(steps, "step")
    pace = statistics.median(times)
    if 0 <= stored.first_step < done:
        pace = max(pace, (run.metrics.stat().st_mtime - run.experiment.stat().st_mtime) / (done - stored.first_step))
    seconds = steps * pace
    unit, length = ("h", 3600) if seconds >= 5400 else ("min", 60) if seconds >= 90 else ("s", 1)
    return f"{counted(steps, 'step')}, {seconds / length:,.{int(seconds < 10 * length)}f} {unit}"


def last_metrics(run: RunFolder) -> list[dict[str, Any]]:
    """Return the last whole lines of the metrics; none before the first step."""
    if not run.metrics.exists():
        return []
    with run.metrics.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - 2 * LAST_LINE))
        whole = [line for line in file.read().split(b"\n")[:-1] if line.startswith(b"{") and line.endswith(b"}")]
    return [read_json(line) for line in whole]


def unfinished(run: RunFolder) -> str:
    """Say whether a run is running, restarting or stopped, and where it was saved."""
    if is_joined(run):
        return f"open to --join, after {counted(run.saved_steps[0], 'round')}"
    if is_locked(run.path):
        return "restarting" if is_restarting(run.path) else "running"
    if run.saved_steps:
        return f"stopped, saved at step {run.saved_steps[0]:,}"
    return "stopped before it was saved"


def standings(sweep: SweepFolder) -> dict[Path, Found]:
    """Return what became of each trial of a sweep, by its folder: the best first, and those without a result last."""
    found = {}
    for name in sweep.read().trials:
        run, ending = RunFolder(sweep.path / name), sweep.ending(name)
        trial = look(run) if run.config.exists() else Found("", None, "", None, "not started")
        if ending == "diverged":
            trial = trial._replace(state="diverged")
        elif trial.summary is not None and not trial.state.startswith("finished"):  # by --steps
            trial = trial._replace(state="finished")
        if trial.summary is not None and not trial.result and "final_train_loss" not in trial.summary:  # an older run
            with suppress(*DAMAGED):
                trial.summary["final_train_loss"] = final_mean(run.step_lines())
        found[run.path] = trial
    balanced = _weigh_classes(found.values())
    return dict(sorted(found.items(), key=lambda pair: _place(pair[1], balanced)))


def _details(trial: Found) -> dict[str, Any]:
    return found if isinstance(found := (trial.summary or {}).get("details"), dict) else {}


def _weigh_classes(trials: Iterable[Found]) -> bool:
    """Return whether any trial has class weights. Then the balanced accuracy decides, as it does for --best."""
    return any(_details(trial).get("class_weights") for trial in trials)


def _judgement(trial: Found, balanced: bool = False) -> Judgement:
    """Return what the task of a run is judged by; or, to compare it with class weights, the `balanced` accuracy."""
    summary = trial.summary or {}
    if balanced and (recall := _number(_details(trial), "balanced_accuracy")) is not None:
        return Judgement("balanced accuracy", f"{recall:.2%}", -recall)
    if not isinstance(judge := summary.get("judged_by"), dict):
        return Judgement(str(summary.get("score", "")), trial.result)
    value, sign = _number(summary, f"test_{judge.get('key')}"), -1 if judge.get("higher_is_better") else 1
    if judge.get("higher_is_better") is None:
        value = _loss(trial)
    worse, batch = math.inf if value is None else sign * value, int(_number(judge, "batch") or 0)
    return Judgement(str(judge.get("label")), str(judge.get("shown")), worse, batch)


def _main_result(run: Found) -> str:
    """Return the result by which a run is judged, with its name unless that is the run's score."""
    label, shown, *_ = _judgement(run)
    return shown if run.summary is None or label == run.summary.get("score") else f"{label} {shown}"


def _place(trial: Found, balanced: bool) -> tuple[bool, str, int, float, float]:
    """Return what orders the trials: first what makes results incomparable; then the result, and the loss."""
    if trial.summary is None:
        return True, "", 0, trial.state == "diverged", 0.0
    (label, _, worse, batch), loss = _judgement(trial, balanced), _loss(trial)
    return False, label, -batch, worse, math.inf if loss is None else loss


def incomparable(trials: Iterable[Found]) -> str:
    """Return a warning if the results of some trials depend on batches of different sizes; else ""."""
    judged = [one for one in map(_judgement, trials) if one.batch]
    if len({one.batch for one in judged}) < 2:
        return ""
    return (
        f"the {judged[0].label} depends on the global batch, so only trials with the same one are compared, the "
        f"largest first: a smaller one has fewer candidates, and scores higher"
    )


def _number(summary: dict[str, Any], key: str) -> float | None:
    return value if isinstance(value := summary.get(key), int | float) else None


def _loss(trial: Found) -> float | None:
    """Return the held-out loss of a finished trial; its training loss at the end if no samples are held out."""
    return _number(trial.summary or {}, "test_loss" if trial.result else "final_train_loss")


def sweep_table(sweep: SweepFolder, trials: dict[Path, Found]) -> list[Sequence[str]]:
    """Return the head of a sweep's table, and a row for each of its `trials`."""
    record = sweep.read()
    labels = {str(trial.summary.get("score")) for trial in trials.values() if trial.summary}
    score = min(labels) if len(labels) == 1 else "score"
    balanced = _weigh_classes(trials.values())
    decisive = sorted({_judgement(trial, balanced).label for trial in trials.values() if trial.summary} - labels)
    rows: list[Sequence[str]] = [(*record.vary, *decisive, score, "loss", "steps", "seconds", "state", "run")]
    for path, trial in trials.items():
        result = (
            "" if trial.summary is None else f"{trial.result} {trial.summary.get('score') if labels - {score} else ''}"
        )
        seconds = ".3g" if (trial.seconds or 0) < 100 else ",.0f"
        numbers = (_loss(trial), "#.4g"), (trial.steps, ","), (trial.seconds, seconds)
        cells = ("" if number is None else format(number, form) for number, form in numbers)
        judged = _judgement(trial, balanced)
        first = [judged.shown if judged.label == label else "" for label in decisive]
        rows.append((*record.trials[path.name].values(), *first, result.strip(), *cells, trial.state, str(path)))
    return rows


def print_sweep(sweep: SweepFolder) -> None:
    """Print the table of a sweep, the best trial first, and what that trial's score is worth."""
    trials = standings(sweep)
    _print_table(sweep_table(sweep, trials))
    if warning := incomparable(trials.values()):
        print(one_line(f"warning: {warning}"))
    details = _details(next(iter(trials.values())))
    with suppress(ValueError, TypeError, KeyError):  # damaged details spoil no table; `report` names them
        check_details(details)
        worth = beside_guessing(details)
        for name in (name for name in ("baseline", "warning") if name in worth):
            print(one_line(f"{name}: {worth[name]}"))


def look_at_sweep(sweep: SweepFolder) -> Found:
    """Return the row of a whole sweep: the result of its best trial, and how many have ended."""
    try:
        trials = list(standings(sweep).values())
    except UsageError as error:
        return Found("", None, "", None, f"damaged: {error}")
    ended = sum(trial.summary is not None or trial.state == "diverged" for trial in trials)
    doing = "restarting " if is_restarting(sweep.path) else "running " * is_locked(sweep.path)
    state = f"{doing}sweep, {ended} of {len(trials)} trials ended"
    best = trials[0]
    return Found(best.model, None, _main_result(best) if best.summary and not incomparable(trials) else "", None, state)


def _changed(run: Path) -> float:
    """When it was last worked on."""
    return max(path.stat().st_mtime for path in run.iterdir() if not path.name.startswith(LOCK))
