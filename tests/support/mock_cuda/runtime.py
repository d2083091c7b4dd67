"""CUDA's runtime, as far as CuPy calls it: devices, memory, streams, events and graphs. Methods have NVIDIA's names."""

import ctypes
import fcntl
import os
import struct
import time
from ctypes import c_float, c_int
from functools import partial

import numpy as np

from mock_cuda.gpu import Refused, as_int, put
from mock_cuda.streams import DEFAULT

NO_MEMORY, OLD_DRIVER, UNAVAILABLE, NOT_READY, LAUNCH_FAILED = 2, 35, 46, 600, 719


class Runtime:
    """For the `options` of `install`. Each thread that uses it calls `in_each_thread` once."""

    def __init__(self, gpus, options):
        self._options = options
        capability = options["capability"]
        self._gpus, self._memory, self._streams = gpus, gpus.memory, gpus.streams
        # By cudaDeviceAttr. With few multiprocessors, the loops of small kernels go round more than once.
        multiprocessors = 2 if gpus.computes else 132
        self._attributes = {1: 1024, 10: 32, 16: multiprocessors, 75: capability // 10, 76: capability % 10}
        self._attributes[97] = gpus.most_shared
        self._attributes[20] = 3 * options["exclusive"]  # cudaComputeModeExclusiveProcess
        self._marks, self._times, self._graphs = {}, {}, {}
        self.in_each_thread = None

    # Devices.

    def cudaGetDeviceCount(self, out):
        if self._options["driver"] // 10 < self._options["cuda"] // 10:
            return OLD_DRIVER
        put(out, self._options["gpus"], c_int)

    def cudaGetDevice(self, out):
        put(out, self._gpus.current, c_int)
        if self.in_each_thread and not hasattr(self._gpus.thread, "is_known"):
            self._gpus.thread.is_known = True
            self.in_each_thread()

    def cudaSetDevice(self, device):
        if self._options["exclusive"] and not self._options["mps"] and as_int(device) not in self._gpus.used:
            try:  # the file stays open, and so locked, until the process ends
                fcntl.lockf(os.open(f"gpu{as_int(device)}.lock", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return UNAVAILABLE
        self._gpus.thread.device = as_int(device)
        self._gpus.check_current()  # since CUDA 12 this makes the context

    def cudaDeviceGetAttribute(self, out, attribute, device):
        put(out, self._attributes.get(as_int(attribute), 0), c_int)

    def cudaGetDeviceProperties(self, out, device):
        uuid = bytes([1 + self._gpus.physical(as_int(device))[1]] * 16)
        warp, capability = 32, (self._attributes[75], self._attributes[76])
        properties = struct.pack("256s16s16xQ12xi48xii304x", b"Mock", uuid, self._memory.total, warp, *capability)
        ctypes.memmove(out, properties, len(properties))

    def cudaDeviceGetPCIBusId(self, out, length, device):
        ctypes.memmove(out, b"0000:0%d:00.0\0" % self._gpus.physical(as_int(device))[0], 13)

    def cudaRuntimeGetVersion(self, out):
        self._put_version(out, "cuda")

    def cudaDriverGetVersion(self, out):
        self._put_version(out, "driver")

    def _put_version(self, out, name):
        major, minor = divmod(self._options[name], 10)
        put(out, 1000 * major + 10 * minor, c_int)

    # Memory.

    def cudaMalloc(self, out, nbytes):
        self._gpus.check_current()
        if self._memory.used + nbytes > self._memory.total:
            return NO_MEMORY
        put(out, self._memory.allocate(nbytes))

    def cudaFree(self, address):
        self._memory.allocated.pop(address, None)

    def cudaHostAlloc(self, out, nbytes, flags):
        put(out, self._memory.allocate_pinned(nbytes))

    def cudaMemGetInfo(self, free, total):
        put(free, self._memory.total - self._memory.used)
        put(total, self._memory.total)

    def cudaPointerGetAttributes(self, out, address):
        kind = 2 if self._memory.is_on_device(address) else int(self._memory.is_pinned(address))
        ctypes.memmove(out, struct.pack("iiQQ", kind, self._gpus.current, address, 0), 24)

    def cudaMemcpyAsync(self, target, source, nbytes, kind, stream):
        """Copy in the stream's order. But memory that is not pinned is read at once, and written before the return."""
        memory = self._memory
        on_device = list(filter(memory.is_on_device, (target, source)))
        for address in on_device:
            memory.check_range(address, nbytes)
        if stream in self._streams.captures and len(on_device) < 2:
            raise Refused("a graph would keep the address of memory of the host")
        given, out = memory.view(source, nbytes), memory.view(target, nbytes)
        if source not in on_device and not memory.is_pinned(source) and self._gpus.computes:
            given = given.copy()
        self._gpus.give("copy" if len(on_device) == 2 else "transfer", stream, lambda: np.copyto(out, given))
        if target not in on_device and not self._gpus.computes:
            out[:] = 0
        if target not in on_device and not memory.is_pinned(target):
            return self.cudaStreamSynchronize(stream)

    def cudaMemcpy(self, target, source, nbytes, kind):
        return self.cudaMemcpyAsync(target, source, nbytes, kind, DEFAULT) or self.cudaStreamSynchronize(DEFAULT)

    def cudaMemsetAsync(self, target, value, nbytes, stream):
        self._memory.check_range(target, nbytes)
        fill = partial(self._memory.view(target, nbytes).fill, value & 0xFF)
        self._gpus.give("fill", stream, fill)

    # Streams and events.

    def cudaStreamCreateWithFlags(self, out, flags):
        stream, non_blocking = self._gpus.new_handle(out), 1
        if not flags & non_blocking:
            self._streams.blocking.add(stream)

    cudaStreamCreateWithPriority = cudaStreamCreateWithFlags

    def cudaEventCreateWithFlags(self, out):
        self._gpus.new_handle(out)

    def cudaEventRecord(self, event, stream):
        self._gpus.check_current(event, stream)
        if stream in self._streams.captures:
            raise Refused("the mock has no events in graphs")
        self._streams.add(stream, lambda: self._times.update({event: time.perf_counter()}))
        self._marks[event] = self._streams.end(stream)

    def cudaStreamWaitEvent(self, stream, event, flags):
        self._gpus.give(f"waits for stream {self._marks[event].stream}", stream, self._marks[event])

    def cudaStreamQuery(self, handle):
        self._gpus.check_current()
        return self._status() if self._streams.is_done(self._mark_of(handle)) else NOT_READY

    def cudaStreamSynchronize(self, handle):
        self._gpus.check_current()
        if self._streams.captures:
            raise Refused("the host waits while a stream is captured")
        mark = self._mark_of(handle)
        self._gpus.log.append(("host waits", mark.stream))
        self._streams.wait(mark)
        return self._status()

    cudaEventQuery, cudaEventSynchronize = cudaStreamQuery, cudaStreamSynchronize

    def cudaDeviceSynchronize(self):
        for mark in self._streams.ends():
            self._streams.wait(mark)
        return self.cudaStreamSynchronize(DEFAULT)

    def cudaEventElapsedTime(self, out, first, last):
        if not (status := self.cudaEventQuery(first) or self.cudaEventQuery(last)):
            put(out, 1e3 * (self._times[last] - self._times[first]), c_float)
        return status

    def _mark_of(self, handle):
        return self._marks.get(handle) or self._streams.end(handle)

    def _status(self):
        return LAUNCH_FAILED if self._streams.faults else 0

    # Graphs.

    def cudaStreamIsCapturing(self, stream, out):
        put(out, stream in self._streams.captures, c_int)

    def cudaStreamBeginCapture(self, stream, mode):
        self._streams.captures[stream], self._gpus.needs[stream] = [], []

    def cudaStreamEndCapture(self, stream, out):
        self._graphs[self._gpus.new_handle(out)] = self._streams.captures.pop(stream), self._gpus.needs.pop(stream)

    def cudaGraphInstantiate(self, out, graph):
        self._graphs[self._gpus.new_handle(out)] = self._graphs[graph]

    cudaGraphInstantiateWithFlags = cudaGraphInstantiate

    def cudaGraphLaunch(self, graph, stream):
        recorded, needs = self._graphs[graph]
        if gone := {what for what, exists in needs if not exists()}:
            raise Refused(f"a graph works on what is freed: {gone}")
        self._gpus.give("graph", stream, lambda: None)
        for work in recorded:
            self._streams.add(stream, work)

    def cudaFreeHost(self):
        """Do nothing: pinned memory is never used again, and handles are only numbers."""

    cudaStreamDestroy = cudaEventDestroy = cudaGraphDestroy = cudaGraphExecDestroy = cudaGetLastError = cudaFreeHost
