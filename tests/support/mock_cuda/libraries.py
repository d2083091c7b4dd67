"""NumPy in the place of the libraries that CuPy calls with runtimes of their own: Thrust, cuFFT and cuSOLVER."""

import sys
import weakref
from types import SimpleNamespace

import numpy as np

from mock_cuda.gpu import Refused


def replace_libraries(cupy, gpus):
    _replace_sorting(cupy, gpus)
    _replace_solvers(cupy)
    _replace_plans(cupy, gpus)


def _replace_plans(cupy, mock):
    """Replace cuFFT's plans for one axis, so that CuPy's own transforms and its cache of plans run."""
    results = {"C2C": "F", "R2C": "F", "C2R": "f", "Z2Z": "D", "D2Z": "D", "Z2D": "d"}
    view, forward = mock.memory.view, -1

    class Plan1d:
        gpus = work_area = None

        def __init__(self, points, kind, batch, devices):
            if mock.streams.captures:
                raise Refused("cuFFT may crash if it makes a plan while a stream is captured")
            self._points, self._dtype, self._is_halved = points, results[kind], kind in ("R2C", "D2Z")

        @classmethod
        def _create(cls, *arguments, **options):
            return cls(*arguments, **options)

        def get_output_array(self, x):
            return cupy.empty((*x.shape[:-1], self._points // 2 + 1 if self._is_halved else self._points), self._dtype)

        def fft(self, x, y, direction):
            x, y = (view(one.data.ptr, one.shape, one.dtype) for one in (x, y))
            stream, points = cupy.cuda.get_current_stream().ptr, self._points
            transform = getattr(np.fft, "i" * (direction != forward) + "r" * (x.dtype != y.dtype) + "fft")
            undivided = "backward" if direction == forward else "forward"
            mock.need(stream, "a plan of cuFFT", weakref.ref(self))
            mock.give("fft", stream, lambda: np.copyto(y, transform(x, points, norm=undivided)))

    constants = {f"CUFFT_{kind}": kind for kind in results} | {"CUFFT_FORWARD": forward, "CUFFT_INVERSE": -forward}
    cufft = SimpleNamespace(Plan1d=Plan1d, get_current_plan=lambda: None, **constants)
    cupy.cuda.cufft = sys.modules["cupy.cuda.cufft"] = cufft

    def by_nvmath(x, sides, axes, norm, fft_type, fft_direction):
        """Stand for nvmath, which serves outside of captures, and leaves none of CuPy's own plans."""
        if cupy.cuda.get_current_stream().is_capturing():
            return None
        cache, module = cupy.fft.config.get_plan_cache(), cupy.fft._fft
        known, direction = {key for key, _ in cache}, forward if fft_direction == "forward" else -forward
        found = module._fft(x, sides, axes, norm, direction, fft_type)
        for key in {key for key, _ in cache} - known:
            del cache[key]
        return found

    cupy.fft._fft._try_use_nvmath = by_nvmath


def _replace_sorting(cupy, gpus):
    """Sort along the last axis, in the stream's order."""
    thrust, view = cupy.cuda.thrust, gpus.memory.view

    def give(work):
        gpus.give("sort", cupy.cuda.get_current_stream().ptr, work)

    def sort(dtype, values, keys, shape, descending):
        assert not descending, "the mock sorts only upwards"
        give(lambda: view(values, shape, dtype).sort())

    def argsort(dtype, order, values, keys, shape, descending):
        assert not descending, "the mock sorts only upwards"
        give(lambda: np.copyto(view(order, shape, np.int64), view(values, shape, dtype).argsort(kind="stable")))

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
        if cupy.cuda.get_current_stream().is_capturing():
            raise NotImplementedError("calling cuSOLVER API during stream capture is currently unsupported")
        found = function(*(x.get() if isinstance(x, cupy.ndarray) else x for x in arguments), **options)
        return tuple(map(cupy.asarray, found)) if isinstance(found, tuple) else cupy.asarray(found)

    return call
