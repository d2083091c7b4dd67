"""What `mpitrain draw program.py` shows of a program's first messages: a grid of text, a slide, or a film."""

import os
from collections import Counter, defaultdict
from itertools import cycle
from linecache import getlines
from pathlib import Path
from typing import Any

from mpitrain.analysis.draw import in_columns
from mpitrain.base.messages.sizes import format_size
from mpitrain.collectives.source_lines import spot
from mpitrain.programs.message_log import MessageLog, Sent
from mpitrain.tools.pages.colours import COLOURS, FAINT, WRONG

MOST_ROUNDS = 32
MOST_MESSAGES = 500
MOST_CALLS = 20  # in the legend of a slide

LEGEND = """\
  8B→1: send 8 bytes to rank 1
  8B←1: receive 8 bytes from rank 1"""


def _first_messages(log: MessageLog) -> list[Sent]:
    """Return the messages that are shown, by their rounds."""
    found = [one for one in log.messages.values() if (one.arrives or one.round) <= MOST_ROUNDS]
    return sorted(found, key=lambda one: one.round)[:MOST_MESSAGES]


def _last_round(shown: list[Sent], crosses: dict[int, int]) -> int:
    return max([1, *crosses.values(), *(one.arrives or one.round for one in shown)])


def _crosses(log: MessageLog, shown: list[Sent]) -> dict[int, int]:
    """Return the round in which each rank fails or waits for ever; nothing if messages before that are not shown."""
    return {rank: log.round_at(rank) + 1 for rank in sorted(log.at_fault) if len(shown) == log.count}


def _summary(log: MessageLog, shown: list[Sent]) -> str:
    if not log.count:
        return "no messages"
    total = f"{log.count:,} message{'s' * (log.count != 1)}, {format_size(log.nbytes)} in all"
    return total if len(shown) == log.count else f"{total}; only the first {len(shown)} are shown"


def _reason(error: BaseException) -> str:
    first = str(error).partition("\n")[0]
    return first if first.startswith("deadlock") else f"{type(error).__name__}: {first}".removesuffix(": ")


def _call(sent: Sent) -> str:
    where = "" if sent.site is None else f", {spot(*sent.site)}"
    return f"{sent.call}{where}{'' if sent.arrives else ' (not received)'}"


def _colours(shown: list[Sent]) -> dict[str, str]:
    """Return a colour for each call, and red for messages that were not received."""
    unlike_red = cycle((COLOURS[0], *COLOURS[2:]))
    by_call = {_call(one): one for one in shown}
    return {call: next(unlike_red) if one.arrives else WRONG for call, one in by_call.items()}


def text_of(log: MessageLog) -> str:
    """Return a grid of ranks and rounds, with what each rank sends and receives, and the calls that send it."""
    shown = _first_messages(log)
    crosses = _crosses(log, shown)
    title = f"{log.command[0]} on {log.size} rank{'s' * (log.size != 1)}: {_summary(log, shown)}"
    if not shown and not crosses:
        return title
    cells = defaultdict[tuple[int, int], Counter[str]](Counter)
    for rank, number in crosses.items():
        cells[number, rank]["✗"] = 1
    for one in shown:
        cells[one.round, one.sender][f"{_size(one)}→{one.receiver}{'' if one.arrives else '?'}"] += 1
    for one in shown:
        if one.arrives:
            cells[one.arrives, one.receiver][f"{_size(one)}←{one.sender}"] += 1
    table = [["round", *(f"rank {rank}" for rank in range(log.size)), "sent by"]]
    for number in range(1, _last_round(shown, crosses) + 1):
        row = [cells[number, rank].items() for rank in range(log.size)]
        texts = [" ".join(text if times == 1 else f"{times}*{text}" for text, times in cell) or "." for cell in row]
        table.append([str(number), *texts, "; ".join(_colours([one for one in shown if one.round == number]))])
    legend = [LEGEND]
    if not all(one.arrives for one in shown):
        legend.append("  8B→1?: rank 1 has not received it")
    if crosses:
        legend.append("  ✗: fails, or waits for ever")
    return "\n".join([title, *legend, "", *in_columns(table)])


def _size(sent: Sent) -> str:
    return format_size(sent.nbytes).replace(" ", "")


def draw_slide(path: Path, log: MessageLog) -> None:
    """Write a picture of the ranks against the rounds, in which each message has the colour of its call."""
    from mpitrain.tools.pages.slide import Message, draw_fault, draw_messages, slide

    shown = _first_messages(log)
    crosses = _crosses(log, shown)
    colours = _colours(shown)
    largest = max([1, *(one.nbytes for one in shown)])
    arrows = []
    for one in shown:
        arrow = Message(one.round, one.sender, one.receiver, 0.5 * one.nbytes / largest, colours[_call(one)])
        arrows.append(arrow._replace(later=(one.arrives or one.round) - one.round))
    with slide(path, 12, 7) as figure:
        axes = figure.add_subplot(ylabel="round")
        title = os.path.basename(log.command[0])
        draw_messages(axes, title, arrows, log.size, _last_round(shown, crosses), COLOURS[0])
        if log.error is not None:
            draw_fault(axes, _reason(log.error), crosses, 80)
        for call, colour in [*colours.items()][:MOST_CALLS]:
            name, comma, place = call.partition(", ")
            axes.plot([], [], color=colour, linewidth=4, label=name + comma + os.path.basename(place))
        if shown:
            axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False, fontsize=12)
        key = f"\nA message is as thick as its bytes, up to {format_size(largest)}. The right edge joins the left one."
        figure.supxlabel(_summary(log, shown) + (key if shown else ""), size=13, color=FAINT)


def film_of(log: MessageLog) -> dict[str, Any]:
    """Return the film that a page plays, as film.py describes it. All data are one chunk of one byte."""
    shown = _first_messages(log)
    crosses = _crosses(log, shown)
    colours = _colours(shown)
    file = os.path.abspath(log.command[0])
    last = _last_round(shown, crosses)
    programs: list[list[Any]] = [[] for _ in range(log.size)]

    def add_step(rank: int, number: int, site: tuple[str, int] | None, text: str) -> None:
        programs[rank].append((number, None, site[1] if site and os.path.abspath(site[0]) == file else None, text, []))

    for one in shown:
        add_step(one.sender, one.round, one.site, f"{one.call}: send {format_size(one.nbytes)} to rank {one.receiver}")
        if one.arrives:
            add_step(
                one.receiver, one.arrives, one.receive_site, f"receive {format_size(one.nbytes)} from rank {one.sender}"
            )
    fault = log.error and {"text": _reason(log.error), "rank": min(crosses, default=None), "round": last}
    return {
        "kind": "program", "name": log.command[0], "about": _summary(log, shown), "size": log.size, "root": None,
        "chunks": 1, "times": [], "rounds": last, "fault": fault, "crosses": [*crosses.items()],
        "programs": [sorted(steps, key=lambda step: (step[0], step[2] is None)) for steps in programs],
        "messages": [
            (one.sender, one.receiver, 0, 0, 0, one.nbytes, one.round - 1, None, one.arrives or one.round, None, 0)
            for one in shown
        ],
        "colours": [colours[_call(one)] for one in shown],
        "code": [(number, line.rstrip("\n")) for number, line in enumerate(getlines(file), 1)],
    }  # fmt: skip
