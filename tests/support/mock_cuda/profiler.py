"""Counts kernels at their full size, as Nsight Compute would, by interpreting a few blocks of each launch.

    profiler = mock_cuda.install(profiles=1).profiler
    profiler.watch(mpitrain.ops.launch)
    with profiler.recording() as launches:
        trainer.step()

Only small copies, sorts and small calls of `take` are computed, since they make the indices that other kernels follow.
"""

import hashlib
import math
from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import cache

import numpy as np
import nvrtc

from mock_cuda import estimates
from mock_cuda.interpreter.kernel import ARRAY, NOISE_BYTES, Sample

SAMPLED = 8  # blocks that stand for a launch
FEW_THREADS, FEW_BYTES = 1 << 16, 1 << 20
FEW_REGISTERS = 32  # taken for CuPy's own kernels: that many do not limit the occupancy


class Profiler:
    """Takes the work that the mock is given. `folder` keeps what ptxas has reported."""

    def __init__(self, gpus, folder):
        self._gpus, self._folder = gpus, folder
        self._launches, self._is_whole, self._arrays = None, False, []
        self._sources, self._known = {}, {}

    @contextmanager
    def recording(self, whole=False):
        """Give a list that gets the name and the counters of each launch, with its estimated "seconds".

        With `whole`, all blocks run on the real numbers: for kernels whose work depends on an earlier one's result.
        """
        self._launches, self._is_whole = [], whole
        try:
            yield self._launches
        finally:
            self._launches, self._is_whole = None, False

    def watch(self, launch):
        """Learn from mpitrain's module `launch` what CUDA is not told: the source of a kernel, and its arrays."""
        load = launch._function

        @cache
        def load_watched(xp, file, name):
            self._sources[name] = launch.source(file), launch.options(file, name)
            return _Watched(load(xp, file, name), self._arrays)

        launch._function = load_watched

    def registers(self, name):
        """Return the registers of a thread of this kernel."""
        if name not in self._sources:
            return FEW_REGISTERS
        digest = hashlib.sha256(repr(self._sources[name]).encode()).hexdigest()[:20]
        if not (path := self._folder / f"registers-{digest}").exists() or not path.read_text():
            path.write_text(str(nvrtc.compile_(*self._sources[name], f"sm_{estimates.CAPABILITY}")[name].registers))
        return int(path.read_text())

    def kernel(self, code, shape, shared, arguments):
        is_on_device = self._gpus.memory.is_on_device
        is_whole = self._is_whole or (code.name.startswith("cupy_take") and math.prod(shape) <= FEW_THREADS)
        if self._launches is None:
            return
        alike = [one[0] % 16 if is_on_device(int.from_bytes(one[:8], "little")) else one[:8] for one in arguments]
        key = code, shape, *alike, *(one[8:] for one in arguments)
        if is_whole or key not in self._known:
            self._known[key] = self._count(code, shape, shared, arguments, is_whole)
        self._launches.append((code.name, self._known[key]))

    def product(self, product):
        self._note("cuBLAS", product.nbytes, estimates.of_product(product))

    def copy(self, work, nbytes, passes):
        """Take a copy or a fill that goes over `nbytes` of the GPU's memory `passes` times; 0 if over PCIe."""
        if nbytes <= FEW_BYTES or self._is_whole:
            work()
        if passes:
            self._note("copies and fills", passes * nbytes, estimates.of_stream(passes * nbytes))
        else:
            self._note("PCIe", 0, estimates.of_transfer(nbytes))

    def _note(self, name, nbytes, seconds):
        if self._launches is not None:
            self._launches.append((name, Counter(bytes=nbytes, seconds=seconds)))

    def _count(self, code, shape, shared, arguments, is_whole):
        blocks, threads = math.prod(shape[:3]), math.prod(shape[3:])
        chosen = np.arange(blocks) if is_whole or blocks <= SAMPLED else _spread(shape[0], blocks // shape[0])
        given = [(x.data.ptr, _extent(x), 0 if is_whole else _noise_for(x.dtype), 0) for x in self._arrays]
        arrays = np.array([*given, (0, 1 << 63, 0, 0)], ARRAY)
        sample = Sample(chosen.ctypes.data, len(chosen), arrays.ctypes.data, estimates.MISS)
        found = code.run(self._gpus.memory, shape, shared, arguments, sample) | {"passed_on": sample.passed_on}
        scale = blocks / len(chosen)
        counted = Counter({name: scale * count for name, count in found.items()})
        # Blocks that were not sampled may touch the same sectors, but no array is moved twice.
        counted["bytes"] = np.minimum(32 * scale * arrays["sectors"], arrays["size"][:, None]).sum()
        resident = estimates.resident_blocks(threads, self.registers(code.name), code.static + shared)
        counted.update(blocks=blocks, resident=resident, warps=math.ceil(threads / 32))
        counted["cycles"] = sample.cycles / len(chosen)
        counted["seconds"] = estimates.of_kernel(counted)
        return counted


def by_kernel(launches):
    """Return for each name the sums of its counters, with the number of its "launches"."""
    sums = defaultdict(Counter)
    for name, counted in launches:
        sums[name].update(counted, launches=1)
    return sums


class _Watched:
    """A kernel that puts its arrays into a list while it is launched."""

    def __init__(self, kernel, arrays):
        vars(self).update(_kernel=kernel, _arrays=arrays)

    def __getattr__(self, name):
        return getattr(self._kernel, name)

    def __setattr__(self, name, value):
        setattr(self._kernel, name, value)

    def __call__(self, grid, block, args, shared_mem=0):
        self._arrays[:] = [one for one in args if not np.isscalar(one) and one.size]
        try:
            self._kernel(grid, block, args, shared_mem=shared_mem)
        finally:
            self._arrays.clear()


def _spread(across, others):
    """Return the numbers of some blocks: evenly along x, where causal blocks differ, and odd ones as well as even."""
    steps = np.arange(SAMPLED)
    x = ((steps + 0.5) * across / SAMPLED).astype(int) - steps % 2 * (across >= 2 * SAMPLED)
    golden = (0.3 + 0.618 * steps) % 1
    return np.unique(x + across * (golden * others).astype(int))


def _extent(x):
    return x.itemsize + sum((length - 1) * abs(stride) for length, stride in zip(x.shape, x.strides, strict=True))


def _noise_for(dtype):
    return _noise(dtype).ctypes.data if "float" in dtype.name else 0


@cache
def _noise(dtype):
    return np.random.default_rng(0).standard_normal(NOISE_BYTES // dtype.itemsize).astype(dtype)
