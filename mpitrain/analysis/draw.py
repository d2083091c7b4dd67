"""Draw a schedule as text: a grid of ranks and rounds.

A cell says what a rank sends and receives in one round:

    5→2     sends chunk 5 to rank 2                  5+←1    adds what rank 1 sent to chunk 5: own + incoming
    5←1     chunk 5 becomes what rank 1 sent         ←1+5    the same from the left: incoming + own
    1/2·5→2: send half of chunk 5 to rank 2                   5~1/2←1 a mean: 1/2 of own, 1/2 of what came
    a:=b    local copy of b to a                     a+=b    local sum: a + b;  a=+b: b + a
    in.5    chunk 5 of the input                     scratch.5, of the scratch space; bare numbers are the output's
    5,0→2   one message of several ranges: chunks 5 and 0
    ✗       the fault of a wrong program, or a step that waits for ever; what would follow is not drawn
"""

from collections.abc import Sequence
from fractions import Fraction
from itertools import groupby

from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import rounds_so_far
from mpitrain.collectives.catalogue import GraphLike, as_schedule
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import INPUT, LEFT, SCRATCH, Chunks, Combine, Copy, Move, Reduce, Send, Step
from mpitrain.errors import ScheduleError

LEGEND = {
    ":=": "a:=b: copy b to a",
    "+=": "a+=b: add b to a (a=+b: with b on the left)",
    "in.": "in.0: chunk 0 of the input (plain numbers: of the output)",
    "scratch.": "scratch.0: chunk 0 of the scratch space",
}


Message = Sequence[Send | Copy | Reduce]
"""The entries of a step that travel together."""

END = 1 << 60
"""Past every round."""

ROWS = {0: "start", END: "end"}


def draw(schedule: Schedule | GraphLike, *, ranks: int | None = None) -> str:
    """Draw a schedule as a grid of text, with a row for each round and a column for each rank.

        >>> print(mpitrain.draw(ring.allreduce.schedule(2)))
        ring.allreduce(size=2), 2 chunks
        ...
        round  rank 0    rank 1
        1      1→1 0+←1  0→0 1+←0
        2      0→1 1←1   1→0 0←0

    Args:
        schedule: an algorithm at one size, such as `ring.allreduce.schedule(4)`. Or a graph, as `World.gossip`
            takes it.
        ranks: the number of ranks, for a graph that has no size of its own, such as "star" or "my_graph.py".

    Returns:
        The grid, without a final newline. A wrong schedule is drawn as far as it gets, followed by its fault. A right
        gossip is drawn as its graph, its mixing matrix, its error by rounds, and its spectral gap.
    """
    picture, fault = drawn(as_schedule(schedule, ranks))
    return picture if fault is None else f"{picture}\n\n{fault}"


def drawn(schedule: Schedule) -> tuple[str, ScheduleError | None]:
    """Return the drawing of a schedule, and the fault that is marked in it."""
    fault = fault_of(schedule)
    if fault is None and schedule.algorithm.collective == "gossip":
        from mpitrain.analysis.draw_gossip import gossip_text, mixing_of

        return gossip_text(mixing_of(schedule)), None
    return grid_of(schedule, fault), fault


def fault_of(schedule: Schedule) -> ScheduleError | None:
    """Return what the proof finds wrong. A schedule whose steps cannot even be listed raises its error."""
    _ = schedule.programs
    try:
        prove(schedule)
    except ScheduleError as error:
        return error
    return None


def grid_of(schedule: Schedule, fault: ScheduleError | None = None) -> str:
    """Return the grid of ranks and rounds, with its legend, and a mark at the `fault`."""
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
    chunks = f"{schedule.chunks} chunk{'s' * (schedule.chunks != 1)}"
    legend = [*_legend(schedule), *(["  ✗: wrong, or waits for ever"] if fault else [])]
    return "\n".join([f"{schedule}, {chunks}", *legend, "", *in_columns(table)])


def in_columns(table: Sequence[Sequence[str]]) -> list[str]:
    """Return a line for each row of a table, with its cells aligned."""
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return ["  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip() for line in table]


def _cell(step: Step) -> str:
    sends = [
        f"{weight}{chunks}→{','.join(str(message[0].peer) for message in group)}"
        for (chunks, weight), group in groupby(step.outgoing, lambda message: (_ranges(message), _weight(message[0])))
    ]
    return " ".join([*sends, *map(_message, step.incoming), *map(_local, step.local)])


def _ranges(message: Message) -> str:
    return ",".join(str(entry.chunks) for entry in message)


def _weight(action: Send | Move) -> str:
    return "" if action.weight is None else f"{action.weight}·"


def _message(message: Message) -> str:
    first, chunks = message[0], _ranges(message)
    if isinstance(first, Send):
        return f"{_weight(first)}{chunks}→{first.peer}"
    if isinstance(first, Copy):
        return f"{chunks}←{first.peer}"
    if first.weight is not None:
        return f"{chunks}~{first.weight}←{first.peer}"
    return f"←{first.peer}+{chunks}" if first.side is LEFT else f"{chunks}+←{first.peer}"


def _local(action: Move | Combine) -> str:
    if isinstance(action, Move):
        return f"{action.target}:={_weight(action)}{action.source}"
    return f"{action.target}{'=+' if action.side is LEFT else '+='}{action.source}"


def _legend(schedule: Schedule) -> list[str]:
    """The signs that this schedule uses: messages by the first of their kind that is drawn."""
    steps = [step for program in schedule.programs for step in program]
    sends = [message for step in steps for message in step.outgoing]
    receives = [message for step in steps for message in step.incoming]
    local = [action for step in steps for action in step.local]
    kinds: Sequence[Sequence[Message]] = [
        [message for message in sends if message[0].weight is None],
        [message for message in sends if message[0].weight is not None],
        [message for message in sends if len(message) > 1],
        [message for message in receives if isinstance(message[0], Copy)],
        [message for message in receives if isinstance(message[0], Reduce) and message[0].weight is None],
        [message for message in receives if isinstance(message[0], Reduce) and message[0].weight is not None],
    ]
    lines = list(dict.fromkeys(f"  {_message(found[0])}: {_message_in_words(found[0])}" for found in kinds if found))
    if any(isinstance(first, Reduce) and first.side is LEFT for first, *_ in receives):
        lines.append("  ←1+0 and 0+←1: what rank 1 sent stands on the left, or on the right, of chunk 0")
    used = {
        ":=": any(isinstance(action, Move) for action in local),
        "+=": any(isinstance(action, Combine) for action in local),
        "in.": any(action.source.space is INPUT for action in local),
        "scratch.": any(SCRATCH in (action.source.space, action.target.space) for action in local),
    }
    return [*lines, *(f"  {LEGEND[sign]}" for sign, is_used in used.items() if is_used)]


def in_words(step: Step) -> list[str]:
    """Describe each message and local action of a step, such as `send chunk 5 to rank 2`."""
    messages: list[Message] = [*step.outgoing, *step.incoming]
    return [*map(_message_in_words, messages), *map(_local_in_words, step.local)]


def _message_in_words(message: Message) -> str:
    first, chunks = message[0], _named(*(entry.chunks for entry in message))
    if isinstance(first, Send):
        return f"send {_share(first.weight)}{chunks} to rank {first.peer}{' in one message' * (len(message) > 1)}"
    if isinstance(first, Copy):
        return f"replace {chunks} by what rank {first.peer} sent"
    if first.weight is not None:
        return f"{chunks} becomes {1 - first.weight} of itself and {first.weight} of what rank {first.peer} sent"
    return f"add what rank {first.peer} sent to {chunks}"


def _local_in_words(action: Move | Combine) -> str:
    if isinstance(action, Move):
        return f"replace {_named(action.target)} by {_share(action.weight)}{_named(action.source)}"
    return f"add {_named(action.source)} to {_named(action.target)}"


def _share(weight: Fraction | None) -> str:
    return "" if weight is None else f"{weight} of "


def _named(*ranges: Chunks) -> str:
    several = sum(chunks.stop - chunks.start for chunks in ranges) > 1
    return f"chunk{'s' * several} {', '.join(map(str, ranges))}"
