"""Capture what some code does with arrays of the host, and replay that without the code: `--graphs` on CPUs.

    proxy.py      the code runs once on proxies, which report each use of their numbers
    capture.py    lists these uses as operations
    optimise.py   drops dead and repeated operations, and lets others work in place
    record.py     gives arrays fixed buffers, and runs the calls that are left

A proxy has no buffer that NumPy could read by itself. So code that takes its numbers, by `np.asarray` or in an `if`,
cannot go unnoticed: it spoils the capture. Our own code of that kind goes through the functions below, and then runs
again in each replay. Outside a capture they add nothing.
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
