"""Messages that Python posts: the caller's own, and those of schedules on arrays of a device.

Messages travel as bytes, so that every type of number can; what is reduced is reduced on our side.
"""

import os
from collections.abc import Callable
from functools import cache, lru_cache
from math import gcd
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.base.messages.rank_names import named
from mpitrain.engines.binding import Stage
from mpitrain.engines.buffers import address
from mpitrain.engines.execute import Messages, Requests
from mpitrain.engines.mpi.bounded import OVERRUNS, SHORT, SPARE, bounded
from mpitrain.engines.mpi.start import HOGGING, MANY_THREADS, MPI
from mpitrain.engines.progress import Progress
from mpitrain.engines.reductions import MPI_TYPES
from mpitrain.errors import CollectiveFailed, CollectiveMismatch
from mpitrain.world import Array, Envelope, Work

LENGTHS = 251
"""The length of a message, modulo this, is part of its tag: a prime, so that lengths a little apart always differ."""


class AdHocMessages(Messages):
    """The messages of a stage that runs once. Those of different lengths never meet: their tags differ, too."""

    def __init__(self, comm: MPI.Intracomm, stage: Stage, tag: int):
        self._calls = [
            (call, as_bytes(array), peer, tag ^ (array.nbytes % LENGTHS))
            for call, messages in ((comm.Irecv, stage.recv), (comm.Isend, stage.send))
            for peer, array in messages
        ]

    def post(self) -> Requests:
        return [call(data, peer, tag) for call, data, peer, tag in self._calls]


class OwnedRequest(MPI.Prequest):
    """A persistent request that is freed with its last reference, if not before: a program may drop a plan."""

    def __del__(self, is_finalized: Callable[[], bool] = MPI.Is_finalized) -> None:
        if self and not is_finalized():
            self.Free()


class PersistentMessages(Messages):
    """The messages of a plan's stage."""

    def __init__(self, comm: MPI.Intracomm, stage: Stage, tag: int):
        self._requests: Requests = [
            OwnedRequest(call(as_bytes(array), peer, tag))
            for call, messages in ((comm.Recv_init, stage.recv), (comm.Send_init, stage.send))
            for peer, array in messages
        ]

    def post(self) -> Requests:
        MPI.Prequest.Startall(self._requests)
        return self._requests

    def free(self) -> None:
        for request in self._requests:
            request.Free()


class MPIMessenger:
    """The `Messenger` of real ranks."""

    failures: tuple[type[Exception], ...] = (MPI.Exception, CollectiveMismatch, CollectiveFailed)
    may_block = True
    """In the library's collectives: every rank has a thread that moves its works on meanwhile. Alike on all ranks,
    since a call that blocks never meets one that does not."""

    def __init__(self, comm: MPI.Intracomm, progress: Progress):
        self._comm, self.progress = comm, progress
        self.left: list[Requests] = []  # that nobody waits for any more: MPI still knows their memory

    def prepare(self, stage: Stage, tag: int, kept: bool) -> Messages:
        return (PersistentMessages if kept else AdHocMessages)(self._comm, stage, tag)

    def test(self, requests: Requests) -> bool:
        """One is asked by itself: that is quicker, and MPICH 5's Testall fails for a persistent collective."""
        return requests[0].Test() if len(requests) == 1 else MPI.Request.Testall(requests)

    def wait(self, requests: Requests) -> None:
        """Never inside MPI, where the watch could not stop a wait that is in vain."""
        works = self.progress.works
        try:
            if not works.under_way:
                for request in requests:  # a test of one moves all on, and costs less than Testall
                    while not request.Test():
                        if HOGGING or works.stopped or not MANY_THREADS:
                            self._idle()
                return
            with works.lock:
                meanwhile = self._idle if works.all_busy else self.pause
                for request in requests:
                    while not request.Test():
                        meanwhile()
        except BaseException:
            self.leave(requests)
            raise

    def leave(self, requests: Requests) -> None:
        """Keep them, and what they hold, until they are done."""
        self.left.append(requests)

    def forget(self) -> None:
        """Those that are done by now."""
        if self.left:
            self.left[:] = [requests for requests in self.left if not self.test(requests)]

    def _idle(self) -> None:
        self._heed_watch()
        if HOGGING:
            os.sched_yield()

    def pause(self) -> None:
        self._heed_watch()
        self.progress.works.move_on()
        os.sched_yield()

    def _heed_watch(self) -> None:
        self.progress.works.raise_if_stopped()
        if not MANY_THREADS:
            self.progress.works.polled()  # which carries the watch's messages


def wildcards(peer: int | None, tag: int | None) -> tuple[int, int]:
    """MPI's words for any peer and any tag."""
    return MPI.ANY_SOURCE if peer is None else peer, MPI.ANY_TAG if tag is None else tag


def envelope(status: MPI.Status) -> Envelope:
    return Envelope(status.Get_source(), status.Get_tag(), status.Get_elements(MPI.BYTE))


class Message(NamedTuple):
    """What a caller exchanges: `call` is send or recv; peer and tag are None for any."""

    call: str
    peer: int | None
    tag: int | None
    nbytes: int

    def __str__(self) -> str:
        way = "to" if self.call == "send" else "from"
        return f"{self.call} of {self.nbytes:,} bytes {way} {named(self.peer, self.tag)}"


class MessageWork(Work):
    """One message from the caller's hands. A subclass posts it, and says how to `Test` it."""

    message: Message
    _messenger: MPIMessenger
    _buffer: Array
    _final_status: MPI.Status | None

    def Test(self) -> bool:
        """Return True if the message has ended. The messenger asks MPI's requests by the same name."""
        raise NotImplementedError

    def test(self) -> bool:
        self._messenger.progress.works.poll()
        return self.Test()

    def wait(self) -> Array:
        self._messenger.wait([self])
        return self._buffer

    @property
    def envelope(self) -> Envelope | None:
        status = self._final_status
        return envelope(status) if self.message.call == "recv" and status is not None else None


class RequestWork(MessageWork):
    """A message that mpi4py has posted."""

    _request: Any = MPI.REQUEST_NULL

    def __init__(self, messenger: MPIMessenger, request: MPI.Request | None, buffer: Array, message: Message):
        self._status, self._messenger, self._buffer, self.message = MPI.Status(), messenger, buffer, message
        self._request = request  # last: `__del__` looks at it
        self._note = messenger.progress.tally.note_message(message.call, message.peer, message.nbytes)
        self._noted = self._note.start()
        messenger.forget()

    def __del__(self) -> None:
        """The caller has let go of it, perhaps for an error, and MPI may still write to the buffer."""
        if self._request != MPI.REQUEST_NULL:
            self._messenger.leave([self])

    def Test(self) -> bool:
        if self._request == MPI.REQUEST_NULL:
            return self._request.Test()
        try:
            done = self._test_request()
        except MPI.Exception as error:  # such as a message that is too long
            error.add_note(str(self.message))
            raise
        if done:
            self._note.end(self._noted)
        return done

    def _test_request(self) -> bool:
        return self._request.Test(self._status)

    @property
    def _final_status(self) -> MPI.Status | None:  # type: ignore[override]
        return self._status if self._request == MPI.REQUEST_NULL else None


def start_send(messenger: MPIMessenger, comm: MPI.Intracomm, array: Array, message: Message, to_self: bool) -> Work:
    """Start to send flat bytes; `to_self`: to the rank that sends them."""
    data = _within(array) if to_self and OVERRUNS and 0 < array.size <= SHORT else as_bytes(array)
    return RequestWork(messenger, comm.Isend(data, *wildcards(message.peer, message.tag)), None, message)


def start_receive(messenger: MPIMessenger, comm: MPI.Intracomm, array: Array, buffer: Array, message: Message) -> Work:
    """Start to receive into `array`, the bytes of `buffer`. If they are few, no message writes behind them."""
    wanted = wildcards(message.peer, message.tag)
    if array.size > SHORT or not OVERRUNS:
        return RequestWork(messenger, comm.Irecv(as_bytes(array), *wanted), buffer, message)
    if not array.size:
        return EmptyReceive(messenger, comm.Irecv(SPARE, *wanted), buffer, message)
    return RequestWork(messenger, comm.Irecv(_within(array), *wanted), buffer, message)


def receive(messenger: MPIMessenger, comm: MPI.Intracomm, array: Array, buffer: Array, message: Message) -> Array:
    """Receive into `array`, the bytes of `buffer`, and return `buffer`. No message writes behind them."""
    start = ProbingReceive if array.size > SHORT and OVERRUNS else start_receive
    return start(messenger, comm, array, buffer, message).wait()


class EmptyReceive(RequestWork):
    """A receive without a buffer, for which MPI was given a spare byte."""

    def _test_request(self) -> bool:
        done = super()._test_request()
        if done and self._status.Get_elements(MPI.BYTE):
            raise MPI.Exception(MPI.ERR_TRUNCATE)
        return done


class ProbingReceive(RequestWork):
    """A blocking receive, which learns the length of its message before it takes it. Until then its request is None."""

    def __init__(self, messenger: MPIMessenger, comm: MPI.Intracomm, array: Array, buffer: Array, message: Message):
        self._comm, self._array, self._wanted = comm, array, wildcards(message.peer, message.tag)
        super().__init__(messenger, None, buffer, message)

    def _test_request(self) -> bool:
        if self._request is None:
            found = self._comm.Improbe(*self._wanted, self._status)
            if found is None:
                return False
            fits = self._status.Get_elements(MPI.BYTE) <= self._array.size
            self._request = found.Irecv(as_bytes(self._array) if fits else _within(self._array))
        return super()._test_request()


def _within(array: Array) -> Any:
    """Return flat bytes with their bounded datatype."""
    return [as_bytes(array)[0], 1, bounded_bytes(array.size)]


@lru_cache(maxsize=SHORT)
def bounded_bytes(nbytes: int) -> MPI.Datatype:
    """Return the datatype that keeps a message within so many bytes."""
    return bounded(*counted(nbytes))


MOST_BYTES = (1 << 31) - 1
"""The largest count in MPI 3, which Open MPI implements."""


def counted(nbytes: int) -> tuple[int, MPI.Datatype]:
    """Return a count and a datatype for this many bytes, however many they are."""
    return (nbytes, MPI.BYTE) if nbytes <= MOST_BYTES else (1, _type_of(nbytes, MOST_BYTES // 2))


@cache
def _type_of(nbytes: int, each: int) -> MPI.Datatype:
    """Return a datatype of `nbytes` bytes in a row: blocks of `each`, and the rest."""
    blocks, rest = divmod(nbytes, each)
    block = MPI.BYTE.Create_contiguous(each)
    whole = MPI.Datatype.Create_struct([blocks, rest], [0, blocks * each], [block, MPI.BYTE]).Commit()
    block.Free()
    return whole


class _DeviceBytes:
    """Shows NumPy the address of an array on a device, which only MPI may then read.

    So a request keeps the array, as it does one of the host. Else a pool could lend its memory while it is being sent.
    """

    def __init__(self, array: Array):
        self._array, data = array, (address(array), False)
        self.__array_interface__ = {"version": 3, "shape": (array.nbytes,), "typestr": "|u1", "data": data}


def as_bytes(array: Array) -> Any:
    """Return the same memory, on the host or on a device, as mpi4py takes it without a look at its type."""
    if type(array) is np.ndarray or namespace(array) is np:
        memory = MPI.buffer.frombuffer(array, readonly=not array.flags.writeable)
    else:
        memory = MPI.buffer.frombuffer(np.asarray(_DeviceBytes(array)))
    return [memory, MPI.BYTE] if array.nbytes <= MOST_BYTES else [memory, *counted(array.nbytes)]


def as_words(array: Array) -> Any:
    """The same memory as numbers that MPI knows: of their own type, or as unsigned integers; a device's as bytes."""
    if type(array) is not np.ndarray and namespace(array) is not np:
        return as_bytes(array)
    return array if array.dtype.char in MPI_TYPES and array.dtype.isnative else array.view(f"u{gcd(array.itemsize, 8)}")
