"""NumPy's scalars become Python's where they enter, so that no other code meets one.

`labels.max() + 1` is a NumPy integer. JSON cannot store it, `isinstance(x, int)` denies it, and a small type overflows
in the first product of two sizes. A NumPy float also decides the type of an array that it is multiplied with.
"""

from collections.abc import Callable, Sequence
from functools import wraps
from operator import is_
from typing import Any, TypeVar

import numpy as np

from mpitrain.base.process.ownership import is_ours

Taker = TypeVar("Taker", bound=Callable[..., Any])

PYTHONS = frozenset((int, float, bool, str, type(None)))


def native(value: Any) -> Any:
    """Return a NumPy scalar as Python's; also within tuples and lists.

    Anything else is returned as it is: a tuple or a list without such a scalar, and an array without axes, into which
    its owner may write.
    """
    if isinstance(value, np.generic):
        return value.item()
    if type(value) not in (tuple, list) and not (isinstance(value, tuple) and hasattr(value, "_make")):
        return value
    items = [native(item) for item in value]
    return value if all(map(is_, items, value)) else getattr(value, "_make", type(value))(items)


def generator_of(seed: int | Sequence[int], key: int) -> "np.random.Generator":
    """Return the generator for a run's `seed` and a `key`, such as an epoch. NumPy refuses nested seeds from 2.6 on."""
    return np.random.default_rng([*seed, key] if isinstance(seed, Sequence) else [seed, key])


def native_arguments(taker: Taker) -> Taker:
    """Let a function, or the constructor of a class, get each of its arguments through `native`."""
    if isinstance(taker, type):
        name = "__new__" if issubclass(taker, tuple) else "__init__"
        setattr(taker, name, native_arguments(getattr(taker, name)))
        return taker

    @wraps(taker)
    def converting(*arguments: Any, **keywords: Any) -> Any:
        if not keywords and PYTHONS.issuperset(map(type, arguments)):  # as for a schedule, in each step
            return taker(*arguments)
        return taker(*map(native, arguments), **{name: native(value) for name, value in keywords.items()})

    return converting  # type: ignore[return-value]


class NativeArguments:
    """A base class that applies `native_arguments` to each of mpitrain's subclasses. A program's keep their own."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "__init__" in vars(cls) and is_ours(cls):
            native_arguments(cls)
