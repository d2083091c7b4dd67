"""The report of one run or several, finished or still at work, and of a trace: one page of figures."""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean, median
from typing import Any

import numpy as np

from mpitrain.base.messages.rank_names import numbered
from mpitrain.data.wording import counted
from mpitrain.engines.perfetto import ROWS, name_of
from mpitrain.interconnect import Network, read
from mpitrain.tools.pages.differences import differing, first_difference
from mpitrain.tools.pages.page import Page, page
from mpitrain.tools.pages.run_data import Line, Part, RunData, Times, slowest
from mpitrain.tools.pages.sheet import Sheet
from mpitrain.training.loop.results import (
    beside_guessing,
    by_class,
    by_lead_time,
    by_target,
    confusion,
    pictured_field,
    points_by_target,
    with_unit,
)
from mpitrain.training.loop.start import UNNAMED_NETWORK
from mpitrain.training.loop.summary import describe_failures, describe_loads, describe_parts
from mpitrain.training.loop.time_shares import PARTS, WORTH_SHOWING
from mpitrain.training.store.metric_fields import EVENTS, is_built_in

MOST_SLICES = 60_000
"""Of a timeline, in one page."""

MOST_LEAD_TIMES = 16
"""Columns of the table of a forecast."""

ROUNDING = 1e-5
"""Losses that differ by a smaller part may differ only in the order of their sums."""


def report_page(runs: Sequence[RunData], predict: Network | None = None) -> Page:
    """`predict`: the network on which real ranks are to be compared with prices; virtual ones have their own."""
    sheet = Sheet()
    sheet.text("h1", ", ".join(run.name for run in runs))
    if any(run.options or run.epochs or run.steps for run in runs):
        _summaries(sheet, runs)
        _differences(sheet, runs)
        _curves(sheet, runs)
    for run in runs:
        if len(runs) > 1:
            sheet.text("h2", run.name)
        modelled = run.summary.get("network")
        _forecast(sheet, run)
        _held_out(sheet, run)
        _experts(sheet, run)
        _profile(sheet, run)
        _waits(sheet, run)
        _failures(sheet, run)
        _members(sheet, run)
        for part in (part for part in run.parts if part.ranks > 1 or not run.steps):  # one process waits for nobody
            if len(run.parts) > 1:
                sheet.text("h2", numbered(range(part.ranks)).capitalize())
            _time(sheet, part, part is run.parts[-1] and bool(run.summary.get("crowded")))
            _exchanges(sheet, part, run, read(modelled) if modelled not in (None, UNNAMED_NETWORK) else predict)
            _timeline(sheet, part)
    if any(run.options for run in runs):
        _configuration(sheet, runs)
    return page(runs[0].name, "\n".join(['<main class="report">', *sheet.body, "</main>"]), sheet.figures)


def labelled(runs: Sequence[RunData]) -> list[str]:
    """What charts call them: their names are long."""
    return [""] if len(runs) == 1 else [f"{chr(ord('A') + number)} " for number in range(len(runs))]


def _summaries(sheet: Sheet, runs: Sequence[RunData]) -> None:
    def last(run: RunData, name: str, shown: str = "{:.4g}") -> str:
        known = [line[name] for line in (*run.reports, run.summary) if line.get(name) is not None]
        return shown.format(known[-1]) if known else ""

    def score(run: RunData) -> str:
        shown = run.summary.get("shown_score") or "".join(
            last(run, f"test_{name}") for name in run.results[: run.has_score]
        )
        samples = run.summary.get("held_out_samples")
        return f"{shown} on {counted(samples, 'sample')}" if shown and samples else shown

    def own_score(run: RunData, key: str) -> str:
        if not last(run, "apart"):  # all replicas have one model
            return run.summary.get("shown_score") or score(run)
        return run.summary.get(f"shown_{key}") or last(run, key)

    of_replicas = {
        "own models, mean": [own_score(run, "own_score") for run in runs],
        "own models, worst": [own_score(run, "worst_own_score") for run in runs],
        "distance from consensus": [last(run, "apart", "{:.3g}") for run in runs],
    }
    first = min(runs, key=lambda run: run.ranks)
    kinds = {run.summary.get("score", "score") for run in runs}
    worth = [beside_guessing(run.summary.get("details")) for run in runs]
    result = {
        f"held-out {kinds.pop() if len(kinds) == 1 else 'score'}": [score(run) for run in runs],
        **(of_replicas if any(of_replicas["distance from consensus"]) else {}),
        **{name: [own.get(name, "") for own in worth] for lines in worth for name in lines},
        "held-out loss": [last(run, "test_loss") for run in runs],
        **{
            f"held-out {name}": [last(run, f"test_{name}") for run in runs]
            for one, own in zip(runs, worth, strict=True)
            for name in one.results[one.has_score :]
            if name.replace("_", " ") not in own
        },
        "training loss": ["" if (loss := run.final_loss) is None else f"{loss:.4g}" for run in runs],
        "best epoch": [_best(run) for run in runs],
    }
    training = {
        "model": [_model(run) for run in runs],
        "data": [str(run.summary.get("data") or run.options.get("data", "")) for run in runs],
        "learning rate": [_rate(run) for run in runs],
        "global batch": [str(run.summary.get("global_batch") or run.options.get("global-batch", "")) for run in runs],
        "steps": [f"{run.steps[-1]['step']:,}" if run.steps else "" for run in runs],
        "state": [run.state for run in runs],
        "failures": [describe_failures(run.summary) for run in runs],
        "stopped early": [run.summary.get("stopped") or "" for run in runs],
    }
    system = {
        "samples/s": [last(run, "samples_per_second", "{:,.0f}") for run in runs],
        "speedup": [_speedup(run, first) for run in runs],
        "ranks": [_ranks(run) for run in runs],
        "a round, median" if "members" in (runs[0].steps or [{}])[0] else "a step, median": list(map(_step, runs)),
        "time in steps": [last(run, "training_seconds", "{:.3g} s") for run in runs],
        "of which": [_shares(run) if run.ranks > 1 else "" for run in runs],
        "waiting for data": ["" if run.ranks > 1 and "data" in _shares(run) else _data_share(run) for run in runs],
        "time outside of steps": [_outside(run) for run in runs],
        "algorithm": [run.summary.get("algorithm", "") if run.ranks > 1 else "" for run in runs],
        "reproducible": [describe_parts(run.summary) for run in runs],
        "engine": [run.summary.get("engine", "") if run.ranks > 1 else "" for run in runs],
        "memory of a rank": [_memory(run) for run in runs],
    }
    head = ["", *(f"{label}{run.name}" for label, run in zip(labelled(runs), runs, strict=True) if label)]
    groups = {"Result": result, "Training": training, "System": system}
    with sheet.box("cards" if len(runs) == 1 else "cards compared"):
        for title, group in groups.items():
            if rows := [[name, *cells] for name, cells in group.items() if any(cells)]:
                with sheet.box("card"):
                    sheet.text("h2", title)
                    sheet.table(head, rows)


def _differences(sheet: Sheet, runs: Sequence[RunData]) -> None:
    """Add the options in which several runs differ, and where the losses of each leave those of the first."""
    if len(runs) < 2:
        return
    sheet.text("h2", "What differs")
    labels = [label.strip() for label in labelled(runs)]
    if names := differing([run.options for run in runs]):
        sheet.table(["option", *labels], [[name, *(str(run.options.get(name, "")) for run in runs)] for name in names])
    first, *others = ([(line["step"], line["loss"]) for line in run.steps if "loss" in line] for run in runs)
    for label, losses in zip(labels[1:], others, strict=True):
        step, gap = first_difference(first, losses)
        if gap is not None:
            rounding = ", as rounding does" if gap < ROUNDING else ""
            sheet.text(
                "p", f"The losses of A and {label} first differ at step {step:,}: by {100 * gap:.2g} %{rounding}."
            )
        elif step:
            sheet.text("p", f"A and {label} have the same losses, up to step {step:,}.")


def _profile(sheet: Sheet, run: RunData) -> None:
    if run.profile:
        sheet.text("h2", "Profile")
        for listing in run.profile:
            sheet.listing(listing, [[0, 0, float(row[3].rstrip("%")) / 100, 0, 0] for row in listing.rows])


def _model(run: RunData) -> str:
    """Return the name of the network, and its size once the run has ended."""
    name, size = run.options.get("model") or run.summary.get("model"), run.summary.get("parameters")
    return ", ".join(str(part) for part in (name, size and counted(size, "parameter")) if part)


def _rate(run: RunData) -> str:
    """Return the learning rate that the steps have used. The option is another if it was scaled to the batch."""
    rates = [step["lr"] for step in run.steps if "lr" in step]
    if not rates:
        return ""
    highest, given = f"{max(rates):.3g}", run.options.get("lr") if "model" in run.options else None  # of a command
    text = highest if min(rates) == max(rates) else f"{highest} at its highest"
    return text if not isinstance(given, int | float) or f"{given:.3g}" == highest else f"{text} (--lr {given:g})"


def _forecast(sheet: Sheet, run: RunData) -> None:
    """Add the errors of a forecast at each lead time, and truth, prediction and error of one field."""
    details = run.summary.get("details") or {}
    if (errors := by_lead_time(details, MOST_LEAD_TIMES)) is None:
        return
    sheet.text("h2", "The forecast at the end of the run")
    sheet.listing(errors)
    if (arrays := pictured_field(details)) is None:
        return
    forecast, (truth, predicted) = details["forecast"], arrays
    field, title = (
        forecast["field"],
        f"{with_unit(forecast['variables'][0])} at the lead time {forecast['lead_times'][-1]}",
    )
    sheet.text("h3", f"{title}, in the first held-out sample")
    fields = {"truth": truth, "prediction": predicted, "error: prediction - truth": predicted - truth}
    values = {name: np.ma.masked_invalid(one).tolist() for name, one in fields.items()}
    if truth.ndim == 1:
        step = field["every"][0]
        lines = [
            {"name": name.partition(":")[0], "points": [(at * step, y) for at, y in enumerate(own)]}
            for name, own in values.items()
        ]
        with sheet.box("pairs"):
            for name, some in (("truth and prediction", lines[:2]), (list(fields)[2], lines[2:])):
                sheet.figure("chart", title=name, x={"title": "position"}, y={"title": ""}, series=some)
    else:
        with sheet.box("fields"):
            for (name, own), limits in zip(values.items(), _limits(*fields.values()), strict=True):
                sheet.figure("field", title=name, values=own, shape=field["shape"][-2:], **limits)
    notes = [f"The field has {' x '.join(map(str, field['shape']))} points."]
    notes += [f"This is its slice {place} along axis {axis}." for axis, place in enumerate(field["slice"])]
    notes += [f"Of each {' x '.join(map(str, field['every']))} points, one is shown."] * any(
        one != 1 for one in field["every"]
    )
    sheet.text("p", " ".join(notes), class_="faint")


def _limits(truth: np.ndarray, predicted: np.ndarray, error: np.ndarray) -> list[dict[str, Any]]:
    """Return the range of the colours of each field: one for truth and prediction, and one around 0 for the error."""
    both, errors = (one[np.isfinite(one)] for one in (np.array([truth, predicted]), error))
    shared = {"least": float(both.min()), "most": float(both.max())} if both.size else {"least": 0, "most": 0}
    largest = float(abs(errors).max(initial=0))
    return [shared, shared, {"least": -largest, "most": largest}]


def _held_out(sheet: Sheet, run: RunData) -> None:
    """Add the results for each class or target, of the last weights."""
    details = run.summary.get("details") or {}
    if "classes" not in details and "targets" not in details:
        return
    sheet.text("h2", "Held-out predictions at the end of the run")
    if "targets" in details:
        if (errors := by_target(details)) is not None:
            sheet.listing(errors)
        with sheet.box("pairs"):
            for name, pairs in points_by_target(details):
                sheet.figure("scatter", title=f"{name}: predictions against truth", points=pairs.tolist())
        if details["predictions"] > (shown := len(details["points"])):
            sheet.text("p", f"A random {shown:,} of {details['predictions']:,} numbers.", class_="faint")
        return
    with sheet.box("listings"):
        sheet.listing(by_class(details))
        matrix = confusion(details, details["class_count"])
        if matrix is None:
            return
        if (mistakes := confusion(details)) not in (matrix, None):
            sheet.listing(mistakes)
        sheet.listing(matrix, [[count / (sum(row) or 1) for count in row] for row in details["confusion"]])


def _best(run: RunData) -> str:
    """Return when the run had its best weights: by the result that it watched, else by the held-out loss."""
    best = run.summary.get("best")
    if best is None and (lines := [line for line in run.reports if "test_loss" in line and "epoch" in line]):
        line = min(lines, key=lambda line: line["test_loss"])
        best = line | {"metric": "loss", "value": line["test_loss"]}
    return "" if best is None else f"{best['epoch']} (step {best['step']:,}): {best['metric']} {best['value']:.4g}"


def _ranks(run: RunData) -> str:
    mesh, crowded = run.summary.get("mesh", ""), run.summary.get("crowded")
    return f"{run.ranks}{f' as {mesh}' if ',' in mesh else ''}{', more than cores' if crowded else ''}"


def _speedup(run: RunData, first: RunData) -> str:
    """Beside the run on the fewest ranks."""
    rates = [(one.epochs or [{}])[-1].get("samples_per_second", 0) for one in (run, first)]
    if run.ranks == first.ranks or not all(rates):
        return ""
    more, times = rates[0] / rates[1], run.ranks / first.ranks
    return f"{more:.3g} on {times:.3g} times the ranks ({more / times:.0%})"


def _step(run: RunData) -> str:
    return f"{1e3 * median(step['seconds'] for step in run.steps):.3g} ms" if run.steps else ""


def _shares(run: RunData) -> str:
    times = run.parts[-1].times if run.parts else None
    if times is None:
        return ""
    names, seconds = _apart_from_data(times)
    means = seconds.mean(axis=0)
    return ", ".join(f"{name} {part:.0%}" for name, part in zip(names, means / means.sum(), strict=True) if part)


def _apart_from_data(times: Times) -> tuple[Sequence[str], np.ndarray]:
    """Return the parts of each rank's time; the wait for data is one of them, if it is long on any rank."""
    if times.data is None or not (times.data > WORTH_SHOWING * times.seconds.sum(axis=1)).any():
        return times.names, times.seconds
    seconds = np.column_stack([times.seconds, times.data])
    seconds[:, 0] -= times.data
    return [*times.names, "waiting for data"], seconds


def _data_share(run: RunData) -> str:
    lines = [line for line in run.epochs if "data_seconds" in line]
    total = sum(line.get(f"{part}_seconds", 0) for line in lines for part in PARTS)
    return f"{sum(line['data_seconds'] for line in lines) / total:.0%} of the steps' time" if total else ""


def _outside(run: RunData) -> str:
    """Once the run has ended."""
    if "total_seconds" not in run.summary:
        return ""
    steps = sum(run.summary.get(f"{name}_seconds") or 0 for name in PARTS)
    return f"{run.summary['total_seconds'] - steps:.3g} s (start, evaluation, checkpoints)"


def _memory(run: RunData) -> str:
    """The most that a process had in use, and what its device had."""
    device, memory = run.summary.get("device_bytes_taken"), run.parts[-1].memory if run.parts else {}
    most = max(memory, key=lambda rank: memory[rank], default=None)
    text = "" if most is None else f"up to {memory[most]:,} MiB (rank {most})"
    return text + (f", {device >> 20:,} MiB on the device" if device else "")


def _curves(sheet: Sheet, runs: Sequence[RunData]) -> None:
    series: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for number, (label, run) in enumerate(zip(labelled(runs), runs, strict=True)):
        for title, name, points in _lines(run):
            line = {"name": f"{label}{name}", "points": points}
            colour, dashes = LOOKS[name]
            look = (
                {"colour": number, "dashes": dashes}
                if len(runs) > 1
                else {"colour": colour, "dashes": 2 * (name in (GUESSING, PERSISTENCE))}
            )
            series[title].append(line | look)
    with sheet.box("pairs"):
        for title, lines in series.items():
            values = [value for line in lines for _, value in line["points"]]
            positive = min(values, default=0) >= 0 and any(values)  # a loss of one's own may not be
            log = title in ("loss", "gradient norm") and positive
            y = {"title": "", "zero": title in FROM_ZERO and positive, "log": log}
            sheet.figure(
                "chart",
                title=f"{title} (logarithmic)" if log else title,
                x={"title": "step"},
                y=y,
                series=lines,
                switches=True,
            )
    curve = "The curve of the training loss is a moving mean over up to 4 % of the steps."
    sheet.text("p", f"{curve} The result is the mean of the last 5 %, and of one epoch at most.", class_="faint")


POINTS = 400
"""Of a curve."""

FROM_ZERO = ("learning rate", "samples a second", "distance from consensus", "members")
"""Charts whose axis begins there."""

HELD_OUT, GUESSING, PERSISTENCE = "held out", "baseline", "persistence"
LOOKS = {
    "training": (6, 0),
    HELD_OUT: (1, 1),
    GUESSING: (2, 2),
    PERSISTENCE: (0, 3),
    "logged": (3, 0),
    "farthest rank": (5, 0),
    "own models": (4, 3),
    "worst own model": (5, 4),
}
"""For each name of a line: its colour in all charts of one run; and its dashes where each run has a colour."""

OWN_SCORES = {"own_score": "own models", "worst_own_score": "worst own model"}
"""The lines that join the chart of the task's score, by their keys in the metrics."""

CURVES = {
    "test_loss": ("loss", HELD_OUT), "samples_per_second": ("samples a second", "training"),
    "apart": ("distance from consensus", "farthest rank"),
}  # fmt: skip
"""Of an epoch's metrics: in which chart they are, and the name of the line."""


def _lines(run: RunData) -> Iterator[tuple[str, str, Sequence[tuple[int, float]]]]:
    """Yield the chart, the name and the points of each curve."""
    if losses := _points(run.steps, "loss"):
        yield "loss", "training", _smoothed(losses)
    for key in dict.fromkeys(key for line in run.reports for key in line):
        if key in CURVES or key.startswith("test_"):
            title, name = CURVES.get(key, (key.removeprefix("test_").replace("_", " "), HELD_OUT))
            yield title, name, _points(run.reports, key)
    own = [key for key in OWN_SCORES if _points(run.reports, key) and _points(run.reports, "apart")]
    for key in own:
        yield run.score_key.replace("_", " "), OWN_SCORES[key], _points(run.reports, key)
    for key in dict.fromkeys(key for line in run.reports for key in line):
        if key.startswith("train_") and key != "train_loss":
            yield key.removeprefix("train_").replace("_", " "), "training", _points(run.reports, key)
    for name in run.results[: run.has_score]:
        title, guess = name.replace("_", " "), (run.summary.get("details") or {}).get("guess")
        if guess is not None:
            yield title, GUESSING, [(step["step"], guess) for step in (run.steps[0], run.steps[-1])]
    forecast = (run.summary.get("details") or {}).get("forecast", {})
    for title, key in (("rmse", "persistence"), ("normalised rmse", "normalised_persistence")):
        if run.steps and forecast.get(key) is not None and title.replace(" ", "_") in run.results:
            yield title, PERSISTENCE, [(step["step"], forecast[key]) for step in (run.steps[0], run.steps[-1])]
    if norms := _points(run.steps, "gradient_norm"):
        yield "gradient norm", "training", norms
    if rates := _points(run.steps, "lr"):
        yield "learning rate", "training", rates
    scores = {key.partition("_")[2] for line in run.reports for key in line if key.startswith(("train_", "test_"))}
    places = {"gradient_norm": run.steps, "data_seconds": run.epochs, "sent_bytes": run.reports}
    ours = {key for key, lines in places.items() if _points(lines, key)}
    for key in dict.fromkeys(key for line in run.lines if line["kind"] not in EVENTS for key in line):
        if run.reports and not is_built_in(key) and key not in {*scores, *ours, *own}:
            yield key.replace("_", " "), "logged", _points([one for one in run.lines if one["kind"] not in EVENTS], key)


def _points(lines: Sequence[Line], key: str) -> list[tuple[int, float]]:
    """Return the values of `key` by step; if there are many, the means of neighbours."""
    having = [line for line in lines if key in line]
    every = -(-len(having) // POINTS) or 1
    parts = [having[at : at + every] for at in range(0, len(having), every)]
    return [(part[-1]["step"], sum(one[key] for one in part) / len(part)) for part in parts]


def _smoothed(points: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """Return the means of a window around each point. It narrows at the start, where a loss falls steeply."""
    values, reach = [value for _, value in points], len(points) // 50
    reaches = [min(reach, at) for at in range(len(points))]
    return [(points[at][0], fmean(values[at - own : at + own + 1])) for at, own in enumerate(reaches)]


def _experts(sheet: Sheet, run: RunData) -> None:
    if not (loads := run.summary.get("expert_loads")):
        return
    sheet.text("h2", "Load of each expert")
    sheet.table(
        ["layer", *map(str, range(max(map(len, loads.values()))))],
        [[path, *(f"{count / (sum(counts) or 1):.1%}" for count in counts)] for path, counts in loads.items()],
    )
    sheet.text("p", f"Of the held-out tokens at the end of the run: {describe_loads(loads)}.", class_="faint")


def _waits(sheet: Sheet, run: RunData) -> None:
    for text in run.damaged:
        sheet.text("p", f"Not shown: {text}.")
    if run.calls:
        sheet.text("h2", "What its ranks did last")
        sheet.text("pre", run.calls, class_="fault")
    if run.stalls:
        sheet.text("h2", "Ranks that waited for long")
        for _, text in run.stalls:
            sheet.text("pre", text, class_="fault")


def _failures(sheet: Sheet, run: RunData) -> None:
    if not (events := [line for line in run.events if line["kind"] != "member"]):
        return
    sheet.text("h2", "Failures")
    rows = [
        [f"{line['step']:,}", f"{line['lost_seconds']:.1f} s" if "lost_seconds" in line else "", str(line.get("event"))]
        for line in events
    ]
    sheet.table(["went on from step", "time lost", "event"], rows)


def _members(sheet: Sheet, run: RunData) -> None:
    """Add which jobs have taken part in a joined run, and when."""
    if events := [line for line in run.events if line["kind"] == "member"]:
        sheet.text("h2", "Members")
        times = (time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(line.get("time", 0))) for line in events)
        rows = [[at, f"{line['step']:,}", str(line.get("event"))] for at, line in zip(times, events, strict=True)]
        sheet.table(["time", "step", "event"], rows)


SENTENCES = 4
"""About slow ranks, at most."""


def _time(sheet: Sheet, part: Part, is_crowded: bool) -> None:
    if (times := part.times) is None:
        return
    traced = times.computing.size == 0
    sheet.text("h2", "Time of each rank")
    if is_crowded:
        sheet.text("p", "Ranks share cores, so each of these times includes waiting for a core.")
    elif not traced:
        for sentence in list(slowest(times))[:SENTENCES] or ["No rank was slow for long."]:
            sheet.text("p", sentence)
    title = "time of all that is in the file" if traced else "time of all steps"
    with sheet.box("pairs"):
        names, seconds = _apart_from_data(times)
        sheet.figure("columns", title=title, unit="seconds", names=names, columns=seconds.tolist())
        if not traced:
            sheet.figure(
                "heat", title="computing time of a step, during the run", x="time", y="rank", unit="milliseconds",
                values=times.computing.tolist(), began=times.at,
            )  # fmt: skip


def _exchanges(sheet: Sheet, part: Part, run: RunData, network: Network | None) -> None:
    if part.ranks > 1 and part.activities:
        sheet.text("h2", "Traffic")
        sent = part.traffic(run.summary.get("bytes_a_step", 0))
        if sent is None:
            sheet.text(
                "p",
                "Which rank sends to which is known for algorithms of the catalogue. For others, train on virtual "
                "ranks with --trace t.json, then: mpitrain report t.json",
            )
        else:
            title = f"bytes sent{' in one step' if part.steps_seen else ''}; row: sender, column: receiver"
            sheet.figure("heat", title=title, x="to rank", y="rank", unit="bytes", values=sent.tolist())
    rows = [
        (call.what, f"{len(call.ranks)}", f"{call.nbytes:,}", f"{seen:,}", f"{1e6 * call.seconds:,.1f}",
         *([f"{1e6 * price:,.1f}", f"{call.seconds / price:.2f}"] if price else [])
        ) for call, seen, price in part.prices(network)
    ]  # fmt: skip
    if rows:
        sheet.text("h2", "Collectives")
        more = [] if network is None else ["predicted us", "measured / predicted"]
        sheet.table(["collective", "ranks", "bytes", "seen", "measured us", *more], rows)
        steps = f"Steps in the file: {part.steps_seen:,}. " if part.steps_seen else ""
        on = (
            f"Predicted for {network}."
            if network
            else "For predicted times: report --predict FILE, which mpitrain calibrate writes."
        )
        sheet.text(
            "p",
            f"{on} {steps}Measured: from when the last rank came until the end of the call; the median.",
            class_="faint",
        )


PLACES = {row: place for place, row in enumerate(("program", "collectives", "reduce", "out", "in"))}
"""Of a rank's rows, one below the other."""


def _timeline(sheet: Sheet, part: Part) -> None:
    done = sorted((one for one in part.activities if one.kind != "step"), key=lambda one: one.begun)
    if not done:
        return
    sheet.text("h2", "Timeline")
    if len(done) > MOST_SLICES:
        sheet.text("p", f"The first {MOST_SLICES:,} of {len(done):,} bars: ui.perfetto.dev shows the whole file.")
    rows = [(one.rank, ROWS.get(one.kind, "collectives")) for one in done[:MOST_SLICES]]
    names = sorted({*rows}, key=lambda name: (name[0], PLACES[name[1]]))
    places = {name: place for place, name in enumerate(names)}
    sheet.figure(
        "timeline", title="what each rank did when", rows=[f"rank {rank} {row}" for rank, row in names],
        slices=[
            (places[row], one.kind, 1e6 * float(one.begun), 1e6 * float(one.ended - one.begun), name_of(one))
            for one, row in zip(done, rows, strict=False)
        ],
    )  # fmt: skip


def _configuration(sheet: Sheet, runs: Sequence[RunData]) -> None:
    keys = dict.fromkeys(key for run in runs for key in run.options)
    rows = [[key, *(str(run.options.get(key, "")) for run in runs)] for key in keys]
    head = ["option", *(run.name for run in runs)]
    sheet.text("h2", "Configuration")
    sheet.body.append("<details><summary>All options</summary>")
    sheet.table(head, rows)
    sheet.body.append("</details>")
