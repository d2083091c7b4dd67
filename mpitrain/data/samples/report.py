"""How data were read, for people; and what tells their samples apart."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple


class Keys(NamedTuple):
    """What tells samples apart in the output of `predict`: names of columns, and a function that yields their rows."""

    names: tuple[str, ...]
    rows: Callable[[], Iterable[Sequence[Any]]]


class Report(NamedTuple):
    """How data were read, for people."""

    format: str = ""
    split: str = ""  # how the held-out samples were chosen
    notes: tuple[str, ...] = ()  # all that was left out, converted or decided
    class_counts: tuple[int, ...] = ()
    keys: Keys | None = None
