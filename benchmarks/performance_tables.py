"""The tables of docs/performance.md: from what jobs measured to Markdown, and into the page between its markers. Pure.

A result is what a command writes with --json. Several jobs of one command become one by medians, line by line.
"""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

Record = dict[str, Any]
Result = dict[str, Any]

COUNTED_FROM = 1 << 16  # bytes from which on a size counts in means
MEASURED = ("median_us", "library_median_us", "busbw", "ratio")


def rewritten(page: str, sections: dict[str, str]) -> str:
    """The page with the named sections between their markers; all else stays. `ValueError` for markers that lack."""
    for name, content in sections.items():
        begin, end = f"<!-- make bench: {name} -->", f"<!-- end: {name} -->"
        if page.count(begin) != 1 or page.count(end) != 1 or page.index(begin) > page.index(end):
            raise ValueError(f"section {name}: expected one {begin} and after it one {end}")
        before, _, rest = page.partition(begin)
        _, _, after = rest.partition(end)
        page = "\n".join([f"{before}{begin}", content.strip("\n"), f"{end}{after}"])
    return page


def markdown(titles: Sequence[str], rows: Iterable[Sequence[str]], words: int = 0) -> str:
    """A table of numbers, which stand right, after so many columns of `words`."""
    marks = ["---"] * words + ["---:"] * (len(titles) - words)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [titles, marks, *rows])


def medians(jobs: Sequence[Result]) -> list[Record]:
    """The records of several jobs of one command, each number the median of the jobs'."""
    return [
        alike[0] | {key: _median(alike, key) for key in MEASURED if alike[0][key] is not None}
        for alike in zip(*(job["records"] for job in jobs), strict=True)
    ]


def machine(facts: dict[str, Any], date: str, jobs: int) -> str:
    return (
        f"Measured on {date}: {facts['cpu']}, {facts['cores']} cores; {facts['mpi_library']}; Python "
        f"{facts['python']}; NumPy\n{facts['numpy']} with {facts['blas']}.\n"
        f"Every number is the median of {jobs} job{'s' if jobs > 1 else ''}, each of which takes medians itself."
    )


def overview(jobs: Mapping[tuple[str, int], Sequence[Result]]) -> str:
    """By collective and number of ranks: how many times as fast we are, the mean over sizes that count."""
    rows: dict[str, list[str]] = {}
    for (name, _), found in jobs.items():
        rows.setdefault(name, [name]).append(f"{statistics.geometric_mean(_counted(medians(found))):.2f}")
    return markdown(
        ["collective", *(f"{ranks} ranks" for ranks in dict.fromkeys(ranks for _, ranks in jobs))], rows.values(), 1
    )


def collective(by_ranks: Mapping[int, Sequence[Result]]) -> str:
    """A line a size; for each number of ranks our time, bus bandwidth and ratio. Then the means, and what ran."""
    titles, known = ["bytes"], {ranks: medians(jobs) for ranks, jobs in by_ranks.items()}
    for ranks in known:
        titles += [f"{ranks} ranks: us", "GB/s", "ratio"]
    rows = []
    for alike in zip(*known.values(), strict=True):
        rows.append([_bytes(alike[0])])
        for record in alike:
            rows[-1] += [f"{record['median_us']:,.1f}", f"{record['busbw']:.2f}", f"{record['ratio']:.2f}"]
    remarks = [f"- {ranks} ranks: {_mean(records)}; {_taken(records)}." for ranks, records in known.items()]
    return "\n".join([markdown(titles, rows), "", *remarks])


def small(by_call: Mapping[tuple[str, str], Sequence[Result]]) -> str:
    """What ours adds to the library's call: by plan, and by a call without one."""
    rows = [
        [name, _bytes(plan), f"{plan['library_median_us']:.2f}", _added(plan), _added(adhoc)]
        for name in dict.fromkeys(name for name, _ in by_call)
        for plan, adhoc in zip(*(medians(by_call[name, call]) for call in ("plan", "adhoc")), strict=True)
    ]
    return markdown(("collective", "bytes", "library, us", "a plan adds, us", "a call adds, us"), rows, words=1)


def ratios(by_title: Mapping[str, Sequence[Result]]) -> str:
    """A line a size, a ratio in each column; the last lines are the mean and the smallest from 64 KiB on."""
    columns = [medians(jobs) for jobs in by_title.values()]
    rows = [[_bytes(alike[0]), *(f"{one['ratio']:.2f}" for one in alike)] for alike in zip(*columns, strict=True)]
    counted = [_counted(records) for records in columns]
    rows.append(["geometric mean", *(f"{statistics.geometric_mean(column):.2f}" for column in counted)])
    rows.append(["smallest", *(f"{min(column):.2f}" for column in counted)])
    return markdown(("bytes", *by_title), rows)


def algorithms(by_ranks: Mapping[int, Sequence[Result]]) -> str:
    """A table for each number of ranks: a line a size, the microseconds of each algorithm, and of the library."""
    found = []
    for ranks, jobs in by_ranks.items():
        by_size: dict[int, list[Record]] = {}
        for record in medians(jobs):
            if record["algorithm"] != "library":
                by_size.setdefault(record["nbytes"], []).append(record)
        rows = [
            [_bytes(alike[0]), *(f"{one['median_us']:,.1f}" for one in alike)]
            + [f"{_median(alike, 'library_median_us'):,.1f}", f"{max(one['ratio'] for one in alike):.2f}"]
            for alike in by_size.values()
        ]
        names = dict.fromkeys(record["algorithm"] for alike in by_size.values() for record in alike)
        found.append(f"{ranks} ranks, microseconds:\n\n{markdown(('bytes', *names, 'library', 'best ratio'), rows)}")
    return "\n\n".join(found)


def dtypes(by_dtype: Mapping[str, Sequence[Result]]) -> str:
    """A line a size, the microseconds of each type."""
    columns = [medians(jobs) for jobs in by_dtype.values()]
    rows = [[_bytes(alike[0]), *(f"{one['median_us']:,.1f}" for one in alike)] for alike in zip(*columns, strict=True)]
    return markdown(("bytes", *(f"{name}, us" for name in by_dtype)), rows)


def tuning(by_ranks: Mapping[int, Sequence[Result]]) -> str:
    """A line a collective; for each number of ranks, by how much the choice was worse than the best: in the mean over
    sizes, at most, and at how many sizes by more than 15 %. Each size counts with the median of its jobs."""
    titles = ["collective"]
    rows: dict[str, list[str]] = {}
    for ranks, jobs in by_ranks.items():
        titles += [f"{ranks} ranks: sizes", "mean", "largest", "above 1.15"]
        ratios: dict[tuple[str, int], list[float]] = {}
        for record in (record for job in jobs for record in job["records"]):
            ratios.setdefault((record["collective"], record["nbytes"]), []).append(record["ratio"])
        medians = {key: statistics.median(found) for key, found in ratios.items()}
        for name in [*dict.fromkeys(name for name, _ in medians), "all"]:
            found = [ratio for (of, _), ratio in medians.items() if name in (of, "all")]
            mean, above = statistics.geometric_mean(found), sum(ratio > 1.15 for ratio in found)
            rows.setdefault(name, [name]).extend([str(len(found)), f"{mean:.3f}", f"{max(found):.2f}", str(above)])
    return markdown(titles, rows.values(), words=1)


def steps(by_model: Mapping[str, Sequence[Result]]) -> str:
    """Only the ratio: the times of these steps stand beside PyTorch's."""
    rows = [[model, f"{_median(jobs, 'ratio'):.2f}"] for model, jobs in by_model.items()]
    return markdown(("model", "step with exchange / step alone"), rows, words=1)


def versus(by_model: Mapping[str, Sequence[Result]]) -> str:
    """A line for each side of each model, of PyTorch's eager variants the fastest; its time over ours."""
    rows = []
    for model, jobs in by_model.items():
        sides = [job["seconds"] for job in jobs]
        eager = min((side for side in sides[0] if side.startswith("PyTorch")), key=lambda side: _median(sides, side))
        for side in (side for side in sides[0] if side == eager or not side.startswith("PyTorch")):
            share = statistics.median(job["flops"] / job["seconds"][side] / job["peak"] for job in jobs)
            own = statistics.median(seconds[side] / seconds["mpitrain"] for seconds in sides)
            ratio = f"**{_median(jobs, 'ratio'):.2f}**" if side == eager else "" if side == "mpitrain" else f"{own:.2f}"
            rows.append([model, side, _milliseconds(sides, side), f"{100 * share:.0f} %", ratio])
    return markdown(("model", "side", "step, ms", "of the peak", "/ mpitrain"), rows, words=2)


def versus_numpy(by_title: Mapping[str, Sequence[Result]]) -> str:
    (jobs,) = by_title.values()
    rows = []
    for name in jobs[0]:
        found = [job[name] for job in jobs]
        rows.append([name, _milliseconds(found, "compiled"), f"{_median(found, 'ratio'):.2f}"])
    return markdown(("job", "step, ms", "NumPy / compiled"), rows, words=1)


def memory(by_model: Mapping[str, Sequence[Result]]) -> str:
    rows = []
    for model, jobs in by_model.items():
        sizes = jobs[0]["kept"]["for the backward"], jobs[0]["kept_total"], _median(jobs, "peak")
        rows.append([model, str(jobs[0]["global_batch"]), *(f"{size / 1e6:.2f}" for size in sizes)])
    return markdown(("model", "batch", "for the backward, MB", "all that is kept, MB", "peak, MB"), rows, words=1)


def _counted(records: Iterable[Record]) -> list[float]:
    return [record["ratio"] for record in records if record["nbytes"] >= COUNTED_FROM]


def _mean(records: Sequence[Record]) -> str:
    counted = _counted(records)
    return (
        f"geometric mean of the ratios from 64 KiB on {statistics.geometric_mean(counted):.2f}, smallest "
        f"{min(counted):.2f}"
    )


def _taken(records: Sequence[Record]) -> str:
    """Which way ran from which size on."""
    changes: list[str] = []
    before = None
    for record in records:
        way = "the library's" if record["algorithm"] == "library" else f"{record['engine']} {record['algorithm']}"
        if way != before:
            changes.append(f"{way} from {_bytes(record)} bytes on")
        before = way
    return f"taken: {', '.join(changes)}"


def _median(results: Iterable[Result], key: str) -> float:
    return statistics.median(result[key] for result in results)


def _milliseconds(results: Iterable[Result], key: str) -> str:
    return f"{1e3 * _median(results, key):.2f}"


def _added(record: Record) -> str:
    return f"{record['median_us'] - record['library_median_us']:+.2f}"


def _bytes(record: Record) -> str:
    return f"{record['nbytes']:,}"
