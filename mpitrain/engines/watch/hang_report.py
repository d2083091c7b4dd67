"""What is said of ranks that wait in vain: who has not arrived, or has ended, and where each rank is."""

import json
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from mpitrain.base.messages.rank_names import listed, numbered
from mpitrain.engines.watch.autopsy import Flight
from mpitrain.engines.watch.signature import Signature, headline
from mpitrain.engines.watch.survey import Facts, by_rank, merged, of_type
from mpitrain.engines.watch.tally import Name
from mpitrain.engines.watch.whereabouts import Waiting


class State(NamedTuple):
    """What one rank does now.

    `waiting` is its call, None if it is in none; `place` where it is then. `waited`: for how many seconds it has been
    seen in this call at least; `reported`: this wait is in a report already. `collectives` were called, `under_way` of
    them have not ended, and `by_thread`: they move while it computes. `closed`: no world of it is open; `over`: its
    program has ended. `differs`: the rank before it has noted another call in the place of this one.
    """

    waiting: Waiting | None
    place: str
    waited: float
    reported: bool
    collectives: int
    under_way: int
    closed: bool
    over: bool
    by_thread: bool = False
    differs: bool = False

    def __str__(self) -> str:
        """For one rank or several."""
        after = f"after {self.collectives} collective{'s' * (self.collectives != 1)}"
        if self.over:
            return f"ended {after}"
        if self.waiting is None:
            closed = "world closed, " if self.closed else ""
            under_way = f", {self.under_way} of them not finished" if self.under_way else ""
            return f"{closed}now at {self.place}, {after}{under_way}"
        number = after if self.waiting.peer is not None else f"collective {self.collectives}"
        return f"waiting in {self.waiting.call}, {number}, called at {self.waiting.site}"


class Trail(NamedTuple):
    """The lines of the program from which a rank has called its last collectives in a world, compressed."""

    world: Name
    sites: bytes


class Ended(NamedTuple):
    """A rank has ended after so many `collectives` in a world, where its rank was that in the job less `offset`."""

    world: Name | None
    offset: int
    collectives: int


SILENT = "no answer: ended, stopped, or holding Python's lock"

SILENT_WITHOUT_THREADS = "no answer: without MPI_THREAD_MULTIPLE, a rank answers only while it waits in mpitrain"


def trails_of(flight: Flight) -> Iterator[Trail]:
    """Yield a rank's trail in each world in which it has recorded a collective."""
    sites: defaultdict[Name, dict[int, str | None]] = defaultdict(dict)
    for record in flight.records:
        if not record.is_message:
            sites[record.world][record.number] = record.called.site
    for world, by_number in sites.items():
        yield Trail(world, zlib.compress(json.dumps(by_number).encode()))


def report(rank: int, states: Mapping[int, State | None], size: int, seconds: float, silent: str = SILENT) -> str:
    """One line that says who is missing, by the rank that has waited so long, and a line for all ranks at one place.

    A rank's state is None if it does not answer; ranks that could not be asked have none.
    """
    own = states[rank]
    assert own is not None and own.waiting is not None
    return (
        f"mpitrain: rank {rank} of {size} has waited for more than {seconds:g} s in {own.waiting.call}"
        f"{_verdict(own, states)}\n{everyone(states, silent)}"
    )


def report_of_ended(rank: int, waiting: Collection[int], states: Mapping[int, State | None], silent: str) -> str:
    """Return the report for a rank that has ended, and for which others are `waiting`."""
    wait = "wait" if len(waiting) > 1 else "waits"
    return (
        f"mpitrain: the job ends: rank {rank} of {len(states)} has ended, and {numbered(sorted(waiting))} {wait} for "
        f"it\n{everyone(states, silent)}"
    )


def lines_apart(facts: Facts) -> str:
    """Return a further line if the ranks of a largest world have called one collective from different lines."""
    worlds: defaultdict[Name, dict[bytes, tuple[range, ...]]] = defaultdict(dict)
    for trail, ranks in of_type(facts, Trail).items():
        worlds[trail.world][trail.sites] = ranks
    sizes = {world: sum(len(part) for ranks in trails.values() for part in ranks) for world, trails in worlds.items()}
    most = max(sizes.values(), default=0)
    for world, trails in sorted(worlds.items()):
        if sizes[world] < most or len(trails) == 1:
            continue
        groups = [(json.loads(zlib.decompress(sites)), ranks) for sites, ranks in trails.items()]
        for number in sorted(set.intersection(*(set(sites) for sites, _ in groups)), key=int):
            if len({sites[number] for sites, _ in groups}) > 1:
                lines = merged(*({sites[number]: ranks} for sites, ranks in groups))
                ordered = sorted(lines.items(), key=lambda line: line[1][0].start)
                told = ", ".join(f"{numbered([*by_rank({site: ranks})])} at {site}" for site, ranks in ordered)
                return f"\n  collective {number} was the first that ranks called from different lines: {told}"
    return ""


def disagreement(waits: Mapping[int, Waiting | None], size: int) -> str:
    """Who differs among ranks that wait in the same call of one world, and in what; "" if none does."""
    meetings: defaultdict[object, dict[int, Signature]] = defaultdict(dict)
    for rank, waiting in sorted(waits.items()):
        if waiting is not None and waiting.called is not None and waiting.world is not None:
            meetings[waiting.world, waiting.number][rank] = waiting.called
    for calls in meetings.values():
        if len({call.text for call in calls.values()}) > 1:
            return headline(calls, size)
    return ""


def everyone(states: Mapping[int, State | None], silent: str) -> str:
    """A line for all ranks at one place."""
    return "\n".join(listed({rank: state or silent for rank, state in sorted(states.items())}))


def _verdict(own: State, states: Mapping[int, State | None]) -> str:
    assert own.waiting is not None
    if own.waiting.peer is not None or len(states) == 1:
        return ""
    missing = [rank for rank, state in sorted(states.items()) if state is None or state.collectives < own.collectives]
    if missing:
        return f"; {numbered(missing)} {'have' if len(missing) > 1 else 'has'} not arrived"
    ended = [rank for rank, state in sorted(states.items()) if state and (state.over or state.closed)]
    if ended:
        return f"; {numbered(ended)} made as many calls, but not the same ones, and ended"
    computing = [(rank, state) for rank, state in sorted(states.items()) if state and state.waiting is None]
    apart = [rank for rank, state in computing if state.under_way and not state.by_thread]
    if apart:
        return f"; what {numbered(apart)} started makes progress only in calls of mpitrain"
    worlds: defaultdict[object, list[int]] = defaultdict(list)
    for rank, state in sorted(states.items()):
        if state is not None and state.waiting is not None and state.waiting.peer is None:
            worlds[state.waiting.world].append(rank)
    if len(worlds) > 1:
        first, *others = map(numbered, worlds.values())
        return f"; {first} and {' and '.join(others)} wait in different worlds: expected one order on all ranks"
    calls = {state.waiting.call for state in states.values() if state is not None and state.waiting is not None}
    return "; the ranks wait in different calls" if len(calls) > 1 else ""
