"""Lets a planner hear what the products of traced arrays cost. Nothing is counted unless somebody listens."""

from collections.abc import Callable
from contextvars import ContextVar

LISTENER: ContextVar[Callable[[float], None] | None] = ContextVar("listener to operations", default=None)
"""Is told the floating-point operations of each product. Each virtual rank has its own."""


def count(flops: float) -> None:
    """Tell the listener of some floating-point operations, if there is one."""
    if (listener := LISTENER.get()) is not None:
        listener(flops)
