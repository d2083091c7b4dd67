"""How an option is declared: one field of a dataclass, with its default, its range, its help, and what a resume may do.

The command line, config.toml, `Trainer` and the checkpoints all read these declarations, and keep no lists.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field, fields
from enum import Enum
from functools import cache
from numbers import Integral
from typing import Any, NamedTuple


class Range(NamedTuple):
    """The values that an option takes: in words, and as a test."""

    expected: str
    holds: Callable[[Any], object]

    def has(self, value: object) -> bool:
        """Return whether the value is in the range. One of another type is not."""
        try:
            return bool(self.holds(value))
        except (TypeError, ValueError):
            return False


def _is_utf8(name: object) -> bool:
    """Return whether config.toml can hold a name: those of files may be any bytes."""
    text = "".join(name) if isinstance(name, tuple) else str(name)
    return text == text.encode(errors="replace").decode()


def between(least: int, most: int) -> Range:
    """Return the range of these two numbers and all between them."""
    return Range(f"{least} to {most}", lambda value: least <= value <= most)


POSITIVE = Range("1 or more", lambda value: value >= 1)
NOT_NEGATIVE = Range("0 or more", lambda value: value >= 0)
FINITE = Range("a finite number", math.isfinite)
WHOLE = Range("a whole number", lambda value: isinstance(value, Integral))
SHARE = Range("0 or more and less than 1", lambda value: 0 <= value < 1)
SECONDS = Range("seconds, more than 0", lambda value: value > 0)
WIDTHS = Range("widths of 1 or more", lambda value: all(width >= 1 for width in value))
UTF8 = Range("a name in UTF-8", _is_utf8)


class OnResume(Enum):
    """What becomes of an option when a run continues."""

    FIXED = "another value makes it another run"
    NOTED = "it may change, with a warning, if steps are left"
    FREE = "it may change"
    DROPPED = "it may change, and a stored value gives way to the new options and ranks"
    ASKED_ANEW = "it holds for one start, and is not taken from the run's config.toml"
    LOCAL = "it may change, and belongs to one machine: no checkpoint stores it"


class Declaration(NamedTuple):
    """What is known of an option besides its name, type and default.

    Attributes:
        help: What `--help` says.
        heading: The group in which `--help` shows it.
        ranges: What a value must be. None is allowed if it is the default.
        choices: The names that it takes, if it takes only some.
        resume: Whether a resume may change it.
        interchangeable: Values between which a resume may switch, even if the option is fixed.
        keyword: Whether `Trainer` takes it as a keyword of this name.
        alias: Another flag for it.
        is_internal: Whether only runs set it, so that the help hides it.
    """

    help: str
    heading: str
    ranges: tuple[Range, ...]
    choices: tuple[str, ...]
    resume: OnResume
    interchangeable: tuple[str, ...]
    keyword: bool
    alias: str | None
    is_internal: bool


def option(
    heading: str,
    default: Any,
    help: str,
    *ranges: Range,
    choices: Iterable[str] = (),
    resume: OnResume = OnResume.FIXED,
    interchangeable: tuple[str, ...] = (),
    keyword: bool = False,
    alias: str | None = None,
    is_internal: bool = False,
) -> Any:
    """Return the field of an option. `Declaration` explains the arguments."""
    if names := tuple(choices):
        ranges += (Range(f"one of {', '.join(names)}", names.__contains__),)
    declaration = Declaration(help, heading, ranges, names, resume, interchangeable, keyword, alias, is_internal)
    return field(default=default, metadata={"declaration": declaration})


@cache
def declarations(kind: type) -> Mapping[str, Declaration]:
    """Return the declaration of each option of a dataclass, by its name."""
    return {one.name: one.metadata["declaration"] for one in fields(kind) if "declaration" in one.metadata}
