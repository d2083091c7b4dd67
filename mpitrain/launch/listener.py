"""The TCP ports of a job: where they listen, and the listener's half of the handshake (handshake.py).

A caller that has not proved the key is a *stranger*. It gets no thread, a few bytes of memory, and a limited time.
"""

import ctypes
import errno
import hmac
import ipaddress
import os
import random
import re
import resource
import selectors
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial

from mpitrain.errors import UsageError
from mpitrain.launch.handshake import NONCE, PROOF, Address, network_stack, proof
from mpitrain.launch.times import TIMES

PORTS, INTERFACE = "MPITRAIN_PORTS", "MPITRAIN_INTERFACE"
"""The variables by which a site sets the range of all ports, and the interface of the keepers."""

BACKLOG = 65535
"""How many calls may wait to be accepted. The kernel lowers this to net.core.somaxconn."""

ACCEPTED = 64
"""How many calls are accepted at one wake-up."""

SPARE_FILES = 24
"""How many of the files that a process may open are not given to callers."""

OUT_OF_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


@cache
def users_file_limits() -> tuple[int, int]:
    """Return the limits of open files as they were before the first listener has raised them."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)


@dataclass
class Stranger:
    """A caller in its handshake: the tick of its call, and the nonces and the proof as far as they are there."""

    since: int
    exchanged: bytes = b""


class Listener:
    """A port that gives `admit` each connection on which the `key` was proved.

    Args:
        key: The secret.
        other_hosts: Whether to listen beyond the loopback address.
        admit: Takes a connection, which does not block.
        admitted: Returns how many of these are open.
        interface: The name of the only interface on which to listen; "" for all.

    Attributes:
        selector: What `serve` waits for. The data of each entry is a function without arguments.
        is_paused: Whether calls wait now for lack of files.
        was_full: Whether they ever had to.
    """

    def __init__(
        self,
        key: str,
        other_hosts: bool,
        admit: Callable[[socket.socket], object],
        admitted: Callable[[], int] = int,
        interface: str = "",
    ):
        self._key = key
        self._admit = admit
        self._admitted = admitted
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (users_file_limits()[1],) * 2)
        self._server, addresses = _listen(other_hosts, interface)
        self._server.setblocking(False)
        identity = network_stack() + os.urandom(8).hex()
        self.address = Address(socket.gethostname(), self._server.getsockname()[1], addresses, identity)
        self.strangers = OrderedDict[socket.socket, Stranger]()  # the oldest first
        self.is_paused = self.was_full = False
        self.selector = selectors.DefaultSelector()
        self.selector.register(self._server, selectors.EVENT_READ, self._accept)
        self._now = 0
        self._thread: threading.Thread | None = None

    def serve(self, seconds: float) -> None:
        """Wait up to so many seconds for the `selector`, and take in what has arrived."""
        for entry, _ in self.selector.select(seconds):
            entry.data()

    def tick(self) -> None:
        """Let a second pass, and hang up on the strangers whose time is over."""
        self._now += 1
        limit = TIMES.crowded_stranger if self.is_paused else TIMES.stranger
        while self.strangers and next(iter(self.strangers.values())).since + limit < self._now:
            self._forget(next(iter(self.strangers))).close()

    def serve_in_thread(self) -> None:
        """Call `serve` and `tick` in a thread, until `close`."""

        def work() -> None:
            next_tick = time.monotonic() + 1
            while self._thread is not None:
                self.serve(1)
                if time.monotonic() > next_tick:
                    next_tick = time.monotonic() + 1
                    self.tick()
                    self.resume()

        self._thread = threading.Thread(target=work, name="mpitrain listener", daemon=True)
        self._thread.start()

    def resume(self) -> None:
        """Accept calls again, since a file may have become free."""
        if self.is_paused:
            self.selector.register(self._server, selectors.EVENT_READ, self._accept)
            self.is_paused = False

    def refuse_the_rest(self) -> None:
        """Close the port of a listener that is paused, so that those who wait there go on at once."""
        self._server.close()
        self.is_paused = False

    def close(self) -> None:
        """Stop listening, and hang up on all strangers."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._server.shutdown(socket.SHUT_RDWR)  # which wakes the thread
            thread.join()
        self.selector.close()
        for connection in (*self.strangers, self._server):
            connection.close()

    def _accept(self) -> None:
        for _ in range(ACCEPTED):
            if len(self.strangers) >= self._most_strangers():
                return self._pause()
            try:
                connection, _ = self._server.accept()
            except OSError as error:
                return self._pause() if error.errno in OUT_OF_FILES else None
            connection.setblocking(False)
            self.strangers[connection] = Stranger(self._now)
            self.selector.register(connection, selectors.EVENT_READ, partial(self._greet, connection))

    def _most_strangers(self) -> float:
        """Return a quarter of the files that are left: a process has several listeners, and files of its own."""
        return (resource.getrlimit(resource.RLIMIT_NOFILE)[0] - self._admitted() - SPARE_FILES) / 4

    def _pause(self) -> None:
        """Accept no calls for now: those that wait would wake the process again and again."""
        self.selector.unregister(self._server)
        self.is_paused = self.was_full = True

    def _greet(self, connection: socket.socket) -> None:
        """Take the next step of a stranger's handshake."""
        stranger = self.strangers[connection]
        awaited = NONCE if len(stranger.exchanged) < NONCE else 2 * NONCE + PROOF
        try:
            if not (arrived := connection.recv(awaited - len(stranger.exchanged))):
                raise ConnectionError("the connection was closed")
            stranger.exchanged += arrived
            dialled = connection.getsockname()[0]
            if len(stranger.exchanged) == NONCE:
                stranger.exchanged += (nonce := os.urandom(NONCE))
                answer = proof(self._key, "listener", self.address, dialled, stranger.exchanged)
                connection.sendall(nonce + answer, socket.MSG_NOSIGNAL)
            nonces, given = stranger.exchanged[: 2 * NONCE], stranger.exchanged[2 * NONCE :]
            if len(given) < PROOF:
                return
            if not hmac.compare_digest(given, proof(self._key, "caller", self.address, dialled, nonces)):
                raise ConnectionError("the proof is wrong")
            connection.sendall(b"+", socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return
        except OSError:
            self._forget(connection).close()
        else:
            self._admit(self._forget(connection))

    def _forget(self, connection: socket.socket) -> socket.socket:
        self.selector.unregister(connection)
        del self.strangers[connection]
        self.resume()
        return connection


def _ports() -> list[int]:
    """Return the ports to try, in random order; 0 stands for any free one."""
    if not (text := os.environ.get(PORTS, "")):
        return [0]
    found = re.fullmatch(r"\s*([0-9]{1,5})\s*[-:]\s*([0-9]{1,5})\s*", text)
    if found is None or not 0 < int(found[1]) <= int(found[2]) < 65536:
        raise UsageError(f"{PORTS}={text}: expected the first and the last TCP port of a range, such as 20000-20099")
    ports = range(int(found[1]), int(found[2]) + 1)
    return random.SystemRandom().sample(ports, len(ports))


def _listen(other_hosts: bool, interface: str) -> tuple[socket.socket, list[str]]:
    """Return a socket that listens on a free TCP port, and its addresses."""
    if not other_hosts or interface == "lo":
        addresses = ["127.0.0.1"]
    elif not interface:
        addresses = [*own_addresses(), "127.0.0.1"]
    elif not (addresses := own_addresses(interface)[:1]):
        names = ", ".join(name for _, name in socket.if_nameindex() if own_addresses(name))
        raise UsageError(f"{INTERFACE}={interface}: expected an interface that has an address, such as {names or 'lo'}")
    bound = addresses[0] if len(addresses) == 1 else ""
    is_ipv6 = any(":" in address for address in addresses) and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    for port in _ports():
        try:
            server = socket.create_server((bound, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_ipv6)
        except OSError as error:
            reason = os.strerror(error.errno or 0)
        else:
            return server, addresses
    remedy = f"; expected a free one in {PORTS}={os.environ[PORTS]}: widen that range" if port else ""
    raise UsageError(f"cannot listen on a TCP port: {reason}{remedy}")


class _InterfaceAddress(ctypes.Structure):
    """The start of `struct ifaddrs`, a link in the list that getifaddrs(3) returns."""

    _fields_ = (
        ("next", ctypes.c_void_p), ("name", ctypes.c_char_p), ("flags", ctypes.c_uint), ("address", ctypes.c_void_p),
    )  # fmt: skip


IN_SOCKADDR: dict[int, tuple[int, int]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""The offset and the length of the address in a `struct sockaddr`, by its family."""


def own_addresses(interface: str = "") -> list[str]:
    """Return all addresses by which other hosts may reach this one: of IPv4, and those of IPv6 that are routed.

    With an `interface`, only those that it has.
    """
    libc, first, found = ctypes.CDLL(None), ctypes.c_void_p(), []
    if libc.getifaddrs(ctypes.byref(first)):
        return []
    link = first.value
    while link:
        entry = _InterfaceAddress.from_address(link)
        if entry.address and (family := ctypes.c_ushort.from_address(entry.address).value) in IN_SOCKADDR:
            offset, length = IN_SOCKADDR[family]
            packed = ctypes.string_at(entry.address + offset, length)
            address = ipaddress.ip_address(packed)
            is_routed = not address.is_loopback and not (address.version == 6 and address.is_link_local)
            if is_routed and interface in ("", os.fsdecode(entry.name)):
                found.append(socket.inet_ntop(family, packed))
        link = entry.next
    libc.freeifaddrs(first)
    return list(dict.fromkeys(found))
