"""How our own code takes part in a capture for `--graphs` on CPUs (replay/). Outside a capture these add nothing.

A capture runs code on proxies, whose numbers NumPy cannot read by itself. Code that must read them, by `np.asarray` or
in an `if`, goes through the functions below, and then runs again in each replay.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

CAPTURE: ContextVar[Any] = ContextVar("capture", default=None)
"""The `Capture` that lists the operations of the running code. Each thread and each virtual rank has its own."""


def one_call(function: Callable[..., Any], *arguments: Any, writes: Sequence[Any] = ()) -> Any:
    """Call a function that a capture must not look into.

    It keeps none of its arguments. It either returns an array or a number, or it `writes` into some of them.
    """
    if (capture := CAPTURE.get()) is None:
        return function(*arguments)
    return capture.compute(function, arguments, {}, writes)


def with_effects(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that each replay must call, too. It may change and keep its arguments."""
    if (capture := CAPTURE.get()) is None:
        return function(*arguments)
    return capture.effect(function, arguments)


def tracked(array: Any) -> Any:
    """Return an array that changes in place between passes, such as a weight. Else a capture takes it as constant."""
    return array if (capture := CAPTURE.get()) is None else capture.track(array)
