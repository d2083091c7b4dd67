"""The files that ranks have written for a checkpoint, to be read: each is opened when it is needed, and only a few stay
open. A run may have many more of them than a process may open."""

import json
import os
import re
import sys
import threading
import weakref
import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np

from mpitrain.base.files.tensor_files import mapped, tensors_in
from mpitrain.base.process.children import fork_safe
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Cut
from mpitrain.parallel.pieces import EvenShare, Piece
from mpitrain.training.store.damage import MISSING, Damaged, checking, reading

FILE = re.compile(r"(\d+)-([0-9a-f]{8})\.safetensors")
"""A rank, and the checksum of what is in it."""

AT_ONCE = 1 << 22
"""Bytes that are looked at together."""

MAPPED = 6
"""The most files that stay mapped in a process, for all its checkpoints and virtual ranks."""

AHEAD, AHEAD_IN_ALL = 1 << 20, 256 << 20
"""The bytes that are read ahead in a file, and in all files of a checkpoint, if they cannot all stay mapped."""

EXPECTED = "expected a part of the checkpoint"

_recent: list["weakref.ref[RankFile]"] = []
_lock = fork_safe(threading.Lock())


def file_name(rank: int, checksum: int) -> str:
    """Return the name of a rank's file."""
    return f"{rank}-{checksum:08x}.safetensors"


class RankFile(Mapping[str, Any]):
    """The state in a file: numbers, arrays and `Piece`s. What it gives is a copy, which keeps no file open.

    It remembers so many bytes `ahead` of the last ones read, so that small pieces need not each open the file.
    """

    def __init__(self, path: Path, nbytes: int, checksum: int, ahead: int = 0):
        self.path, self.nbytes, self.checksum, self._most_ahead = path, nbytes, checksum, ahead
        self._content: np.ndarray | None = None
        self._ahead = 0, np.empty(0, np.uint8)

    def keep(self, file: BinaryIO) -> np.ndarray:
        """Map the open `file` in the place of the one that was mapped longest ago, and return its bytes."""
        with _lock:
            _recent[:] = [one for one in _recent if one() is not None and one() is not self]
            if len(_recent) == MAPPED and (oldest := _recent.pop(0)()) is not None:
                oldest._content = None
            content = self._content = mapped(file)
            _recent.append(weakref.ref(self))
        self._ahead = 0, content[: self._most_ahead].copy()
        return content

    def verify(self, keep: bool = True) -> None:
        """Raise `Damaged` unless the file is as it was written. If it is to be read next, `keep` it open."""
        try:
            with reading(self.path), self.path.open("rb") as opened:
                if (found := os.fstat(opened.fileno()).st_size) != self.nbytes:
                    raise Damaged(f"{self.path}: damaged: {found} bytes, expected {self.nbytes}")
                checksum = 0
                while block := opened.read(AT_ONCE):
                    checksum = zlib.crc32(block, checksum)
                if checksum != self.checksum:
                    raise Damaged(f"{self.path}: damaged: its checksum is {checksum:08x}, expected that in its name")
                if keep:
                    with checking(self.path, EXPECTED):
                        self.keep(opened)
        except MISSING as error:
            raise Damaged(f"{self.path}: {error.strerror}, {EXPECTED}") from None

    def _bytes(self, start: int, stop: int) -> np.ndarray:
        at, ahead = self._ahead
        if at <= start and stop <= at + len(ahead):
            return ahead[start - at : stop - at]
        if (content := self._content) is None:
            try:
                with reading(self.path), self.path.open("rb") as file:
                    content = self.keep(file)
            except MISSING:
                raise UsageError(f"{self.path} is gone, {EXPECTED}; if the run is at work, try again") from None
        if stop - start < self._most_ahead:
            self._ahead = start, content[start : start + self._most_ahead].copy()
        return content[start:stop]

    def _read_header(self) -> tuple[dict[str, tuple[np.dtype, tuple[int, ...], int]], dict[str, Any]]:
        """Return the type, the shape and the first byte of each tensor, and the places of those that are pieces."""
        with checking(self.path, EXPECTED, KeyError, TypeError):
            tensors, about = tensors_in(self._bytes, self.nbytes)
            return tensors, json.loads(about["pieces"])

    _header = cached_property(_read_header)

    @cached_property
    def _starts(self) -> dict[str, int]:
        """The first byte of each tensor: all that a reader of thousands of files keeps of each."""
        return {sys.intern(name): start for name, (_, _, start) in self._read_header()[0].items()}

    def numbers(self, name: str, dtype: np.dtype, span: range) -> np.ndarray:
        """Return a range of a flattened tensor. It may keep the file mapped: copy it, and drop it."""
        start = self._starts[name]
        return self._bytes(start + span.start * dtype.itemsize, start + span.stop * dtype.itemsize).view(dtype)

    def outline(self) -> dict[str, Any]:
        """Return the state with zeros that take no memory in the place of its numbers."""
        tensors, pieces = self._read_header()
        zeros = {name: np.broadcast_to(np.zeros((), dtype), shape) for name, (dtype, shape, _) in tensors.items()}
        return {name: _as_piece(array, pieces.get(name)) for name, array in zeros.items()}

    def __getitem__(self, name: str) -> Any:
        tensors, pieces = self._header
        dtype, shape, _ = tensors[name]
        array = np.array(self.numbers(name, dtype, range(int(np.prod(shape))))).reshape(shape)
        return _as_piece(array, pieces.get(name))

    def __contains__(self, name: object) -> bool:
        return name in self._header[0]

    def __iter__(self) -> Iterator[str]:
        return iter(self._header[0])

    def __len__(self) -> int:
        return len(self._header[0])


def _as_piece(array: np.ndarray, place: list[Any] | None) -> Any:
    if place is None:
        return array
    shape, cut, start = place[:3]
    even = place[3] if len(place) > 3 else None  # since format 12
    return Piece(array, tuple(shape), cut and Cut(*cut), start, even and EvenShare(*even))


class RankFiles(Sequence[RankFile]):
    """Some files in `folders`. The `table` has a row for each: its folder's number, its rank, checksum and bytes."""

    def __init__(self, folders: Sequence[Path], table: np.ndarray):
        self.folders, self.table = folders, table.reshape(-1, 4)
        self._made: dict[int, RankFile] = {}

    @classmethod
    def listed(cls, folders: Sequence[Path], *sizes: Mapping[str, int]) -> Self:
        """Return the files whose `sizes` are given by name, for each folder. Raise `ValueError` for another name."""
        table = []
        for folder, listed in enumerate(sizes):
            for name, nbytes in listed.items():
                if (named := FILE.fullmatch(name)) is None:
                    raise ValueError(f"it lists {name}")
                table.append((folder, int(named[1]), int(named[2], 16), nbytes))
        return cls(folders, np.array(table, np.int64))

    @property
    def sizes(self) -> dict[str, int]:
        """The bytes of each file, by its name."""
        return {file_name(rank, checksum): nbytes for _, rank, checksum, nbytes in self.table.tolist()}

    def share(self, rank: int, size: int, writers: int) -> list[int]:
        """Return the files that a `rank` of `size` checks: those of the ranks at its place among so many `writers`."""
        ranks = self.table[:, 1]
        return np.flatnonzero(ranks * size // max(writers, ranks.max(initial=0) + 1) == rank).tolist()

    def __getitem__(self, number: Any) -> Any:
        if number not in self._made:
            self._made[number] = self._file(number)
        return self._made[number]

    def _file(self, number: int) -> RankFile:
        folder, rank, checksum, nbytes = self.table[number].tolist()
        ahead = min(AHEAD, AHEAD_IN_ALL // len(self)) if len(self) > MAPPED else 0
        return RankFile(self.folders[folder] / file_name(rank, checksum), nbytes, checksum, ahead)

    def __len__(self) -> int:
        return len(self.table)
