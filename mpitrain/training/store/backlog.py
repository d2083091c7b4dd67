"""What a run under --survive has to write yet, or to write again, if its disk fails: metrics and small files.

While the disk fails, snapshots carry the backlog. No checkpoint is written before it.
"""

import base64
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from mpitrain.files import write_at_once

LARGEST = 32 << 20
"""The most bytes of a file in a backlog."""


@dataclass
class Backlog:
    """The backlog of one run.

    Attributes:
        start: How many bytes of the metrics the disk has for sure. NFS reports a loss of later ones only afterwards.
        lines: The metrics after these.
        files: The contents of the files that could not be written, by their names.
        is_behind: Whether a write has failed since the last `write`.
    """

    start: int
    lines: bytearray = field(default_factory=bytearray)
    files: dict[str, bytes] = field(default_factory=dict)
    is_behind: bool = False

    @property
    def end(self) -> int:
        """The size of the metrics with all `lines`."""
        return self.start + len(self.lines)

    def forget_until(self, end: int) -> None:
        """Take note that the disk has so many bytes of the metrics."""
        if end > self.start:
            del self.lines[: end - self.start]
            self.start = end

    def write(self, metrics: Path) -> None:
        """Complete a file of `metrics`, and write the `files` beside it. Raise `OSError` if the disk still fails."""
        with open(os.open(metrics, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666), "r+b") as file:
            start = file.seek(min(self.start, file.seek(0, os.SEEK_END)))
            has_them = file.read(len(self.lines)) == self.lines  # perhaps only in this host's cache
            file.seek(start)
            file.write(self.lines)
            if not has_them:  # else what follows is from a later attempt
                file.truncate()
            file.flush()
            os.fdatasync(file.fileno())
        for name, content in self.files.items():
            write_at_once(metrics.with_name(name), [content])
        self.start = start
        self.forget_until(self.end)
        self.files.clear()
        self.is_behind = False

    def to_json(self, end: int) -> list[Any]:
        """Return the backlog in plain values, with the metrics up to byte `end`."""
        files = {name: base64.b64encode(content).decode() for name, content in self.files.items()}
        return [self.start, self.lines[: max(0, end - self.start)].decode(), files]

    @classmethod
    def from_json(cls, start: int, lines: str, files: dict[str, str]) -> Self:
        """Return the backlog of these values of `to_json`."""
        return cls(start, bytearray(lines.encode()), {name: base64.b64decode(text) for name, text in files.items()})
