"""The folder of a run that jobs join. It has no lock and no leader: any member may write the next result.

    checkpoints/12/                   the result of 12 rounds, a checkpoint; the round that starts from it meets here
        0-9f8a7b6c.safetensors        the weights, and the ledger (loop/joined/ledger.py)
        1-00c4d1e2.safetensors        the velocity of the outer optimiser, which only the closing member reads
        manifest.json, schema.json
        NAME.5d41402a.change          its change of the weights; the name has the checksum
        9c1185a5.due                  a member with these data has given its change, so others with them follow
        closing.0                     names the member that closes the round; only a hint, so that not all read all
        NAME.result/                  the next result, until it is renamed to checkpoints/13
        best.safetensors              new best weights, until a member moves them into the run's folder
    checkpoints/NAME.alive            a member's sign of life (signs.py)

A round has one result, by two rules. A result gets its name by one `rename` of its folder, which fails if a folder of
that name has files. And rounds are deleted oldest first: a member that was frozen until round 13 is gone has lost its
draft with round 12, so it has nothing to rename. Listings, markers and clocks only decide how long members wait.

Files are read, and not mapped: NFS cannot remove a file that a process has mapped.
"""

import errno
import json
import math
import os
import re
import shutil
import stat
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import private_name
from mpitrain.base.files.access import NOTED, create, group_for, restrict
from mpitrain.base.files.tensor_files import tensors_in
from mpitrain.base.messages.spelling import named
from mpitrain.errors import UsageError
from mpitrain.training.store.checkpoint import Origin, file_content, manifest_of, read, run_notes, seal
from mpitrain.training.store.damage import MISSING, Damaged, checking, reading
from mpitrain.training.store.rank_files import EXPECTED, RankFile, RankFiles
from mpitrain.training.store.run_folder import MANIFEST, SCHEMA, RunFolder, cannot_write

Arrays = Mapping[str, np.ndarray]

LEDGER = "ledger"
"""The key of the ledger in the entry "run" of a result."""

KEPT = 3
"""At least so many results stay, so that a reader has two rounds to open the newest."""

JOINED = "joined"
"""The key in the description of a run by which it is known as one that jobs join."""

FOUNDING = "founding"
"""The folder in checkpoints/ from which the founder's other files move to their places."""

NAME = r"[\w-]{1,80}"
CHANGE = re.compile(rf"({NAME})\.([0-9a-f]{{8}})\.change")

LATEST_LISTING = 70
"""Seconds; by default, NFS trusts its cache of a folder for at most 60."""


class Result(NamedTuple):
    """The state of a run after `number` rounds. `notes` are the other plain values of a checkpoint.

    Once it is written, `files` has those of this result, and then the frozen ones.
    """

    number: int
    origin: Origin
    schema: bytes
    arrays: Arrays
    ledger: Mapping[str, Any]
    notes: Mapping[str, Any] = {}
    files: Sequence[RankFile] = ()


class Rounds:
    """The files of the joined run in a `path`. Methods raise `UsageError` if the file system refuses."""

    def __init__(self, path: Path):
        self.run = RunFolder(path)
        self.run.check_is_run()

    def _of(self, number: int) -> Path:
        return self.run.checkpoints / str(number)

    def make_folder(self) -> None:
        """Make the folder if it is not there. Close it to users who cannot read what this process has read.

        The other members pass on what this one has learnt, so the modes of its own files would not do. A folder that
        only its group may enter and write is meant to be shared with that group.
        """
        path = self.run.path
        is_private = group_for(path / MANIFEST, NOTED) is not None
        try:
            path.mkdir(0o700 if is_private else 0o777, parents=True, exist_ok=True)
            mode = path.stat().st_mode
        except OSError as error:
            raise UsageError(f"{path}: cannot make this folder: {error.strerror}; choose another one") from None
        if not mode & stat.S_IWGRP:
            restrict(path, NOTED)
        if is_private and path.stat().st_mode & stat.S_IXOTH:
            raise UsageError(
                f"{path}: all users may read it, but not the data or weights that this job has read: expected a closed "
                f"folder; to share the model with its group alone, run chmod o-rwx {path}"
            )

    def share(self, *paths: Path) -> None:
        """Let the group use and remove these files and folders of ours, if it may write into the run's folder."""
        run = self.run.path.stat()
        if not run.st_mode & stat.S_IWGRP:
            return
        for path in paths:
            own = path.lstat()
            with suppress(PermissionError):  # this user is not in the group, or the file system has no owners
                os.chown(path, -1, run.st_gid, follow_symlinks=False)
                if not stat.S_ISLNK(own.st_mode):
                    path.chmod(own.st_mode | (0o2070 if stat.S_ISDIR(own.st_mode) else 0o060))

    @contextmanager
    def _unless_deleted(self, number: int) -> Iterator[None]:
        """Use the files of a round. If that fails since the round has been deleted, skip the rest of the block."""
        try:
            yield
        except (OSError, UsageError) as error:
            if _exists(self._of(number) / MANIFEST):
                raise cannot_write(self._of(number), error) if isinstance(error, OSError) else error from None

    # Results

    def listing(self) -> list[str]:
        """Return the names in checkpoints/, as this host sees them. On NFS they may be a minute old."""
        with suppress(*MISSING), reading(self.run.checkpoints):
            return os.listdir(self.run.checkpoints)
        return []

    def newest(self, known: int | None = None) -> int | None:
        """Return the newest result's number; None if the run has not begun. That after `known` needs no listing."""
        numbers = [int(name) for name in self.listing() if name.isdecimal()]
        if known is not None and max(numbers, default=known) <= known and _exists(self._of(known + 1)):
            return known + 1
        return max(numbers, default=None)

    def newest_result(self, has_begun: bool = False) -> Result | None:
        """Return the newest result; None if the run has not begun. If it `has_begun`, wait until this host sees it."""
        waited = 0.0  # not by the clock, since the job may be frozen meanwhile
        while (number := self.newest()) is not None or has_begun:
            if number is not None:
                self._finish_founding()
                if (result := self.result(number)) is not None:
                    return result
            is_unfinished = number is not None and _exists(self._of(number)) and not _exists(self._of(number + 1))
            if is_unfinished or waited > LATEST_LISTING:
                raise UsageError(f"{self.run.checkpoints}: expected results of rounds there; choose another folder")
            time.sleep(0.1)  # the listing is late
            waited += 0.1
        return None

    def result(self, number: int) -> Result | None:
        """Return a result without its velocity; None if it has been deleted."""
        path = self._of(number)
        with self._unless_deleted(number):
            try:
                found = read(path)
                if not (found.origin.description.get(JOINED) and isinstance(found.states, RankFiles)):
                    raise UsageError(
                        f"{self.run.path} holds the run of one job, expected one that jobs join; choose another "
                        f"folder, and give this one as {named('init_weights')}"
                    )
                files = RankFiles(found.states.folders, found.states.table)  # the headers of those are mapped
                arrays = _read(files[0].path, files[0].checksum)
                schema = (path / SCHEMA).read_bytes() if found.origin.schema else b""
                if schema and f"{zlib.crc32(schema):08x}" != found.origin.schema:
                    raise Damaged(f"{path / SCHEMA}: damaged: expected the checksum {found.origin.schema}")
            except Damaged as error:
                raise Damaged(f"{error}; end all members, and remove {path} to go on from the round before") from None
            notes = run_notes(arrays.pop("run"))
            return Result(number, found.origin, schema, arrays, notes.pop(LEDGER), notes, files)
        return None

    def create(self, first: Result, frozen: Arrays, write_others: Callable[[RunFolder], None]) -> None:
        """Begin the run with its `first` result, unless another job does so. `write_others` writes its other files."""
        run = self.run
        try:
            run.check_unused()
            if (other := next(filter(Path.exists, (run.config, run.metrics, run.experiment)), None)) is not None:
                raise UsageError(f"{run.path} holds {other.name}, expected a new folder for jobs to join; choose one")
        except (UsageError, OSError):
            if _exists(run.checkpoints):  # another job has begun it meanwhile, and its files come and go
                return
            raise
        draft = private_name(run.checkpoints)
        try:
            others = RunFolder(draft / FOUNDING)
            for folder in (draft / "0", others.frozen if frozen else others.path):
                folder.mkdir(parents=True)
            sizes = _write(others.frozen, "0-{}.safetensors", frozen) if frozen else {}
            _write_result(draft / "0", first, {}, sizes)
            _write_file(others.metrics, [])
            write_others(others)
            self.share(draft, *draft.rglob("*"))
            _rename_unless_there(draft, run.checkpoints)
        except OSError as error:
            raise cannot_write(run.path, error) from None
        finally:
            shutil.rmtree(draft, ignore_errors=True)

    def _finish_founding(self) -> None:
        """Move the founder's other files to their places. Each member does so, since the founder may have died."""
        folder = self.run.checkpoints / FOUNDING
        with suppress(OSError):
            for path in list(folder.iterdir()):
                with suppress(OSError):  # another member has moved it
                    path.rename(self.run.path / path.name)
            folder.rmdir()

    def close_round(
        self,
        base: Result,
        name: str,
        following: Callable[[Arrays, int], tuple[Result, Arrays]],
        write_weights: Callable[..., None],
    ) -> None:
        """Make the result that follows `base`, unless another member has done so.

        Args:
            base: The result from which the round has started.
            name: That of this member.
            following: Returns the next result with its velocity, given that of `base` and the oldest round left.
            write_weights: Writes the weights of a result's folder into a file, and the score of best ones.
        """
        if _exists(self._of(base.number + 1)):
            return
        folder = self._of(base.number)
        draft = folder / f"{name}.result"
        try:
            with self._unless_deleted(base.number):
                self.announce(base)  # in case that its closer has died
                oldest = self._delete(base.ledger["oldest"], base.number + 2 - max(KEPT, base.ledger.get("keep", 0)))
                own = [file for file in base.files if file.path.parent == folder]
                result, velocity = following(_read(own[1].path, own[1].checksum) if own[1:] else {}, oldest)
                draft.mkdir()
                self.share(draft)  # at once: others must be able to delete it if this member dies
                if (best := result.ledger["best"]) != (earlier := base.ledger.get("best", {})):
                    write_weights(folder, draft / self.run.best.name, best)
                    has_new_site = result.ledger["scored_by"] != base.ledger.get("scored_by")
                    if earlier and has_new_site and _exists(self.run.best):
                        kept = self.run.best.with_stem(f"best-{earlier['step']:d}")
                        self.publish(base.number, kept, partial(shutil.copy, self.run.best, follow_symlinks=False))
                if not earlier and base.ledger["samples"] and result.ledger["sizes"] != base.ledger["sizes"]:
                    kept = self.run.best.with_stem(f"before-{base.origin.step:d}")  # in case that the new site harms
                    self.publish(base.number, kept, partial(write_weights, folder))
                frozen = {file.path.name: file.nbytes for file in base.files if file.path.parent == self.run.frozen}
                _write_result(draft, result, velocity, frozen)
                self.share(*draft.iterdir())
                if _rename_unless_there(draft, self._of(result.number)):
                    if base.ledger["has_ended"]:  # the run has been lengthened
                        self.run.summary.unlink(missing_ok=True)
                        self.run.weights.unlink(missing_ok=True)
                    self.announce(result)
        finally:
            shutil.rmtree(draft, ignore_errors=True)

    def announce(self, result: Result) -> None:
        """Write a result's lines of the metrics, and move its best weights into the run's folder.

        Each closer does so for its base first, and a file can be moved only once. So no later weights are replaced.
        """
        self.log(result.ledger["offset"], result.ledger["lines"])
        with suppress(FileNotFoundError):
            (self._of(result.number) / self.run.best.name).rename(self.run.best)

    def _delete(self, oldest: int, stop: int) -> int:
        """Delete the rounds from `oldest` up to `stop`, each only if all earlier ones are gone. Return the next one."""
        for number in range(oldest, stop):
            with suppress(OSError):
                (self._of(number) / MANIFEST).unlink()  # first: readers pass over a round without it
            shutil.rmtree(self._of(number), ignore_errors=True)
            if _exists(self._of(number)):  # a late member has just written there, or NFS keeps a file that is open
                return number
        return max(oldest, stop)

    def log(self, offset: int, lines: str) -> None:
        """Write `lines` at their `offset` in the metrics. To do so twice changes nothing, unlike an append."""
        try:
            with open(os.open(self.run.metrics, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666), "wb") as file:
                file.seek(offset)
                file.write(lines.encode())
        except OSError as error:
            raise cannot_write(self.run.metrics, error) from None

    def publish(self, number: int, path: Path, write: Callable[[Path], object]) -> None:
        """Let `write` make a file of the run's folder, unless another member has done so in the round `number`."""
        if self.mark(number, f"{path.name}.published") or not _exists(path):
            write(draft := private_name(path))
            self.share(draft)
            draft.replace(path)

    # A round

    def mark(self, number: int, marker: str, content: str = "") -> bool:
        """Make a small file in a round. Return False if it was there, or if the round has been deleted."""
        with self._unless_deleted(number), suppress(FileExistsError), create(self._of(number) / marker) as file:
            file.write(content.encode())
            self.share(self._of(number) / marker)
            return True
        return False

    def claim(self, number: int, attempt: int, name: str) -> str:
        """Return the member that has claimed an `attempt` to close a round: `name`, if none had; "" if unknown."""
        marker = f"closing.{attempt}"
        return name if self.mark(number, marker, name) else read_marker(self._of(number) / marker) or ""

    def is_due(self, number: int, data: str) -> bool:
        """Return whether a member with these `data` has given its change to a round."""
        return _exists(self._of(number) / f"{data}.due")

    def give(self, number: int, name: str, arrays: Arrays, notes: Mapping[str, Any]) -> dict[str, Path]:
        """Write a member's change to a round, and return it as `changes` does. Its `notes` name its "data"."""
        self.mark(number, f"{notes['data']}.due")  # first, so that all write at the same time
        with self._unless_deleted(number):
            (file,) = _write(self._of(number), f"{name}.{{}}.change", {**arrays, "run": _packed(notes)}, self.share)
            return {name: self._of(number) / file}
        return {}

    def changes(self, number: int) -> dict[str, Path]:
        """Return the file of each change to a round, by the name of its member."""
        with self._unless_deleted(number):
            found = filter(None, map(CHANGE.fullmatch, sorted(os.listdir(self._of(number)))))
            return {one[1]: self._of(number) / one[0] for one in found}
        return {}


def is_joined(run: RunFolder) -> bool:
    """Return whether a folder holds a run that jobs join."""
    for path in run.saved.values():
        with suppress(UsageError):
            return bool(path.name.isdecimal() and read(path).origin.description.get(JOINED))
    return False


def refuse_joined(run: RunFolder) -> None:
    """Raise `UsageError` if one job is to continue a run that jobs join."""
    if is_joined(run):
        raise UsageError(
            f"{run.path} holds a run that jobs join, expected the run of one job; give it as {named('join')}, or as "
            f"{named('init_weights')} of a new run"
        )


def read_change(path: Path) -> dict[str, np.ndarray]:
    """Return the arrays of a change. Raise `UsageError` or `OSError` unless the file is as it was written."""
    if not stat.S_ISREG(path.lstat().st_mode):
        raise Damaged(f"{path}: not a plain file")
    return _read(path, int(path.name.split(".")[1], 16))


def _read(path: Path, checksum: int) -> dict[str, np.ndarray]:
    """Return the arrays in a file. Raise `Damaged` unless it has this `checksum`."""
    with checking(path, EXPECTED), path.open("rb") as file:
        content = np.fromfile(file, np.uint8)
        if zlib.crc32(content.data) != checksum:
            raise Damaged(f"{path}: damaged: expected the checksum in its name")
        tensors = tensors_in(lambda start, stop: content[start:stop], len(content))[0].items()
        return {
            name: np.frombuffer(content.data, dtype, math.prod(shape), start).reshape(shape)
            for name, (dtype, shape, start) in tensors
        }


def read_marker(path: Path) -> str | None:
    """Return the text of another member's small file: None if it is not there, "" if it cannot be read."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0) as file:
            return (file.read(100) or b"").decode(errors="replace")
    except OSError as error:
        return None if isinstance(error, FileNotFoundError) else ""


def _exists(path: Path) -> bool:
    """Return whether a file is there. To open its folder makes NFS ask the server, and not trust its cache."""
    with suppress(OSError):
        os.scandir(path.parent).close()
    try:
        path.lstat()
    except OSError as error:  # after any other error it may be there, and a round must not pass for deleted
        return error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
    return True


def _packed(notes: Mapping[str, Any]) -> np.ndarray:
    return np.frombuffer(json.dumps(notes).encode(), np.uint8)


def _write_file(path: Path, content: Iterable[bytes | memoryview]) -> tuple[int, int]:
    """Write a new file, and wait until the disk has it. Return its checksum and its bytes."""
    checksum = 0
    with create(path) as file:
        for part in content:
            checksum = zlib.crc32(part, checksum)
            file.write(part)
        file.flush()
        os.fsync(file.fileno())
        return checksum, file.tell()


def _write(folder: Path, name: str, arrays: Arrays, share: Callable[[Path], None] | None = None) -> dict[str, int]:
    """Write `arrays` into a file whose `name` gets their checksum in its braces. Return its bytes by its name."""
    draft = private_name(folder / name.format(""))
    try:
        checksum, nbytes = _write_file(draft, file_content(arrays))
        if share is not None:
            share(draft)
        return {draft.rename(folder / name.format(f"{checksum:08x}")).name: nbytes}
    finally:
        draft.unlink(missing_ok=True)


def _write_result(folder: Path, result: Result, velocity: Arrays, frozen: Mapping[str, int]) -> None:
    """Write a result into an empty `folder`, as a checkpoint that lists the `frozen` files."""
    notes = _packed({**result.notes, LEDGER: result.ledger})
    files = _write(folder, "0-{}.safetensors", {**result.arrays, "run": notes})
    files |= _write(folder, "1-{}.safetensors", velocity) if velocity else {}
    # This makes no parent of the folder again, which may have been deleted with its round.
    seal(folder, manifest_of(result.origin, result.schema, files, frozen), result.schema)


def _rename_unless_there(draft: Path, path: Path) -> bool:
    """Give a folder the name `path`. Return False if another one has it."""
    try:
        draft.rename(path)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST) or _exists(path):  # NFS may repeat a call that has succeeded
            return False
        raise
    return True
