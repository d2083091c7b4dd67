"""PyTorch's store of keys, over MPI: it has no port and no file, so only the job's ranks reach it.

Rank 0 has the entries, and the ranks send it their calls. It answers while it is in a call of the store itself.
Else its watch does, also after its program has ended. Our own groups use the store only for `monitored_barrier`; those
of NCCL and gloo exchange their addresses in it.
"""

import itertools
import threading
import time
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from mpitrain.base.process.children import disable, in_children
from mpitrain.engines.mpi.mailbox import Mailbox
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.watchdog import SERVICES
from mpitrain.torch.engine import ENGINE

PAUSE = 1e-4
"""Seconds between two looks for messages. They grow to a hundred times as many in a long wait."""


class StoreCall(NamedTuple):
    """A method of a store with its arguments. The answer has the same `number`."""

    number: int
    method: str
    arguments: tuple[Any, ...]


class JobStore(dist.Store):
    """The store of all ranks of the job, for any thread. Collective to make."""

    def __init__(self) -> None:
        super().__init__()
        self._mailbox, self._lock = Mailbox(MPI.Intracomm(MPI.COMM_WORLD).Dup()), threading.Lock()
        self._numbers = itertools.count()
        self._answers: dict[int, Any] = {}
        self._entries = dist.HashStore()
        self._waiting: dict[str, list[tuple[int, StoreCall]]] = {}  # by the key that is missing
        self._busy_until = 0.0
        SERVICES.append(lambda waited: self._serve())
        in_children(self, lambda store: disable(store, ["_call"]))

    def set(self, key: str, value: bytes | str) -> None:
        self._call("set", key, value)

    def append(self, key: str, value: bytes | str) -> None:
        self._call("append", key, value)

    def get(self, key: str) -> Any:
        return self._call("get", key, timeout=self.timeout)

    def add(self, key: str, value: int) -> Any:
        return self._call("add", key, value)

    def compare_set(self, key: str, expected: bytes | str, desired: bytes | str) -> Any:
        return self._call("compare_set", key, expected, desired)

    def check(self, keys: list[str]) -> Any:
        return self._call("check", keys)

    def delete_key(self, key: str) -> Any:
        return self._call("delete_key", key)

    def num_keys(self) -> Any:
        return self._call("num_keys")

    deleteKey, getNumKeys = delete_key, num_keys  # the names that PyTorch's C++ looks for

    def clone(self) -> "JobStore":
        return self

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self._call("get", key, timeout=self.timeout if timeout is None else timeout)

    def _call(self, method: str, *arguments: Any, timeout: timedelta = dist.default_pg_timeout) -> Any:
        """Let rank 0 make a call, and return its result. A timeout of 0 means none, as in PyTorch."""
        number, began = next(self._numbers), time.monotonic()
        limit = timeout.total_seconds()
        self._mailbox.post(StoreCall(number, method, arguments), 0)
        while number not in self._answers:
            waited = time.monotonic() - began
            is_late = 0 < limit < waited and not (method == "get" and self.check([*arguments]))  # else it is on its way
            if is_late or ENGINE.stopped:
                why = ENGINE.stopped or f"wait timeout after {limit:g} seconds"
                raise dist.DistStoreError(f"store.{method}{list(arguments[:1])}: {why}")
            time.sleep(min(PAUSE + waited / 10, 100 * PAUSE))
            self._serve()
        if isinstance(answer := self._answers.pop(number), Exception):
            raise answer
        return answer

    def _serve(self) -> None:
        """Take answers and answer calls. Stay a while if calls come in, since one is mostly followed by another."""
        for _ in range(100):
            with self._lock:
                for peer, message in self._mailbox.collect():
                    if isinstance(message, StoreCall):
                        self._answer(peer, message)
                    else:
                        self._answers.update(message)
            if time.monotonic() > self._busy_until:
                return
            time.sleep(PAUSE)

    def _answer(self, peer: int, call: StoreCall) -> None:
        """Make a rank's call and send the result. Put off a `get` until its key is there."""
        if call.method == "get" and not self._entries.check(call.arguments):
            return self._waiting.setdefault(call.arguments[0], []).append((peer, call))
        try:
            result = getattr(self._entries, call.method)(*call.arguments)
        except (RuntimeError, TypeError, ValueError) as error:
            result = dist.DistStoreError(f"store.{call.method}{list(call.arguments[:1])}: {error}")
        self._mailbox.post({call.number: result}, peer)
        if peer:
            self._busy_until = time.monotonic() + 20 * PAUSE
        if call.method in ("set", "append", "add", "compare_set"):
            for waiting in self._waiting.pop(call.arguments[0], ()):
                self._answer(*waiting)
