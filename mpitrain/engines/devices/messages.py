"""Messages of arrays on a device, by MPI: they have tags, and may be started in any order, which NCCL's cannot.

An MPI library that takes addresses of the device gets those. For any other, data pass through pinned memory.
"""

from types import ModuleType
from typing import Any

import numpy as np

from mpitrain.base.array import assign, namespace, to_host
from mpitrain.world import Array, Envelope, Window, Work, World


def pinned_like(xp: ModuleType, array: Array) -> np.ndarray:
    """Return pinned memory of the host, in the shape and type of `array`."""
    memory = xp.cuda.alloc_pinned_memory(max(array.nbytes, 1))
    return np.frombuffer(memory, np.uint8, array.nbytes).view(array.dtype).reshape(array.shape)


class DeviceMessages:
    """Sends and receives over the world `host`; `direct`: its library takes addresses of the device."""

    def __init__(self, host: World, xp: ModuleType, direct: bool):
        self._host, self._xp, self._direct = host, xp, direct
        self._rising: list[tuple[Any, np.ndarray]] = []  # pinned memory that the device reads until an event

    def start_send(self, buffer: Array, peer: int, tag: int) -> Work:
        if not self._direct:
            return self._host.start_send(buffer.get(out=pinned_like(self._xp, buffer)), peer, tag)
        buffer = self._xp.ascontiguousarray(buffer)
        self._xp.cuda.get_current_stream().synchronize()  # MPI knows nothing of streams
        return self._host.start_send(buffer, peer, tag)

    def start_recv(self, buffer: Array, peer: int | None, tag: int | None) -> Work:
        if not self._direct or not buffer.flags.c_contiguous:
            return GoingUp(self._host.start_recv(pinned_like(self._xp, buffer), peer, tag), buffer, self)
        self._xp.cuda.get_current_stream().synchronize()  # earlier kernels may still use this memory
        return self._host.start_recv(buffer, peer, tag)

    def copy_up(self, pinned: np.ndarray, buffer: Array) -> None:
        """Copy some bytes to the beginning of `buffer`, in the current stream, without waiting for it."""
        stream, dense = self._xp.cuda.get_current_stream(), buffer if buffer.flags.c_contiguous else buffer.copy("C")
        dense.reshape(-1).view(np.uint8)[: pinned.size].set(pinned, stream=stream)
        if dense is not buffer:
            buffer[...] = dense
        self._rising = [*(pair for pair in self._rising if not pair[0].done), (stream.record(), pinned)]


class GoingUp(Work):
    """A message that arrives on the host, and goes up to the device in `wait`."""

    def __init__(self, arriving: Work, buffer: Array, messages: DeviceMessages):
        self._arriving, self._buffer, self._messages = arriving, buffer, messages
        self._up = False

    @property
    def envelope(self) -> Envelope | None:
        return self._arriving.envelope

    def test(self) -> bool:
        done = self._arriving.test()
        if done:
            self.wait()
        return done

    def wait(self) -> Array:
        pinned = self._arriving.wait()
        if not self._up and self.envelope is not None:
            self._up = True
            self._messages.copy_up(pinned.reshape(-1).view(np.uint8)[: self.envelope.nbytes], self._buffer)
        return self._buffer


class StagedWindow:
    """Stands for a `window` of host memory, and also takes arrays of a device. What `get` reads arrives at `flush`."""

    def __init__(self, window: Window):
        self._window = window
        self._staged: list[tuple[int, np.ndarray, Array | None]] = []  # a peer, data of the host, where they go up to

    def __getattr__(self, name: str) -> Any:
        return getattr(self._window, name)

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        self._window.put(self._on_host(data, peer), peer, offset)

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        self._window.accumulate(self._on_host(data, peer), peer, offset, op)

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        if namespace(buffer) is not np:
            self._staged.append((peer, np.empty(buffer.shape, buffer.dtype), buffer))
            buffer = self._staged[-1][1]
        self._window.get(buffer, peer, offset)

    def flush(self, peer: int | None = None) -> None:
        self._window.flush(peer)
        for other, data, buffer in self._staged:
            if buffer is not None and peer in (None, other):
                assign(buffer, data)
        self._staged = [one for one in self._staged if peer not in (None, one[0])]

    def free(self) -> None:
        if self._staged:
            self.flush()
        self._window.free()

    def _on_host(self, data: Array, peer: int) -> Array:
        """Return the data on the host, where they stay until their access is complete."""
        if namespace(data) is not np:
            self._staged.append((peer, data := to_host(data), None))
        return data
