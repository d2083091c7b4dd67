"""Numbers that ranks draw from counters: to share out work, and to take turns."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from mpitrain.world import World

HALF = 1 << 32
"""A counter may hold two numbers: tickets are drawn from the lower half, and the upper one says who is next."""


class Counters:
    """So many whole numbers at each rank, 0 at first, which all reach. Collective to make and to close."""

    def __init__(self, world: World, count: int = 1):
        self.world, self.window = world, world.window(count, np.int64)
        self._found = np.empty(1, np.int64)
        world.barrier()

    def add(self, peer: int, number: int = 1, place: int = 0) -> int:
        """Gives what it was before."""
        return int(self.window.fetch_add(number, peer, place))

    def read(self, peer: int, place: int = 0) -> int:
        self.window.get(self._found, peer, place)
        self.window.flush(peer)
        return int(self._found[0])

    def write(self, peer: int, number: int, place: int = 0) -> None:
        self._found[0] = number
        self.window.put(self._found, peer, place)
        self.window.flush(peer)

    def close(self) -> None:
        self.world.barrier()
        self.window.free()


class Locks(Counters):
    """One for each rank's memory. Who wants it draws a ticket there, and waits until the upper half says that it is
    served."""

    @contextmanager
    def taken(self, peer: int) -> Iterator[None]:
        """While it lasts. After an error it stays taken: the job ends."""
        served, ticket = divmod(self.add(peer), HALF)
        if served != ticket:
            self.world.until(lambda: self.read(peer) // HALF == ticket)
        yield
        self.add(peer, HALF)


class WorkQueue(Counters):
    """The batches of a run, for whoever is free: ticket t is what rank t % p would have in step t // p. The upper half
    says whether it is closed."""

    def take(self, end: int) -> int | None:
        """The next ticket; None if there is none left before `end`, or the queue is closed: then all ranks `meet`."""
        shut, ticket = divmod(self.add(0), HALF)
        return None if shut or ticket >= end else ticket

    def shut(self) -> None:
        """Nobody gets another ticket before all have met."""
        self.add(0, HALF)

    def meet(self, end: int) -> int:
        """How many tickets were taken before this meeting; the queue is open again. Collective."""
        self.world.barrier()
        taken = min(self.read(0) % HALF - self.world.size, end)  # each was refused one
        self.world.barrier()
        self.begin(taken)
        return taken

    def begin(self, taken: int) -> None:
        """So many are taken already. Collective."""
        if self.world.rank == 0:
            self.window.local[0] = taken
            self.window.flush()
        self.world.barrier()
