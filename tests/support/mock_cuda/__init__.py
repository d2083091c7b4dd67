"""The real CuPy wheel without a GPU: it runs over a mock of CUDA, which computes.

NVRTC compiles each kernel, CuPy's and ours, and an interpreter runs its PTX. cuBLAS, NCCL and the other libraries are
NumPy. Call `install` before CuPy is imported, and end the process with `leave`; or run `python -m mock_cuda`.

    runtime.py, driver.py, cublas.py, nccl.py   NVIDIA's functions; linking.py puts them in the place of the real ones
    libraries.py                                sorting, Fourier transforms and solvers
    gpu.py, streams.py                          memory, and the order of work
    interpreter/                                kernels

MOCK_CUDA sets it up, as in `MOCK_CUDA="capability=80 nccl=0"`: see `install`. What is compiled stays in the folder
`mpitrain/mock_cuda` of the user's cache.
"""

import inspect
import os
import runpy
import sys
import traceback
from pathlib import Path

from mock_cuda.cublas import Cublas
from mock_cuda.driver import Driver
from mock_cuda.gpu import GPUs
from mock_cuda.libraries import replace_libraries
from mock_cuda.linking import address_of, imported, load_library, offer
from mock_cuda.nccl import Nccl
from mock_cuda.runtime import Runtime

DEFAULTS = {
    "computes": 1,
    "nccl": 1,
    "aware": 0,
    "capability": 90,
    "gpus": 8,
    "exclusive": 0,
    "mps": 0,
    "cuda": 130,
    "driver": 130,
}

# Without importing mpitrain, which is left to the program, and may be another version.
BY_CAPABILITY = runpy.run_path(str(Path(__file__).parents[3] / "mpitrain/ops/emulated/_limits.py"))["BY_CAPABILITY"]

RUNTIME = "libmock_runtime.so"

INVALID = 1
"""The status of a call that is refused."""

gpus = None
"""The `GPUs` of this process, once they are installed."""


def cache():
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "mpitrain", "mock_cuda")


def install(**options):
    """Put the mock in place, and return its `GPUs`. The `options` override those in MOCK_CUDA.

    Args:
        computes: If 0, nothing is compiled or computed. That is for counting the work of steps that are too large.
        nccl: If 0, there is no NCCL.
        aware: If 1, the host can use the addresses of the GPU, and so can MPI. Else that crashes.
        capability: The compute capability, which sets the sizes of shared memory and of memory. Default: 90.
        gpus: The number of GPUs. Default: 8.
        exclusive: If 1, a GPU admits only one of the processes in this working directory, unless `mps` is 1.
        cuda, driver: The versions of CuPy's runtime and of the driver, such as 129 for 12.9. Default: 130.
    """
    global gpus
    pairs = (word.split("=") for word in os.environ.get("MOCK_CUDA", "").split())
    options = DEFAULTS | {name: int(value) for name, value in pairs} | options
    gpus = GPUs(options["computes"], options["aware"], BY_CAPABILITY[options["capability"]])
    runtime = Runtime(gpus, options)
    libraries = {
        RUNTIME: (runtime, "cuda", []),
        "libcuda.so.1": (Driver(gpus, cache()), "cu", []),
        "libcublasLt.so.13": (None, "", ["cublasLtCreate"]),  # which is looked for first
        "libcublas.so.13": (Cublas(gpus), "cublas", []),
    }
    if options["nccl"]:
        libraries["libnccl.so.2"] = Nccl(gpus), "nccl", imported("nccl")
    for library, (mock, prefix, others) in libraries.items():
        load_library(cache(), library, _functions(mock, prefix, others))
    for module, library in (("cyruntime", RUNTIME), ("cydriver", "libcuda.so.1")):
        offer(f"cuda.bindings.{module}", library, dir(libraries[library][0]))
    os.environ["CUPY_ACCELERATORS"] = "nvmath"  # the default also has CUB, which has a runtime of its own
    os.environ["CUPY_COMPILE_WITH_PTX"] = "1"
    os.environ["CUPY_CACHE_DIR"] = str(cache() / "kernels")
    import cupy

    replace_libraries(cupy, gpus)
    if gpus.computes:
        runtime.in_each_thread = lambda: _watch_pool(cupy)
    else:
        cupy.cuda.compiler._compile_module_with_cache = lambda *arguments, **options: _empty_module(cupy)
    return gpus


def leave(code=0):
    """End the process at once, since CuPy would free its memory through the mock after Python has ended.

    Work that nobody has waited for is done first. If any work has failed, so does the process.
    """
    for mark in gpus.streams.ends() if not code else ():
        gpus.streams.wait(mark)
    sys.stdout.flush()
    sys.stderr.flush()
    if "mpi4py.MPI" in sys.modules and not sys.modules["mpi4py.MPI"].Is_finalized():
        from mpitrain.engines.mpi.start import MPI, run_endings

        run_endings()
        MPI.Finalize()
    os._exit(code or len(gpus.streams.faults) > 0)


def _functions(mock, prefix, others):
    """Return by name the C functions for the methods of a `mock`, and for `others`, which fail if it lacks them."""

    def function(name):
        method = getattr(mock, name, None)

        def call(*arguments):
            try:
                if method is None:
                    raise NotImplementedError(f"the mock lacks {name}")
                return method(*arguments) or 0
            except Exception:
                traceback.print_exc()
                return INVALID

        return address_of(call, 0 if method is None else len(inspect.signature(method).parameters))

    return {
        name: function(name) for name in (*others, *(name for name in dir(mock) if prefix and name.startswith(prefix)))
    }


def _watch_pool(cupy):
    """Tell the memory what CuPy's pools hand out in this thread. Kernels may touch nothing else."""

    class Watch(cupy.cuda.MemoryHook):
        name = "mock"

        def malloc_postprocess(self, size, mem_size, mem_ptr, **others):
            if mem_ptr:
                stream = cupy.cuda.get_current_stream().ptr
                gpus.need(stream, "a block of a pool", lambda: gpus.memory.is_allocated(mem_ptr))
                gpus.streams.add(stream, lambda: gpus.memory.hand_out(mem_ptr, size, mem_size))

    Watch().__enter__()


def _empty_module(cupy):
    module = cupy.cuda.function.Module()
    module.load(b"// no code")
    return module
