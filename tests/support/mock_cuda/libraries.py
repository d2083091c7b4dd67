"""NumPy in the place of the libraries that CuPy calls with runtimes of their own: Thrust, cuFFT and cuSOLVER."""

import numpy as np


def replace_libraries(cupy, gpus):
    _replace_sorting(cupy, gpus)
    _replace_solvers(cupy)
    for name in ("fft", "ifft", "rfft", "irfft"):
        setattr(cupy.fft, name, _on_host(cupy, getattr(np.fft, name)))


def _replace_sorting(cupy, gpus):
    """Sort along the last axis, in the stream's order. Thrust itself still refuses bfloat16, before it needs a GPU."""
    thrust, view = cupy.cuda.thrust, gpus.memory.view
    refuse = thrust.sort

    def give(dtype, work):
        if dtype == "bfloat16":
            refuse(dtype, 0, 0, (0,))
        gpus.give("sort", cupy.cuda.get_current_stream().ptr, work)

    def sort(dtype, values, keys, shape):
        give(dtype, lambda: view(values, shape, dtype).sort())

    def argsort(dtype, order, values, keys, shape):
        give(dtype, lambda: np.copyto(view(order, shape, np.int64), view(values, shape, dtype).argsort(kind="stable")))

    thrust.sort, thrust.argsort = sort, argsort


def _replace_solvers(cupy):
    """Replace the inside of `solve`, so that CuPy's own rules for shapes hold; and the other functions whole."""
    import cupy.cublas
    import cupyx.lapack

    def solve(a, b):
        return np.linalg.solve(a, b) if a.ndim == b.ndim else np.linalg.solve(a, b[..., None])[..., 0]

    cupy.cublas.batched_gesv = on_device = _on_host(cupy, solve)
    cupyx.lapack.gesv = lambda a, b: cupy.copyto(b, on_device(a, b))
    for name in ("cholesky", "det", "inv", "slogdet"):
        setattr(cupy.linalg, name, _on_host(cupy, getattr(np.linalg, name)))


def _on_host(cupy, function):
    def call(*arguments, **options):
        found = function(*(x.get() if isinstance(x, cupy.ndarray) else x for x in arguments), **options)
        return tuple(map(cupy.asarray, found)) if isinstance(found, tuple) else cupy.asarray(found)

    return call
