"""CUDA's driver, as far as CuPy calls it: modules, kernels and launches. Methods have NVIDIA's names."""

import ctypes
import math
from ctypes import c_int, c_uint64
from dataclasses import dataclass

from mock_cuda.gpu import Refused, as_int, put
from mock_cuda.interpreter import ptx
from mock_cuda.interpreter.compiler import Compiler
from mock_cuda.interpreter.kernel import Kernel

SHARED = 48 << 10  # bytes, unless a kernel asks for more
LARGEST = (2**31 - 1, 65535, 65535, 1024, 1024, 64)  # grid and block
RESIDENT_BLOCKS, RESIDENT_THREADS = 32, 2048  # of a multiprocessor, at most
STATIC_BYTES, MOST_DYNAMIC_BYTES = 1, 8  # CUfunction_attribute


@dataclass
class Function:
    """A kernel, and its bytes of shared memory. `code` is None if the mock only counts."""

    name: str
    code: Kernel | None
    static: int
    most_dynamic: int


class Driver:
    def __init__(self, gpus, cache):
        self._gpus, self._modules, self._functions = gpus, {}, {}
        self._compiler = Compiler(cache) if gpus.computes else None

    def cuDriverGetVersion(self, out):
        put(out, 13000, c_int)

    def cuModuleLoadData(self, out, image):
        self._modules[self._gpus.new_handle(out)] = ptx.Module(ctypes.string_at(image).decode())

    def cuModuleUnload(self, module):
        del self._modules[module]

    def cuModuleGetFunction(self, out, module, name):
        name = ctypes.string_at(name).decode()
        code = Kernel(self._modules[module], name, self._compiler) if self._compiler else None
        static = code.static if code else 0
        self._functions[self._gpus.new_handle(out)] = Function(name, code, static, SHARED - static)

    def cuFuncGetAttribute(self, out, attribute, handle):
        function = self._functions[handle]
        put(out, {STATIC_BYTES: function.static, MOST_DYNAMIC_BYTES: function.most_dynamic}[as_int(attribute)], c_int)

    def cuFuncSetAttribute(self, handle, attribute, nbytes):
        function = self._functions[handle]
        if as_int(attribute) != MOST_DYNAMIC_BYTES or function.static + as_int(nbytes) > self._gpus.most_shared:
            raise Refused(f"{function.name}: {as_int(nbytes)} bytes of shared memory")
        function.most_dynamic = as_int(nbytes)

    def cuOccupancyMaxActiveBlocksPerMultiprocessor(self, out, handle, threads, shared):
        """Answer by threads and shared memory. Only a GPU's assembler knows the registers."""
        by_memory = self._gpus.most_shared // max(1, self._functions[handle].static + shared)
        put(out, min(RESIDENT_BLOCKS, RESIDENT_THREADS // as_int(threads), by_memory), c_int)

    def cuLaunchKernel(self, handle, across, down, deep, x, y, z, shared, stream, pointers):
        function, shape, shared = (
            self._functions[handle],
            tuple(map(as_int, (across, down, deep, x, y, z))),
            as_int(shared),
        )
        code = function.code
        fits = all(1 <= side <= largest for side, largest in zip(shape, LARGEST, strict=True))
        if not fits or math.prod(shape[3:]) > (code.most_threads if code else 1024) or shared > function.most_dynamic:
            raise Refused(f"{function.name}: a launch of {shape}, with {shared} bytes of shared memory")
        self._gpus.check_current(handle)
        arguments = [
            ctypes.string_at(c_uint64.from_address(pointers + 8 * at).value, size)
            for at, (_, size) in enumerate(code.parameters if code else ())
        ]

        def run():
            counted = code.run(self._gpus.memory, shape, shared, arguments)
            self._gpus.counters.update({(function.name, name): count for name, count in counted.items()})

        self._gpus.counters[function.name, "threads"] += math.prod(shape)
        self._gpus.give(function.name, stream, run)

    def cuGetErrorName(self, error, out):
        put(out, self._gpus.text(b"CUDA_ERROR_INVALID_VALUE"))

    cuGetErrorString = cuGetErrorName
