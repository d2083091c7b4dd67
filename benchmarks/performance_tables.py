"""The tables of docs/performance.md: from what jobs measured to Markdown, and into the page between its markers. Pure.

A result is what a command writes with --json. Several jobs of one command become one by medians, line by line.
"""

import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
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
        alike[0] | {key: _median(alike, key) for key in MEASURED if alike[0].get(key) is not None}
        for alike in zip(*(job["records"] for job in jobs), strict=True)
    ]


def machine(facts: dict[str, Any], date: str, jobs: int) -> str:
    over = f"and of {jobs} jobs" if jobs > 1 else "from one job"
    return (
        f"Measured on {date}: {facts['cpu']}, {facts['cores']} cores; {facts['mpi_library']}; Python "
        f"{facts['python']}; NumPy\n{facts['numpy']} with {facts['blas']}.\n"
        f"Every number is a median of rounds in turns, {over}."
    )


def plain(jobs: Mapping[tuple[str, int], Sequence[Result]]) -> str:
    """By collective and number of ranks: the mean and the smallest ratio of plain calls, over all sizes."""
    return _overview(jobs, lambda records: [record["ratio"] for record in _of_call("adhoc", records)])


def plans(jobs: Mapping[tuple[str, int], Sequence[Result]]) -> str:
    """The same of plans, over the sizes that count."""
    return _overview(jobs, lambda records: _counted(_of_call("plan", records)))


def _overview(jobs: Mapping[tuple[str, int], Sequence[Result]], ratios: Callable[[list[Record]], list[float]]) -> str:
    rows: dict[str, list[str]] = {}
    for (name, _), found in jobs.items():
        own = ratios(medians(found))
        rows.setdefault(name, [name]).append(f"{statistics.geometric_mean(own):.2f}; {min(own):.2f}")
    return markdown(
        ["collective", *(f"{ranks} ranks" for ranks in dict.fromkeys(ranks for _, ranks in jobs))], rows.values(), 1
    )


def _of_call(call: str, records: Iterable[Record]) -> list[Record]:
    return [record for record in records if record["call"] == call]


def collective(by_ranks: Mapping[int, Sequence[Result]]) -> str:
    """A line a size; for each number of ranks the time and the ratio of the plain call."""
    titles = ["bytes", *(title for ranks in by_ranks for title in (f"{ranks} ranks: us", "ratio"))]
    rows = [
        [_bytes(alike[0]), *(cell for one in alike for cell in (f"{one['median_us']:,.1f}", f"{one['ratio']:.2f}"))]
        for alike in zip(*(_of_call("adhoc", medians(jobs)) for jobs in by_ranks.values()), strict=True)
    ]
    return markdown(titles, rows)


def empty_arrays(by_ranks: Mapping[int, Sequence[Result]]) -> str:
    """Return a line for each size: the time of a call on `world.empty`, and the library's time over each of ours."""
    (jobs,) = by_ranks.values()
    rows, ratios = [], []
    for alike in zip(*(job["records"] for job in jobs), strict=True):
        ways = ("empty", "plan", "ordinary")
        ratios.append([statistics.median(each["library"] / each[way] for each in alike) for way in ways])
        rows.append([_bytes(alike[0]), f"{_median(alike, 'empty'):,.1f}", *(f"{ratio:.2f}" for ratio in ratios[-1])])
    means = (f"{statistics.geometric_mean(column):.2f}" for column in zip(*ratios, strict=True))
    titles = ("bytes", "us", "ratio", "ratio of a plan", "ratio of an ordinary array")
    return markdown(titles, [*rows, ["geometric mean", "", *means]])


def hosts(by_title: Mapping[str, Sequence[Result]]) -> str:
    """Return a line for each job: the mean ratio over all sizes, and the smallest with its size."""
    rows = []
    for title, jobs in by_title.items():
        records = medians(jobs)
        mean = statistics.geometric_mean(record["ratio"] for record in records)
        worst = min(records, key=lambda record: record["ratio"])
        rows.append([title, f"{mean:.2f}", f"{worst['ratio']:.2f}", _bytes(worst)])
    return markdown(("", "geometric mean", "smallest ratio", "at bytes"), rows, words=1)


def peers(by_peer: Mapping[str, Sequence[Result]]) -> str:
    """Return a line for each size: our time beside the first peer, and each peer's time over ours in its own job."""
    columns = [medians(jobs) for jobs in by_peer.values()]
    rows = [
        [_bytes(alike[0]), f"{alike[0]['median_us']:,.1f}", *(f"{one['ratio']:.2f}" for one in alike)]
        for alike in zip(*columns, strict=True)
    ]
    means = (statistics.geometric_mean(record["ratio"] for record in column) for column in columns)
    return markdown(("bytes", "ours, us", *by_peer), [*rows, ["geometric mean", "", *(f"{m:.2f}" for m in means)]])


def dtypes(by_dtype: Mapping[str, Sequence[Result]]) -> str:
    """A line a size, the microseconds of each type."""
    columns = [medians(jobs) for jobs in by_dtype.values()]
    rows = [[_bytes(alike[0]), *(f"{one['median_us']:,.1f}" for one in alike)] for alike in zip(*columns, strict=True)]
    return markdown(("bytes", *(f"{name}, us" for name in by_dtype)), rows)


def tuning(by_ranks: Mapping[int, Sequence[Result]]) -> str:
    """A line for each number of ranks: by how much the choice was worse than the best, in the mean over collectives and
    sizes, at most, and at how many sizes by more than 15 %. Each size counts with the median of its jobs."""
    rows = []
    for ranks, jobs in by_ranks.items():
        ratios: dict[tuple[str, int], list[float]] = {}
        for record in (record for job in jobs for record in job["records"]):
            ratios.setdefault((record["collective"], record["nbytes"]), []).append(record["ratio"])
        found = [statistics.median(each) for each in ratios.values()]
        mean, above = statistics.geometric_mean(found), sum(ratio > 1.15 for ratio in found)
        rows.append([str(ranks), str(len(found)), f"{mean:.3f}", f"{max(found):.2f}", str(above)])
    return markdown(("ranks", "sizes", "mean", "largest", "above 1.15"), rows)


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


def _median(results: Iterable[Result], key: str) -> float:
    return statistics.median(result[key] for result in results)


def _milliseconds(results: Iterable[Result], key: str) -> str:
    return f"{1e3 * _median(results, key):.2f}"


def _bytes(record: Record) -> str:
    return f"{record['nbytes']:,}"
