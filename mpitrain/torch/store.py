"""PyTorch's store of keys, over MPI: it has no port and no file, so only the job's ranks reach it.

Rank 0 has the entries, and the ranks send it their calls. It answers while it is in a call of the store itself.
Else its watch does, also after its program has ended. Our own groups use the store only for `monitored_barrier`; those
of NCCL and gloo exchange their addresses in it.
"""

import itertools
import json
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import wraps
from typing import Any, NamedTuple

import torch.distributed as dist

from mpitrain.base.process.children import disable, in_children
from mpitrain.engines.mpi.mailbox import Mailbox
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.watchdog import SERVICES
from mpitrain.torch.engine import ENGINE

HAS_QUEUES = hasattr(dist.Store, "queue_len")
PAUSE = 1e-4
"""Seconds between two looks for messages. They grow to a hundred times as many in a long wait."""


BY_DETOUR = b"mpitrain calls "
"""Begins the expected value of a `compare_set` that stands for another call; see `add_queues_and_list_keys`."""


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
        if isinstance(expected, bytes) and expected.startswith(BY_DETOUR):
            return self._call_by_detour(expected.removeprefix(BY_DETOUR).decode(), key, desired)
        return self._call("compare_set", key, expected, desired)

    def _call_by_detour(self, method: str, key: str, value: bytes | str) -> bytes:
        """Make a call that has come through a `PrefixStore`. For `list_keys`, the `key` is the prefix."""
        if method == "list_keys":
            return json.dumps([one.removeprefix(key) for one in self.list_keys() if one.startswith(key)]).encode()
        if method == "queue_push":
            self.queue_push(key, value)
            return b""
        if method == "queue_len":
            return b"%d" % self.queue_len(key)
        return self.queue_pop(key, block=bool(value))

    def list_keys(self) -> Any:
        return self._call("list_keys")

    def queue_push(self, key: str, value: bytes | str) -> None:
        self._call("queue_push", key, value)

    def queue_len(self, key: str) -> Any:
        return self._call("queue_len", key)

    def queue_pop(self, key: str, block: bool = True) -> Any:
        while (value := self._call("take", key)) is None:
            if not block:
                raise dist.QueueEmptyError("queue is empty")
            self.wait([key])  # another rank may then be faster
        return value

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
            self._call("wait", key, timeout=self.timeout if timeout is None else timeout)

    def _call(self, method: str, *arguments: Any, timeout: timedelta = dist.default_pg_timeout) -> Any:
        """Let rank 0 make a call, and return its result. A timeout of 0 means none, as in PyTorch."""
        number, began = next(self._numbers), time.monotonic()
        limit = timeout.total_seconds()
        self._mailbox.post(StoreCall(number, method, arguments), 0)
        while number not in self._answers:
            waited = time.monotonic() - began
            is_late = 0 < limit < waited
            if is_late and method in ("get", "wait"):
                is_late = not self._call("is_due", method, *arguments)  # else the answer is on its way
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
        """Make a rank's call and send the result. Put off a `get` or a `wait` until its key is there."""
        if call.method in ("get", "wait") and not self._is_due(call.method, call.arguments[0]):
            return self._waiting.setdefault(call.arguments[0], []).append((peer, call))
        try:
            own: dict[str, Any] = {"wait": lambda key: True, "take": self._take, "is_due": self._is_due}
            result = (own.get(call.method) or getattr(self._entries, call.method))(*call.arguments)
        except (RuntimeError, TypeError, ValueError) as error:
            result = dist.DistStoreError(f"store.{call.method}{list(call.arguments[:1])}: {error}")
        self._mailbox.post({call.number: result}, peer)
        if peer:
            self._busy_until = time.monotonic() + 20 * PAUSE
        if call.method in ("set", "append", "add", "compare_set", "queue_push"):
            for waiting in self._waiting.pop(call.arguments[0], ()):
                self._answer(*waiting)

    def _is_due(self, method: str, key: str) -> bool:
        """Return whether a `get` or a `wait` can be answered. A queue ends a wait, but has no value to get."""
        is_queue = HAS_QUEUES and method == "get" and self._entries.queue_len(key) > 0
        return self._entries.check([key]) and not is_queue

    def _take(self, key: str) -> bytes | None:
        """Remove and return the first value of a queue; None if it is empty."""
        return self._entries.queue_pop(key, False) if self._entries.queue_len(key) else None


def add_queues_and_list_keys() -> None:
    """Let a `PrefixStore` around a `JobStore` pass on these methods, which PyTorch does not do for stores in Python.

    Only the `PrefixStore` knows its prefix. So the call goes as a `compare_set`, to whose key it adds that.
    """
    by_detour: dict[str, Callable[..., Any]] = {
        "list_keys": lambda call: json.loads(call("", b"")),
        "queue_push": lambda call, key, value: call(key, value) or None,
        "queue_len": lambda call, key: int(call(key, b"")),
        "queue_pop": lambda call, key, block=True: call(key, b"block" if block else b""),
    }

    def with_detour(name: str, usual: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(usual)
        def method(store: dist.PrefixStore, *arguments: Any, **keywords: Any) -> Any:
            def call(key: str, value: bytes | str) -> bytes:
                return store.compare_set(key, BY_DETOUR + name.encode(), value)

            if isinstance(store._underlying_non_prefix_store, JobStore):
                return by_detour[name](call, *arguments, **keywords)
            return usual(store, *arguments, **keywords)

        return method

    for name in (name for name in by_detour if hasattr(dist.Store, name)):
        setattr(dist.PrefixStore, name, with_detour(name, getattr(dist.Store, name)))
