"""Names whose modules are imported when they are first used, so that a run loads only what it needs."""

import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from types import ModuleType
from typing import Any, TypeVar

from mpitrain.base.messages.python_guesses import missing_name

T = TypeVar("T")


def offer_lazily(module: str, homes: Mapping[str, str]) -> None:
    """Give the `module` of this name a `__getattr__` that imports further names from their `homes`.

    For any other name it raises the error of `missing_name`, which knows what people guess.

    Args:
        module: The caller's `__name__`. For type checkers, it imports the same names under `if TYPE_CHECKING`.
        homes: For each module, without "mpitrain." in front, the names that it defines, separated by spaces.
    """
    known = vars(sys.modules[module])
    home_of = {name: f"mpitrain.{home}" for home, names in homes.items() for name in names.split()}

    def fetch(name: str) -> Any:
        if name not in home_of:
            raise missing_name(module, name, known.get("__all__", ()))
        known[name] = getattr(import_module(home_of[name]), name)
        return known[name]

    class Offering(ModuleType):
        def __setattr__(self, name: str, value: Any) -> None:
            # Importing models/gpt.py would otherwise put that module in the place of its function `models.gpt`.
            if not (isinstance(value, ModuleType) and home_of.get(name) == value.__name__):
                super().__setattr__(name, value)

    known.update(__getattr__=fetch, __dir__=lambda: sorted({*known, *home_of}))
    if any(home == f"{module}.{name}" for name, home in home_of.items()):
        sys.modules[module].__class__ = Offering


class LazyTable(Mapping[str, T]):
    """A catalogue whose entries are written as "module:name", without "mpitrain." in front, and imported on use."""

    def __init__(self, **homes: str):
        self.homes = homes

    def __getitem__(self, key: str) -> T:
        module, _, name = self.homes[key].partition(":")
        return getattr(import_module(f"mpitrain.{module}"), name)

    def __contains__(self, key: object) -> bool:
        return key in self.homes

    def __iter__(self) -> Iterator[str]:
        return iter(self.homes)

    def __len__(self) -> int:
        return len(self.homes)
