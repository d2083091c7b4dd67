"""What is said of ranks that wait in vain: who has not arrived, or has ended, and where each rank is."""

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from mpitrain.engines.watch.autopsy import Flight, apart
from mpitrain.engines.watch.signature import Signature, headline
from mpitrain.engines.watch.whereabouts import Waiting
from mpitrain.errors import UsageError
from mpitrain.rank_names import listed, numbered


class State(NamedTuple):
    """What one rank does now.

    `waiting` is its call, None if it is in none; `place` where it is then. `waited`: for how many seconds it has been
    seen in this call at least; `reported`: this wait is in a report already. `collectives` were called, `under_way` of
    them have not ended, and `by_thread`: they move while it computes. `closed`: no world of it is open; `over`: its
    program has ended. `in_vain`: the ranks that its call waits for although they have ended.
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
    in_vain: tuple[int, ...] = ()
    calls: bytes = b""  # those that it has recorded, if asked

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


SILENT = "no answer: ended, stopped, or holding Python's lock"


def report(rank: int, states: Mapping[int, State | None], size: int, seconds: float) -> str:
    """One line that says who is missing, by the rank that has waited so long, and a line for all ranks at one place.

    A rank's state is None if it does not answer; ranks that could not be asked have none.
    """
    own = states[rank]
    assert own is not None and own.waiting is not None
    return (
        f"mpitrain: rank {rank} of {size} has waited for more than {seconds:g} s in {own.waiting.call}"
        f"{_verdict(own, states)}\n{everyone(states)}{_apart(states)}"
    )


def report_of_ended(rank: int, states: Mapping[int, State | None], size: int) -> str:
    """The same for a rank that has ended, and for which others wait."""
    waiting = [other for other, state in sorted(states.items()) if state is not None and rank in state.in_vain]
    wait = "wait" if len(waiting) > 1 else "waits"
    return (
        f"mpitrain: the job ends: rank {rank} of {size} has ended, and {numbered(waiting)} {wait} for it\n"
        f"{everyone(states)}{_apart(states)}"
    )


def _apart(states: Mapping[int, State | None]) -> str:
    try:
        told = apart({rank: Flight.of(state.calls) for rank, state in states.items() if state and state.calls})
    except UsageError:  # damaged, which is nothing that a job should end for
        return ""
    return told and f"\n{told}"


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


def everyone(states: Mapping[int, State | None]) -> str:
    """A line for all ranks at one place."""
    return "\n".join(listed({rank: state or SILENT for rank, state in sorted(states.items())}))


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
