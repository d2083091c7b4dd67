"""The flight recorder: what each rank has called last, in a file that outlives it, whatever ends it.

The ranks of a node share one file. After its head it has a ring of ENTRIES entries for each rank, which lies in that
process's memory: so a call need not write anything to it, and what a killed process has noted stays. Behind the rings
the ranks append lines of text that say what the numbers mean, each after the number of its ring.

    an entry, in words of 8 bytes:  kind, and line << 32 | number of the call in its world | count | begun | ended

Times are in ns since 1970; a call that has not ended has 0. Kinds of calls that were only started have the bit STARTED.
Until `keep` names a folder, the ring lies in memory alone.
"""

import ctypes
import json
import mmap
import os
import socket
import struct
import sys
import time
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from mpitrain.base import native
from mpitrain.base.files.access import create
from mpitrain.base.process.children import in_children
from mpitrain.engines.agreement import agreed
from mpitrain.engines.formulas import value_of
from mpitrain.engines.watch.sites import INSIDE, LIBRARIES, PACKAGE, place
from mpitrain.errors import UsageError
from mpitrain.world import World

ENTRIES = 1000
WORDS = 5
LINES = 10_000
"""Of the program, that are told apart: it may compile new ones for ever."""

ENTRY = WORDS * 8
RING = ENTRIES * ENTRY
"""Bytes."""

MAGIC = b"mpitrain calls 12\n"
HEAD = struct.Struct("<56sq")
"""How a node's file begins: MAGIC, which has the number of the format, and the number of rings."""

STARTED = 1 << 31

_pack = struct.Struct(f"<{WORDS}q").pack_into
_frame, _now = sys._getframe, time.time_ns

Site = tuple[int, bytes]
"""A line of the program: its number in the file of records, and `file.py:line`."""

SOME_LINE: Site = 0, b"some line"

ADDRESS, RING_WORDS, AT = range(3)
"""The words of a cursor: the ring's address, its length, and where its latest entry begins."""


@contextmanager
def _recording_in(path: Path) -> Iterator[None]:
    """Turn an `OSError` into a `UsageError`."""
    try:
        yield
    except OSError as error:
        raise UsageError(
            f"cannot record calls in {path}: {error.strerror}; MPITRAIN_RECORD names another folder"
        ) from None


def _create(path: Path, rings: int) -> None:
    """Create a node's file. An earlier job that still runs keeps its own."""
    with _recording_in(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        with create(path) as file:
            file.write(HEAD.pack(MAGIC, rings))
            os.posix_fallocate(
                file.fileno(), HEAD.size, rings * RING
            )  # a full disk is an error now, not a signal later


class Recorder:
    """That of this process."""

    def __init__(self) -> None:
        self.cursor = array("q", [0, ENTRIES * WORDS, 0])
        self._use(memoryview(mmap.mmap(-1, RING, mmap.MAP_PRIVATE)))
        self.sites: dict[int, dict[int, Site] | None] = {}  # by code and instruction; None: not the program's code
        self._texts = [SOME_LINE[1]]
        self._kinds: dict[tuple[object, ...], int] = {}
        self._lines = ["line some line"]
        self._codes: list[Any] = []  # which stay where they are
        self._file: int | None = None
        self._ring = 0  # its number in the file
        self.who: dict[str, object] = {}
        in_children(self, Recorder._leave_file)

    def _leave_file(self) -> None:
        """Record in this process's memory again: a forked child's calls are not those of the rank."""
        if self._file is not None:
            self._file = None
            self._use(memoryview(mmap.mmap(-1, RING, mmap.MAP_PRIVATE)))

    def _use(self, memory: memoryview) -> None:
        self.cursor[ADDRESS] = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        self.memory, self.words = memory, memory.cast("q")

    def of(self, rank: int, size: int) -> None:
        """Whose calls they are."""
        self.who = {"rank": rank, "size": size, "pid": os.getpid(), "host": socket.gethostname()}

    def keep(self, folder: Path, rank: int, size: int, world: World) -> None:
        """Record in a file in that folder from now on. `UsageError` if there can be none.

        The ranks of each node of `world` share a file. Collective.
        """
        self.of(rank, size)
        path = folder / f"node{world.node}.calls"
        agreed(world, lambda: None if world.node_rank else _create(path, world.node_size))
        agreed(world, lambda: self._attach(path, world.node_rank))

    def _attach(self, path: Path, ring: int) -> None:
        start = HEAD.size + ring * RING
        before = start % mmap.ALLOCATIONGRANULARITY
        with _recording_in(path):
            file = os.open(path, os.O_RDWR | os.O_APPEND)
            memory = memoryview(mmap.mmap(file, before + RING, offset=start - before))[before:]
            os.write(file, self._text(f"{ring} "))
        memory[:] = self.memory
        self._use(memory)
        if self._file is not None:
            os.close(self._file)
        self._file, self._ring = file, ring

    def forget(self, world: object) -> None:
        """A world's calls until now."""
        kinds = {number for (name, *_), number in self._kinds.items() if name == world}
        for at in range(0, RING, ENTRY):
            if self.words[at >> 3] & (STARTED - 1) in kinds:
                self.memory[at : at + ENTRY] = bytes(ENTRY)

    def tell(self, text: str) -> None:
        """Why the job ends: `mpitrain autopsy` repeats it."""
        self._append("told", text)

    def stalled(self, text: str) -> None:
        """A report of ranks that wait for long, of which the run's own report tells."""
        self._append("stalled", text)

    def _append(self, word: str, text: str) -> None:
        if self._file is not None:
            with suppress(OSError):  # a full disk must not end the watch
                os.write(self._file, f"{self._ring} {word} {json.dumps([time.time(), text])}\n".encode())

    def content(self) -> bytes:
        """Return this rank's ring and its lines."""
        return bytes(self.memory) + self._text("")

    def _text(self, prefix: str) -> bytes:
        return "".join(f"{prefix}{line}\n" for line in (json.dumps(self.who), *self._lines)).encode()

    def _write(self, line: str) -> None:
        self._lines.append(line)
        if self._file is not None:
            try:
                os.write(self._file, f"{self._ring} {line}\n".encode())
            except OSError as error:  # nothing that a training should end for
                print(f"mpitrain: calls are no longer recorded: {error.strerror}", file=sys.__stderr__, flush=True)
                self._file = None

    def kind(self, world: object, call: str, arguments: tuple[object, ...]) -> int:
        """The number of a kind of call."""
        key = world, call, arguments
        if key not in self._kinds:
            text = f"kind {json.dumps(key, default=int)}"  # NumPy's integers are numbers, too
            self._kinds[key] = len(self._kinds)
            self._write(text)
        return self._kinds[key]

    def world(self, name: object) -> None:
        """This rank belongs to a world of that name, even if it never makes a call there."""
        self._write(f"world {json.dumps(name)}")

    def site(self, frame: FrameType | None) -> Site:
        """Return the line of the program in which this frame was called: the first outside of worlds and frameworks."""
        while frame is not None:
            code = frame.f_code
            if id(code) not in self.sites:
                if len(self._codes) >= LINES:
                    return SOME_LINE
                self._codes.append(code)
                self.sites[id(code)] = None if code.co_filename.startswith((*INSIDE, *LIBRARIES)) else {}
            if (lines := self.sites[id(code)]) is not None:
                if frame.f_lasti not in lines and len(self._texts) <= LINES:
                    text = place(frame).removeprefix(f"{PACKAGE.parent}/")
                    lines[frame.f_lasti] = len(self._texts), text.encode(errors="replace")
                    self._texts.append(lines[frame.f_lasti][1])
                    self._write(f"line {text}")
                return lines.get(frame.f_lasti, SOME_LINE)
            frame = frame.f_back
        return SOME_LINE

    def latest(self) -> int:
        """Return when the latest call began, a message or a collective."""
        return self.words[self.cursor[AT] + 3]

    def caller(self) -> bytes:
        """Return `file.py:line` of the call that this thread is in."""
        return self.site(_frame(1))[1]

    def site_of(self, at: int) -> bytes:
        """Return the same of the entry that `Note.begin` has just written."""
        return self._texts[self.words[at] >> 32]


RECORDER = Recorder()
_find_site = RECORDER.site


class Note:
    """A kind of call of one world; `begin` and `end` note that it is made. `collective`: it counts as one.

    The two have twins in `kernels/native/calls.c`, whose struct `Note` is at its `address`.
    """

    __slots__ = ("_fields", "address", "begin", "end", "tally")

    def __init__(self, tally: Any, call: str, arguments: tuple[object, ...] = (), count: int = 0, collective: int = 1):
        self.tally = tally
        addresses = [words.buffer_info()[0] for words in (tally.counted, RECORDER.cursor)]
        kind = RECORDER.kind(tally.name, call, arguments)
        self._fields = array("q", [kind, 0, collective, *addresses, id(RECORDER.sites), id(_find_site), 0, 0, 0])
        self.set_count(value_of(count))
        self.address = self._fields.buffer_info()[0]
        state = self.address, self._fields, tally.counted
        self.begin = native.bound("begin", *state) or self._begin
        self.end = native.bound("end", *state) or self._end

    @classmethod
    def silent(cls, tally: Any) -> "Note":
        """Return one for which a shortcut writes no entry: its caller does."""
        note = cls(tally, "unrecorded", collective=0)
        note._fields[0] = -1
        return note

    def set_count(self, count: int) -> None:
        self._fields[1] = count

    def _begin(self) -> int:
        """Write an entry; return where its end is to be noted."""
        (kind, count, collective, *_), cursor, counted = self._fields, RECORDER.cursor, self.tally.counted
        line, _ = RECORDER.site(_frame(1))
        counted[0] += collective
        cursor[AT] = at = (cursor[AT] + WORDS) % cursor[RING_WORDS]
        _pack(RECORDER.memory, 8 * at, kind | line << 32, counted[0], count, _now(), 0)
        return at

    def _end(self, at: int) -> None:
        RECORDER.words[at + WORDS - 1] = _now()

    def start(self) -> int:
        """Write the entry of a call that does not wait for its end."""
        at = self.begin()
        RECORDER.words[at] |= STARTED
        return int(at)


class Notes(dict[str, Note]):
    """Those of a world's calls that are known by their names alone, by name."""

    def __init__(self, tally: Any):
        self._tally = tally

    def __missing__(self, name: str) -> Note:
        note = self[name] = Note(self._tally, name)
        return note
