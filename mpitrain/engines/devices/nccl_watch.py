"""What the watch over waits must know of NCCL, which waits on the GPU, where no stack shows it.

The host is then blocked in some copy or synchronisation of CuPy's. So the watch asks which call the GPU has begun and
not ended, and whether NCCL has an error. Before the job ends the communicators are aborted: a kernel that waits for
ever would keep its process from ending.
"""

import threading
import time
from typing import Any, NamedTuple

from mpitrain.engines.devices.streams import StreamWork
from mpitrain.engines.progress import Progress
from mpitrain.engines.watch.endings import BEFORE_ABORT, FAULTS
from mpitrain.engines.watch.whereabouts import HIDDEN_WAITS

ABORTING = 5.0
"""Seconds that NCCL may take to abort."""

_open: list[Any] = []  # worlds
_lock = threading.Lock()  # no communicator is destroyed while the watch asks it


class Stuck(NamedTuple):
    """A call on the GPU, as `whereabouts` takes it."""

    name: str
    peer: int | None
    progress: Progress
    number: int


def watch(world: Any) -> None:
    """Watch an `NcclWorld` until `forget`."""
    _open.append(world)


def forget(world: Any) -> None:
    with _lock:
        _open.remove(world)


def running_call(thread: int) -> Stuck | None:
    """Return the call of NCCL that the GPU is in, if it is in one."""
    for world in tuple(_open):
        world.queue.device.use()
        for work in tuple(world.progress.under_way):
            if isinstance(work, StreamWork) and work.queue is world.queue and work.is_running():
                operation = work.event.operation
                what = f"{operation.collective} of {operation.nbytes:,} bytes"
                how = f"rank {work.peer}" if work.peer is not None else f"algorithm {operation.algorithm}"
                return Stuck(f"{what} on the GPU ({how}, engine nccl)", work.peer, work.progress, work.number)
    return None


def fault() -> str | None:
    """Return what NCCL has found wrong in the background, such as a broken link."""
    with _lock:
        for world in _open:
            try:
                world.nccl.comm.check_async_error()
            except world.nccl.module.NcclError as error:
                return f"NCCL has failed: {error}; NCCL_DEBUG=WARN shows why"
    return None


def abort() -> None:
    """Abort all communicators. What waited for them goes on with wrong data, so its next call raises.

    Each has a thread: one abort waits for the whole GPU, and so for the kernel of another communicator that hangs.
    """

    def abort_one(world: Any) -> None:
        world.queue.device.use()
        world.nccl.comm.abort()

    worlds, deadline = tuple(_open), time.monotonic() + ABORTING
    for world in worlds:
        world.queue.aborted = True
    threads = [threading.Thread(target=abort_one, args=(world,), daemon=True) for world in worlds]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


HIDDEN_WAITS.append(running_call)
FAULTS.append(fault)
BEFORE_ABORT.append(abort)
