"""Plan an allgather round by round: fill each port and link with chunks that their receivers lack.

In a round the ranks take turns. Each asks for one chunk. It chooses the chunk whose move most shortens the
way to the other ranks that lack it. So a narrow cut carries what is missing behind it, and nothing twice. Of the
neighbours that have the chunk, the least busy one sends it. A busy one may make room by leaving another chunk to a
third (an augmenting path). The round is over when nobody can get more.

Short rounds keep all links busy. Rounds without a limit are a breadth-first broadcast, which needs the fewest.

    Won et al., TACOS: topology-aware collective algorithm synthesizer, arXiv:2304.05301 (chunks matched to links)
    Zhao et al., Efficient direct-connect topologies for collective communications, arXiv:2202.03356 (breadth first)
"""

from collections import defaultdict, deque
from collections.abc import Iterator
from heapq import heappop, heappush
from math import inf

import numpy as np

from mpitrain.tools.synthesis.connections import SLACK, Connections

Round = dict[tuple[int, int], list[int]]
"""The chunks of each message, by its source and its target, in the order in which they leave."""


def spread(connections: Connections, pieces: int, limit: float, chunk_bytes: float) -> list[Round]:
    """Return the rounds of an allgather in which each rank receives each chunk once.

    Args:
        connections: the network.
        pieces: the number of chunks in each rank's block.
        limit: in a round, the betas of all chunks on a port or a link add up to no more. At least `needed_beta`.
        chunk_bytes: the size of a chunk. It decides whether a further message is worth its latency.
    """
    chunks = _Chunks(connections.distances, pieces)
    rounds = []
    while not chunks.held.all():
        rounds.append(_Planner(connections, chunks, limit, chunk_bytes).plan())
        chunks.deliver(rounds[-1])
    return rounds


class _Chunks:
    """Who holds which chunk, and the `worth[rank, chunk]` of bringing one there, given those that are under way."""

    def __init__(self, distances: np.ndarray, pieces: int):
        ranks = len(distances)
        owners = np.repeat(np.arange(ranks), pieces)
        self.held = np.arange(ranks)[:, None] == owners
        self.holders = [{int(owner)} for owner in owners]
        self.worth = np.zeros(self.held.shape)
        self._distances = distances
        self._nearest = np.full((len(owners), ranks), inf)
        self._tie = distances[distances > 0].min() / (4 * ranks)
        self._noise = np.random.default_rng(0).random(self._nearest.shape) * self._tie
        for chunk, owner in enumerate(owners):
            self.promise(int(owner), chunk)

    def promise(self, rank: int, chunk: int) -> None:
        """Record that a chunk is on its way to a rank. Of chunks that save equal distances, the rarer is worth more."""
        nearest = self._nearest[chunk]
        np.minimum(nearest, self._distances[rank], out=nearest)
        saved = np.maximum(nearest - self._distances, 0).sum(axis=1)
        self.worth[:, chunk] = (saved + self._tie * np.count_nonzero(nearest) + self._noise[chunk]) * (nearest > 0)

    def deliver(self, messages: Round) -> None:
        """Record that these messages have arrived."""
        for (_, target), chunks in messages.items():
            self.held[target, chunks] = True
            for chunk in chunks:
                self.holders[chunk].add(target)


class _Planner:
    """Plans one round."""

    def __init__(self, connections: Connections, chunks: _Chunks, limit: float, chunk_bytes: float):
        self._into, self._chunks, self._limit, self._chunk_bytes = connections.into, chunks, limit * SLACK, chunk_bytes
        self._load = defaultdict[int, float](float)
        self._senders = [set(own) for own in self._into]  # those who may have room for more
        self._offered = [self._held_by(senders) for senders in self._senders]
        self._asked: list[dict[int, list[int]]] = [{} for _ in self._into]

    def plan(self) -> Round:
        waiting = deque(np.argsort(self._chunks.held.sum(axis=1), kind="stable").tolist())
        while waiting:
            if self._ask(rank := waiting.popleft()):
                waiting.append(rank)
        return {(source, target): sorted(self._asked[target][source]) for source, target in self._in_order()}

    def _in_order(self) -> Iterator[tuple[int, int]]:
        """Yield the ends of each message as soon as its ports and links are free, so that few meet at one port."""
        free = defaultdict[int, float](float)
        waiting = sorted(
            (0.0, -len(chunks), (target - source) % len(self._into), source, target)
            for target, own in enumerate(self._asked)
            for source, chunks in own.items()
        )
        while waiting:
            hoped, negative_length, offset, source, target = heappop(waiting)
            uses = self._into[target][source].uses
            start = max(free[used] for used, _ in uses)
            if start > hoped:
                heappush(waiting, (start, negative_length, offset, source, target))
            else:
                free.update((used, start - negative_length * beta) for used, beta in uses)
                yield source, target

    def _held_by(self, ranks: set[int]) -> np.ndarray:
        return self._chunks.held[list(ranks)].any(axis=0)

    def _ask(self, rank: int) -> bool:
        """Add the best chunk that can still reach a rank. Return False if there is none."""
        while True:
            worth = self._chunks.worth[rank] * self._offered[rank]
            chunk = int(worth.argmax())
            if not worth[chunk]:
                return False
            ways = self._ways(rank, chunk)
            end, sender = min((self._end(source, rank), (source - rank) % len(self._into)) for source in ways)
            if end < inf:
                self._add(rank, (rank + sender) % len(self._into), ways)
                self._chunks.promise(rank, chunk)
                return True
            self._senders[rank] -= ways.keys()
            self._offered[rank] = self._held_by(self._senders[rank])

    def _ways(self, rank: int, chunk: int) -> dict[int, tuple[int, int | None]]:
        """Return all who could send one chunk more so that `chunk` arrives: which one, and whom they relieve of it."""
        holders, asked = self._chunks.holders, self._asked[rank]
        ways: dict[int, tuple[int, int | None]] = dict.fromkeys(self._senders[rank] & holders[chunk], (chunk, None))
        others, reached = self._senders[rank].difference(ways), list(ways)
        for source in reached:
            for moved in asked.get(source, ()) if others else ():
                if found := others & holders[moved]:
                    ways.update(dict.fromkeys(found, (moved, source)))
                    others -= found
                    reached += found
        return ways

    def _end(self, source: int, target: int) -> float:
        """Return how late one more chunk would arrive from `source`; infinity if there is no room for it."""
        alpha, uses = self._into[target][source]
        load = max([self._load[used] + beta for used, beta in uses])
        if load > self._limit:
            return inf
        return load * self._chunk_bytes + (0 if source in self._asked[target] else alpha)

    def _add(self, rank: int, source: int, ways: dict[int, tuple[int, int | None]]) -> None:
        for used, beta in self._into[rank][source].uses:
            self._load[used] += beta
        asked = self._asked[rank]
        while True:
            chunk, relieved = ways[source]
            asked.setdefault(source, []).append(chunk)
            if relieved is None:
                return
            asked[relieved].remove(chunk)
            source = relieved
