"""The report of a sweep: its table, and the curves of its best trials."""

from collections.abc import Mapping, Sequence

from mpitrain.tools.pages.page import Page, page
from mpitrain.tools.pages.run_data import RunData
from mpitrain.tools.pages.sheet import Sheet
from mpitrain.training.loop.results import beside_guessing

MOST_CURVES = 7
"""A chart has so many colours."""


def sweep_page(
    title: str, state: str, options: Mapping[str, str], table: Sequence[Sequence[str]], best: Sequence[RunData]
) -> Page:
    """Return the page of a sweep whose trials share the `options`. `best`: the runs of the `table`'s first rows."""
    sheet, (head, *rows) = Sheet(), table
    sheet.text("h1", title)
    sheet.text("p", f"{state.capitalize()}. " + " ".join(f"--{name} {value}" for name, value in options.items()))
    if best:
        sheet.text("h2", "The best trial")
        sheet.table([""], _result(best[0]))
    keys = dict.fromkeys(key for run in best for line in run.reports for key in line if key.startswith("test_"))
    if keys:
        sheet.text("h2", "Curves of the best trials")
    with sheet.box("pairs"):
        for key in keys:
            series = [
                {"name": f"#{place}", "points": [[line["step"], line[key]] for line in run.reports if key in line]}
                for place, run in enumerate(best, 1)
            ]
            log = key == "test_loss" and all(value > 0 for line in series for _, value in line["points"])
            name = f"held-out {key.removeprefix('test_').replace('_', ' ')}{' (logarithmic)' if log else ''}"
            sheet.figure("chart", title=name, x={"title": "step"}, y={"title": "", "log": log}, series=series)
    sheet.text("h2", "All trials, the best first")
    sheet.table(["#", *head], [[str(place), *row] for place, row in enumerate(rows, 1)])
    return page(title, "\n".join(["<main>", *sheet.body, "</main>"]), sheet.figures)


def _result(run: RunData) -> list[list[str]]:
    """Return the rows that say what a trial has trained, and what its score is worth."""
    summary = run.summary
    rows = {
        "model": run.options.get("model"),
        "data": summary.get("data"),
        "held-out score": summary.get("shown_score"),
        **beside_guessing(summary.get("details")),
    }
    return [[name, str(value)] for name, value in rows.items() if value]
