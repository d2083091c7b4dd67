"""The keeper inside `mpitrain run`. It knows the keepers of all hosts, and holds the notes that outlive them.

Notes are small values of JSON: the job's events, and for each run the manifest of its newest snapshot. Beside the
requests of keeper.py the hub answers two more:

    join ADDRESS NODE      from a keeper, which then repeats each line that it gets, and ends when the hub hangs up
    keepers                the address of each keeper, and whether its host has ranks now
"""

import json
import select
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from mpitrain.launch.attempt import Address, Attempt
from mpitrain.launch.keeper import Keeper, KeeperConnection, KeptFile, Name

EVENTS, FOLDER = "events", "folder"
"""The notes on the whole job: its `Event`s, and the folder that a new run of the command line has got."""

NEXT_TRY = 600.0
"""Seconds until a rank tries again to reach a hub that does not answer. Behind a firewall, each try takes long."""


class Hub(Keeper):
    """The hub of a job. `hostnames` are those of SLURM's nodes, by their names there."""

    def __init__(self, key: str, other_hosts: bool):
        self.hostnames: dict[str, str] = {}
        self.has_ranks: Callable[[], Collection[str]] = set  # returns hostnames
        self._keepers: dict[str, tuple[Address, KeeperConnection]] = {}
        super().__init__(key, other_hosts)

    def __contains__(self, hostname: object) -> bool:
        return hostname in self._keepers

    def note(self, name: str) -> Any:
        """Return a note on the whole job; None if there is none."""
        file = self._files.get(Name("", "", name))
        return file and json.loads(file.content.tobytes())

    def write_note(self, name: str, value: Any) -> None:
        """Leave a note on the whole job."""
        text = json.dumps(value).encode()
        file = KeptFile(len(text))
        file.content[:] = text
        with self._lock:
            self._files[Name("", "", name)] = file

    def roll_call(self, seconds: float, but: Collection[str] = ()) -> tuple[list[str], list[str]]:
        """Ask all keepers for a sign of life, and dismiss those that give none within so many `seconds`.

        Return the hostnames of those that have ended, and of those that are silent. It does not wait for the hosts
        `but`, which are known to be lost.
        """
        poll, asked, ended = select.poll(), {}, list[str]()
        for hostname, (_, keeper) in list(self._keepers.items()):
            with suppress(OSError):  # reading tells what became of it
                keeper.send("?")
            asked[keeper.socket.fileno()] = hostname, keeper
            poll.register(keeper.socket, select.POLLIN)
        began = time.monotonic()
        while asked:
            awaited = any(hostname not in but for hostname, _ in asked.values())
            if not (ready := poll.poll(1000 * max(0, began + (seconds if awaited else 0.1) - time.monotonic()))):
                break
            for descriptor, _ in ready:
                hostname, keeper = asked.pop(descriptor)
                poll.unregister(descriptor)
                try:
                    keeper.receive()
                except OSError:
                    ended.append(hostname)
        silent = [hostname for hostname, _ in asked.values()]
        for hostname in (*ended, *silent):
            self._keepers.pop(hostname)[1].close()
        return ended, silent

    def close(self) -> None:
        """Hang up on all keepers, which then end."""
        super().close()
        while self._keepers:
            self._keepers.popitem()[1][1].close()

    def _answer(self, caller: KeeperConnection, request: Sequence[Any]) -> bool:
        if request[0] == "join":
            address, node = Address(*request[1]), request[2]
            _, earlier = self._keepers.get(address.hostname, (None, None))
            self._keepers[address.hostname] = address, caller
            self.hostnames[node or address.hostname] = address.hostname
            if earlier is not None:
                earlier.close()
            return True
        if request[0] == "keepers":
            working = self.has_ranks()
            living = [
                address for _, (address, keeper) in sorted(self._keepers.copy().items()) if not _has_hung_up(keeper)
            ]
            caller.send([(address, address.hostname in working) for address in living])
            return False
        return super()._answer(caller, request)


def _has_hung_up(keeper: KeeperConnection) -> bool:
    try:
        return not keeper.socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


_connections: list[KeeperConnection] = []  # a rank's to the hub, once it has one
_unreachable_until = [0.0]


@contextmanager
def _hub_of(attempt: Attempt) -> Iterator[KeeperConnection]:
    """Yield this process's connection to the hub. After an error, the next request gets a new one."""
    if not _connections:
        if time.monotonic() < _unreachable_until[0]:
            raise ConnectionError(f"host {attempt.hub.hostname} does not answer at TCP port {attempt.hub.port}")
        _unreachable_until[0] = time.monotonic() + NEXT_TRY
        _connections.append(KeeperConnection.to(attempt.hub, attempt.key))
        _unreachable_until[0] = 0.0
    hub = _connections.pop()
    try:
        yield hub
    except BaseException:
        hub.close()
        raise
    _connections.append(hub)


def read_note(attempt: Attempt, name: str, run: str = "") -> Any:
    """Return a note of the hub on a `run`, or on the whole job; None if there is none. May raise `OSError`."""
    with _hub_of(attempt) as hub:
        content = hub.get(Name(run, "", name))
    return content and json.loads(content)


def write_note(attempt: Attempt, name: str, value: Any, run: str = "") -> None:
    """Leave a note at the hub. Raise `OSError` if the hub is gone, or the attempt is over."""
    text = json.dumps(value).encode()
    with _hub_of(attempt) as hub:
        hub.start_put(Name(run, "", name), len(text), [text], attempt.number)
        hub.finish_put()


def keepers_of(attempt: Attempt) -> list[tuple[Address, bool]]:
    """Return all keepers of the job that live, each with whether its host has ranks. May raise `OSError`."""
    with _hub_of(attempt) as hub:
        hub.send(["keepers"])
        return [(Address(*address), has_ranks) for address, has_ranks in hub.receive()]
