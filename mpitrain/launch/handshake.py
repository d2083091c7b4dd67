"""How a connection to `run`, to the hub or to a keeper begins: both ends prove the job's key, and neither sends it.

    caller      a random nonce
    listener    another nonce, and HMAC(key; "listener", identity, address, port, both nonces)
    caller      HMAC(key; "caller", the same)
    listener    one byte: the caller was not too late

A proof holds for one listener, at the address and port that the caller has dialled. So nobody who listens elsewhere can
pass it on. Addresses such as 127.0.0.1 exist on each host: a caller uses an address of its own host only if the
listener runs there. What follows is not encrypted. This is the caller's half; listener.py has the other one.

Needs nothing but Python.
"""

import os
import select
import socket
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.launch.times import TIMES

NONCE, PROOF = 16, 32
"""Their lengths in bytes."""


class Address(NamedTuple):
    """A listener: on a host of this name, at a TCP `port` of these IP `addresses`.

    Its `identity` is no secret: the `network_stack`, and then a random part.
    """

    hostname: str
    port: int
    addresses: list[str]
    identity: str = ""


def network_stack() -> str:
    """Return a name that is equal for all processes that share their addresses and ports."""
    found = socket.gethostname()
    with suppress(OSError):
        found = Path("/proc/sys/kernel/random/boot_id").read_text()
        found += os.readlink("/proc/thread-self/ns/net")
    return f"{zlib.crc32(found.encode()):08x}"


def proof(key: str, role: str, listener: Address, dialled: str, nonces: bytes) -> bytes:
    """Return the proof that the "caller" or the "listener" gives on a connection to the address `dialled`."""
    import hmac  # here, since it loads OpenSSL, and most processes never get here

    text = f"{role} {listener.identity} {dialled.removeprefix('::ffff:')} {listener.port} "
    return hmac.digest(key.encode(), text.encode() + nonces, "sha256")


def connect(listener: Address, key: str, seconds: int = TIMES.handshake) -> socket.socket:
    """Try all addresses of a listener at once, and return the first connection on which it proves the key.

    The `seconds` are counted one by one, so that they do not run out while the job is suspended.

    Raises:
        ConnectionRefusedError: A machine has answered at each address, but this listener is not there.
        ConnectionError: There has been no answer at some address.
    """
    poll, calls, refusals = select.poll(), dict[int, _Call](), 0
    with ExitStack() as stack:
        for address in listener.addresses:
            with suppress(OSError):
                line = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
                line.setblocking(False)
                line.connect_ex((address, listener.port))
                calls[line.fileno()] = _Call(line, listener, address, key)
                poll.register(line, select.POLLOUT)
        while calls and seconds:
            ready = poll.poll(1000)
            seconds -= not ready
            for descriptor, _ in ready:
                try:
                    if calls[descriptor].advance():
                        return calls[descriptor].line.dup()
                    poll.modify(descriptor, select.POLLIN)
                except OSError as error:
                    refusals += isinstance(error, ConnectionRefusedError)
                    poll.unregister(descriptor)
                    del calls[descriptor]
    kind = ConnectionRefusedError if refusals == len(listener.addresses) else ConnectionError
    raise kind(f"host {listener.hostname} does not answer at TCP port {listener.port}")


class _Call:
    """A caller's half of one handshake, on a `line` to the address `dialled`."""

    def __init__(self, line: socket.socket, listener: Address, dialled: str, key: str):
        self.line = line
        self._listener = listener
        self._dialled = dialled
        self._key = key
        self._exchanged = b""  # both nonces, and the listener's proof

    def advance(self) -> bool:
        """Take the next step on a line that is ready. Return True at the end; raise `OSError` if it fails."""
        from hmac import compare_digest

        line = self.line
        if not self._exchanged:
            self._exchanged = os.urandom(NONCE)
            line.send(self._exchanged, socket.MSG_NOSIGNAL)
            is_local = line.getsockname()[0] == self._dialled or self._dialled.startswith("127.")
            if is_local and not self._listener.identity.startswith(network_stack()):
                raise ConnectionRefusedError("the listener runs on another host")
            return False
        missing = 2 * NONCE + PROOF - len(self._exchanged)
        if not (arrived := line.recv(missing or 1)):
            raise ConnectionError("the connection was closed")
        if not missing:
            line.setblocking(True)
            return True
        self._exchanged += arrived
        if len(given := self._exchanged[2 * NONCE :]) < PROOF:
            return False
        if not compare_digest(given, self._proof("listener")):
            raise ConnectionRefusedError("another listener has answered")
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        line.sendall(self._proof("caller"), socket.MSG_NOSIGNAL)
        return False

    def _proof(self, role: str) -> bytes:
        return proof(self._key, role, self._listener, self._dialled, self._exchanged[: 2 * NONCE])


def end_if_cut_off(connection: socket.socket, silence: int) -> None:
    """Let a connection fail after a little more than `silence` seconds without a sign of the other machine.

    Its kernel gives that sign, so the process there may be stopped for any time.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TIMES.keepalive)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, TIMES.keepalive)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * min(silence + TIMES.keepalive, 2_000_000))
