"""How ranks that disagree find out what each has called.

They may have chosen other algorithms and peers, so that no message of one ever meets the other. Hence:

    a rank has waited for long         it sends its two neighbours a *note*: its call's number, and the chain
    a note or a stamp is not its own   it stops, and sends all ranks a *report*: its last calls
    a report concerns its call         it does the same
    all reports are there              it raises the error of the first call in which they differ

If all ranks have stopped in the same call, the next one can run. Else some have gone on, and none can.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.wire.transport import Transport
from mpitrain.errors import CollectiveFailed
from mpitrain.rank_names import numbered

SUSPICION = 0.1
"""Seconds in one call after which a rank sends its notes."""

PATIENCE = 2.0
"""Seconds for which a rank waits for the reports of all others, before it raises what it knows."""


class PastCall(NamedTuple):
    """One call of a rank: the chain up to it, its signature as bytes, and its place in the program."""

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
    history: Mapping[int, PastCall]
    kinds_met: tuple[int, ...]


class Inquiry:
    """The notes and reports of one channel, under a `topic` of their own. `record` returns one of this rank's calls."""

    def __init__(self, transport: Transport, topic: int, record: Callable[[int], PastCall | None], mismatch: Mismatch):
        self._transport, self._topic, self._record, self._mismatch = transport, topic, record, mismatch
        self.own: StopReport | None = None
        self._call, self._since = 0, 0.0

    def must_stop(self, call: int) -> bool:
        """Return True if this rank, which waits in that call, has heard of a reason to stop. May send its notes."""
        now, transport, own = time.monotonic(), self._transport, self._record(call)
        if own is None:  # the driver is about to enter it
            return False
        if call != self._call:
            self._call, self._since = call, now
        elif now - self._since > SUSPICION:
            self._since = float("inf")
            for peer in {(transport.rank + 1) % transport.size, (transport.rank - 1) % transport.size}:
                transport.notify(peer, self._topic, ChainNote(call, own.chain))
        for notice in transport.notices(self._topic).values():
            if isinstance(notice, StopReport):
                if notice.call <= call or notice.history.get(call, own).chain != own.chain:
                    return True
            elif (record := self._record(notice.call)) is not None and record.chain != notice.chain:
                return True
        return False

    def stop(self, report: StopReport) -> None:
        """Send this rank's report to all others."""
        self.own, self._since = report, time.monotonic()
        for peer in range(self._transport.size):
            if peer != self._transport.rank:
                self._transport.notify(peer, self._topic, report)

    def reports(self) -> dict[int, StopReport]:
        """Return the reports that are there, this rank's among them, in the order of the ranks."""
        notices = {**self._transport.notices(self._topic), self._transport.rank: self.own}
        return {rank: notice for rank, notice in sorted(notices.items()) if isinstance(notice, StopReport)}

    def has_found_different_calls(self) -> bool:
        """Return True if some ranks have stopped in different calls."""
        return len({report.call for report in self.reports().values()}) > 1

    def verdict(self) -> Exception | None:
        """Return the error of the call in which this rank has stopped; None while it is worth waiting for reports."""
        reports = self.reports()
        failed = [rank for rank, report in reports.items() if report.gave_up]
        if len(reports) < self._transport.size and not failed and time.monotonic() - self._since < PATIENCE:
            return None
        calls = sorted({call for report in reports.values() for call in report.history})
        odd = next((call for call in calls if len(_chains(reports, call)) > 1), None)
        if odd is None and failed:
            return CollectiveFailed(f"an error on {numbered(failed)} ended this call: there is no result")
        odd = odd or min(report.call for report in reports.values())  # the counts or the elements differ
        records = (reports[r].history.get(odd) if r in reports else None for r in range(self._transport.size))
        return self._mismatch([record and record.signature() for record in records])


def _chains(reports: Mapping[int, StopReport], call: int) -> set[int]:
    return {report.history[call].chain for report in reports.values() if call in report.history}
