"""What `mpitrain run` knows of its ranks, and what follows from it: which host is lost, and the job's exit code.

Pure bookkeeping. It gets the lines of lifeline.py, and a `tick` for each second in which `run` itself was running: so
the time for which a job is suspended does not count as silence. No line and no tick costs more in a larger job.
"""

import os
import signal
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import NamedTuple

from mpitrain.base.messages.rank_names import numbered
from mpitrain.launch.environment import extra_start_seconds
from mpitrain.launch.hosts import Host
from mpitrain.launch.times import TIMES

HOST_LOST = os.EX_UNAVAILABLE
"""69: the exit code of a job that has lost a host. A batch script may start it again, on other nodes."""


ASKED = 256
"""How many nodes are asked for a sign of life in one second. If there are more, they take turns."""

NEWS = ("fit", "opened", "trains", "closed", "progress", "snapshot", "acquitted")
"""The words of lifeline.py that matter beyond one start of the ranks."""

DROPPED = "dropped"
"""Stands for the last word of a connection that was closed without one: the sentry was killed, too."""


class Expected(NamedTuple):
    """The job that was asked for.

    Attributes:
        ranks: Their number.
        hosts: Those of --hosts.
        hostnames: What each of these calls itself, by its name there.
        per_node: The ranks on each node, if that was asked for.
        scheduler: "srun" if that is the launcher, "slurm" for another one in a SLURM job, else "".
        silence: Seconds without an answer after which a host is lost.
        unwatched: The names of those `hosts` that cannot reach `run`, so that their ranks will not call.
        outside: Whether no rank may run beside `run`, as with a host file, or after `salloc` on a login node.
        frozen: Under --survive, the seconds after which a rank is frozen; else None.
        is_program: Whether the ranks run a user's program, and no command of ours.
    """

    ranks: int
    hosts: Sequence[Host] = ()
    hostnames: Mapping[str, str] = {}
    per_node: int | None = None
    scheduler: str = ""
    silence: int = TIMES.silence
    unwatched: Sequence[str] = ()
    outside: bool = False
    frozen: int | None = None
    is_program: bool = False

    @property
    def survives(self) -> bool:
        """Return whether the job has --survive."""
        return self.frozen is not None

    @property
    def callers(self) -> int:
        """Return the number of ranks that are expected to call."""
        unwatched = set(self.unwatched)
        return self.ranks - sum(host.ranks for host in self.hosts if host.name in unwatched)


class Node(NamedTuple):
    """Where a rank runs: the name that its host gives itself, and the process number of the launcher's daemon there."""

    hostname: str
    daemon: int


@dataclass
class Member:
    """A rank: what it has `said`, its exit `code`, its sentry's last word, and the tick of the latest line."""

    rank: int
    node: Node
    heard: int
    said: set[str] = field(default_factory=set)
    code: int | None = None
    last_word: str = ""

    @property
    def finished(self) -> bool:
        """Whether its program has come to an end of its own. After the end of MPI that may be `os._exit` or `os.exec`,
        of which only the daemon knows the exit code."""
        return self.code is not None or ("finalized" in self.said and self.last_word == "ended")


@dataclass
class Crew:
    """The ranks of one node.

    Attributes:
        members: All of them.
        living: Those whose sentries have not said their last word; the first is asked next.
        asked: The tick of the first question since the node's latest line; None if there has been none.
    """

    members: list[Member] = field(default_factory=list)
    living: OrderedDict[int, None] = field(default_factory=OrderedDict)
    asked: int | None = None


class Verdict(NamedTuple):
    """The exit code of `run`, and its line, if it has one to say."""

    code: int
    line: str = ""


class Cause(Enum):
    """What has failed. Ranks name causes by these values."""

    LOST = "lost"  # a host
    UNSTARTED = "unstarted"  # perhaps one of some hosts, on which no rank has started
    CUT = "cut"  # the link between two hosts that live
    DIED = "died"  # a rank, which was killed or frozen
    BROKEN = "here"  # a part of a rank's host, such as a GPU
    BROKEN_ELSEWHERE = "elsewhere"  # a part of some host
    DOUBTFUL = "doubtful"  # perhaps nothing: the error may be the program's
    DISK = "disk"  # which is full, or absent
    WRONG_BITS = "bits"  # a replica differs from the others
    WRONG_CORE = "core"  # a rank computes other numbers than the others
    OTHER_RESULTS = "results"  # the same, but the program's code may be the cause


class Failure(NamedTuple):
    """A failure of the machine: its cause, a line about it, the `hosts` by the user's names, and their `ranks`."""

    cause: Cause
    line: str
    hosts: Sequence[str] = ()
    ranks: Sequence[int] = ()


class Roll:
    """The ranks of one start of a job.

    Attributes:
        verdict: Set once the ranks have to be ended, whatever their launcher does.
        failure: The first failure of the machine, unless the program had an error of its own before.
        doubt: The place and the line of the program's first error, if a machine may have caused that.
        restarts: Whether the ranks would be started again after that.
        needed: The most seconds that a rank has asked for, to save after a signal.
        news: The first word and the rest of each line that is among the `NEWS`. policy.py takes them.
    """

    def __init__(self, expected: Expected):
        self.expected = expected
        self._callers = expected.callers
        self._host_of_rank = [host.name for host in expected.hosts for _ in range(host.ranks)]
        self._aliases: dict[str, list[str]] = {}
        for name, hostname in expected.hostnames.items():
            self._aliases.setdefault(hostname, []).append(name)
        self.launcher: Node | None = None  # the ranks of this node are children of the launcher itself
        self.launcher_has_ended = False
        self.members: dict[int, Member] = {}
        self.verdict: Verdict | None = None
        self.failure: Failure | None = None
        self.doubt: tuple[str, str] | None = None
        self.restarts = self._has_error = self._was_ended = False
        self.news = deque[tuple[str, str]]()
        self._waiting = Counter[str]()  # the ranks that wait for long, by the name of their host
        self._all_waiting = 0
        self._still: dict[int, int] = {}  # the tick since which a rank has had no time on a CPU; the oldest first
        self.now = self.needed = 0
        self.silence = 0  # the longest that the latest tick has seen, in seconds
        self._joined = self._pardoned = 0  # the ticks of the latest hello, and of the latest `pardon`
        self._started = False
        self._crews: dict[Node, Crew] = {}
        self._turns = OrderedDict[Node, Crew]()  # those with living sentries; the first is asked next
        self._gone: list[Member] = []  # in the order of their last words
        self._failed: list[Member] = []  # those of them that end the job

    def expect_no_more(self) -> None:
        """Leave the ranks that have not called yet to the launcher, since `run` may have no room for them."""
        self._callers = min(self._callers, len(self.members))

    def pardon(self) -> None:
        """Forget all silence so far: the ranks are suspended."""
        self._pardoned = self.now

    @property
    def round_seconds(self) -> int:
        """Return the seconds after which every node has had another turn, beyond those of a small job."""
        return 2 * (len(self._crews) // ASKED)

    @property
    def hostnames(self) -> set[str]:
        """Return the names that the hosts of the ranks give themselves."""
        return {node.hostname for node in list(self._crews)}

    @property
    def is_doomed(self) -> bool:
        """Return whether the ranks are to be killed at once, since others will take their place."""
        return self.restarts and (self.failure is not None or self.verdict is not None)

    @property
    def has_living_ranks(self) -> bool:
        """Return whether a rank may still live on a host that is not silent."""
        return any(crew.asked is None or crew.asked >= self.now - 1 for crew in self._turns.values())

    def join(self, rank: int, node: Node) -> None:
        """Note a rank's hello. After the last one, check where all of them run."""
        if rank in self.members:  # processes that believe to be the same rank count as one
            return
        member = self.members[rank] = Member(rank, node, self.now)
        crew = self._turns[node] = self._crews.setdefault(node, Crew())
        crew.members.append(member)
        crew.living[rank] = crew.asked = None
        self._joined = self.now
        if len(self.members) == self.expected.ranks and (fault := self._misplacement()):
            self._decide(2, fault)

    def hear(self, rank: int, line: str) -> None:
        """Note a line of a rank or of its sentry."""
        member = self.members[rank]
        if member.last_word:
            return
        word, _, rest = line.partition(" ")
        member.heard = self.now
        self._crews[member.node].asked = None
        member.said.add(word)
        self._started |= word == "started"
        if word == "exit":
            member.code = int(rest)
            self._note_exit(member)
        elif word in ("ended", "orphaned", "swept", DROPPED):
            member.last_word = word
            self._note_end(member)
        elif word == "needs":
            self.needed = max(self.needed, int(rest))
        elif word == "failed":
            self._has_error = True
        elif self.expected.survives:
            self._hear_under_survive(member, word, rest)

    def _hear_under_survive(self, member: Member, word: str, rest: str) -> None:
        if word == "still":
            self._still[member.rank] = self.now
        elif word == "moves":
            self._still.pop(member.rank, None)
        elif word in ("waits", "works"):
            self._waiting[self._names(member.node)[0]] += 1 if word == "waits" else -1
            self._all_waiting += 1 if word == "waits" else -1
        elif word == "wrong":
            cause, numbers, line = rest.split(" ", 2)
            ranks = [*map(int, numbers.split(","))]
            nodes = {self.members[rank].node for rank in ranks if rank in self.members}
            self.fail(Failure(Cause(cause), line, sorted({self._names(node)[0] for node in nodes}), ranks))
        elif word == "broken":
            cause, _, line = rest.partition(" ")
            self._note_death(member, f"has failed: {line}", Cause(cause))
        else:
            self._hear_of_training(word, rest)

    def _hear_of_training(self, word: str, rest: str) -> None:
        if word == "fit":
            self.restarts = True
        if word == "doubtful" and self.doubt is None and not self._has_error:
            place, _, line = rest.partition(" ")
            self.doubt = place, line
        if word in NEWS:
            self.news.append((word, rest))

    def hear_journal(self, lines: Iterable[str]) -> None:
        """Note what ranks without a connection have written."""
        for word, _, rest in (line.partition(" ") for line in lines):
            if word == "broken" and not self._has_error:
                cause, _, line = rest.partition(" ")
                self.failure = self.failure or Failure(Cause(cause), f"a rank has failed: {line}")
            elif word in ("failed", "exit") and rest != str(128 + signal.SIGTERM):
                self._has_error = True
                if self.failure is not None and self.failure.cause is Cause.DIED:  # the launcher has killed the others
                    self.failure = None
            self._hear_of_training(word, rest)

    def has_unseen_death(self, code: int) -> bool:
        """Return whether a launcher's exit `code` must stand for the death of a rank that had no connection."""
        return self.lacks_ranks and not self._has_error and code not in (0, 1, 2, os.EX_TEMPFAIL)

    def is_stalled(self, hosts: Iterable[str], wholly: bool) -> bool:
        """Return whether ranks on all these `hosts` have long waited for others; if `wholly`, all ranks of the job."""
        if not self._started:
            return bool(self.members) and self.now - self._joined > self._start_seconds
        return all(self._waiting[host] for host in hosts) and (not wholly or self._all_waiting >= len(self.members))

    @property
    def lacks_ranks(self) -> bool:
        """Whether some ranks have not called, as behind a firewall."""
        return len(self.members) < self.expected.ranks

    def fail(self, failure: Failure) -> None:
        """End the ranks over a `failure`, unless they are ending already."""
        if not self.is_doomed:
            self.failure = failure
            self._decide(1, failure.line)

    def _note_exit(self, member: Member) -> None:
        self._still.pop(member.rank, None)
        if member.code and "failed" in member.said and not self._started:  # it has no MPI with which to end the job
            self._decide(member.code, "")
        if member.code == 128 + signal.SIGTERM:
            self._was_ended = True
        elif member.code or "finalized" not in member.said:
            self._has_error = True

    def _note_death(self, member: Member, what: str, cause: Cause = Cause.DIED) -> None:
        """Note what became of a rank as the failure, unless it follows from an earlier one, or from an error."""
        if self.failure is None and self.verdict is None and not self._has_error:
            is_here = cause in (Cause.DIED, Cause.BROKEN)
            named = f"rank {member.rank} on host {self._name(member.node)} {what}" if is_here else f"a rank {what}"
            self.failure = Failure(cause, named, self._names(member.node)[:1], [member.rank])

    def _note_end(self, member: Member) -> None:
        crew = self._crews[member.node]
        del crew.living[member.rank]
        if not crew.living:
            del self._turns[member.node]
        # SLURM kills all processes of a step that ends, so there a dropped connection may only be a consequence.
        swept = self.expected.scheduler == "srun" or (self.expected.scheduler and self._failed)
        if member.node != self.launcher:
            if member.last_word == "orphaned":
                self._lose(member.node, "the launcher's daemon there has ended")
            elif member.last_word == DROPPED and not swept and self._is_wiped_out(member.node):
                self._lose(member.node, "its processes were killed")
        self._gone.append(member)
        self._still.pop(member.rank, None)
        if not member.finished:
            self._failed.append(member)
            self._note_death(member, "has died")

    def _is_wiped_out(self, node: Node) -> bool:
        """Return whether no sentry of a node is left, and one has been killed in the midst of its rank's work."""
        if node in self._turns:
            return False
        there = self._crews[node].members
        killed = any(one.last_word == DROPPED and one.code is None for one in there)
        return killed and all(one.last_word == DROPPED or one.finished for one in there)

    def _first_victim(self) -> Node | None:
        """Return the node that was wiped out before any other rank failed, if all other sentries have outlived their
        ranks. That was not the end of a step, at which SLURM kills the processes of all nodes."""
        if not self._failed or (node := self._failed[0].node) == self.launcher or not self._is_wiped_out(node):
            return None
        others = [one for one in self.members.values() if one.node != node]
        return node if others and all(one.last_word == "ended" for one in others) else None

    def tick(self) -> list[int]:
        """Let a second pass. Return the ranks whose sentries are to be asked for a sign of life."""
        self.now += 1
        turn = list(islice(self._turns, ASKED))
        self._check_silence(turn)
        if not self.launcher_has_ended:
            self._check_progress()
        return [self._ask(node) for node in turn]

    def _ask(self, node: Node) -> int:
        """Return the rank that answers for a node this time, and send both to the end of their queues."""
        crew = self._turns[node]
        rank = next(iter(crew.living))
        crew.living.move_to_end(rank)
        self._turns.move_to_end(node)
        crew.asked = self.now if crew.asked is None else crew.asked
        return rank

    def _check_silence(self, nodes: Sequence[Node]) -> None:
        """Lose the one of these nodes that has been silent for the longest time, if that is too long."""
        since = {node: asked for node in nodes if (asked := self._turns[node].asked) is not None}
        first = min(since, key=since.__getitem__, default=None)
        self.silence = 0 if first is None else self.now - max(since[first], self._pardoned)
        limit = TIMES.ending if self._failed or self.launcher_has_ended else self.expected.silence
        if first is not None and self.silence >= limit:
            self._lose(first, f"it has not answered for {self.silence} s")

    def _check_progress(self) -> None:
        """End a job whose ranks outlive a failed one for too long, or do not start."""
        if self._turns and self._failed and self.now - self._failed[0].heard > 2 * TIMES.ending + self.round_seconds:
            first = self._failed[0]
            if first.last_word != "ended":
                self._lose(first.node, "its processes were killed")
            self._decide(1, f"rank {first.rank} on host {self._name(first.node)} has died, so the job ends")
        if self._still and self.restarts and self.expected.frozen is not None:
            rank, since = next(iter(self._still.items()))
            is_silent = (asked := self._crews[self.members[rank].node].asked) is not None and asked < self.now - 2
            if self.now - max(since, self._pardoned) >= self.expected.frozen and not is_silent:
                self._note_death(self.members[rank], f"has been frozen for {self.now - since} s")
                self._decide(1, self.failure.line if self.failure else "")
        if self._lacks_hosts and self.now - self._joined > self._start_seconds:
            self._lose_unstarted(f" within {self.now - 1} s")

    @property
    def _start_seconds(self) -> int:
        return max(TIMES.start, self.expected.silence) + extra_start_seconds(self.expected.ranks)

    @property
    def _lacks_hosts(self) -> bool:
        """Whether the job of --hosts is still waiting for ranks to start."""
        return bool(self.expected.hosts) and not self._started and len(self.members) < self._callers

    @property
    def awaited_hosts(self) -> list[str]:
        """The hosts of --hosts for whose ranks the job is still waiting."""
        return self._unstarted() if self._lacks_hosts else []

    @property
    def is_over(self) -> bool:
        """Whether all ranks have ended, so that the launcher has nothing left to do."""
        ranks = self.expected.ranks
        others_work = len(self.members) < ranks and (self._started or self._callers < ranks)
        return bool(self.members) and not self._turns and (not others_work or bool(self._failed))

    def conclude(self, code: int | None) -> Verdict:
        """Return the outcome of a job whose launcher has ended with `code`; None if it had to be ended."""
        if victim := self._first_victim():  # the others may have failed over its loss, with any exit code
            self._lose(victim, "its processes were killed")
        if self.verdict is not None:
            return self.verdict
        if self._was_ended and self.failure is None and not self._has_error:
            self.failure = Failure(Cause.DIED, "the ranks have got SIGTERM")
        members = list(self.members.values())
        own = next((one.code for one in (*self._gone, *members) if one.code), 0)
        saved = any("saved" in one.said and ("finalized" in one.said or one.finished) for one in members)
        if saved and not own and code == 1:  # so Open MPI ends a job in which others wait for a rank that has saved
            return Verdict(os.EX_TEMPFAIL)
        if code and not own and self._lacks_hosts:  # the launcher has said why, which may be any mistake
            line = f"the launcher has failed, and no rank has started on {', '.join(self._unstarted())}"
            self.failure = self.failure or Failure(Cause.UNSTARTED, line, self._unstarted())
            return Verdict(code, line)
        if code or own:
            return Verdict(code or own, self._killed(code or 0))
        if code == 0 and self._callers and not (members or self.expected.hosts):
            return self._conclude_unheard()
        if self._is_finished(trusted=code is not None):
            return Verdict(os.EX_TEMPFAIL * saved)
        if suspect := next((one for one in self._gone if one.last_word != "ended" and one.node != self.launcher), None):
            self._lose(suspect.node, "its processes were killed")
        elif self._lacks_hosts:
            self._lose_unstarted("")
        unfinished = sorted(set(range(self.expected.ranks)) - {one.rank for one in members if one.code is not None})
        return self.verdict or Verdict(1, f"the launcher has ended before the end of {numbered(unfinished)}")

    def _conclude_unheard(self) -> Verdict:
        """Return the outcome of a job without --hosts whose launcher says 0, though no rank has called.

        No firewall stops a rank on the host of `run`, so where that has ranks, none has started. But srun knows.
        """
        if self.expected.outside or self.expected.scheduler == "srun":
            return Verdict(0, "no rank has reached `mpitrain run`, so exit code 0 is only the word of the launcher")
        return Verdict(1, "the launcher has ended, but no rank has reported its start")

    def _is_finished(self, trusted: bool) -> bool:
        """Return whether the work is done. `trusted`: the launcher has heard the ranks' exit codes, and says 0."""
        members = self.members.values()
        if not members:
            return trusted and self._callers == 0
        if trusted and self.expected.scheduler == "srun":  # it knows, and it may kill a sentry before its last word
            return all(one.code is not None or "finalized" in one.said for one in members)
        if not all(one.finished if trusted else one.code is not None for one in members):
            return False
        # Ranks that could not reach us have finished if another one has met them at the end of MPI.
        vouched = trusted and any("finalized" in one.said for one in members)
        return len(members) >= (self._callers if trusted else self.expected.ranks) or vouched

    def _killed(self, code: int) -> str:
        """Say who was killed, if the launcher's exit code tells of that."""
        several = len(self._crews) > 1
        where = f" on host {self._name(self._failed[0].node)}" if several and self._failed else ""
        return f"a rank was killed{where}" if code == 128 + 9 else ""

    def _decide(self, code: int, line: str) -> None:
        """Set the verdict, unless there is one: what goes wrong later is a consequence."""
        self.verdict = self.verdict or Verdict(code, line)

    def _lose(self, node: Node, why: str) -> None:
        if self.verdict is None:
            ranks = numbered(sorted(one.rank for one in self._crews[node].members))
            line = f"host {self._name(node)} was lost, with {ranks}: {why}"
            # Once a rank has died and the others are killed, launchers end their daemons in any order.
            is_first = self.failure is None or self.failure.cause is Cause.DIED
            if not self.is_doomed or (is_first and (not self._failed or self._failed[0].node == node)):
                self.failure = Failure(Cause.LOST, line, self._names(node)[:1])
                self._decide(HOST_LOST, line)

    def _names(self, node: Node) -> list[str]:
        """Return the hosts of --hosts that a node may be: by its hostname, or else by its first rank."""
        named = self._aliases.get(node.hostname, [])
        first = min(one.rank for one in self._crews[node].members)
        by_rank = self._host_of_rank[first : first + 1]
        return by_rank if by_rank and (not named or by_rank[0] in named) else named or [node.hostname]

    def _name(self, node: Node) -> str:
        """Return a node's name as the user has typed it, and its own name if that is another."""
        typed = self._names(node)[0]
        return typed if typed.split(".")[0] == node.hostname.split(".")[0] else f"{typed} ({node.hostname})"

    def _unstarted(self) -> list[str]:
        """Return the other hosts from which no rank has spoken. Open MPI starts none until all have answered."""
        there = {name for node in self._crews for name in self._names(node)[:1]}
        names = list(dict.fromkeys(host.name for host in self.expected.hosts))
        missing = [name for name in names if name not in there] or names
        own = None if self.launcher is None else self.launcher.hostname
        return [name for name in missing if self.expected.hostnames.get(name) != own] or missing

    def _lose_unstarted(self, when: str) -> None:
        first, *others = missing = self._unstarted()
        who = f"one of the hosts {', '.join(missing)}" if others else f"host {first}"
        line = f"{who} was lost: no rank has started there{when}"
        self.failure = self.failure or Failure(Cause.UNSTARTED, line, missing)
        self._decide(HOST_LOST, line)

    def _misplacement(self) -> str:
        """Say how the ranks are placed, if that is not as they were asked for; else return ""."""
        hosts, per_node = self.expected.hosts, self.expected.per_node
        by_node = Counter(self.members[rank].node for rank in sorted(self.members))
        found = Counter(one.node.hostname for one in self.members.values())
        if hosts:
            by_name = Counter(self._host_of_rank)
            asked = Counter(self.expected.hostnames.get(name, name) for name in by_name.elements())
            # A host may call itself otherwise in each login, as containers do: then only the numbers can be compared.
            renamed = found.keys() != asked.keys() and sorted(by_node.values()) == sorted(by_name.values())
            right = found == asked or renamed
            option = "--hosts " + ",".join(f"{host.name}:{host.ranks}" for host in hosts)
        else:
            right = per_node is None or per_node in (self.expected.ranks, max(by_node.values()))
            option = f"--ranks-per-node {per_node}"
        if right:
            return ""
        placed = ", ".join(f"{count} on {node.hostname}" for node, count in by_node.items())
        return (
            f"{option}: the launcher has placed the ranks otherwise ({placed}); look for a rank file, a host file or "
            f"a mapping in its variables and its files of settings"
        )
