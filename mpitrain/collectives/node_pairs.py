"""The steps of the hierarchical all-to-all: one message from each node to each other node.

For each *shift* k, a node sends to the node k places on, and receives from the node k places back. The ranks of a node
serve the shifts in rotation. A *turn* has as many shifts as the largest node has ranks, and three steps:

    gather     each rank gives each server its row: its blocks for the node to which that server sends
    exchange   a server sends the rows of its node's ranks in one message, and receives another node's rows
    hand out   it gives each rank of its node one block of each row

    ranks_per_node=2, 6 ranks    rank 0 gathers in.2-3 of ranks 0 and 1 for rank 2; rank 1 gathers in.4-5 for rank 5

Blocks that stay in the node travel with the first gather. Gathered rows wait in the part of the output that is not
filled yet, as far as they fit. Received rows lie in scratch, which every turn uses again. So with m nodes of q ranks, a
server needs q * q blocks of scratch if m >= q, and less than twice that if not. A node of one rank needs none.
"""

from collections.abc import Iterator, Sequence

from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Chunks, Copy, Move, Send, Step


def shifts_by_turn(nodes: Sequence[range]) -> list[range]:
    """Return the shifts of each turn. The short turn comes first, so that each has much of the output free.

    A single node has one turn without shifts.
    """
    widest = max(map(len, nodes))
    return [range(max(1, stop - widest), stop) for stop in reversed(range(len(nodes), 1, -widest))] or [range(1, 1)]


def server(node: range, shift: int) -> int:
    """Return the rank of `node` that sends and receives for this shift."""
    return node[(shift - 1) % len(node)]


def exchange(rank: int, nodes: Sequence[range], outlined: bool = False) -> Iterator[Step]:
    """Yield the steps of `rank`. Input chunk d is the block for rank d; output chunk s is the block from rank s.

    `outlined` steps have the right messages, but not the right chunks: they serve to predict a time.
    """
    number = next(number for number, node in enumerate(nodes) if rank in node)
    for shifts in shifts_by_turn(nodes):
        turn = _Turn(rank, nodes, number, shifts)
        last = turn.hand_out_in_outline() if outlined else turn.hand_out()
        yield from (step for step in (turn.gather(), turn.exchange(), last) if any(step))


class _Room:
    """Finds places for rows: in the `free` ranges of the output, or in scratch."""

    def __init__(self, free: Sequence[range]):
        self._free, self._used = list(free), 0

    def anywhere(self, length: int) -> Chunks:
        for at, free in enumerate(self._free):
            if len(free) >= length:
                self._free[at] = free[length:]
                return OUTPUT[free.start : free.start + length]
        return self.in_scratch(length)

    def in_scratch(self, length: int) -> Chunks:
        self._used += length
        return SCRATCH[self._used - length : self._used]


class _Turn:
    """One turn of a rank of node `number`."""

    def __init__(self, rank: int, nodes: Sequence[range], number: int, shifts: range):
        node = nodes[number]
        self.rank, self.node, self.is_first = rank, node, shifts.start == 1
        self.targets = {shift: nodes[(number + shift) % len(nodes)] for shift in shifts}
        self.sources = {shift: nodes[(number - shift) % len(nodes)] for shift in shifts}
        self.served: dict[int, list[int]] = {mate: [] for mate in node}
        for shift in shifts:
            self.served[server(node, shift)].append(shift)
        # Each rank begins with its right neighbour, so that no port gets all messages at once.
        self.mates = [*range(rank + 1, node.stop), *range(node.start, rank)]

        # Nothing has come yet from the nodes after this one, up to the turn's first source.
        stop = nodes[(number - shifts.start) % len(nodes)].stop
        room = _Room([range(node.stop, stop)] if stop > node.stop else [range(node.stop, nodes[-1].stop), range(stop)])
        self.outbox: dict[int, dict[int, Chunks]] = {}  # by shift, the row of each rank of this node
        self.inbox: dict[int, dict[int, Chunks]] = {}  # by shift, the row of each rank of the source
        for shift in self.served[rank]:
            self.outbox[shift] = {
                mate: self._own_row(shift) if mate == rank else room.anywhere(len(self.targets[shift])) for mate in node
            }
            self.inbox[shift] = {
                source: room.in_scratch(len(node)) if self.mates else OUTPUT[source] for source in self.sources[shift]
            }

    def _own_row(self, shift: int) -> Chunks:
        return INPUT[self.targets[shift].start : self.targets[shift].stop]

    def gather(self) -> Step:
        given = {mate: [self._own_row(shift) for shift in self.served[mate]] for mate in self.mates}
        taken = {mate: [rows[mate] for rows in self.outbox.values()] for mate in self.mates}
        if self.is_first:
            for mate in self.mates:
                given[mate].append(INPUT[mate])
                taken[mate].append(OUTPUT[mate])
        return self._within_node(given, taken)

    def exchange(self) -> Step:
        return Step(
            send=[Send(server(self.targets[shift], shift), [*rows.values()]) for shift, rows in self.outbox.items()],
            recv=[Copy(server(self.sources[shift], shift), [*rows.values()]) for shift, rows in self.inbox.items()],
            local=[Move(INPUT[self.rank], OUTPUT[self.rank])] if self.is_first else [],
        )

    def hand_out(self) -> Step:
        if not self.mates:
            return Step()
        rows = {source: row for rows in self.inbox.values() for source, row in rows.items()}
        given = {mate: [SCRATCH[row.start + at] for row in rows.values()] for at, mate in enumerate(self.node)}
        taken = {
            mate: [OUTPUT[source] for shift in shifts for source in self.sources[shift]]
            for mate, shifts in self.served.items()
        }
        return self._within_node(given, taken)._replace(local=tuple(map(Move, given[self.rank], taken[self.rank])))

    def hand_out_in_outline(self) -> Step:
        """Return what `hand_out` does, with one range for each message."""
        if not self.mates:
            return Step()
        counts = {mate: sum(len(self.sources[shift]) for shift in shifts) for mate, shifts in self.served.items()}
        taken = {mate: [OUTPUT[0:count]] if count else [] for mate, count in counts.items()}
        own = taken[self.rank]
        return self._within_node(dict.fromkeys(self.mates, own), taken)._replace(local=tuple(map(Move, own, own)))

    def _within_node(self, given: dict[int, list[Chunks]], taken: dict[int, list[Chunks]]) -> Step:
        """Return a step with one message to each rank that is given chunks, and one from each that has some."""
        return Step(
            send=[Send(mate, given[mate]) for mate in self.mates if given[mate]],
            recv=[Copy(mate, taken[mate]) for mate in reversed(self.mates) if taken[mate]],
        )
