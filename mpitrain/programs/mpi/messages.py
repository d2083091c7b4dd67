"""Messages from one rank to another: each call in three kinds, blocking, nonblocking, persistent.

A standard send waits for its receiver unless the message is short enough to be buffered (`Running.eager`; by default
none is): programs that rely on a library's buffers are wrong, and show it here.
"""

import math
from collections.abc import Callable
from functools import partial, wraps
from inspect import signature
from typing import Any, Literal

import numpy as np

from mpitrain.engines.communicator.arguments import simple
from mpitrain.engines.communicator.datatypes import convert, held, packed
from mpitrain.engines.communicator.methods import KNOWN, NUMBERS
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.fabric import Message as Found
from mpitrain.engines.virtual.fabric import unlike
from mpitrain.engines.virtual.rank import Request as Awaited
from mpitrain.programs.mpi.buffer_errors import OBJECT, at, describe_buffer, is_about_buffers
from mpitrain.programs.mpi.place import Place, constant_of, here, in_program, noted, place_of, reported, running
from mpitrain.programs.mpi.requests import NO_PROCESS, Pending, Prequest, Request, looked, tell

Start = Callable[..., Pending]
"""Begins a call of a communicator, whose arguments are those of mpi4py's method but for the status."""


def called(name: str, method: Any) -> Any:
    """Return a method with the name and the parameters of mpi4py's. `method` gets all arguments by position."""
    library = next(getattr(kind, name) for kind in (MPI.Topocomm, MPI.Win) if hasattr(kind, name))
    parameters = signature(library)

    @wraps(library)
    def call(*args: Any, **named: Any) -> Any:
        try:
            bound = parameters.bind(*args, **named)
        except TypeError as error:
            raise TypeError(f"{name}() {error}") from None
        bound.apply_defaults()
        args = tuple(bound.arguments.values())
        try:
            return method(*args)
        except MPI.Exception as error:
            buffers = [*filter(None, map(describe_buffer, args[1:]))]
            if is_about_buffers(error) and buffers and not hasattr(error, "__notes__"):
                passed = f"rank {here().number} passes {' and '.join(buffers)} to {name}{at(in_program())}"
                error.add_note(f"{passed}: expected the same type and size for each rank's block on both sides")
            raise

    return call


def blocking(name: str, start: Start) -> Any:
    def method(self: Any, *args: Any) -> None:
        start(self, *args).wait()

    return called(name, method)


def blocking_with_status(name: str, start: Start) -> Any:
    """Return a blocking method whose last argument is a status."""

    def method(self: Any, *args: Any) -> Any:
        return start(self, *args[:-1]).wait(args[-1])

    return called(name, method)


def nonblocking(name: str, start: Start) -> Any:
    receives = "recv" in name
    collective = not receives and "send" not in name

    def method(self: Any, *args: Any) -> Request:
        pending = start(self, *args)
        if receives:
            pending.hide()
        if not name.islower():
            pending.buffers = args
        if collective or (receives and not pending.done):
            running().open[pending] = here().number, name, in_program()
        return Request.of(pending)

    return called(name, method)


def persistent(name: str, start: Start) -> Any:
    def method(self: Any, *args: Any) -> Prequest:
        begin = partial(start, place_of(self), *held(args))
        return Prequest.of_call((lambda: begin().hide()) if "Recv" in name else begin)

    return called(name, method)


# Bytes of buffers and of objects: what to send, and a receive that `post` begins, into an array or whatever comes.
#
# An ordinary array is taken as it is. All else that mpi4py takes the library reads and writes itself, in a message from
# this process to itself.

Post = Callable[[np.ndarray | None], Awaited]


def plain(buf: Any) -> np.ndarray | None:
    """An ordinary array, flat, with its usual type or without: most messages are."""
    if type(buf) is list and len(buf) == 2 and id(buf[1]) in NUMBERS and type(buf[0]) is np.ndarray:
        buf, datatype = buf
        if buf.itemsize != datatype.extent:
            return None
    if type(buf) is np.ndarray and buf.flags.carray and buf.dtype.isnative and buf.dtype.char in KNOWN:
        return buf.reshape(-1)
    return None


def bytes_of(buf: Any) -> np.ndarray:
    return packed(buf) if (data := plain(buf)) is None else data


def into(place: Place, buf: Any, post: Post) -> Pending:
    if (data := plain(buf)) is not None:
        return Pending(place, [post(data)])
    MPI.COMM_SELF.Recv_init(buf).Free()  # an error now, if it makes no sense
    buf = held(buf)
    request = post(None)

    def unpack() -> None:
        (nbytes, dtype), data = _size_and_type(buf), request.array
        if data.nbytes > nbytes:  # which Open MPI cuts off in silence in a message to oneself
            raise MPI.Exception(MPI.ERR_TRUNCATE)
        if dtype is not None and dtype.kind != "V" and unlike(data.dtype, dtype):
            raise MPI.Exception(MPI.ERR_TYPE)
        convert([data, MPI.PACKED], buf)

    return Pending(place, [request], [unpack]).of_buffer(buf)


def _size_and_type(buf: Any) -> tuple[int, np.dtype | None]:
    """Return the bytes that a buffer can receive, and the type of its elements if that is known.

    mpi4py takes more kinds of foreign arrays than `simple` does, so it measures those itself.
    """
    memory = buf[0] if isinstance(buf, list | tuple) else buf
    if isinstance(memory, np.ndarray):
        is_foreign = not memory.dtype.isnative
    else:
        is_foreign = hasattr(memory, "__dlpack__") or hasattr(memory, "__cuda_array_interface__")
    if is_foreign:
        return packed(buf).nbytes, None
    room = simple(buf, True)
    return room.nbytes, room.form.dtype


def dumped(value: object) -> np.ndarray:
    return np.frombuffer(MPI.pickle.dumps(value), np.uint8)


def loaded(data: np.ndarray) -> Any:
    """None of nothing, as mpi4py has it."""
    return MPI.pickle.loads(data) if data.size else None


def as_object(place: Place, buf: Any, post: Post, room: float = math.inf) -> Pending:
    """With mpi4py a `buf`, or its length, is all the room that a pickled object has."""
    if buf is not None:
        room = int(buf) if isinstance(buf, int | np.integer) else memoryview(buf).nbytes
    request = post(None)

    def load() -> Any:
        data = request.array
        if data.size > room:
            text = f"room for {room:,} bytes, found {data.size:,}: expected recv(source=...), or a longer buffer"
            raise noted(MPI.Exception(MPI.ERR_TRUNCATE), text)
        return loaded(data)

    return Pending(place, [request], load=load).of_buffer(OBJECT)


MPI_ROOM = 1 << 15
"""mpi4py's, for a pickled object that it has begun to receive."""


# When a sender goes on.

STANDARD, SYNCHRONOUS, BUFFERED = "standard", "synchronous", "buffered"


def send(place: Place, data: np.ndarray, given: Any, dest: int, tag: int, mode: str = STANDARD) -> Pending:
    """Start to send `data`, which the program has `given` as a buffer or as an OBJECT."""
    if tag < 0:
        raise MPI.Exception(MPI.ERR_TAG)
    if mode == BUFFERED or (mode == STANDARD and data.nbytes <= running().eager):
        place.send(dest, place.context(tag), data.copy()).given = given
        return Pending()
    return Pending(place, [place.send(dest, place.context(tag), data, asks=True)]).of_buffer(given)


def sending(content: Callable[[Any], np.ndarray], mode: str = STANDARD) -> Start:
    def start(comm: MPI.Comm, buf: Any, dest: int, tag: int = 0) -> Pending:
        place = place_of(comm)
        if dest == MPI.PROC_NULL:
            return Pending(envelope=NO_PROCESS)
        return send(place, content(buf), OBJECT if content is dumped else buf, dest, tag, mode)

    return start


Taken = Callable[[Place, Any, Post], Pending]
"""Begins a receive of a buffer or an object."""


def receiving(taken: Taken) -> Start:
    def start(comm: MPI.Comm, buf: Any = None, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG) -> Pending:
        place = place_of(comm)
        if source == MPI.PROC_NULL:
            return Pending(envelope=NO_PROCESS)
        peer = None if source == MPI.ANY_SOURCE else source
        context = place.context(None if tag == MPI.ANY_TAG else tag)
        return taken(place, buf, lambda data: place.receive(peer, context, data))

    return start


start_send, start_receive = sending(bytes_of), receiving(into)


def exchanging(content: Callable[[Any], np.ndarray], received: Start) -> Start:
    def start(
        comm: MPI.Comm, sendbuf: Any, dest: int, sendtag: int = 0, recvbuf: Any = None,
        source: int = MPI.ANY_SOURCE, recvtag: int = MPI.ANY_TAG,
    ) -> Pending:  # fmt: skip
        data = None if dest == MPI.PROC_NULL else content(sendbuf)  # an error here leaves nothing under way
        if data is not None and isinstance(recvbuf, np.ndarray) and np.may_share_memory(data, recvbuf):
            raise ValueError("Sendrecv receives into the array that it sends: expected another array as recvbuf")
        given = OBJECT if content is dumped else sendbuf
        return received(comm, recvbuf, source, recvtag).joined(start_send(comm, data, dest, sendtag).of_buffer(given))

    return start


def replacing(
    comm: MPI.Comm, buf: Any, dest: int, sendtag: int = 0, source: int = MPI.ANY_SOURCE, recvtag: int = MPI.ANY_TAG
) -> Pending:
    """What is sent is copied first."""
    copy = None if dest == MPI.PROC_NULL else bytes_of(buf).copy()
    return start_receive(comm, buf, source, recvtag).joined(start_send(comm, copy, dest, sendtag))


# A look at what has come, and the message that it found.

NONE, OF_NOBODY = object(), object()


@reported
class Message(MPI.Message):
    """A message that a matched probe has found: only who has this can receive it."""

    found: Any = NONE
    place: Place | None = None

    def __new__(cls, message: "Message | None" = None) -> "Message":
        made = super().__new__(cls, message)
        if message is not None:
            made.found, made.place = message.found, message.place
        return made

    @classmethod
    def of(cls, found: Any, place: Place | None) -> "Message":
        made = cls()
        made.found, made.place = found, place
        return made

    def __bool__(self) -> bool:
        return self.found is not NONE

    def __eq__(self, other: object) -> bool:
        return other.found is self.found if isinstance(other, Message) else NotImplemented

    __ne__ = object.__ne__  # not the library's
    __hash__ = None  # type: ignore[assignment]
    __reduce__ = constant_of

    def free(self) -> None:
        if self is not NO_PROCESS_MESSAGE:
            self.found = NONE

    def _received(self, taken: Taken, buf: Any = None) -> Pending:
        found, place = self.found, self.place
        if found is NONE:
            raise MPI.Exception(MPI.ERR_REQUEST)
        if self is not NO_PROCESS_MESSAGE:
            self.found = NONE
        if found is OF_NOBODY or place is None:
            return Pending(envelope=NO_PROCESS)

        def post(data: np.ndarray | None) -> Awaited:
            request = Awaited("recv", place.process, found.source, found.context, data, place.process.kernel.now)
            place.fabric.hand_over(found, request)
            return request

        return taken(place, buf, post)

    def Recv(self, buf: Any, status: MPI.Status | None = None) -> None:
        self._received(into, buf).wait(status)

    def recv(self, status: MPI.Status | None = None) -> Any:
        return self._received(as_object).wait(status)

    def Irecv(self, buf: Any) -> Request:
        return Request.of(self._received(into, buf).hide())

    def irecv(self) -> Request:
        return Request.of(self._received(as_object))

    @classmethod
    def Probe(
        cls, comm: Any, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: MPI.Status | None = None
    ) -> "Message":
        return comm.Mprobe(source, tag, status)

    @classmethod
    def Iprobe(
        cls, comm: Any, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: MPI.Status | None = None
    ) -> "Message | None":
        return comm.Improbe(source, tag, status)

    probe, iprobe = Probe, Iprobe


NO_PROCESS_MESSAGE = Message.of(OF_NOBODY, None)


@reported
class Messages:
    """The calls of a communicator that concern two ranks."""

    Send = blocking("Send", start_send)
    Ssend = blocking("Ssend", sending(bytes_of, SYNCHRONOUS))
    Bsend = blocking("Bsend", sending(bytes_of, BUFFERED))
    Rsend = blocking("Rsend", start_send)
    Isend = nonblocking("Isend", start_send)
    Issend = nonblocking("Issend", sending(bytes_of, SYNCHRONOUS))
    Ibsend = nonblocking("Ibsend", sending(bytes_of, BUFFERED))
    Irsend = nonblocking("Irsend", start_send)
    Send_init = persistent("Send_init", start_send)
    Ssend_init = persistent("Ssend_init", sending(bytes_of, SYNCHRONOUS))
    Bsend_init = persistent("Bsend_init", sending(bytes_of, BUFFERED))
    Rsend_init = persistent("Rsend_init", start_send)
    send = blocking("send", sending(dumped))
    ssend = blocking("ssend", sending(dumped, SYNCHRONOUS))
    bsend = blocking("bsend", sending(dumped, BUFFERED))
    isend = nonblocking("isend", sending(dumped))
    issend = nonblocking("issend", sending(dumped, SYNCHRONOUS))
    ibsend = nonblocking("ibsend", sending(dumped, BUFFERED))

    Recv = blocking_with_status("Recv", start_receive)
    Irecv = nonblocking("Irecv", start_receive)
    Recv_init = persistent("Recv_init", start_receive)
    recv = blocking_with_status("recv", receiving(as_object))
    irecv = nonblocking("irecv", receiving(partial(as_object, room=MPI_ROOM)))

    Sendrecv = blocking_with_status("Sendrecv", exchanging(bytes_of, start_receive))
    Isendrecv = nonblocking("Isendrecv", exchanging(bytes_of, start_receive))
    sendrecv = blocking_with_status("sendrecv", exchanging(dumped, receiving(as_object)))
    Sendrecv_replace = blocking_with_status("Sendrecv_replace", replacing)
    Isendrecv_replace = nonblocking("Isendrecv_replace", replacing)

    def Probe(
        self, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: MPI.Status | None = None
    ) -> Literal[True]:
        self._look(source, tag, status, wait=True)
        return True

    def Iprobe(self, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: MPI.Status | None = None) -> bool:
        return self._look(source, tag, status, wait=False) is not None

    def Mprobe(self, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: MPI.Status | None = None) -> Message:
        return self._taken_out(self._look(source, tag, status, wait=True))

    def Improbe(
        self, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: MPI.Status | None = None
    ) -> Message | None:
        found = self._look(source, tag, status, wait=False)
        return None if found is None else self._taken_out(found)

    probe, iprobe, mprobe, improbe = Probe, Iprobe, Mprobe, Improbe

    def _look(self: Any, source: int, tag: int, status: MPI.Status | None, wait: bool) -> Any:
        """The message that a receive would take now, if there is one."""
        place = place_of(self)
        rank, fabric = place.process, place.fabric
        if source == MPI.PROC_NULL:
            tell(status, NO_PROCESS)
            return OF_NOBODY
        member = None if source == MPI.ANY_SOURCE else place.member(source)
        context = place.context(None if tag == MPI.ANY_TAG else tag)

        def found() -> Found | None:
            return fabric.probe(rank.number, member, context)

        if wait:
            rank.until(lambda: found() is not None, lambda: [Awaited("probe", rank, member, context, None, 0)])
        elif not looked(lambda: found() is not None):
            return None
        message = found()
        assert message is not None
        tell(status, place.messenger.envelope(message))
        return message

    def _taken_out(self: Any, found: Any) -> Message:
        place = place_of(self)
        if found is not OF_NOBODY:
            place.fabric.take_out(found)
        return Message.of(found, place)
