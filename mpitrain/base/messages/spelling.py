"""How a message writes an option: as a keyword, `clip=1.5`, or within the command line as a flag, `--clip 1.5`."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from mpitrain.base.process import set_to

_AS_FLAGS = ContextVar("as_flags", default=False)  # each thread and each virtual rank has its own


@contextmanager
def as_flags() -> Iterator[None]:
    """Let messages write options as flags, within a block or a decorated function."""
    with set_to(_AS_FLAGS, True):
        yield


def worded(with_flags: str, with_keywords: str) -> str:
    """Return the one of two wordings that the reader of a message can type."""
    return with_flags if _AS_FLAGS.get() else with_keywords


def flag(name: str) -> str:
    """Return an option's name on the command line."""
    return "--" + name.replace("_", "-")


def as_flag(name: str, value: object) -> str:
    """Return an option with a value as it is on the command line."""
    if value is None or value is False:
        return f"no {flag(name)}"
    words = value if isinstance(value, tuple) else () if value is True else (value,)
    return " ".join([flag(name), *map(str, words)])


def named(name: str) -> str:
    """Return the name of an option for a message: `--clip` or `clip=`."""
    return worded(flag(name), f"{name}=")


def spelled(name: str, value: object) -> str:
    """Return an option with a value for a message: `--clip 1.5` or `clip=1.5`."""
    return worded(as_flag(name, value), f"{name}={list(value) if isinstance(value, tuple) else value!r}")
