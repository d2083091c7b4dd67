"""The messages of schedules, and the caller's own, between virtual ranks."""

from collections.abc import Sequence
from typing import Any

from mpitrain.engines.binding import Stage
from mpitrain.engines.execute import Messages, Requests
from mpitrain.engines.progress import Progress
from mpitrain.engines.virtual.fabric import Fabric, Message, Scheduled
from mpitrain.engines.virtual.rank import Rank, Request
from mpitrain.world import Array, Envelope, Work


class VirtualMessages(Messages):
    """The messages of a stage, to be posted as often as one likes, in a `context`: a world and a tag. Those of
    different lengths never meet."""

    __slots__ = ("_messenger", "_stage", "context")

    def __init__(self, messenger: "VirtualMessenger", stage: Stage, context: Any):
        self._messenger, self._stage, self.context = messenger, stage, context

    def post(self) -> Requests:
        fabric, rank, members = self._messenger.fabric, self._messenger.rank.number, self._messenger.members
        world, tag = self.context
        return [
            post(rank, members[peer], Scheduled(world, tag, array.nbytes), array)
            for post, messages in ((fabric.recv, self._stage.recv), (fabric.send, self._stage.send))
            for peer, array in messages
        ]


class VirtualMessenger:
    """The `Messenger` of a virtual rank; `members` are the ranks of its world, by their numbers in the whole job."""

    failures: tuple[type[Exception], ...] = (Exception,)

    def __init__(self, rank: Rank, fabric: Fabric, members: Sequence[int], world: Any, progress: Progress):
        self.rank, self.fabric, self.members, self.progress = rank, fabric, members, progress
        self.world = world

    def prepare(self, stage: Stage, tag: int, kept: bool) -> VirtualMessages:
        return VirtualMessages(self, stage, (self.world, tag))

    def test(self, requests: Requests) -> bool:
        for request in requests:
            if not request.done:
                return False
        self._raise_error(requests)
        return True

    def wait(self, requests: Requests) -> None:
        with self.progress.lock:
            if self.progress.works.all_busy:
                self.wait_for(requests)
            else:
                self.rank.until(lambda: self.test(requests), lambda: requests)

    def wait_for(self, requests: Requests) -> None:
        """While nothing else of this rank's need move."""
        kernel = self.rank.kernel
        task = kernel.task
        task.missing = 0
        for request in requests:
            if not request.done:
                request.task = task
                task.missing += 1
        if task.missing:
            task.requests, begun = requests, kernel.now
            kernel.wait()
            task.requests = ()
            for request in requests:
                request.task = None
            self.rank.waited(begun, requests)
        self._raise_error(requests)

    def pause(self) -> None:
        raise AssertionError("data between virtual ranks go in one strand")

    def envelope(self, message: Message) -> Envelope:
        return Envelope(self.members.index(message.source), message.context.tag, message.send.array.nbytes)

    def _raise_error(self, requests: Requests) -> None:
        if self.rank.failures:
            for request in requests:
                if request.error is not None:
                    self.fabric.launch_transfers()  # before the program has its arrays back
                    raise request.error


class VirtualMessageWork(Work):
    """One message from the caller's hands."""

    def __init__(self, messenger: VirtualMessenger, request: Request, buffer: Array):
        self._messenger, self._request, self._buffer = messenger, request, buffer

    @property
    def envelope(self) -> Envelope | None:
        return None if self._request.message is None else self._messenger.envelope(self._request.message)

    def test(self) -> bool:
        self._messenger.progress.works.poll()
        if self._request.done:
            self._request.show()
        if self._messenger.test([self._request]):
            return True
        self._messenger.progress.works.polled()
        return False

    def wait(self) -> Array:
        try:
            self._messenger.wait([self._request])
        finally:
            self._request.show()
        return self._buffer
