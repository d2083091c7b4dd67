"""The settings of layers and optimisers that callbacks change, such as `dropout.p`. A resume gives them back."""

from collections.abc import Mapping
from typing import Any

from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.container import descendants
from mpitrain.training.description.changes import StoredRun, learners_of, stored_network
from mpitrain.training.description.network import describe_network, settings_of
from mpitrain.training.trainer.base import BaseTrainer

OPTIMISER = "the optimiser"
"""Stands for the optimiser among the paths of the layers."""


def changed_settings(trainer: BaseTrainer, description: StoredRun) -> dict[str, Any]:
    """Return the settings of the layers and optimisers that differ from a run's `description`, by learner and path."""
    found: dict[str, Any] = {}
    for name, first in learners_of(description).items():
        learner = trainer.bound_learners[name]
        now = stored_network(describe_network(learner.given.model))
        paths = [path for path, one in first["network"].items() if path in now and now[path] != one]
        own = {path: now[path].get("settings", {}) for path in paths}
        began, last = _numbers_in(first["optimiser"].get("settings", {})), settings_of(learner.update.plain)
        if changed := {key: one for key, one in _numbers_in(last).items() if began.get(key, one) != one}:
            own[OPTIMISER] = changed
        found |= {name: own} if own else {}
    return found


def restore_settings(trainer: BaseTrainer, description: StoredRun, last: Mapping[str, Any]) -> None:
    """Give built-in layers and optimisers the numbers of `changed_settings`, unless the program has set them anew."""
    for name, first in learners_of(description).items():
        learner = trainer.bound_learners[name]
        parts: dict[str, Any] = dict(descendants(learner.given.model)) | {OPTIMISER: learner.update.plain}
        began = first["network"] | {OPTIMISER: first["optimiser"]}
        for path, settings in last.get(name, {}).items():
            for key, value in _numbers_in(settings).items() if path in began and is_ours(type(parts[path])) else ():
                was = _numbers_in(began[path].get("settings", {})).get(key)
                if was != value and vars(parts[path]).get(key, value) == was:
                    parts[path]._set_argument(key, value)


def _numbers_in(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that are numbers or tuples of numbers, such as `betas`. JSON has those as lists."""
    rows = {key: tuple(one) for key, one in settings.items() if isinstance(one, list | tuple)}
    numbers = {key: one for key, one in settings.items() if isinstance(one, int | float)}
    return numbers | {key: row for key, row in rows.items() if all(isinstance(one, int | float) for one in row)}
