"""What a run under --survive has to write yet, or to write again, if its disk fails: metrics and small files.

Each snapshot carries the backlog, which also ties it to its folder. No checkpoint is written before the backlog.
"""

import base64
import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from mpitrain.base.files import write_at_once
from mpitrain.training.store.damage import MISSING

LARGEST = 32 << 20
"""The most bytes of a file in a backlog."""


@dataclass
class Backlog:
    """The backlog of one run.

    Attributes:
        anchor: The last line of the metrics that the disk has for sure. NFS may yet lose later ones.
        lines: The metrics after that.
        files: The contents of the files that could not be written, by their names.
        is_behind: Whether a write has failed since the last `write`.
    """

    anchor: str = ""
    lines: list[str] = field(default_factory=list)
    files: dict[str, bytes] = field(default_factory=dict)
    is_behind: bool = False

    def forget(self, lines: list[str]) -> None:
        """Take note that the disk has some `lines`, if they are still the first ones."""
        if lines and self.lines[: len(lines)] == lines:
            self.anchor = lines[-1]
            self.lines = self.lines[len(lines) :]

    def belongs_to(self, metrics: Path) -> bool:
        """Return whether a file of `metrics` is this run's. Lines hold times, so no other run has the anchor."""
        with suppress(*MISSING):
            return self.anchor.encode() in metrics.read_bytes()
        return False

    def write(self, metrics: Path) -> None:
        """Complete a file of `metrics`, and write the `files` beside it. Raise `OSError` if the disk still fails."""
        anchor, text = self.anchor.encode(), "".join(self.lines).encode()
        with open(os.open(metrics, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666), "r+b") as file:
            found = file.read()
            start = file.seek(found.index(anchor) + len(anchor) if anchor in found else len(found))
            file.write(text)  # also if it is there, which may be only in this host's cache
            if not found.startswith(text, start):  # else what follows is from a later attempt
                file.truncate()
            file.flush()
            os.fdatasync(file.fileno())
        for name, content in self.files.items():
            write_at_once(metrics.with_name(name), [content])
        self.forget(self.lines)
        self.files.clear()
        self.is_behind = False

    def to_json(self) -> list[Any]:
        """Return the backlog in plain values."""
        return [self.anchor, self.lines, {name: base64.b64encode(one).decode() for name, one in self.files.items()}]

    @classmethod
    def from_json(cls, anchor: str, lines: list[str], files: dict[str, str]) -> Self:
        """Return the backlog of these values of `to_json`."""
        return cls(anchor, lines, {name: base64.b64decode(text) for name, text in files.items()}, bool(lines or files))
