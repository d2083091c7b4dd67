"""Options that a run has stored, and that no longer apply when it continues with other options or on other ranks."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from mpitrain.base.messages.spelling import flag
from mpitrain.launch.attempt import current_attempt
from mpitrain.training.command.config import Config, as_typed
from mpitrain.training.command.config_file import options_of
from mpitrain.training.description.fields import OnResume
from mpitrain.training.description.options import OPTIONS
from mpitrain.training.description.rules import Conflict, Rule, broken
from mpitrain.training.description.run import Ranks
from mpitrain.training.store.run_folder import RunFolder


def without_obsolete(
    given: Config, run: Path | None, ranks: Ranks | None = None, restarts: bool = False
) -> tuple[Config, list[str]]:
    """Return the completed options without those of the `run` that break a rule now, and a line for each of these.

    Only options that say how a run computes, not what, give way. For any other that is wrong, raise `UsageError`.
    If the job `restarts` after a failure, all options count as the run's, also those that were typed.
    """
    stored = options_of(run) if run is not None and RunFolder(run).config.exists() else {}
    notes: list[str] = []
    restarts = restarts or ((attempt := current_attempt()) is not None and attempt.number > 1)

    def replacement(rule: Rule) -> dict[str, Any]:
        """Return the option that a rule blames, with the value that takes its place; nothing if it must stay."""
        name = rule.blamed.option or ""
        value = getattr(given, name, None)
        may_drop = name in OPTIONS and OPTIONS[name].resume is OnResume.DROPPED
        if not (may_drop and (restarts or stored.get(flag(name)[2:]) == value)):
            return {}
        other = getattr(Config, name) if rule.instead is None else rule.instead(replace(given.described(), ranks=ranks))
        return {} if other == value else {name: other}

    while True:
        try:
            config = given.completed()
            if ranks is not None:
                config.check(ranks)
            rule = next(filter(replacement, broken(config.described())), None) if stored else None  # a harmless one
        except Conflict as conflict:
            if not replacement(rule := conflict.rule):
                raise
        if rule is None:
            return config, notes
        ((name, other),) = replacement(rule).items()
        what = "ranks" if rule.other.option is None else "options"
        old, given = as_typed(given, name), replace(given, **{name: other})
        change = "is dropped" if other == getattr(Config, name) else f"becomes {as_typed(given, name)}"
        notes.append(f"{old} of the run {change}: the new {what} do not go with it")
