"""`multiprocessing` for virtual ranks: the threads of a pool work only while the things of their rank are in place.

A pool has threads that read its iterable, pickle tasks, unpickle results, call callbacks and start new workers. All of
this needs the main module, the environment and the random numbers of the rank that has made the pool. So such a thread
waits until that rank runs, and no other rank runs until the thread has done its piece. Between two ranks, the threads
that wait get a turn: a pool goes on while its rank waits for a message.
"""

import multiprocessing.context
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import wraps
from multiprocessing import spawn
from multiprocessing.pool import ApplyResult, MapResult, Pool
from multiprocessing.process import BaseProcess
from multiprocessing.queues import Queue
from multiprocessing.reduction import ForkingPickler
from threading import Thread
from typing import Any
from weakref import WeakKeyDictionary

from mpitrain.programs.process import Processes
from mpitrain.programs.spawned import Parent

LIBRARY_WORK = (
    (ForkingPickler, "dumps"),
    (ForkingPickler, "loads"),
    (BaseProcess, "__init__"),
    (BaseProcess, "start"),
    (BaseProcess, "close"),
)
"""What threads do for a rank, and what always ends."""

CALLBACKS = ((ApplyResult, "_set"), (MapResult, "_set"), (Future, "_invoke_callbacks"))
"""What runs the program's own code in threads. Like an iterable, that may wait for something that a rank does later."""

USES = ((Pool, "_check_running"), (ProcessPoolExecutor, "submit"), (Queue, "put"))
"""What gives work to the threads that an object has."""

POOL_MODULES = ("multiprocessing.pool", "multiprocessing.queues", "concurrent.futures.process")

PATIENCE = 2.0
"""Seconds that other ranks wait for a callback, or for an item of an iterable."""

SLOW = (
    "a multiprocessing pool of virtual rank {} has spent {:g} s in its iterable or in a callback; these now see the "
    "random numbers, environment and folder of any rank: give the pool a list, or run the program with mpirun"
)
SHARED = (
    "virtual ranks {} and {} use the same multiprocessing pool or queue, whose workers know only the first one's "
    "modules: make one on each rank"
)
MISSING = (
    "this Python has no {}, so a multiprocessing pool or queue may see the modules, random numbers and environment of "
    "another virtual rank: run the program with mpirun"
)


class Workers:
    """The threads and child processes of all ranks. Call `entering` in the place of that of the `processes`.

    `parent` describes a rank to the processes that it spawns.
    """

    def __init__(self, processes: Processes, parent: Callable[[int], Parent]):
        self._processes, self._parent, self._pid = processes, parent, os.getpid()
        self._main = threading.current_thread()
        self._owners = WeakKeyDictionary[Thread, int]()
        self._changed = threading.Condition()
        self.rank: int | None = None  # whose things are in place
        self._leaving = False
        self._waiting: set[Thread] = set()
        self._working: dict[Thread, bool] = {}  # and whether it runs the program's code
        self._slow: set[Thread] = set()
        self._next_turn = 0.0
        self._said: set[str] = set()
        self._missing: list[str] = []  # functions that `in_place` has not found

    def entering(self, rank: int) -> None:
        """Put the things of a rank in place. Before that, waiting threads get up to half of the real time."""
        if self._waiting and (began := time.monotonic()) >= self._next_turn:
            self._give_turns()
            self._next_turn = 2 * time.monotonic() - began
        self._enter(rank)

    def finish(self) -> None:
        """Wait for the tasks of the ranks' executors, as Python does at the end of a process."""
        with self._changed:
            owners = list(self._owners.items())
        for thread, rank in owners:
            if type(thread).__module__ == ProcessPoolExecutor.__module__ and thread.is_alive():
                self._enter(rank)
                if (executor := thread.executor_reference()) is not None:  # type: ignore[attr-defined]
                    executor.shutdown()
                thread.join()
        self._give_turns()

    def _give_turns(self) -> None:
        with self._changed:
            for thread in list(self._waiting):
                if thread in self._waiting and thread in self._owners:
                    self._enter(self._owners[thread])
                    while thread in self._waiting and thread not in self._working:
                        self._changed.wait()

    def _enter(self, rank: int) -> None:
        if rank == self.rank:
            return
        with self._changed:
            self._leaving = True
            while not self._changed.wait_for(lambda: not self._working, PATIENCE):
                for thread in [thread for thread, in_program in self._working.items() if in_program]:
                    del self._working[thread]
                    self._slow.add(thread)
                    self._say(SLOW, self.rank, PATIENCE)
            self._processes.entering(rank)
            self.rank, self._leaving = rank, False
            self._changed.notify_all()

    def _say(self, text: str, *values: object) -> None:
        if text not in self._said:
            self._said.add(text)
            print(f"mpitrain: {text.format(*values)}", file=sys.stderr)

    @contextmanager
    def _turn(self, in_program: bool) -> Iterator[None]:
        """In a thread of a rank: wait until the rank's things are in place, and keep them there."""
        thread = threading.current_thread()
        free = thread not in self._owners or thread in self._working or (in_program and thread in self._slow)
        if free or os.getpid() != self._pid:
            yield
            return
        with self._changed:
            self._waiting.add(thread)
            while thread in self._owners and (self._leaving or self._owners.get(thread) != self.rank):
                self._changed.wait()
            self._waiting.remove(thread)
            self._working[thread] = in_program
            self._changed.notify_all()
        try:
            yield
        finally:
            if os.getpid() == self._pid:
                with self._changed:
                    self._working.pop(thread, None)
                    self._changed.notify_all()

    def _current_owner(self) -> int | None:
        """Return the rank for which the calling thread works, if that is known."""
        thread = threading.current_thread()
        if os.getpid() != self._pid:
            return None
        return self.rank if thread is self._main else self._owners.get(thread)

    def _free_foreign(self, thread: Thread) -> int | None:
        """Let a thread of another rank run at any time, since the caller needs it. Return that rank."""
        owner = self._owners.get(thread)
        if owner is None or os.getpid() != self._pid or owner == self._current_owner():
            return None
        with self._changed:
            self._owners.pop(thread, None)
            self._changed.notify_all()
        return owner

    # What stands in for functions of the standard library. Each gets the original first.

    def _library_work(self, original: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        with self._turn(in_program=False):
            return original(*arguments, **keywords)

    def _callback(self, original: Callable[..., Any], /, *arguments: Any) -> Any:
        with self._turn(in_program=True):
            return original(*arguments)

    def _tasks(self, original: Callable[..., Iterator[Any]], /, *arguments: Any) -> Iterator[Any]:
        tasks = original(*arguments)
        return iter(lambda: self._callback(next, tasks, None), None)

    def _use(self, original: Callable[..., Any], used: object, /, *arguments: Any, **keywords: Any) -> Any:
        for thread in [value for value in vars(used).values() if isinstance(value, Thread)]:
            if (owner := self._free_foreign(thread)) is not None and self._current_owner() is not None:
                self._say(SHARED, owner, self._current_owner())
        return original(used, *arguments, **keywords)

    def _start(self, original: Callable[[Thread], None], thread: Thread, /) -> None:
        """Note the rank of a thread, unless another package starts it: that one may serve all ranks."""
        starter = sys._getframe(2).f_globals.get("__name__")
        owner = self._current_owner()
        if self._missing and starter in POOL_MODULES:
            self._say(MISSING, ", ".join(self._missing))
        if owner is not None and (starter in POOL_MODULES or starter in self._processes.now.modules):
            with self._changed:
                self._owners[thread] = owner
        original(thread)

    def _join(self, original: Callable[..., None], thread: Thread, /, *arguments: Any, **keywords: Any) -> None:
        self._free_foreign(thread)  # the garbage collector may end a pool while any rank runs
        original(thread, *arguments, **keywords)

    def _preparation(self, original: Callable[[str], dict[str, Any]], name: str, /) -> dict[str, Any]:
        return original(name) | ({} if self.rank is None else {"virtual_rank": self._parent(self.rank)})

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Replace the functions of the standard library, while this lasts.

        Some are private, and this Python may lack them. Only a program with a pool or a queue is then warned.
        """
        replacements: list[tuple[Any, str, Callable[..., Any]]] = [
            *((owner, name, self._library_work) for owner, name in LIBRARY_WORK),
            *((owner, name, self._callback) for owner, name in CALLBACKS),
            *((owner, name, self._use) for owner, name in USES),
            (Pool, "_guarded_task_generation", self._tasks),
            (Thread, "start", self._start),
            (Thread, "join", self._join),
            (spawn, "get_preparation_data", self._preparation),
            (multiprocessing.context.ForkServerProcess, "_Popen", _spawn_instead),
        ]
        with ExitStack() as at_the_end:
            for owner, name, replacement in replacements:
                if name not in vars(owner):
                    self._missing.append(f"{owner.__name__}.{name}")
                    continue
                at_the_end.callback(setattr, owner, name, vars(owner)[name])
                setattr(owner, name, _replaced(vars(owner)[name], replacement))
            try:
                yield
            finally:
                if os.getpid() == self._pid:
                    with self._changed:
                        self._owners.clear()
                        self._changed.notify_all()


def _spawn_instead(_: Callable[..., Any], process: BaseProcess) -> Any:
    """Spawn what a fork server would start: it would give every child the environment of the first rank."""
    return multiprocessing.context.SpawnProcess._Popen(process)


def _replaced(original: Any, replacement: Callable[..., Any]) -> Any:
    """Return a function or method of the same kind as `original`, which calls `replacement` with it."""
    if isinstance(original, classmethod | staticmethod):
        return type(original)(_replaced(original.__func__, replacement))

    @wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        return replacement(original, *arguments, **keywords)

    return call
