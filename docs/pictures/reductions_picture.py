"""Make the README's picture of ring, tree and gossip from their schedules: python docs/pictures/reductions_picture.py

Each panel has the ranks from left to right, the rounds from top to bottom, and an arrow for each message.
"""

import math
from collections.abc import Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

from mpitrain.analysis.card import bytes_sent
from mpitrain.analysis.consensus import mixed
from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import rounds, rounds_so_far
from mpitrain.collectives import binomial_tree, ring
from mpitrain.collectives.schedule import Schedule

RANKS = 8

# In pixels.
WIDTH, HEIGHT = 880, 500
PANEL, LEFT, TOP = 286, 66, 96
BETWEEN_RANKS = 29
LONGEST_ROUND, ALL_ROUNDS = 120, 280
THICKNESS = 7.2  # of a message with all the data
DOT = 3

STYLE = """
text { font: 15px system-ui, sans-serif; fill: #1f2328; text-anchor: middle }
.title { font-size: 21px; font-weight: 700 } .small { font-size: 12px; fill: #59636e } .bold { font-weight: 700 }
.page { fill: #fff; stroke: #d1d9e0 } .rank { stroke: #afb8c1 } .dot { fill: #59636e } .behind { opacity: 0.5 }
.ring { fill: #0969da } .tree { fill: #bc4c00 } .gossip { fill: #1a7f37 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .small, .dot { fill: #9198a1 }
  .page { fill: #0d1117; stroke: #3d444d } .rank { stroke: #59636e }
  .ring { fill: #58a6ff } .tree { fill: #f0883e } .gossip { fill: #3fb950 }
}
"""
"""The picture has its own background, so it can be read on any page, whichever theme the browser prefers."""


Placing = Callable[[float, float], complex]
"""Gives the point of a rank at the end of a round."""


class Panel(NamedTuple):
    """An algorithm's name, its idea in a few words, its schedule, and lines to show below its last round."""

    name: str
    idea: str
    schedule: Schedule
    note: tuple[str, ...] = ()


REPEATED = (
    "Solid arrows go right, faint ones left.",
    "",
    "Each training step has one such round.",
    "The ranks' models differ, but stay close.",
)

PANELS = (
    Panel("ring", "pass small pieces to the right", ring.allreduce.schedule(RANKS)),
    Panel("tree", "sum at rank 0, then send it back", binomial_tree.allreduce.schedule(RANKS)),
    Panel("gossip", "average with both neighbours", ring.gossip.schedule(RANKS), REPEATED),
)


class Message(NamedTuple):
    """A message in a round, counted from 1. `share` is its size, as a share of the data."""

    round: int
    sender: int
    receiver: int
    share: Fraction


def messages_of(schedule: Schedule) -> Iterator[Message]:
    """Yield all messages of a schedule."""
    ended, _ = rounds_so_far(schedule)
    for rank, program in enumerate(schedule.programs):
        for number, step in zip(ended[rank], program, strict=True):
            for send in step.send:
                yield Message(number, rank, send.peer, Fraction(send.chunks.stop - send.chunks.start, schedule.chunks))


def describe_result(schedule: Schedule) -> str:
    """Say whether every rank gets the exact result."""
    if not prove(schedule).exact:
        return f"approximate: mean of {(mixed(schedule)[0] > 0).sum()} ranks"
    return f"exact: sum of all {schedule.size} ranks"


def text(x: float, y: float, words: object, style: str = "") -> str:
    return f'<text x="{x:g}" y="{y:g}" class="{style}">{words}</text>'


def arrow(start: complex, end: complex, thickness: float, style: str, has_head: bool = True) -> str:
    """Return an arrow between two points as a polygon. Its head stops before the dot at its end."""
    along = (end - start) / abs(end - start)
    half, head = along * 0.5j * thickness, 4.5 + thickness
    outline = [start + half, end + half, end - half, start - half]
    if has_head:
        tip = end - along * DOT
        base, wing = tip - along * head, along * 0.55j * head
        outline = [start + half, base + half, base + wing, tip, base - wing, base - half, start - half]
    points = " ".join(f"{point.real:.1f},{point.imag:.1f}" for point in outline)
    return f'<polygon points="{points}" class="{style}"/>'


def draw_panel(panel: Panel, left: float) -> Iterator[str]:
    """Yield the elements of one panel, whose rank 0 stands at `left`."""
    schedule, count = panel.schedule, rounds(panel.schedule)
    height = min(LONGEST_ROUND, ALL_ROUNDS / count)
    middle = left + BETWEEN_RANKS * (RANKS - 1) / 2

    def point(rank: float, number: float) -> complex:
        return complex(left + BETWEEN_RANKS * rank, TOP + height * number)

    yield text(middle, 32, panel.name, f"title {panel.name}")
    yield text(middle, 54, panel.idea)
    yield from draw_axes(point, count, is_first=panel is PANELS[0])
    yield from draw_messages([*messages_of(schedule)], point, panel.name)
    for line, words in enumerate(panel.note):
        yield text(middle, point(0, count).imag + 44 + 18 * line, words, "small")

    busiest = max(bytes_sent(schedule, rank) for rank in range(RANKS))
    below = TOP + ALL_ROUNDS + 34
    yield text(middle, below, f"{count} round{'s' if count > 1 else ''}", "bold")
    yield text(middle, below + 22, f"busiest rank sends {float(busiest):g} MiB")
    yield text(middle, below + 44, describe_result(schedule))


def draw_axes(point: Placing, count: int, is_first: bool) -> Iterator[str]:
    """Yield a line and a number for each rank, and the numbers of `count` rounds."""
    for rank in range(RANKS):
        top, bottom = point(rank, 0), point(rank, count)
        yield text(top.real, top.imag - 12, rank, "small")
        yield f'<path d="M{top.real:g} {top.imag:g}V{bottom.imag:g}" class="rank"/>'
    x = point(-1, 0).real
    for number in range(1, count + 1):
        yield text(x, point(0, number - 0.5).imag + 4, number, "small")
    if is_first:
        yield text(x, TOP - 12, "rank", "small")
        upright = f"translate({x - 17:g} {TOP + ALL_ROUNDS / 2:g}) rotate(-90)"
        yield f'<g transform="{upright}">{text(0, 0, "round", "small")}</g>'


def draw_messages(messages: list[Message], point: Placing, style: str) -> Iterator[str]:
    """Yield an arrow for each message, and a dot at both of its ends."""
    sent = {(message.round, message.sender, message.receiver) for message in messages}
    ends = set()
    for number, sender, receiver, share in messages:
        start, end = point(sender, number - 1), point(receiver, number)
        ends |= {(start.real, start.imag), (end.real, end.imag)}
        is_crossed = (number, receiver, sender) in sent and (sender - receiver) % RANKS == 1
        thickness, shade = THICKNESS * float(share), f"{style} behind" if is_crossed else style
        if abs(receiver - sender) == RANKS - 1:  # neighbours on a circle: leave at one edge, and enter at the other
            side = math.copysign(0.5, sender - receiver)
            yield arrow(start, point(sender + side, number - 0.5), thickness, shade, has_head=False)
            start = point(receiver - side, number - 0.5)
        yield arrow(start, end, thickness, shade)
    for x, y in sorted(ends):
        yield f'<circle cx="{x:g}" cy="{y:g}" r="{DOT}" class="dot"/>'


def picture() -> str:
    """Return the picture as SVG."""
    key = "Each rank has 1 MiB. An arrow is a message, as thick as its bytes. Ranks 7 and 0 are neighbours."
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}">',
        f"<style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{HEIGHT - 1}" rx="8" class="page"/>',
        *(element for place, panel in enumerate(PANELS) for element in draw_panel(panel, LEFT + place * PANEL)),
        text(WIDTH / 2, HEIGHT - 16, key, "small"),
        "</svg>\n",
    ]
    return "\n".join(elements)


if __name__ == "__main__":
    Path(__file__).with_name("reductions.svg").write_text(picture(), encoding="utf-8")
