"""Let a program's `np.seterr` hold within `fit` for its own code, and not for ours.

Our code overflows where that does no harm, and a NaN that does harm is reported once, with its source. So NumPy's
default warnings of both are off. For what a program has asked beyond warnings, NumPy calls us, and we look whose
code it is.
"""

import sys
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any

import numpy as np

from mpitrain.ops.tape.refusals import is_users

CATEGORIES = {"divide": "divide by zero", "over": "overflow", "under": "underflow", "invalid": "invalid value"}
"""The names in `np.seterr`, and the words in NumPy's messages."""

ON_BEHALF = (
    "numpy.",
    "mpitrain.ops.tape.traced",
    "mpitrain.ops.tape.primitive",
    "mpitrain.ops.tape.methods",
    "mpitrain.ops.tape.rules",
    "mpitrain.parallel.space.array",
    "mpitrain.parallel.space.rules",
    "mpitrain.nn.modules.module",
)
"""The modules through which one operation of the user's reaches NumPy."""


def users_errors_only() -> AbstractContextManager[Any]:
    """Return the state of NumPy's errors for the steps of a run."""
    asked = {name: mode for name, mode in np.geterr().items() if mode not in ("warn", "ignore")}
    modes: dict[str, Any] = {"over": "ignore", "invalid": "ignore"} | dict.fromkeys(asked, "log")
    return np.errstate(**modes, call=_Filter(asked, np.geterrcall())) if asked else np.errstate(**modes)


class _Filter:
    """Treats the errors of a user's code as the `modes` say, which may name the user's `handler`."""

    def __init__(self, modes: dict[str, Any], handler: Any):
        self._modes = modes
        self._handler = handler

    def __call__(self, words: str, flag: int) -> None:
        """Pass on an error for which the user's code has chosen "call" meanwhile."""
        self._handler(words, flag)

    def write(self, message: str) -> None:
        """Take one of NumPy's messages, such as `Warning: invalid value encountered in log`."""
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and frame.f_globals.get("__name__", "").startswith(ON_BEHALF):
            frame = frame.f_back
        if frame is None or not is_users(frame):
            return
        bit, name = next((bit, name) for bit, name in enumerate(CATEGORIES) if CATEGORIES[name] in message)
        mode = self._modes.get(name, "log")
        if mode == "raise":
            raise FloatingPointError(message.removeprefix("Warning: ").strip())
        if mode == "call":
            self._handler(CATEGORIES[name], 1 << bit)
        else:
            (self._handler if mode == "log" else sys.stderr).write(message)
