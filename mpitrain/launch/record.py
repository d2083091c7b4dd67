"""The record of a job, which makes a restart under --survive and a requeue the same job. Needs nothing but Python.

    submit, run  --  MPITRAIN_JOB  -->  the ranks     its name, the number of this start, its options and programs
    one start    --  its history   -->  the next      those, too, and how far its trainings have come

Only a job of SLURM has a history: a file with one line of JSON for each entry. All commands of a script append to it.

    [START, "options", RUN, PATH, HASH, OPTIONS]    the command with this --folder has taken these options for a file
    [START, "program", PATH, HASH]
    [START, "began"]                                the ranks of a command have started
    [START, "made", KEY, FOLDER]                    a command without --folder, with these options, trains there
    [START, "opened", FOLDER, STEP]                 a training begins, or goes on from a step
    [START, "left", FOLDER, STEP, RESULT]           RESULT is "" if it can go on; else it tells this end from others
"""

import json
import os
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any

from mpitrain.base.messages.escaping import visible
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank

JOB = "MPITRAIN_JOB"
"""Holds the `JobRecord` as JSON, after the number of the SLURM job for which it is meant: other jobs inherit it."""

FIELDS: dict[str, list[type]] = {
    "options": [str, str, str, dict],
    "program": [str, str],
    "began": [],
    "made": [str, str],
    "opened": [str, int],
    "left": [str, int, str],
}
"""The types of the fields in each kind of entry."""

HISTORIES = ".mpitrain-jobs"
"""The folder of the histories, in the directory from which the job was submitted."""


@dataclass
class JobRecord:
    """What a process knows of its job.

    Attributes:
        name: The number of the first SLURM job, if others continue it. "" outside of SLURM.
        start: How often the job has gone back into the queue.
        options: What the job takes its files of options to hold, by their absolute paths.
        programs: The hashes of its files of Python, likewise.
        history: The path of that file; "" outside of SLURM.
        run: The --folder or --resume of this command; None until `recall` has looked at the history.
    """

    name: str = ""
    start: int = 0
    options: dict[str, dict[str, Any] | None] = field(default_factory=dict)
    programs: dict[str, str] = field(default_factory=dict)
    history: str = ""
    run: str | None = None

    @classmethod
    def current(cls) -> "JobRecord":
        """Return the record of this process's job. Outside of SLURM and --survive it is empty."""
        job = os.environ.get("SLURM_JOB_ID", "")
        meant, _, text = os.environ.get(JOB, "").partition(" ")
        record = cls(**json.loads(text)) if text and job in ("", meant) else cls()
        if job and not record.history:
            if not record.name:
                record.name, record.start = job, int(os.environ.get("SLURM_RESTART_COUNT") or 0)
            cluster = os.environ.get("SLURM_CLUSTER_NAME", "job").replace(os.sep, "-")
            home = os.environ.get("SLURM_SUBMIT_DIR", "")
            record.history = os.path.abspath(os.path.join(home, HISTORIES, f"{cluster}-{record.name}.jsonl"))
        return record

    @property
    def variables(self) -> dict[str, str]:
        """The environment from which other processes of the job get this record."""
        return {JOB: f"{os.environ.get('SLURM_JOB_ID', '')} {json.dumps(asdict(self), separators=(',', ':'))}"}

    def note(self, *entry: Any) -> None:
        """Add an entry to the history. If the disk refuses, later starts say that they lack it."""
        if not self.history:
            return
        with suppress(OSError):
            folder = Path(self.history).parent
            with suppress(FileExistsError):
                folder.mkdir()
                (folder / ".gitignore").write_text("*\n")
            with open(os.open(self.history, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab", buffering=0) as file:
                file.write(f"\n{json.dumps([self.start, *entry])}".encode())  # a torn line spoils no other

    def entries(self, *kinds: str) -> Iterator[list[Any]]:
        """Yield the entries of some kinds, in order. Those of later starts are of an old job with the same number."""
        lines = []
        with suppress(OSError):
            lines = Path(self.history).read_bytes().splitlines() if self.history else []
        for line in lines:
            with suppress(ValueError, TypeError, LookupError):  # NFS may mix the lines of two hosts
                start, kind, *fields = entry = json.loads(line)
                if kind in kinds and start <= self.start and [*map(type, fields)] == FIELDS[kind]:
                    yield entry

    def recall(self, run: str, files: Iterable[Path], is_first: bool) -> None:
        """Take the options of a command's `files` from an earlier start, else from `submit`, else from the disk.

        `run` is the command's folder. Only the process that `is_first` writes the history, and says what has changed.
        """
        self.run = run
        for path in map(os.path.abspath, files):
            found, digest = options_in(path), hash_of(path)
            earlier = self._earlier_options(path, digest) if self.start and not _is_written_by_job(path) else None
            options = self.options[path] = next(
                (one for one in (earlier, self.options.get(path)) if one is not None), found
            )
            if not is_first or options is None:
                continue
            if options != found:
                say(f"{shown_path(path)} has changed since the job began; the job keeps its options")
            elif self.start and any(entry[3] == path and entry[5] != found for entry in self.entries("options")):
                say(f"{shown_path(path)} has changed since the job began; this command reads it as it is now")
            elif self.start and not os.path.exists(self.history):
                say(f"{shown_path(self.history)} is missing, so the job reads {shown_path(path)} as it is now")
            self.note("options", run, path, digest, options)

    def _earlier_options(self, path: str, digest: str) -> dict[str, Any] | None:
        """Return the options that the job has taken for a file that has this hash now. None if it is to read the file.

        A script may change the file between two commands. So other commands count only if they have found this hash.
        """
        entries = [entry for entry in self.entries("options") if entry[3] == path]
        own = [entry for entry in entries if entry[2] == self.run]
        found = [entry for entry in own if entry[4] == digest] or [entry for entry in own[-1:] if entry[0] < self.start]
        found = found or [entry for entry in entries if entry[0] == self.start and entry[4] == digest]
        return dict(found[-1][5]) if found else None

    def earlier_run(self, key: str) -> str:
        """Return the folder that an earlier start has made for this command, whose options have a `key`; or "".

        Of several commands with the same options, the second one gets the second folder.
        """
        made = defaultdict[int, list[str]](list)
        for start, _, other, folder in self.entries("made"):
            if other == key:
                made[start].append(folder)
        turn = len(made.pop(self.start, []))
        return next((made[start][turn] for start in sorted(made, reverse=True) if turn < len(made[start])), "")

    def keep_options(self, path: Path) -> None:
        """Take the options that the job itself has just stored in a file."""
        name = os.path.abspath(path)
        self.options[name] = options_in(name)
        self.note("options", self.run, name, hash_of(name), self.options[name])

    def compare_programs(self, names: Iterable[str]) -> None:
        """Say which of these files of Python have changed since the job has last looked at them."""
        earlier = {path: digest for start, _, path, digest in self.entries("program") if start < self.start}
        for name in names:
            path, digest = os.path.abspath(name), hash_of(name)
            if (self.programs.get(path) or earlier.get(path) or digest) != digest:
                say(f"{name} has changed since the job began; the ranks start again with the file as it is now")
            if self.programs.get(path) != digest:
                self.programs[path] = digest
                self.note("program", path, digest)

    def is_stuck(self) -> bool | None:
        """Return whether neither this start nor the one before has come further. None if the history lacks this one."""
        from mpitrain.launch.progress import JobProgress

        progress, results, latest, was_fruitless = JobProgress(), set(), -1, False
        for start, kind, *rest in self.entries("began", "opened", "left"):
            if start != latest:
                was_fruitless = latest >= 0 and not progress.has_progressed
                latest = start
                progress.begin_attempt(may_skip=True)
            if kind == "opened":
                progress.note_opened(rest[0])
                was_fruitless &= not progress.note_found(*rest)  # a start that was killed has saved that step
            elif kind == "left":
                folder, step, result = rest
                if result not in results:  # else it has only repeated a training
                    progress.note_kept(folder, step)
                    progress.has_progressed |= bool(result)
                if result:
                    results.add(result)
                    progress.open.discard(folder)
        return None if latest < self.start else was_fruitless and not progress.has_progressed


@contextmanager
def recalled(run: str, files: Sequence[Path], is_dry: bool) -> Iterator[None]:
    """Let a command in a job of SLURM take the options of its `files` from the job's record; see `JobRecord.recall`."""
    record, launched = JobRecord.current(), environment_rank(os.environ)
    if not record.history or record.run is not None:
        yield
        return
    is_first = launched is None or launched.rank == 0
    record.recall(run, files, is_first and not is_dry)
    before = os.environ.get(JOB)
    os.environ.update(record.variables)
    try:
        yield
    finally:
        del os.environ[JOB]
        os.environ.update({} if before is None else {JOB: before})


def kept_options(path: os.PathLike[str]) -> dict[str, Any] | None:
    """Return the options that the job takes a file to hold; None if it has kept none."""
    return JobRecord.current().options.get(os.path.abspath(path))


def _is_written_by_job(path: str) -> bool:
    """Return whether a file has changed since this start of the job, if SLURM has said when that was."""
    with suppress(OSError, KeyError, ValueError):
        return os.stat(path).st_mtime >= int(os.environ["SLURM_JOB_START_TIME"])
    return False


def options_in(path: str) -> dict[str, Any] | None:
    """Return the content of a file of options. None if it has none that could be valid, or is a pipe."""
    with suppress(OSError, UsageError, TypeError):
        if os.path.isfile(path):
            from mpitrain.base.files import toml  # each rank of a large job loads this module from the disk

            return dict(json.loads(json.dumps(toml(Path(path).read_bytes(), "", ""))))
    return None


def hash_of(name: str) -> str:
    """Return a hash of a file's content; "-" if it cannot be read."""
    with suppress(OSError):
        if os.path.isfile(name):
            return blake2b(Path(name).read_bytes(), digest_size=8).hexdigest()
    return "-"


def shown_path(path: str) -> str:
    """Return a path from the working directory, if it is below that."""
    with suppress(ValueError, OSError):
        return str(Path(path).relative_to(Path.cwd()))
    return path


def say(line: str) -> None:
    """Print a line about the job, unless the terminal is gone or the disk is full."""
    with suppress(OSError):
        print(f"mpitrain: {visible(line)}", file=sys.stderr, flush=True)
