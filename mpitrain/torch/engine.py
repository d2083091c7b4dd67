"""What is under way, and who moves it on.

program      asks for an operation, and goes on, or waits
engine       looks after all operations that are under way, so that none waits for another one's peer
futures      other threads complete them: what follows on one may wait for another
"""

import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.futures import Future

import mpitrain
from mpitrain.base.process.children import disable, fork_safe, in_children
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MPI, before_finalize
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.progress import RANK_GPU, Progress
from mpitrain.engines.watch.desk import DEBUGGING
from mpitrain.engines.watch.endings import say
from mpitrain.engines.watch.sites import LIBRARIES
from mpitrain.engines.watch.whereabouts import HIDDEN_WAITS, TELLERS, Told
from mpitrain.torch.order import ORDERS, CallOrder, Turn
from mpitrain.torch.tensors import After
from mpitrain.world import Work


class Operation(dist.Work):
    """What the program gets. `begin` starts works; `after` them comes what it has listed.

    It may take `limit` seconds. `peer`: of a message. `progress`: of its world. `prepare` starts works that must be
    done before it can begin. All ranks must start their collectives in one order, so nothing of it starts until the
    `earlier` one has begun. Its callbacks get their turns in `order`.
    """

    def __init__(
        self,
        name: str,
        begin: Callable[[After], Sequence[Work]],
        result: Any,
        limit: float = math.inf,
        peer: int | None = None,
        progress: Progress | None = None,
        prepare: Callable[[], Sequence[Work]] | None = None,
        earlier: "Operation | Turn | None" = None,
        order: CallOrder | None = None,
    ):
        super().__init__()
        self.name, self.peer, self._result = name, peer, result
        self._limit, self.progress = limit, progress
        self._asked = time.monotonic() if peer is None else math.inf  # as gloo, for messages from `wait` on
        self._works: Sequence[Work] = ()
        self._after: After = []
        self._stages: list[Callable[[], Sequence[Work]]] = [partial(begin, self._after)]
        if prepare is not None:
            self._stages.insert(0, prepare)
        self._earlier, self._order = earlier, order
        self._error: Exception | None = None
        self._over: Any = Future()
        self._future: Any = None

    @property
    def begun(self) -> bool:
        """Whether it has started its last works, or has failed."""
        return not self._stages

    @property
    def is_held(self) -> bool:
        """Whether an earlier one has yet to begin."""
        return self._earlier is not None and not self._earlier.begun

    def over(self) -> bool:
        """Move it on; return whether it is done, or has failed. The caller holds the engine's lock."""
        if ENGINE.stopped is not None:
            return self._give_up(ENGINE.stopped)
        try:
            while not self.is_held and all(work.test() for work in self._works):
                if not self._stages:
                    return True
                with torch._C._DisableFuncTorch():
                    self._works, self._earlier = self._stages.pop(0)(), None
        except Exception as error:
            self._error, self._stages = error, []
            return True
        if DEBUGGING.is_set():
            self._asked = time.monotonic()
        if time.monotonic() - self._asked < self._limit:
            return False
        return self._give_up(f"Timed out after {self._limit:g} seconds: other ranks are late")

    def _give_up(self, why: str) -> bool:
        self._error, self._stages = dist.DistBackendError(f"{self.name}: {why}"), []
        LATE.append(self)
        return True

    @property
    def number(self) -> int:
        """Of its world's collectives."""
        return max((getattr(work, "number", 0) for work in self._works), default=0)

    def complete(self) -> None:
        """Once it is over. Without the lock, since what follows on it may ask for more."""
        if self._error is None:
            try:
                with torch._C._DisableFuncTorch():
                    for action in self._after:
                        action()
            except Exception as error:
                self._error = error
            self._after = []
        self._over.set_result(None)

    def wait(self, timeout: timedelta = timedelta()) -> bool:
        """0: as long as it takes."""
        self._asked = min(self._asked, time.monotonic())
        until = time.monotonic() + timeout.total_seconds()
        while timeout and not self.is_completed():
            if time.monotonic() > until:
                raise dist.DistBackendError(f"{self.name}: not done after {timeout.total_seconds():g} seconds")
            time.sleep(PAUSE)
        self._over.wait()
        self._outcome()
        return True

    def get_future(self) -> Any:
        if self._future is None:  # most operations need none
            self._future = self._over.then(lambda _: self._outcome())  # DDP knows no error but one of a callback
            if self._order is not None:
                ORDERS[self._future] = self._order
        return self._future

    def is_completed(self) -> bool:
        return self._over.done()

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> Exception | None:
        return self._error

    def result(self) -> Any:
        """Wait, and return the tensors that the operation has written."""
        self.wait()
        return self._result

    def _outcome(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._result

    def source_rank(self) -> int:
        envelope = self._works[0].envelope
        return -1 if envelope is None else envelope.peer

    _source_rank = source_rank


LATE: list[Operation] = []
"""What was given up; its memory still belongs to it."""

PAUSE = 20e-6
"""Seconds between two looks at what is under way; longer ones after many in vain."""

PATIENCE = 1e-3
"""Seconds for which who asks for an operation looks after it: on one node every byte is moved by a core, and other
ranks are often as far as this one."""


class Engine:
    """Whoever holds its `lock` may call our World. A thread looks after what is still under way when the program goes
    on."""

    def __init__(self, patience: float) -> None:
        self.lock, self._patience = fork_safe(threading.Lock()), patience
        self.under_way: list[Operation] = []
        self.unused: list[MPIWorld] = []  # of groups that are gone; any thread may append
        self.stopped: str | None = None  # why all operations fail for now
        self._left = threading.Semaphore(0)  # operations that the program left under way
        self._over = False
        self._ended = ThreadPoolExecutor(1024, "mpitrain torch futures")  # as many as are needed
        self._thread = threading.Thread(target=self._run, name="mpitrain torch engine", daemon=True)
        self._thread.start()
        before_finalize(self.end)
        if WORLD.size > 1:
            in_children(self, lambda engine: disable(engine, ["ask"]))

    def end(self) -> None:
        """No thread may be in MPI when that ends."""
        self._over = True
        self._left.release()
        self._thread.join()

    def ask(self, operation: Operation) -> Operation:
        with self.lock:
            if self.unused:
                self.close_unused()
            ended = self._brief(operation)
            if not ended:
                self.under_way.append(operation)
        if ended:
            operation.complete()
        else:
            self._left.release()
        return operation

    def soon(self, function: Callable[[], None]) -> None:
        """Call a function in another thread."""
        try:
            self._ended.submit(function)
        except RuntimeError:  # Python starts no more threads: a handler of atexit waits for it
            function()

    def close_unused(self) -> None:
        """Close the worlds of groups that are gone, as far as that needs no waiting. The caller holds the lock."""
        busy = [operation.progress for operation in (*self.under_way, *LATE)]
        for world in list(self.unused):
            if world.progress not in busy and world.leave():
                self.unused.remove(world)

    def _brief(self, operation: Operation) -> bool:
        """Begin the operation; return whether it is over soon."""
        until = time.perf_counter() + self._patience
        while not operation.over():
            if time.perf_counter() > until or operation.is_held:
                return False
            os.sched_yield()
        return True

    def _run(self) -> None:
        looks = 0
        while not self._over:
            if not self.under_way:
                self._left.acquire()
                continue
            RANK_GPU.select()
            with self.lock:
                ended = [operation for operation in self.under_way if operation.over()]
                self.under_way = [operation for operation in self.under_way if operation not in ended]
            for operation in ended:
                self.soon(operation.complete)
            looks = 0 if ended else looks + 1
            if not ended:
                time.sleep(PAUSE if looks < 1000 else 50 * PAUSE)


def waits(values: Mapping[str, Any]) -> Told | None:
    """For the report of ranks that wait."""
    operation = values.get("self")
    if not isinstance(operation, Operation) or not vars(operation).keys() >= {"name", "peer"}:
        return None  # the watch's thread may look while the constructor runs
    return operation.name, operation.peer, None


TELLERS[__file__] = waits


class Idleness:
    """DDP waits for its buckets inside PyTorch: a thread that needs no processor waits for what is under way."""

    def __init__(self) -> None:
        self._seen, self._used, self._idle = 0.0, 0.0, False

    def __call__(self, thread: int) -> Operation | None:
        now, oldest = time.monotonic(), next(iter(ENGINE.under_way), None)
        if now - self._seen > WINDOW:
            used = time.clock_gettime(time.pthread_getcpuclockid(thread))
            self._idle = used - self._used < 0.05 * (now - self._seen)
            self._seen, self._used = now, used
        return oldest if self._idle else None


WINDOW = 0.5
"""Seconds."""

HIDDEN_WAITS.append(Idleness())
LIBRARIES.append(str(Path(torch.__file__).parent))


WORLD = mpitrain.init()
if MPI.Query_thread() < MPI.THREAD_SERIALIZED and WORLD.rank == 0:
    say(
        "mpitrain: the backend for PyTorch calls MPI from a second thread, which this thread level does not allow: "
        "expected MPI4PY_RC_THREAD_LEVEL=serialized or multiple"
    )
WORKS.looked_after = True
ENGINE = Engine(PATIENCE if WORLD.node_size == WORLD.size else 0.0)
