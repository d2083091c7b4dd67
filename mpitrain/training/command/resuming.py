"""Options that a run has stored, and that no longer apply when it continues with other options or on other ranks."""

from dataclasses import replace
from pathlib import Path

from mpitrain.base.messages.spelling import flag
from mpitrain.launch.attempt import current_attempt
from mpitrain.training.command.config import Config, as_typed
from mpitrain.training.command.config_file import options_of
from mpitrain.training.description.fields import OnResume
from mpitrain.training.description.options import OPTIONS
from mpitrain.training.description.rules import Conflict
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
    while True:
        try:
            config = given.completed()
            if ranks is not None:
                config.check(ranks)
            return config, notes
        except Conflict as conflict:
            name, instead = conflict.rule.blamed.option or "", conflict.rule.instead
            value = getattr(given, name, None)
            if (
                name not in OPTIONS
                or OPTIONS[name].resume is not OnResume.DROPPED
                or (stored.get(flag(name)[2:]) != value and not restarts)
            ):
                raise
            other = getattr(Config, name) if instead is None else instead(replace(given.described(), ranks=ranks))
            if other == value:
                raise
            what = "ranks" if conflict.rule.other.option is None else "options"
            old, given = as_typed(given, name), replace(given, **{name: other})
            change = "is dropped" if other == getattr(Config, name) else f"becomes {as_typed(given, name)}"
            notes.append(f"{old} of the run {change}: the new {what} do not go with it")
