"""The cache of what had to be parsed or decoded: arrays that all ranks write together once, and then map.

    .mpitrain-cache/
        plants-3f2a91-8d01c5-77b0e2/      the source's name; hashes of its path, of its state, and of what was made
            entry.json                    shape and type of each array, and what the reader wants to remember
            cells                         an array: its bytes, rows first

An entry is written under another name and then renamed, so it is whole or not there. Two jobs may make the same entry
at once: the first one to finish counts. Nothing is ever written beside the source. An entry is no more open than its
source; if that leaves only its owner, each user has entries of their own.
"""

import fcntl
import hashlib
import json
import math
import os
import re
import shutil
import struct
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.access import NO_GROUP, NOTED, Barrier, barriers_before, group_for, restrict
from mpitrain.base.files.tensor_files import releasable
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.sizes import format_size
from mpitrain.base.process.children import in_children
from mpitrain.data.loading.folders import DELTA_LOG, folders_above, is_pattern, matches, walk
from mpitrain.data.loading.team import Team
from mpitrain.data.samples.protocols import Rows, bands
from mpitrain.errors import UsageError

VARIABLE = "MPITRAIN_CACHE"
CACHE_NAME = ".mpitrain-cache"

VERSION = 11
"""Raise this number when a reader makes something else of the same file: older entries are then not found."""

SMALL = 1 << 22
"""Arrays up to so many bytes are kept in memory. Larger ones are mapped."""

AT_ONCE = 1 << 22  # bytes that one task writes
ABANDONED = 7 * 24 * 3600  # seconds after which an unfinished entry is taken for that of a job that was killed
INDEX = "entry.json"
LONGEST_WAIT = 900  # seconds for which a process waits for another one that makes the same entry

F_OFD_SETLKW = 38
"""Linux's lock that belongs to one open file. That of lockf(3) ends if the process closes any other descriptor of the
file. Python names it only if it was built with a recent C library."""


class Stamp(NamedTuple):
    """The state of a source: a `digest` that changes with it, the size of its files, and who cannot read them."""

    digest: str
    nbytes: int
    barriers: frozenset[Barrier] = frozenset()


def files_of(source: Path) -> Iterator[str]:
    """Yield all files of a source, also hidden ones: relative to a folder, whole for a pattern, and "" for a file."""
    if is_pattern(source):
        for match in matches(source.absolute()):
            yield from (os.path.join(match, name) if name else str(match) for name in files_of(match))
    else:
        yield from walk(source, hidden_files=True, strict=False) if source.is_dir() else [""]


def stamp_of(sources: Sequence[Path], team: Team, title: str = "") -> Stamp:
    """Return the stamp of files, folders or patterns, and note them as sources. Call it on all members of the team."""
    digest, nbytes, barriers = team.once(lambda: _look_at(sources), title)
    stamp = Stamp(digest, nbytes, frozenset(Barrier(*one) for one in barriers))
    NOTED.update(stamp.barriers)
    return stamp


def _look_at(sources: Sequence[Path]) -> tuple[str, int, list[Barrier]]:
    """Return the parts of a stamp. The digest is of names, sizes and times."""
    digest, nbytes, paths = hashlib.sha256(), 0, []
    for source in sources:
        with suppress(OSError):  # the reader reports what cannot be read
            for name in files_of(source):
                with suppress(OSError):
                    paths.append(os.path.join(source, name) if name else str(source))
                    state = os.stat(paths[-1])
                    digest.update(f"{name!a} {state.st_size} {state.st_mtime_ns}\n".encode())
                    nbytes += state.st_size
            if source.is_file() and state.st_ctime_ns % 10**9:  # a program can set the other time, as `cp -p` does
                digest.update(str(state.st_ctime_ns).encode())
            elif source.is_file():  # on a file system with times in whole seconds, both ends of the file
                with source.open("rb") as file:
                    digest.update(file.read(1 << 18))
                    file.seek(max(file.tell(), state.st_size - (1 << 18)))
                    digest.update(file.read(1 << 18))
    for table in folders_above(paths):  # the log of a Delta table says which files count, and may be outside of them
        with suppress(OSError):
            digest.update(repr(sorted(os.listdir(table / DELTA_LOG))).encode())
    return digest.hexdigest()[:12], nbytes, list({*barriers_before(paths)})


def cache_folder(runs: Path) -> Path | None:
    """Return the folder that MPITRAIN_CACHE names, else the one in `runs`; None if nobody can write there."""
    if chosen := os.environ.get(VARIABLE):
        return Path(os.path.expanduser(chosen)).absolute()
    folder = runs.absolute() / CACHE_NAME
    nearest = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    return folder if nearest.is_dir() and os.access(nearest, os.W_OK) else None


class Entry(NamedTuple):
    """What was prepared: what the reader has returned, and the arrays that it has written."""

    about: Any
    arrays: dict[str, np.ndarray]
    folder: Path


class Draft:
    """An entry while it is written. Tasks may keep files of their own in `scratch`, which goes at the end."""

    def __init__(self, folder: Path, team: Team):
        self.folder, self.scratch, self.team = folder, folder / "scratch", team
        self.arrays: dict[str, tuple[tuple[int, ...], str]] = {}
        self._syncing = threading.Lock()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Turn an `OSError` in the block into the line that says how to move the cache."""
        try:
            yield
        except OSError as fault:
            raise cannot_write(self.folder.parent, fault) from None

    def allocate(self, name: str, shape: tuple[int, ...], dtype: Any) -> None:
        """Make an array whose rows tasks then `write`. Call it on all members of the team."""
        self.arrays[name] = tuple(map(int, shape)), np.dtype(dtype).str
        nbytes = math.prod(shape) * np.dtype(dtype).itemsize

        def create() -> None:
            with self.writing(), (self.folder / name).open("xb") as file:
                if nbytes > (free := shutil.disk_usage(self.folder).free):
                    raise OSError(0, f"{format_size(nbytes)} are needed, and {format_size(free)} are free")
                file.truncate(nbytes)

        self.team.once(create)

    def write(self, name: str, start: int, rows: np.ndarray, within: int = 0) -> None:
        """Write rows into an allocated array, from row `start` on; or a part of that row, after `within` elements."""
        shape, dtype = self.arrays[name]
        rows = np.ascontiguousarray(rows, dtype)
        offset = (start * math.prod(shape[1:]) + within) * rows.itemsize
        with self.writing(), (self.folder / name).open("r+b") as file:
            with suppress(OSError):  # NFS may lose one of two writes to a page without a lock; Lustre may have no locks
                span = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, offset, max(1, rows.nbytes), 0)
                fcntl.fcntl(file, F_OFD_SETLKW, span)
            file.seek(offset)
            file.write(rows.reshape(-1).view(np.uint8).data)
        if rows.nbytes >= AT_ONCE // 8 and self._syncing.acquire(blocking=False):
            with suppress(RuntimeError):  # without a thread, the sync at the end does it all
                threading.Thread(target=self._sync, args=(name,), name="sync", daemon=True).start()

    def _sync(self, name: str) -> None:
        """Send an array to the disk beside the next tasks, so that little is left to wait for at the end."""
        try:
            with suppress(OSError), (self.folder / name).open("rb") as file:  # the last sync reports errors
                os.fdatasync(file.fileno())
        finally:
            self._syncing.release()

    def shorten(self, name: str, rows: int) -> None:
        """Keep only the first rows of an array. Call it on all members of the team."""
        shape, dtype = self.arrays[name]
        self.arrays[name] = (rows, *shape[1:]), dtype
        self.team.once(lambda: os.truncate(self.folder / name, rows * math.prod(shape[1:]) * np.dtype(dtype).itemsize))

    def fill(
        self, name: str, title: str, shape: tuple[int, ...], dtype: Any, rows: Callable[[slice], Any], step: int = 0
    ) -> None:
        """Make an array of `rows(part)`, for parts of `step` rows, which the team shares."""
        self.allocate(name, shape, dtype)
        step = step or max(1, AT_ONCE // max(1, math.prod(shape[1:]) * np.dtype(dtype).itemsize))

        def task(start: int) -> None:
            self.write(name, start, rows(slice(start, min(start + step, shape[0]))))

        self.team.map(title, task, range(0, shape[0], step))

    def copy(self, name: str, title: str, rows: Rows, step: int = 0, together: int = 1) -> None:
        """Make an array of `rows`, as `fill` does. Large fields are copied in bands, as `bands` cuts them."""
        parts = bands(rows, together)
        if len(parts) == 1:
            self.fill(name, title, rows.shape, rows.dtype, rows.__getitem__, step)
            return
        self.allocate(name, rows.shape, rows.dtype)
        step = step or 1

        def task(number: int) -> None:
            start, band = number // len(parts) * step, number % len(parts)
            for row, values in enumerate(parts[band][start : start + step], start):
                self.write(name, row, values, band * math.prod(parts[0].shape[1:]))

        self.team.map(title, task, range(math.ceil(len(rows) / step) * len(parts)))

    def stream(self, name: str, title: str, dtype: Any, blocks: Callable[[], Iterable[Any]]) -> None:
        """Make an array of one dimension from blocks that must come in order. One member of the team writes it."""

        def task() -> int:
            with self.writing():
                file = (self.folder / name).open("xb", buffering=0)
            with file:
                for block in blocks():
                    left = memoryview(
                        block if isinstance(block, bytes) else np.ascontiguousarray(block, dtype).tobytes()
                    )
                    while left:
                        with self.writing():
                            left = left[file.write(left) :]
                return file.tell() // np.dtype(dtype).itemsize

        self.arrays[name] = (self.team.once(task, title),), np.dtype(dtype).str


def cannot_write(folder: Path, fault: OSError) -> UsageError:
    """Return the error for a cache that cannot be written."""
    return UsageError(
        f"cannot write the cache {folder}: {fault.strerror}; set {VARIABLE} to a folder with room that all nodes share"
    )


class Cache:
    """The entries of one source in `folder`. If that is None they go to a temporary folder, and last while mapped."""

    def __init__(self, folder: Path | None, team: Team, source: Path, stamp: str, barriers: Iterable[Barrier] = ()):
        self.folder, self.team, self.source, self.stamp = folder, team, source, stamp
        self._barriers = set(barriers)
        self._temporary: tempfile.TemporaryDirectory[str] | None = None

    def entry(self, what: object, make: Callable[[Draft], Any], in_turns: bool = False) -> Entry:
        """Return the entry for `what`, which `make` prepares if it is not there. Call it on all members of the team.

        `what` is all that the entry depends on besides the source. It, and what `make` returns, must fit into JSON.
        `in_turns`: of processes that are no team, such as the ranks of a program, one makes it and the others wait.
        """
        if self.folder is None:
            self._temporary = tempfile.TemporaryDirectory(prefix="mpitrain-")
            in_children(self._temporary, lambda one: vars(one)["_finalizer"].detach())  # the parent removes it
            self.folder = Path(self._temporary.name)
        folder, lasting = self.folder, self._temporary is None

        def find() -> tuple[str, str]:
            name = self._name(what)
            unfinished = "" if _index(folder / name) else _begin(folder, name)
            for one in _entries_like(folder / name) if self._barriers else ():  # the source may have been open before
                restrict(one, self._barriers)
            return name, unfinished

        with _turn(folder / self._name(what)) if in_turns and self.team.size == 1 and lasting else nullcontext():
            name, unfinished = self.team.once(find)
            if unfinished:
                draft = Draft(folder / unfinished, self.team)
                try:
                    self._check_shared(draft.folder)
                    about = make(draft)
                    self.team.once(lambda: _finish(draft, about, folder / name, lasting))
                except BaseException:
                    shutil.rmtree(draft.folder, ignore_errors=True)
                    raise
        self._check_shared(folder / name)
        index = _index(folder / name)
        if index is None:
            raise UsageError(f"{folder / name}: changed while it was opened; start again")
        arrays = {array: _open(folder / name / array, *kind) for array, kind in index["arrays"].items()}
        return Entry(index["about"], arrays, folder / name)

    def has(self, what: object) -> bool:
        """Return whether the entry for `what` is there. One member of the team may ask alone."""
        return self.folder is not None and _index(self.folder / self._name(what)) is not None

    def _name(self, what: object) -> str:
        assert self.folder is not None
        group = group_for(self.folder / INDEX, self._barriers)
        readers = {None: [], NO_GROUP: ["user", os.geteuid()]}.get(group, ["group", group])
        path, made = (_digest(part) for part in (os.path.realpath(self.source), [VERSION, what, *readers]))
        return f"{re.sub(r'[^A-Za-z0-9_]+', '_', self.source.stem)[:40]}-{path}-{self.stamp}-{made}"

    def depends_on(self, files: Callable[[], list[Path]]) -> None:
        """Let the entries from here on be made anew when one of these other files changes, too."""
        if others := [*map(Path, self.team.once(lambda: [*map(str, files())]))]:
            found = stamp_of(others, self.team)
            self.stamp = _digest([self.stamp, found.digest])
            self._barriers |= found.barriers

    def close(self) -> None:
        """Remove the temporary folder, if there is one. Arrays that are mapped from it stay valid."""
        if self._temporary is not None:
            self._temporary.cleanup()

    def _check_shared(self, folder: Path) -> None:
        def check(_: int) -> None:
            with suppress(OSError):
                os.listdir(folder.parent)  # makes NFS look again
            if not folder.exists():
                raise UsageError(f"not all ranks see {folder}; set {VARIABLE} to a folder that all nodes share")

        self.team.map("", check, range(self.team.size))


@contextmanager
def _turn(entry: Path) -> Iterator[None]:
    """Wait while another process makes an entry. Go on at once if it is there, or if the file system has no locks."""
    lock, end = entry.with_name(f".{entry.name}.lock"), time.monotonic() + LONGEST_WAIT
    with ExitStack() as held:
        with suppress(OSError):
            file, naps = None, 0
            while not (entry / INDEX).exists() and time.monotonic() < end:
                if file is None:
                    entry.parent.mkdir(parents=True, exist_ok=True)
                    file = held.enter_context(lock.open("ab"))
                    held.callback(lock.unlink, missing_ok=True)
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    time.sleep(0.1)
                    if (naps := naps + 1) == 600:
                        logger.warning("%s: still waiting for another process that reads these data", entry.parent)
        yield


def _digest(content: object) -> str:
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:12]


def _index(folder: Path) -> dict[str, Any] | None:
    """Return the content of an entry's index; None if the entry is not there, or not whole."""
    try:
        index = json.loads((folder / INDEX).read_bytes())
        sizes = {name: math.prod(shape) * np.dtype(dtype).itemsize for name, (shape, dtype) in index["arrays"].items()}
        whole = "about" in index and all((folder / name).stat().st_size == size for name, size in sizes.items())
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None
    return index if whole else None


def _open(path: Path, shape: list[int], dtype: str) -> np.ndarray:
    if math.prod(shape) * np.dtype(dtype).itemsize <= SMALL:
        return np.frombuffer(path.read_bytes(), dtype).reshape(shape)
    return np.asarray(releasable(np.memmap(path, dtype, "r", shape=tuple(shape))))


def _begin(folder: Path, name: str) -> str:
    """Make the folder of a draft, and return its name."""
    unfinished = f"{name}.unfinished-{uuid.uuid4().hex[:8]}"
    try:
        (folder / unfinished / "scratch").mkdir(parents=True)
    except OSError as fault:
        raise cannot_write(folder, fault) from None
    return unfinished


def _finish(draft: Draft, about: Any, final: Path, lasting: bool) -> None:
    """Give a draft its final name. If it is `lasting`, it is on the disk before."""
    with draft.writing():
        shutil.rmtree(draft.scratch, ignore_errors=True)
        (draft.folder / INDEX).write_text(json.dumps({"arrays": draft.arrays, "about": about}))
        for name in (*draft.arrays, INDEX) if lasting else ():
            with (draft.folder / name).open("rb") as file:
                os.fsync(file.fileno())
        if final.exists() and _index(final) is None:
            shutil.rmtree(final, ignore_errors=True)
        try:
            draft.folder.rename(final)
        except OSError:
            if _index(final) is None:
                raise
            shutil.rmtree(draft.folder, ignore_errors=True)  # another job was faster
    with suppress(OSError):
        _remove_outdated(final)


def _entries_like(entry: Path) -> Iterator[Path]:
    """Yield all entries and drafts of the same source."""
    stem, path, _, _ = entry.name.split("-")
    return entry.parent.glob(f"{stem}-{path}-*-*")


def _remove_outdated(entry: Path) -> None:
    """Remove the entries of earlier states of the source, but for the last one: a running job may still read it."""
    state = entry.name.split("-")[2]
    alike = sorted(_entries_like(entry), key=lambda other: other.stat().st_mtime)
    earlier = [found for other in alike if (found := other.name.split("-")[2]) != state]
    for other in alike:
        if other.suffix:
            outdated = time.time() - other.stat().st_mtime > ABANDONED
        else:
            outdated = other.name.split("-")[2] not in (state, *earlier[-1:])
        if outdated:
            shutil.rmtree(other, ignore_errors=True)
