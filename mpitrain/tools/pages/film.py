"""What a page needs to show a schedule at every moment: an algorithm, a gossip, or a pipeline, as plain data.

A film has two clocks. By the first a step ends in a round. By the second it ends after the highest of a few lines
a + b n, for data of n bytes: so a page can show it at any size. `times` lists these, and steps refer to them by number.

    rows      the chunks of a rank, one below the other: [title of the space, number of chunks]
    values    what a chunk can hold: [in words, how many ranks have contributed, which, if few]; of a gossip a number
    start     for each rank, which value each of its rows holds at the beginning; -1: none
    programs  for each rank its steps: [round, time, line of the code, in words, [[row, value that it gets], ...]]
    messages  [from, to, number of the sender's step, first row there, first row here, rows,
               round and time in which it leaves, round and time in which it has come, joined]
              One for each range of a message. joined: 1 if it travels with the range before it, else 0
    fault     of a wrong schedule: what is wrong, at which rank and rows, and who waits for whom
    curve     in a race: what `price` says, as [first size in bytes, lines] for each piece; none if it has only bounds
    shapes    who sends to whom: the place of each rank, the edges, and the rows that travel on them (None: all)
    torus     on a torus: its ranks, links and routes (film_torus.py)

The film of an mpi4py program is made in program.py. It has only the first clock, and `rows` of a message are bytes.
"""

import ast
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction
from functools import partial
from inspect import unwrap
from itertools import accumulate, cycle, islice
from linecache import getlines
from random import Random
from typing import Any, Generic, NamedTuple

from mpitrain.analysis.card import claims
from mpitrain.analysis.consensus import consensus
from mpitrain.analysis.draw import in_words
from mpitrain.analysis.price.curve import Curve, curve, nodes_of
from mpitrain.analysis.price.message_times import Costs, Envelope, Lines
from mpitrain.analysis.price.traffic import Traffic
from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import Waiting, replay, rounds_so_far
from mpitrain.analysis.shapes import places, tree_levels
from mpitrain.analysis.values import Contribution, Memory, Payload, Sum, Value, domain_of
from mpitrain.base.messages.rank_names import numbered
from mpitrain.base.scalars import native_arguments
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike, gossip_named
from mpitrain.collectives.graphs import graph_of
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.source_lines import file_of, lines
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Chunks, Send, Side, Space, Step, scratch_chunks
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.interconnect import Network, read
from mpitrain.parallel.pipeline_schedules import SCHEDULES, named
from mpitrain.parallel.pipeline_timeline import Timed, bubble, timeline
from mpitrain.tools.pages.film_torus import torus_of
from mpitrain.tools.pages.page import Page, films

Film = dict[str, Any]

FEW = 16
"""Ranks up to which a page shows whose contributions a chunk holds; of more, how many, or whose it is."""

MOST_ROUNDS = 60
"""Of a gossip: until its ranks agree, or so many."""


def film(algorithm: Algorithm, size: int, network: Network, root: int = 0) -> tuple[Film, ScheduleError | None]:
    """An algorithm's film, and its fault if it is wrong: the film ends there."""
    check_room(network, size)
    algorithm = algorithm.fitted(ranks_per_node=nodes_of(network, size), sides=network.sides(size))
    schedule = algorithm.schedule(size, **({"root": root} if algorithm.rooted else {}))
    proof, fault, shown = "", None, schedule
    try:
        proof = str(prove(schedule)).partition("proved, ")[2]
    except ScheduleError as error:
        fault = error
    gossip = algorithm.collective == "gossip"
    if gossip and fault is None:
        proof = str(consensus(algorithm, size))
        shown = _repeated(schedule)
    ended, waiting = rounds_so_far(shown)
    rows, clock = _Rows(shown), _Clock(shown, network, right=fault is None)
    seen: _Seen[Any] = _Seen(shown, Numbers(size) if gossip else domain_of(shown), rows)
    with suppress(ScheduleError):
        replay(shown, seen)
    at = [_lines(schedule, rank, len(program)) for rank, program in enumerate(shown.programs)]
    messages = list(_messages(shown, ended, rows, clock))
    made = {
        "kind": "gossip" if gossip else "chunks", "name": str(algorithm), "collective": algorithm.collective,
        "own": not algorithm.built_in,
        "size": size, "root": root if algorithm.rooted else None, "chunks": schedule.chunks,
        "about": about(algorithm.steps), "card": _card(algorithm), "proof": proof,
        "network": str(network), "nodes": list(network.node_sizes(size)), "rows": rows.titles, "start": seen.start,
        "values": list(seen.values), "times": clock.times, "messages": messages,
        "shapes": _shapes(messages, size, root if algorithm.rooted else None),
        "torus": torus_of(network, size, ((source, target) for source, target, *_ in messages)),
        "programs": [
            [
                (ended[rank][number], clock.of(rank, number), at[rank][number], _told(program[number]), writes)
                # Who waits for ever does not write any more.
                for number, writes in zip(range(len(ended[rank])), [*seen.writes[rank], []], strict=False)
            ]
            for rank, program in enumerate(shown.programs)
        ],
        "code": listing(algorithm.steps, {line for own in at for line in own if line}),
        "fault": None if fault is None else _fault(fault, ended, waiting, rows),
    }  # fmt: skip
    return made, fault


def _shapes(messages: Sequence[Sequence[Any]], size: int, root: int | None) -> list[dict[str, Any]]:
    """Return the graph of all messages; or two trees, if each chunk travels on one of them."""
    by_row: dict[int, set[tuple[int, int]]] = {}
    for source, target, _, row, *_ in messages:
        by_row.setdefault(row, set()).add((min(source, target), max(source, target)))
    rows: dict[frozenset[tuple[int, int]], list[int] | None] = {
        frozenset(edges): [row for row in by_row if by_row[row] == edges] for edges in by_row.values()
    }
    if len(rows) != 2 or not all(tree_levels(edges, size) for edges in rows):
        rows = {frozenset().union(*rows): None}
    shapes = []
    for edges, own in rows.items():
        top = _turning_rank([one for one in messages if own is None or one[3] in own])
        top = root if own is None and root is not None else top
        shapes.append({"places": places(edges, size, top), "edges": sorted(edges), "rows": own})
    return shapes


def _turning_rank(messages: Sequence[Sequence[Any]]) -> int | None:
    """Return the first rank that answers a message, as the root of an allreduce's tree does. None if none does."""
    first: dict[tuple[int, int], int] = {}
    for source, target, _, _, _, _, left, *_ in messages:
        first[source, target] = min(left, first.get((source, target), left))
    answers = [(left, source) for (source, target), left in first.items() if first.get((target, source), left) < left]
    return min(answers)[1] if answers else None


def with_curve(made: Film, costs: Curve) -> Film:
    """Return a film with its algorithm's `costs` at all sizes, if these are exact and for the film's root."""
    if made["root"] or any(one.lower != one.upper for one in costs.estimates):
        return made
    lines = ([(float(a * 10**6), float(b * 10**6)) for a, b in one.lower.lines] for one in costs.estimates)
    return made | {"curve": list(zip(costs.starts, lines, strict=True))}


def racing_film(algorithm: Algorithm, size: int, network: Network, root: int = 0) -> tuple[Film, ScheduleError | None]:
    """Do what `film` does, and add the curve of a right algorithm."""
    made, fault = film(algorithm, size, network, root)
    if fault is None and algorithm.collective not in ("gossip", "barrier"):
        made = with_curve(made, curve(str(algorithm), algorithm, size, network))
    return made, fault


def check_room(network: Network, size: int) -> None:
    """Raise UsageError if the network has fewer than `size` ranks."""
    if (most := network.topology.ranks) is not None and size > most:
        raise UsageError(f"{size} ranks on {network.topology}: expected at most {most}, or a larger interconnect")


def _fault(
    fault: ScheduleError, ended: Sequence[Sequence[int]], waiting: Mapping[int, Waiting], rows: "_Rows"
) -> dict[str, Any]:
    known = fault.rank is not None and fault.step is not None
    last = max((rounds[-1] for rounds in ended if rounds), default=0)
    return {
        "text": str(fault), "rank": fault.rank, "rows": rows.of(fault.chunks) if fault.chunks else None,
        "round": ended[fault.rank or 0][fault.step or 0] if known else last,
        "waits": [(rank, own.peer, bool(own.receives)) for rank, own in waiting.items()],
    }  # fmt: skip


def about(function: Callable[..., object]) -> str:
    """The first paragraph of what a function says of itself."""
    return " ".join((unwrap(function).__doc__ or "").partition("\n\n")[0].split())


def _card(algorithm: Algorithm) -> list[tuple[str, str]]:
    return [*claims(algorithm).items(), ("sums in rank order", "yes" if algorithm.ordered else "no")]


def _told(step: Step) -> str:
    return "; ".join(in_words(step)) or "nothing"


def _lines(schedule: Schedule, rank: int, count: int) -> list[int | None]:
    """Of so many steps, which begin anew after the schedule's last."""
    steps = schedule.algorithm(rank, schedule.size, **schedule.parameters)
    return list(islice(cycle(lines(steps, schedule.algorithm.steps)), count))


# What chunks hold.


class _Rows:
    """All chunks of a rank, one below the other."""

    def __init__(self, schedule: Schedule):
        used = max(scratch_chunks(program) for program in schedule.programs)
        spaces = (
            {OUTPUT: schedule.chunks}
            if schedule.algorithm.kind.in_place
            else {INPUT: schedule.chunks, OUTPUT: schedule.chunks}
        )
        self.spaces = spaces | ({SCRATCH: used} if used else {})
        titles = {INPUT: "input", OUTPUT: "output" if INPUT in spaces else "", SCRATCH: "scratch"}
        self.titles = [(titles[space], count) for space, count in self.spaces.items()]
        self._first = dict(zip(self.spaces, accumulate(self.spaces.values(), initial=0), strict=False))

    def of(self, chunks: Chunks) -> tuple[int, int]:
        """The first row, and how many."""
        return self._first.get(chunks.space, 0) + chunks.start, chunks.stop - chunks.start

    def __iter__(self) -> Iterator[tuple[Space, int]]:
        return ((space, chunk) for space, count in self.spaces.items() for chunk in range(count))


class Number(NamedTuple):
    """A value of a gossip, with the weight that push-sum divides it by."""

    value: float
    weight: float


class Numbers:
    """The domain in which a gossip runs: every rank begins with a number of its own, below their number."""

    def __init__(self, size: int):
        self._start = Random(1).sample(range(size), size)

    def leaf(self, contribution: Contribution) -> Number:
        return Number(self._start[contribution.rank], 1)

    def scale(self, value: Number, weight: Fraction) -> Number:
        return Number(value.value * float(weight), value.weight * float(weight))

    def combine(self, own: Number, incoming: Number, side: Side, weight: Fraction | None) -> Number:
        kept, taken = (1.0, 1.0) if weight is None else (float(1 - weight), float(weight))
        return Number(kept * own.value + taken * incoming.value, kept * own.weight + taken * incoming.weight)


class _Seen(Memory[Value], Generic[Value]):
    """Remembers what every step writes. What is wrong is left out, so that the others can be seen to their ends."""

    def __init__(self, schedule: Schedule, domain: Any, rows: _Rows):
        super().__init__(schedule, domain)
        self._rows, self._pairs = rows, schedule.algorithm.collective == "alltoall"
        self.values: dict[Hashable, int] = {}
        self.start = [[self._shown(rank, *row) for row in rows] for rank in range(schedule.size)]
        self.writes: list[list[list[tuple[int, int]]]] = [[] for _ in range(schedule.size)]

    def _shown(self, rank: int, space: Space, chunk: int) -> int:
        """The number of the value that a chunk holds, -1 for none."""
        value = self.held(rank, space, chunk)
        if value is None:
            return -1
        return self.values.setdefault(self._told(value), len(self.values))

    def _told(self, value: Any) -> Hashable:
        if isinstance(value, Number):
            return round(value.value / value.weight, 4) if value.weight else 0.0
        assert isinstance(value, Sum)
        ranks = sorted(contribution.rank for contribution in value.contributions)
        text = f"from rank {ranks[0]} for rank {value.contributions[0].chunk}" if self._pairs else numbered(ranks)
        return text, len(ranks), tuple(ranks) if self._schedule.size <= FEW or len(ranks) == 1 else ()

    def begin(self, rank: int, number: int, step: Step) -> Sequence[Payload[Value]]:
        try:
            return super().begin(rank, number, step)
        except ScheduleError:
            return [(send.chunks, [], []) for send in step.send]

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[Payload[Value]]) -> None:
        with suppress(ScheduleError):
            super().end(rank, number, step, arrived)
        self.writes[rank].append([
            (self._rows.of(written)[0] + chunk - written.start, self._shown(rank, written.space, chunk))
            for written in step.written for chunk in range(written.start, written.stop)
        ])  # fmt: skip


def _repeated(schedule: Schedule) -> Schedule:
    """A gossip, round after round, until its ranks agree."""
    programs = schedule.programs
    rounds = int(min(max(consensus(schedule.algorithm, schedule.size).rounds, 1), MOST_ROUNDS))

    def steps(rank: int, size: int, **parameters: object) -> Iterator[Step]:
        return islice(cycle(programs[rank]), rounds)

    return replace(schedule, algorithm=replace(schedule.algorithm, steps=steps))


# When.


class _Clock:
    """The second clock: what `price` says. None for a schedule that never ends."""

    def __init__(self, schedule: Schedule, network: Network, right: bool):
        self._names: dict[Hashable, int] = {}
        self.ended: list[list[int]] = []
        self.flown: dict[tuple[int, int], list[tuple[int, int]]] = {}
        if not right:
            return
        traffic, costs = Traffic(schedule, network), Costs(replace(network, eager=None))
        ended, flights = traffic.likely_times(costs)
        name = partial(self._name, costs.unit, schedule.chunks)
        self.ended = [list(map(name, own)) for own in ended]
        for (source, target, *_), (left, came) in zip(traffic.messages, flights, strict=True):
            self.flown.setdefault((source, target), []).append((name(left), name(came)))

    def _name(self, unit: int, chunks: int, envelope: Envelope) -> int:
        """Microseconds, and microseconds a byte."""
        lines = Lines.of(envelope, unit, chunks).lines
        return self._names.setdefault(tuple((float(a * 10**6), float(b * 10**6)) for a, b in lines), len(self._names))

    def of(self, rank: int, step: int) -> int | None:
        """When a step ends, as a number in `times`."""
        return self.ended[rank][step] if self.ended else None

    @property
    def times(self) -> list[Hashable]:
        return list(self._names)


def _messages(schedule: Schedule, ended: Sequence[Sequence[int]], rows: _Rows, clock: _Clock) -> Iterator[list[Any]]:
    """All that are sent and received; those of a pair of ranks meet in their order."""
    sent: dict[tuple[int, int], list[tuple[int, Send]]] = {}
    received: dict[tuple[int, int], list[Chunks]] = {}
    for rank, program in enumerate(schedule.programs):
        for number, step in enumerate(program[: len(ended[rank])]):
            for send in step.send:
                sent.setdefault((rank, send.peer), []).append((number, send))
            for receive in step.recv:
                received.setdefault((receive.peer, rank), []).append(receive.chunks)
    for wire in sorted(sent.keys() & received.keys()):
        flown, place = clock.flown.get(wire, []), -1
        for (number, send), into in zip(sent[wire], received[wire], strict=False):
            place += not send.joined
            left = ended[wire[0]][number - 1] if number else 0
            first, came = flown[place] if flown else (None, None)
            yield [
                *wire,
                number,
                rows.of(send.chunks)[0],
                *rows.of(into),
                left,
                first,
                left + 1,
                came,
                int(send.joined),
            ]


# The code that yields the steps.


def listing(function: Callable[..., object], lit: set[int]) -> list[tuple[int, str]]:
    """Line by line, without what it says of itself, and with those functions of its file that have these lines."""
    written, found = getlines(file_of(function)), list[int]()  # a notebook's cells are there, too
    try:
        parts = ast.parse("".join(written)).body
    except SyntaxError:  # a cell may have lines that are no Python
        return []
    for part in parts:
        if isinstance(part, ast.FunctionDef):
            own = set(range(part.lineno, (part.end_lineno or part.lineno) + 1))
            if part.name == unwrap(function).__name__ or own & lit:
                says = part.body[0] if ast.get_docstring(part) else None
                found += sorted(own - set(range(says.lineno, (says.end_lineno or 0) + 1) if says else ()))
    return [(number, written[number - 1].rstrip("\n")) for number in found]


# Pipelines.


def pipeline(name: str, stages: int, microbatches: int) -> Film:
    """The film of a pipeline. In a unit of time a stage does a forward, or half of a backward."""
    entry = named(name)
    found = timeline(entry, stages, microbatches)
    at = [lines(entry.schedule(stage, stages, microbatches), entry.schedule) for stage in range(stages)]
    programs: list[list[Any]] = [[] for _ in range(stages)]
    for timed in found:
        program = programs[timed.stage]
        program.append([timed.begun, timed.ended, at[timed.stage][len(program)], *_action(timed, entry.parts)])
    end = max(timed.ended for timed in found)
    return {
        "kind": "pipeline", "name": name, "size": stages, "microbatches": microbatches, "parts": entry.parts,
        "about": about(entry.schedule), "programs": programs, "end": end, "idle": bubble(found) / end,
        "code": listing(entry.schedule, {line for own in at for line in own if line}),
    }  # fmt: skip


WORDS = {
    "Forward": "forward of microbatch {}",
    "Backward": "backward of microbatch {}",
    "BackwardInput": "gradient of the input, microbatch {}",
    "BackwardWeights": "gradients of the weights, microbatch {}",
}


def _action(timed: Timed, parts: int) -> tuple[str, int, int, str]:
    """Its kind, microbatch and part, and in words."""
    action = timed.action
    kind = type(action).__name__
    part = f", part {action.part}" if parts > 1 else ""
    return kind, action.microbatch, action.part, WORDS[kind].format(action.microbatch) + part


# In a notebook.


@native_arguments
def play(
    *algorithms: GraphLike,
    ranks: int | None = None,
    root: int = 0,
    microbatches: int = 8,
    network: Network | str = "flat",
    code: bool = True,
) -> Page:
    """Make a page that shows algorithms round by round. A wrong algorithm stops at its fault.

    Args:
        *algorithms: Algorithms; graphs of gossips, as edges, matrices or graphs of networkx; or names of pipeline
            schedules such as "1f1b", whose stages are the ranks.
        ranks: The number of ranks. Default: that of a graph, else 8.
        root: The root, for collectives that have one.
        microbatches: The microbatches of a pipeline.
        network: The interconnect on which they are priced, or its name. On a torus they are drawn with each link's
            load.
        code: Whether to show how the algorithms are written. False is for people who are to write them.

    Returns:
        The page. A notebook displays it, and `Path("ring.html").write_text(page)` keeps it.

    >>> page = mpitrain.play(ring.allreduce, ranks=4)
    """
    for one in algorithms:
        if isinstance(one, str) and one not in SCHEDULES:
            names = ", ".join(SCHEDULES)
            raise UsageError(f"play: expected an algorithm, such as ring.allreduce, or one of {names}, not {one!r}")
    shown = [one if isinstance(one, str | Algorithm) else gossip_named(one) for one in algorithms]
    if ranks is None:
        ranks = next((graph.size for graph in map(graph_of, shown) if graph and graph.size), 8)
    on = network if isinstance(network, Network) else read(network)
    make = racing_film if len(algorithms) > 1 else film
    found = [
        pipeline(one, ranks, microbatches) if isinstance(one, str) else make(one, ranks, on, root)[0] for one in shown
    ]
    return films(", ".join(map(str, shown)), found, code)
