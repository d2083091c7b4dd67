"""A sweep's folder: what was asked for, and an ordinary run for each trial.

runs/rates/
    sweep.json            the options, and the names and values of all trials
    sources.json          checksums of the files that the trials read; see sources.py
    lr=0.1,seed=1/        a run; see run_folder.py
        diverged.txt      why it has ended, if it has diverged: the sweep does not try it again
    .tickets-8f1c/        while the sweep is running: which trials are taken
    .lock
"""

import json
import os
import shutil
import uuid
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.base.files import parsing, read, read_json
from mpitrain.errors import UsageError
from mpitrain.tools.sweeps.sources import SourceState
from mpitrain.training.store.folder_lock import check_attempt
from mpitrain.training.store.run_folder import SWEEP, RunFolder, cannot_write, write_whole

FORMAT = 2
"""In format 1, a rate that was given was scaled to the batch."""

DIVERGED, TICKETS = "diverged.txt", ".tickets-"


class SweepRecord(NamedTuple):
    """What sweep.json holds. All names of options are without their dashes, and all values are text.

    Attributes:
        options: What a sweep that continues must have, too; without the options that have their default.
        vary: The values of each option that varies.
        trials: The values of each trial, by the name of its folder, in the order in which the trials start.
        prefers_strategy: Whether a strategy's defaults beat each recipe, as in a sweep.json without this key.
    """

    options: dict[str, str]
    vary: dict[str, str]
    trials: dict[str, dict[str, str]]
    prefers_strategy: bool = False

    def changes(self, new: "SweepRecord") -> list[str]:
        """Return what is different in a `new` sweep. Further random trials are no difference."""
        found = [*_changes(self.options, new.options, "--"), *_changes(self.vary, new.vary, "--vary ")]
        if not found and list(self.vary) != list(new.vary):
            found.append(f"the order of --vary was {', '.join(self.vary)}, and is {', '.join(new.vary)}")
        if not found and not self.trials.keys() <= new.trials.keys():
            found.append(f"--trials was {len(self.trials)}, and is {len(new.trials)}")
        return found


def _changes(old: Mapping[str, str], new: Mapping[str, str], prefix: str) -> list[str]:
    return [
        f"{prefix}{name} was {old.get(name, 'not given')}, and is {new.get(name, 'not given')}"
        for name in {**old, **new}
        if old.get(name) != new.get(name)
    ]


class SweepFolder:
    """The files of a sweep. Rank 0 of the job writes them; those of a trial, the first rank of its group."""

    def __init__(self, path: Path):
        self.path, self.record = path, path / SWEEP
        self.sources = path / "sources.json"

    def read(self) -> SweepRecord:
        """Return what the sweep is. `UsageError` if the file is damaged, or of a newer version."""
        text = read(self.record, "the record of a sweep")
        with parsing(f"{self.record}: damaged", "expected the record of a sweep", KeyError, TypeError, AttributeError):
            content = read_json(text)
            if content["format"] > FORMAT:
                raise UsageError(f"{self.record}: stored by a newer mpitrain, in format {content['format']}; upgrade")
            vary = _texts(content["vary"])
            trials = {name: _texts({key: row[key] for key in vary}) for name, row in content["trials"].items()}
            if not trials or any("/" in name or "\0" in name or "=" not in name for name in trials):
                raise ValueError("no names of trials")
            options = _texts(content["options"])
            if content["format"] == 1 and "lr" in options | vary:
                options["scale-lr"] = "true"
            if content["format"] == 1 and "non-iid" in options | vary:
                options["replica-weights"] = "equal"
            return SweepRecord(options, vary, trials, bool(content.get("prefers_strategy", True)))

    def first_record(self) -> SweepRecord:
        """Return the record of the sweep that has begun here, or an empty one. `check_takes` reports a damaged one."""
        with suppress(UsageError):
            return self.read()
        return SweepRecord({}, {}, {})

    def write(self, record: SweepRecord) -> None:
        write_whole(self.record, [json.dumps({"format": FORMAT} | record._asdict(), indent=2).encode(), b"\n"])

    def read_sources(self) -> dict[str, SourceState]:
        """Return the states of the sources on which the trials have begun; none for a sweep up to 0.7.0."""
        if not self.sources.exists():
            return {}
        text = read(self.sources, "the checksums of a sweep's data")
        with parsing(f"{self.sources}: damaged", "expected checksums; remove it", TypeError, AttributeError):
            return {path: SourceState(*state) for path, state in read_json(text).items()}

    def write_sources(self, states: Mapping[str, SourceState]) -> None:
        """Store the states of the trials' sources, if they read any files."""
        if states:
            write_whole(self.sources, [json.dumps(states, indent=2).encode(), b"\n"])

    def check_takes(self, record: SweepRecord) -> None:
        """Raise `UsageError` unless this sweep can start here, or continues the one that is here."""
        if os.path.exists(self.record):
            if changes := self.read().changes(record):
                raise UsageError(
                    f"--folder {self.path} holds another sweep: {'; '.join(changes)}; give the same options to "
                    f"continue it, or choose another folder"
                )
            return
        for pattern in ("config.toml", "metrics.jsonl", "*/config.toml", "*/metrics.jsonl"):
            for file in self.path.glob(pattern):
                raise UsageError(
                    f"--folder {self.path}: {file.parent} is a run of no sweep: expected a new folder, or that of a "
                    f"sweep; choose another one"
                )

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Make the folder if it is not there, and keep other jobs out of it. `UsageError` if one is in."""
        with closing(RunFolder.at(self.path)):
            yield

    def new_tickets(self) -> Path:
        """Make an empty folder for tickets. Its name is new, so no node has cached what an earlier job had in it."""
        tickets = self.path / f"{TICKETS}{uuid.uuid4().hex[:8]}"
        try:
            tickets.mkdir()
        except OSError as error:
            raise cannot_write(tickets, error) from None
        return tickets

    def remove_tickets(self) -> None:
        """Remove all tickets, also those of jobs that were killed."""
        check_attempt()
        for tickets in self.path.glob(f"{TICKETS}*"):
            shutil.rmtree(tickets, ignore_errors=True)

    def note_divergence(self, trial: str, why: str) -> None:
        write_whole(self.path / trial / DIVERGED, [f"{why}\n".encode(errors="replace")])

    def ending(self, trial: str) -> str | None:
        """Return "finished" or "diverged"; None for a trial that has steps left."""
        run, files = RunFolder(self.path / trial), list[str]()
        with suppress(OSError):
            files = os.listdir(run.path)  # unlike a look at one file, this asks the server of NFS for news
        return "finished" if run.summary.name in files else "diverged" if DIVERGED in files else None


def _texts(content: Mapping[str, object]) -> dict[str, str]:
    return {name: str(value) for name, value in content.items()}
