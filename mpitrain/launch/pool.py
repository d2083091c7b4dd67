"""The hosts of a job that heals itself: which of them get ranks, which are spares, and which are away.

    working, or a spare  --lose-->  away  --take_back-->  a spare, on trial  --confirm-->  as at first
                                                            |
                                                            lose: left out for good

Pure bookkeeping.
"""

from collections.abc import Callable, Iterable, Sequence

from mpitrain.launch.hosts import Host


class HostPool:
    """The `hosts` that a job has asked for, and its `spares`. `fits` says whether it can run on so many ranks.

    Attributes:
        wanted: The ranks of the `hosts`. The job never gets more.
        ready: The hosts that may get ranks, in the order in which they do.
        away: The hosts that are lost, and may come back.
    """

    def __init__(self, hosts: Sequence[Host], spares: Sequence[Host], fits: Callable[[int], bool]):
        self.wanted, self._fits = ranks_of(hosts), fits
        self.ready, self.away = [*hosts, *spares], list[Host]()
        self._on_trial: set[str] = set()

    def chosen(self) -> tuple[Host, ...]:
        """Return the hosts of the next attempt, with as many ranks as fit; none if no number fits."""
        most = min(self.wanted, ranks_of(self.ready))
        left = most if most == self.wanted else next(filter(self._fits, range(most, 0, -1)), 0)
        found = []
        for name, ranks in self.ready:
            if left > 0:
                found.append(Host(name, min(ranks, left)))
            left -= ranks
        return tuple(found)

    @property
    def least(self) -> int:
        """The fewest ranks on which the job can run."""
        return next(filter(self._fits, range(1, self.wanted)), self.wanted)

    def lose(self, name: str) -> bool:
        """Take note that a host has failed. Return True if it is left out for good."""
        removed = self._remove(name)
        self.away += [] if name in self._on_trial else removed
        return name in self._on_trial

    def leave_out(self, name: str) -> None:
        """Never use a host again."""
        self._remove(name)

    def put_last(self, name: str) -> None:
        """Use a host only if the spares do not suffice."""
        removed = self._remove(name)
        self.ready += removed

    def take_back(self, name: str) -> bool:
        """Make a host that answers again a spare. Return False if it was not away."""
        back = [host for host in self.away if host.name == name]
        self.away = [host for host in self.away if host.name != name]
        self.ready += back
        self._on_trial.update(host.name for host in back)
        return bool(back)

    def confirm(self, hosts: Iterable[Host]) -> None:
        """Take note that ranks on these hosts have completed a snapshot."""
        self._on_trial.difference_update(host.name for host in hosts)

    def _remove(self, name: str) -> list[Host]:
        removed = [host for host in self.ready if host.name == name]
        self.ready = [host for host in self.ready if host.name != name]
        return removed


def ranks_of(hosts: Iterable[Host]) -> int:
    """Return the ranks of all these hosts."""
    return sum(host.ranks for host in hosts)
