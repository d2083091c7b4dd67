"""NCCL: its own collectives, and our schedules over its sends and receives, on the memory of devices.

A step of a schedule is one group of sends and receives, and what follows them is kernels, all in one stream: the host
gives a whole program to the device and waits for nothing.

    NVIDIA, NCCL User Guide, "Point-to-point communication" and "Group Calls"
"""

import threading
import time
import warnings
from collections.abc import Iterator
from functools import cache, partial
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np

from mpitrain.collectives.catalogue import LIBRARY
from mpitrain.device import Device
from mpitrain.engines.agreement import combined, first_text, from_rank_0
from mpitrain.engines.binding import Stage
from mpitrain.engines.buffers import address, flat
from mpitrain.engines.call import Call
from mpitrain.engines.check import Check
from mpitrain.engines.chunks import cuts_of
from mpitrain.engines.devices import nccl_watch
from mpitrain.engines.devices.streams import DevicePlan, StreamWorld, stream_works
from mpitrain.engines.execute import BoundStep, Messages, NoMessages, Requests
from mpitrain.engines.progress import Progress
from mpitrain.engines.reductions import OPS, Action, may_lose_nan
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.tuning import Choice
from mpitrain.world import Array, Operation, Work, World

# What is said to NCCL: types, operations, and its own collectives in place of ours.
#
#     allreduce       ncclAllReduce
#     reduce_scatter  ncclReduceScatter for blocks of one length, else a group of ncclReduce, one a block
#     allgather       ncclAllGather     for blocks of one length, else a group of ncclBroadcast, one a block
#     bcast, reduce   ncclBroadcast, ncclReduce
#
# All in place, as ours are (NCCL user guide, "In-place Operations" and "Group Calls").

OWN = ("allreduce", "reduce_scatter", "allgather", "bcast", "reduce")
"""The collectives that NCCL has."""

TYPES = (
    "int8", "uint8", "int32", "uint32", "int64", "uint64", "float16", "bfloat16", "float32", "float64",
)  # fmt: skip

OPERATIONS = {"sum": "NCCL_SUM", "mean": "NCCL_SUM", "prod": "NCCL_PROD", "min": "NCCL_MIN", "max": "NCCL_MAX"}
"""A mean is a sum that our kernel divides, as everywhere else, so that it rounds alike."""


class Nccl(NamedTuple):
    """NCCL's module, our communicator, and the stream in which everything goes."""

    module: Any
    comm: Any
    stream: Any

    def amount(self, array: Any) -> tuple[int, int]:
        """(count, type) of what is only moved: what NCCL has no type for goes as bytes."""
        name = array.dtype.name
        if name not in TYPES:
            return array.nbytes, self.module.NCCL_UINT8
        return array.size, getattr(self.module, f"NCCL_{name.upper()}")


def library_can(call: Call) -> bool:
    """Whether NCCL has the collective, the operation and the type."""
    if call.collective not in OWN:
        return False
    return not call.reduces or (call.op is OPS.get(call.op.name) and call.dtype.name in TYPES)


def library_call(nccl: Nccl, call: Call) -> Action:
    """NCCL's own collective; `ScheduleError` where it has none."""
    if not library_can(call):
        if call.collective not in OWN:
            raise ScheduleError(f"NCCL has no {call.collective}: choose one of our algorithms")
        raise ScheduleError(
            f"NCCL cannot reduce {call.dtype.name} by op {call.op.name!r}: choose one of our algorithms"
        )
    if call.count == 0:
        return _nothing
    calls = list(_calls(nccl, call))
    return calls[0] if len(calls) == 1 else partial(_group, nccl.module, calls)


def _calls(nccl: Nccl, call: Call) -> Iterator[Action]:
    """To be made in one group."""
    module, comm, stream = nccl.module, nccl.comm, nccl.stream.ptr
    whole = address(call.array)
    count, kind = nccl.amount(call.array)
    op = (getattr(module, OPERATIONS[call.op.name]),) if call.reduces else ()
    if call.collective == "allreduce":
        yield partial(comm.allReduce, whole, whole, count, kind, *op, stream)
    elif call.collective == "bcast":
        yield partial(comm.broadcast, whole, whole, count, kind, call.root, stream)
    elif call.collective == "reduce":
        yield partial(comm.reduce, whole, whole, count, kind, *op, call.root, stream)
    elif len(set(call.counts)) == 1:
        own, (each, _) = address(call.block), nccl.amount(call.block)
        if call.collective == "reduce_scatter":
            yield partial(comm.reduceScatter, whole, own, each, kind, *op, stream)
        else:
            yield partial(comm.allGather, own, whole, each, kind, stream)
    else:
        cuts = cuts_of(call.counts)
        for rank in range(call.size):
            block = call.array[cuts[rank] : cuts[rank + 1]]
            if block.size == 0:
                continue
            start, (length, _) = address(block), nccl.amount(block)
            if call.collective == "reduce_scatter":
                yield partial(comm.reduce, start, start, length, kind, *op, rank, stream)
            else:
                yield partial(comm.broadcast, start, start, length, kind, rank, stream)


def _group(module: Any, calls: list[Action]) -> None:
    module.groupStart()
    for call in calls:
        call()
    module.groupEnd()


def _nothing() -> None:
    """No data, no call: all ranks know."""


NCCL = "nccl"

REASON = "NCCL's own, which knows the links between the devices and sums while it sends"


LONGEST_START = 300.0
"""Seconds after which NCCL counts as failed, as when its ranks try a network on which they cannot reach each other."""


def bindings() -> Any:
    """CuPy's module of NCCL. `ImportError` where CuPy or NCCL is missing."""
    with warnings.catch_warnings(action="ignore"):  # without NCCL it warns at length, and imports all the same
        from cupy.cuda import nccl
    if not nccl.available:
        raise ImportError("libnccl.so.2 cannot be loaded")
    return nccl


@cache
def _stream_of(xp: ModuleType, device: int) -> Any:
    """Return the one stream of all communicators of a GPU.

    Their calls may wait for each other for ever unless they run in one order on all ranks (NCCL User Guide, "Using
    multiple NCCL communicators concurrently"). In one stream they run in the order of the program.
    """
    return xp.cuda.Stream(non_blocking=True)


_CHECKS = WeakSet[Check]()
"""The checks of all NCCL worlds under MPITRAIN_CHECK=1, which must begin their calls in the order of the program."""


class GroupOfMessages(Messages):
    """A step's messages: one group, given to the stream."""

    def __init__(self, nccl: Nccl, stage: Stage):
        module, comm, stream = nccl
        self._module = module
        self._calls: list[Action] = [
            partial(call, address(array), *nccl.amount(array), peer, stream.ptr)
            for call, messages in ((comm.send, stage.send), (comm.recv, stage.recv))
            for peer, array in messages
        ]
        self._arrays = stage.send, stage.recv  # kept alive

    def post(self) -> Requests:
        _group(self._module, self._calls)
        return []


class Groups(NoMessages):
    """The `Messenger` of a stream: the host waits for nothing."""

    def __init__(self, nccl: Nccl, progress: Progress):
        super().__init__(progress)
        self._nccl = nccl

    def prepare(self, stage: Stage, tag: int, kept: bool) -> GroupOfMessages:
        return GroupOfMessages(self._nccl, stage)


class NcclWorld(StreamWorld):
    """`module` is CuPy's of NCCL, or one that behaves like it. `comm` is a communicator of these ranks, if any."""

    engine = NCCL
    orders_messages = True

    def __init__(self, host: ScheduledWorld, xp: ModuleType, module: Any, comm: Any = None):
        super().__init__(host, xp, _stream_of(xp, xp.cuda.Device().id))
        if comm is None:
            comm = module.NcclCommunicator(self.size, agreed_id(host, module), self.rank)
        self.nccl = Nccl(module, comm, self.queue.stream)
        self.messenger = Groups(self.nccl, self.progress)
        self._of_messages = Progress(host.now, self.progress.works)  # observers hear of collectives only
        self._of_messages.mode, self._of_messages.tally = self.progress.mode, self.progress.tally
        if self.check is not None and self.check.every:
            _CHECKS.add(self.check)
            self.check.in_order_with = _CHECKS
        nccl_watch.watch(self)

    def start_send_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        return self._start_message("send", flat("send", self.xp.ascontiguousarray(buffer), written=False), peer, None)

    def start_recv_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        return self._start_message("recv", flat("recv", buffer), peer, buffer)

    def _start_message(self, verb: str, array: Array, peer: int, result: Any) -> Work:
        self._check_peer(verb, peer, 0)
        for check in _CHECKS:
            check.settle()
        module, comm, stream = self.nccl
        call = partial(getattr(comm, verb), address(array), *self.nccl.amount(array), peer, stream.ptr)
        steps = [BoundStep([partial(_group, module, [call])] if array.size else [], None, [])]
        operation = Operation(verb, LIBRARY, NCCL, None, array.dtype.name, array.size, array.nbytes)
        plan = DevicePlan(self.queue, steps, array, operation, REASON, result)
        plan.peer, plan.progress = peer, self._of_messages
        plan.note = self.progress.tally.note_message(verb, peer, array.nbytes)
        return plan.start()

    def settle(self) -> None:
        for work in stream_works(self._of_messages):
            work.settle()
        super().settle()

    def close(self) -> None:
        if not self.closed:
            self.settle()
            nccl_watch.forget(self)
            self.nccl.comm.destroy()
            super().close()

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", library: bool = True, **call: bool) -> Choice:
        ours = super()._choose(collective, nbytes, engine, **call)
        if collective not in OWN or not library:
            return ours
        return Choice(collective, LIBRARY, NCCL, REASON, str(ours.way))

    def _library_can(self, call: Call) -> bool:
        return library_can(call) and not (call.reduces and may_lose_nan(call.op.name, call.dtype))

    def _opaque(self, call: Call, operation: Operation, why: str) -> DevicePlan:
        steps = [BoundStep([library_call(self.nccl, call)], None, call.epilogue(self.arithmetic))]
        return DevicePlan(self.queue, steps, call.buffers, operation, why, call.result)


def agreed_id(host: World, module: Any) -> bytes | tuple[int, ...]:
    """By which the ranks' communicators find each other: rank 0 makes it. Bytes, or numbers in older CuPy."""

    def make() -> tuple[bool, list[int]]:
        try:
            own = module.get_unique_id()
        except RuntimeError as error:  # it finds no network
            raise UsageError(f"NCCL makes no id: {' '.join(str(error).split())}") from None
        return isinstance(own, bytes), list(own)

    is_bytes, numbers = from_rank_0(host, make)
    return bytes(numbers) if is_bytes else tuple(numbers)


def try_nccl(host: World, device: Device, module: Any) -> tuple[Any, str]:
    """Start NCCL and sum a number, since it connects at first use. Return its communicator, or a fault. Collective.

    Where some ranks fail, the others may wait within NCCL for ever. So a thread waits there, while the ranks ask each
    other how it has gone.
    """
    comms, faults, deadline = list[Any](), list[str](), time.monotonic() + LONGEST_START

    def start() -> None:
        try:
            device.xp.cuda.Device(device.index).use()
            comms.append(module.NcclCommunicator(host.size, unique_id, host.rank))
            with device.xp.cuda.Stream(non_blocking=True) as stream:
                number = device.xp.zeros(1, np.float32)
                comms[0].allReduce(*[address(number)] * 2, 1, module.NCCL_FLOAT32, module.NCCL_SUM, stream.ptr)
                stream.synchronize()
        except RuntimeError as error:
            faults.append(f"rank {host.rank}: {' '.join(str(error).split())}")

    def abort() -> None:
        device.xp.cuda.Device(device.index).use()
        comms[0].abort()

    try:
        unique_id = agreed_id(host, module)
    except UsageError as error:
        return None, str(error)
    (thread := threading.Thread(target=start, daemon=True)).start()
    is_waiting, has_failed = True, False
    while is_waiting and not has_failed:
        thread.join(0.2)
        if (is_alive := thread.is_alive()) and time.monotonic() > deadline:
            faults.append(f"rank {host.rank} has waited for {LONGEST_START:.0f} s")
        is_waiting, has_failed = combined(host, [int(is_alive), len(faults)], "max")
    if not has_failed:
        return comms[0], ""
    if comms:
        threading.Thread(target=abort, daemon=True).start()
    return None, first_text(host, next(iter(faults), ""))
