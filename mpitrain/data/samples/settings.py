"""The JSON files that come with a published model. A setting that is wrong is refused by its name."""

import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from mpitrain.base.files import decoded, parsing, read
from mpitrain.data.wording import shortened
from mpitrain.errors import UsageError


@dataclass(frozen=True)
class Settings:
    """The settings in a JSON file. One that is null counts as omitted."""

    path: Path
    content: dict[str, Any]

    @classmethod
    def of(cls, path: Path) -> "Settings":
        """Read a file; one that is not there has no settings."""
        with parsing(f"{path}: not JSON", "expected the model's own file; fetch it again"):
            content = json.loads(text_of(path)) if path.exists() else {}
        if not isinstance(content, dict):
            raise UsageError(f"{path}: no JSON object, expected the model's own file; fetch it again")
        return cls(path, content)

    def get(self, name: str, default: Any, valid: Callable[[Any], object], expected: str) -> Any:
        """Return a setting. Raise `UsageError`, which names it, unless it is `valid`."""
        value = self.content.get(name)
        if value is None:
            return default
        if not valid(value):
            self.refuse(name, expected)
        return value

    def refuse(self, name: str, expected: str) -> NoReturn:
        """Raise `UsageError` for a setting whose value is wrong or not implemented."""
        found = shortened(json.dumps(self.content.get(name)))
        raise UsageError(f"{self.path}: {name} {found} is not supported, expected {expected}")

    def choice(self, name: str, *supported: Any) -> Any:
        """Return a setting that must be one of `supported`; the first is its default."""
        return self.get(name, supported[0], supported.__contains__, " or ".join(map(json.dumps, supported)))

    def colours(self, name: str, default: tuple[float, ...], above: float = -math.inf) -> tuple[float, ...]:
        """Return a setting that has one number for each colour, or one for all three."""

        def valid(value: Any) -> bool:
            numbers = value if isinstance(value, list) else [value]
            return len(numbers) in (1, 3) and all(is_number(one) and one > above for one in numbers)

        value = self.get(name, list(default), valid, "a number for each of three channels")
        return tuple(value * (3 // len(value)) if isinstance(value, list) else [value] * 3)


def text_of(path: Path) -> str:
    """Return the text in a file of a model."""
    content = read(path, "a file of the model")
    with parsing(f"{path}: not UTF-8", "expected the model's own file; fetch it again"):
        return decoded(content)


def is_a(kind: Any) -> Callable[[Any], bool]:
    """Return a test of whether a setting has this type."""
    return lambda value: isinstance(value, kind)


def is_number(value: Any) -> bool:
    """Return whether a setting is a finite number."""
    return isinstance(value, int | float) and abs(value) < 1e300
