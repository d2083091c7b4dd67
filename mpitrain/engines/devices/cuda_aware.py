"""An MPI library that takes addresses of a device: our schedules by its messages, with our kernels between them.

MPI knows nothing of streams. So the host waits for the stream before it posts a step's messages, and for the messages
before it gives the step's kernels to the stream: one such wait a step, which NCCL does without.
"""

import os
from collections.abc import Iterable
from types import ModuleType
from typing import Any

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.engines.binding import Stage
from mpitrain.engines.call import Call
from mpitrain.engines.devices.streams import DeviceQueue, Mark, StreamWorld, is_reached
from mpitrain.engines.execute import BoundStep, Messages, Messenger, Requests, StagedPlan, StagedWork
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.watch.signature import Signature
from mpitrain.errors import ScheduleError
from mpitrain.tuning import Choice
from mpitrain.world import Operation

CUDA_AWARE = "cuda_aware"


class Parcel:
    """A step's messages: posted once the stream has come to its mark, where their data are."""

    def __init__(self, mark: Mark, messages: Messages):
        self.mark, self._messages = mark, messages
        self._requests: Requests | None = None

    def requests(self) -> Requests:
        """Posted now, if they are not yet."""
        if self._requests is None:
            self._requests = self._messages.post()
        return self._requests


class Parcels(Messages):
    """`Messages` that wait for a stream."""

    def __init__(self, queue: DeviceQueue, messages: Messages):
        self._queue, self._messages = queue, messages

    def post(self) -> Requests:
        return [Parcel(self._queue.mark(), self._messages)]

    def free(self) -> None:
        self._messages.free()


class AwareMessenger:
    """A `Messenger` before which each step's stream comes first; `through` moves what is posted."""

    def __init__(self, through: Messenger, queue: DeviceQueue):
        self._through, self._queue, self.progress = through, queue, queue.progress
        self.failures = through.failures

    def prepare(self, stage: Stage, tag: int, kept: bool) -> Parcels:
        return Parcels(self._queue, self._through.prepare(stage, tag, kept))

    def test(self, requests: Requests) -> bool:
        xp = self._queue.xp
        return all(is_reached(xp, parcel.mark) and self._through.test(parcel.requests()) for parcel in requests)

    def wait(self, requests: Requests) -> None:
        if self.progress.works.all_busy:
            for parcel in requests:
                parcel.mark.synchronize()
                self._through.wait(parcel.requests())
        while not self.test(requests):
            self.pause()

    def pause(self) -> None:
        self.progress.works.move_on()
        os.sched_yield()


class AwarePlan(StagedPlan):
    """A program that the host leads from step to step."""

    def __init__(self, messenger: AwareMessenger, queue: DeviceQueue, steps: Iterable[BoundStep], *rest: Any):
        super().__init__(messenger, steps, *rest)
        self.queue = queue

    def run(self) -> Any:
        return EnginePlan.run(self)

    def begin(self) -> "AwareWork":
        self.check_may_start()
        self.work = AwareWork(self)
        return self.work


class AwareWork(StagedWork):
    """Its kernels run in our stream: after what the caller's had been given, and before what that is given next."""

    def __init__(self, plan: AwarePlan):
        self._queue = plan.queue
        self._last: Mark | None = None
        self._queue.follow_caller()
        super().__init__(plan)

    def move_on(self) -> None:
        self._queue.device.use()
        super().move_on()

    def _advance(self) -> None:
        with self._queue.stream:
            super()._advance()

    def end(self) -> None:
        self._last = self._queue.mark()
        super().end()

    def test(self) -> bool:
        return super().test() and self._last is not None and self._last.done

    def wait(self) -> Any:
        result = super().wait()
        if self._last is not None:
            self._queue.caller_follows(self._last)
        return result


class AwareWorld(StreamWorld):
    """The ranks of `host`, a world of its own, for arrays of their devices (`xp`). Collective to make and close."""

    engine = CUDA_AWARE
    host: MPIWorld
    messenger: AwareMessenger

    def __init__(self, host: MPIWorld, xp: ModuleType):
        super().__init__(host, xp)
        self.messenger = AwareMessenger(host.messenger, self.queue)

    def set_out(self) -> None:
        """Return once what was started needs the host no more."""
        self.progress.wait_for_all()

    def settle(self) -> None:
        """The host waits until the device has done everything that was started."""
        self.set_out()
        self.queue.stream.synchronize()

    def _tag(self, called: Signature | None, kept: bool) -> int:
        return self.host._tag(called, kept)

    def _plan(  # type: ignore[override]
        self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool
    ) -> AwarePlan:
        with self.queue.stream:  # whose memory the scratch is then, and remains
            steps = list(self._steps(call, algorithm, kept))
        return AwarePlan(self.messenger, self.queue, steps, operation, choice.reason, call.result)

    def _opaque(self, call: Call, operation: Operation, why: str) -> AwarePlan:  # type: ignore[override]
        raise ScheduleError(
            f"the MPI library's own {call.collective} is not available for devices: choose one of our algorithms"
        )
