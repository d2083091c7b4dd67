"""The page of `mpitrain doctor --report`. It shows the facts of the JSON file beside it, and nothing else."""

from collections.abc import Mapping, Sequence
from statistics import geometric_mean
from typing import Any

from mpitrain.base.messages.sizes import format_size
from mpitrain.tools.pages.page import Page, page
from mpitrain.tools.pages.sheet import Sheet

Record = Mapping[str, Any]

SHOWN_FIRST = ("allreduce", "reduce_scatter", "allgather", "alltoall")
"""The collectives of a training. The curves of the others are folded away."""

MOST_ROWS = 8
"""How many nodes, and how many links, the page lists: the slowest ones."""

JOB = {
    "nodes": "nodes",
    "ranks": "ranks",
    "ranks_per_node": "ranks on a node",
    "hardware_threads": "hardware threads in use",
    "processor": "processor",
    "kernels": "kernels",
    "mpi_library": "MPI library",
    "launcher": "launcher",
}


def doctor_page(facts: Mapping[str, Any]) -> Page:
    """Return the page of a report, which may be unfinished."""
    sheet, records = Sheet(), {part["name"]: part["records"] for part in facts["parts"]}
    title = f"mpitrain {facts['mpitrain']} in this job"
    sheet.text("h1", title)
    sheet.text("p", f"Measured on {facts['date']} by mpitrain doctor --report.", class_="faint")
    sheet.table([""], [[label, _shown(facts["job"][key])] for key, label in JOB.items() if facts["job"].get(key)])
    sheet.text("h2", "What to do")
    advised = sorted((one for one in (*facts["parts"], *facts["checks"]) if one["remedy"]), key=_urgency)
    sheet.table([""], [[one["verdict"], one["name"], one["remedy"]] for one in advised] or [["Nothing."]])
    sheet.text("h2", "Results")
    sheet.table([""], [[part["verdict"], part["name"], part["text"]] for part in facts["parts"]])
    _hardware(sheet, records["nodes"], records["links"])
    _collectives(sheet, "Collectives within the first node", records["within a node"])
    _collectives(sheet, "Collectives between nodes", records["between nodes"])
    _training(sheet, records["meshes"], records["scaling"])
    if any(part["name"] == "tuning" and part["remedy"] for part in facts["parts"]):
        _tuning(sheet, records["tuning"])
    if facts["checks"]:
        sheet.text("h2", "The installation")
        sheet.table([""], [[check["verdict"], check["name"], check["text"]] for check in facts["checks"]])
    return page(title, "\n".join(['<main class="doctor">', *sheet.body, "</main>"]), sheet.figures)


def _shown(value: object) -> str:
    return ", ".join(map(str, value)) if isinstance(value, list) else str(value)


def _urgency(finding: Record) -> int:
    return ("FAIL", "note", "OK").index(finding["verdict"])


def _hardware(sheet: Sheet, nodes: Sequence[Record], links: Sequence[Record]) -> None:
    if len(nodes) > 1:
        sheet.text("h2", "The slowest nodes")
        slowest = sorted(nodes, key=lambda node: -node["step_seconds"])[:MOST_ROWS]
        rows = [[node["host"], str(node["ranks"]), f"{1e3 * node['step_seconds']:,.1f}"] for node in slowest]
        sheet.table(["host", "ranks", "ms for a step without messages"], rows)
    if links:
        sheet.text("h2", "The slowest links")
        rows = [
            [*link["hosts"], _number(link["bytes_per_second"], 1e-6), _number(link["seconds"], 1e6)]
            for link in sorted(links, key=lambda link: link["bytes_per_second"] or 0)[:MOST_ROWS]
        ]
        sheet.table(["between", "and", "MB/s each way", "µs for a small message"], rows)


def _number(value: float | None, factor: float) -> str:
    return "nothing passes" if value is None else f"{factor * value:,.0f}"


def _collectives(sheet: Sheet, title: str, records: Sequence[Record]) -> None:
    if not records:
        return
    by_name: dict[str, list[Record]] = {}
    for record in records:
        by_name.setdefault(record["collective"], []).append(record)
    sheet.text("h2", f"{title}: {records[0]['ranks']:,} ranks")
    method = f"medians of {records[0]['rounds']} rounds in turns, on the slowest rank"
    sheet.text("p", f"Plain calls on ordinary float32 arrays; {method}. Above 1, ours is faster.", class_="faint")
    rows = []
    for name, found in by_name.items():
        worst, best = (pick(found, key=lambda record: record["ratio"]) for pick in (min, max))
        mean = geometric_mean(record["ratio"] for record in found)
        ends = [f"{one['ratio']:.2f} at {format_size(one['nbytes'])}" * (len(found) > 1) for one in (worst, best)]
        rows.append([name, f"{mean:.2f}", *ends])
    sheet.table(["library's time / ours", "geometric mean", "lowest", "highest"], rows)
    curved = [name for name, found in by_name.items() if len(found) > 1]
    _curves(sheet, {name: by_name[name] for name in curved if name in SHOWN_FIRST})
    sheet.body.append("<details><summary>The other collectives</summary>")
    _curves(sheet, {name: by_name[name] for name in curved if name not in SHOWN_FIRST})
    sheet.body.append("</details>")


def _curves(sheet: Sheet, by_name: Mapping[str, Sequence[Record]]) -> None:
    x, y = {"title": "whole buffer", "log": True, "unit": "bytes"}, {"title": "", "log": True, "unit": "microseconds"}
    with sheet.box("pairs"):
        for name, records in by_name.items():
            series = [
                {"name": side, "points": [[record["nbytes"], record[key]] for record in records]}
                for side, key in (("mpitrain", "median_us"), ("MPI library", "library_median_us"))
            ]
            sheet.figure("chart", title=name, x=x, y=y, series=series)


def _training(sheet: Sheet, meshes: Sequence[Record], scaling: Sequence[Record]) -> None:
    if meshes:
        sheet.text("h2", "Training on meshes")
        rows = [[record["mesh"], f"{record['difference']:.0e}"] for record in meshes]
        sheet.table(["mesh", "relative difference from one rank, in losses or weights"], rows)
    if len(scaling) > 1:
        sheet.text("h2", "Weak scaling of data parallel training")
        points = sorted({record["ranks"]: record["samples_per_second"] for record in scaling}.items())
        ideal = [[ranks, ranks * points[0][1]] for ranks, _ in points]
        series = [{"name": "measured", "points": points}, {"name": "ideal", "points": ideal, "dashes": 1}]
        x, y = {"title": "ranks", "log": True}, {"title": "", "log": True}
        sheet.figure("chart", title="samples a second, gpt nano", x=x, y=y, series=series)


def _tuning(sheet: Sheet, records: Sequence[Record]) -> None:
    gains = sorted((record for record in records if (record["gain"] or 1) > 1), key=lambda record: -record["gain"])
    if gains:
        sheet.text("h2", "Where a tuning table gains most")
        rows = [
            [one["collective"], format_size(one["nbytes"]), one["auto"], one["best"], f"{one['gain']:.2f}"]
            for one in gains[:MOST_ROWS]
        ]
        sheet.table(["plan of", "size", "auto takes", "the fastest", "times as fast"], rows)
