"""What a program's calls of MPI cost: seconds, messages and bytes, by rank, call and line."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

from mpitrain.engines.watch.sites import call_site


class Call(NamedTuple):
    rank: int
    name: str
    line: str


@dataclass
class Cost:
    """Of some calls together. `messages` and `nbytes` are those that were sent meanwhile."""

    calls: int = 0
    seconds: float = 0.0
    messages: int = 0
    nbytes: int = 0

    def add(self, other: "Cost") -> None:
        self.calls += other.calls
        self.seconds += other.seconds
        self.messages += other.messages
        self.nbytes += other.nbytes


class Measured(Protocol):
    """A rank that counts what it sends."""

    number: int
    messages: int
    nbytes: int

    def now(self) -> float: ...


@dataclass
class Report:
    """By rank, call and line."""

    costs: defaultdict[Call, Cost] = field(default_factory=partial(defaultdict, Cost))

    def measured(self, rank: Measured, name: str, call: Callable[[], Any]) -> Any:
        begun, messages, nbytes = rank.now(), rank.messages, rank.nbytes
        where = Call(rank.number, name, call_site())
        try:
            return call()
        finally:
            cost = Cost(1, rank.now() - begun, rank.messages - messages, rank.nbytes - nbytes)
            self.costs[where].add(cost)

    def totals(self, key: Callable[[Call], Any]) -> dict[Any, Cost]:
        """Of all calls that are alike in something, the most expensive first."""
        found: defaultdict[Any, Cost] = defaultdict(Cost)
        for call, cost in self.costs.items():
            found[key(call)].add(cost)
        return dict(sorted(found.items(), key=lambda item: -item[1].seconds))
