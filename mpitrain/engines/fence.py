"""Full memory barriers for Python that need no MPI, so that any thread may call them."""

import platform
import threading
from collections.abc import Callable


def fence_without_mpi() -> Callable[[], object] | None:
    """Return a full memory barrier; None on a processor for which we know none."""
    return {"x86_64": _fence_on_x86, "aarch64": _fence_on_arm}.get(platform.machine())


def _fence_on_x86() -> None:
    """Take a lock, whose atomic instruction is a full barrier on x86."""
    threading.Lock().acquire()


def _fence_on_arm() -> None:
    """Order all earlier accesses to memory before all later ones, on ARMv8.

    Earlier accesses stay before a release, and later ones after an acquire. ARMv8 also keeps a release before an
    acquire that follows it, so the pair is a full barrier. POWER does not promise that.
    """
    lock = threading.Lock()
    lock.acquire()
    lock.release()
    lock.acquire()
