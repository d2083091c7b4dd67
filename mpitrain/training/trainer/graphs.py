"""Work on a device as CUDA graphs: recorded once for each kind of input, then launched with one call.

    work     kernels ... later(a) ... cut() ... kernels ... later(b)
    launch   one copy of all inputs | graph 1 | a() | graph 2 | b()

A graph works on the memory of when it was recorded, and its kernels keep their arguments. So all that differs from call
to call is copied into place first, through pinned memory. All other memory comes from a pool that only the graphs use.
What the host must do in between, such as to start an allreduce, is an action between two graphs.

    CUDA C++ Programming Guide, "CUDA Graphs"
"""

import math
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from mpitrain.device import POOLS_OF_GRAPHS, Device
from mpitrain.errors import GPUFull, UsageError, refusal_if_gpu_is_full
from mpitrain.ops.indices import note_checks, unread_checks
from mpitrain.ops.tape.traced import flattened
from mpitrain.training.batches.feed import ChosenRows

KEPT = 16
"""Kinds of work at most. Usual are the first, middle and last microbatch, in an epoch's last step and in others."""

ALIGNMENT = 256
"""Bytes, of each input in its block."""

LARGE = 1 << 20
"""Bytes of inputs from which on they travel in a stream of their own, beside the work before."""

Work = Callable[[Any], Any]
Action = Callable[[], object]


class Part(NamedTuple):
    """A graph, and the actions of the host that follow it."""

    graph: Any
    actions: list[Action]


class Inputs:
    """One block of the device for arrays like these, of which any may be None. `placed` are its parts."""

    def __init__(self, xp: Any, arrays: Sequence[Any]):
        sizes = [0 if one is None else math.prod(one.shape) * one.dtype.itemsize for one in arrays]
        *self.starts, total = accumulate((-(-size // ALIGNMENT) * ALIGNMENT for size in sizes), initial=0)
        self.block = xp.empty(total, np.uint8)
        self.staging = xp.empty(total, np.uint8) if total >= LARGE else None
        self.placed = [
            None if one is None else self.block[start : start + size].view(one.dtype).reshape(one.shape)
            for one, start, size in zip(arrays, self.starts, sizes, strict=True)
        ]
        self.is_staging_free = xp.cuda.get_current_stream().record()


class Uploads:
    """Copies arrays of the host to `Inputs` on the device `xp`. The host does not wait for that."""

    def __init__(self, xp: Any):
        self._xp = xp
        self._stream = xp.cuda.Stream(non_blocking=True)
        self._pinned: deque[tuple[Any, np.ndarray]] = deque()  # each is read until its event; the oldest first

    def send(self, arrays: Sequence[Any], inputs: Inputs) -> None:
        """Give `inputs` these `arrays` in the order of the current stream."""
        if not arrays:
            return
        current = self._xp.cuda.get_current_stream()
        nbytes = inputs.block.size
        memory = self._pinned.popleft()[1] if self._pinned and self._pinned[0][0].done else None
        if memory is None or memory.size < nbytes:
            memory = np.frombuffer(self._xp.cuda.alloc_pinned_memory(nbytes), np.uint8)
        for one, start in zip(arrays, inputs.starts, strict=True):
            if type(one) is ChosenRows:
                one.gather(np.ndarray(one.shape, one.dtype, memory, start))
            elif one is not None:
                np.ndarray(one.shape, one.dtype, memory, start)[...] = one
        if inputs.staging is None:
            inputs.block.set(memory[:nbytes], current)
            self._pinned.append((current.record(), memory))
            return
        self._stream.wait_event(inputs.is_staging_free)
        inputs.staging.set(memory[:nbytes], self._stream)
        current.wait_event(arrived := self._stream.record())
        self._pinned.append((arrived, memory))
        inputs.block[...] = inputs.staging
        inputs.is_staging_free = current.record()


@dataclass
class Recorded:
    """The graphs of some work, with their `inputs` and `results`.

    Attributes:
        checks: The devices on which they check indices.
        latest: The work and the arguments of their last launch, unless they have been compared since.
        wants_check: Whether they are still to be compared with the plain work.
    """

    parts: list[Part]
    inputs: Inputs
    results: Any
    checks: frozenset[Any]
    latest: tuple[Work, Any] | None = None
    wants_check: bool = True


class Graphs:
    """The graphs of a device. They share their memory, so the results of one last only until another is launched.

    With `side_by_side`, work of one graph runs in a stream of its own, until an action needs its results.

    If it must leave so many `spare` bytes for others, graphs are optional. All work then runs plainly from the first
    time on that it cannot be recorded, or that these bytes are not free: `failure` says why.
    """

    def __init__(self, device: Device, side_by_side: bool = False, spare: int | None = None):
        self._device = device
        self._side_by_side = side_by_side
        self._spare = spare
        self.failure = ""
        self._stream = device.xp.cuda.Stream(non_blocking=True)
        self._uploads = Uploads(device.xp)
        self._is_aside = False  # a graph was launched in that stream, and is not yet joined
        self._is_silent = False  # actions are omitted
        self._actions: list[Action] = []  # of the work that runs in Python now, since its last cut
        self.cut: Action = _nothing  # for that work: end the graph here, so that its actions follow at once
        self._recorded: dict[Any, Recorded | None] = {}  # the one that was used longest ago comes first
        self._plans: dict[Any, dict[Any, Any]] = {}  # of cuFFT, for each of those
        self._pool = device.xp.cuda.MemoryPool(partial(_allocate, device.xp.cuda))
        self._pool.set_limit(size=0)  # none: at a limit, too, it would free blocks
        POOLS_OF_GRAPHS[id(self._pool)] = self._pool

    def __del__(self) -> None:
        """No finalizer could hold the records: their actions lead back here."""
        if not sys.is_finalizing() and POOLS_OF_GRAPHS.pop(id(vars(self).get("_pool")), None) is not None:
            self._forget()

    def later(self, action: Action, needs_results: bool = True) -> None:
        """Let the host do an `action` after the present graph, in each launch. The work calls this."""
        if needs_results and self._side_by_side:
            self._actions.append(self._join)
        self._actions.append(action)

    def between(self, action: Action) -> None:
        """Let the host do an `action` here, between two graphs. The work calls this."""
        self.later(action)
        self.cut()

    def run(self, work: Work, given: Any, constants: tuple[Any, ...], compares: bool = False) -> Any:
        """Return `work(given)`, with these nested arrays of the host on the device. Any of them may be None.

        Calls with the same shapes, types and `constants` must launch the same kernels, and have the same actions. The
        first of them runs as it is, which compiles the kernels and fills their caches. The second is recorded.
        If it `compares`, `comparisons` may repeat it.
        """
        arrays, _ = flattened(given)
        kind = *constants, *[None if one is None else (one.shape, one.dtype) for one in arrays]
        if (recorded := self._recorded.get(kind)) is not None:
            self._recorded[kind] = self._recorded.pop(kind)
            self._launch(kind, recorded, arrays)
        elif kind not in self._recorded or self.failure:
            if len(self._recorded) >= KEPT:
                oldest = next(iter(self._recorded))
                del self._recorded[oldest], self._plans[oldest]
            self._recorded[kind] = None
            self._plans[kind] = {}
            return self._run_plainly(kind, work, given)
        elif (recorded := self._record(kind, work, given)) is None:
            return self.run(work, given, constants)
        if compares and recorded.wants_check:
            recorded.latest = work, given
        return recorded.results

    def comparisons(self) -> Iterator[tuple[Callable[[], Any], Callable[[], Any]]]:
        """Yield two functions for the last launch of each kind: to repeat it, and to do it plainly, without actions.

        If graphs are optional, each comes only once.
        """
        self._is_silent = True
        try:
            for kind in list(self._recorded):
                if (recorded := self._recorded.get(kind)) is not None and recorded.latest is not None:
                    (work, given), recorded.latest = recorded.latest, None
                    recorded.wants_check = self._spare is None
                    launch = partial(self._launch, kind, recorded, flattened(given)[0])
                    yield launch, partial(self._run_plainly, kind, work, given)
        finally:
            self._is_silent = False

    def _launch(self, kind: Any, recorded: Recorded, arrays: list[Any]) -> Any:
        self._uploads.send(arrays, recorded.inputs)
        # The plans of cuFFT have memory that all ranks share.
        if self._side_by_side and len(recorded.parts) == 1 and not self._plans[kind]:
            self._stream.wait_event(self._device.xp.cuda.get_current_stream().record())
            recorded.parts[0].graph.launch(self._stream)
            self._is_aside = True
            try:
                self._act(recorded.parts[0].actions)
            finally:  # a fault may end a virtual rank meanwhile, and free its arrays
                self._join()
        else:
            for graph, actions in recorded.parts:
                graph.launch()
                self._act(actions)
        note_checks(recorded.checks)
        return recorded.results

    def _act(self, actions: list[Action]) -> None:
        if not self._is_silent:
            for action in actions:
                action()

    def _join(self) -> None:
        """Let the caller's stream wait for the last graph. The host does not wait."""
        if self._is_aside:
            self._device.xp.cuda.get_current_stream().wait_event(self._stream.record())
            self._is_aside = False

    def _run_plainly(self, kind: Any, work: Work, given: Any) -> Any:
        arrays, nested = flattened(given)
        placed = [None if one is None else self._device.array(np.ascontiguousarray(one)) for one in arrays]
        self.make_room()
        return self._execute(partial(work, nested(placed)), self._plans[kind], records=False)[1]

    def _record(self, kind: Any, work: Work, given: Any) -> Recorded | None:
        """Record some work, and do it. Return None, with nothing done, if it has to run plainly."""
        xp = self._device.xp
        arrays, nested = flattened(given)
        is_emulated = self._device.name == "emulated"  # which does the work while it records
        try:
            # What the plain work has left in the default pool is about what its graphs will take.
            if xp.cuda.runtime.memGetInfo()[0] < (self._spare or 0):
                raise GPUFull("graphs: the GPU's memory is nearly full")
            xp.get_default_memory_pool().free_all_blocks()  # no input may take a part of such a block
            inputs = Inputs(xp, arrays)
            if is_emulated:
                self._uploads.send(arrays, inputs)
            parts, results = self._execute(partial(work, nested(inputs.placed)), self._plans[kind], records=True)
        except (UsageError, MemoryError) as error:
            if self._spare is None:
                raise
            self.failure = str(error).partition(": expected")[0] or "graphs: the memory is full"
        if self.failure:  # only now has the error let go of the work's arrays
            self.clear()
            return None
        recorded = self._recorded[kind] = Recorded(parts, inputs, results, unread_checks())
        if not is_emulated:
            self._launch(kind, recorded, arrays)
        return recorded

    def _execute(self, work: Callable[[], Any], plans: dict[Any, Any], records: bool) -> tuple[list[Part], Any]:
        """Run the Python of some work in the stream that records. Return its parts, and its result."""
        parts = list[Part]()
        inside = ExitStack()

        def begin() -> None:
            self._actions = []
            inside.enter_context(self._on_own_stream())
            inside.enter_context(_keeping_plans(self._device, plans))
            if records:
                inside.enter_context(self._capturing(parts))

        def end() -> None:
            inside.close()  # all virtual ranks share the current stream, and an action lets others run
            if not records or self._device.name == "emulated":
                self._act(self._actions)

        def cut() -> None:
            end()
            begin()

        self.cut = cut
        try:
            with inside:
                begin()
                results = work()
                end()
        finally:
            self.cut = _nothing
            self._actions = []
        return parts, results

    @contextmanager
    def _on_own_stream(self) -> Iterator[None]:
        """Run a block on the stream that records, in the caller's order. CuPy 14.3 has FFT plans for each stream."""
        callers = self._device.xp.cuda.get_current_stream()
        self._stream.wait_event(callers.record())
        try:
            with self._stream:
                yield
        finally:
            callers.wait_event(self._stream.record())

    @contextmanager
    def _capturing(self, parts: list[Part]) -> Iterator[None]:
        """Record the kernels of a block as one more of the `parts`."""
        with self._device.xp.cuda.using_allocator(self._pool.malloc):
            self._stream.begin_capture()  # in CuPy's default mode, in which the pool may grow
            try:
                yield
            except BaseException as error:
                with suppress(RuntimeError):  # a refused call spoils the capture
                    self._stream.end_capture()
                if not isinstance(error, RuntimeError) or refusal_if_gpu_is_full(error):
                    raise
                raise _not_recorded(error) from error
            try:
                parts.append(Part(self._stream.end_capture(), self._actions))
            except RuntimeError as error:
                raise _not_recorded(error) from error

    def make_room(self) -> None:
        """Drop the graphs unless a pass fits beside them: it may need as much again. They are recorded anew."""
        xp = self._device.xp
        needed = self._pool.total_bytes()
        if needed and xp.cuda.runtime.memGetInfo()[0] + xp.get_default_memory_pool().free_bytes() < needed:
            self._forget()

    def clear(self) -> None:
        """Drop all graphs. The next call of each kind runs as it is, since it may need other kernels now."""
        self._forget()
        self._recorded.clear()
        self._plans.clear()

    def _forget(self) -> None:
        """Drop all graphs, and free their memory. Each is recorded again when it is needed.

        To drop the pool would not do: CuPy 14.0 then frees even the blocks that are in use, and later versions none.
        """
        self._recorded.update(dict.fromkeys(self._recorded))
        with self._device.xp.cuda.Device(self._device.index):
            self._pool.free_all_blocks()


def _nothing() -> None:
    pass


def _not_recorded(error: Exception) -> UsageError:
    return UsageError(
        f"graphs: the pass cannot be recorded ({' '.join(str(error).split())}): expected layers and a loss that "
        f"neither read numbers from the device nor take arrays from the host, as a Dropout does whose rows are not "
        f"the samples, nor call a solver of np.linalg, such as solve, inv, det or cholesky; omit graphs"
    )


def _allocate(cuda: Any, nbytes: int) -> Any:
    """Return a new block for the graphs' pool.

    Raises:
        GPUFull: After CUDA's own error the pool would free its unused blocks, on which recorded
            graphs still work.
    """
    try:
        return cuda.MemoryPointer(cuda.Memory(nbytes), 0)
    except cuda.runtime.CUDARuntimeError as error:
        if not refusal_if_gpu_is_full(error):
            raise
        raise GPUFull(f"graphs: cannot allocate {nbytes:,} more bytes") from None


@contextmanager
def _keeping_plans(device: Device, plans: dict[Any, Any]) -> Iterator[None]:
    """Let Fourier transforms use these `plans` of cuFFT, and add the plans that they make.

    A graph works on the memory of its plans, but CuPy's cache destroys all but the latest 16. And cuFFT may crash if it
    makes a plan while a graph is recorded. From CuPy 14.3 on, other transforms would take nvmath, with other plans.
    """
    if device.name == "emulated":
        yield
        return
    cache = device.xp.fft.config.get_plan_cache()
    count = cache.get_size()
    nbytes = cache.get_memsize()
    cache.set_size(-1)
    cache.set_memsize(-1)
    core = device.xp._core
    accelerators = core.get_routine_accelerators()
    nvmath = getattr(core._accelerator, "ACCELERATOR_NVMATH", None)
    core.set_routine_accelerators([one for one in accelerators if one != nvmath])
    try:
        for key, plan in plans.items():
            cache[key] = plan
        yield
        # CuPy frees a plan of nvmath when it leaves the cache, whoever holds it.
        plans.update((key, node.plan) for key, node in cache if not hasattr(node.plan, "_cupy_fft_cache_cleanup"))
    finally:
        core.set_routine_accelerators(accelerators)
        cache.set_size(count)
        cache.set_memsize(nbytes)
