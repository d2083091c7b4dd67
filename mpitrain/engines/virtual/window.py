"""One-sided access to the memory of other virtual ranks: what is written arrives when its message would."""

from collections.abc import Callable
from itertools import count
from typing import Any

import numpy as np

from mpitrain.base.array import assign, namespace, to_host
from mpitrain.engines.buffers import flat
from mpitrain.engines.virtual.job import Job
from mpitrain.engines.virtual.messages import VirtualMessenger
from mpitrain.engines.virtual.rank import Rank, Request
from mpitrain.engines.window_checks import check_access, check_number, operation
from mpitrain.world import Array, Window


class VirtualWindow(Window):
    """Memory of every rank of a world. To put and to accumulate take the time of a message, to get that of two; the
    target's program does not take part."""

    def __init__(
        self, messenger: VirtualMessenger, name: Any, job: Job, memory: np.ndarray, barrier: Callable[[], None]
    ):
        self.local, self._barrier = memory, barrier
        self._messenger, self._name, self._job = messenger, name, job
        self._number = count()
        self._pending: dict[int, list[Request]] = {}
        self._job.windows[name, messenger.rank.number] = memory

    def _attend(self, duty: Callable[[], None]) -> None:
        self._job.duties[self._name, self._messenger.rank.number] = duty

    def _note_write(self, peer: int) -> None:
        """Let the peer do its duty, and wake those who watch its memory."""
        if (duty := self._job.duties.get((self._name, self._messenger.members[peer]))) is not None:
            duty()
        self._rank(peer).note_write()

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        self._write(flat("put", data, written=False), peer, offset, assign)

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        how = operation(op, self.local.dtype)
        self._write(
            flat("accumulate", data, written=False), peer, offset,
            lambda target, arrived: how.combine(target, to_host(arrived), out=target),
        )  # fmt: skip

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        array = flat("get", buffer)
        source, target = self._part(peer, offset, array), self._rank(peer)
        self._messenger.rank.kernel.task.looked[target] = target.written
        self._ask(peer, np.empty(0), lambda: source, array)

    def fetch_add(self, number: float, peer: int, offset: int = 0) -> Any:
        check_number(self.local.dtype, number)
        before, added = np.empty(1, self.local.dtype), np.array([number], self.local.dtype)
        target = self._part(peer, offset, added)

        def exchanged() -> np.ndarray:
            found = target.copy()
            target[...] = found + added
            self._note_write(peer)
            return found

        self._ask(peer, added, exchanged, before)
        self.flush(peer)
        return before[0].item()

    def _ask(self, peer: int, question: np.ndarray, answer: Callable[[], np.ndarray], array: np.ndarray) -> None:
        """A message there, and when it arrives another one back, into `array`."""
        there, back = self._message(peer, question), self._context()
        own, other = self._messenger.rank.number, self._messenger.members[peer]
        fabric = self._messenger.fabric
        self._pending.setdefault(peer, []).append(fabric.recv(own, other, back, array))
        there.then = lambda: fabric.send(other, own, back, answer())

    def flush(self, peer: int | None = None) -> None:
        peers = list(self._pending) if peer is None else [peer]
        self._messenger.wait([request for each in peers for request in self._pending.pop(each, ())])

    def free(self) -> None:
        self.flush()
        self.local = np.empty(0, self.local.dtype)
        self._barrier()  # the others may still reach this rank's
        self._job.windows.pop((self._name, self._messenger.rank.number), None)
        self._job.duties.pop((self._name, self._messenger.rank.number), None)

    def _write(self, array: np.ndarray, peer: int, offset: int, how: Callable[[np.ndarray, np.ndarray], Any]) -> None:
        target = self._part(peer, offset, array)
        arriving = self._message(peer, array)

        def write() -> None:
            how(target, arriving.array)
            self._note_write(peer)

        arriving.then = write
        self._pending.setdefault(peer, []).append(arriving)

    def _rank(self, peer: int) -> Rank:
        return self._job.ranks[self._messenger.members[peer]]

    def _message(self, peer: int, array: np.ndarray) -> Request:
        """A message that the target's port receives by itself; its arrival there."""
        fabric, own, other = self._messenger.fabric, self._messenger.rank.number, self._messenger.members[peer]
        context = self._context()
        arriving = fabric.recv(other, own, context, namespace(array).empty_like(array))
        arriving.rank = self._messenger.rank  # who waits for it
        fabric.send(own, other, context, array)
        return arriving

    def _context(self) -> Any:
        return (self._name, self._messenger.rank.number, next(self._number))

    def _part(self, peer: int, offset: int, array: np.ndarray) -> np.ndarray:
        offset = check_access(len(self._messenger.members), self.local.size, self.local.dtype, peer, offset, array)
        return self._job.windows[self._name, self._messenger.members[peer]][offset : offset + array.size]
