"""What our code uses of `cupy.cuda`. Everything executes at once: streams and events have nothing to wait for."""

import platform
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import SimpleNamespace
from typing import Any

from mpitrain.ops.emulated import _limits, capture

MULTIPROCESSORS = 2  # few, so that grids are small; a GPU has a hundred


class Device(AbstractContextManager["Device"]):
    """The one device, number 0. Entering it changes nothing."""

    def __init__(self, device: int = 0):
        if device != 0:
            raise RuntimeError("cudaErrorInvalidDevice: invalid device ordinal")
        self.id = device
        self.attributes = {
            "MultiProcessorCount": MULTIPROCESSORS,
            "MaxSharedMemoryPerBlockOptin": _limits.played().shared,
        }
        self.compute_capability = str(_limits.capability)

    def __exit__(self, *failure: Any) -> None:
        """Do nothing: entering has changed nothing."""

    __hash__ = None  # type: ignore[assignment]  # as CuPy's

    def __eq__(self, other: Any) -> bool:
        return isinstance(other, Device) and other.id == self.id

    def __repr__(self) -> str:
        return f"<emulated device {self.id}>"

    def use(self) -> None:
        """Makes it the current device, which it is."""

    def synchronize(self) -> None:
        """Waits until all is done, which it is."""


class Stream(AbstractContextManager["Stream"]):
    """An order of work; it is done when it is given."""

    null: "Stream"

    def __init__(self, null: bool = False, non_blocking: bool = False):
        self.ptr, self.done = 0, True

    def __exit__(self, *failure: Any) -> None:
        """Do nothing: entering has changed nothing."""

    def use(self) -> "Stream":
        """Makes it the current stream."""
        return self

    def synchronize(self) -> None:
        """Waits until its work is done, which it is."""

    def record(self, event: "Event | None" = None) -> "Event":
        """An event at the end of the work so far."""
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: "Event") -> None:
        """What comes later begins after the event."""

    def begin_capture(self) -> None:
        """From now on work is recorded. RuntimeError on the null stream, as with CuPy."""
        if self is Stream.null:
            raise RuntimeError("cannot capture on the default (legacy) stream")
        capture.begin()

    def is_capturing(self) -> bool:
        return capture.is_recording()

    def end_capture(self) -> capture.Graph:
        """What was recorded."""
        return capture.end()


Stream.null = Stream(null=True)


class Event:
    """A moment in a stream."""

    def __init__(self, block: bool = False, disable_timing: bool = False):
        self.ptr, self.done, self.seconds = 0, True, 0.0

    def record(self, stream: Stream | None = None) -> None:
        """The moment is now."""
        self.seconds = time.perf_counter()

    def synchronize(self) -> None:
        """Waits for the moment, which has been."""


def get_elapsed_time(start: Event, end: Event) -> float:
    """Milliseconds between two events."""
    return (end.seconds - start.seconds) * 1e3


def get_current_stream() -> Stream:
    """The stream in which work is done."""
    return Stream.null


class MemoryPool:
    """Another pool than the default one; here all memory is the process's."""

    def __init__(self, allocator: Any = None):
        """Take no notice of the `allocator`."""

    def total_bytes(self) -> int:
        """Return 0: it holds no memory."""
        return 0

    def malloc(self, size: int) -> None:
        """For `using_allocator`."""

    def set_limit(self, size: int) -> None:
        """Do nothing: only the device has a limit."""

    def free_all_blocks(self) -> None:
        """Do nothing: it holds no memory."""


@contextmanager
def using_allocator(allocator: Any = None) -> Iterator[None]:
    """Within, new arrays come from another pool."""
    yield


def alloc_pinned_memory(size: int) -> bytearray:
    """Memory of the host from which the device can copy; has the buffer protocol."""
    return bytearray(size)


def _properties(device: int) -> dict[str, Any]:
    node = platform.node().encode()
    return {
        "name": b"emulated on the CPU",
        "uuid": node[:16].ljust(16, b"\0"),
        "totalGlobalMem": _limits.played().memory,
        "multiProcessorCount": MULTIPROCESSORS,
        "major": _limits.capability // 10,
        "minor": _limits.capability % 10,
    }


def _resident_blocks(function: int, threads: int, shared_bytes: int) -> int:
    """Return how many blocks a multiprocessor holds at once, if only their threads count."""
    return 2048 // threads


driver = SimpleNamespace(occupancyMaxActiveBlocksPerMultiprocessor=_resident_blocks)

runtime = SimpleNamespace(
    getDevice=lambda: 0,
    memGetInfo=lambda: (_limits.played().memory - _limits.pool_bytes["most"], _limits.played().memory),
    getDeviceCount=lambda: 1,
    getDeviceProperties=_properties,
    driverGetVersion=lambda: 0,
    runtimeGetVersion=lambda: 0,
)
