"""The pictures of `bench --plot` and `scale --plot`: time against bytes, and efficiency against ranks."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mpitrain.analysis.price import Bound, bound
from mpitrain.analysis.scaling.step import Point
from mpitrain.base.messages.sizes import format_size
from mpitrain.interconnect import Network
from mpitrain.tools.measure.contenders import BENCHED, Link

# The picture of `bench --plot`: time against bytes on logarithmic scales, each way, and what none can pass.

Record = dict[str, Any]

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#8a6d3b")
"""Okabe and Ito's, told apart by colour-blind eyes too; the last two are darker than theirs."""

LINES = {"shared": "-", "mpi": "--", "predicted": ":"}
MARKS = "osD^vPX"
INK, FAINT = "#222222", "#8a8a8a"
LABELLED = 12
"""Ways in the legend at most: the best ones of some size; all others are drawn in grey."""


def mark(number: int) -> str:
    """Of a line: another one when the colours begin again, so that no two lines look alike."""
    return MARKS[(number + number // len(COLOURS)) % len(MARKS)]


@contextmanager
def picture(path: Path) -> Iterator[Any]:
    """Axes to draw on, which are then written in the format that the file's name asks for."""
    import matplotlib

    matplotlib.use("Agg")
    matplotlib.rcParams |= {"font.family": "DejaVu Sans", "font.size": 9, "svg.hashsalt": "mpitrain", "text.color": INK}
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(10.5, 5.4), layout="constrained")
    yield axes
    axes.legend(loc="upper left", bbox_to_anchor=(1.01, 1), frameon=False, fontsize=8.5, handlelength=2.8)
    figure.savefig(path, dpi=150, metadata={"Date": None} if path.suffix == ".svg" else {})
    pyplot.close(figure)


def draw_times(
    path: Path, collective: str, records: Sequence[Record], link: Link | None, facts: dict[str, Any]
) -> None:
    with picture(path) as axes:
        ways, library = curves(records)
        named = contenders(ways)
        names = sorted({name.partition(" ")[2] for name in named})
        for name, points in ways.items():
            if name not in named:
                axes.plot(*zip(*points, strict=True), color="#d4d4d4", linewidth=0.9, zorder=1)
                continue
            engine, _, algorithm = name.partition(" ")
            at = names.index(algorithm)
            axes.plot(
                *zip(*points, strict=True), LINES.get(engine, "-"), color=COLOURS[at % len(COLOURS)], linewidth=1.6,
                marker=mark(at), markersize=4.5, markeredgewidth=0, label=name, zorder=3,
            )  # fmt: skip
        if library:
            axes.plot(
                *zip(*library, strict=True), color=INK, linewidth=2.2, marker="o", markersize=5.5, zorder=4,
                markerfacecolor="white", markeredgecolor=INK, label=f"{facts['mpi_library']}'s own call",
            )  # fmt: skip
        sizes = sorted({record["nbytes"] for record in records})
        ranks = records[0]["ranks"]
        least = None if link is None else bound(collective, ranks, Network.flat(*link, gamma=0))
        if link is not None and least is not None:
            _bounds(axes, _factor(collective, ranks), sizes, link, least)
        if any(name not in named for name in ways):
            axes.plot([], [], color="#d4d4d4", linewidth=0.9, label="other algorithms")
        times = [time for points in [*ways.values(), library] for _, time in points]
        if least is not None:
            times.append(least.messages * 1e6)
        _frame_of_times(axes, collective, records[0], facts, sizes)
        axes.set_ylim(min(times) / 1.8, max(times) * 1.8)


def curves(records: Sequence[Record]) -> tuple[dict[str, list[tuple[int, float]]], list[tuple[int, float]]]:
    """(bytes, microseconds) of each way, and of the library's own call; a plan of that would be its curve once more."""
    ways: dict[str, list[tuple[int, float]]] = {}
    library: dict[int, float] = {}
    for record in records:
        if record["nbytes"] > 0 and not (record["algorithm"] == "library" and record["ratio"] is not None):
            name = f"{record['engine']} {record['algorithm']}"
            ways.setdefault(name, []).append((record["nbytes"], record["median_us"]))
        if record["nbytes"] > 0 and record["library_median_us"] is not None:
            library[record["nbytes"]] = record["library_median_us"]
    return ways, sorted(library.items())


def contenders(ways: dict[str, list[tuple[int, float]]]) -> set[str]:
    """Those that come nearest to the best time of some size, so many as can be told apart."""
    best: dict[int, float] = {}
    for points in ways.values():
        for nbytes, time in points:
            best[nbytes] = min(time, best.get(nbytes, time))
    nearest = {name: min(time / best[nbytes] for nbytes, time in points) for name, points in ways.items()}
    return set(sorted(nearest, key=lambda name: nearest[name])[:LABELLED])


def _bounds(axes: Any, factor: str, sizes: Sequence[int], link: Link, least: Bound) -> None:
    """The two lines, and the ground below both shaded."""
    span = [sizes[0] / 1.6, sizes[-1] * 1.6]
    latency = [least.messages * 1e6] * 2
    bandwidth = [least.sent * nbytes * 1e6 for nbytes in span]
    rate = f", 1/$\\beta$ = {1 / link.beta / 1e9:.3g} GB/s" if link.beta else ""
    told = f"bounds for messages:\n$\\alpha$ = {link.alpha * 1e6:.2g} µs{rate}"
    axes.plot(span, latency, ":", color=FAINT, linewidth=1.3, zorder=2, label=told)
    axes.plot(span, bandwidth, ":", color=FAINT, linewidth=1.3, zorder=2)
    low = [max(a, b) for a, b in zip(latency, bandwidth, strict=True)]
    crossing = min(max(span[0] * latency[0] / bandwidth[0], span[0]), span[1]) if bandwidth[0] else span[1]
    lowest = max(latency[0], least.sent * crossing * 1e6)
    axes.fill_between([span[0], crossing, span[1]], 1e-9, [low[0], lowest, low[1]], color="#f3f3f3", zorder=0)
    grey: dict[str, Any] = {"textcoords": "offset points", "color": FAINT, "fontsize": 9}
    logarithm = "$\\alpha\\,\\lceil\\log_2 p\\rceil$"
    axes.annotate(logarithm, (span[1], latency[1]), xytext=(-4, 4), ha="right", **grey)
    if crossing * 8 < span[1]:
        at = crossing * 3
        height = least.sent * at * 1e6
        axes.annotate(f"{factor}$n\\beta$", (at, height), xytext=(8, -6), **grey)


def _factor(collective: str, ranks: int) -> str:
    """The bus factor as the reader knows it, if it is not 1."""
    bus = BENCHED[collective].bus
    times = 0 if bus is None else round(bus(ranks) * ranks / (ranks - 1))
    return {1: "$\\frac{p-1}{p}\\,$", 2: "$2\\,\\frac{p-1}{p}\\,$"}.get(times, "") if bus and bus(ranks) != 1 else ""


def _frame_of_times(axes: Any, collective: str, record: Record, facts: dict[str, Any], sizes: Sequence[int]) -> None:
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    axes.set_xlim(sizes[0] / 1.6, sizes[-1] * 1.6)
    shown = sizes if len(sizes) <= 12 else sizes[:: -(-len(sizes) // 12)]
    axes.set_xticks(shown, [format_size(nbytes) for nbytes in shown])
    axes.minorticks_off()
    axes.set_xlabel("size of the whole buffer", color=INK)
    axes.set_ylabel("time of a call on the slowest rank, in microseconds", color=INK)
    axes.yaxis.set_major_formatter(lambda value, position: f"{value:,.0f}" if value >= 1 else f"{value:g}")
    memory = {"window": "memory from world.empty", "foreign": "ordinary arrays"}[record["memory"]]
    axes.set_title(f"{collective} on {record['ranks']} ranks", loc="left", fontsize=13, fontweight="bold", color=INK)
    axes.set_title(
        f"{record['dtype']}, {memory}, by {'plans' if record['call'] == 'plan' else 'calls'}\n"
        f"{facts['cpu']}, {facts['cores']} cores",
        loc="right", fontsize=8, color=FAINT,
    )  # fmt: skip
    plain(axes)


def plain(axes: Any) -> None:
    """Lines that do not come before the data."""
    axes.grid(which="major", color="#e6e6e6", linewidth=0.7)
    axes.set_axisbelow(True)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    for side in ("left", "bottom"):
        axes.spines[side].set_color("#bbbbbb")
    axes.tick_params(colors=INK, length=3)


def draw_scaling(
    path: Path, network: Network, swept: Mapping[str, Sequence[Point]], published: Sequence[dict[str, Any]]
) -> None:
    with picture(path) as axes:
        for number, (model, of_model) in enumerate(swept.items()):
            _model(axes, model, of_model, [record for record in published if record["model"] == model], number)
        grey: dict[str, Any] = {"color": FAINT, "linewidth": 1.2}
        axes.plot([], [], label="without overlap", **grey, linestyle=":")
        if published:
            axes.plot([], [], "s", markerfacecolor="none", color=FAINT, label="published by Horovod's authors")
        points = [point for of_model in swept.values() for point in of_model]
        least = min([point.bare_efficiency for point in points] + [record["published"] for record in published])
        _frame_of_scaling(
            axes, network, sorted({point.ranks for point in points}), lowest=max(0, int(least * 10 - 0.5)) * 10
        )


def _model(axes: Any, model: str, points: Sequence[Point], published: Sequence[dict[str, Any]], number: int) -> None:
    ranks = [point.ranks for point in points]
    look: dict[str, Any] = {"color": COLOURS[number % len(COLOURS)], "zorder": 3}
    axes.plot(
        ranks, [100 * point.efficiency for point in points], "-", linewidth=1.8, label=model, **look,
        marker=mark(number), markersize=4, markeredgewidth=0,
    )  # fmt: skip
    axes.plot(ranks, [100 * point.bare_efficiency for point in points], ":", linewidth=1.2, **look)
    axes.plot(
        [record["ranks"] for record in published], [100 * record["published"] for record in published],
        linestyle="none", marker=mark(number), markersize=9, markerfacecolor="none",
        markeredgewidth=1.6, **(look | {"zorder": 4}),
    )  # fmt: skip


def _frame_of_scaling(axes: Any, network: Network, ranks: Sequence[int], lowest: float) -> None:
    axes.set_xscale("log", base=2)
    shown = ranks if len(ranks) <= 13 else ranks[:: -(-len(ranks) // 13)]
    axes.set_xticks(shown, [f"{size:,}" for size in shown])
    axes.minorticks_off()
    axes.set_ylim(lowest, 102)
    axes.yaxis.set_major_formatter(lambda value, position: f"{value:.0f} %")
    axes.set_xlabel("ranks, with the same batch each", color=INK)
    axes.set_ylabel("efficiency: speed of a rank, divided by its speed alone", color=INK)
    axes.set_title(f"{network}", loc="left", fontsize=8, color=FAINT)
    axes.figure.suptitle("How far training scales", x=0.01, ha="left", fontsize=13, fontweight="bold", color=INK)
    plain(axes)
