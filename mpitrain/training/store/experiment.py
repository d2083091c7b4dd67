"""mpitrain.json: what tells a run from others, from its first step on.

`runs` and `report` read it; a resume needs none. Runs of earlier releases have no such file.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from typing import Any

import numpy as np

from mpitrain.base.files import read_json
from mpitrain.base.files.access import note_source
from mpitrain.base.messages.secrets import without_secrets
from mpitrain.errors import UsageError
from mpitrain.training.description.changes import Change, StoredRun, learners_of
from mpitrain.training.store.damage import checking
from mpitrain.training.store.run_folder import RunFolder, is_there

DEEPEST = 32


@dataclass
class Experiment:
    """The content of the file.

    Attributes:
        model: The name of the model's class.
        steps: The step at which the run is to end.
        first_step: The step at which its latest start began, when it wrote this file; -1 if that is not known.
        options: Those of a program's trainer, with its optimiser and strategy. The command line has config.toml.
        settings: The hyperparameters that a program has named.
        start: The checkpoint of another run from which this one has branched, if any.
        start_sha256: The hash of that checkpoint's manifest.
        profile: The times of the layers, for each stage of the pipeline, if they were measured; see nn/profile.py.
    """

    model: str = ""
    steps: int = 0
    first_step: int = -1
    options: dict[str, Any] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)
    start: str = ""
    start_sha256: str = ""
    profile: list[Any] = field(default_factory=list)

    @classmethod
    def read(cls, run: RunFolder) -> "Experiment":
        """Return what a run has stored; an empty one if it has no such file. Raise `Damaged` if it is."""
        note_source(run.metrics)  # for reports
        if not is_there(run.experiment):
            return cls()
        with checking(run.experiment, "expected what a run has written; remove it", TypeError, KeyError):
            content, empty = dict(read_json(run.experiment.read_bytes())), cls()
            known = {one.name: content[one.name] for one in fields(cls) if one.name in content}
            for name, value in known.items():
                if type(value) is not type(getattr(empty, name)):
                    raise ValueError(f"{name} is {value!r:.40}")
            known["settings"] = _without_secrets(known.get("settings", {}))  # 0.7.0 has stored them
            return cls(**known)

    def write(self, run: RunFolder) -> None:
        """Store it in a run's folder, on rank 0. A file of this name that no run has written is kept as a copy."""
        with suppress(OSError):
            if not run.experiment.read_bytes().startswith(b'{\n "model": '):
                run.keep_copy(run.experiment, "is written by the run")
        run.write_or_keep(run.experiment, [json.dumps(asdict(self), indent=1).encode(), b"\n"])

    def changes(self, settings: Mapping[str, Any]) -> Iterator[Change]:
        """Yield those of the stored settings that have other values now."""
        for name in (name for name in self.settings if name in settings and self.settings[name] != settings[name]):
            yield Change(f"the setting {name}={self.settings[name]!r}", f"{settings[name]!r}", allowed=True)


def options_of_program(run: StoredRun) -> dict[str, Any]:
    """Return the options in the description of a program's run as one flat mapping."""
    found = {name: run[name] for name in ("strategy", "ranks") if name in run} | dict(run["options"])
    for name, learner in learners_of(run).items():
        optimiser = learner["optimiser"]
        own = {"optimiser": optimiser["kind"], **optimiser.get("settings", {}), **learner.get("options", {})}
        found |= {f"{name}.{key}" if name else key: value for key, value in own.items()}
    return found


def plain_settings(settings: Any, depth: int = 0) -> dict[str, Any]:
    """Return a program's settings in the types of JSON, with dots in the names of nested ones, and without secrets.

    Raise `UsageError` unless they are a mapping.
    """
    if not isinstance(settings, Mapping):
        raise UsageError(
            f"settings={settings!r:.40}: expected a dict of values by name; for an object such as that of argparse, "
            f"give vars(it)"
        )
    if depth > DEEPEST:
        raise UsageError(f"settings: dicts that are nested more than {DEEPEST} deep, expected none that holds itself")
    found: dict[str, Any] = {}
    for name, value in settings.items():
        nested = plain_settings(value, depth + 1) if isinstance(value, Mapping) else None
        found |= {f"{name}.{key}": one for key, one in nested.items()} if nested else {str(name): _plain(value)}
    return found if depth else _without_secrets(found)


def _without_secrets(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: without_secrets(value, name) for name, value in settings.items()}


def _plain(value: Any) -> Any:
    """Return a value as JSON reads it back. Any other becomes a text that has no address in it."""
    value = value.tolist() if isinstance(value, np.ndarray | np.generic) else value
    if isinstance(value, list | tuple | set):
        return [_plain(one) for one in (sorted(value, key=str) if isinstance(value, set) else value)]
    if value is None or isinstance(value, str | bool) or (isinstance(value, int) and abs(value) < 1e18):
        return json.loads(json.dumps(value))
    if isinstance(value, float) and np.isfinite(value):
        return float(value)
    text = str(getattr(value, "__qualname__", value))
    return type(value).__qualname__ if " at 0x" in text else text
