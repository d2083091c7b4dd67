"""The files of a job, as `run --survive` keeps them from one attempt to the next: options, and runs' folders."""

import os
import secrets
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from mpitrain.errors import UsageError
from mpitrain.launch.machine_faults import FOLDER_GONE
from mpitrain.launch.record import JobRecord, say, shown_path
from mpitrain.launch.survive.hub import Hub
from mpitrain.launch.times import TIMES
from mpitrain.training.store.folder_lock import JOB_LOCK, LockFile, is_locked, is_of_job, take_from_ranks
from mpitrain.training.store.run_folder import SWEEP, RunFolder, try_disk
from mpitrain.training.survive.snapshots import NEWEST, save_as_checkpoint

NAMED = 3
"""The most runs that the last line names."""


class JobFiles:
    """The files of one job. Its methods carry out the actions of launch/survive/events.py.

    Args:
        command: "train", "sweep" or "exec".
        record: Has the options with which the job began, or those that its run has stored since.
        programs: The files of the user's code that it names.
        has_folder: Whether its command line names the folder of its run.

    Attributes:
        job: A random name.
    """

    def __init__(self, command: str, record: JobRecord, programs: Sequence[str], has_folder: bool):
        self.job = secrets.token_hex(8)
        self._command = command
        self._has_folder = has_folder
        self._record = record
        self._programs = programs
        self._locks: dict[str, LockFile] = {}
        self._devices: dict[str, int | None] = {}  # of all folders that ranks have opened, in order

    def lock(self, folder: str) -> str:
        """Keep other jobs out of a folder, if this host sees it. Return a fault if its disk has gone meanwhile."""
        self._devices.setdefault(folder, None)
        with suppress(OSError):
            if folder in self._locks and is_of_job(Path(folder), self.job):
                return ""
            if folder in self._locks and self._is_absent(folder):
                return _gone(folder)  # ranks have made it anew, below the mount point
            self.unlock(folder)  # which the program has cleared
            self._locks[folder] = LockFile(Path(folder, JOB_LOCK), f"{self.job}\n")
            self._devices[folder] = os.stat(folder).st_dev
        return ""

    def unlock(self, folder: str) -> None:
        """Let other jobs into a folder."""
        if folder in self._locks:
            self._locks.pop(folder).release()

    def close(self) -> None:
        """Let other jobs into all folders."""
        for folder in list(self._locks):
            self.unlock(folder)

    def fence(self) -> None:
        """Take the folders from the ranks of the last attempt."""
        for folder in self._locks:
            take_from_ranks(Path(folder), self.job)

    def keep_options(self, folder: str) -> None:
        """Read the options that a training of the command line has stored."""
        if self._command == "train":
            self._record.keep_options(RunFolder(Path(folder)).config)

    def command_again(self, command: Sequence[str]) -> Sequence[str]:
        """Return the ranks' `command` for a later attempt, and say which of its programs have changed."""
        self._record.compare_programs(self._programs)
        if self._command == "exec":
            return command
        words = [word for word in command if word != "--preflight"]
        folder = None if self._has_folder else next(iter(self._devices), None)
        return words if folder is None else [*words, f"--folder={shown_path(folder)}"]

    def disk_fault(self) -> str:
        """Write a little into each folder that is locked. Return what has gone wrong, if anything."""
        for folder in self._locks:
            try:
                if not is_of_job(Path(folder), self.job) and self._is_absent(folder):
                    return _gone(folder)
                try_disk(Path(folder))
            except OSError as error:
                return f"cannot write {shown_path(folder)}: {error.strerror}"
        return ""

    def _is_absent(self, folder: str) -> bool:
        """Return whether a folder is missing or on another disk, and was not just cleared by the program."""
        return not os.path.isdir(folder) or os.stat(folder).st_dev != self._devices[folder]

    def save(self, hub: Hub, is_over: Callable[[Collection[str]], bool]) -> None:
        """Make a checkpoint of each snapshot that is newer than its run's last one. `is_over` is as for `Hub.ask`."""
        if notes := hub.notes(NEWEST):
            hub.roll_call(TIMES.ending)  # so that no write waits for a host that is lost
        for folder, note in notes.items():
            run, step, was_locked = RunFolder(Path(folder)), note["manifest"]["step"], folder in self._locks
            try:
                if not was_locked and (not run.metrics.exists() or is_locked(run.path)):
                    continue  # the program has removed it, or another job has it now
                self.lock(folder)
                if step > max(run.saved_steps, default=-1) and not run.summary.exists():
                    say(f"saving the snapshot of step {step} in {shown_path(folder)}")
                    save_as_checkpoint(hub, run, note, is_over)
            except (UsageError, OSError) as error:
                say(f"the snapshot of step {step} of {shown_path(folder)} is not saved: {error}")
            if not was_locked:
                self.unlock(folder)

    def resume_line(self) -> str:
        """Return from which steps the runs that have not ended would go on; "" if there are none."""
        found = []
        for run in (RunFolder(Path(shown_path(folder))) for folder in self._devices):
            with suppress(UsageError, OSError):
                if run.metrics.exists() and not run.summary.exists() and not (run.path / SWEEP).exists():
                    found.append((run.path, max(run.saved_steps, default=0)))
        if self._command == "train" and found and found[0][1]:
            return "--resume {} continues from step {}".format(*found[0])
        named = ", ".join(f"{path} from step {step}" for path, step in found[-NAMED:])
        return named and f"a new start continues {named}" + f", and {len(found) - NAMED} more" * (len(found) > NAMED)


def _gone(folder: str) -> str:
    return f"cannot write {shown_path(folder)}: {FOLDER_GONE}"
