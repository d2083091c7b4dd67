"""What follows from a survey of the watches: a mismatch, a rank that has ended too early, a stall, or nothing."""

import math
from typing import NamedTuple

from mpitrain.engines.watch.hang_report import (
    Ended,
    State,
    disagreement,
    everyone,
    lines_apart,
    report,
    report_of_ended,
)
from mpitrain.engines.watch.starting import Limits
from mpitrain.engines.watch.survey import Facts, Ranks, by_rank, of_type, united
from mpitrain.engines.watch.tally import Name
from mpitrain.engines.watch.whereabouts import Waiting

SUSPICION = 1.0
"""Seconds of waiting in one call after which a rank suspects that others make another call, or have ended."""

WARN, ABORT, LEAVE = "warn", "abort", "leave"


class Speech(NamedTuple):
    """A report for one rank to print. Then it goes on (WARN), ends the job (ABORT), or has ended and leaves (LEAVE)."""

    rank: int
    then: str
    text: str


class Verdict(NamedTuple):
    """What all ranks learn from a survey.

    The ranks that were `heard`; whether `some_ended`; the call of a `stall` that has been reported; and of a `mismatch`
    the text, the rank that is to speak, and the world.
    """

    heard: Ranks
    some_ended: bool
    stall: Waiting | None = None
    mismatch: tuple[str, int, Name | None] | None = None


class Judge:
    """The root's part in the surveys of `size` ranks. `silent` is what a report says of a rank that does not answer.

    `in_doubt`: another round is needed. A rank may have been seen waiting just before the last message of one that has
    ended. So only a rank that had ended in an earlier round is awaited in vain.

    With `only_deadlocks`, a stall ends the job only if all ranks wait. `run --survive` replaces a frozen rank by
    itself, and a slow one is no failure.
    """

    def __init__(self, size: int, silent: str, only_deadlocks: bool = False):
        self._size, self._silent, self.only_deadlocks = size, silent, only_deadlocks
        self._ended: Ranks = ()
        self.in_doubt = False

    def judge(self, facts: Facts, limits: Limits) -> tuple[Verdict, Speech | None]:
        """Return the verdict on the facts of all ranks that have answered, and the report if one is due."""
        groups, self.in_doubt = of_type(facts, State), False
        ended_before, self._ended = self._ended, united(ranks for state, ranks in groups.items() if state.over)
        verdict = Verdict(united(groups.values()), bool(self._ended))
        if not any(state.waited for state in groups):
            return verdict, None
        states: dict[int, State | None] = dict.fromkeys(range(self._size)) | by_rank(groups)
        waits = {rank: state.waiting for rank, state in states.items() if state and state.waiting}
        differing = next((state.waiting for state in groups if state.differs), None)
        if differing is not None and (headline := disagreement(waits, self._size)):
            text = f"{headline}\n{everyone(states, self._silent)}"
            return verdict._replace(mismatch=(text, min(waits), differing.world)), None
        if (awaited := _awaited_in_vain(facts)) is not None:
            rank, waiting = awaited
            if any(rank in part for part in ended_before):
                text = report_of_ended(rank, waiting, states, self._silent) + lines_apart(facts)
                return verdict, Speech(rank, LEAVE, text)
            self.in_doubt = True
            return verdict, None
        overdue = {state: ranks for state, ranks in groups.items() if state.waited >= min(limits)}
        if not overdue:
            return verdict, None
        is_new = not any(state.reported for state in overdue)
        if self.only_deadlocks and not all(state and (state.waited or state.over) for state in states.values()):
            then, seconds = WARN, limits.warn if is_new else math.inf
        elif limits.warn < limits.abort and is_new:
            then, seconds = WARN, limits.warn
        else:
            then, seconds = ABORT, limits.abort
        speaker = min((ranks[0].start for state, ranks in overdue.items() if state.waited >= seconds), default=None)
        if speaker is None:
            return verdict._replace(stall=next(iter(overdue)).waiting), None
        text = report(speaker, states, self._size, seconds, self._silent) + lines_apart(facts)
        return verdict._replace(stall=waits[speaker]), Speech(speaker, then, text)


def _awaited_in_vain(facts: Facts) -> tuple[int, list[int]] | None:
    """Return the lowest rank that has ended although another has long waited for it, and all that wait for it."""
    ends: dict[Name | None, list[tuple[Ended, Ranks]]] = {}
    for end, ranks in of_type(facts, Ended).items():
        ends.setdefault(end.world, []).append((end, ranks))
    awaited: dict[State, list[range]] = {}
    for state in of_type(facts, State):
        waiting = state.waiting
        for end, ranks in ends.get(waiting.world, ()) if waiting else ():
            if waiting.peer is None:
                if end.collectives < waiting.number:
                    awaited.setdefault(state, []).extend(ranks)
            elif waiting.peer >= 0 and any((peer := waiting.peer + end.offset) in part for part in ranks):
                awaited.setdefault(state, []).append(range(peer, peer + 1))
    rank = min((part.start for state, parts in awaited.items() if state.waited for part in parts), default=None)
    if rank is None:
        return None
    waiters = {state: facts[state] for state, parts in awaited.items() if any(rank in part for part in parts)}
    return rank, list(by_rank(waiters))
