"""How messages move: out of the sender's port, over what they share, and into the receiver's port.

Every rank has one port out and one in, full duplex; at a port messages follow each other, and each takes
alpha + beta b. A message that shares nothing with others has left when its sender's port is done with it. One that
shares links leaves at the rate that they give it, at most 1 / beta. The receiver's port takes messages in the order in
which they left, from when their receives are posted on, and none is there before it has left. This is the model of
`analysis.price`, and on a flat network it gives the same numbers.

With `ports = "links"` a rank has such a port on each of its links; `Network.ports_of` says which ones a message takes.

Up to `eager` bytes a message goes without asking; a longer one leaves once its receive is posted, `rendezvous` seconds
later.
"""

from collections import defaultdict, deque
from collections.abc import Hashable, Iterator
from functools import partial
from math import inf
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar
from zlib import crc32

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.engines.virtual.kernel import Kernel
from mpitrain.engines.virtual.link_sharing import Flow, Sharing
from mpitrain.engines.virtual.rank import Rank, Request
from mpitrain.engines.virtual.silence import Silence
from mpitrain.errors import Deadlock, RankFailed
from mpitrain.interconnect import Network, Number
from mpitrain.interconnect.topology import Link, Route
from mpitrain.world import Activity

if TYPE_CHECKING:
    from mpitrain.engines.virtual.transfers import Transfers


class Own(NamedTuple):
    """The context of a message from the caller's own hands, in one world. A receive takes any tag if that is None, and
    any sender's message if it names no peer."""

    world: Any
    tag: int | None


class Mixing(NamedTuple):
    """The context of the messages of a gossip's round, in a world and a call, that goes on without those it misses."""

    world: Any
    tag: Any
    round: int


class Scheduled(NamedTuple):
    """The context of the messages of a schedule, in a world and a call. Those of different lengths never meet."""

    world: Any
    call: Any
    nbytes: int


Queue = tuple[Any, ...]
"""Where messages and receives wait for each other: (source, target, context) for those of schedules, of which the first
message meets the first receive, the second the second, ...; (target, world) for the caller's own."""


def queue_of(source: int | None, target: int, context: Any) -> Queue:
    return (target, context.world) if type(context) is Own else (source, target, context)


class TooLong(ValueError):
    """A message has more bytes than its receive has room for."""


class Changed(ValueError):
    """The data of a message were changed while it was under way."""


class OtherType(ValueError):
    """A message has other numbers than its receive has room for."""


def unlike(sent: np.dtype, wanted: np.dtype) -> bool:
    """Bytes may stand for anything."""
    if min(sent.itemsize, wanted.itemsize) == 1:
        return False
    return (sent.kind.replace("u", "i"), sent.itemsize) != (wanted.kind.replace("u", "i"), wanted.itemsize)


def checksum(array: np.ndarray) -> int:
    return crc32(memoryview(array.view(np.uint8)))  # type: ignore[arg-type]


class Message:
    """On its way; `begun` and `left`: when it entered and left the sender's port; `recv`: who takes it, if anybody."""

    __slots__ = (
        "asks",
        "begun",
        "checksum",
        "context",
        "data",
        "flow",
        "left",
        "lost",
        "number",
        "port_in",
        "port_out",
        "recv",
        "route",
        "send",
        "source",
        "takes",
        "target",
    )

    def __init__(self, number: int, send: Request, route: Route, ports: tuple[Hashable, Hashable], asks: bool):
        self.port_out, self.port_in = ports
        self.number, self.send, self.route, self.asks = number, send, route, asks
        assert send.peer is not None
        self.source, self.target, self.context = send.rank.number, send.peer, send.context
        self.takes = route.alpha + route.beta * send.array.nbytes
        self.recv: Request | None = None
        self.begun: Number = 0
        self.left: Number | None = None
        self.data: np.ndarray | None = None  # once it has left, with nobody to take it yet
        is_checked = type(self.context) is Own and isinstance(send.array, np.ndarray)  # schedules are proved
        self.checksum = checksum(send.array) if is_checked else None
        self.flow: Flow | None = None
        self.lost = False  # it takes its way all the same


Waiting = TypeVar("Waiting", Message, Request)


def first(queues: dict[Queue, deque[Waiting]], queue: Queue) -> Waiting | None:
    """Take what comes first out of a queue."""
    waiting = queues.get(queue)
    if not waiting:
        return None
    found = waiting.popleft()
    if not waiting:
        del queues[queue]
    return found


def remove(queues: dict[Queue, deque[Waiting]], queue: Queue, one: Waiting) -> None:
    queues[queue].remove(one)
    if not queues[queue]:
        del queues[queue]


EAGER = 4 << 10
"""Bytes up to which a program's own messages leave without their receivers if the network names no limit: MPI libraries
do so on one node. So two ranks that both send first find their deadlock here, too."""


class Watcher(Protocol):
    """Hears of each message of a fabric."""

    def note_send(self, message: Message) -> None:
        """Note that a rank sends a message now."""

    def note_receive(self, message: Message, recv: Request, end: Number) -> None:
        """Note that a message has left, and has met a receive, which is done at the time `end`."""


class Fabric:
    """The messages of all ranks; of a traced run they are among its `activities`."""

    def __init__(
        self, kernel: Kernel, network: Network, ranks: list[Rank], activities: list[Activity] | None, silence: Silence
    ):
        self.silence = silence
        self._kernel, self._network, self._ranks, self._activities = kernel, network, ranks, activities
        self.sharing = Sharing(kernel, self._beta_of)
        self.pairs: set[tuple[int, int]] = set()  # ranks (the lower first) with a link of their own: a fault names it
        self.messages = self.nbytes = 0
        self.watcher: Watcher | None = None
        self._routes: dict[tuple[int, int], Route] = {}
        self._out: dict[Hashable, deque[Message]] = defaultdict(deque)  # at each port; the first is leaving
        self._in_free: dict[Hashable, Number] = defaultdict(int)
        self._sent: dict[Queue, deque[Message]] = {}  # that no receive has been posted for
        self._awaited: dict[Queue, deque[Request]] = {}  # receives that no message was sent for
        self._transfers: Transfers | None = None

    def transfers(self, xp: ModuleType) -> "Transfers":
        """Return what moves the arrays of the job's device `xp`."""
        if self._transfers is None:
            from mpitrain.engines.virtual.transfers import Transfers

            self._transfers = Transfers(xp)
            self._kernel.check_stream = self._transfers.check_stream
        return self._transfers

    def launch_transfers(self) -> None:
        """Give the device all copies and sums that have been put off."""
        if self._transfers is not None:
            self._transfers.launch()

    def _copy(self, source: Array, target: Array, context: Any) -> Array:
        """Copy a message's data, and return the `target`. On a device, those of a schedule wait for its end."""
        if (xp := namespace(source)) is np and (xp := namespace(target)) is np:
            target[...] = source
            return target
        transfers = self.transfers(xp)
        transfers.copy(source, target)
        if type(context) is not Scheduled:
            transfers.launch()
        return target

    def _copy_of(self, message: Message) -> Array:
        data = message.send.array
        return data.copy() if (xp := namespace(data)) is np else self._copy(data, xp.empty_like(data), message.context)

    def send(self, rank: int, peer: int, context: Any, array: np.ndarray, asks: bool | None = None) -> Request:
        """Begin to send; the array must stay as it is until the request is done. `asks`: whether it leaves only once
        its receive is posted; None: as the network has it for its length."""
        request = Request("send", self._ranks[rank], peer, context, array, self._kernel.now)
        if self._ranks[rank].crashed is not None:
            return request  # by its last words, which nobody hears
        own = type(context) is Own
        if asks is None:
            eager = EAGER if own and self._network.eager is None else self._network.eager
            asks = eager is not None and array.nbytes > eager
        message = Message(self.messages, request, self.route(rank, peer), self._network.ports_of(rank, peer), asks)
        if type(context) is Mixing or self.silence.stops:
            self._draw_loss(message)
        if self.watcher is not None:
            self.watcher.note_send(message)
        self.messages += 1
        self.nbytes += array.nbytes
        self._ranks[rank].messages += 1
        self._ranks[rank].nbytes += array.nbytes
        queue = queue_of(rank, peer, context)
        if not own:
            message.recv = first(self._awaited, queue)
        if message.recv is not None:
            if asks:
                self._kernel.at(self._kernel.now + self._network.rendezvous, self._enter, message)
        elif (asks or self._may_miss(context)) and self._ranks[peer].crashed is not None:
            self._fail(request)
            return request
        else:
            self._sent.setdefault(queue, deque()).append(message)
            if asks and own:
                self._meet(queue)
        if not asks:
            self._enter(message)
        return request

    def _draw_loss(self, message: Message) -> None:
        """Decide whether a message is lost. A training that cannot go on without it ends."""
        message.lost = self.silence.loses(message.source)
        if message.lost and self.silence.stops:
            lost = f"a message from rank {message.source} to rank {message.target} is lost"
            self._kernel.stop(Deadlock(f"{lost} at {float(self._kernel.now):g} s: {self.silence.stops}"))

    def _meet(self, queue: Queue) -> None:
        """One more of the caller's own messages is there: for a receive that waits, or for a program that looks."""
        for recv in tuple(self._awaited.get(queue, ())):  # mostly one, or none
            message = self.probe(recv.rank.number, recv.peer, recv.context)
            if message is not None:
                remove(self._awaited, queue, recv)
                remove(self._sent, queue, message)
                self.hand_over(message, recv)
        target = self._ranks[queue[0]]
        if target.listening:
            self._kernel.at(self._kernel.now, target.tell)

    def recv(self, rank: int, peer: int | None, context: Any, array: np.ndarray | None) -> Request:
        """Begin to receive into an array, which is written before the request is done; None: into a new one, as long as
        the message."""
        request = Request("recv", self._ranks[rank], peer, context, array, self._kernel.now)
        queue = queue_of(peer, rank, context)
        if type(context) is Own:
            message = self.probe(rank, peer, context)
            if message is not None:
                remove(self._sent, queue, message)
        else:
            message = first(self._sent, queue)
        if message is not None:
            self.hand_over(message, request)
        elif peer is not None and self._ranks[peer].crashed is not None:
            self._fail(request)
        else:
            self._awaited.setdefault(queue, deque()).append(request)
        return request

    def hand_over(self, message: Message, recv: Request) -> None:
        """A message that has waited for a receive."""
        if message.left is not None:
            self._kernel.at(self._take(message, recv), recv.finish, recv.error)
            return
        message.recv = recv
        if message.asks:
            self._kernel.at(self._kernel.now + self._network.rendezvous, self._enter, message)

    def probe(self, rank: int, peer: int | None, context: Own) -> Message | None:
        """The message that such a receive would take, if its target knows of it."""
        tag, behind = context.tag, set()
        for message in self._sent.get((rank, context.world), ()):
            source = message.source
            if peer in (None, source) and tag in (None, message.context.tag) and source not in behind:
                if message.left is not None or message.asks:
                    return message
                behind.add(source)  # messages of one sender do not overtake each other
        return None

    def take_out(self, message: Message) -> None:
        """No receive will find it: it is to be handed over."""
        remove(self._sent, queue_of(message.source, message.target, message.context), message)

    def cancel(self, request: Request) -> bool:
        """Whether one of the caller's own messages, or receives, has met no other end yet, and never will."""
        source, target = (request.peer, request.rank.number)[:: 1 if request.verb == "recv" else -1]
        assert target is not None
        queue = queue_of(source, target, request.context)
        if request in self._awaited.get(queue, ()):
            remove(self._awaited, queue, request)
            return True
        found = next((sent for sent in self._sent.get(queue, ()) if sent.send is request and sent.asks), None)
        if found is not None:
            remove(self._sent, queue, found)
        return found is not None

    def left_over(self) -> Iterator[Message]:
        """Messages that were sent and not received; none of ranks that have crashed."""
        for sent in self._sent.values():
            for message in sent:
                if self._ranks[message.source].crashed is self._ranks[message.target].crashed is None:
                    yield message

    def route(self, source: int, target: int) -> Route:
        """With a link of its own where a fault names the pair, and without links that take no time."""
        found = self._routes.get((source, target))
        if found is None:
            found = self._network.route(source, target)
            links = [link for link in found.links if self._network.beta_of(link)]
            if (min(source, target), max(source, target)) in self.pairs:
                links.append(("between", source, target))
            found = self._routes[source, target] = found._replace(links=tuple(links))
        return found

    def crash(self, rank: int) -> None:
        """The rank is gone: nothing of it leaves any more, and who waits for it is told."""
        lost = [message for port in self._out.values() for message in port if message.source == rank]
        for message in lost:
            self._out[message.port_out].clear()
            if message.flow is not None:
                self.sharing.end(message.flow)
        sent = [(queue, message) for queue, messages in self._sent.items() for message in messages]
        for queue, message in sent:
            if message in lost or (message.source == rank and message.asks):
                remove(self._sent, queue, message)
        awaited = [(queue, recv) for queue, posted in self._awaited.items() for recv in posted if recv.peer == rank]
        for queue, recv in awaited:
            remove(self._awaited, queue, recv)
        waiting = [message.recv for message in lost] + [recv for _, recv in awaited]
        waiting += [message.send for _, message in sent if message.target == rank and message.asks]
        for request in waiting:
            if request is not None:
                self._fail(request)

    def _fail(self, request: Request) -> None:
        assert request.peer is not None
        if self._may_miss(request.context):
            request.missed = self.silence.missed(request.rank.number, request.peer, ())
            self._kernel.at(request.missed.until, request.finish)
            return
        error = RankFailed(request.peer, self._ranks[request.peer].crashed, f"{request}")
        if self.silence.stops:
            error.args = (f"{error}; {self.silence.stops}",)
        self._kernel.at(self._kernel.now, request.finish, error)

    def cut(self, link: Link) -> None:
        """A link is cut now. Messages wait there, but for those of gossips, which are given up."""
        self.sharing.slow(link, inf)
        for message in [port[0] for port in self._out.values() if port]:
            if message.flow is not None and self._is_given_up(message):
                self.sharing.end(message.flow)
                self._leave(message)

    def _may_miss(self, context: Any) -> bool:
        """Return whether ranks go on without a message in this context."""
        return type(context) is Mixing and not self.silence.stops

    def _is_given_up(self, message: Message) -> bool:
        return self._may_miss(message.context) and bool(self.silence.cut_by(message.route.links))

    def _beta_of(self, link: Link) -> Number:
        if link[0] == "between":
            return self._network.route(*link[1:]).beta  # type: ignore[arg-type]
        return self._network.beta_of(link)

    def _enter(self, message: Message) -> None:
        if self._ranks[message.source].crashed is not None:
            if message.recv is not None:
                self._fail(message.recv)
            return
        port = self._out[message.port_out]
        port.append(message)
        if len(port) == 1:
            self._begin(message)

    def _begin(self, message: Message) -> None:
        kernel = self._kernel
        message.begun = now = kernel.now
        if message.route.links:
            kernel.at(now + message.route.alpha, self._flow, message)
        else:
            kernel.at(now + message.takes, self._leave, message, order=message.takes)

    def _flow(self, message: Message) -> None:
        if self._ranks[message.source].crashed is not None:
            return
        if self._is_given_up(message):
            self._leave(message)
            return
        _, beta, links = message.route
        limit = 1 / beta if beta else inf
        message.flow = Flow(message.send.array.nbytes, limit, links, partial(self._leave, message))
        self.sharing.begin(message.flow)

    def _leave(self, message: Message) -> None:
        port = self._out[message.port_out]
        if not port or port[0] is not message:
            return  # its rank has crashed meanwhile
        port.popleft()
        if port:
            self._begin(port[0])
        message.left = now = self._kernel.now
        self._note("send", message, message.begun, now)
        if self._may_miss(message.context):
            message.send.missed = self.silence.missed(message.source, message.target, message.route.links, message.lost)
        if message.recv is None and type(message.context) is Own:
            self._meet(queue_of(message.source, message.target, message.context))
        elif (recv := message.recv) is None:
            pass
        elif (end := self._take(message, recv)) > now:
            self._kernel.at(end, recv.finish, recv.error)
        else:
            recv.finish(recv.error)
        if message.recv is None:
            message.data = self._copy_of(message)
        message.recv = None  # which knows this message now: the cycle would keep both arrays until a collection
        error = None
        if message.checksum is not None and message.checksum != checksum(message.send.array):
            error = Changed(f"{message.send}: its data were changed before they had left: wait for it first")
        message.send.finish(error)

    def _take(self, message: Message, recv: Request) -> Number:
        """The data go over; when the receiver's port is done with them."""
        assert message.left is not None
        if (port := message.port_in) is None:
            begun, end = recv.posted, max(message.left, self._kernel.now)
        else:
            begun = max(self._in_free[port], recv.posted)
            end = self._in_free[port] = max(begun + message.takes, message.left)
        data = message.send.array if message.data is None else message.data
        recv.message = message
        if recv.array is None:
            recv.array = self._copy_of(message) if message.data is None else data
        elif data.nbytes > recv.array.nbytes:
            room = f"but the array has room for {recv.array.nbytes:,}"
            recv.error = TooLong(f"{recv}: the message has {data.nbytes:,} bytes, {room}")
        elif data.dtype == recv.array.dtype:
            self._copy(data, recv.array if recv.array.size == data.size else recv.array[: data.size], message.context)
        else:
            if unlike(data.dtype, recv.array.dtype):
                recv.error = OtherType(f"{recv}: the message has {data.dtype}, but the array {recv.array.dtype}")
            self._copy(data.view(np.uint8), recv.array.view(np.uint8)[: data.nbytes], message.context)
        if (missed := message.send.missed) is not None:
            recv.missed = missed
            return max(end, missed.until)
        if self.watcher is not None:
            self.watcher.note_receive(message, recv, end)
        self._note("receive", message, max(begun, message.begun), end)
        return end

    def _note(self, kind: str, message: Message, begun: Number, ended: Number) -> None:
        if self._activities is not None:
            ranks = (message.source, message.target)
            rank, peer = ranks if kind == "send" else ranks[::-1]
            nbytes, name = message.send.array.nbytes, f"message {message.number}"
            self._activities.append(Activity(kind, rank, begun, ended, peer, nbytes, name))
