"""Bytes or tokens of text in windows: each window's targets are those that come one later.

    bytes     0 1 2 3 4 5 6 7 8 ...         sequence 4, stride 4
    sample 0  0 1 2 3 -> 1 2 3 4            a byte is the input of one sample
    sample 1          4 5 6 7 -> 5 6 7 8    a stride of 2 lets windows overlap: more samples, other beginnings

The end of the text is held out, by default a tenth, in windows that do not overlap, so that each byte counts once.
`corpus.py` has the readers.
"""

from bisect import bisect_right
from dataclasses import KW_ONLY, dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Protocol

import numpy as np

from mpitrain.base.files import size, unreadable
from mpitrain.data.samples.protocols import Counted, Indices, SampleKind, in_files, positions
from mpitrain.data.samples.report import Report
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import Order, epoch_order, order_of_many
from mpitrain.errors import UsageError

HELD_OUT = 10  # the last of so many parts
BYTES = 256
SEQUENCE = 128


class Source(Protocol):
    """Bytes or tokens in a row."""

    @property
    def size(self) -> int: ...

    def read(self, start: int, count: int) -> bytes | np.ndarray:
        """Return some that are all there."""


class Memory(NamedTuple):
    content: bytes

    @property
    def size(self) -> int:
        return len(self.content)

    def read(self, start: int, count: int) -> bytes:
        return self.content[start : start + count]


class Files:
    """Files one after another. Nothing of them is kept: a read opens them, and takes what it wants."""

    def __init__(self, paths: list[Path]):
        self.paths = paths
        self.ends = list(accumulate(size(path, "a text file") for path in paths))

    @property
    def size(self) -> int:
        return self.ends[-1] if self.ends else 0

    def read(self, start: int, count: int) -> bytes:
        pieces = []
        i = bisect_right(self.ends, start)
        while count:
            begin = self.ends[i - 1] if i else 0
            piece = _piece(self.paths[i], start - begin, min(count, self.ends[i] - start))
            pieces.append(piece)
            start, count, i = start + len(piece), count - len(piece), i + 1
        return b"".join(pieces)


class Tokens(NamedTuple):
    """An array of ids."""

    ids: np.ndarray

    @property
    def size(self) -> int:
        return len(self.ids)

    def read(self, start: int, count: int) -> np.ndarray:
        return self.ids[start : start + count]


def _piece(path: Path, start: int, count: int) -> bytes:
    try:
        with path.open("rb", buffering=0) as file:
            file.seek(start)
            piece = file.read(count)
    except OSError as fault:
        raise unreadable(path, fault, "a text file") from None
    if len(piece) < count:
        raise UsageError(f"{path}: {start + len(piece)} bytes, expected more: the file has become shorter; start again")
    return piece


@dataclass(frozen=True, eq=False)
class Text(Counted):
    """Inputs and targets are int64 (n, sequence): bytes, or the tokens that the `schema` says."""

    name: str
    source: Source
    sequence: int
    stride: int
    _: KW_ONLY
    held: int | None = None  # so many at the end are held out; None: a tenth
    schema: Schema | None = None
    report: Report = Report()  # noqa: RUF009 - a tuple
    from_path: bool = False  # not by a name: a long order is computed, not listed

    kind: ClassVar[SampleKind] = "text"

    @property
    def classes(self) -> int:
        """The number of different bytes or tokens."""
        return (self.schema and self.schema.vocabulary) or BYTES

    @property
    def shape(self) -> tuple[int]:
        """Bytes in a window."""
        return (self.sequence,)

    @property
    def predictions(self) -> int:
        """One for each byte of a window."""
        return self.sequence

    @property
    def step(self) -> int:
        """The distance between windows that do not overlap."""
        return self.sequence

    @property
    def span(self) -> int:
        """The bytes that one window needs: its own, and the target of the last."""
        return self.sequence + 1

    @property
    def train_bytes(self) -> int:
        """How many bytes or tokens come before those held out."""
        return self.source.size - (self.source.size // HELD_OUT if self.held is None else self.held)

    @property
    def count(self) -> int:
        """Windows to train on. If all are held out, these are the same."""
        return ((self.train_bytes or self.source.size) - self.span) // self.stride + 1

    @property
    def test_count(self) -> int:
        """Windows held out."""
        return (self.source.size - self.train_bytes - self.span) // self.step + 1

    @property
    def streamed(self) -> bool:
        """Whether windows are read from files when a batch asks."""
        return in_files(self.source.ids) if isinstance(self.source, Tokens) else not isinstance(self.source, Memory)

    def order_of_epoch(self, global_batch: int, seed: int, epoch: int) -> Order:
        """Return the order of the windows to train on in an epoch."""
        return (order_of_many if self.from_path else epoch_order)(self.count, seed, epoch)

    def batch(self, indices: Indices) -> tuple[Any, ...]:
        """These windows of the part to train on, and the bytes that come next."""
        return self._windows(positions(indices, self.count) * self.stride)

    def test_batch(self, indices: Indices) -> tuple[Any, ...]:
        """These windows of the part held out, and the bytes that come next."""
        return self._windows(self.train_bytes + positions(indices, self.test_count) * self.sequence)

    def _windows(self, starts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        windows = self._read(starts)
        return windows[:, :-1], windows[:, 1:]

    def _read(self, starts: np.ndarray) -> np.ndarray:
        windows = np.empty((len(starts), self.span), np.int64)
        for window, start in zip(windows, starts.tolist(), strict=True):
            found = self.source.read(start, self.span)
            window[:] = np.frombuffer(found, np.uint8) if isinstance(found, bytes) else found
        return windows


def checked(text: Text, where: str) -> Text:
    """Return the text. Raise `UsageError`, which begins with `where`, if a part of it has no window."""
    unit = "token" if text.schema and text.schema.vocabulary else "byte"
    if not 1 <= text.stride <= text.step:
        raise UsageError(f"stride {text.stride}, expected 1 to the sequence's {text.step} {unit}s")
    least = HELD_OUT * text.span
    if text.held is None and text.source.size < least:
        raise UsageError(
            f"{where}{text.source.size} {unit}s of text, expected at least {least}, since the last tenth "
            f"must hold a sequence of {text.sequence} and one {unit} more; use more text or a shorter sequence"
        )
    if min(text.count, text.test_count) < 1:
        part, found = ("to train on", text.train_bytes) if text.test_count > 0 else ("held out", text.held)
        raise UsageError(
            f"{where}{found} {unit}s {part}, expected more than a sequence of {text.sequence}; use more text or a "
            f"shorter sequence"
        )
    return text
