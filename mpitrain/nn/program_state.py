"""Put back what a trial of a program's code changes: a check must not change what it checks.

The state of a model or a loss is what it can reach, and the random generators. The search for it (object_search.py) is
loaded only if the run has code of a user, and then as soon as a trainer is made.
"""

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakMethod

from mpitrain.base.process.global_generators import global_states, set_global_states
from mpitrain.base.process.ownership import HAS_PROGRAM
from mpitrain.nn.state_encoding import generator_state, seed_generator, set_generator_state

READING_AHEAD: ContextVar[WeakMethod[Callable[[], None]] | None] = ContextVar("reading ahead", default=None)
"""What waits for the thread that reads this rank's next batch. Its buffers and generators must not be put back."""


def wait_for_reading() -> None:
    """Wait until no batch of this rank is being read."""
    if (wait := (method := READING_AHEAD.get()) and method()) is not None:
        wait()


def reachable(*roots: Any, through_all: bool = False, through_code: bool = True) -> list[Any]:
    """Return the objects that the program's code in some layers, functions or other `roots` can reach.

    With `through_all`, follow the attributes of our own objects and those of libraries, too, as a data set needs it.
    Without `through_code`, leave out classes and functions, and so all globals and closures.
    """
    if not HAS_PROGRAM.get():
        return []
    from mpitrain.nn.object_search import search

    return search(roots, through_all, through_code)


class Generators:
    """The present states of the global random generators, and of those among some `objects`. With None, of none."""

    def __init__(self, objects: list[Any] | None):
        wait_for_reading()
        self._global = {} if objects is None else global_states()
        self._own = [(one, state) for one in objects or () if (state := generator_state(one)) is not None]

    @property
    def checksum(self) -> str:
        """A checksum of the states of those that are not global."""
        return f"{zlib.crc32(repr([state for _, state in self._own]).encode()):08x}"

    def have_drawn(self) -> bool:
        """Return whether any has drawn a number since."""
        now = global_states()
        has_drawn = any(now[name] != state for name, state in self._global.items())
        return has_drawn or any(generator_state(one) != state for one, state in self._own)

    def seed_own(self, seed: int) -> None:
        """Give those that are not global a state that depends only on a `seed`, and on their order."""
        for number, (generator, _) in enumerate(self._own):
            seed_generator(generator, seed + number)

    def put_back(self) -> None:
        """Give all their earlier states."""
        if self._global:
            set_global_states(self._global)
        for generator, state in self._own:
            set_generator_state(generator, state)


class ProgramState:
    """A copy of the state that the program's code in some `roots` can reach. It has no weights and no buffers.

    Attributes:
        objects: What the code can reach.
        generators: The states of the random generators; of none, unless it was made `with_generators`.
    """

    def __init__(self, *roots: Any, with_generators: bool = True, through_code: bool = True):
        self.objects = reachable(*roots, through_code=through_code)
        self.generators = Generators(self.objects if with_generators else None)
        self._undo: list[Callable[[], Any]] = []
        if self.objects:
            from mpitrain.nn.object_search import undoing

            self._undo = [undo for thing in self.objects for undo in undoing(thing)]

    def put_back(self) -> None:
        """Give all attributes, variables, arrays and generators their earlier values."""
        for undo in self._undo:
            undo()
        self.generators.put_back()


@contextmanager
def state_put_back(*roots: Any) -> Iterator[ProgramState]:
    """Put back at the end what the program's code in some layers or functions can reach, and all random generators.

    Virtual ranks share their globals. So if the block waits for other ranks, all must meet before and after it.
    """
    state = ProgramState(*roots)
    try:
        yield state
    finally:
        state.put_back()
