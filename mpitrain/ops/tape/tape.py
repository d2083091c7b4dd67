"""The tape: what was computed from what, in order. It holds rules and what they need, never results.

Each traced array has a place on it. The entry at that place is a plain tuple, since one is made for every operation:

    (shape, dtype)                                  an input, or a result of the `Step` before it
    (shape, dtype, place, pull, place, pull, ...)   a result, and for each traced operand its place and its pull

A pull takes the gradient of the result, and returns that operand's share of it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from types import ModuleType
from typing import Any, NamedTuple

from mpitrain.base.array import Array
from mpitrain.errors import UsageError

Pull = Callable[[Array], Array]

OPEN: ContextVar[tuple["Tape", ...]] = ContextVar("open tapes", default=())
"""The tapes that record now, the outermost first. Each thread and each virtual rank has its own."""

_NUMBERS = count()


class Step(NamedTuple):
    """An entry for an operation with a backward of its own, such as a layer. Its results have the next places.

    Attributes:
        inputs: The place of each input; None for one that is not on this tape.
        outputs: The shape, the dtype and the array module of each result.
        pull: Takes the gradients of the results and the `sink` of the backward. It returns one gradient, or None, for
            each input.
    """

    inputs: Sequence[int | None]
    outputs: Sequence[tuple[tuple[int, ...], Any, ModuleType]]
    pull: Callable[[list[Array], Any], Sequence[Array | None]]


def with_pulls(entry: Any, change: Callable[[Any], Any]) -> Any:
    """Return an entry in which each pull is replaced by what `change` makes of it."""
    if isinstance(entry, Step):
        return entry._replace(pull=change(entry.pull))
    return tuple(change(one) if at > 2 and at % 2 else one for at, one in enumerate(entry))


class Parts(NamedTuple):
    """Several ranks each have a part of the gradient of an array that they all hold.

    Attributes:
        is_first: Whether this rank's part of the result's gradient is 1. That of the others is 0.
        total: Adds up the parts. Collective.
    """

    is_first: bool
    total: Callable[[Array], Array]


class Tape:
    """The operations of one forward.

    Attributes:
        number: Of two open tapes, the inner one has the higher number.
        recording: Whether it takes entries now.
        waiting: Whether its backward is still to come, although it does not record.
        is_spent: Whether it belongs to a module whose backward is over. Later tapes cannot lead back to it.
        always: The places that the backward visits even if no gradient reaches them, with their array module.
        collectives: Those of them at which ranks communicate.
        parts: Is set once a distributed array has been made while the tape was open.
    """

    __slots__ = ("always", "collectives", "entries", "is_spent", "number", "parts", "recording", "waiting")

    def __init__(self) -> None:
        self.entries: list[Any] = []
        self.number = next(_NUMBERS)
        self.recording = False
        self.waiting = False
        self.is_spent = False
        self.always: dict[int, ModuleType | None] = {}
        self.collectives: list[int] = []
        self.parts: Parts | None = None

    @contextmanager
    def opened(self) -> Iterator["Tape"]:
        """Record while this lasts, inside the tapes that are open already."""
        token = OPEN.set((*OPEN.get(), self))
        self.recording = True
        try:
            yield self
        except ValueError as error:
            if isinstance(error.__cause__, UsageError):  # NumPy hides our refusal of `plain[i] = x` behind its own
                raise error.__cause__ from None
            raise
        finally:
            self.recording = False
            OPEN.reset(token)


CONSTANT = Tape()
"""The tape of traced arrays that have no gradient. It never records."""
