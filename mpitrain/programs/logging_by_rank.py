"""`logging` for virtual ranks: they share the logger objects, and each sees its own levels and handlers in them.

The objects must be shared, since a package that all ranks share keeps one. What such a package sets up while it is
imported, once, is meant for all ranks.
"""

import logging
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any

from mpitrain.engines.watch.stacks import outwards

NAMES = ("level", "handlers", "filters", "propagate", "disabled", "_cache")
"""The attributes of a logger that each rank has of its own."""

Key = tuple[logging.Logger, str]


class Settings:
    """One rank's attributes of loggers: those of its program, and those that its imports have set."""

    def __init__(self) -> None:
        self.own: dict[Key, Any] = {}
        self.imported: dict[Key, Any] = {}
        self.asked: set[str] = set()

    def holding(self, logger: logging.Logger, name: str) -> dict[Key, Any]:
        """Return the dictionary with that attribute, which starts as a copy of what all ranks have."""
        key = logger, name
        if key in self.own:
            return self.own
        values = self.imported if _is_importing(logger) else self.own
        if key not in values:
            values[key] = {} if name == "_cache" else copy(self.imported.get(key, vars(logger)[name]))
        return values

    def share(self, packages: Collection[str]) -> None:
        """Give all ranks what the import of these packages has set in their loggers."""
        for logger, name in [key for key in self.imported if _package_of(key[0]) in packages]:
            vars(logger)[name] = self.imported.pop((logger, name))


def _package_of(logger: logging.Logger) -> str:
    return logger.name.partition(".")[0]


def _is_importing(logger: logging.Logger) -> bool:
    """Return whether the package that `logger` is named after is being imported."""
    running = (frame for frame in outwards(sys._getframe(2)) if frame.f_code.co_name == "<module>")
    return any(frame.f_globals.get("__name__", "").partition(".")[0] == _package_of(logger) for frame in running)


class Loggers:
    """Sends every access to a logger's attributes to the settings of the rank that runs `now`, if one does."""

    def __init__(self) -> None:
        self.now: Settings | None = None

    @contextmanager
    def in_place(self) -> Iterator[None]:
        manager = logging.Logger.manager
        known, get = set(manager.loggerDict), manager.getLogger

        def get_logger(name: str) -> logging.Logger:
            logger = get(name)
            if self.now is not None and name not in known and name not in self.now.asked:
                self.now.asked.add(name)  # dictConfig has disabled it, though only other ranks had it then
                self.now.own.pop((logger, "disabled"), None)
            return logger

        vars(manager)["getLogger"] = get_logger
        for name in NAMES:
            setattr(logging.Logger, name, self._attribute(name))
        try:
            yield
        finally:
            del vars(manager)["getLogger"]
            for name in NAMES:
                delattr(logging.Logger, name)

    def _attribute(self, name: str) -> property:
        def read(logger: logging.Logger) -> Any:
            return vars(logger)[name] if self.now is None else self.now.holding(logger, name)[logger, name]

        def write(logger: logging.Logger, value: Any) -> None:
            if self.now is None or name not in vars(logger):  # a new logger is new to all
                vars(logger)[name] = value
            else:
                self.now.holding(logger, name)[logger, name] = value

        return property(read, write)
