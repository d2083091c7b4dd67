"""What stands in for `cupy.cuda.nccl` on the emulated device: the same calls, which move host memory by a world's.

Stricter than NCCL, which hangs, or computes nonsense, where this raises `NcclError`: a send or receive outside of a
group; two sides that differ in length or type; an address outside of the device's memory; a communicator that is used
after its end. Collectives that differ between ranks the host's world refuses. What it cannot show is anything that
comes of time: it does everything at once, in the order in which it is told.
"""

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpitrain.world import World

import numpy as np

ID_BYTES = 128

TYPES = (
    "int8", "uint8", "int32", "uint32", "int64", "uint64", "float16", "float32", "float64", "bfloat16",
)  # fmt: skip
"""In NCCL's order (nccl.h, ncclDataType_t)."""

OPS = ("sum", "prod", "max", "min")
"""In NCCL's order (nccl.h, ncclRedOp_t)."""

REDUCTIONS = ("sum", "prod", np.fmax, np.fmin)
"""The same, as a world takes them. NCCL's maximum and minimum drop a NaN."""


TAKEN = len(TYPES)
"""The tag by which a receiver lets its sender go on: here even the shortest send waits for its receive."""

Message = tuple[np.ndarray, int, int]
"""The device's memory, the number of its type, and the peer."""


class NcclError(RuntimeError):
    """What NCCL would refuse, or hang in."""


class Nccl:
    """The module. `host` is a world of its own, over which everything goes; `memory(address, nbytes)` the bytes there,
    `ValueError` where the device has none."""

    NcclError = NcclError

    def __init__(self, host: "World", memory: Callable[[int, int], np.ndarray]):
        self.host, self.memory = host, memory
        self._depth = 0
        self._collectives: list[Callable[[], None]] = []  # of the group
        self.sends: list[Message] = []
        self.receives: list[Message] = []
        for names in (TYPES, OPS):
            for number, name in enumerate(names):
                setattr(self, f"NCCL_{name.upper()}", number)

    def get_version(self) -> int:
        """0: no NCCL."""
        return 0

    def get_unique_id(self) -> bytes:
        return os.urandom(ID_BYTES)

    def groupStart(self) -> None:
        self._depth += 1

    def groupEnd(self) -> None:
        if self._depth == 0:
            raise NcclError("groupEnd without groupStart")
        self._depth -= 1
        if self._depth:
            return
        calls, self._collectives = self._collectives, []
        for call in calls:
            call()
        sends, receives, self.sends, self.receives = self.sends, self.receives, [], []
        # All at once, as the messages of a group travel: every send takes the value from before.
        works = [self.host.start_recv(np.empty(0), peer, TAKEN) for _, _, peer in sends]
        works += [self.host.start_send(array.copy(), peer, kind) for array, kind, peer in sends]
        for array, kind, peer in receives:
            work = self.host.start_recv(array, peer, None)
            work.wait()
            self._check(work.envelope, array, kind)
            works.append(self.host.start_send(np.empty(0), peer, TAKEN))
        for work in works:
            work.wait()

    def NcclCommunicator(self, size: int, unique_id: bytes, rank: int) -> "Communicator":
        if (size, rank) != (self.host.size, self.host.rank) or len(unique_id) != ID_BYTES:
            raise NcclError(f"rank {rank} of {size}, an id of {len(unique_id)} bytes: invalid argument")
        if self.host.bcast(np.frombuffer(unique_id, np.uint8).copy()).tobytes() != unique_id:
            raise NcclError(f"rank {rank} has another id than rank 0")
        return Communicator(self)

    def collective(self, call: Callable[[], None]) -> None:
        """At the end of its group, or now."""
        if self._depth:
            self._collectives.append(call)
        else:
            call()

    def message(self, address: int, count: int, kind: int, peer: int) -> Message:
        """To be added to those of its group."""
        if self._depth == 0:
            raise NcclError("a message outside of a group: it would wait for a peer that may be waiting for us")
        return self.numbers(address, count, kind), kind, peer

    def numbers(self, address: int, count: int, kind: int) -> np.ndarray:
        """The device's memory there."""
        if kind not in range(len(TYPES)):
            raise NcclError(f"type {kind}: invalid argument")
        if TYPES[kind] == "bfloat16":
            import ml_dtypes  # noqa: F401  (NumPy knows the name from it)

        dtype = np.dtype(TYPES[kind])
        if count == 0:
            return np.empty(0, dtype)
        try:
            return self.memory(address, count * dtype.itemsize).view(dtype)
        except ValueError as error:
            raise NcclError(f"{count} x {dtype} at {address:#x}: {error}") from None

    def _check(self, sent: Any, array: np.ndarray, kind: int) -> None:
        if (sent.nbytes, sent.tag) != (array.nbytes, kind):
            raise NcclError(
                f"rank {sent.peer} sends {sent.nbytes} bytes of {TYPES[sent.tag]}, rank {self.host.rank} receives "
                f"{array.nbytes} of {TYPES[kind]}"
            )


class Communicator:
    """NCCL's calls, with CuPy's arguments. `stream` is taken and not looked at."""

    def __init__(self, module: Nccl):
        self._module: Nccl | None = module

    def destroy(self) -> None:
        self._alive().host.close()
        self._module = None

    def abort(self) -> None:
        self._module = None

    def check_async_error(self) -> None:
        """Do nothing: here every error is raised by its call."""

    def send(self, address: int, count: int, kind: int, peer: int, stream: int) -> None:
        module = self._alive()
        module.sends.append(module.message(address, count, kind, peer))

    def recv(self, address: int, count: int, kind: int, peer: int, stream: int) -> None:
        module = self._alive()
        module.receives.append(module.message(address, count, kind, peer))

    def allReduce(self, source: int, target: int, count: int, kind: int, op: int, stream: int) -> None:
        self._collective("allreduce", source, count, target, count, kind, op=REDUCTIONS[op])

    def reduce(self, source: int, target: int, count: int, kind: int, op: int, root: int, stream: int) -> None:
        self._collective("reduce", source, count, target, count, kind, op=REDUCTIONS[op], root=root)

    def broadcast(self, source: int, target: int, count: int, kind: int, root: int, stream: int) -> None:
        self._collective("bcast", source, count, target, count, kind, root=root)

    def reduceScatter(self, source: int, target: int, count: int, kind: int, op: int, stream: int) -> None:
        whole = count * self._alive().host.size
        self._collective("reduce_scatter", source, whole, target, count, kind, op=REDUCTIONS[op])

    def allGather(self, source: int, target: int, count: int, kind: int, stream: int) -> None:
        self._collective("allgather", source, count, target, count * self._alive().host.size, kind)

    def _alive(self) -> Nccl:
        if self._module is None:
            raise NcclError("a communicator that was destroyed: invalid argument")
        return self._module

    def _collective(
        self, name: str, source: int, given: int, target: int, taken: int, kind: int, **arguments: Any
    ) -> None:
        """From so many numbers at `source` to so many at `target`, by the host world's call of that name."""
        module = self._alive()

        def call() -> None:
            data = module.numbers(source, given, kind).copy()
            if name == "allgather":
                data = np.tile(data, module.host.size)  # a rank's block stands in its place, among others
            result = getattr(module.host, name)(data, **arguments)
            if result is not None:
                module.numbers(target, taken, kind)[...] = result

        module.collective(call)
