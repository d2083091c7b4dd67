"""Calls that are made again: most calls of a program are like an earlier one, but for their arrays.

What a call needs is found out when it is first made. Plans of the library and of shared memory say themselves how to go
on with another array (`EnginePlan.again`); a call by messages is bound to memory of its own, and data are copied.
"""

from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.engines.chunks import even_cuts
from mpitrain.engines.plan import Again

if TYPE_CHECKING:
    from mpitrain.engines.mpi.world import MPIWorld

REMEMBERED = 256
"""How many kinds of calls are remembered at most."""

KEPT_BYTES = 16 << 20
"""Memory that the `Copied` ones among them keep at most, about."""

COPIED_BYTES = 1 << 20
"""Up to so many bytes it takes longer to bind a call anew than to copy its data."""


class Repeated(dict[tuple[Any, ...], Again]):
    """How to make calls once more, by all that tells their kinds apart."""

    kept_bytes = 0

    def remember(self, kind: tuple[Any, ...], again: Again) -> None:
        if len(self) >= REMEMBERED or self.kept_bytes > KEPT_BYTES:
            self.clear()
            self.kept_bytes = 0
        self[kind] = again
        if isinstance(again, Copied):
            self.kept_bytes += again.own.nbytes


class Copied:
    """A call in place that is bound once, to memory of its `own`: each caller's array is copied there and back. So it
    serves all arrays, and keeps none alive. Other ranks may still bind the call each time."""

    def __init__(
        self, world: "MPIWorld", collective: str, algorithm: Any, op: Any, root: int, dtype: np.dtype, count: int
    ):
        self._world, self._collective, self._rest = world, collective, (algorithm, op, root)
        self.own = np.empty(count, dtype)
        self._plan: Any = None
        self._busy = False  # for ever, once it has failed

    def _bound(self, array: np.ndarray) -> Any:
        return self._world._bound(self._collective, array, *self._rest)

    def __call__(self, buffer: np.ndarray) -> Any:
        if self._busy:  # an observer makes the same call
            return self._bound(buffer).run()
        self._busy, array = True, buffer.reshape(-1)
        if self._plan is None:
            self._plan = self._bound(self.own)
        else:
            self._plan.renew(lambda: self._world._tag(self._plan.called, kept=False))
        self.own[...] = array
        result = self._plan.run()
        array[...] = self.own
        self._busy = False
        if self._collective == "reduce_scatter":
            start, stop = even_cuts(array.size, self._world.size)[self._world.rank :][:2]
            return array[start:stop]
        return None if result is None else buffer
