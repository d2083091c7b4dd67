"""Counts, lists and names in the messages of readers."""

import unicodedata
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from functools import cached_property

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


def few(notes: Iterable[str], others: str, most: int = 5) -> list[str]:
    """Return the first `most` notes on columns, and one that says how many more columns `others`."""
    notes = list(notes)
    return notes if len(notes) <= most + 1 else [*notes[:most], f"{len(notes) - most:,} more columns {others}"]


class Places:
    """Finds each of many names at once, if need be in another case."""

    def __init__(self, names: Sequence[str]):
        self.names = names
        self.exact = {name: place for place, name in reversed(list(enumerate(names)))}

    @cached_property
    def _loose(self) -> dict[str, int | None]:
        places: dict[str, int | None] = {}
        for place, name in enumerate(map(folded, self.names)):
            places[name] = None if name in places else place
        return places

    def find(self, name: str) -> int | None:
        """Return the place of a name; None if it is not there, or several differ from it only in case."""
        return self.exact[name] if name in self.exact else self._loose.get(folded(name))


def find_name(name: str, names: Sequence[str]) -> str | None:
    """Return the one of `names` that is `name`, if need be in another case; None if there is none, or several."""
    if name in names:
        return name
    place = Places(names).find(name)
    return None if place is None else names[place]


def in_order_of(known: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return `names`, as many as are `known`: each at the place of its namesake, the others in their order."""
    same = [find_name(name, names) for name in known]
    others = iter(name for name in names if name not in same)
    return [name or next(others) for name in same]


def resolved(option: str, given: Iterable[str], names: Sequence[str], where: str) -> list[str]:
    """Return the `names` that an option means. Commas separate names, unless they are part of one.

    `where` says what has these names, such as "the columns of a.csv". Raise `UsageError` for a name that is not there.
    """
    found, places = [], Places(names)
    for text in given:
        for name in text.split(",") if places.find(text) is None else [text]:
            if (place := places.find(name)) is None:
                near = "".join(f"; did you mean {other}?" for other in get_close_matches(name, names, 1))
                raise UsageError(f"{option} {name}: expected one of {where}: {listed(names, 30)}{near}")
            found.append(names[place])
    return list(dict.fromkeys(found))
