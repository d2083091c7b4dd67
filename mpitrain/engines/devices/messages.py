"""Messages of arrays on a device, by MPI: they have tags, and may be started in any order, which NCCL's cannot.

An MPI library that takes addresses of the device gets those. For any other, data pass through pinned memory.
"""

from types import ModuleType
from typing import Any

import numpy as np

from mpitrain.world import Array, Envelope, Work, World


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
        """Copy flat data to the beginning of `buffer`, in the current stream, without waiting for it."""
        stream, dense = self._xp.cuda.get_current_stream(), buffer if buffer.flags.c_contiguous else buffer.copy("C")
        dense.reshape(-1)[: pinned.size].set(pinned, stream=stream)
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
            count, self._up = self.envelope.nbytes // pinned.itemsize, True
            self._messages.copy_up(pinned.reshape(-1)[:count], self._buffer)
        return self._buffer
