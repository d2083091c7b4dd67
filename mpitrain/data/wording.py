"""Counts, lists and names in the messages of readers."""

import unicodedata
from collections.abc import Iterable, Sequence
from difflib import get_close_matches

from mpitrain.errors import UsageError


def counted(count: int, thing: str) -> str:
    """Return such as "1 row" or "1,200 rows"."""
    return f"{count:,} {thing}{'' if count == 1 else 'es' if thing.endswith('s') else 's'}"


def listed(names: Iterable[object], most: int = 12) -> str:
    """Return the first `most` names with commas between them, and how many more there are."""
    shown = [shortened(str(name)) for name in names]
    more = f" and {len(shown) - most:,} more" if len(shown) > most else ""
    return ", ".join(shown[:most]) + more


def shortened(text: str, most: int = 60) -> str:
    """Return `text`, cut off after `most` characters."""
    return text if len(text) <= most else f"{text[:most]}..."


def folded(name: str) -> str:
    """Return a name without the differences that people overlook: case, width, and spaces at its ends."""
    return unicodedata.normalize("NFKC", name).strip().casefold()


def find_name(name: str, names: Sequence[str]) -> str | None:
    """Return the one of `names` that is `name`, if need be in another case; None if there is none, or several."""
    if name in names:
        return name
    alike = [other for other in names if folded(other) == folded(name)]
    return alike[0] if len(alike) == 1 else None


def resolved(option: str, given: Iterable[str], names: Sequence[str], where: str) -> list[str]:
    """Return the `names` that an option means. Commas separate names, unless they are part of one.

    `where` says what has these names, such as "the columns of a.csv". Raise `UsageError` for a name that is not there.
    """
    found = []
    for text in given:
        for name in [text] if find_name(text, names) else text.split(","):
            if (match := find_name(name, names)) is None:
                near = "".join(f"; did you mean {other}?" for other in get_close_matches(name, names, 1))
                raise UsageError(f"{option} {name}: expected one of {where}: {listed(names, 30)}{near}")
            found.append(match)
    return list(dict.fromkeys(found))
