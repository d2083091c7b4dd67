"""CUDA's runtime and driver, cuBLAS and NCCL, as far as CuPy and mpitrain call them. Methods have NVIDIA's names.

Nothing is computed. A GPU's memory is a range of addresses that the host may not touch, and all that is copied from it
is zero. Each stream has a clock: work makes it run ahead of the host's, and whoever waits for it really waits.
"""

import ctypes
import itertools
import math
import mmap
import struct
import threading
import time
from bisect import bisect_right
from collections import defaultdict
from ctypes import c_float, c_int, c_uint64
from typing import NamedTuple

GPUS = 8
SHARED, MOST_SHARED = 48 << 10, 227 << 10
ATTRIBUTES = {16: 132, 75: 9, 76: 0, 97: MOST_SHARED}  # multiprocessors, compute capability 9.0, shared memory
NOT_READY = 600
BLAS_SIZES = {0: 4, 1: 8, 2: 2, 4: 8, 5: 16, 14: 2}  # by cudaDataType
NCCL_SIZES = (1, 1, 4, 4, 8, 8, 2, 4, 8, 2)  # by ncclDataType_t
MEMORY = 1 << 36


class Refused(Exception):
    """What the real library refuses, or what would go wrong on a real GPU."""


class Product(NamedTuple):
    transposed: tuple
    sizes: tuple
    leading: tuple
    strides: tuple
    types: tuple
    compute: int


def as_int(number):
    """An argument of type int fills only half of its register."""
    return c_int(number).value


def put(address, value, kind=c_uint64):
    kind.from_address(address).value = value


def sections_of(cubin):
    """Return the sizes of the sections of an ELF file at that address, by name."""
    start, count, names = struct.unpack("<Q12xHH", ctypes.string_at(cubin + 0x28, 24))
    headers = [struct.unpack("<I20xQQ24x", ctypes.string_at(cubin + start + 64 * at, 64)) for at in range(count)]
    return {ctypes.string_at(cubin + headers[names][1] + name).decode(): size for name, _, size in headers}


class GPUs:
    """What tests set: `kernel_seconds`, `nccl_seconds`, `nccl_error`. What they read: `used`, the GPUs on which this
    process has a context; `log`, (what, stream) of all work and waits; `products`; `aborted`."""

    def __init__(self):
        self.kernel_seconds = self.nccl_seconds = 0.0
        self.nccl_error, self.aborted = 0, False
        self.used, self.log, self.products = set(), [], []
        self._thread, self._handles = threading.local(), itertools.count(4096)
        libc = self._libc = ctypes.CDLL(None)
        libc.mmap.restype = libc.calloc.restype = ctypes.c_void_p
        libc.calloc.argtypes = [ctypes.c_size_t] * 2
        self._start = libc.mmap(None, ctypes.c_size_t(MEMORY), 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0)
        self._edges = [self._start]  # of allocations
        self._owners = {}  # the GPU of each stream, event and handle
        self._busy = defaultdict(float)  # until when, of streams and events
        self._recorded_in, self._capturing = {}, set()
        self._sections, self._kernels, self._blas = {}, {}, {}
        self._texts, self._comms, self._aborts = [], set(), itertools.count()

    @property
    def current(self):
        return getattr(self._thread, "device", 0)

    def _new(self, address):
        handle = next(self._handles)
        self._owners[handle] = self.current
        self.used.add(self.current)
        put(address, handle)
        return handle

    def _here(self, *handles):
        self.used.add(self.current)
        if any(self._owners.get(handle, self.current) != self.current for handle in handles):
            raise Refused(f"a stream or handle of another GPU than the current one, {self.current}")

    def _on_device(self, address):
        return 0 <= address - self._start < MEMORY

    def _check_range(self, address, nbytes):
        following = bisect_right(self._edges, address)
        if not 0 < following < len(self._edges) or address + nbytes > self._edges[following]:
            raise Refused(f"{nbytes} bytes at {address:#x} are not in one allocation of the GPU")

    def _work(self, what, stream, seconds):
        self._here(stream)
        self.log.append((what, stream))
        if stream not in self._capturing:
            self._busy[stream] = max(self._busy[stream], time.perf_counter()) + seconds

    def _wait(self, handle):
        self._here()
        if handle in self._capturing:
            raise Refused("the host waits for a stream that is captured")
        while (left := self._busy[handle] - time.perf_counter()) > 0 and not self.aborted:
            time.sleep(min(left, 0.01))

    def _text(self, text):
        self._texts.append(ctypes.create_string_buffer(text))
        return ctypes.addressof(self._texts[-1])

    # The runtime.

    def cudaGetDeviceCount(self, out):
        put(out, GPUS, c_int)

    def cudaGetDevice(self, out):
        put(out, self.current, c_int)

    def cudaSetDevice(self, device):
        self._thread.device = as_int(device)
        self._here()  # since CUDA 12 this makes the context

    def cudaDeviceGetAttribute(self, out, attribute, device):
        put(out, ATTRIBUTES.get(as_int(attribute), 0), c_int)

    def cudaGetDeviceProperties(self, out, device):
        ctypes.memmove(out, b"Mock".ljust(256, b"\0") + bytes([1 + as_int(device)] * 16) + bytes(400), 672)

    def cudaDeviceGetPCIBusId(self, out, room, device):
        ctypes.memmove(out, b"0000:0%d:00.0\0" % as_int(device), 13)

    def cudaRuntimeGetVersion(self, out):
        put(out, 13000, c_int)

    cudaDriverGetVersion = cudaRuntimeGetVersion

    def cudaMalloc(self, out, nbytes):
        self._here()
        put(out, self._edges[-1])
        self._edges.append(self._edges[-1] + -(-nbytes // 512) * 512)

    def cudaHostAlloc(self, out, nbytes, flags):
        put(out, self._libc.calloc(nbytes + 512, 1) + 511 & ~511)

    def cudaPointerGetAttributes(self, out, address):
        kind = 2 if self._on_device(address) else 0
        ctypes.memmove(out, struct.pack("iiQQ", kind, self.current, address, 0), 24)

    def cudaMemcpyAsync(self, target, source, nbytes, kind, stream):
        for address in filter(self._on_device, (target, source)):
            self._check_range(address, nbytes)
        if stream in self._capturing and not (self._on_device(target) and self._on_device(source)):
            raise Refused("a graph would keep the address of memory of the host")
        self._work("copy", stream, 0)
        if not self._on_device(target):
            ctypes.memset(target, 0, nbytes)

    def cudaMemcpy(self, target, source, nbytes, kind):
        self.cudaMemcpyAsync(target, source, nbytes, kind, 0)
        self._wait(0)

    def cudaMemsetAsync(self, target, value, nbytes, stream):
        self._check_range(target, nbytes)
        self._work("fill", stream, 0)

    def cudaStreamCreateWithPriority(self, out):
        self._new(out)

    cudaStreamCreateWithFlags = cudaEventCreateWithFlags = cudaStreamCreateWithPriority
    cudaGraphInstantiate = cudaGraphInstantiateWithFlags = cudaStreamCreateWithPriority

    def cudaEventRecord(self, event, stream):
        self._here(event, stream)
        self._busy[event], self._recorded_in[event] = max(self._busy[stream], time.perf_counter()), stream

    def cudaEventQuery(self, event):
        self._here()
        return NOT_READY if self._busy[event] > time.perf_counter() and not self.aborted else 0

    cudaStreamQuery = cudaEventQuery

    def cudaEventSynchronize(self, handle):
        self._wait(handle)

    cudaStreamSynchronize = cudaEventSynchronize

    def cudaDeviceSynchronize(self):
        for handle in list(self._busy):
            self._wait(handle)

    def cudaEventElapsedTime(self, out, first, last):
        put(out, 1e3 * (self._busy[last] - self._busy[first]), c_float)
        return self.cudaEventQuery(first) or self.cudaEventQuery(last)

    def cudaStreamWaitEvent(self, stream, event, flags):
        self._work(f"waits for stream {self._recorded_in[event]}", stream, 0)
        self._busy[stream] = max(self._busy[stream], self._busy[event])

    def cudaStreamIsCapturing(self, stream, out):
        put(out, stream in self._capturing, c_int)

    def cudaStreamBeginCapture(self, stream, mode):
        self._capturing.add(stream)

    def cudaStreamEndCapture(self, stream, out):
        self._capturing.remove(stream)
        self._new(out)

    def cudaGraphLaunch(self, graph, stream):
        self._work("graph", stream, self.kernel_seconds)

    def cudaFree(self):
        """Memory is never used again, and handles are only numbers."""

    cudaFreeHost = cudaStreamDestroy = cudaEventDestroy = cudaGraphDestroy = cudaGraphExecDestroy = cudaFree
    cudaGetLastError = cudaMemGetInfo = cuModuleUnload = cudaFree

    # The driver.

    def cuModuleLoadData(self, out, image):
        self._sections[self._new(out)] = sections_of(image) if ctypes.string_at(image, 4) == b"\x7fELF" else None

    def cuModuleGetFunction(self, out, module, name):
        name, sections = ctypes.string_at(name).decode(), self._sections[module]
        if sections is not None and f".text.{name}" not in sections:
            raise Refused(f"no kernel {name}")
        static = (sections or {}).get(f".nv.shared.{name}", 0)
        self._kernels[self._new(out)] = {"name": name, "static": static, "dynamic": SHARED - static}

    def cuFuncGetAttribute(self, out, attribute, function):
        put(out, self._kernels[function][{1: "static", 8: "dynamic"}[as_int(attribute)]], c_int)

    def cuFuncSetAttribute(self, function, attribute, nbytes):
        kernel = self._kernels[function]
        if as_int(attribute) != 8 or kernel["static"] + as_int(nbytes) > MOST_SHARED:
            raise Refused(f"{kernel['name']}: {as_int(nbytes)} bytes of shared memory")
        kernel["dynamic"] = as_int(nbytes)

    def cuLaunchKernel(self, function, across, down, deep, x, y, z, shared, stream):
        kernel = self._kernels[function]
        if as_int(shared) > kernel["dynamic"] or math.prod(map(as_int, (x, y, z))) > 1024 or as_int(down) > 65535:
            raise Refused(f"{kernel}: a launch that is too large, with {as_int(shared)} bytes of shared memory")
        self._here(function)
        self._work(kernel["name"], stream, self.kernel_seconds)

    def cuGetErrorName(self, error, out):
        put(out, self._text(b"CUDA_ERROR_INVALID_VALUE"))

    cuGetErrorString = cuGetErrorName

    # cuBLAS.

    def cublasCreate_v2(self, out):
        self._blas[self._new(out)] = {"stream": 0, "workspace": False}

    def cublasSetStream_v2(self, handle, stream):
        self._blas[handle] = {"stream": stream, "workspace": False}

    def cublasSetWorkspace_v2(self, handle, address, nbytes):
        self._check_range(address, nbytes)
        self._blas[handle]["workspace"] = True

    def cublasSetMathMode(self, handle, mode):
        self._here(handle)

    def cublasGetMathMode(self, handle, out):
        put(out, 0, c_int)

    def cublasDestroy_v2(self, handle):
        del self._blas[handle]

    def cublasGetStatusString(self, status):
        return self._text(b"an invalid argument")

    def cublasGemmStridedBatchedEx(
        self, handle, turn_a, turn_b, m, n, k, alpha, a, type_a, lead_a, stride_a, b, type_b, lead_b, stride_b, beta,
        c, type_c, lead_c, stride_c, count, compute, algorithm,
    ):  # fmt: skip
        found = Product(
            *(tuple(map(as_int, group)) for group in ((turn_a, turn_b), (m, n, k, count), (lead_a, lead_b, lead_c))),
            (stride_a, stride_b, stride_c), tuple(map(as_int, (type_a, type_b, type_c))), as_int(compute),
        )  # fmt: skip
        m, n, k, count = found.sizes
        shapes = (k, m) if found.transposed[0] else (m, k), (n, k) if found.transposed[1] else (k, n), (m, n)
        for address, (rows, columns), lead, stride, kind in zip((a, b, c), shapes, *found[2:5], strict=True):
            if lead < rows or address % BLAS_SIZES[kind]:
                raise Refused(f"{found}: a leading dimension or an address")
            self._check_range(address, ((count - 1) * stride + (columns - 1) * lead + rows) * BLAS_SIZES[kind])
        state = self._blas[handle]
        if state["stream"] in self._capturing and not state["workspace"]:
            raise Refused("cuBLAS in a graph, without a workspace of the caller's")
        self._here(handle)
        self.products.append(found)
        self._work("product", state["stream"], self.kernel_seconds)

    def cublasGemmEx(
        self, handle, turn_a, turn_b, m, n, k, alpha, a, type_a, lead_a, b, type_b, lead_b, beta, c, type_c, lead_c,
        compute, algorithm,
    ):  # fmt: skip
        self.cublasGemmStridedBatchedEx(
            handle, turn_a, turn_b, m, n, k, alpha, a, type_a, lead_a, 0, b, type_b, lead_b, 0, beta,
            c, type_c, lead_c, 0, 1, compute, algorithm,
        )  # fmt: skip

    # NCCL.

    def ncclGetVersion(self, out):
        put(out, 22707, c_int)

    def ncclGetUniqueId(self, out):
        ctypes.memmove(out, bytes(range(128, 256)), 128)

    def ncclCommInitRankConfig(self, out):
        self._comms.add(self._new(out))

    def ncclCommDestroy(self, comm):
        self._comms.remove(comm)

    def ncclGroupStart(self):
        """Calls are checked one by one."""

    ncclGroupEnd = ncclGroupStart

    def ncclCommAbort(self, comm):
        """It waits for the GPU, and so until every communicator's kernels have been told to end."""
        self._comms.discard(comm)
        while self._comms:
            time.sleep(0.01)
        if next(self._aborts) == 0:
            print("the mock's NCCL is aborted", flush=True)
        self.aborted = True

    def ncclCommGetAsyncError(self, comm, out):
        put(out, self.nccl_error, c_int)

    def ncclGetErrorString(self, error):
        return self._text(b"remote process exited or there was a network error")

    def _nccl(self, name, addresses, count, kind, comm, stream):
        self._here(comm)
        for address in addresses:
            self._check_range(address, count * NCCL_SIZES[as_int(kind)])
        self._work(f"nccl {name} {comm}", stream, self.nccl_seconds)

    def ncclAllReduce(self, source, target, count, kind, op, comm, stream):
        self._nccl("reduction", (source, target), count, kind, comm, stream)

    ncclReduceScatter = ncclBroadcast = ncclAllReduce

    def ncclReduce(self, source, target, count, kind, op, root, comm, stream):
        self._nccl("reduction", (source, target), count, kind, comm, stream)

    def ncclAllGather(self, source, target, count, kind, comm, stream):
        self._nccl("gather", (source, target), count, kind, comm, stream)

    def ncclSend(self, address, count, kind, peer, comm, stream):
        self._nccl("message", (address,), count, kind, comm, stream)

    ncclRecv = ncclSend
