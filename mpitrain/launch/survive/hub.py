"""The keeper inside `mpitrain run`. It knows the keepers of all hosts, and holds the notes that outlive them.

Notes are small values of JSON: the job's events, and for each run the manifest of its newest snapshot. Beside the
requests of keeper.py the hub takes these:

    join ADDRESS NODE      from a keeper, which gets the addresses of its neighbours, and then waits for orders
    cut HOST HOSTS         from a keeper, again and again while its links to these neighbours are cut
    warn LINE              from a keeper that cannot listen
    keepers                the address of each keeper, and whether its host has ranks now
"""

import json
import select
import socket
import struct
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from mpitrain.launch.attempt import Attempt
from mpitrain.launch.handshake import Address, end_if_cut_off
from mpitrain.launch.lifeline import is_unwatched
from mpitrain.launch.survive.keeper import Keeper, KeeperConnection, KeptFile, Name
from mpitrain.launch.times import TIMES

EVENTS = "events"
"""The note on the whole job that has the kind, the time and the line of each event."""

NEAR = 8
"""How many hosts on each side of a host are its neighbours. So up to 17 hosts have all their links watched."""


class Hub(Keeper):
    """The hub of a job.

    Attributes:
        hostnames: Those of SLURM's nodes, by their names there.
        places: The place of each host in the job, by its name in SLURM or else by its hostname.
        has_ranks: Returns the hostnames of the hosts that have ranks now.
        hear_cut: Gets the hostnames at both ends of a link that is cut. It is called in any thread.
        warn: Gets what has kept a keeper from listening. It is called in any thread.
    """

    def __init__(self, key: str, other_hosts: bool):
        self.hostnames: dict[str, str] = {}
        self.places: dict[str, int] = {}
        self.has_ranks: Callable[[], Collection[str]] = set
        self.hear_cut: Callable[[str, str], object] = lambda first, second: None
        self.warn: Callable[[str], object] = lambda line: None
        self._keepers: dict[str, tuple[Address, KeeperConnection]] = {}
        self._at_place: dict[int, Address] = {}
        super().__init__(key, other_hosts)

    def __contains__(self, hostname: object) -> bool:
        return hostname in self._keepers

    def notes(self, name: str) -> dict[str, Any]:
        """Return the notes of a `name` that are not None, by their runs."""
        with self._lock:
            files = {one.run: file for one, file in self._files.items() if one.part == name}
        return {run: note for run, file in files.items() if (note := json.loads(file.content.tobytes())) is not None}

    def write_note(self, name: str, value: Any) -> None:
        """Leave a note on the whole job."""
        text = json.dumps(value).encode()
        file = KeptFile(len(text))
        file.content[:] = text
        with self._lock:
            self._files[Name("", "", name)] = file

    def roll_call(self, seconds: float, but: Collection[str] = ()) -> tuple[list[str], list[str]]:
        """Ask all keepers for a sign of life within so many `seconds`.

        Return the hostnames of those that have ended, and of those that are silent. It does not wait for the hosts
        `but`, which are known to be lost.
        """
        asked = list(self._keepers)
        answers = self.ask(dict.fromkeys(asked, ()), seconds, lambda awaited: all(one in but for one in awaited))
        return [one for one in answers if answers[one] is None], [one for one in asked if one not in answers]

    def ask(
        self, orders: Mapping[str, Sequence[Any]], seconds: float, is_over: Callable[[Collection[str]], bool]
    ) -> dict[str, Any]:
        """Give keepers their `orders` (host_keeper.py), and return their answers by hostname; None if one has ended.

        It waits for so many `seconds`, or until `is_over` says so of the hostnames that are still awaited. The hub then
        hangs up on these, and they join again if they can.
        """
        keepers = {hostname: self._keepers[hostname][1] for hostname in orders if hostname in self}
        poll, awaited, answers = select.poll(), dict[int, str](), dict[str, Any]()
        for hostname, keeper in keepers.items():
            with suppress(OSError):  # reading tells what became of it
                if orders[hostname]:
                    end_if_cut_off(keeper.socket, TIMES.silence)
                keeper.send(orders[hostname])
            awaited[keeper.socket.fileno()] = hostname
            poll.register(keeper.socket, select.POLLIN)
        deadline = time.monotonic() + seconds
        while awaited:
            if not (ready := poll.poll(100)) and (time.monotonic() > deadline or is_over(awaited.values())):
                break
            for descriptor, _ in ready:
                poll.unregister(descriptor)
                answers[hostname := awaited.pop(descriptor)] = None
                with suppress(OSError):
                    answers[hostname] = keepers[hostname].receive()
        for hostname, keeper in keepers.items():
            if answers.get(hostname) is None:
                self._dismiss(hostname, keeper)
        return answers

    def close(self) -> None:
        """Hang up on all keepers, which then end."""
        super().close()
        while self._keepers:
            self._keepers.popitem()[1][1].close()

    def _dismiss(self, hostname: str, keeper: KeeperConnection) -> None:
        """Reset a keeper's connection. TCP would tell it of a plain end only long after a cut link is back."""
        with self._lock:
            if self._keepers[hostname][1] is keeper:
                del self._keepers[hostname]
        keeper.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        keeper.close()

    def _join(self, keeper: KeeperConnection, address: Address, node: str) -> None:
        """Register a keeper, and send it those of its neighbours that have joined before."""
        with self._lock:
            place = self.places.setdefault(node if node in self.places else address.hostname, len(self.places))
            keeper.send([self._at_place[one] for one in neighbours(place, len(self.places)) if one in self._at_place])
            self._at_place[place] = address
            self._keepers[address.hostname] = address, keeper  # an earlier connection ends with its last use
            self.hostnames[node or address.hostname] = address.hostname

    def _answer(self, caller: KeeperConnection, request: Sequence[Any]) -> bool:
        match request:
            case ["join", address, node]:
                self._join(caller, Address(*address), node)
                return True
            case ["keepers"]:
                working = self.has_ranks()
                living = sorted(address for address, one in self._keepers.copy().values() if not _has_hung_up(one))
                caller.send([(address, address.hostname in working) for address in living])
            case ["cut", first, others]:
                for second in others:
                    self.hear_cut(first, second)
            case ["warn", line]:
                self.warn(line)
            case _:
                return super()._answer(caller, request)
        return False


def neighbours(place: int, hosts: int) -> set[int]:
    """Return the places to which the links of a host are watched: the `NEAR` ones, and those a power of 2 away.

    Rings, trees and recursive doubling send over these.
    """
    distances = {*range(1, NEAR + 1), *(1 << power for power in range(hosts.bit_length()))}
    return {(place + sign * distance) % hosts for distance in distances for sign in (1, -1)} - {place}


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
        if is_unwatched() or time.monotonic() < _unreachable_until[0]:
            raise ConnectionError(f"host {attempt.hub.hostname} does not answer at TCP port {attempt.hub.port}")
        _unreachable_until[0] = time.monotonic() + TIMES.hub_retry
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
