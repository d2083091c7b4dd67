"""Write a schedule in GOAL, the input of the simulator LogGOPSim.

    rank 0 {
    s1_0: send 512b to 1 tag 0
    r1_0: recv 512b from 1 tag 0
    s2_0: send 512b to 1 tag 1
    s2_0 requires s1_0
    ...

GOAL knows lengths and order, but no data: a file can be timed, but not proved or read back. Sums and local copies take
no time in it. The tag counts the messages between two ranks, so that they match as ours do.

    Hoefler, Siebert and Lumsdaine, Group Operation Assembly Language, ICPP 2009
    LogGOPSim, src/LogGOPSim/txt2bin.re (the grammar)
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Copy, Reduce, Send, chunk_count
from mpitrain.errors import ScheduleError

MOST_LINES = 1 << 23

Messages = dict[tuple[str, str], Sequence[Sequence[Send | Copy | Reduce]]]


def to_goal(schedule: Schedule, nbytes: int) -> str:
    """Return the text for data of `nbytes` in all, cut evenly. A message has its share, rounded up, and 1 byte or more.

    Raises `ScheduleError` if the text would be too long.
    """
    lines = [f"num_ranks {schedule.size}"]
    for rank in range(schedule.size):
        lines += ["", f"rank {rank} {{", *_operations(schedule, rank, nbytes), "}"]
        if len(lines) > MOST_LINES:
            raise ScheduleError(f"{schedule} needs more than {MOST_LINES:,} lines of GOAL: expected fewer ranks")
    return "\n".join([*lines, ""])


def _operations(schedule: Schedule, rank: int, nbytes: int) -> Iterator[str]:
    tags, before = Counter[tuple[str, int]](), list[str]()
    steps = [step for step in schedule.program(rank) if step.send or step.recv]
    if not steps:
        yield "idle: calc 0"
    for number, step in enumerate(steps, 1):
        if len(before) > 2:  # one operation stands for all, or the lines would grow with the square of the peers
            yield f"end{number - 1}: calc 0"
            yield from (f"end{number - 1} requires {label}" for label in before)
            before = [f"end{number - 1}"]
        labels: list[str] = []
        parts: Messages = {("send", "to"): step.outgoing, ("recv", "from"): step.incoming}
        for (verb, way), messages in parts.items():
            for index, message in enumerate(messages):
                label, peer = f"{verb[0]}{number}_{index}", message[0].peer
                length = max(1, -(-nbytes * chunk_count(message) // schedule.chunks))
                yield f"{label}: {verb} {length}b {way} {peer} tag {tags[verb, peer]}"
                yield from (f"{label} requires {other}" for other in before)
                if verb == "send" and index:
                    yield f"{label} irequires {labels[-1]}"
                tags[verb, peer] += 1
                labels.append(label)
        before = labels
