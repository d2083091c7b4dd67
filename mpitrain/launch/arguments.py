"""Get a command's arguments past a launcher, which takes some for its own even behind the name of the program."""

import re

OF_LAUNCHERS = re.compile(r"\\*(:|--?\w*mca\w*|--(map-by|rank-by|bind-to|runtime-options))")
"""All launchers start a second program after a colon. Open MPI's reads or renames these options wherever they stand.
Such a word gets a backslash in front; so does one that has some already."""


def hidden_from_launcher(word: str) -> str:
    """Return an argument as the launcher is to get it."""
    return f"\\{word}" if OF_LAUNCHERS.fullmatch(word) else word


def as_typed(word: str) -> str:
    """Undo `hidden_from_launcher`."""
    return word.removeprefix("\\") if OF_LAUNCHERS.fullmatch(word) else word
