"""A record: a flat list of calls, and the loop that runs it.

Every argument has a slot in one list. Constants, weights, private arrays and all their views are put there once. The
other slots are filled in each replay, and emptied after their last use.

The private arrays are parts of one arena. A large arena is borrowed from the pool for each replay, so the same memory
serves all records, plain passes and evaluations. The pool mostly lends the same address, for which the views are kept.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np

from mpitrain.base.memory import ALIGNMENT, SMALLEST, Loan, Pool, PoolLoan, Segment
from mpitrain.errors import UsageError
from mpitrain.nn.replay.capture import Capture, Operation, Symbol, outline_of
from mpitrain.nn.replay.optimise import last_uses, optimised, peak_bytes

SHARED_BYTES = 1 << 20
"""The size of the arena that small records share. To borrow one would take a tenth of their time."""

MOST_MEMORY = 1.1
"""The most that a replay may need, as a multiple of a plain pass. Above it, large arrays stay out of the arena."""

ADDRESSES = 4
"""The number of borrowed arenas for which a record keeps its views."""


class Offsets(Segment):
    """Addresses from 0 without any memory, with which a pool plans an arena."""

    def __init__(self, size: int):
        self.address, self.size, self.touched = 0, 1 << 60, 0


class Record:
    """The calls of a `capture`. Records with the same `shared` bytes must not run at the same time.

    Attributes:
        calls: For each: the function, what takes its arguments from the slots, the slot of its result, and the slots
            that are emptied after it.
        peak_bytes: The most memory that its arrays need at one time in a plain pass.
        arena_bytes: The size of its arena.
        constants: The bytes of each constant array that it keeps, by the id of the array that owns the memory.
    """

    def __init__(self, capture: Capture, shared: np.ndarray):
        operations = optimised(capture.operations)
        self.peak_bytes = peak_bytes(capture.operations)
        owners = (x.base if isinstance(x.base, np.ndarray) else x for x, _ in capture.constants.values())
        self.constants = {id(x): x.nbytes for x in owners}
        self._offsets, self.arena_bytes = _planned(operations, math.inf)
        made = (one.result for one in operations if one.kind != "view" and one.result)
        outside = sum(x.nbytes for x in made if not x.is_private)  # which layers may keep for any time
        outside += peak_bytes(operations, lambda x: x.is_private and x not in self._offsets)
        if self.arena_bytes + outside > MOST_MEMORY * self.peak_bytes:
            self._offsets, self.arena_bytes = _planned(operations, SMALLEST)
        self._state = {one.symbol: one.value for one in capture.state.values()}
        fixed, self._views = {*self._state, *self._offsets}, {}
        for one in operations:
            if one.kind == "view" and one.result is not None and one.symbols[0] in fixed:
                fixed.add(one.result)
                self._views[one.result] = one
        self._slots: list[Any] = []  # behind those of the inputs: symbols and constants
        self.calls = self._linked([one for one in operations if one.result not in fixed], capture.inputs, fixed)
        self._by_address: dict[int, list[Any]] = {}
        shared = shared[-shared.ctypes.data % ALIGNMENT :]
        self._on_shared = self._filled(shared) if self.arena_bytes <= shared.nbytes else None

    def _linked(self, operations: list[Operation], inputs: list[Symbol], fixed: set[Symbol]) -> list[Any]:
        """Give each argument and each result a slot, and return the calls."""
        places = {symbol: at for at, symbol in enumerate(inputs)}

        def slot(x: Any) -> int:
            if type(x) is Symbol and x in places:
                return places[x]
            self._slots.append(x)
            place = len(inputs) + len(self._slots) - 1
            return places.setdefault(x, place) if type(x) is Symbol else place

        last = {x: at for at, one in enumerate(operations) for x in (*one.symbols, one.result)}
        unread, calls = slot(None), []
        for at, one in enumerate(operations):
            taken = list(map(slot, one.arguments))
            take = itemgetter(*taken) if len(taken) > 1 else itemgetter(slice(sum(taken), sum(taken) + len(taken)))
            dead = [slot(x) for x in (*one.symbols, one.result) if x and last[x] == at and x not in fixed]
            calls.append((_function_of(one), take, slot(one.result) if one.result else unread, tuple(dead)))
        return calls

    def _filled(self, arena: np.ndarray) -> list[Any]:
        """Return the slots with all values that stay the same from replay to replay in this `arena`."""
        values = {x: np.ndarray(x.form[0], x.form[1], arena, at, x.form[2]) for x, at in self._offsets.items()}
        values |= self._state
        for view, one in self._views.items():
            values[view] = one.function(*(values[x] if type(x) is Symbol else x for x in one.arguments), **one.options)
        return [values.get(x) if type(x) is Symbol else x for x in self._slots]

    def replay(self, inputs: list[Any]) -> None:
        """Run the calls on new `inputs`, which have the forms of the capture's."""
        if (filled := self._on_shared) is None:
            shape, dtype = (self.arena_bytes,), np.dtype(np.uint8)
            loan = PoolLoan(shape, dtype)  # it ends with this call
            if (filled := self._by_address.get(address := loan.range[0])) is None:
                if len(self._by_address) >= ADDRESSES:
                    self._by_address.clear()
                filled = self._by_address[address] = self._filled(np.asarray(Loan(address, shape, dtype)))
        slots = inputs + filled
        for function, take, result, dead in self.calls:
            slots[result] = function(*take(slots))
            if dead:  # mostly not, and an empty loop takes longer
                for slot in dead:
                    slots[slot] = None


def _planned(operations: list[Operation], below: float) -> tuple[dict[Symbol, int], int]:
    """Return the offset in an arena of each private array `below` so many bytes, and the size of that arena."""
    pool, last, ending, offsets = Pool(Offsets), last_uses(operations), defaultdict(list), {}
    for at, one in enumerate(operations):
        if one.kind == "empty" and (x := one.result) is not None and x.is_private and 0 < x.nbytes < below:
            # With a gap: NumPy takes adjacent arrays for overlapping, and then computes some functions in another way.
            offsets[x], size = pool.take(x.nbytes + ALIGNMENT)
            ending[last[x]].append((offsets[x], size))
        pool.returned.extend(ending.pop(at, ()))
    return offsets, pool.figures().total


def _function_of(operation: Operation) -> Callable[..., Any]:
    """Return the function of an operation, as one that takes all its arguments by position."""
    function, result = operation.function, operation.result
    if operation.kind == "empty" and result is not None and result.nbytes < SMALLEST:
        return np.empty
    if function is np.maximum or function is np.minimum:  # NumPy deprecates their `out` by position
        return lambda a, b, out: function(a, b, out=out)
    bound = partial(function, **operation.options) if operation.options else function
    return partial(_checked, bound, operation.expected, operation.line) if operation.line else bound


def _checked(function: Callable[..., Any], expected: Any, line: str, *arguments: Any) -> Any:
    """Call a function. Raise `UsageError` unless its result has the `expected` outline, on which later calls rely."""
    y = function(*arguments)
    if y is not expected and (found := outline_of(y)) != expected and _described(found) != _described(expected):
        raise UsageError(
            f"{line}: graphs: a result is {_described(found)}, expected {_described(expected)}, as in the pass that "
            f"was recorded; return contiguous arrays of one shape, and zeros in the place of None, or omit graphs"
        )
    return y


def _described(outline: Any) -> str:
    """Return an outline in words, without the strides that do not matter."""
    if isinstance(outline, list):
        return f"({', '.join(map(_described, outline))})"
    if isinstance(outline, dict):
        return str({key: _described(part) for key, part in outline.items()})
    if not isinstance(outline, tuple):
        return str(outline)
    shape, dtype, strides = outline
    steps = tuple(stride for side, stride in zip(shape, strides, strict=True) if side > 1 and all(shape))
    return f"{dtype} of shape {shape} with strides {steps}"
