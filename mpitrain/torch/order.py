"""One order of a group's collectives on all ranks, also of those that the callbacks of futures make.

A callback runs when its future is done, which is at another point of the program on each rank. So its collectives take
their place in the order when it is attached, and later ones begin once it has returned. The program does not wait:

    all_reduce(a).then(f); all_reduce(b).then(g)        a, those of f, b, those of g

NCCL has the same order, since its callbacks run at once. PyTorch's hooks for PowerSGD rely on it.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary

import torch


@dataclass(eq=False)
class Turn:
    """The collectives of the program, or of one callback. The next of them begins after the `last`, if there is one."""

    last: Any = None
    is_open: bool = True

    @property
    def begun(self) -> bool:
        """Whether the callback has returned, and all its collectives have begun."""
        while not self.is_open and isinstance(self.last, Turn) and not self.last.is_open:
            self.last = self.last.last
        return not self.is_open and (self.last is None or self.last.begun)


class CallOrder(threading.local):
    """The `turn` in which each thread makes its calls of one group: the program's, unless it runs a callback."""

    def __init__(self, turn: Turn):
        self.turn = turn

    def run(self, turn: Turn, callback: Callable[[Any], Any], future: Any) -> Any:
        """Call `callback(future)` in its turn."""
        outer, self.turn = self.turn, turn
        try:
            return callback(future)
        finally:
            self.turn, turn.is_open = outer, False


ORDERS: WeakKeyDictionary[Any, CallOrder] = WeakKeyDictionary()
"""By the futures of collectives, and by those that `then` and `collect_all` have made of them."""


def order_callbacks(soon: Callable[[Callable[[], None]], None]) -> None:
    """Give a turn to each callback that Python attaches to a future in `ORDERS`. `soon` calls in another thread."""
    kind: Any = torch._C.Future
    when_done, collect = kind.add_done_callback, torch._C._collect_all

    def in_order(attach: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(attach)
        def method(future: Any, callback: Callable[[Any], Any]) -> Any:
            if (order := ORDERS.get(future)) is None:
                return attach(future, callback)
            order.turn.last = turn = Turn(order.turn.last)
            run = partial(order.run, turn, callback)
            if future.done():
                result = attach(future, run)
            else:  # in a thread of its own: it may wait for the turn of a callback that this thread would run later
                gate = kind([])
                result = attach(gate, lambda _: run(future))
                when_done(future, lambda _: soon(partial(gate.set_result, None)))
            if result is not None:
                ORDERS[result] = order
            return result

        return method

    def collect_all(futures: list[Any]) -> Any:
        result = collect(futures)
        if orders := [ORDERS[future] for future in futures if future in ORDERS]:
            ORDERS[result] = orders[0]
        return result

    torch._C._collect_all = collect_all
    kind.then, kind.add_done_callback = in_order(kind.then), in_order(when_done)
