"""Collectives under way, as requests of MPI: to be waited for alone or together with any others.

A request is a generalized request of MPI, which our engine completes. MPI's own waiting functions, such as
`MPI.Request.Waitall`, know nothing of our engine: there a thread moves it on (if MPI allows more than one).
"""

import ctypes
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Literal, NoReturn

from mpitrain.engines.communicator.describe import Bound
from mpitrain.engines.mpi.start import HOGGING, MPI
from mpitrain.engines.progress import Progress
from mpitrain.engines.reductions import Action
from mpitrain.engines.shared.channel import SharedChannel
from mpitrain.engines.watch.endings import say
from mpitrain.world import Plan


class Run:
    """A work under way as a request of MPI, which is complete once the work is done and all that comes `after` it.

    It is under way itself: whoever moves the rank's works on completes it too.
    """

    def __init__(self, work: Any, after: Sequence[Action], progress: Progress):
        self._work, self._after, self.progress = work, after, progress
        self.busy = False
        self.raised = False  # whether the request's own method asks, which raises the error itself
        self.error: BaseException | None = None
        self.request = MPI.Grequest.Start(self._query)
        with progress.lock:
            progress.under_way.append(self)
            self.move_on()

    def move_on(self) -> None:
        if not self._work.done:
            return
        self.progress.under_way.remove(self)
        try:
            self._work.wait()  # raises what went wrong
            for action in self._after:
                action()
        except Exception as error:
            self.error = error
        self.request.Complete()

    def wait(self) -> None:
        """Until the work is done. An error is kept for the one who asks for the result."""
        self.busy = True
        with suppress(Exception):
            self._work.wait()
        self.busy = False
        self.progress.works.move_on()

    def _query(self, status: MPI.Status) -> None:
        """Tell MPI how it went. Its own waiting functions can raise a code only, so the error's text is printed."""
        if self.error is not None and not self.raised:
            say(f"mpitrain: {self.error}")
            status.Set_error(MPI.ERR_OTHER)


def started(plan: Plan, bound: Bound, progress: Progress) -> Run:
    for action in bound.before:
        action()
    return Run(plan.start(), bound.after, progress)


class _Moving:
    """What both kinds of requests do: move our engine on before they ask MPI. `run` is None while nothing is."""

    run: Run | None = None

    def Wait(self: Any, status: MPI.Status | None = None) -> Literal[True]:
        if self.run is not None:
            self.run.wait()
        return self._ask(MPI.Request.Wait, status)

    def Test(self: Any, status: MPI.Status | None = None) -> bool:
        if self.run is not None:
            self.run.progress.works.poll()
        return self._ask(MPI.Request.Test, status)

    def Get_status(self: Any, status: MPI.Status | None = None) -> bool:
        if self.run is not None:
            self.run.progress.works.poll()
        return MPI.Request.Get_status(self, status)

    def wait(self, status: MPI.Status | None = None) -> None:
        self.Wait(status)

    def test(self, status: MPI.Status | None = None) -> tuple[bool, None]:
        return self.Test(status), None

    def Cancel(self) -> NoReturn:
        """MPI allows it for no collective."""
        raise MPI.Exception(MPI.ERR_REQUEST)

    def cancel(self) -> NoReturn:
        self.Cancel()

    def _ask(self, method: Callable[..., Any], status: MPI.Status | None) -> Any:
        """Return what MPI's Wait or Test returns, and raise the error of a run that it finds complete."""
        if (run := self.run) is None:
            return method(self, status)
        run.raised = True
        try:
            done = method(self, status)
        finally:
            run.raised = False
        if done:
            self.run = None
            if run.error is not None:
                raise run.error
        return done


class CollectiveRequest(_Moving, MPI.Grequest):
    """What nonblocking calls return."""

    def __new__(cls, run: Run) -> "CollectiveRequest":
        return super().__new__(cls, run.request)

    def __init__(self, run: Run):
        self.run = run

    def Free(self) -> NoReturn:
        """MPI allows it for no collective: wait for it."""
        raise MPI.Exception(MPI.ERR_REQUEST)


class AnnouncedRequest(MPI.Request):
    """A request of the library whose call some rank has not compared yet. If that rank makes another, it never ends.

    Then `Wait` and `Test` call `refused`, and raise the error.
    """

    def __new__(cls, request: MPI.Request, channel: SharedChannel, refused: Callable[[], None]) -> "AnnouncedRequest":
        return super().__new__(cls, request)

    def __init__(self, request: MPI.Request, channel: SharedChannel, refused: Callable[[], None]):
        self._channel, self._call, self._refused = channel, channel.state.call - 1, refused

    def Wait(self, status: MPI.Status | None = None) -> Literal[True]:
        while True:
            for _ in range(LOOKS):
                if MPI.Request.Test(self, status):
                    return True
                if HOGGING:
                    os.sched_yield()
            if self._compared():
                return MPI.Request.Wait(self, status)

    def Test(self, status: MPI.Status | None = None) -> bool:
        if not (done := MPI.Request.Test(self, status)):
            self._compared()
        return done

    def wait(self, status: MPI.Status | None = None) -> None:
        self.Wait(status)

    def _compared(self) -> bool:
        settled = self._channel.settle(self._call)
        if self._channel.errors:
            ORPHANS.append(self)
            self._refused()
            self._channel.raise_earlier()
        return settled


LOOKS = 20
"""How often such a request is tested between two comparisons."""

ORPHANS: list[AnnouncedRequest] = []
"""Requests that will never end, kept because the library may still write to their buffers."""


class CollectivePrequest(_Moving, MPI.Prequest):
    """What the calls ending in `_init` return.

    MPI sees a request while it is started, and the null request before and after: waiting for it with others is right
    at any time. `Startall` of this class starts any persistent requests, ours and MPI's; MPI's own starts only its own.
    """

    def __new__(cls, progress: Progress, plan: Plan, bound: Bound) -> "CollectivePrequest":
        return super().__new__(cls)

    def __init__(self, progress: Progress, plan: Plan, bound: Bound):
        self._progress, self._bound = progress, bound
        self._plan: Plan | None = plan

    def Start(self) -> None:
        if self._plan is None or self != MPI.REQUEST_NULL:
            raise MPI.Exception(MPI.ERR_REQUEST)
        self.run = started(self._plan, self._bound, self._progress)
        ctypes.memmove(MPI._addressof(self), MPI._addressof(self.run.request), MPI._sizeof(self))

    @classmethod
    def Startall(cls, requests: Iterable[MPI.Prequest]) -> None:
        for request in requests:
            request.Start()

    def Free(self) -> None:
        """Free the request, which must not be started."""
        if self._plan is None or self != MPI.REQUEST_NULL:
            raise MPI.Exception(MPI.ERR_REQUEST)
        self._plan = self.run = None  # a dropped plan is released later, while its `free` may wait for the other ranks

    def free(self) -> None:
        if self:
            self.Free()

    def __bool__(self) -> bool:
        return self._plan is not None
