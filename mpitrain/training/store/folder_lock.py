"""The locks that keep two runs out of one folder, also from different nodes.

NFS and Lustre pass a lock to their server only for a regular file that is open for writing; on a directory it holds for
one node. GPFS passes on only the locks of fcntl(2), and older versions of mpitrain take only those of flock(2). So we
lock a file in both ways, and the directory too, which is all that 0.2.0 looks at. Where a file system has no locks,
runs go on without.

BeeGFS by default, and other file systems by an option, keep all locks within a node. There a job of SLURM leaves its
number in a further file, and others ask SLURM whether it still runs.

Under `run --survive` the file names the job and its attempt. It is removed after each attempt: a frozen or cut-off
rank may still hold its lock. Whatever writes into the folder first calls `check_attempt`, which ends that rank. `run`
itself locks a second file, which keeps other jobs out between the attempts.
"""

import errno
import fcntl
import json
import os
import signal
import socket
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from mpitrain.errors import UsageError
from mpitrain.launch import slurm
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.lifeline import tell
from mpitrain.launch.machine_faults import FOLDER_GONE
from mpitrain.launch.record import shown_path
from mpitrain.training.store.damage import FILE_SYSTEM, MISSING, REMEDIES

LOCK, JOB_LOCK, SLURM_LOCK = ".lock", ".lock-job", ".lock-slurm"

LOCAL_LOCKS = frozenset(("beegfs", "localflock", "noflock", "nolock", "local_lock=all"))
"""The types and the options of mounts whose locks may not reach other nodes."""

MOUNTS = Path("/proc/self/mounts")

F_OFD_SETLK = 37
"""Linux's lock of fcntl(2) that belongs to an open file. Unlike the older kind, it outlives the `close` of another."""

GLANCE = 0.1
"""Seconds for which `is_locked` may hold a lock, so that a run has to try again."""

_WATCHED: dict[Path, os.stat_result] = {}
"""The files of the locks that this process must find unchanged before it writes, each with its folder's status."""


_HELD: set[int] = set()

_FOLDERS: dict[Path, int] = {}
"""The descriptor of each folder that this process has locked."""


def _leave_locks() -> None:
    """Let go of the locks in a new child, such as a loader's worker, which may outlive a run that is killed."""
    _FOLDERS.clear()
    while _HELD:
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), _HELD.pop(), inheritable=False)


os.register_at_fork(after_in_child=_leave_locks)


class LockFile:
    """A file with a `text`, locked until `release` or the end of the process. `BlockingIOError` if another holds it."""

    def __init__(self, path: Path, text: str):
        self._path = path
        while True:
            with ExitStack() as if_in_vain:
                self._file = _take(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW)
                if_in_vain.callback(os.close, self._file)
                if self._is_there():  # whoever held it may have removed it meanwhile
                    if text or os.fstat(self._file).st_size:
                        if_in_vain.callback(path.unlink)
                        os.ftruncate(self._file, 0)
                        os.write(self._file, text.encode())
                        os.fsync(self._file)
                    if_in_vain.pop_all()
                    _HELD.add(self._file)
                    return

    def release(self) -> None:
        """Remove the file, and let others in."""
        _HELD.discard(self._file)
        with suppress(OSError):
            if self._is_there():
                self._path.unlink()
        with suppress(OSError):
            os.close(self._file)

    def _is_there(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._file), self._path.lstat())
        except FileNotFoundError:
            return False


class FolderLock:
    """A run's hold on its `folder`, until `release` or the end of the process. `BlockingIOError` if another has it."""

    def __init__(self, folder: Path):
        self._folder = folder.absolute()
        try:
            with ExitStack() as held:
                self._lock(held)
                self._held = held.pop_all()
        except (BlockingIOError, FileNotFoundError, NotADirectoryError):
            raise
        except OSError as error:
            reason = "it is a link" if error.errno == errno.ELOOP else error.strerror
            remedy = f"{REMEDIES.get(error.errno or 0, 'check the file system')}, then try again"
            if error.errno in (errno.ELOOP, errno.EACCES, errno.EPERM, errno.EROFS, errno.EISDIR):
                remedy = "expected a run's folder of your own"
            raise UsageError(f"cannot write {folder / LOCK}: {reason}; {remedy}")._because(FILE_SYSTEM) from None
        tell_of_folder("opened", folder)

    def _lock(self, held: ExitStack) -> None:
        folder, attempt = self._folder, current_attempt()
        if _is_held(folder / JOB_LOCK) and (attempt is None or _words_in(folder / JOB_LOCK) not in ([], [attempt.job])):
            raise BlockingIOError
        if _is_held_on_other_node(folder):
            raise BlockingIOError
        with suppress(*[BlockingIOError] * (attempt is not None and attempt.number > 1)):
            descriptor = _take(folder, os.O_RDONLY | os.O_DIRECTORY)
            _HELD.add(descriptor)
            held.callback(os.close, descriptor)
            held.callback(_HELD.discard, descriptor)
            _FOLDERS[folder] = descriptor
            held.callback(_FOLDERS.pop, folder, None)
        if attempt is not None and (holder := _attempt_in(folder / LOCK)) and holder != attempt.number:
            _end_if(holder > attempt.number)
            (folder / LOCK).unlink(missing_ok=True)
        held.callback(LockFile(folder / LOCK, "" if attempt is None else f"{attempt.job} {attempt.number}\n").release)
        if (job := os.environ.get("SLURM_JOB_ID")) and _has_local_locks(folder):
            (folder / SLURM_LOCK).write_text(f"{job} {socket.gethostname()}\n")
            held.callback(_remove, folder / SLURM_LOCK)

    def release(self, is_interrupted: bool) -> None:
        """Let others in. If the run `is_interrupted`, `run --survive` keeps the folder for its next attempt."""
        attempt = current_attempt()
        with suppress(OSError):
            if attempt is None or (not is_interrupted and _attempt_in(self._folder / LOCK) == attempt.number):
                (self._folder / JOB_LOCK).unlink()  # at once, since the program may go on to use the folder
        if not is_interrupted:
            tell_of_folder("closed", self._folder)
        self._held.close()


def tell_of_folder(word: str, folder: Path) -> None:
    """Send `run --survive` a word of launch/lifeline.py about a folder."""
    if current_attempt() is not None:
        tell(f"{word} {json.dumps(os.path.abspath(folder))}")


def is_of_job(folder: Path, job: str) -> bool:
    """Return whether a folder still has the lock of this `job`'s `run`."""
    return _words_in(folder / JOB_LOCK) == [job]


def take_from_ranks(folder: Path, job: str) -> None:
    """Remove the lock of a folder if a rank of this `job` has taken it. The ranks then write there no more."""
    with suppress(OSError):
        if _words_in(folder / LOCK)[:1] == [job]:
            (folder / LOCK).unlink()


def watch_lock(folder: Path) -> None:
    """Let `check_attempt` look at the lock of a folder, if a rank of this attempt holds it."""
    if (attempt := current_attempt()) is not None and _attempt_in(folder / LOCK) == attempt.number:
        _WATCHED[(folder / LOCK).absolute()] = folder.stat()


def unwatch_lock(folder: Path) -> None:
    """Undo `watch_lock`."""
    if _WATCHED:
        _WATCHED.pop((folder / LOCK).absolute(), None)


def check_attempt() -> None:
    """Kill this process if its attempt of --survive no longer has the folders that it trains in.

    Raise `UsageError` if a folder is gone, or another one is in its place, as below the mount point of an absent disk.
    """
    for path, descriptor in list(_FOLDERS.items()):
        _check_place(path, descriptor)
    for path, folder in list(_WATCHED.items()):
        attempt = current_attempt()
        with suppress(OSError):  # the write that follows meets the same fault, and reports it
            if attempt is not None and _attempt_in(path) != attempt.number:
                with suppress(*MISSING):  # the disk may have come back just now
                    _end_if(os.path.samestat(path.parent.stat(), folder) and _attempt_in(path) != attempt.number)
                text = f"cannot write {path.parent}: {FOLDER_GONE}; check the file system"
                raise UsageError(text)._because(FILE_SYSTEM, FOLDER_GONE)


def _check_place(folder: Path, descriptor: int) -> None:
    """Raise `UsageError` if the folder that has a `descriptor` was moved or removed."""
    with suppress(OSError):  # the write that follows meets the same fault, and reports it
        held = os.fstat(descriptor)
        with suppress(*MISSING):
            if os.path.samestat(held, folder.stat()):
                return
        now = os.readlink(f"/proc/self/fd/{descriptor}")
        what = "removed" if not held.st_nlink else "moved"
        remedy = "start a new run" if not held.st_nlink else "continue it in its new place"
        if os.path.exists(now) and os.path.samestat(held, os.stat(now)):
            what = f"moved to {shown_path(now)}"
        elif current_attempt() is not None:  # it may be a disk that comes back
            return
        error = UsageError(f"cannot write {shown_path(str(folder))}: the folder was {what} during the run; {remedy}")
        raise error if current_attempt() is None else error._because(FILE_SYSTEM, FOLDER_GONE)  # it may be moved back


def _words_in(path: Path) -> list[str]:
    with suppress(*MISSING), open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return file.read(100).decode("ascii", "replace").split()
    return []


def _attempt_in(path: Path) -> int | None:
    """Return the number of the attempt in the file of a lock; None if there is none of this job."""
    attempt, words = current_attempt(), _words_in(path)
    is_ours = attempt is not None and len(words) == 2 and words[0] == attempt.job and words[1].isdigit()
    return int(words[1]) if is_ours else None


def _end_if(is_replaced: bool) -> None:
    if is_replaced:  # not by an exception, after which files would be removed
        os.kill(os.getpid(), signal.SIGKILL)


def is_locked(folder: Path) -> bool:
    """Return whether a run is in this folder. Writes nothing."""
    return any(map(_is_held, (folder, folder / LOCK, folder / JOB_LOCK))) or _is_held_on_other_node(folder)


def is_restarting(folder: Path) -> bool:
    """Return whether `run --survive` keeps this folder, and no rank is in it. Writes nothing."""
    return _is_held(folder / JOB_LOCK) and not _is_held(folder / LOCK)


def _has_local_locks(folder: Path) -> bool:
    """Return whether the mount of a folder says that its locks may stay within this node."""
    with suppress(OSError, ValueError):
        mounts = [line.split() for line in MOUNTS.read_text(errors="replace").splitlines()]
        around = [one for one in reversed(mounts) if folder.resolve().is_relative_to(one[1].replace("\\040", " "))]
        _, _, kind, options, *_ = max(around, key=lambda one: len(one[1]))
        return not LOCAL_LOCKS.isdisjoint((kind, *options.split(",")))
    return False


def _is_held_on_other_node(folder: Path) -> bool:
    """Return whether another job that still runs has left its number in a folder."""
    with suppress(OSError, ValueError):
        job, host = _words_in(folder / SLURM_LOCK)
        is_other = job != os.environ.get("SLURM_JOB_ID") and host != socket.gethostname()
        return is_other and job.isdecimal() and slurm.is_running(job)
    return False


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()


def _is_held(path: Path) -> bool:
    try:
        os.close(_locked(path, os.O_RDONLY | os.O_NONBLOCK, is_exclusive=False))
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _take(path: Path, flags: int) -> int:
    """Open a file, lock it against all others, and return its descriptor."""
    with suppress(BlockingIOError):
        return _locked(path, flags, is_exclusive=True)
    time.sleep(GLANCE)
    return _locked(path, flags, is_exclusive=True)


def _locked(path: Path, flags: int, is_exclusive: bool) -> int:
    """Open and lock a file, and return its descriptor."""
    descriptor = os.open(path, flags, 0o666)
    whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK if is_exclusive else fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0)
    if _is_granted(fcntl.flock, descriptor, (fcntl.LOCK_EX if is_exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB):
        if _is_granted(fcntl.fcntl, descriptor, F_OFD_SETLK, whole_file):
            return descriptor
        _is_granted(fcntl.flock, descriptor, fcntl.LOCK_UN)  # where both kinds are one, it may have been in the way
        if _is_granted(fcntl.fcntl, descriptor, F_OFD_SETLK, whole_file):
            return descriptor
    os.close(descriptor)
    raise BlockingIOError(errno.EAGAIN, "another job holds its lock")


def _is_granted(lock: Callable[..., object], *arguments: object) -> bool:
    """Take a lock. Return False only if another one is in its way, and not on a file system without locks."""
    try:
        lock(*arguments)
    except OSError as error:
        return error.errno not in (errno.EAGAIN, errno.EACCES)
    return True
