"""The tables of docs/explanation/performance.md: from what jobs measured to Markdown between its markers. Pure.

A result is what a command writes with --json. Several jobs of one command become one by medians, line by line.
Every table has a column for each processor. A measurement renews one of them, and keeps the others from the page.
Tables have ratios and no times, since times of different jobs cannot be compared.
"""

import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

Record = dict[str, Any]
Result = dict[str, Any]
Cells = dict[tuple[str, ...], str]

COUNTED_FROM = 1 << 16  # bytes from which on a size counts in means
SLOW_CALL = 0.5  # of mpi4py's speed: rows below it are counted
MEASURED = ("median_us", "library_median_us", "busbw", "ratio")


class Column(NamedTuple):
    """One processor's figures in a table: the `titles` of the labels that begin a row, and the `cells` by labels."""

    titles: tuple[str, ...]
    cells: Cells


def processor_title(cpu: str, kernels: str, version: str) -> str:
    """Return the title of a column: the processor's name without filler words, the path of `kernels`, and `version`.

    Virtual machines give processors of different generations one name, such as "AMD EPYC".
    """
    name = " ".join(re.sub(r"\((R|TM)\)|\bCPU\b|\bProcessor\b|\d+-Core|[@|,]", " ", cpu).split())
    return f"{name} ({kernels}), {version}"


def two_digits(ratio: float) -> str:
    """Return a ratio with two significant digits. From job to job, it differs by a tenth or more."""
    rounded = float(f"{ratio:.2g}")
    return f"{rounded:.{2 if rounded < 1 else 1 if rounded < 10 else 0}f}"


def renewed(page: str, name: str, command: str, processor: str, column: Column) -> str:
    """Return the page with a new column of `processor` in section `name`. `ValueError` if its markers are missing."""
    begin, end = f"<!-- make bench: {name} -->", f"<!-- end: {name} -->"
    if page.count(begin) != 1 or page.count(end) != 1 or page.index(begin) > page.index(end):
        raise ValueError(f"section {name}: expected one {begin} and after it one {end}")
    before, _, rest = page.partition(begin)
    old, _, after = rest.partition(end)
    columns = {
        processor if title.partition(",")[0] == processor.partition(",")[0] else title: cells
        for title, cells in _read_columns(old, len(column.titles)).items()
    }
    columns[processor] = column.cells
    labels = dict.fromkeys(label for cells in (column.cells, *columns.values()) for label in cells)
    rows = [[*column.titles, *columns], ["---"] * len(column.titles) + ["---:"] * len(columns)]
    rows += [[*label, *(cells.get(label, "") for cells in columns.values())] for label in labels]
    heading = [f"`{command}`", ""] if command else []
    return "\n".join([before + begin, *heading, *(f"| {' | '.join(row)} |" for row in rows), end + after])


def _read_columns(section: str, labels: int) -> dict[str, Cells]:
    """Return the cells of a section's table by processor. Each row begins with so many `labels`."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("|")]
    processors = enumerate(rows[0][labels:] if rows else (), labels)
    return {name: {tuple(row[:labels]): row[at] for row in rows[2:] if row[at]} for at, name in processors}


def medians(jobs: Sequence[Result]) -> list[Record]:
    """The records of several jobs of one command, each number the median of the jobs'."""
    return [
        alike[0] | {key: _median(alike, key) for key in MEASURED if alike[0].get(key) is not None}
        for alike in zip(*(job["records"] for job in jobs), strict=True)
    ]


def machine(facts: dict[str, Any], date: str, jobs: int) -> Column:
    """Return when and with what the figures were measured."""
    rows = {
        "date": date,
        "cores": facts["cores"],
        "jobs of each command": jobs,
        "MPI": facts["mpi_library"],
        "Python; NumPy": f"{facts['python']}; {facts['numpy']}",
        "BLAS": facts["blas"],
    }
    return Column(("",), {(name,): str(value) for name, value in rows.items()})


def libraries(by_library: Mapping[str, Sequence[Result]]) -> Column:
    """Return the mean and the smallest ratio of each call of a `Communicator`, beside each library."""
    records = {library: medians(jobs) for library, jobs in by_library.items()}
    calls = dict.fromkeys(record["call"] for found in records.values() for record in found)
    calls.pop("Allreduce on world.empty", None)  # the table of plans has the gain of that memory
    cells = {(call, name): _mean_and_worst(_of_call(call, found)) for call in calls for name, found in records.items()}
    return Column(("call", "beside"), cells)


def ratios_of_calls(jobs: Sequence[Result]) -> dict[str, list[float]]:
    """Return the median ratio of each row of every_call.py, by its group and by whether its sizes change."""
    groups: dict[str, list[float]] = {}
    for record in medians(jobs):
        groups.setdefault(record["group"] + (", new sizes" if record["changing"] else ""), []).append(record["ratio"])
    return dict(sorted(groups.items()))


def calls(by_place: Mapping[str, Sequence[Result]]) -> Column:
    """Return the mean and the smallest ratio of every_call.py, and the rows below `SLOW_CALL`; of setup separately."""
    cells: Cells = {}
    for place, jobs in by_place.items():
        for title in ("communication", "setup"):
            records = [record for record in medians(jobs) if (record["group"] == "setup") == (title == "setup")]
            slow = sum(record["ratio"] < SLOW_CALL for record in records)
            cells[title, place] = f"{_mean_and_worst(records)}; {slow} of {len(records)}"
    return Column(("calls", "on"), dict(sorted(cells.items())))


def world(by_collective: Mapping[str, Sequence[Result]]) -> Column:
    """Return the mean and the smallest ratio of plain calls over all sizes, and of plans on large data."""
    cells: Cells = {}
    for name, jobs in by_collective.items():
        records = medians(jobs)
        cells[name, "call"] = _mean_and_worst(_of_call("adhoc", records))
        cells[name, "plan"] = _mean_and_worst(one for one in _of_call("plan", records) if one["nbytes"] >= COUNTED_FROM)
    return Column(("collective", "as"), cells)


def hosts(by_title: Mapping[str, Sequence[Result]]) -> Column:
    """Return each command's mean ratio over all sizes, and the smallest."""
    return Column(("",), {(title,): _mean_and_worst(medians(jobs)) for title, jobs in by_title.items()})


def versus(by_model: Mapping[str, Sequence[Result]]) -> Column:
    """Return the ratios of PyTorch's fastest eager variant, and of the other sides."""
    cells: Cells = {}
    for model, jobs in by_model.items():
        sides = [job["seconds"] for job in jobs]
        cells[model, "PyTorch"] = two_digits(_median(jobs, "ratio"))
        for side in (side for side in sides[0] if side != "mpitrain" and not side.startswith("PyTorch")):
            ratio = statistics.median(seconds[side] / seconds["mpitrain"] for seconds in sides)
            cells[model, side] = two_digits(ratio)
    return Column(("model", "beside"), cells)


def versus_numpy(by_title: Mapping[str, Sequence[Result]]) -> Column:
    """Return the least and the largest time of a step on NumPy over that of the compiled step."""
    (jobs,) = by_title.values()
    ratios = [_median([job[name] for job in jobs], "ratio") for name in jobs[0]]
    return Column(("",), {(f"{len(ratios)} trainings",): f"{two_digits(min(ratios))} to {two_digits(max(ratios))}"})


def ratios_of_layers(jobs: Sequence[Result]) -> dict[str, dict[str, float]]:
    """Return the median ratio of each case of layers.py, by its group and its name."""
    return {
        group: {name: _median([job[group] for job in jobs], name) for name in own} for group, own in jobs[0].items()
    }


def layers(by_title: Mapping[str, Sequence[Result]]) -> Column:
    """Return the geometric mean and the smallest ratio of each group of layers.py."""
    (jobs,) = by_title.values()
    groups = ratios_of_layers(jobs).items()
    return Column(("cases",), {(name,): _mean_and_worst({"ratio": r} for r in own.values()) for name, own in groups})


def _of_call(call: str, records: Iterable[Record]) -> list[Record]:
    return [record for record in records if record["call"] == call]


def _mean_and_worst(records: Iterable[Record]) -> str:
    ratios = [record["ratio"] for record in records]
    return f"{two_digits(statistics.geometric_mean(ratios))}; {two_digits(min(ratios))}"


def _median(results: Iterable[Result], key: str) -> float:
    return statistics.median(result[key] for result in results)
