"""The real CuPy wheel without a GPU: its types, views, pool, streams and bindings run over a mock of CUDA.

`build(folder)` compiles the libraries once; `install(folder)` puts the mock in place, before CuPy is imported.
"""

import inspect
import os
import sys
import traceback
from pathlib import Path

from mock_cuda.gpu import GPUs
from mock_cuda.linking import address_of, binding, build_library, load_library, redirect, symbols

INVALID = 1
"""The status of a call that is refused."""


def build(folder):
    for library, prefix in (("libcuda.so.1", "cu"), ("libcublas.so.13", "cublas"), ("libnccl.so.2", "nccl")):
        names = {name for name in dir(GPUs) if name.startswith(prefix) and name[len(prefix)].isupper()}
        if prefix != "cu":
            names |= {name for _, name in symbols(binding(prefix), "-D", "--undefined-only") if name.startswith(prefix)}
        build_library(Path(folder) / library, sorted(names))
    build_library(Path(folder) / "libcublasLt.so.13", ["cublasLtCreate"])  # which is looked for first


def install(folder, nccl=True, compiling=False):
    """Return the mock. `compiling`: NVRTC really compiles every kernel, CuPy's too."""
    gpus = GPUs()

    def address_for(name):
        method = getattr(gpus, name, None)

        def call(*arguments):
            try:
                if method is None:
                    raise NotImplementedError(f"the mock lacks {name}")
                return method(*arguments) or 0
            except Exception:
                traceback.print_exc()
                return INVALID

        return address_of(call, 0 if method is None else len(inspect.signature(method).parameters))

    for library in ("libcuda.so.1", "libcublasLt.so.13", "libcublas.so.13", *["libnccl.so.2"] * nccl):
        load_library(Path(folder) / library, address_for)
    os.environ["CUPY_ACCELERATORS"] = ""  # CUB has a runtime of its own
    os.environ["CUPY_CACHE_DIR"] = str(Path(folder) / "kernels")
    import cupy

    redirect(binding("runtime"), {name for name in dir(gpus) if name.startswith("cuda")}, address_for)
    _sort_without_thrust(cupy)
    if not compiling:
        cupy.cuda.compiler._compile_module_with_cache = lambda *arguments, **options: _empty_module(cupy)
    return gpus


def _empty_module(cupy):
    module = cupy.cuda.function.Module()
    module.load(b"no code")
    return module


def _sort_without_thrust(cupy):
    """Thrust has a runtime of its own, too. It is called for bfloat16 only, which it refuses before it needs a GPU."""
    for name in ("sort", "argsort"):
        real = getattr(cupy.cuda.thrust, name)
        setattr(
            cupy.cuda.thrust, name, lambda dtype, *rest, real=real: real(dtype, *rest) if dtype == "bfloat16" else None
        )


def leave(code=0):
    """End the process at once: CuPy would free its memory through the mock after Python has ended."""
    sys.stdout.flush()
    sys.stderr.flush()
    if "mpi4py.MPI" in sys.modules:
        from mpitrain.engines.mpi.start import MPI, run_endings

        run_endings()
        MPI.Finalize()
    os._exit(code)
