"""Draw a schedule as text: a grid of ranks and rounds.

A cell says what a rank sends and receives in one round:

    5→2     sends chunk 5 to rank 2                  5+←1    adds what rank 1 sent to chunk 5: own + incoming
    5←1     chunk 5 becomes what rank 1 sent         ←1+5    the same from the left: incoming + own
    1/2·5→2: send half of chunk 5 to rank 2                   5~1/2←1 a mean: 1/2 of own, 1/2 of what came
    a:=b    local copy of b to a                     a+=b    local sum: a + b;  a=+b: b + a
    in.5    chunk 5 of the input                     scratch.5, of the scratch space; bare numbers are the output's
    ✗       the fault of a wrong program, or a step that waits for ever; what would follow is not drawn
"""

from collections.abc import Sequence
from fractions import Fraction
from itertools import groupby

from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import rounds_so_far
from mpitrain.collectives.schedule import Schedule, check_schedule
from mpitrain.collectives.steps import INPUT, LEFT, SCRATCH, Chunks, Combine, Copy, Move, Reduce, Send, Step
from mpitrain.errors import ScheduleError

LEGEND = {
    ":=": "a:=b: copy b to a",
    "+=": "a+=b: add b to a (a=+b: with b on the left)",
    "in.": "in.0: chunk 0 of the input (plain numbers: of the output)",
    "scratch.": "scratch.0: chunk 0 of the scratch space",
}


END = 1 << 60
"""Past every round."""

ROWS = {0: "start", END: "end"}


def draw(schedule: Schedule) -> str:
    """Draw a schedule as a grid of text, with a row for each round and a column for each rank.

        >>> print(mpitrain.draw(ring.allreduce.schedule(2)))
        ring.allreduce(size=2), 2 chunks
        ...
        round  rank 0    rank 1
        1      1→1 0+←1  0→0 1+←0
        2      0→1 1←1   1→0 0←0

    Args:
        schedule: an algorithm at one size, such as `ring.allreduce.schedule(4)`.

    Returns:
        The grid, without a final newline. A wrong schedule is drawn as far as it gets, followed by its fault.
    """
    picture, fault = drawn(schedule)
    return picture if fault is None else f"{picture}\n\n{fault}"


def drawn(schedule: Schedule) -> tuple[str, ScheduleError | None]:
    """The grid, and the fault that is marked in it."""
    check_schedule(schedule)
    _, fault = schedule.programs, None
    try:
        prove(schedule)
    except ScheduleError as error:
        fault = error
    ended, stuck = rounds_so_far(schedule)
    marked = {(rank, len(ended[rank]) - 1) for rank in stuck} | ({(fault.rank, fault.step)} if fault else set())
    cells: dict[tuple[int, int], list[str]] = {}
    for rank, program in enumerate(schedule.programs):
        for number, (step, round_) in enumerate(zip(program, ended[rank], strict=False)):
            mark = "✗ " if (rank, number) in marked else ""
            cells.setdefault((round_, rank), []).append(mark + _cell(step))
    rows = sorted({round_ for round_, _ in cells})
    if fault and fault.rank is not None and fault.step is None:
        rows.append(END)
        cells[END, fault.rank] = ["✗"]
    table = [["round", *(f"rank {rank}" for rank in range(schedule.size))]]
    table += [
        [ROWS.get(row, str(row)), *("; ".join(cells.get((row, rank), ["."])) for rank in range(schedule.size))]
        for row in rows
    ]
    widths = [max(len(line[column]) for line in table) for column in range(schedule.size + 1)]
    grid = ["  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip() for line in table]
    chunks = f"{schedule.chunks} chunk{'s' * (schedule.chunks != 1)}"
    legend = [*_legend(schedule), *(["  ✗: wrong, or waits for ever"] if fault else [])]
    return "\n".join([f"{schedule}, {chunks}", *legend, "", *grid]), fault


def _cell(step: Step) -> str:
    sends = [
        f"{weight}{chunks}→{','.join(str(send.peer) for send in group)}"
        for (chunks, weight), group in groupby(step.send, lambda send: (str(send.chunks), _weight(send)))
    ]
    return " ".join([*sends, *map(_received, step.recv), *map(_local, step.local)])


def _weight(action: Send | Move) -> str:
    return "" if action.weight is None else f"{action.weight}·"


def _received(receive: Copy | Reduce) -> str:
    if isinstance(receive, Copy):
        return f"{receive.chunks}←{receive.peer}"
    if receive.weight is not None:
        return f"{receive.chunks}~{receive.weight}←{receive.peer}"
    return f"←{receive.peer}+{receive.chunks}" if receive.side is LEFT else f"{receive.chunks}+←{receive.peer}"


def _local(action: Move | Combine) -> str:
    if isinstance(action, Move):
        return f"{action.target}:={_weight(action)}{action.source}"
    return f"{action.target}{'=+' if action.side is LEFT else '+='}{action.source}"


def _legend(schedule: Schedule) -> list[str]:
    """The signs that this schedule uses: messages by the first of their kind that is drawn."""
    steps = [step for program in schedule.programs for step in program]
    sends = [send for step in steps for send in step.send]
    receives = [receive for step in steps for receive in step.recv]
    local = [action for step in steps for action in step.local]
    messages: Sequence[Sequence[Send | Copy | Reduce]] = [
        [send for send in sends if send.weight is None],
        [send for send in sends if send.weight is not None],
        [receive for receive in receives if isinstance(receive, Copy)],
        [receive for receive in receives if isinstance(receive, Reduce) and receive.weight is None],
        [receive for receive in receives if isinstance(receive, Reduce) and receive.weight is not None],
    ]
    lines = [f"  {_message(found[0])}: {in_words(found[0])}" for found in messages if found]
    if any(isinstance(r, Reduce) and r.side is LEFT for r in receives):
        lines.append("  ←1+0 and 0+←1: what rank 1 sent stands on the left, or on the right, of chunk 0")
    used = {
        ":=": any(isinstance(action, Move) for action in local),
        "+=": any(isinstance(action, Combine) for action in local),
        "in.": any(action.source.space is INPUT for action in local),
        "scratch.": any(SCRATCH in (action.source.space, action.target.space) for action in local),
    }
    return [*lines, *(f"  {LEGEND[sign]}" for sign, is_used in used.items() if is_used)]


def _message(message: Send | Copy | Reduce) -> str:
    return f"{_weight(message)}{message.chunks}→{message.peer}" if isinstance(message, Send) else _received(message)


def in_words(action: Send | Copy | Reduce | Move | Combine) -> str:
    """Such as `send chunk 5 to rank 2`."""
    match action:
        case Send(peer, chunks, weight):
            return f"send {_share(weight)}{_named(chunks)} to rank {peer}"
        case Copy(peer, chunks):
            return f"replace {_named(chunks)} by what rank {peer} sent"
        case Reduce(peer, chunks, _, Fraction() as weight):
            return f"{_named(chunks)} becomes {1 - weight} of itself and {weight} of what rank {peer} sent"
        case Reduce(peer, chunks):
            return f"add what rank {peer} sent to {_named(chunks)}"
        case Move(source, target, weight):
            return f"replace {_named(target)} by {_share(weight)}{_named(source)}"
        case Combine(source, target):
            return f"add {_named(source)} to {_named(target)}"


def _share(weight: Fraction | None) -> str:
    return "" if weight is None else f"{weight} of "


def _named(chunks: Chunks) -> str:
    return f"chunk{'s' * (chunks.stop - chunks.start > 1)} {chunks}"
