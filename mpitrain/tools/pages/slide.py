"""The pictures of `mpitrain draw -o slide.svg`, by matplotlib: algorithms side by side, as ranks against time.

Each panel has the ranks from left to right, the rounds from top to bottom, and an arrow for each message. An arrow has
the number and the colour of its chunk. An allreduce that first sums and then spreads the sums shows these two halves.
"""

import io
import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from mpitrain.analysis.card import bytes_sent
from mpitrain.analysis.consensus import consensus, each_round
from mpitrain.analysis.draw_gossip import title_of
from mpitrain.analysis.replay import rounds_so_far
from mpitrain.base.files import write_asked
from mpitrain.base.messages.escaping import one_line
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import SCRATCH, Combine, Reduce, chunk_count
from mpitrain.errors import ScheduleError
from mpitrain.tools.pages.colours import COLOURS, FAINT, LINE, WRONG

STYLE: Any = {
    "font.family": "DejaVu Sans",
    "font.size": 14,
    "text.parse_math": False,
    "figure.constrained_layout.h_pad": 0.08,
    "figure.constrained_layout.w_pad": 0.08,
    "svg.hashsalt": "mpitrain",
    "pdf.fonttype": 42,
}
BAND = "#eef1f4"
SEVERAL = "#707a84"
LABEL: Any = {"color": "w", "weight": "bold", "ha": "center", "va": "center"}

KEY = "Each rank has 1 MiB. A message is as thick as its bytes. The right edge joins the left one."
KEY_OF_CHUNKS = "Each chunk of the data has a number and a colour. Grey arrows carry several."

IN_A_ROW = 4
"""The number of panels beside each other."""
THICKNESS = 0.085
"""The width in inches of a message with all the data, on 8 ranks."""


class Message(NamedTuple):
    """A message in a round, counted from 1. `share` is its size, as a share of the data.

    Without a `colour`, it has that of its panel. `label` is written on it. It arrives so many rounds `later`.
    """

    round: int
    sender: int
    receiver: int
    share: float
    colour: str = ""
    label: str = ""
    later: int = 0


@contextmanager
def slide(path: Path, width: float, height: float) -> Iterator[Figure]:
    """Yield a figure of so many inches, and then write it in the format that the file's name asks for."""
    with matplotlib.rc_context(STYLE):
        figure = Figure((width, height), dpi=150, layout="constrained")
        yield figure
        kind, written = path.suffix[1:], io.BytesIO()
        figure.savefig(written, format=kind, metadata={"Date": None} if kind == "svg" else {})
    write_asked("--output", path, [written.getvalue()])


def wrapped(name: str) -> str:
    """Return a name in lines that fit above a panel. A long one has its parameters in a line of their own."""
    return name if len(name) <= 22 else textwrap.fill(name.replace("(", " (", 1), 22)


def messages_of(schedule: Schedule) -> Iterator[Message]:
    """Yield the messages of a schedule; of a wrong one, those that are sent before it stops."""
    ended, _ = rounds_so_far(schedule)
    for rank, program in enumerate(schedule.programs):
        for before, step in zip([0, *ended[rank]][:-1], program, strict=False):
            for message in step.outgoing:
                count = chunk_count(message)
                space, start, stop = message[0].chunks
                label = colour = ""
                if schedule.chunks > 1 and space is not SCRATCH:
                    label = str(start) if count == 1 else f"{start}-{stop - 1}" if len(message) == 1 else ""
                    colour = COLOURS[start % len(COLOURS)] if count == 1 else SEVERAL
                yield Message(before + 1, rank, message[0].peer, count / schedule.chunks, colour, label)


def halves_of(schedule: Schedule) -> tuple[int, str, str] | None:
    """Return the round in which an allreduce has its sums, and the names of the halves before and after that.

    Return None unless the later rounds only bring each sum from one rank to all others.
    """
    ended, _ = rounds_so_far(schedule)
    sums = [
        number
        for own, program in zip(ended, schedule.programs, strict=True)
        for number, step in zip(own, program, strict=False)
        if any(isinstance(action, Reduce | Combine) for action in (*step.recv, *step.local))
    ]
    if schedule.algorithm.collective != "allreduce" or not sums:
        return None
    middle = max(sums)
    later = [one for one in messages_of(schedule) if one.round > middle]
    if not math.isclose(sum(one.share for one in later), schedule.size - 1):
        return None
    is_scattered = 2 * len({one.sender for one in later if one.round == middle + 1}) > schedule.size
    return (middle, "reduce-scatter", "allgather") if is_scattered else (middle, "reduce", "broadcast")


def draw_rounds(path: Path, schedules: Sequence[Schedule], faults: Sequence[ScheduleError | None]) -> None:
    """Write a picture with a panel for each schedule, in which its fault is marked if it has one."""
    rows = math.ceil(len(schedules) / IN_A_ROW)
    columns = math.ceil(len(schedules) / rows)
    with slide(path, max(8.0, min(4.3 * columns + 1, 16.0)), 7 * rows) as figure:
        for number, (schedule, fault) in enumerate(zip(schedules, faults, strict=True)):
            axes = figure.add_subplot(rows, columns, number + 1, ylabel="" if number % columns else "round")
            _draw_panel(axes, schedule, fault, COLOURS[number % len(COLOURS)])
        has_chunks = any(one.colour for schedule in schedules for one in messages_of(schedule))
        figure.supxlabel(f"{KEY_OF_CHUNKS}\n{KEY}" if has_chunks else KEY, size=12, color=FAINT)


def _draw_panel(axes: Axes, schedule: Schedule, fault: ScheduleError | None, colour: str) -> None:
    size, algorithm = schedule.size, schedule.algorithm
    ended, stuck = rounds_so_far(schedule)
    count = max((own[-1] for own in ended if own), default=0)
    title = f"{wrapped(title_of(algorithm))}\n{algorithm.collective}"
    draw_messages(axes, title, [*messages_of(schedule)], size, count, colour)
    if fault is None:
        if halves := halves_of(schedule):
            _draw_halves(axes, count, *halves)
        busiest = max(bytes_sent(schedule, rank) for rank in range(size))
        costs = f"busiest rank sends {float(busiest):.3g} MiB\nexact result"
        costs = _describe_gossip(schedule) if algorithm.collective == "gossip" else costs
        axes.set_xlabel(f"{count} round{'s' * (count != 1)}\n{costs}", linespacing=1.4)
        return
    marked = {rank: ended[rank][-1] for rank in stuck}
    if fault.rank is not None:
        own = ended[fault.rank]
        marked[fault.rank] = own[fault.step] if fault.step is not None and fault.step < len(own) else count
    draw_fault(axes, f"wrong: {fault}", marked)


def _draw_halves(axes: Axes, count: int, middle: int, first: str, second: str) -> None:
    axes.axhspan(middle, count, color=BAND, zorder=-1)
    axes.axhline(middle, color=FAINT, linewidth=1, linestyle="--", zorder=0)
    side = axes.secondary_yaxis("right")
    side.set_yticks([middle / 2, (middle + count) / 2], [f"{first}: add", f"{second}: copy"], rotation=270, va="center")
    side.tick_params(length=0, labelsize=13)
    side.spines[:].set_visible(False)


def draw_fault(axes: Axes, text: str, marked: Mapping[int, int], width: int = 42) -> None:
    """Write a fault below a panel, in lines of so many letters, and draw a cross at each `marked` rank's round."""
    axes.plot([*marked], [*marked.values()], "X", color=WRONG, markersize=18, markeredgecolor="w", clip_on=False)
    axes.set_xlabel(textwrap.fill(one_line(text), width, max_lines=5), size=12, color=WRONG)


def _describe_gossip(schedule: Schedule) -> str:
    """Say what the busiest rank sends in a training step, which runs one round, and when the ranks reach the mean."""
    algorithm, size = schedule.algorithm, schedule.size
    sent = {max(bytes_sent(one, rank) for rank in range(size)) for one in each_round(algorithm, size)}
    costs = f"{'up to ' if len(sent) > 1 else ''}{float(max(sent, default=0)):.3g} MiB in each training step"
    found = consensus(algorithm, size)
    if math.isinf(found.rounds):
        return f"{costs}\nnever reaches the mean"
    result = "exact mean" if found.exact else "1 % error"
    return f"{costs}\n{result} after {found.rounds:g} step{'s' * (found.rounds != 1)}"


def draw_messages(axes: Axes, title: str, messages: Sequence[Message], size: int, count: int, colour: str) -> None:
    """Draw a panel of `size` ranks and `count` rounds, with an arrow for each message."""
    axes.set_title(title, size=16, pad=10, weight="bold", color=colour)
    axes.set(xlim=(-0.6, size - 0.4), ylim=(max(count, 1) * 1.02, -0.02 * max(count, 1)))
    axes.xaxis.set(major_locator=MaxNLocator(9, integer=True, steps=[1, 2, 4, 8]), ticks_position="top")
    axes.xaxis.set_major_formatter(lambda rank, _: f"{rank:.0f}" if rank == round(rank) else "")
    axes.text(-0.6, 1.012, "rank ", transform=axes.get_xaxis_transform(), ha="right", va="bottom", color=FAINT)
    numbers = range(1, count + 1, max(1, math.ceil(count / 14)))
    axes.set_yticks([number - 0.5 for number in numbers], map(str, numbers))
    axes.tick_params(length=0, labelcolor=FAINT)
    axes.spines[:].set_visible(False)
    axes.vlines(range(size), 0, count, color=LINE, linewidth=min(1, 16 / size), zorder=0)
    _draw_arrows(axes, messages, size, count, colour)


def _draw_arrows(axes: Axes, messages: Sequence[Message], size: int, count: int, colour: str) -> None:
    """Draw the arrows. Where all ranks send equally far around a circle, those over its edge leave at one side."""
    shifts: dict[tuple[int, int], set[int]] = {}
    for one in messages:
        shifts.setdefault((one.round, (one.receiver - one.sender) % size), set()).add(one.sender)
    labelled = {(one.round, one.sender) for one in messages if one.label}
    has_labels = size <= 8 and count <= 16 and len(labelled) == len(messages)  # else they would hide each other
    arrows: dict[tuple[float, str], list[tuple[float, ...]]] = {}
    for number, sender, receiver, share, own, label, later in messages:
        right = (receiver - sender) % size
        way = right if 2 * right <= size else right - size
        is_circle = len(shifts[number, right]) == size and 2 * right != size
        way = way if is_circle else receiver - sender
        # An arrow over the edge is drawn twice: the axes cut off what lies beyond the first rank and the last.
        found = arrows.setdefault((share, own or colour), [])
        found.extend((start, number - 1, way, 1 + later) for start in {sender, receiver - way})
        if has_labels:  # on the arrow in a ring; where arrows may cross, on the sender's line
            across, down = (0.38 * way, 0.38) if is_circle and abs(way) == 1 else (0, 0.024 * count)
            box = {"boxstyle": "round,pad=0.2,rounding_size=0.6", "color": own}
            axes.text(sender + across, number - 1 + down, label, bbox=box, size=13 if size <= 5 else 9.5, **LABEL)
    scale = min(1, 8 / size)
    for (share, own), found in arrows.items():
        width = max(0.014 * scale, 0.007, THICKNESS * min(share, 2) * scale)
        head = (0.075 * scale + 1.5 * width) / width
        axes.quiver(
            *zip(*found, strict=True), angles="xy", scale_units="xy", scale=1, color=own, alpha=0.85,
            units="inches", width=width, headwidth=head, headlength=1.2 * head, headaxislength=1.1 * head,
        )  # fmt: skip
