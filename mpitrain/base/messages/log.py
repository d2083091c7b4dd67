"""What the library has to say goes to the logger "mpitrain", at level INFO or WARNING.

A program that has set up no logging still sees it: notes on stdout, warnings on stderr. Once it has a handler of its
own, that one alone gets them. `logging.getLogger("mpitrain").setLevel(logging.WARNING)` hides the notes.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from mpitrain.base.messages.escaping import for_terminal
from mpitrain.base.process import set_to

logger = logging.getLogger("mpitrain")

_HIDES_NOTES = ContextVar("hides_notes", default=False)


class _Fallback(logging.Handler):
    """Prints the records that no other handler gets."""

    always = False

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno < logging.WARNING and _HIDES_NOTES.get():
            return
        if self.always or not self._has_others(logging.getLogger(record.name)):
            stream = sys.stderr if record.levelno >= logging.WARNING else sys.stdout
            print(for_terminal(record.getMessage()), file=stream, flush=True)

    def _has_others(self, source: logging.Logger | None) -> bool:
        while source is not None:
            if any(handler is not self for handler in source.handlers):
                return True
            source = source.parent if source.propagate else None
        return False


_FALLBACK = _Fallback()
logger.addHandler(_FALLBACK)
if logger.level == logging.NOTSET:
    logger.setLevel(logging.INFO)


@contextmanager
def printing() -> Iterator[None]:
    """Print all records while this lasts, whatever handlers other libraries have added. For the command line."""
    before = _FALLBACK.always, logger.propagate
    _FALLBACK.always, logger.propagate = True, False
    try:
        yield
    finally:
        _FALLBACK.always, logger.propagate = before


def notes_hidden() -> set_to:
    """Print no notes of this thread or virtual rank while this lasts. A program's own handlers still get them."""
    return set_to(_HIDES_NOTES, True)
