"""A thread for a task, in the place of a greenlet: PyTorch and JAX keep much of their state for each thread.

That is `autocast`, `inference_mode`, the default device, all modes, a running `backward`, and whatever they will add.
Only the hub or one task runs at a time, so one seed still gives one run. A switch costs more than a greenlet's, and the
system limits the number of threads. So a task gets one only if the program has loaded such a library, or is going to.

A greenlet cannot move to a thread later. If PyTorch comes unannounced, the ranks may wait only outside its modes.
"""

import _signal  # type: ignore[import-not-found]
import ctypes
import linecache
import os
import re
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from functools import cache, cached_property, partial
from importlib.util import find_spec
from queue import SimpleQueue
from types import FrameType
from typing import Any

from mpitrain.base.process.ownership import Owner, owner_of
from mpitrain.engines.watch.stacks import outwards
from mpitrain.errors import UsageError

LIBRARIES = ("torch", "jax")
"""The packages for which tasks get threads."""

_IMPORT = re.compile(rf"^\s*(?:from |import (?:.*, *)?)({'|'.join(LIBRARIES)})\b", re.MULTILINE)

_OF_THREAD: dict[tuple[int, int], "TaskThread"] = {}
"""By the ids of the process and of the thread: in a forked child, the same thread is the main one."""


class TaskThread:
    """A thread with the methods of a greenlet. `moved` is called with the id of each thread that gets the turn."""

    def __init__(self, function: Callable[[], Any], moved: Callable[[int], None]):
        self.dead = False
        self._moved = moved
        self._to_task = SimpleQueue[type[BaseException] | None]()
        self._to_hub = SimpleQueue[Callable[[], Any] | None]()
        self._import_locks: dict[str, Any] = {}
        self._outcome = Future[None]()
        _adapt_python()
        thread = threading.Thread(target=self._run, args=(function, threading.current_thread()), daemon=True)
        try:
            thread.start()
        except RuntimeError:
            raise UsageError(
                "virtual ranks with PyTorch or JAX need a thread each, and the system allows no more: expected fewer "
                "ranks, or real ones by mpitrain run"
            ) from None
        self._ident = thread.ident or 0

    @property
    def gr_frame(self) -> FrameType | None:
        """The frame in which the task waits."""
        return sys._current_frames().get(self._ident)

    def throw(self, error: type[BaseException] | None = None) -> None:
        """Let the task run until it waits or ends. An `error` is raised where it has waited."""
        # Each rank imports its own copy of a module, and may wait for the others in the middle of it.
        imports = vars(sys.modules["_frozen_importlib"])
        outside = imports["_module_locks"]
        imports["_module_locks"] = self._import_locks
        self._moved(self._ident)
        self._to_task.put(error)
        try:
            while (call := self._listen()) is not None:
                call()
        finally:
            imports["_module_locks"] = outside
            self._moved(threading.get_ident())
        if self.dead:
            self._outcome.result()

    switch = throw

    def pause(self) -> None:
        """Give the hub the turn, and wait for the next one. Only the task calls this."""
        self._to_hub.put(None)
        if (error := self._to_task.get()) is not None:
            raise error

    def call_in_hub(self, call: Callable[[], Any]) -> Any:
        """Let the hub's thread make a call for the task, and return its result."""
        answer = Future[Any]()
        self._to_hub.put(partial(_fulfil, answer, call))
        return answer.result()

    def _listen(self) -> Callable[[], Any] | None:
        """Wait for the task. If the handler of a signal raises an error meanwhile, as for Ctrl-C, raise it there."""
        try:
            return self._to_hub.get()
        except BaseException as error:
            maker = type("Maker", (BaseException,), {"__new__": lambda _, made=error: made})  # C takes only a class
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._ident), ctypes.py_object(maker))
        return self._to_hub.get()

    def _run(self, function: Callable[[], Any], hub: threading.Thread) -> None:
        # To Python's `threading` a rank stays the main thread: asyncio asks, and new threads would be daemons.
        vars(threading)["_active"][threading.get_ident()] = hub
        _OF_THREAD[key := (os.getpid(), threading.get_ident())] = self
        self._to_task.get()
        if (torch := sys.modules.get("torch._C")) is not None:
            torch.get_num_threads()  # only this gives the BLAS of a new thread the number that the program has set
        _fulfil(self._outcome, function)
        del _OF_THREAD[key]
        self.dead = True
        self._to_hub.put(None)


def _fulfil(future: Future[Any], call: Callable[[], Any]) -> None:
    """Give a `future` the result of a call, or its error."""
    try:
        future.set_result(call())
    except BaseException as error:
        future.set_exception(error)


@cache
def _adapt_python() -> None:
    """Let tasks set handlers of signals, as only the main thread may, and wait within a `cached_property`."""

    def forward(function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        call = partial(function, *arguments, **keywords)
        own = _OF_THREAD.get((os.getpid(), threading.get_ident()))
        return call() if own is None else own.call_in_hub(call)

    _signal.signal = partial(forward, _signal.signal)
    signal.set_wakeup_fd = partial(forward, signal.set_wakeup_fd)
    if sys.version_info < (3, 12):  # which has dropped this lock, too: all objects of a class share it
        cached_property.lock = property(lambda _: nullcontext(), lambda *_: None)  # type: ignore[attr-defined]


def is_library_announced() -> bool:
    """Return whether a user's file among the callers has an import of one of the `LIBRARIES`, in any function."""
    return any(_has_import(frame.f_code.co_filename) for frame in outwards(sys._getframe()))


@cache
def _has_import(path: str) -> bool:
    names = _IMPORT.findall("".join(linecache.getlines(path))) if owner_of(path) is Owner.USER else []
    return any(name in sys.modules or find_spec(name) for name in names)


def resume_in_shared_thread(torch: Any, records: bool) -> None:
    """Let a rank on a greenlet record gradients as it did before. Raise `UsageError` if any rank has left a mode on."""
    if _modes(torch) != _plain_modes(torch):
        raise UsageError(
            "a virtual rank communicates within autocast, backward or another mode of PyTorch, which was imported "
            "after the ranks had started: import torch at the top of the script, or use mpitrain run"
        )
    torch._set_grad_enabled(records)


def _modes(torch: Any) -> tuple[Any, ...]:
    """Return the modes of this thread. Most of them, such as `autocast`, show in the keys of the dispatcher."""
    keys = torch._dispatch_tls_local_include_set(), torch._dispatch_tls_local_exclude_set()
    has_hooks = hasattr(torch._autograd, "_top_saved_tensors_default_hooks")
    hooks = torch._autograd._top_saved_tensors_default_hooks(True) if has_hooks else None
    return *keys, torch._len_torch_function_stack(), torch._current_graph_task_id(), hooks


@cache
def _plain_modes(torch: Any) -> tuple[Any, ...]:
    """Return the modes of a new thread."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(_modes, torch).result()
