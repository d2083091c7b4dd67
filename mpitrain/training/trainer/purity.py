"""Whether a program's function can be called once more without any effect, judged by all that its code can reach.

The answer errs on the side of no: an array, a world or any other object may be state, or a way to other ranks.
"""

from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from mpitrain.base.process.bytecode import all_names_in, assigned_by
from mpitrain.nn.layer import is_plain

LIBRARIES = frozenset(("cupy", "math", "mpitrain", "numpy", "scipy"))
WITH_EFFECTS = frozenset(("init", "input", "open", "print", "random"))


def is_pure(thing: Any, seen: frozenset[int] = frozenset()) -> bool:
    """Return whether a function reaches only numbers, texts, libraries of arithmetic, and functions that do so, too."""
    if id(thing) in seen or is_plain(thing) or isinstance(thing, np.generic | np.ufunc):
        return True
    if isinstance(thing, partial):
        return all(is_pure(part, seen) for part in (thing.func, *thing.args, *thing.keywords.values()))
    if isinstance(thing, ModuleType):
        return _is_library(thing.__name__)
    if isinstance(thing, FunctionType | type) and _is_library(thing.__module__):
        return thing.__name__ not in WITH_EFFECTS
    if not isinstance(thing, FunctionType) or vars(thing):
        return False
    reached = [*(thing.__defaults__ or ()), *(thing.__kwdefaults__ or {}).values()]
    try:
        reached += [cell.cell_contents for cell in thing.__closure__ or ()]
    except ValueError:  # a variable that has no value yet
        return False
    if assigned_by(thing.__code__):
        return False
    for name in all_names_in(thing.__code__):
        read = name.parts[1:] if name.scope == "local" else name.parts
        if name.scope == "import" or not WITH_EFFECTS.isdisjoint(read):
            return False
        if name.scope == "global" and name.parts[0] in thing.__globals__:
            reached.append(thing.__globals__[name.parts[0]])
    return all(is_pure(part, seen | {id(thing)}) for part in reached)


def _is_library(module: str | None) -> bool:
    return module is not None and module.partition(".")[0] in LIBRARIES and "random" not in module
