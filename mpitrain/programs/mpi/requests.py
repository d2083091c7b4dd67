"""What is under way, as requests: to be waited for alone or with others."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

from mpitrain.engines.communicator.memory import Action
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.fabric import OtherType, TooLong
from mpitrain.engines.virtual.rank import Request as Message
from mpitrain.programs.mpi.buffer_errors import describe_message, is_about_buffers
from mpitrain.programs.mpi.place import Place, constant_of, here, is_running, noted, reported, running
from mpitrain.world import Envelope

NOTHING = Envelope(MPI.ANY_SOURCE, MPI.ANY_TAG, 0)
"""What a status says of a request that stood for nothing."""

NO_PROCESS = Envelope(MPI.PROC_NULL, MPI.ANY_TAG, 0)


def tell(status: MPI.Status | None, envelope: Envelope, error: int = MPI.SUCCESS, cancelled: bool = False) -> None:
    if status is not None:
        status.Set_source(envelope.peer)
        status.Set_tag(envelope.tag)
        status.Set_elements(MPI.BYTE, envelope.nbytes)
        status.Set_error(error)
        status.Set_cancelled(cancelled)


def code_of(error: Exception | None) -> int:
    if error is None:
        return MPI.SUCCESS
    return error.Get_error_code() if isinstance(error, MPI.Exception) else MPI.ERR_OTHER


class Pending:
    """A call under way: `messages` of a rank at its `place`, or the `work` of a collective; and what comes `after`
    them. `load` gives the value of a call on objects. The first message tells the envelope, unless that is known."""

    def __init__(
        self,
        place: Place | None = None,
        messages: list[Message] | None = None,
        after: Sequence[Action] = (),
        load: Callable[[], Any] | None = None,
        envelope: Envelope = NOTHING,
        work: Any = None,
    ):
        self._place, self._messages, self._work = place, messages or [], work
        self._after, self._load, self._envelope = after, load, envelope
        self.buffers: Sequence[Any] = ()  # the arguments that MPI needs until the call has ended
        self._value: Any = None
        self._error: Exception | None = None
        self.cancelled = self._ended = False

    @property
    def done(self) -> bool:
        if self._work is not None and not self._work.done:
            return False
        return self.cancelled or all(message.done for message in self._messages)

    def awaited(self) -> list[Message]:
        """The messages that it waits for."""
        return [*self._messages] if self._work is None else self._work.requests

    def of_buffer(self, given: Any) -> "Pending":
        """Note how the program has written the buffer of this call's message, for errors; return the call."""
        for message in self._messages:
            message.given = given
        return self

    def hide(self) -> "Pending":
        """Fill the floats that a receive will write with NaN, until the program hears of its end; return the call."""
        for message in self._messages:
            if message.verb == "recv" and message.array is not None:
                message.hide(message.array.dtype)
        return self

    def show(self) -> None:
        """Undo `hide`."""
        for message in self._messages:
            message.show()

    def joined(self, other: "Pending") -> "Pending":
        """Both, with this one's status and value."""
        self._place, self._messages = self._place or other._place, [*self._messages, *other._messages]
        return self

    def wait(self, status: MPI.Status | None = None) -> Any:
        """Its value, once it is done. An error of the call's is raised by whoever asks first."""
        if not self._ended:
            self._ended = True
            running().open.pop(self, None)
            self.show()
            try:
                self._end()
            except TooLong as error:
                self._error = noted(MPI.Exception(MPI.ERR_TRUNCATE), str(error))
            except OtherType as error:
                self._error = noted(MPI.Exception(MPI.ERR_TYPE), str(error))
            except Exception as error:
                self._error = error
            if self._error is not None and is_about_buffers(self._error) and (ends := describe_message(self._messages)):
                self._error.add_note(ends)
        wrong, self._error = self._error, None
        tell(status, self._envelope, code_of(wrong), self.cancelled)
        if wrong is not None:
            raise wrong
        return self._value

    def _end(self) -> None:
        if self.cancelled:
            return
        if self._work is not None:
            self._work.wait()
        if self._place is not None:
            self._place.messenger.wait(self._messages)
            self._envelope = self._found()
        for action in self._after:
            action()
        if self._load is not None:
            self._value = self._load()

    def _found(self) -> Envelope:
        """Of the message that came."""
        message = self._messages[0].message if self._messages else None
        return self._envelope if message is None or self._place is None else self._place.messenger.envelope(message)

    def look(self, status: MPI.Status | None) -> bool:
        """Whether it is done; it stays a request."""
        if self.done:
            self.show()
            tell(status, self._found(), cancelled=self.cancelled)
        return self.done

    def cancel(self) -> None:
        """Nobody will receive this message, or send it; if it is not too late."""
        fabric = running().fabric
        running().open.pop(self, None)
        self.cancelled = self.cancelled or (not self.done and all(map(fabric.cancel, self.awaited())))


class Foreign(Pending):
    """A request that the program completes itself, and the MPI library keeps."""

    def __init__(self, request: MPI.Request):
        super().__init__()
        self._request = request

    @property
    def done(self) -> bool:
        return self._request.Get_status()

    def wait(self, status: MPI.Status | None = None) -> None:
        MPI.Request.Wait(self._request, status)

    def look(self, status: MPI.Status | None) -> bool:
        return self._request.Get_status(status)


@reported
class Request(MPI.Request):
    """Something under way, or nothing."""

    pending: Pending | None = None

    def __new__(cls, request: MPI.Request | None = None) -> "Request":
        made = super().__new__(cls, request)
        made.pending = getattr(request, "pending", None)
        return made

    @classmethod
    def of(cls, pending: Pending) -> "Request":
        made = cls()
        made.pending = pending
        return made

    def __bool__(self) -> bool:
        return self.pending is not None

    def __eq__(self, other: object) -> bool:
        return getattr(other, "pending", None) is self.pending if isinstance(other, MPI.Request) else NotImplemented

    __ne__ = object.__ne__  # not the library's
    __hash__ = None  # type: ignore[assignment]
    __reduce__ = constant_of

    def Wait(self, status: MPI.Status | None = None) -> Literal[True]:
        _any([self], status, wait=True)
        return True

    def wait(self, status: MPI.Status | None = None) -> Any:
        return _any([self], status, wait=True)[2]

    def Test(self, status: MPI.Status | None = None) -> bool:
        return _any([self], status, wait=False)[1]

    def test(self, status: MPI.Status | None = None) -> tuple[bool, Any]:
        return _any([self], status, wait=False)[1:]

    def Get_status(self, status: MPI.Status | None = None) -> bool:
        return looked(lambda: (self.pending or Pending()).look(status))

    get_status = Get_status

    def Cancel(self) -> None:
        if self.pending is None:
            raise MPI.Exception(MPI.ERR_REQUEST)
        self.pending.cancel()

    cancel = Cancel

    def Free(self) -> None:
        """What is under way goes on."""
        if self.pending is None:
            raise MPI.Exception(MPI.ERR_REQUEST)
        if is_running():  # a `__del__` may come later
            running().open.pop(self.pending, None)
        self.pending.show()
        self.pending = None

    def free(self) -> None:
        if self:
            self.Free()

    @classmethod
    def Waitall(cls, requests: Sequence[MPI.Request], statuses: Any = None) -> Literal[True]:
        _all(requests, statuses, wait=True)
        return True

    @classmethod
    def waitall(cls, requests: Sequence[MPI.Request], statuses: Any = None) -> list[Any]:
        return _all(requests, statuses, wait=True)[1]

    @classmethod
    def Testall(cls, requests: Sequence[MPI.Request], statuses: Any = None) -> bool:
        return _all(requests, statuses, wait=False)[0]

    @classmethod
    def testall(cls, requests: Sequence[MPI.Request], statuses: Any = None) -> tuple[bool, list[Any] | None]:
        return _all(requests, statuses, wait=False)

    @classmethod
    def Waitany(cls, requests: Sequence[MPI.Request], status: MPI.Status | None = None) -> int:
        return _any(requests, status, wait=True)[0]

    @classmethod
    def waitany(cls, requests: Sequence[MPI.Request], status: MPI.Status | None = None) -> tuple[int, Any]:
        index, _, value = _any(requests, status, wait=True)
        return index, value

    @classmethod
    def Testany(cls, requests: Sequence[MPI.Request], status: MPI.Status | None = None) -> tuple[int, bool]:
        return _any(requests, status, wait=False)[:2]

    @classmethod
    def testany(cls, requests: Sequence[MPI.Request], status: MPI.Status | None = None) -> tuple[int, bool, Any]:
        return _any(requests, status, wait=False)

    @classmethod
    def Waitsome(cls, requests: Sequence[MPI.Request], statuses: Any = None) -> list[int] | None:
        return _some(requests, statuses, wait=True)[0]

    @classmethod
    def waitsome(
        cls, requests: Sequence[MPI.Request], statuses: Any = None
    ) -> tuple[list[int] | None, list[Any] | None]:
        return _some(requests, statuses, wait=True)

    @classmethod
    def Testsome(cls, requests: Sequence[MPI.Request], statuses: Any = None) -> list[int] | None:
        return _some(requests, statuses, wait=False)[0]

    @classmethod
    def testsome(
        cls, requests: Sequence[MPI.Request], statuses: Any = None
    ) -> tuple[list[int] | None, list[Any] | None]:
        return _some(requests, statuses, wait=False)


@reported
class Prequest(Request):
    """A call that can be started again and again. `make` starts it, and is None once the request is freed."""

    make: Callable[[], Pending] | None = None

    def __new__(cls, request: MPI.Request | None = None) -> "Prequest":
        made: Any = super().__new__(cls, request)
        made.make = getattr(request, "make", None)
        return made

    @classmethod
    def of_call(cls, make: Callable[[], Pending]) -> "Prequest":
        made = cls()
        made.make = make
        return made

    def __bool__(self) -> bool:
        return self.make is not None

    def __eq__(self, other: object) -> bool:
        return getattr(other, "make", None) is self.make if isinstance(other, MPI.Request) else NotImplemented

    __ne__ = object.__ne__  # not the library's
    __hash__ = None

    def Start(self) -> None:
        if self.make is None or self.pending is not None:
            raise MPI.Exception(MPI.ERR_REQUEST)
        self.pending = self.make()

    @classmethod
    def Startall(cls, requests: Iterable["Prequest"]) -> None:
        for request in requests:
            request.Start()

    def Free(self) -> None:
        if self.make is None:
            raise MPI.Exception(MPI.ERR_REQUEST)
        if self.pending is not None:
            self.pending.show()
        self.make = self.pending = None


# Several requests at once. Those that stand for nothing count as done among all, and not at all among any or some.


def _pending(requests: Iterable[MPI.Request]) -> list[Pending | None]:
    return [
        request.pending if isinstance(request, Request) else Foreign(request) if request else None
        for request in requests
    ]


def looked(done: Callable[[], bool]) -> bool:
    """Whether it is done, after a look at what has come. A program that asks again and again lets time pass."""
    if done():
        return True
    works = here().works
    works.poll()
    if done():
        return True
    works.polled()
    return False


def _until(done: Callable[[], bool], pending: Sequence[Pending], wait: bool) -> bool:
    if not wait:
        return looked(done)
    if not done():
        here().until(done, lambda: [message for one in pending for message in one.awaited()])
    return True


def _ended(requests: Sequence[MPI.Request], which: Sequence[int], statuses: Any) -> list[Any]:
    """The values of requests that are done. `statuses`: a list grows if it is too short. The first error is raised."""
    if isinstance(statuses, list):
        statuses.extend(MPI.Status() for _ in range(len(which) - len(statuses)))
    found, values, errors = _pending(requests), [], []
    for place, index in enumerate(which):
        status = statuses[place] if statuses is not None and place < len(statuses) else None
        request = requests[index]
        if isinstance(request, Request):
            request.pending = None
        try:
            values.append((found[index] or Pending()).wait(status))
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return values


def _all(requests: Sequence[MPI.Request], statuses: Any, wait: bool) -> tuple[bool, Any]:
    pending = [one for one in _pending(requests) if one is not None]
    if not _until(lambda: all(one.done for one in pending), pending, wait):
        return False, None
    return True, _ended(requests, range(len(requests)), statuses)


def _some(requests: Sequence[MPI.Request], statuses: Any, wait: bool) -> tuple[list[int] | None, list[Any] | None]:
    active = {index: one for index, one in enumerate(_pending(requests)) if one is not None}
    if not active:
        return None, None
    _until(lambda: any(one.done for one in active.values()), list(active.values()), wait)
    which = [index for index, one in active.items() if one.done]
    return which, _ended(requests, which, statuses)


def _any(requests: Sequence[MPI.Request], status: MPI.Status | None, wait: bool) -> tuple[int, bool, Any]:
    active = {index: one for index, one in enumerate(_pending(requests)) if one is not None}
    if not active:
        tell(status, NOTHING)
        return MPI.UNDEFINED, True, None
    if wait and len(active) == 1:
        (index,) = active
    elif _until(lambda: any(one.done for one in active.values()), list(active.values()), wait):
        index = next(index for index, one in active.items() if one.done)
    else:
        return MPI.UNDEFINED, False, None
    return index, True, _ended(requests, [index], [status] if status is not None else None)[0]
