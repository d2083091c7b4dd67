"""A keeper holds snapshots in its memory, from one attempt of a job to the next. Each host has one (host_keeper.py).

Files in /dev/shm or /tmp would outlive a job that is killed, and systemd or SLURM may remove them while it runs.

It serves its files by TCP. So a rank reads only the ranges that it needs, also from hosts that now have no ranks, or
those of another trial. After the handshake, each request and each answer is a line of JSON:

    put NAME BYTES ATTEMPT KEPT COPY_TO, the bytes     once both have them: their CRC-32, and the CPU time; or an error
    get NAME START STOP CHECKSUM                       the number of bytes, and these; null if it has no such file

A NAME is a run, a snapshot of it, and a part of that. To put a part drops all other snapshots of the run, but the one
that is KEPT. Needs nothing but Python.
"""

import json
import mmap
import socket
import threading
import time
import zlib
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import cached_property
from io import BufferedReader
from typing import Any, NamedTuple, Self

from mpitrain.launch.handshake import Address, connect
from mpitrain.launch.listener import Listener
from mpitrain.launch.times import TIMES

LONGEST = 1 << 14
"""The most bytes in the line of a request."""


class Name(NamedTuple):
    """The name of a file. Notes, which belong to no snapshot, have "" for that."""

    run: str
    snapshot: str
    part: str


class KeeperConnection:
    """Lines of JSON and bytes, over a socket. All methods raise `OSError` if the other end is gone or silent."""

    def __init__(self, connected: socket.socket):
        self.socket = connected
        connected.settimeout(TIMES.request)
        self.incoming: BufferedReader = connected.makefile("rb")

    @classmethod
    def to(cls, keeper: Address, key: str) -> Self:
        """Connect to a keeper."""
        return cls(connect(keeper, key))

    def send(self, value: Any, content: Iterable[bytes | memoryview] = ()) -> None:
        """Send a line, and then the `content`."""
        self.socket.sendall(f"{json.dumps(value)}\n".encode(), socket.MSG_NOSIGNAL)
        for part in (memoryview(one) for one in content):
            while part:  # the time limit of `sendall` is for all bytes together
                part = part[self.socket.send(part, socket.MSG_NOSIGNAL) :]

    def receive(self, longest: int = -1) -> Any:
        """Return the value in the next line."""
        if not (line := self.incoming.readline(longest)).endswith(b"\n"):
            raise ConnectionError("the connection was closed")
        return json.loads(line)

    def receive_into(self, buffer: Any) -> None:
        """Fill a `buffer` with the next bytes."""
        if self.incoming.readinto(buffer) != len(buffer):
            raise ConnectionError("the connection was closed")

    def start_put(
        self, name: Name, nbytes: int, content: Iterable[bytes | memoryview], attempt: int, kept: str = "",
        copy_to: Address | None = None,
    ) -> None:  # fmt: skip
        """Send a file of so many bytes. Call `finish_put` next."""
        self.send(["put", name, nbytes, attempt, kept, copy_to], content)

    def finish_put(self, patience: float | None = TIMES.request) -> tuple[int, float]:
        """Wait until the keeper has the file, and so has the one that is to get a copy.

        Return the CRC-32 of the file, and the seconds of CPU time that both have spent.
        """
        self.socket.settimeout(patience)
        answer = self.receive()
        self.socket.settimeout(TIMES.request)
        if isinstance(answer, str):
            raise OSError(answer)
        return answer[0], answer[1]

    def get(self, name: Name, start: int = 0, stop: int | None = None, checksum: int | None = None) -> bytearray | None:
        """Return a range of a file; None if the keeper has no such file, or its CRC-32 is not the `checksum`."""
        self.send(["get", name, start, stop, checksum])
        if (nbytes := self.receive()) is None:
            return None
        self.receive_into(content := bytearray(nbytes))
        return content

    def close(self) -> None:
        """Hang up."""
        self.incoming.close()
        self.socket.close()


class KeptFile:
    """The bytes of a file. They have pages of their own, which go back to the system with it."""

    def __init__(self, nbytes: int):
        flags = mmap.MAP_PRIVATE | mmap.MAP_POPULATE
        self.content = memoryview(mmap.mmap(-1, nbytes, flags) if nbytes else bytearray())

    @cached_property
    def checksum(self) -> int:
        """The CRC-32 of the content when it is first read. A copy that was damaged in memory then has another one."""
        return zlib.crc32(self.content)


class Keeper:
    """Holds files, and serves them to callers who know the `key`, in threads. Only with `other_hosts` beyond this one.

    `attempt` is the newest that it has heard of. Ranks of earlier ones cannot put files.
    """

    def __init__(self, key: str, other_hosts: bool, interface: str = ""):
        self.key, self.attempt = key, 0
        self._listener = Listener(key, other_hosts, self._admit, threading.active_count, interface)
        self.address = self._listener.address
        self._files: dict[Name, KeptFile] = {}
        self._lock = threading.Lock()
        self._listener.serve_in_thread()

    def close(self) -> None:
        """Stop listening."""
        self._listener.close()

    def _admit(self, connected: socket.socket) -> None:
        try:
            threading.Thread(target=self._serve, args=(connected,), daemon=True).start()
        except RuntimeError:  # no thread is left for now
            connected.close()

    def _serve(self, connected: socket.socket) -> None:
        caller, is_kept = KeeperConnection(connected), False
        with suppress(OSError, ValueError, TypeError):
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # ends this thread if the caller is lost
            connected.settimeout(None)
            while not is_kept:
                is_kept = self._answer(caller, caller.receive(LONGEST))
        if not is_kept:
            caller.close()

    def _answer(self, caller: KeeperConnection, request: Sequence[Any]) -> bool:
        """Answer one request. Return True if the connection has another use from now on."""
        verb, name, *arguments = request
        (self._put if verb == "put" else self._get)(caller, Name(*name), *arguments)
        return False

    def _get(self, caller: KeeperConnection, name: Name, start: int, stop: int | None, checksum: int | None) -> None:
        file = self._files.get(name)
        if file is None or (checksum is not None and checksum != file.checksum):
            return caller.send(None)
        caller.send(len(content := file.content[start:stop]), [content])

    def _put(self, caller: KeeperConnection, name: Name, nbytes: int, attempt: int, kept: str, copy_to: Any) -> None:
        began = time.thread_time()
        with self._lock:
            self._refuse_earlier(attempt)
            for other in [one for one in self._files if one.run == name.run]:
                if other.snapshot not in (name.snapshot, kept):
                    del self._files[other]
        caller.receive_into((file := KeptFile(nbytes)).content)
        with self._lock:
            self._refuse_earlier(attempt)
            self._files[name] = file
        if copy_to is None:
            return caller.send([zlib.crc32(file.content), time.thread_time() - began])
        try:
            with closing(KeeperConnection.to(Address(*copy_to), self.key)) as other_host:
                other_host.start_put(name, nbytes, [file.content], attempt, kept)
                checksum, seconds = other_host.finish_put()
        except OSError as error:
            return caller.send(f"no copy for host {copy_to[0]}: {error}")
        caller.send([checksum, seconds + time.thread_time() - began])

    def _refuse_earlier(self, attempt: int) -> None:
        if attempt < self.attempt:
            raise ValueError(f"attempt {attempt} is over")
        self.attempt = attempt
