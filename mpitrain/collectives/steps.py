"""The vocabulary in which every collective algorithm is written.

An algorithm is a pure function of (rank, size) that yields the steps of that rank's program:

    Step(send=[Send(right, 0)], recv=[Reduce(left, 3)])

A step is defined by its effect. Every send takes the value its chunks had *before* the step; what arrives is then
combined, in the listed order; the local actions come last, in the listed order. How an engine gets there is its own
affair. A step ends when all of its messages have left and arrived.

Data are cut into chunks, contiguous ranges of elements that need not be equally long and may be empty. Chunks live in
three spaces: what the caller gave (INPUT), what the caller gets (OUTPUT), and room for intermediate values (SCRATCH,
whose chunk j is as long as output chunk j modulo their number). Most programs work in place: input *is* output, and a
bare number or range names chunks of it. Messages from one rank to another match in order.

A message may hold several ranges of chunks: `Send(right, [range(5, 7), range(0, 2)])`. Its receiver lists as many. The
step keeps one entry for each range, and each entry but the first is `joined`: it travels with the entry before it. The
effect is that of separate messages. So only code that counts or shows messages needs `Step.outgoing` and `incoming`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from operator import index
from typing import Any, NamedTuple, TypeVar

__all__ = [
    "INPUT", "LEFT", "OUTPUT", "RIGHT", "SCRATCH", "Chunks", "Combine", "Copy", "Move", "Reduce", "Send", "Side",
    "Space", "Step",
]  # fmt: skip


def as_int(number: Any) -> Any:
    """Return an integer of any type, such as NumPy's, as Python's; anything else as it is."""
    try:
        return number if isinstance(number, int) else index(number)
    except TypeError:
        return number


class Space(Enum):
    """A memory that holds chunks: INPUT, OUTPUT or SCRATCH. `OUTPUT[2]` is one chunk, `SCRATCH[0:4]` four in a row."""

    INPUT = "in"
    OUTPUT = "out"
    SCRATCH = "scratch"

    __hash__ = object.__hash__  # that of Enum is written in Python, and chunks are keys wherever programs are followed

    def __getitem__(self, at: int | slice) -> "Chunks":
        if not isinstance(at, slice):
            return Chunks(self, index(at), index(at) + 1)
        if at.start is None or at.stop is None or at.step is not None or at.start >= at.stop:
            raise ValueError(f"chunks of {self.value}: expected [first:stop] with first < stop, found {at}")
        return Chunks(self, as_int(at.start), as_int(at.stop))


INPUT, OUTPUT, SCRATCH = Space
"""The three spaces: the caller's data (INPUT), the result (OUTPUT), and intermediate values (SCRATCH)."""


class Chunks(NamedTuple):
    """A range of chunks in one space: one contiguous piece of memory.

    Args:
        space: INPUT, OUTPUT or SCRATCH.
        start: the first chunk.
        stop: the chunk after the last one.
    """

    space: Space
    start: int
    stop: int

    def overlaps(self, other: "Chunks") -> bool:
        """Return True if these chunks and `other` have a chunk in common."""
        return self.space is other.space and self.start < other.stop and other.start < self.stop

    def __str__(self) -> str:
        span = str(self.start) if self.stop == self.start + 1 else f"{self.start}-{self.stop - 1}"
        return span if self.space is OUTPUT else f"{self.space.value}.{span}"


ChunksLike = int | range | Chunks


def _chunks(chunks: ChunksLike | list[Any]) -> Chunks | tuple[Chunks, ...]:
    """Return the chunks of a message. Several ranges become a plain tuple, which `Step` takes apart."""
    if isinstance(chunks, int):
        return _output_chunk(chunks)
    if not isinstance(chunks, list):
        return _range(chunks)
    if not chunks:
        raise ValueError("chunks of one message: expected a list of one range or more, found []")
    return tuple(map(_range, chunks)) if len(chunks) > 1 else _range(chunks[0])


def _range(chunks: ChunksLike) -> Chunks:
    if isinstance(chunks, Chunks):
        space, start, stop = chunks
        return chunks if type(start) is type(stop) is int else Chunks(space, as_int(start), as_int(stop))
    if not isinstance(chunks, range):
        if isinstance(number := as_int(chunks), int):
            return _output_chunk(number)
        raise ValueError(
            f"chunks of one message: expected a whole number (divide by //), a range, or INPUT, OUTPUT, "
            f"SCRATCH[...], found {chunks!r}"
        )
    if chunks.step != 1 or not chunks:
        raise ValueError(f"chunks of one message: expected a range of step 1 that is not empty, found {chunks}")
    return Chunks(OUTPUT, chunks.start, chunks.stop)


@lru_cache(maxsize=1 << 14)
def _output_chunk(number: int) -> Chunks:
    """Programs on many ranks name every chunk several times."""
    return Chunks(OUTPUT, number, number + 1)


class Side(Enum):
    """The side on which an incoming value is combined with a rank's own, for operations that do not commute."""

    LEFT = "left"
    RIGHT = "right"


LEFT, RIGHT = Side
"""The two sides: with LEFT a reduction computes incoming + own, with RIGHT own + incoming."""


class _Send(NamedTuple):
    peer: int
    chunks: Chunks
    weight: Fraction | None


def _exact(weight: float | Fraction | None) -> Fraction | None:
    """1/3 is a third."""
    return Fraction(weight).limit_denominator(1 << 20) if isinstance(weight, float) else weight


class Send(_Send):
    """One message that a step sends.

    Args:
        peer: the rank that receives it.
        chunks: a `Chunks` such as `SCRATCH[0:4]`, or a number or range of chunks of the output; or a list of these.
        weight: a factor for the values that travel. None: they travel as they are.
    """

    __slots__ = ()
    joined = False

    def __new__(cls, peer: int, chunks: ChunksLike | list[Any], weight: float | Fraction | None = None) -> "Send":
        return tuple.__new__(cls, (as_int(peer), _chunks(chunks), _exact(weight)))


class _Copy(NamedTuple):
    peer: int
    chunks: Chunks


class Copy(_Copy):
    """One message that a step receives, and that overwrites chunks.

    Args:
        peer: the rank that sends it.
        chunks: a `Chunks` such as `SCRATCH[0:4]`, or a number or range of chunks of the output; or a list of these.
    """

    __slots__ = ()
    joined = False

    def __new__(cls, peer: int, chunks: ChunksLike | list[Any]) -> "Copy":
        return tuple.__new__(cls, (as_int(peer), _chunks(chunks)))


class _Reduce(NamedTuple):
    peer: int
    chunks: Chunks
    side: Side
    weight: Fraction | None


class Reduce(_Reduce):
    """One message that a step receives, and combines into chunks.

    Args:
        peer: the rank that sends it.
        chunks: a `Chunks` such as `SCRATCH[0:4]`, or a number or range of chunks of the output; or a list of these.
        side: RIGHT computes own + incoming, LEFT incoming + own.
        weight: with a weight w the result is a mean: (1 - w) own + w incoming.
    """

    __slots__ = ()
    joined = False

    def __new__(
        cls, peer: int, chunks: ChunksLike | list[Any], side: Side = RIGHT, weight: float | Fraction | None = None
    ) -> "Reduce":
        if not isinstance(side, Side):
            raise ValueError(f"Reduce({peer}, ..., {side}): expected LEFT or RIGHT; for a weight write weight={side}")
        return tuple.__new__(cls, (as_int(peer), _chunks(chunks), side, _exact(weight)))


class _Joined(tuple[Any, ...]):
    """An entry of a step that travels in the same message as the entry before it.

    The mark is a class and no field, so that entries unpack alike, and `_replace` keeps it.
    """

    __slots__ = ()
    joined = True
    __hash__ = tuple.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Joined) and tuple.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other


class JoinedSend(_Joined, Send):
    """A further range of the `Send` before it."""

    __slots__ = ()


class JoinedCopy(_Joined, Copy):
    """A further range of the `Copy` before it."""

    __slots__ = ()


class JoinedReduce(_Joined, Reduce):
    """A further range of the `Reduce` before it."""

    __slots__ = ()


Entry = TypeVar("Entry", bound=Send | Copy | Reduce)


def _one_range_each(messages: Iterable[Any]) -> tuple[Any, ...]:
    """Return an entry for each range of these messages. What is no message stays, for the schedule to report."""
    messages = tuple(messages)
    for message in messages:
        if type(getattr(message, "chunks", None)) is tuple:
            return tuple(entry for message in messages for entry in _entries(message))
    return messages


def _entries(message: Any) -> list[Any]:
    if type(getattr(message, "chunks", None)) is not tuple:
        return [message]
    peer, (first, *others), *rest = message
    kind = JoinedSend if isinstance(message, Send) else JoinedCopy if isinstance(message, Copy) else JoinedReduce
    return [message._replace(chunks=first), *(kind._make((peer, chunks, *rest)) for chunks in others)]


def _by_message(entries: Sequence[Entry]) -> list[list[Entry]]:
    messages: list[list[Entry]] = []
    for entry in entries:
        if entry.joined and messages:
            messages[-1].append(entry)
        else:
            messages.append([entry])
    return messages


def chunk_count(entries: Iterable[Send | Copy | Reduce]) -> int:
    """Return how many chunks these entries of a step hold together."""
    return sum(entry.chunks.stop - entry.chunks.start for entry in entries)


class Move(NamedTuple):
    """A local action that copies chunks.

    Args:
        source: the chunks to read.
        target: the chunks to overwrite.
        weight: a factor for the copy. None: an exact copy.
    """

    source: Chunks
    target: Chunks
    weight: Fraction | None = None


class Combine(NamedTuple):
    """A local action that combines chunks into others.

    Args:
        source: the chunks to read.
        target: the chunks that get the result.
        side: RIGHT computes target + source, LEFT source + target.
    """

    source: Chunks
    target: Chunks
    side: Side = RIGHT


class _Step(NamedTuple):
    send: tuple[Send, ...]
    recv: tuple[Copy | Reduce, ...]
    local: tuple[Move | Combine, ...]


class Step(_Step):
    """One step of a rank: messages that travel at the same time, then local actions.

    A message of several ranges becomes one entry of `send` or `recv` for each range. All but the first are `joined`.

    Args:
        send: the messages to send. They take the values from before the step.
        recv: the messages to receive, which are applied in this order.
        local: the actions that follow, in this order.
    """

    __slots__ = ()

    def __new__(
        cls, send: Iterable[Send] = (), recv: Iterable[Copy | Reduce] = (), local: Iterable[Move | Combine] = ()
    ) -> "Step":
        return tuple.__new__(cls, (_one_range_each(send), _one_range_each(recv), tuple(local)))

    @classmethod
    def _make(cls, parts: Iterable[Any]) -> "Step":  # type: ignore[override]
        """Make a step for `_replace`, which would keep a message of several ranges in one entry."""
        return cls(*parts)

    @property
    def outgoing(self) -> list[list[Send]]:
        """Return the messages that the step sends, each as its entries of `send`."""
        return _by_message(self.send)

    @property
    def incoming(self) -> list[list[Copy | Reduce]]:
        """Return the messages that the step receives, each as its entries of `recv`."""
        return _by_message(self.recv)

    @property
    def named(self) -> list[Chunks]:
        """Return all chunks that the step reads or writes."""
        messages = [message.chunks for message in (*self.send, *self.recv)]
        return messages + [chunks for action in self.local for chunks in (action.source, action.target)]

    def must_stage(self, number: int) -> bool:
        """Return True if the message `recv[number]` needs a buffer of its own.

        That is so if it is combined, or if another message of the step uses the same chunks.
        """
        return staged_receives(self)[number]

    @property
    def written(self) -> list[Chunks]:
        """Return the chunks that the step gives new values."""
        return [receive.chunks for receive in self.recv] + [action.target for action in self.local]


Program = tuple[Step, ...]
"""One rank's steps."""


def staged_receives(step: Step) -> list[bool]:
    """Return `Step.must_stage` of each receive, in a time that is about linear in their number."""
    staged = [isinstance(receive, Reduce) for receive in step.recv]
    if all(staged):
        return staged
    entries = enumerate((*step.recv, *step.send))
    ranges = sorted((id(entry.chunks.space), *entry.chunks[1:], number) for number, entry in entries)
    staged += [False] * len(step.send)
    furthest = 0, 0, 0  # the space, the end and the number of the range that reaches furthest so far
    for space, start, stop, number in ranges:
        if (space, start) < furthest[:2]:
            staged[number] = staged[furthest[2]] = True
        furthest = max(furthest, (space, stop, number))
    return staged[: len(step.recv)]


def backwards(steps: Iterable[Step], receive: Callable[[int, list[Chunks]], Copy | Reduce]) -> Iterator[Step]:
    """The last step first, and each message the other way; `receive` says what becomes of it."""
    for step in reversed(tuple(steps)):
        yield Step(
            send=[Send(message[0].peer, [entry.chunks for entry in message]) for message in step.incoming],
            recv=[receive(message[0].peer, [entry.chunks for entry in message]) for message in step.outgoing],
        )


def scratch_chunks(steps: Iterable[Step]) -> int:
    """How many chunks of scratch a program uses."""
    return max((chunks.stop for step in steps for chunks in step.named if chunks.space is SCRATCH), default=0)
