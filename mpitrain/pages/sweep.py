"""The report of a sweep: its table, and the curves of its best trials."""

from collections.abc import Mapping, Sequence

from mpitrain.pages.page import Page, page
from mpitrain.pages.report import Sheet
from mpitrain.pages.run_data import RunData

MOST_CURVES = 7
"""A chart has so many colours."""


def sweep_page(
    title: str, state: str, options: Mapping[str, str], table: Sequence[Sequence[str]], best: Sequence[RunData]
) -> Page:
    """Return the page of a sweep whose trials share the `options`. `best`: the runs of the `table`'s first rows."""
    sheet, (head, *rows) = Sheet(), table
    sheet.text("h1", title)
    sheet.text("p", f"{state.capitalize()}. " + " ".join(f"--{name} {value}" for name, value in options.items()))
    keys = dict.fromkeys(key for run in best for line in run.reports for key in line if key.startswith("test_"))
    if keys:
        sheet.text("h2", "The best trials")
    sheet.body.append('<div class="pairs">')
    for key in keys:
        series = [
            {"name": f"#{place}", "points": [[line["step"], line[key]] for line in run.reports if key in line]}
            for place, run in enumerate(best, 1)
        ]
        y = {"title": "", "log": False}
        sheet.figure("chart", title=f"held-out {key.removeprefix('test_')}", x={"title": "step"}, y=y, series=series)
    sheet.body.append("</div>")
    sheet.text("h2", "All trials, the best first")
    sheet.table(["#", *head], [[str(place), *row] for place, row in enumerate(rows, 1)])
    return page(title, "\n".join(["<main>", *sheet.body, "</main>"]), sheet.figures)
