"""Whose code is this: ours, Python's, an installed library's, or the user's? Needs nothing but Python.

A library is what an installer has put into a folder `site-packages` or `dist-packages`, also one that a cluster's
module has added to PYTHONPATH; or into any folder with a record that lists it, as after `pip install --target`.
"""

import os
import sys
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from functools import lru_cache, partial
from types import FrameType, ModuleType
from typing import Any

PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
STANDARD = (os.path.dirname(os.__file__) + os.sep, "<frozen")


HAS_PROGRAM = ContextVar("has program", default=True)
"""Whether code of a user may take part in the run. Only the command knows that none does."""


class Owner(Enum):
    """Who has written some code."""

    MPITRAIN = "mpitrain"
    PYTHON = "Python's standard library"
    LIBRARY = "an installed library"
    USER = "the user"


def is_ours(code: Any) -> bool:
    """Return whether `owner_of` is mpitrain. This is quick enough for each pass of a layer."""
    if isinstance(code, type):
        return str(code.__module__).startswith("mpitrain.")
    if type(code) is FrameType and code.f_code.co_filename.startswith(PACKAGE):
        return True
    return owner_of(code) is Owner.MPITRAIN


def owner_of(code: Any) -> Owner:
    """Return who has written a class, a function or a `partial` of one, a module, the code of a frame, or a file.

    Any other object counts as its class. What has no file, such as the cell of a notebook, is the user's.
    """
    while isinstance(code, partial):
        code = code.func
    if isinstance(code, str):
        return _owner_of_file(code)
    if isinstance(code, FrameType):
        package = package_of(code)  # code that is generated, as by `dataclass`, has no file
        return Owner.MPITRAIN if package == "mpitrain" else _owner_of_file(code.f_code.co_filename)
    if (package := package_of(code)) == "mpitrain":
        return Owner.MPITRAIN
    if package in sys.builtin_module_names:
        return Owner.PYTHON
    # A module that no file has made, such as `torch.ops`, belongs to its package.
    is_located = isinstance(code, ModuleType) and (vars(code).get("__file__") or "__path__" in vars(code))
    module = code if is_located else sys.modules.get(package)
    known = getattr(module, "__dict__", {})
    owner = _owner_of_file(known.get("__file__") or os.path.join(next(iter(known.get("__path__", ())), ""), ""))
    return Owner.USER if owner is Owner.MPITRAIN else owner  # a script that our command runs is `__main__`, too


def package_of(code: Any) -> str:
    """Return the name of the outermost package of a class, a function, a module or a frame, such as "numpy"."""
    if isinstance(code, FrameType):
        name = code.f_globals.get("__name__")
    else:
        name = getattr(code, "__name__" if isinstance(code, ModuleType) else "__module__", type(code).__module__)
    return str(name or "").partition(".")[0]


@lru_cache(maxsize=4096)
def _owner_of_file(path: str) -> Owner:
    if path.startswith(PACKAGE):
        return Owner.MPITRAIN
    if not {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep)):
        return Owner.LIBRARY
    if path.startswith(STANDARD):
        return Owner.PYTHON
    for folder in (os.path.join(os.path.abspath(entry), "") for entry in sys.path if isinstance(entry, str)):
        if path.startswith(folder) and path.removeprefix(folder).partition(os.sep)[0] in _installed_in(folder):
            return Owner.LIBRARY
    return Owner.USER


@lru_cache(maxsize=256)
def _installed_in(folder: str) -> frozenset[str]:
    """Return the names of the files and folders that an installer has recorded in a folder."""
    names, found = [], set[str]()
    with suppress(OSError):
        names = os.listdir(folder)
    for name in (name for name in names if name.endswith(".dist-info")):
        with suppress(OSError), open(os.path.join(folder, name, "RECORD"), errors="replace") as record:
            found.update(line.partition(",")[0].partition("/")[0] for line in record)
    return frozenset(found)
