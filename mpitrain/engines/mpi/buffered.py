"""Small calls by messages that are made again: bound once to memory of their own, with the data copied in and out."""

from collections.abc import Callable
from typing import Any

import numpy as np

COPIED_BYTES = 1 << 20
"""Up to so many bytes it takes longer to bind a call anew than to copy its data."""


class BufferedRoutine:
    """A call in place that serves all arrays like `array`, and keeps none alive. Other ranks may bind it each time.

    `bind` returns the plan of the call on an array, and `tag` a new tag for its signature.
    """

    def __init__(self, array: np.ndarray, bind: Callable[[np.ndarray], Any], tag: Callable[[Any], int]):
        self._own, self._bind, self._tag = np.empty(array.size, array.dtype), bind, tag
        self._plan: Any = None
        self._busy = False  # for ever, once it has failed

    def run(self, buffer: np.ndarray, _: object, result: Any) -> Any:
        """Make the call, as `Outcome.again` has it."""
        if self._busy:  # an observer makes the same call
            self._bind(buffer).run()
            return result
        self._busy, array = True, buffer.reshape(-1)
        if self._plan is None:
            self._plan = self._bind(self._own)
        else:
            self._plan.renew(lambda: self._tag(self._plan.called))
        self._own[...] = array
        self._plan.run()
        array[...] = self._own
        self._busy = False
        return result
