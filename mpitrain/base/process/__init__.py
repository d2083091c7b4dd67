"""What we ask of this Python process, and of the program that runs in it. Any module may import these.

resource_limits.py      the processor, and the CPUs and the memory that the job may use
children.py             what a forked child may not use or close
signal_handlers.py      our handlers, which no child inherits
garbage_collection.py   keeps the collector out of places where it does harm
global_generators.py    the random generators that a program's code may draw from
ownership.py            whether code is ours, Python's, a library's or the user's
assignments.py          `dropout.p = 0` takes effect, or gets a warning
capturing.py            whether the running code is being captured for a replay
lazy_names.py           names whose modules are imported when they are first used
"""

from contextvars import ContextVar
from typing import Any


class set_to:
    """Give a context variable a value within a `with` block.

    The passes of layers use this, and a class is quicker than a generator with `contextmanager`.
    """

    def __init__(self, variable: ContextVar[Any], value: Any):
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *details: object) -> None:
        self._variable.reset(self._token)
