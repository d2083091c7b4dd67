"""Uncaught errors as users should see them: their own frames and the message, without ours in between.

`python -X dev` shows all frames. Needs nothing but Python.
"""

import sys
from collections.abc import Iterator
from itertools import groupby
from types import TracebackType
from typing import TYPE_CHECKING

from mpitrain.base.process.ownership import Owner, is_ours, owner_of

if TYPE_CHECKING:
    from traceback import FrameSummary

MOST_LINES = 3
"""The most lines of the user's program that a refusal shows: the innermost ones."""


def _is_ours(frame: "FrameSummary") -> bool:
    return is_ours(frame.filename) or frame.filename == "<frozen runpy>"


def format_error(error: BaseException, trace: TracebackType | None) -> str:
    """Return the traceback of an error and of its causes, in which one line stands for each run of our frames.

    An error whose frames are all ours is likely a fault of ours, so it keeps them.
    """
    from traceback import TracebackException

    whole = TracebackException(type(error), error, trace, compact=True)
    one: TracebackException | None = whole
    while one is not None and not sys.flags.dev_mode:
        if not all(map(_is_ours, one.stack)):
            vars(one.stack)["format"] = lambda stack=one.stack, **_: [*_shortened(stack)]
        one = one.__cause__ or one.__context__
    return "".join(whole.format()).rstrip()


def _shortened(stack: "list[FrameSummary]") -> Iterator[str]:
    from traceback import StackSummary

    for is_hidden, run in groupby(stack, _is_ours):
        frames = list(run)
        shown = frames if not is_hidden else frames[-1:] * (frames[-1] is stack[-1])
        if (hidden := len(frames) - len(shown)) and frames[0] is not stack[0]:
            yield f"  [{hidden} frame{'s' * (hidden > 1)} in mpitrain]\n"
        yield from StackSummary(shown).format()


def format_refusal(error: BaseException, trace: TracebackType | None) -> str:
    """Return the one line of an error that is no bug, and below it the lines of the program that have led to it."""
    from traceback import extract_tb

    if sys.flags.dev_mode:
        return format_error(error, trace)
    own = [one for one in extract_tb(trace) if owner_of(one.filename) in (Owner.LIBRARY, Owner.USER)]
    lines = (f"  at {one.filename}:{one.lineno}: {one.line}".rstrip(": ") for one in own[::-1][:MOST_LINES])
    return "\n".join([str(error), *lines])
