"""Which rows of an axis each rank holds, and how it gets rows of the others.

An axis of any length is cut evenly, as `share` cuts samples. So arrays of one length always meet in equal ranges. A
rank may have no rows.

All that moves rows is one exchange. The caller describes a new axis by the rows of the old one, and says which part
of that each rank needs. For a periodic convolution of width 3, with 9 rows on 3 ranks:

    old axis      0 1 2 | 3 4 5 | 6 7 8
    new axis    8 0 1 2   3 4 5   6 7 8 0        three segments: 8, then 0 to 8, then 0
    rank 1            2   3 4 5   6              its slab, and a halo of one row on each side

A halo may reach over several ranks. The backward sends the gradient of each row to its owner, which adds it.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.data import share
from mpitrain.ops.tape.primitive import primitive
from mpitrain.ops.tape.rules.indexing import along
from mpitrain.ops.tape.tape import Pull
from mpitrain.ops.tape.traced import any_traced, constant, plain
from mpitrain.world import Work, World

HALO = 2
"""The tag of the messages."""


class Segment(NamedTuple):
    """So many `rows` of a new axis: those of the old one from `first` on, `step` apart. None: they are a constant."""

    rows: int
    first: int | None = 0
    step: int = 1


Needs = Callable[[np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray]]
"""Takes where the results of all ranks start and stop, and returns that for the rows that they need. It is hashable."""


def padded(length: int, before: int, after: int, mode: str = "constant") -> tuple[Segment, ...]:
    """Return the segments of an axis as `np.pad` extends it: by "constant", "wrap", "reflect", "symmetric", "edge"."""
    if mode == "constant":
        return Segment(before, None), Segment(length), Segment(after, None)
    return (
        *_segments(range(-before, 0), length, mode),
        Segment(length),
        *_segments(range(length, length + after), length, mode),
    )


def _segments(positions: range, length: int, mode: str) -> list[Segment]:
    """Return the rows that stand at some `positions` beyond the ends of an axis."""
    period = max(1, {"wrap": length, "reflect": 2 * length - 2, "symmetric": 2 * length}.get(mode, 1))
    found: list[Segment] = []
    for position in positions:
        row = min(max(position, 0), length - 1) if mode == "edge" else position % period
        row = row if row < length else period - row - (mode == "symmetric")
        count, first, step = found[-1] if found else (0, 0, 0)
        assert first is not None
        if count and abs(new := step if count > 1 else row - first) == 1 and row == first + count * new:
            found[-1] = Segment(count + 1, first, new)
        else:
            found.append(Segment(1, row))
    return found


class Move(NamedTuple):
    """Some rows that travel between this rank and a `peer`: their place in this rank's array, and their number."""

    peer: int
    place: slice
    rows: int


class Route(NamedTuple):
    """One rank's part in an exchange.

    Attributes:
        held: The number of rows in its slab.
        wanted: The rows of the new axis that it gets.
        sent: What it gives of its slab, also to itself.
        received: Where the rows arrive among those that it gets.
        filled: The others among those, which are a constant.
    """

    held: int
    wanted: range
    sent: tuple[Move, ...]
    received: tuple[Move, ...]
    filled: tuple[slice, ...]

    def is_own(self, rank: int) -> bool:
        """Return whether the rows that a `rank` wants are exactly its slab."""
        whole = Move(rank, slice(0, self.held, 1), self.held)
        return len(self.wanted) == self.held and len(self.received) == 1 and whole in self.sent


def borders(length: int, size: int) -> np.ndarray:
    """Return where the slab of each rank begins, and at last `length`."""
    return np.arange(size + 1) * length // size


@lru_cache(maxsize=4096)
def route_of(
    rank: int, size: int, length: int, segments: tuple[Segment, ...], results: int, needs: Needs | None
) -> Route:
    """Work out what a rank sends and receives. See `Slabs.route`."""
    cuts, ends = borders(length, size), borders(results, size)
    starts, stops = (ends[:-1], ends[1:]) if needs is None else needs(ends[:-1], ends[1:])
    stops = np.where(ends[:-1] < ends[1:], stops, starts)
    wanted, offset = range(int(starts[rank]), int(stops[rank])), 0
    sent, received, filled = list[Move](), list[Move](), list[slice]()
    for count, first, step in segments:
        own = max(wanted.start - offset, 0), min(wanted.stop - offset, count)
        if first is None:
            filled += [slice(own[0] + offset - wanted.start, own[1] + offset - wanted.start)] * (own[0] < own[1])
        else:
            # The part of the segment that each rank holds
            low, high = (cuts[:-1], cuts[1:]) if step > 0 else (cuts[1:] - 1, cuts[:-1] - 1)
            low, high = (np.clip(-((first - cut) // step), 0, count) for cut in (low, high))
            for peer, start, stop in _overlaps(low, high, *own):
                received.append(
                    Move(peer, slice(start + offset - wanted.start, stop + offset - wanted.start), stop - start)
                )
            for peer, start, stop in _overlaps(starts - offset, stops - offset, low[rank], high[rank]):
                begin, end = (first + at * step - int(cuts[rank]) for at in (start, stop))
                sent.append(Move(peer, slice(begin, None if end < 0 else end, step), stop - start))
        offset += count
    return Route(int(cuts[rank + 1] - cuts[rank]), wanted, tuple(sent), tuple(received), tuple(filled))


def _overlaps(starts: np.ndarray, stops: np.ndarray, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
    """Yield each rank whose range overlaps `start:stop`, with the start and the stop of that overlap."""
    starts, stops = np.maximum(starts, start), np.minimum(stops, stop)
    for rank in np.flatnonzero(starts < stops).tolist():
        yield rank, int(starts[rank]), int(stops[rank])


def with_length(shape: tuple[int, ...], axis: int, length: int) -> tuple[int, ...]:
    """Return a shape with another length of one axis."""
    return *shape[:axis], length, *shape[axis + 1 :]


class Slabs:
    """The ranks of a `world` that share each field. `wait` waits for a message.

    Attributes:
        computed: Is told the operations of each layer.
    """

    def __init__(self, world: World, wait: Callable[[Work], Array] = lambda work: work.wait()):
        self.world, self.rank, self.size, self._wait = world, world.rank, world.size, wait
        self.computed: Callable[[float], None] = lambda flops: None

    def own(self, length: int) -> range:
        """Return the rows of an axis that this rank holds."""
        return share(length, self.rank, self.size)

    def counts(self, length: int) -> list[int]:
        """Return how many rows of an axis each rank holds."""
        return np.diff(borders(length, self.size)).tolist()

    def route(
        self, length: int, segments: tuple[Segment, ...], results: int | None = None, needs: Needs | None = None
    ) -> Route:
        """Return this rank's part in an exchange.

        Args:
            length: The length of the old axis.
            segments: The new axis.
            results: The length of a result that is computed from the new axis. Default: the new axis is the result.
            needs: Which rows of the new axis a slab of that result needs. An empty slab needs none.
        """
        results = sum(one.rows for one in segments) if results is None else results
        return route_of(self.rank, self.size, length, segments, results, needs)

    def fetch(self, x: Array, axis: int, route: Route, fill: Any = 0) -> Array:
        """Return the rows that this rank wants, given its slab `x`, plain or traced. Collective, as its backward is."""
        if any_traced(x):
            return _fetch(x, slabs=self, axis=axis, route=route, fill=fill)
        y = joined(plain(x), self.halos(plain(x), axis, route), axis, route, self.rank, fill)
        return y if plain(x) is x else constant(y)

    def halos(self, x: Array, axis: int, route: Route) -> list[Array]:
        """Send the rows of the slab `x` that other ranks want, and return those that come from them. Collective."""
        return self._exchange(x, axis, route.sent, route.received)

    def add_to_owners(self, dy: Array, axis: int, route: Route, dx: Array | None = None) -> Array:
        """Return the gradient of this rank's slab, given that of the fetched rows, or add it to `dx`. Collective."""
        if dx is None and route.is_own(self.rank) and len(route.sent) == 1:
            return dy
        arrived = iter(self._exchange(dy, axis, route.received, route.sent))
        own = (dy[along(axis, move.place)] for move in route.received if move.peer == self.rank)
        parts, whole = [(move, next(own if move.peer == self.rank else arrived)) for move in route.sent], None
        if dx is None:
            whole = next((part for move, part in parts if move.rows == route.held and move.place.step == 1), None)
            dx = empty(with_length(dy.shape, axis, route.held), dy.dtype, namespace(dy))
            dx[...] = 0 if whole is None else whole
        for move, part in parts:
            if part is not whole:
                rows = dx[along(axis, move.place)]
                rows += part
        return dx

    def _exchange(self, x: Array, axis: int, going: tuple[Move, ...], coming: tuple[Move, ...]) -> list[Array]:
        """Send some rows of `x` to other ranks, and return what comes from other ranks."""
        going, coming = (tuple(move for move in moves if move.peer != self.rank) for moves in (going, coming))
        buffers = [empty(with_length(x.shape, axis, move.rows), x.dtype, namespace(x)) for move in (*coming, *going)]
        works = []
        for number, (move, buffer) in enumerate(zip((*coming, *going), buffers, strict=True)):
            if buffer.size and number < len(coming):
                works.append(self.world.start_recv(_as_message(buffer), move.peer, HALO))
            elif buffer.size:
                buffer[...] = x[along(axis, move.place)]
                works.append(self.world.start_send(_as_message(buffer), move.peer, HALO))
        for work in works:
            self._wait(work)
        return buffers[: len(coming)]


def _as_message(buffer: Array) -> Array:
    """Return a contiguous array as bytes, which all worlds can send."""
    return buffer.reshape(-1).view(np.uint8)


def joined(x: Array, halos: list[Array], axis: int, route: Route, rank: int, fill: Any = 0) -> Array:
    """Return the rows that a `rank` wants, as a new array: from its slab `x`, its `halos`, and the constant `fill`."""
    y = empty(with_length(x.shape, axis, len(route.wanted)), x.dtype, namespace(x))
    own, arrived = (x[along(axis, move.place)] for move in route.sent if move.peer == rank), iter(halos)
    for move in route.received:
        y[along(axis, move.place)] = next(own if move.peer == rank else arrived)
    for place in route.filled:
        y[along(axis, place)] = fill
    return y


def _compute_fetch(x: Array, slabs: Slabs, axis: int, route: Route, fill: Any) -> Array:
    return joined(x, slabs.halos(x, axis, route), axis, route, slabs.rank, fill)


def _fetch_rule(y: Array, x: Array, fill: Any, **options: Any) -> Pull:
    return lambda dy: _add_to_owners(dy, **options)


def _add_to_owners_rule(y: Array, x: Array, **options: Any) -> Pull:
    return lambda dy: _fetch(dy, fill=0, **options)


_fetch = primitive(_compute_fetch, (_fetch_rule,), shared=True)
_add_to_owners = primitive(
    lambda dy, slabs, **options: slabs.add_to_owners(dy, **options), (_add_to_owners_rule,), shared=True
)
