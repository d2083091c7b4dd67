"""Finds the sample of each row after code has joined, reshaped or indexed its batch. Dropout draws by the sample.

A note on each array would slow every rule. So the few rules that move rows report to the forward's `RowOrders`, which
knows an order by its number of rows. An order has for each row its sample's position in the batch, or `UNKNOWN`:

    np.concatenate([x, y])   0 1 2 0 1 2          x.reshape(6, -1)   0 0 1 1 2 2          both in one forward   unknown
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace

UNKNOWN = -1


class RowOrders:
    """The orders of rows in one forward of `count` samples. Moves are only worked out when a layer asks."""

    def __init__(self, count: int):
        self.count = count
        self.moves: list[tuple[Any, ...]] = []
        self._orders = {count: np.arange(count)}

    def __copy__(self) -> "RowOrders":
        other = RowOrders(self.count)
        other.moves, other._orders = list(self.moves), dict(self._orders)
        return other

    def of(self, rows: int) -> np.ndarray | None:
        """Return the order of so many rows. None unless there is just one, with equally many rows for each sample."""
        while self.moves:
            move, length, *facts = self.moves.pop(0)
            order = move(self, length, *facts)
            if order is not None and (order.min() == UNKNOWN or not np.ptp(np.bincount(order, minlength=self.count))):
                is_only = np.array_equal(self._orders.setdefault(length, order), order)
                self._orders[length] = order if is_only else np.full(length, UNKNOWN)
        found = self._orders.get(rows)
        return None if found is None or found.min() == UNKNOWN else found

    def joined(self, rows: int, lengths: list[int]) -> np.ndarray:
        """Return the order of parts with these `lengths`, one after the other."""
        return np.concatenate([self._orders.get(length, np.full(length, UNKNOWN)) for length in lengths])

    def reshaped(self, rows: int, shape: tuple[int, ...], strides: tuple[int, ...]) -> np.ndarray | None:
        """Return the order after a reshape of an array that has the samples on its first or second axis."""
        first, second = (self._orders.get(side) for side in (*shape, 0, 0)[:2])
        if first is not None and second is not None and strides[0] < strides[1]:  # transposed, so either may count them
            return np.full(rows, UNKNOWN)
        order = np.tile(second, shape[0]) if first is None and second is not None else first
        return None if order is None else order[np.arange(rows) * len(order) // rows]

    def taken(self, rows: int, length: int, index: Any) -> np.ndarray | None:
        """Return the order of the rows that an `index` takes along a first axis of this `length`."""
        if length not in self._orders or not (type(index) is slice or np.ndim(index) == 1):
            return None
        order = self._orders[length][index] if namespace(index) is np else np.full(rows, UNKNOWN)
        return order if len(order) == rows else None


ORDERS: ContextVar[RowOrders | None] = ContextVar("orders of rows", default=None)
"""The orders of rows in the training forward that runs now. Each virtual rank has its own."""


def report(move: Callable[..., Any], y: Array, *facts: Any) -> Array:
    """Report that the array `y` came from a `move`, a method of `RowOrders` with these `facts`. Return `y`."""
    if (orders := ORDERS.get()) is not None and y.ndim and y.size and not len(y) % orders.count:
        orders.moves.append((move, len(y), *facts))
    return y
