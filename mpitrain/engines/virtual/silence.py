"""Which messages of a gossip never arrive: those that are lost, and those of a crashed rank or across a cut link.

A receiver gives up a lost message `gossip_wait` seconds after it should have come. A rank or a link that has been
silent for so long is not waited for again. A neighbour that is only slow is always waited for, so the seed alone
decides which messages are lost.

A training also evaluates and saves, by collectives that would stop at the first fault. These measure the run, and are
no part of the method. So while a gossip trains, the job is `shielded`: faults strike only the gossip's messages. A rank
that crashes then is only `retired`: it takes no time, and nobody hears its gossip, but its program goes on.
Only such a rank can return from a crash with `lasting`.
"""

from collections import Counter
from math import prod
from random import Random
from typing import Literal, NamedTuple

from mpitrain.engines.virtual.kernel import Kernel
from mpitrain.engines.virtual.rank import Rank
from mpitrain.interconnect import Fault, Network, Number
from mpitrain.interconnect.topology import Link

SILENCING = ("lose", "crash", "cut")
"""The kinds of faults that keep messages from arriving."""


class Missed(NamedTuple):
    """Why a message does not count, and when its ranks go on without it. Unless it is `lost`, both ends know."""

    lost: bool
    until: Number


class Silence:
    """The `faults` of a job that silence messages; they are settled.

    Attributes:
        wait: The seconds of silence after which a gossip goes on. None: it never does.
        shielded: Whether faults spare all messages but those of gossips.
        stops: Why the running training outlives no fault. Then any message may be lost, and that ends the job.
        counts: The messages of gossips, by what became of them.
        agreed_steps: The step in which the ranks of a training act on so many `known_changes`.
        one_way: The sources and targets between which nothing is sent until crashed ranks return: see survivors.py.
    """

    def __init__(self, kernel: Kernel, network: Network, ranks: list[Rank], faults: list[Fault], seed: int):
        self._kernel, self._ranks, self._seed = kernel, ranks, seed
        self.faults = [fault for fault in faults if fault.kind in SILENCING]
        self.wait = network.gossip_wait if self.faults else None
        self.shielded = False
        self.stops = ""
        self.counts = Counter[Literal["arrived", "lost", "silenced"]]()
        self.agreed_steps: dict[int, int] = {}
        self.cuts: list[tuple[Fault, list[Link]]] = []
        self.one_way: set[tuple[int, int]] = set()
        self._draws: dict[int, Random] = {}  # by sender

    def lost_share(self, ever: bool = False) -> float:
        """Return the share of the messages that are lost now; if `ever`, with all faults that lose some at once."""
        losing = [one for one in self.faults if one.kind == "lose" and (ever or one.holds_at(self._kernel.now))]
        return 1 - prod(1 - fault.share for fault in losing)

    def loses(self, source: int) -> bool:
        """Draw whether the message is lost that the rank `source` sends now."""
        if source not in self._draws:
            self._draws[source] = Random(f"losses {self._seed} {source}")
        return self._draws[source].random() < self.lost_share()

    def known_changes(self) -> int:
        """Return how often a crash or a cut has begun or ended, at least `wait` seconds ago."""
        assert self.wait is not None
        times = [time for fault in self.faults if fault.kind != "lose" for time in fault.span]
        return sum(time + self.wait <= self._kernel.now for time in times)

    def back_at(self, rank: int) -> Number:
        """Return when the present crashes of a rank end: `inf` for never, and the present time if it has none."""
        now = self._kernel.now
        crashes = [one for one in self.faults if one.kind == "crash" and one.where == rank and one.holds_at(now)]
        return max((fault.span[1] for fault in crashes), default=now)

    def cut_by(self, links: tuple[Link, ...]) -> list[Fault]:
        """Return the faults that cut one of these `links` now."""
        return [fault for fault, cut in self.cuts if fault.holds_at(self._kernel.now) and not {*cut}.isdisjoint(links)]

    def missed(self, source: int, target: int, links: tuple[Link, ...], lost: bool = False) -> Missed | None:
        """Return why a gossip's message does not count, if it ends now and may be `lost`. None if it arrives."""
        assert self.wait is not None
        now = self._kernel.now
        ends = self._ranks[source], self._ranks[target]
        since = [when for rank in ends for when in (rank.crashed, rank.retired) if when is not None]
        since += [fault.at for fault in self.cut_by(links)]  # type: ignore[misc]
        if since:
            return Missed(False, max(now, min(since) + self.wait))
        if (source, target) in self.one_way and any(one.kind == "crash" and one.holds_at(now) for one in self.faults):
            return Missed(False, now)
        return Missed(True, now + self.wait) if lost else None
