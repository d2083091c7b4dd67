"""What the operating system keeps for a process, and hands to its children, for each virtual rank.

The environment, the current folder and the standard streams are really changed when another rank runs, if it has
others. So C libraries and child processes find them, too.
"""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from typing import Any

STREAMS = (0, 1, 2)

THREADS = "virtual ranks have threads and folders of their own, but a thread finds any rank's: give it absolute paths"


@dataclass
class System:
    """One rank's part: its environment, descriptors of its folder and of its standard streams, and its umask."""

    environment: dict[bytes, bytes]
    folder: int
    streams: dict[int, int]
    umask: int


class Systems:
    """The parts of all ranks, and of whoever has started them. As under mpirun, only rank 0 has standard input."""

    def __init__(self, ranks: int):
        self._opened: list[int] = []
        environment: Any = os.environ
        streams = {}
        for number in STREAMS:
            with suppress(OSError):  # it may be closed
                streams[number] = self._kept(os.dup(number))
        os.umask(umask := os.umask(0o077))
        self.now = self.outside = System(environment._data, self._folder(), streams, umask)
        nothing = {0: self._kept(os.open(os.devnull, os.O_RDONLY))} if 0 in streams else {}
        self.of_ranks = [
            System(dict(self.now.environment), self.now.folder, streams | nothing if rank else dict(streams), umask)
            for rank in range(ranks)
        ]
        self._common = len(self._opened)
        self._dup2, self._fchdir, self._umask = os.dup2, os.fchdir, os.umask
        self._threads = threading.active_count()

    def _kept(self, descriptor: int) -> int:
        self._opened.append(descriptor)
        return descriptor

    def _folder(self) -> int:
        """Return a descriptor of the current folder, which stays right if that is renamed or deleted."""
        return self._kept(os.open(".", os.O_PATH))

    def _close(self, descriptor: int) -> None:
        """Close a descriptor that a rank has replaced, unless it is one that all have started with."""
        if descriptor in self._opened[self._common :]:
            self._opened.remove(descriptor)
            os.close(descriptor)

    def enter(self, entered: System) -> None:
        """Change whatever differs from the part of the rank that has run until now."""
        left, self.now = self.now, entered
        vars(os.environ)["_data"] = vars(os.environb)["_data"] = entered.environment
        if entered.environment != left.environment:
            for name in left.environment.keys() - entered.environment.keys():
                os.unsetenv(name)
            for name, value in entered.environment.items() - left.environment.items():
                os.putenv(name, value)
        if entered.folder != left.folder:
            self._fchdir(entered.folder)
            if len(set(threading.enumerate())) > self._threads:  # those of ranks are listed as the main one
                self._threads = sys.maxsize  # once is enough
                print(f"mpitrain: {THREADS}", file=sys.stderr)
        if entered.umask != left.umask:
            self._umask(entered.umask)
        for number, descriptor in entered.streams.items():
            if descriptor != left.streams[number]:
                if stream := (None, sys.__stdout__, sys.__stderr__)[number]:
                    stream.flush()
                self._dup2(descriptor, number)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Note each change of a rank's folder or streams, while this lasts."""
        before = {name: getattr(os, name) for name in ("chdir", "fchdir", "dup2", "umask")}
        vars(os).update(chdir=self._moving(os.chdir), fchdir=self._moving(os.fchdir), dup2=self._redirect)
        vars(os).update(umask=self._set_umask)
        try:
            yield
        finally:
            vars(os).update(before)
            self.enter(self.outside)
            for descriptor in self._opened:
                os.close(descriptor)

    def _moving(self, change: Callable[..., None]) -> Callable[..., None]:
        @wraps(change)
        def move(*arguments: Any, **keywords: Any) -> None:
            change(*arguments, **keywords)
            self._close(self.now.folder)
            self.now.folder = self._folder()

        return move

    def _set_umask(self, mask: int, /) -> int:
        self.now.umask = mask
        return self._umask(mask)

    def _redirect(self, fd: int, fd2: int, inheritable: bool = True) -> int:
        found = self._dup2(fd, fd2, inheritable)
        if fd2 in self.now.streams:
            self._close(self.now.streams[fd2])
            self.now.streams[fd2] = self._kept(os.dup(fd2))
        return found
