"""The hosts of a job that heals itself: which of them get ranks, and what a failure says about a host.

    ready  --lose-->  away  --take_back-->  ready, on trial  --confirm-->  ready
    ready  --set aside-->  aside  --recall-->  away           if it may be faulty, and the others suffice
    ready  --leave_out-->  for good                           if it has computed wrong numbers

Pure bookkeeping, a part of policy.py.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from mpitrain.launch.hosts import Host, ranks_of
from mpitrain.launch.roll import Cause, Failure

CRASHES = 3
"""After so many crashes in a row on one host, the job goes on without it."""


class HostPool:
    """The `hosts` that a job has asked for, and its `spares`. `fits` says whether it can run on so many ranks.

    Attributes:
        wanted: The ranks of the `hosts`. The job never gets more.
        ready: The ranks of each host that may get some, in the order in which they do.
        away: The same for the hosts that are lost, and may come back.
        aside: The same for the hosts that are used only if the job cannot go on without them.
        compares_cores: False once other results have followed the ranks, and not the hosts.
    """

    def __init__(self, hosts: Sequence[Host], spares: Sequence[Host], fits: Callable[[int], bool]):
        self.wanted = ranks_of(hosts)
        self._fits = fits
        self.ready = Counter[str]()
        for name, ranks in (*hosts, *spares):
            self.ready[name] += ranks
        self.away = Counter[str]()
        self.aside = Counter[str]()
        self.compares_cores = True
        self._on_trial: set[str] = set()
        self._crashes = Counter[str]()
        self._last_crash: Failure | None = None
        self._faulty_ranks: set[int] = set()  # whose crashes have followed them to another host
        self._dissents: dict[str, tuple[Sequence[int], int]] = {}  # by host: the ranks that differed, and of how many
        self._last_dissent: Failure | None = None
        self._has_progressed = False  # since the last crash or dissent

    def chosen(self) -> tuple[Host, ...]:
        """Return the hosts of the next attempt, with as many ranks as fit; none if no number fits."""
        left, found = self.fitting(self.ready.total()), []
        for name, ranks in self.ready.items():
            if left > 0:
                found.append(Host(name, min(ranks, left)))
            left -= ranks
        return tuple(found)

    def fitting(self, most: int) -> int:
        """Return the most ranks, up to `most`, on which the job can run; 0 if it cannot."""
        return self.wanted if most >= self.wanted else next(filter(self._fits, range(most, 0, -1)), 0)

    @property
    def least(self) -> int:
        """The fewest ranks on which the job can run."""
        return next(filter(self._fits, range(1, self.wanted)), self.wanted)

    def lose(self, name: str, is_alone: bool = True) -> str:
        """Take note that a host does not answer. Return what a line is to add about that.

        Unless it `is_alone` in that, the cause may be a switch, or the link of `run`.
        """
        if is_alone and name in self._on_trial and self._set_aside([name]):
            return f"; {name} has failed again before a snapshot, and is left out for good, unless the job needs it"
        if name in self.ready:
            self.away[name] = self.ready.pop(name)
        return ""

    def leave_out(self, name: str) -> None:
        """Never use a host again."""
        del self.ready[name], self.away[name]

    def move(self, name: str) -> None:
        """Give a host other ranks, or none if the spares suffice."""
        if name in self.ready:
            was_last = name == next(reversed(self.ready))
            self.ready[name] = self.ready.pop(name)
            if was_last and self.ready.total() <= self.wanted:
                self.ready = Counter({name: self.ready[name]} | self.ready)

    def take_back(self, name: str) -> None:
        """Make a host that answers again a spare."""
        if name in self.away:
            self.ready[name] = self.away.pop(name)
            self._on_trial.add(name)

    def recall(self) -> None:
        """Let the hosts that are set aside come back."""
        self.away.update(self.aside)
        self.aside.clear()

    def confirm(self, hosts: Iterable[Host]) -> None:
        """Take note that ranks on these hosts have completed a snapshot."""
        self._on_trial.difference_update(host.name for host in hosts)
        self._has_progressed = True

    def acquit(self) -> None:
        """Take note that the program is the cause of other results, and clear the hosts that were suspected."""
        self.compares_cores = False
        self._clear(self._dissents)
        self._dissents.clear()

    def _clear(self, names: Iterable[str]) -> None:
        """Make those of some hosts spares that were set aside for a fault of the program."""
        self.ready.update({name: self.aside.pop(name) for name in names if name in self.aside})

    def blame(self, failure: Failure, ranks: int, is_last_try: bool) -> str:
        """Deal with the hosts of a crash, or of wrong numbers, among so many `ranks`. Return what a line is to add.

        `is_last_try`: the job ends now unless a host is left out.
        """
        if failure.cause in (Cause.DIED, Cause.BROKEN) and failure.hosts:
            return self._blame_crash(failure, is_last_try)
        if failure.cause in (Cause.WRONG_BITS, Cause.WRONG_CORE, Cause.OTHER_RESULTS) and failure.hosts:
            return self._blame_numbers(failure, ranks)
        return ""

    def _blame_crash(self, failure: Failure, is_last_try: bool) -> str:
        """Move a host at its second crash, and do without it at the third; unless the crashes follow a rank."""
        name = failure.hosts[0]
        last, self._last_crash = self._last_crash or failure, failure
        has_moved = last.hosts[0] != name and self._crashes[last.hosts[0]] > 1
        if has_moved and failure.ranks and (last.cause, last.ranks) == (failure.cause, failure.ranks):
            self._faulty_ranks.update(failure.ranks)
            self._clear(last.hosts)
        if self._has_progressed:  # then only crashes in a row add up
            self._crashes = Counter({name: self._crashes[name]})
        self._has_progressed = False
        self._crashes[name] += 1
        may_be_chance = self._crashes.total() - self._crashes[name] == 1  # a single crash elsewhere proves little
        if not self._faulty_ranks.isdisjoint(failure.ranks) and not (is_last_try and may_be_chance):
            return ""
        worst = max((one for one in self._crashes if one in self.ready), key=self._crashes.__getitem__)
        if self._crashes[worst] >= CRASHES - is_last_try and self._set_aside([worst]):
            return f"; {worst} is left out, since ranks have failed there {self._crashes[worst]} times"
        if self._crashes[name] > 1 or failure.cause is Cause.BROKEN:
            self.move(name)
        return ""

    def _blame_numbers(self, failure: Failure, ranks: int) -> str:
        """Find out whether a difference follows the hosts or the ranks: first move the hosts, then do without them."""
        cause, _, hosts, differing = failure
        last, self._last_dissent = self._last_dissent, failure
        has_progressed, self._has_progressed = self._has_progressed, False
        if cause is not Cause.WRONG_BITS and last is not None and last.cause is Cause.OTHER_RESULTS:
            is_same_difference = not has_progressed or not set(differing).isdisjoint(last.ranks)
            if is_same_difference and not set(hosts) <= set(last.hosts):
                return self._acquit_aloud()
        earlier = [self._dissents.get(name) for name in hosts]
        self._dissents |= dict.fromkeys(hosts, (differing, ranks))
        follows = all(one is not None and one[1] == ranks and set(one[0]).isdisjoint(differing) for one in earlier)
        is_pair_again = cause is Cause.WRONG_BITS and len(hosts) > 1 and all(earlier)
        if cause is Cause.WRONG_CORE or follows or is_pair_again:
            self._last_dissent = None
            for name in hosts:
                self.leave_out(name)
            return "".join(f"; {name} is left out for good" for name in hosts)
        if not all(earlier):
            for name in hosts:
                self.move(name)
            return ""
        if self._set_aside(hosts):  # the launcher has given them the same ranks
            return f"; {', '.join(hosts)} is left out, unless the difference comes again without it"
        return self._acquit_aloud() if cause is Cause.OTHER_RESULTS else ""

    def _acquit_aloud(self) -> str:
        self.acquit()
        return "; the model may depend on the rank, so cores are no longer compared"

    def _set_aside(self, names: Sequence[str]) -> bool:
        """Do without some hosts if the others suffice. Return whether they do."""
        if not self.fitting(self.ready.total() - sum(self.ready[name] for name in names)):
            return False
        self.aside.update({name: self.ready.pop(name) for name in names if name in self.ready})
        return True
