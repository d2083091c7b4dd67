"""A survey: any ranks may begin it, all say what they know, and the lowest that answers announces a verdict.

The ranks form a binary tree in which each subtree is a range, so that ranks in the same state merge into few ranges:

    0 ─┬─ 1 ─┬─ 2        CALL      both ways along each edge: it wakes a rank, and shows that its sender is there
       │     └─ 3        ANSWER    upwards: the facts of a subtree, each with the ranks that state it
       └─ 4 ─┬─ 5        VERDICT   downwards
             └─ 6

So a rank sends at most 6 messages, and 4 on average, however many ranks begin at once.

A rank that does not call back is bypassed: its parent calls its children, and these call their next ancestor. A rank
without any ancestor that answers calls the ranks from 0 up, twice as many each time. If none below it answers, it is
the root. If a rank falls silent after its call, the round expires, and the next one bypasses that rank.

Nothing here knows MPI or a clock.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

Ranks = tuple[range, ...]
"""A set of ranks: ascending ranges that do not touch."""

Facts = Mapping[Any, Ranks]
"""For each fact, the ranks that state it."""

CALL, ANSWER, VERDICT = "call", "answer", "verdict"


class SurveyMessage(NamedTuple):
    kind: str
    round: int
    content: Any = None


def stated_by(rank: int, facts: Iterable[Hashable]) -> Facts:
    """Return the facts of one rank."""
    return dict.fromkeys(facts, (range(rank, rank + 1),))


def united(sets: Iterable[Ranks]) -> Ranks:
    """Return the union of sets of ranks."""
    union: list[range] = []
    for part in sorted((part for ranks in sets for part in ranks), key=lambda part: part.start):
        if union and part.start <= union[-1].stop:
            union[-1] = range(union[-1].start, max(union[-1].stop, part.stop))
        else:
            union.append(part)
    return tuple(union)


def merged(*parts: Facts) -> Facts:
    """Return the facts of all parts, each once."""
    sets: dict[Hashable, list[Ranks]] = {}
    for facts in parts:
        for fact, ranks in facts.items():
            sets.setdefault(fact, []).append(ranks)
    return {fact: united(ranks) for fact, ranks in sets.items()}


def of_type(facts: Facts, kind: type) -> Facts:
    """Return the facts of one class."""
    return {fact: ranks for fact, ranks in facts.items() if isinstance(fact, kind)}


def by_rank(facts: Facts) -> dict[int, Any]:
    """Return the fact of each rank, in the order of the ranks; each has stated at most one."""
    found = {rank: fact for fact, ranks in facts.items() for part in ranks for rank in part}
    return dict(sorted(found.items()))


def _subtrees(tree: range) -> list[range]:
    """Return the subtrees below the first rank of a tree."""
    middle = tree.start + 1 + len(tree) // 2
    return [part for part in (range(tree.start + 1, middle), range(middle, tree.stop)) if part]


class Survey:
    """One rank's part in the surveys of `size` ranks, which take place one round after the other.

    A rank is bypassed `step` seconds after it was called, and counts as silent after `patience` seconds.
    """

    def __init__(self, rank: int, size: int, send: Callable[[SurveyMessage, int], None], step: float, patience: float):
        self._rank, self._size, self._send, self._step, self._patience = rank, size, send, step, patience
        self.lifetime = 2 * patience + 4 * size.bit_length() * step
        self._tree = range(size)
        self._ancestors: list[int] = []
        while self._tree.start != rank:
            self._ancestors.insert(0, self._tree.start)
            self._tree = next(part for part in _subtrees(self._tree) if rank in part)
        self._join(0, 0.0)
        self._verdict: SurveyMessage | None = SurveyMessage(VERDICT, 0)  # None while a round is open

    def _join(self, number: int, now: float) -> None:
        self._round, self._begun, self._verdict = number, now, None
        self._called: dict[int, float] = {}  # and when
        self._heard: set[int] = set()
        self._answered: set[int] = set()
        self._answers: dict[int, Facts] = {}
        self._own: Facts | None = None
        self._upwards, self._next_try, self._is_root = self._lower_ranks(), now, self._rank == 0

    def is_busy(self, now: float) -> bool:
        """Return True if a round is open, and has not expired."""
        return self._verdict is None and now < self._begun + self.lifetime

    def begin(self, now: float) -> None:
        """Begin a round, unless one is under way."""
        if not self.is_busy(now):
            self._join(self._round + 1, now)

    def receive(self, message: SurveyMessage, peer: int, now: float) -> Any:
        """Take in a message. Return the verdict if it brings a new one, else None."""
        if message.round > self._round:
            self._join(message.round, now)
        if message.round < self._round or self._verdict is not None:
            if message.kind == CALL:  # of a rank that has slept through the round
                self._send(self._verdict or SurveyMessage(CALL, self._round), peer)
            return None
        if message.kind == VERDICT:
            self._called.pop(peer, None)
            self.announce(message.content)
            return message.content
        self._heard.add(peer)
        if message.kind == ANSWER:
            self._answers[peer] = message.content
        return None

    def advance(self, now: float, own_facts: Callable[[], Facts | None]) -> Facts | None:
        """Send what is due. On the root, return the facts of all ranks that answer, once it has them: it must then
        `announce` a verdict. `own_facts` returns None if this rank needs more time."""
        if not self.is_busy(now):
            return None
        if self._own is None:
            self._own = own_facts()
        above = {peer for peer in self._heard if peer < self._rank}
        if above:
            self._is_root = False
        elif not self._is_root and now >= self._next_try:
            peers = next(self._upwards, None)
            self._is_root, self._next_try = peers is None, now + self._step
            self._call(peers or (), now)
        if self._has_all_answers(now) and self._own is not None and (self._is_root or above - self._answered):
            facts = merged(self._own, *self._answers.values())
            if self._is_root:
                return facts
            for peer in above - self._answered:
                self._send(SurveyMessage(ANSWER, self._round, facts), peer)
            self._answered |= above
        self._call(self._heard - self._answered, now)
        return None

    def announce(self, verdict: object) -> None:
        """End the round, and send its verdict down the tree."""
        self._verdict = SurveyMessage(VERDICT, self._round, verdict)
        self._answers = {}
        for peer in self._called:
            if peer > self._rank or self._is_root:
                self._send(self._verdict, peer)

    def _call(self, peers: Iterable[int], now: float) -> None:
        for peer in peers:
            if peer not in self._called:
                self._called[peer] = now
                self._send(SurveyMessage(CALL, self._round), peer)

    def _lower_ranks(self) -> Iterator[list[int]]:
        """Yield the ranks to call, step by step, for as long as no lower rank is heard."""
        yield from ([ancestor] for ancestor in self._ancestors)
        for power in range(self._rank.bit_length()):
            lowest = range(min(self._rank, 2 << power))
            if peers := [peer for peer in lowest if peer not in self._called]:
                yield peers

    def _has_all_answers(self, now: float) -> bool:
        """Call the ranks that this one answers for. Return True if each has answered, or is silent."""
        trees, complete = [range(self._size) if self._is_root else self._tree], True
        while trees:
            tree = trees.pop()
            peer = tree.start
            if peer == self._rank:
                trees += _subtrees(tree)
            elif peer not in self._answers:
                self._call([peer], now)
                silence = 0.0 if peer in self._heard else now - self._called[peer]
                complete = complete and silence >= self._patience
                if silence >= self._step:
                    trees += _subtrees(tree)
        return complete
