"""Options that a run has stored, and that no longer apply when it continues with other options or on other ranks."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from mpitrain.base.messages.spelling import flag
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.training.command.config import Config, as_typed
from mpitrain.training.command.config_file import options_of
from mpitrain.training.description.fields import OnResume
from mpitrain.training.description.options import OPTIONS
from mpitrain.training.description.rules import Conflict, Rule, broken
from mpitrain.training.description.run import Ranks
from mpitrain.training.description.words import check_algorithm, collectives_of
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

    def may_drop(name: str) -> bool:
        is_stored = restarts or stored.get(flag(name)[2:]) == getattr(given, name, None)
        return name in OPTIONS and OPTIONS[name].resume is OnResume.DROPPED and is_stored

    def replacement(rule: Rule) -> dict[str, Any]:
        """Return the option that a rule blames, with the value that takes its place; nothing if it must stay."""
        name = rule.blamed.option or ""
        if not may_drop(name):
            return {}
        other = getattr(Config, name) if rule.instead is None else rule.instead(replace(given.described(), ranks=ranks))
        return {} if other == getattr(given, name) else {name: other}

    def give_way(name: str, other: Any, what: str) -> Config:
        changed = replace(given, **{name: other})
        change = "is dropped" if other == getattr(Config, name) else f"becomes {as_typed(changed, name)}"
        notes.append(f"{as_typed(given, name)} of the run {change}: the new {what} do not go with it")
        return changed

    if may_drop("network") and _misfits(given.network, given.virtual):
        given = give_way("network", None, "ranks")
    if may_drop("algorithm") and _fails_on(given, ranks):
        given = give_way("algorithm", Config.algorithm, "ranks")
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
        given = give_way(name, other, "ranks" if rule.other.option is None else "options")


def _misfits(network: str | None, ranks: int | None) -> bool:
    """Return whether an interconnect lacks some of so many virtual `ranks`, or names others."""
    if network is None or ranks is None:
        return False
    from mpitrain.interconnect import read

    found = read(network)
    try:
        found.check_ranks(ranks)
    except ValueError:
        return True
    return False


def _fails_on(config: Config, ranks: Ranks | None) -> bool:
    """Return whether the algorithm of the options has no right schedule for these `ranks`."""
    if config.algorithm == "auto" or ranks is None:
        return False
    check = partial(check_algorithm, config.algorithm, collectives_of(config.making))
    check(None)  # any other fault of it is an error
    try:
        check(ranks)
    except UsageError:
        return True
    return False
