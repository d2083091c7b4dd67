"""The picture of `mpitrain draw gossip -o slide.svg`: each round's graph above its matrix, and the error by rounds."""

import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.ticker import MaxNLocator

from mpitrain.analysis.draw_gossip import MOST_ROUNDS, SPELLED, Mixing, spell_weight
from mpitrain.analysis.shapes import places, torus_places
from mpitrain.tools.pages.colours import COLOURS, FAINT
from mpitrain.tools.pages.slide import slide, wrapped

IN_A_ROW = 3
"""The number of different gossips beside each other."""
NAMED = 24
"""Up to so many ranks, a graph has their numbers, and arrows."""
VECTORS = 64
"""Up to so many ranks, a matrix is drawn as shapes. Viewers of SVG and PDF blur a small bitmap."""
FLOOR = 1e-3
"""The error at the bottom of the axis; an error of 0 is drawn there, too."""
DASHES = ("-", (0, (3, 3)), (0, (1, 2)), (0, (4, 2, 1, 2)))


def draw_gossips(path: Path, gossips: Sequence[Mixing]) -> None:
    """Write a picture of gossips: the first rounds of a single one, or the first round of each."""
    shown, in_a_row = (MOST_ROUNDS, MOST_ROUNDS) if len(gossips) == 1 else (1, IN_A_ROW)
    tiles = [(at, number) for at, one in enumerate(gossips) for number in range(min(shown, len(one.matrices)))]
    rows, columns = math.ceil(len(tiles) / in_a_row), min(len(tiles), in_a_row)
    with slide(path, 3.5 * columns + 5.5, 8.5 * rows) as figure:
        halves = figure.add_gridspec(1, 2, width_ratios=[3.5 * columns, 5.5])
        left, right = figure.add_subfigure(halves[0]), figure.add_subfigure(halves[1])
        grid = left.add_gridspec(2 * rows, columns)
        for tile, (at, number) in enumerate(tiles):
            row, column = divmod(tile, columns)
            one, colour = gossips[at], COLOURS[at % len(COLOURS)]
            graph = left.add_subplot(grid[2 * row, column])
            of = f"round {number + 1} of {one.period}" if one.period > 1 else "every round"
            graph.set_title(f"{wrapped(one.name)}\n{of}", weight="bold", color=colour, size=15)
            _draw_graph(graph, one.matrices[number], colour)
            matrix = left.add_subplot(grid[2 * row + 1, column], xlabel="sender", ylabel="" if column else "receiver")
            matrix.set_title("mixing matrix, for push-sum" if one.is_push_sum else "mixing matrix", size=14)
            _draw_matrix(matrix, one.matrices[number], colour)
        _draw_errors(right.add_subplot(), gossips)


def _draw_graph(axes: Axes, matrix: np.ndarray, colour: str) -> None:
    """Draw a line between ranks that hear each other, and an arrow where only one hears the other."""
    size = len(matrix)
    edges = [(int(sender), int(receiver)) for receiver, sender in np.argwhere(matrix) if sender != receiver]
    grid = torus_places(edges, size)
    points = np.array(grid or places(edges, size))
    radius = 12 if size <= 12 else min(10, 200 / size) if size <= NAMED else 130 / size
    lines = []
    for sender, receiver in edges:
        if size <= NAMED and not matrix[sender, receiver]:
            arrow = {"arrowstyle": "-|>", "color": FAINT, "shrinkA": radius, "shrinkB": radius, "linewidth": 1.3}
            axes.annotate("", points[receiver], points[sender], arrowprops=arrow)
        elif sender < receiver or not matrix[sender, receiver]:
            lines.append(points[[sender, receiver]])
    if grid:
        spacing = 2 * points[0]
        lines = [part for ends in lines for part in _over_the_border(ends, spacing)]
    elif size > NAMED and np.allclose(np.hypot(*(points - 0.5).T), 0.5):
        lines = [*map(_bent_inwards, lines)]
    width = float(np.clip(60 / max(1, len(lines)), 0.15, 1.6))
    axes.add_collection(LineCollection(lines, colors=FAINT, linewidths=width, rasterized=len(lines) > 5000))
    axes.scatter(points[:, 0], points[:, 1], s=max(2 * radius, 2) ** 2, color=colour, zorder=3, linewidths=0)
    if size <= NAMED:
        for rank, (x, y) in enumerate(points):
            axes.text(x, y, str(rank), color="white", ha="center", va="center_baseline", size=radius, weight="bold")
    axes.set(xlim=(-0.08, 1.08), ylim=(1.08, -0.08), aspect="equal")
    axes.set_axis_off()


def _over_the_border(ends: np.ndarray, spacing: np.ndarray) -> list[np.ndarray]:
    """Return the lines of an edge of a torus. One that joins opposite borders leaves the grid at both."""
    way = ends[1] - ends[0]
    if (abs(way) < 1.5 * spacing).all():
        return [ends]
    outwards = 0.65 * np.sign(way) * spacing
    return [np.array([ends[0], ends[0] - outwards]), np.array([ends[1], ends[1] + outwards])]


def _bent_inwards(ends: np.ndarray) -> np.ndarray:
    """Return points of an arc between two places on the circle. A short straight line would hide behind the ranks."""
    middle, part = ends.mean(axis=0), np.linspace(0, 1, 9)[:, np.newaxis]
    bend = middle + (0.5 - middle) * min(1, 1.5 * math.dist(*ends))
    return (1 - part) ** 2 * ends[0] + 2 * part * (1 - part) * bend + part**2 * ends[1]


def _draw_matrix(axes: Axes, matrix: np.ndarray, colour: str) -> None:
    """Draw the weights, darker where they are larger. No weight is too small, or too thin, to be seen."""
    size = len(matrix)
    firsts = range(0, size, math.ceil(size / 128))
    blocks = np.maximum.reduceat(np.maximum.reduceat(matrix, firsts, axis=0), firsts, axis=1)
    shades = np.where(blocks > 0, 0.25 + 0.75 * blocks / blocks.max(), 0)
    colours = LinearSegmentedColormap.from_list("", ["white", colour])
    borders = np.array([*firsts, size]) - 0.5
    cells = np.ma.masked_equal(shades, 0)
    axes.pcolormesh(borders, borders, cells, cmap=colours, vmin=0, vmax=1, rasterized=size > VECTORS)
    axes.set(ylim=(size - 0.5, -0.5), aspect="equal")
    axes.spines[:].set_position(("outward", 2))  # else they would hide the first of many ranks
    ticks = 8 if size <= SPELLED else 4
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(ticks, integer=True, steps=[1, 2, 4, 8], min_n_ticks=1))
    if size <= SPELLED:
        for row, column in np.argwhere(matrix):
            ink = "white" if shades[row, column] > 0.7 else "black"
            text = spell_weight(matrix[row, column]).removeprefix("0")
            axes.text(column, row, text, color=ink, ha="center", va="center", size=min(15, 88 / size))


def _draw_errors(axes: Axes, gossips: Sequence[Mixing]) -> None:
    for at, one in enumerate(gossips):
        found = one.consensus
        end = "never" if math.isinf(found.rounds) else f"after {found.rounds:g} round{'s' * (found.rounds != 1)}"
        label = f"{one.name}\nspectral gap {found.gap:.2g}; {'exact' if found.exact else '1 %'} {end}"
        errors = [error or FLOOR for error in one.errors.values()]
        # Later curves are dashed, and their markers larger and hollow, so that they hide no equal curve.
        axes.plot(
            [*one.errors], errors, label=label, color=COLOURS[at % len(COLOURS)], linestyle=DASHES[at % len(DASHES)],
            linewidth=2.5, marker="osD^v"[at % 5], markersize=6 + 3 * (at % 5), fillstyle="none" if at else "full",
            markeredgewidth=1.5,
        )  # fmt: skip
    axes.set(title=f"error on {len(gossips[0].matrices[0])} ranks", xlabel="rounds", yscale="log")
    axes.set_yticks([FLOOR, 0.01, 0.1, 1], ["≤ 0.1 %", "1 %", "10 %", "100 %"])
    axes.set_ylim(bottom=0.85 * FLOOR)
    lasts = [max(1, *one.errors) for one in gossips]
    if max(lasts) > 20 * min(lasts):
        axes.set_xscale("symlog", linthresh=1, linscale=0.3)
        axes.set_xlim(left=0)
    else:
        axes.xaxis.set_major_locator(MaxNLocator(5, integer=True))
    axes.xaxis.set_major_formatter(lambda rounds, _: f"{rounds:g}" if rounds < 1000 else f"{rounds / 1000:g}k")
    axes.minorticks_off()
    axes.grid(color="#e3e6ea")
    axes.legend(loc="upper center", bbox_to_anchor=(0.45, -0.12), frameon=False, fontsize=12)
