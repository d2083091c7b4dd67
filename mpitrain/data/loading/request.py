"""What a reader is asked for."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from mpitrain.data.editions import FIELD_RULES, Rules
from mpitrain.data.loading.cache import Cache, Draft, Entry
from mpitrain.data.loading.team import Team
from mpitrain.data.samples.preprocessing import KINDS_TAKEN, Preprocessing, Takes
from mpitrain.data.samples.protocols import Rows, SampleKind
from mpitrain.data.samples.report import Keys, Report
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Roles
from mpitrain.data.tasks import DATA_TASKS, DataTask
from mpitrain.errors import UsageError

Purpose = Literal["train", "score", "predict"]
"""train: hold a part out. score: all samples count as held out. predict: the same, and they need no targets."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """How data are to be read. Each field is the command line's option of that name."""

    target: tuple[str, ...] = ()
    inputs: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()
    categories: tuple[str, ...] = ()
    numbers: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    serial_dates: tuple[str, ...] = ()
    image_size: tuple[int, ...] = ()
    augment: bool = False
    tokenizer: str | None = None
    sequence: int | None = None
    stride: int | None = None
    separator: str | None = None
    decimal: str | None = None
    encoding: str | None = None
    token_bits: int | None = None
    header: int | None = None
    dates: str | None = None
    sheet: str | None = None
    keep_rows: bool = False
    lead: int | None = None
    history: int | None = None
    rollout: int | None = None
    axes: str | None = None
    kinds: tuple[SampleKind, ...] = ()  # that the model takes: they settle what a file leaves open
    per_step: bool = False  # the model can give a target for each step, so (n, length) is no row of numbers
    preprocessing: Preprocessing | None = None  # that a published model expects

    def chosen(self) -> tuple[str, ...]:
        """Return the options that the user has set, each as "name=value"."""
        own = (one for one in fields(self) if one.name not in ("kinds", "per_step", "preprocessing"))
        return tuple(f"{one.name}={value}" for one in own if (value := getattr(self, one.name)) != one.default)


@dataclass
class Request:
    """One reading of a file or folder. With a `schema`, the data are read through it; else the reader makes one."""

    name: str
    path: Path
    cache: Cache
    options: Options
    schema: Schema | None = None
    purpose: Purpose = "train"
    rules: Rules = field(default_factory=Rules)
    format: str = ""
    notes: list[str] = field(default_factory=list)
    roles: Roles = field(default_factory=Roles)
    reader: str = ""
    dataset: Any = None  # of xarray: it is read in the place of the path
    variant: Any = None  # what else the entries of the cache depend on from here on

    @classmethod
    def alone(cls, path: Path, dataset: Any = None) -> "Request":
        """Return a request for one file, or a `dataset`, that needs no other rank."""
        return cls(path.name, path, Cache(None, Team(), path, ""), Options(), dataset=dataset)

    @property
    def team(self) -> Team:
        """The team that prepares the data."""
        return self.cache.team

    @property
    def field_rules(self) -> int:
        """`FIELD_RULES`, or 0 for a run or an edition that is older."""
        return FIELD_RULES * (self.rules.edition >= 3) if self.schema is None else self.schema.field_rules

    @property
    def kinds(self) -> tuple[SampleKind, ...]:
        """The kinds of samples that are wanted; none if any will do."""
        if self.schema is not None:
            return (self.schema.kind,)
        return self.options.kinds or (() if self.takes is None else KINDS_TAKEN[self.takes])

    @property
    def preprocessing(self) -> Preprocessing | None:
        """What a published model expects of these data, with the size of --image-size. The schema's has priority."""
        if self.schema is not None:
            return self.schema.preprocessing
        preprocessing, size = self.options.preprocessing, self.options.image_size
        if preprocessing is not None and preprocessing.takes == "images" and size:
            return replace(preprocessing, size=(size[0], size[-1]))
        return preprocessing

    @property
    def takes(self) -> Takes | None:
        """What the published model reads; None for other networks."""
        return None if self.preprocessing is None else self.preprocessing.takes

    @property
    def task(self) -> str:
        """The task that the run or the network asks for; "" if the data are to tell."""
        asking = self.schema or self.options.preprocessing
        return "" if asking is None else asking.task

    def possible_tasks(self) -> list[tuple[DataTask, bool]]:
        """Return the tasks that the data may be for, each with whether it is asked for. A run allows only its own."""
        tasks = [task for task in DATA_TASKS.values() if task.takes == self.takes and self.rules.checks_task]
        return [(task, task.name == self.task) for task in tasks if self.schema is None or task.name == self.task]

    def sequence(self, default: int) -> int:
        """Return --sequence, or else `default` tokens. Raise `UsageError` for more than the model has positions for."""
        asked, longest = self.options.sequence, self.preprocessing.longest if self.preprocessing else 0
        if asked and 0 < longest < asked:
            raise UsageError(f"--sequence {asked}: expected at most {longest}, the positions that the model has")
        return asked or min(default, longest or default)

    def note(self, text: str) -> None:
        """Record something that the user must hear of."""
        if text not in self.notes:
            self.notes.append(text)

    def once(self, action: Callable[[], Any], title: str = "") -> Any:
        """Return what `action` returns on the first member of the team; all members get its notes."""
        result, self.notes = self.team.once(lambda: (action(), self.notes), title)
        return result

    def prepared(self, what: object, make: Callable[[Draft], Any], in_turns: bool = False) -> Entry:
        """Return the entry of the cache for `what`, as `Cache.entry` does. The notes of `make` are kept with it."""
        before = len(self.notes)
        entry = self.cache.entry(self._key(what), lambda draft: (make(draft), self.notes[before:]), in_turns)
        about, notes = entry.about
        for note in notes:
            self.note(note)
        return entry._replace(about=about)

    def copied(self, what: object, name: str, title: str, rows: Rows, step: int = 0, together: int = 1) -> np.ndarray:
        """Return the copy of `rows` in the entry for `what`, which `Draft.copy` makes. Call it on the whole team."""
        return self.prepared(what, lambda draft: draft.copy(name, title, rows, step, together)).arrays[name]

    def is_prepared(self, what: object) -> bool:
        """Return whether the cache has the entry for `what`. One member of the team may ask alone."""
        return self.cache.has(self._key(what))

    def _key(self, what: object) -> list[Any]:
        return [what, self.rules, *([self.variant] if self.variant else [])]

    def report(self, split: str, class_counts: Sequence[int] = (), keys: Keys | None = None) -> Report:
        """Return the report of this reading."""
        return Report(self.format, split, tuple(self.notes), tuple(class_counts), keys, reader=self.reader)
