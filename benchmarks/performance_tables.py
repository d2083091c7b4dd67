"""The tables of docs/explanation/performance.md: from what jobs measured to Markdown between its markers. Pure.

A result is what a command writes with --json. Several jobs of one command become one by medians, line by line.
Every table has a column for each processor. A measurement renews one of them, and keeps the others from the page.
Tables have ratios and no times, since times of different jobs cannot be compared.
"""

import re
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

Record = dict[str, Any]
Result = dict[str, Any]
Cells = dict[tuple[str, ...], str]

COUNTED_FROM = 1 << 16  # bytes from which on a size counts in means
SLOW = 0.8  # of PyTorch's speed: cases below it are named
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


def plain(jobs: Mapping[tuple[str, int], Sequence[Result]]) -> Column:
    """Return the mean and the smallest ratio of plain calls over all sizes, by collective and number of ranks."""
    return _overview(jobs, lambda record: record["call"] == "adhoc")


def plans(jobs: Mapping[tuple[str, int], Sequence[Result]]) -> Column:
    """Return the mean and the smallest ratio of plans on large data, by collective and number of ranks."""
    return _overview(jobs, lambda record: record["call"] == "plan" and record["nbytes"] >= COUNTED_FROM)


def _overview(jobs: Mapping[tuple[str, int], Sequence[Result]], counts: Callable[[Record], bool]) -> Column:
    cells = {(name, str(ranks)): _mean_and_worst(filter(counts, medians(own))) for (name, ranks), own in jobs.items()}
    return Column(("collective", "ranks"), cells)


def collective(by_ranks: Mapping[int, Sequence[Result]]) -> Column:
    """Return the ratio of the plain call at each size."""
    (jobs,) = by_ranks.values()
    records = _of_call("adhoc", medians(jobs))
    return Column(("bytes",), {(_bytes(one),): two_digits(one["ratio"]) for one in records})


def hosts(by_title: Mapping[str, Sequence[Result]]) -> Column:
    """Return each command's mean ratio over all sizes, and the smallest with its size."""
    cells: Cells = {}
    for title, jobs in by_title.items():
        records = medians(jobs)
        worst = min(records, key=lambda record: record["ratio"])
        cells[title,] = f"{_mean_and_worst(records)} at {_bytes(worst)} B"
    return Column(("",), cells)


def dtypes(by_dtype: Mapping[str, Sequence[Result]]) -> Column:
    """Return the time of a call on each half type over that on float32."""
    times = {name: medians(jobs)[0]["median_us"] for name, jobs in by_dtype.items()}
    single = times.pop("float32")
    return Column(("type",), {(name,): two_digits(time / single) for name, time in times.items()})


def tuning(by_ranks: Mapping[int, Sequence[Result]]) -> Column:
    """Return by how much the choice of `auto` was worse than the best. A size counts with the median of its jobs."""
    (jobs,) = by_ranks.values()
    ratios: dict[tuple[str, int], list[float]] = {}
    for record in (record for job in jobs for record in job["records"]):
        ratios.setdefault((record["collective"], record["nbytes"]), []).append(record["ratio"])
    found = [statistics.median(each) for each in ratios.values()]
    cells = {
        ("mean",): f"{statistics.geometric_mean(found):.2f}",
        ("largest",): two_digits(max(found)),
        ("sizes above 1.15",): f"{sum(ratio > 1.15 for ratio in found)} of {len(found)}",
    }
    return Column(("",), cells)


def steps(by_model: Mapping[str, Sequence[Result]]) -> Column:
    """Return the time of a step with its exchange over that of a step alone."""
    return Column(("model",), {(model,): f"{_median(jobs, 'ratio'):.2f}" for model, jobs in by_model.items()})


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
    """Return the time of each step on NumPy over that of the compiled step."""
    (jobs,) = by_title.values()
    cells: Cells = {}
    for name in jobs[0]:
        found = [job[name] for job in jobs]
        cells[name,] = two_digits(_median(found, "ratio"))
    return Column(("job",), cells)


def ratios_of_layers(jobs: Sequence[Result]) -> dict[str, dict[str, float]]:
    """Return the median ratio of each case of layers.py, by its group and its name."""
    return {
        group: {name: _median([job[group] for job in jobs], name) for name in own} for group, own in jobs[0].items()
    }


def layers(by_title: Mapping[str, Sequence[Result]]) -> Column:
    """Return for each group of layers.py the geometric mean and the smallest ratio, and the cases below `SLOW`."""
    (jobs,) = by_title.values()
    cells: Cells = {}
    for group, own in ratios_of_layers(jobs).items():
        cells[group, "geometric mean; smallest"] = _mean_and_worst({"ratio": ratio} for ratio in own.values())
        slow = sorted((name for name in own if own[name] < SLOW), key=own.__getitem__)
        cells[group, f"below {SLOW}"] = "; ".join(slow) or "none"
    return Column(("cases", ""), cells)


def memory(by_model: Mapping[str, Sequence[Result]]) -> Column:
    """Return each model's megabytes: for the backward, all that is kept, and the peak."""
    cells: Cells = {}
    for model, jobs in by_model.items():
        sizes = jobs[0]["kept"]["for the backward"], jobs[0]["kept_total"], _median(jobs, "peak")
        cells[model, str(jobs[0]["global_batch"])] = "; ".join(f"{size / 1e6:.2f}" for size in sizes)
    return Column(("model", "batch"), cells)


def _of_call(call: str, records: Iterable[Record]) -> list[Record]:
    return [record for record in records if record["call"] == call]


def _mean_and_worst(records: Iterable[Record]) -> str:
    ratios = [record["ratio"] for record in records]
    return f"{two_digits(statistics.geometric_mean(ratios))}; {two_digits(min(ratios))}"


def _median(results: Iterable[Result], key: str) -> float:
    return statistics.median(result[key] for result in results)


def _bytes(record: Record) -> str:
    return f"{record['nbytes']:,}"
