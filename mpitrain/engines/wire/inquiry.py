"""How ranks that disagree find out what each has called.

They may have chosen other algorithms and peers, so that no message of one ever meets the other. Hence:

    a rank has waited for long         it sends its two neighbours a *note*: its call's number, and the chain
    a note or a stamp is not its own   it stops, and begins a survey (`watch/survey.py`) with a *report* of its calls
    a report concerns its call         it does the same
    the survey has ended               it raises the error of the first call in which the ranks differ

Each message of the survey carries all that its sender knows. A rank passes messages on only while it is in a call. So
one that leaves with news, such as an error of its own, first sends them to the ranks at the distances 1, 2, 4 ...

If all ranks have stopped in the same call, the next one can run. Else some have gone on, and none can.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from mpitrain.base.messages.rank_names import numbered
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.watch.survey import (
    Facts,
    Ranks,
    Survey,
    SurveyMessage,
    by_rank,
    merged,
    of_type,
    stated_by,
    united,
)
from mpitrain.engines.wire.transport import Transport
from mpitrain.errors import CollectiveFailed

SUSPICION = 0.1
"""Seconds in one call after which a rank sends its notes."""

STEP = 0.25
"""Seconds after which the survey bypasses a rank that has not stopped."""

PATIENCE = 2.0
"""Seconds for which the survey waits for the report of a rank. Then the others raise what they know."""

NOTE, NEWS = "note", "news"
"""The kinds of notices, besides those of the survey."""


class PastCall(NamedTuple):
    """One call of a rank: its number, the chain up to it, its signature as bytes, and its place in the program."""

    call: int
    chain: int
    text: bytes
    site: bytes

    def signature(self) -> Signature:
        return replace(Signature.decoded(self.text), site=self.site.decode(errors="replace"), earlier=self.chain)


class ChainNote(NamedTuple):
    """The call in which a rank waits."""

    call: int
    chain: int


class StopReport(NamedTuple):
    """A rank has stopped in this `call` and `turn`. It `gave_up` if an error of its own was the reason.

    `kinds_met` are the signatures of the rooted calls in which it would not meet the others again.
    """

    call: int
    turn: int
    gave_up: bool
    kinds_met: tuple[int, ...]


class Inquiry:
    """The notes and reports of one channel, under a `topic` of their own. `record` returns one of this rank's calls."""

    def __init__(self, transport: Transport, topic: int, record: Callable[[int], PastCall | None], mismatch: Mismatch):
        self._transport, self._topic, self._record, self._mismatch = transport, topic, record, mismatch
        self._call, self._since = 0, 0.0
        self._unnoted: set[int] = set()  # the neighbours that are still to get a note of this call
        self._facts: Facts = {}  # of the ranks that have stopped: `StopReport` and `PastCall`
        self._reports: Facts = {}
        self._stopped: Ranks = ()
        self._public: Ranks = ()  # those that the root of the last round knew of
        self._spread: Ranks = ()  # those that this rank knew of when it last left
        self._survey: Survey | None = None
        self._surveyed = False
        self._unheard: dict[tuple[int, str], SurveyMessage] = {}
        self._peers: set[int] = set()  # to which the survey has sent something

    def must_stop(self, call: int) -> bool:
        """Return True if this rank, which waits in that call, has heard of a reason to stop. May send its notes."""
        now, transport, own = time.monotonic(), self._transport, self._record(call)
        if own is None:  # the driver is about to enter it
            return False
        notes = self._receive()
        if call != self._call:
            self._call, self._since, self._unnoted = call, now, self._at_distance(1)
        elif now - self._since > SUSPICION:
            for peer in tuple(self._unnoted):
                if not transport.has_unread(peer):  # a rank that never waits receives nothing
                    transport.notify(peer, self._topic, NOTE, ChainNote(call, own.chain))
                    self._unnoted.remove(peer)
        return (
            any(report.call <= call for report in self._reports)
            or any(past.call == call and past.chain != own.chain for past in of_type(self._facts, PastCall))
            or any((past := self._record(note.call)) is not None and past.chain != note.chain for note in notes)
        )

    def stop(self, report: StopReport, history: Iterable[PastCall]) -> None:
        """Take part in the survey from now on, with this rank's report and its last calls."""
        transport = self._transport
        self._survey = Survey(transport.rank, transport.size, self._send, STEP, PATIENCE)
        self._learn(stated_by(transport.rank, [report, *history]))
        if report.gave_up:
            self._leave()

    def has_found_different_calls(self) -> bool:
        """Return True if some ranks have stopped in different calls."""
        return len({report.call for report in self._reports}) > 1

    def verdict(self) -> Exception | None:
        """Return the error of the call in which this rank has stopped; None while it is worth waiting for reports."""
        self._advance()
        failed = {report: ranks for report, ranks in self._reports.items() if report.gave_up}
        if not (failed or self._surveyed or self._has_all_reports()):
            return None
        self._leave()
        history = of_type(self._facts, PastCall)
        chains: dict[int, set[int]] = {}
        for past in history:
            chains.setdefault(past.call, set()).add(past.chain)
        odd = min((call for call in chains if len(chains[call]) > 1), default=None)
        if odd is None and failed:
            return CollectiveFailed(f"an error on {numbered([*by_rank(failed)])} ended this call: there is no result")
        odd = odd or min(report.call for report in self._reports)  # the counts or the elements differ
        calls = by_rank(merged(*({past.signature(): ranks} for past, ranks in history.items() if past.call == odd)))
        return self._mismatch([calls.get(rank) for rank in range(self._transport.size)])

    def all_reports(self) -> list[StopReport]:
        """Return the different reports of all ranks; none while some are missing."""
        self._advance()
        if self._has_all_reports() or self.has_found_different_calls():
            self._leave()
        return list(self._reports) if self._has_all_reports() else []

    def _has_all_reports(self) -> bool:
        return self._stopped == (range(self._transport.size),)

    def _at_distance(self, distance: int) -> set[int]:
        rank, size = self._transport.rank, self._transport.size
        return {(rank + distance) % size, (rank - distance) % size} - {rank}

    def _receive(self) -> list[ChainNote]:
        """Take in the notices that have come. Return the notes among them."""
        notes = []
        for (peer, kind), notice in self._transport.notices(self._topic).items():
            if kind == NOTE:
                notes.append(notice)
                continue
            message, facts = notice
            self._learn(facts)
            if message is not None:
                self._unheard[peer, kind] = message
        return notes

    def _learn(self, facts: Facts) -> None:
        self._facts = merged(self._facts, facts)
        self._reports = of_type(self._facts, StopReport)
        self._stopped = united(self._reports.values())

    def _advance(self) -> None:
        """Do this rank's part in the survey. Begin a round if this rank has news."""
        assert self._survey is not None
        self._receive()
        now = time.monotonic()
        for (peer, _), message in self._unheard.items():
            if (stopped := self._survey.receive(message, peer, now)) is not None:
                self._public, self._surveyed = stopped, True
        self._unheard.clear()
        if self._stopped != self._public and not self._has_all_reports():
            self._survey.begin(now)
        if self._survey.advance(now, dict) is not None:
            self._survey.announce(self._stopped)
            self._public, self._surveyed = self._stopped, True

    def _send(self, message: SurveyMessage, peer: int) -> None:
        self._peers.add(peer)
        self._transport.notify(peer, self._topic, message.kind, (message, self._facts))

    def _leave(self) -> None:
        """Send on this rank's news, since it may not be back for long."""
        if self._stopped not in (self._public, self._spread):
            self._spread = self._stopped
            powers = range((self._transport.size // 2).bit_length())
            for peer in self._peers.union(*(self._at_distance(1 << power) for power in powers)):
                self._transport.notify(peer, self._topic, NEWS, (None, self._facts))
