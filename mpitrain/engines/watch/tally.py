"""How many calls this process has made, world by world.

To count is all that a call pays for the reports of hangs: what a rank waits in, and from where it was called, is read
off the stack of its main thread, once it has waited for long.
"""

from array import array
from collections.abc import Callable
from itertools import count
from weakref import WeakMethod

from mpitrain.engines.watch.recorder import RECORDER, Note
from mpitrain.engines.watch.signature import Signature
from mpitrain.world import Operation

Name = tuple[int, int]
"""Of a world: alike on all its ranks, and no other world's in the job."""

VIRTUAL = -1
"""The first half of the names of virtual worlds; of others it is a rank."""


class Tally:
    """Counts of one world, which only grow.

    `collectives` were called, alike on ranks in step; works have `begun` and `ended`.
    `rank` is this process's in that world. `uncompared`: the sum of the signatures of calls that nobody has compared: a
    root's may be over before. `last_call` refers to what returns the number of the last call by messages, and the call.
    """

    __slots__ = ("_notes", "begun", "counted", "ended", "last_call", "name", "rank", "uncompared")

    def __init__(self) -> None:
        self.counted = array("q", [0])  # the collectives, where compiled code counts them, too
        self.begun = self.ended = self.rank = self.uncompared = 0
        self.name: Name | None = None
        self.last_call: WeakMethod[Callable[[], tuple[int, Signature] | None]] | None = None
        self._notes: dict[tuple[str, int | None], Note] = {}

    @property
    def collectives(self) -> int:
        return self.counted[0]

    @collectives.setter
    def collectives(self, count: int) -> None:
        self.counted[0] = count

    def open(self, name: Name, rank: int) -> None:
        """From now on other ranks can ask for it."""
        self.name, self.rank = name, rank
        OPEN[name] = self
        RECORDER.world(name)

    def note(self, operation: Operation) -> "Note | Count":
        """What notes, and counts, each call of this kind."""
        if OPEN.get(self.name) is not self:
            return Count(self)
        if operation.collective == "barrier":
            return Note(self, operation.collective)
        kind = operation.algorithm, operation.engine, operation.op, operation.dtype, operation.root
        return Note(self, operation.collective, kind, operation.count)

    def note_message(self, call: str, peer: int | None, nbytes: int) -> Note:
        """The same for one that is sent to a rank or comes from one, or from any (None)."""
        note = self._notes.get((call, peer))
        if note is None:
            note = self._notes[call, peer] = Note(self, call, (peer,), collective=0)
        note.set_count(nbytes)
        return note

    def count_anew(self) -> None:
        """The program begins: what was called until now was none of its. Collective."""
        self.collectives = 0
        RECORDER.forget(self.name)

    def close(self) -> None:
        """No call will be counted any more."""
        if self.name is not None:
            CLOSED[self.name] = OPEN.pop(self.name)


class Count:
    """In the place of a `Note`, where ranks are not those of a job."""

    __slots__ = ("tally",)

    def __init__(self, tally: Tally):
        self.tally = tally

    def begin(self) -> int:
        self.tally.counted[0] += 1
        return 0

    start = begin

    def end(self, at: int) -> None:
        pass


OPEN: dict[Name | None, Tally] = {}
CLOSED: dict[Name, Tally] = {}
_NUMBERS = count()  # of names: two threads may each be making a world


def stamp() -> tuple[object, ...]:
    """Another one whenever the process has got somewhere."""
    counts = [(tally.collectives, tally.begun, tally.ended) for tally in list(OPEN.values())]
    return len(CLOSED), counts, RECORDER.latest()


def new_name(rank: int) -> Name:
    """For one rank of a new world to tell the others; `rank` is its own in the job."""
    return rank, next(_NUMBERS)
