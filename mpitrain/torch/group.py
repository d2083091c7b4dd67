"""A process group of PyTorch whose operations a World makes."""

import itertools
import os
import socket
import sys
import time
import zlib
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ReduceOp
from torch.distributed import distributed_c10d

from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.world import MPIWorld, without_library
from mpitrain.engines.watch.whereabouts import ANYBODY
from mpitrain.errors import UsageError
from mpitrain.torch.engine import ENGINE, WORLD, Operation
from mpitrain.torch.shared_buckets import asked_by_autograd, share
from mpitrain.world import Work, World

# Tensors as flat arrays over the same memory.


def numbers_of(tensor: torch.Tensor) -> np.ndarray:
    """To be combined."""
    flat = tensor.view(-1)
    if flat.dtype == torch.bfloat16:
        return flat.view(torch.int16).numpy().view(ml_dtypes.bfloat16)
    return (flat.view(torch.uint8) if flat.dtype == torch.bool else flat).numpy()


def bytes_of(tensor: torch.Tensor) -> np.ndarray:
    """To be moved."""
    return tensor.view(-1).view(torch.uint8).numpy()


def dense(tensor: torch.Tensor, after: list[Callable[[], Any]]) -> torch.Tensor:
    """The tensor, or a copy without gaps that is copied back."""
    own = tensor.detach()
    if own.is_sparse:
        whole = own.to_dense()
        after.append(lambda: become(tensor, whole))
        return whole
    if own.is_contiguous():
        return own
    copy = own.contiguous()
    after.append(lambda: own.copy_(copy))
    return copy


@torch.no_grad()
def become(sparse: torch.Tensor, whole: torch.Tensor) -> None:
    sparse.copy_(whole.to_sparse(sparse.sparse_dim()))  # not what detach gives, which has indices of its own


OPS = {
    ReduceOp.SUM: "sum", ReduceOp.AVG: "mean", ReduceOp.MAX: "max", ReduceOp.MIN: "min", ReduceOp.PRODUCT: "prod",
    ReduceOp.BAND: np.bitwise_and, ReduceOp.BOR: np.bitwise_or, ReduceOp.BXOR: np.bitwise_xor,
}  # fmt: skip


def op_of(options: Any) -> Any:
    for known, op in OPS.items():
        if options.reduceOp == known:
            return op
    raise NotImplementedError(f"{options.reduceOp}: expected {', '.join(str(known) for known in OPS)}")


# What PyTorch calls.


class Group(dist.ProcessGroup):
    """Some ranks of the job, and the World that they share."""

    _device_types = (torch.device("cpu"),)

    def __init__(self, world: Any, options: Any):
        super().__init__(world.rank, world.size)
        self.world, self._name, self._store = world, options.group_id, options.store
        self._limit = options.timeout.total_seconds()
        self._monitored = itertools.count()

    def ask(
        self,
        name: str,
        begin: Callable[[list[Callable[[], Any]]], Sequence[Work]],
        result: Any,
        peer: int | None = None,
    ) -> Operation:
        return ENGINE.ask(Operation(name, begin, result, self._limit, peer, self.world.progress))

    def rank(self) -> int:
        return self.world.rank

    def size(self) -> int:
        return self.world.size

    getRank, getSize = rank, size

    def _get_backend(self, device: Any) -> "Group":
        """There is none behind it."""
        return self

    def getBackendName(self) -> str:
        return "mpitrain"

    @property
    def group_name(self) -> str:
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def getGroupName(self) -> str:
        return self._name

    setGroupName = _set_group_name

    @property
    def group_desc(self) -> str:
        return "mpitrain"

    def _set_group_desc(self, text: str) -> None:
        pass

    def barrier(self, opts: Any = None) -> Operation:
        return self.ask("barrier", lambda after: [self.world.start_barrier()], [])

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        """Every rank writes to the store that it is here; rank 0 says who is not, and else that all may go on."""
        here, name = f"monitored barrier {next(self._monitored)} of {self._name}", f"[Rank {self.rank()}]"
        limit, late = dist.default_pg_timeout if timeout is None else timeout, []
        if self.rank():
            self._store.set(f"{here}, {self.rank()}", "")
            try:
                self._store.wait([here], limit)
            except RuntimeError as error:
                reached = f"{name}: Rank {self.rank()} successfully reached monitoredBarrier"
                raise RuntimeError(
                    f"{reached}, but received errors while waiting for send/recv from rank 0, which says who is late"
                ) from error
            return
        end = time.monotonic() + limit.total_seconds()
        for rank in range(1, self.size()):
            try:
                self._store.wait([f"{here}, {rank}"], timedelta(seconds=max(end - time.monotonic(), 1e-3)))
            except RuntimeError:
                late.append(rank)
                if not wait_all_ranks:
                    break
        if late:
            ranks = f"Ranks {', '.join(map(str, late))}" if wait_all_ranks else f"Rank {late[0]}"
            milliseconds = round(1e3 * limit.total_seconds())
            raise RuntimeError(f"{name}: {ranks} failed to pass monitoredBarrier in {milliseconds} ms")
        self._store.set(here, "")

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Operation:
        op = "sum" if opts is None else op_of(opts)
        if self.world.engine == "shared" and asked_by_autograd(sys._getframe(1)):
            for one in tensors:
                share(one)
        return self.ask(
            "allreduce",
            lambda after: [self.world.start_allreduce(numbers_of(dense(one, after)), op) for one in tensors], tensors,
        )  # fmt: skip

    allreduce_coalesced = allreduce

    def broadcast(self, tensors: list[torch.Tensor], opts: Any) -> Operation:
        root = opts.rootRank
        return self.ask(
            "broadcast",
            lambda after: [self.world.start_bcast(bytes_of(dense(one, after)), root) for one in tensors], tensors,
        )  # fmt: skip

    def reduce(self, tensors: list[torch.Tensor], opts: Any) -> Operation:
        """Other ranks keep what they have."""
        op, root = op_of(opts), opts.rootRank

        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            mine = self.world.rank == root
            return [
                self.world.start_reduce(
                    numbers_of(
                        dense(one, after) if mine else one.detach().clone(memory_format=torch.contiguous_format)
                    ),
                    op,
                    root,
                )
                for one in tensors
            ]

        return self.ask("reduce", begin, tensors)

    def _gather_all(self, whole: torch.Tensor, part: torch.Tensor) -> Work:
        """`whole` has no gaps."""
        fits("allgather", whole, part, self.world.size)
        place, count = self.world.rank, part.numel()
        whole.view(-1)[place * count : (place + 1) * count].copy_(part.detach().reshape(-1))
        return self.world.start_allgather(bytes_of(whole))

    def allgather(self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], opts: Any = None) -> Operation:
        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            works = []
            for parts, own in zip(outputs, inputs, strict=True):
                whole = torch.empty(self.world.size * own.numel(), dtype=own.dtype)
                works.append(self._gather_all(whole, own))
                after.append(partial(spread, whole, parts))
            return works

        return self.ask("allgather", begin, outputs)

    def allgather_coalesced(
        self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], opts: Any = None
    ) -> Operation:
        """`outputs` are by rank, then by tensor."""
        return self.allgather([list(parts) for parts in zip(*outputs, strict=True)], inputs)

    def all_gather_single(self, output: torch.Tensor, own: torch.Tensor, opts: Any = None) -> Operation:
        return self.all_gather_single_coalesced([output], [own])

    _allgather_base = all_gather_single

    def all_gather_single_coalesced(
        self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], opts: Any = None
    ) -> Operation:
        return self.ask(
            "allgather",
            lambda after: [self._gather_all(dense(out, after), own) for out, own in zip(outputs, inputs, strict=True)],
            outputs,
        )  # fmt: skip

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def reduce_scatter_single(self, output: torch.Tensor, whole: torch.Tensor, opts: Any = None) -> Operation:
        return self.reduce_scatter_single_coalesced([output], [whole], opts)

    _reduce_scatter_base = reduce_scatter_single

    def reduce_scatter_single_coalesced(
        self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], opts: Any = None
    ) -> Operation:
        op = "sum" if opts is None else op_of(opts)

        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            works = []
            for output, whole in zip(outputs, inputs, strict=True):
                fits("reduce_scatter", whole, output, self.world.size)
                room = whole.detach().contiguous().clone().view(-1)
                own = room.chunk(self.world.size)[self.world.rank]
                works.append(self.world.start_reduce_scatter(numbers_of(room), op))
                after.append(partial(output.detach().copy_, own.view(output.shape)))
            return works

        return self.ask("reduce_scatter", begin, outputs)

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def reduce_scatter(self, outputs: list[torch.Tensor], inputs: list[list[torch.Tensor]], opts: Any) -> Operation:
        wholes = [torch.cat([part.detach().reshape(-1) for part in parts]) for parts in inputs]
        return self.reduce_scatter_single_coalesced(outputs, wholes, opts)

    def gather(self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], opts: Any) -> Operation:
        root, own = opts.rootRank, inputs[0]

        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            whole = None
            if self.world.rank == root:
                whole = torch.empty(self.world.size * own.numel(), dtype=own.dtype)
                after.append(lambda: spread(whole, outputs[0]))
            received = None if whole is None else bytes_of(whole)
            return [self.world.start_gather(bytes_of(own.detach().contiguous()), received, root)]

        return self.ask("gather", begin, outputs)

    def scatter(self, outputs: list[torch.Tensor], inputs: list[list[torch.Tensor]], opts: Any) -> Operation:
        root = opts.rootRank

        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            whole = None
            if self.world.rank == root:
                whole = bytes_of(torch.cat([part.detach().reshape(-1) for part in inputs[0]]))
            return [self.world.start_scatter(whole, bytes_of(dense(outputs[0], after)), root)]

        return self.ask("scatter", begin, outputs)

    def all_to_all_single(
        self, output: torch.Tensor, own: torch.Tensor, received: Sequence[int], sent: Sequence[int], opts: Any = None
    ) -> Operation:
        """`received` and `sent`: how many rows go from and to each rank; equally many if there are none."""
        sent, received = (
            list(rows) or even_rows(tensor, self.world.size) for tensor, rows in ((own, sent), (output, received))
        )

        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            counts = [rows_in_bytes(own, sent), rows_in_bytes(output, received)]
            given, taken = bytes_of(own.detach().contiguous()), bytes_of(dense(output, after))
            return [self.world.start_alltoall(given, taken, *counts)]

        return self.ask("alltoall", begin, [output])

    alltoall_base = all_to_all_single

    def alltoall(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], opts: Any = None) -> Operation:
        def begin(after: list[Callable[[], Any]]) -> list[Work]:
            given = torch.cat([bytes_tensor(one) for one in inputs])
            taken = torch.empty(sum(map(nbytes, outputs)), dtype=torch.uint8)
            parts = taken.split([nbytes(one) for one in outputs])
            after.extend(partial(put, one, part) for one, part in zip(outputs, parts, strict=True))
            counts = [nbytes(one) for one in inputs], [nbytes(one) for one in outputs]
            return [self.world.start_alltoall(given.numpy(), taken.numpy(), *counts)]

        return self.ask("alltoall", begin, outputs)

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Operation:
        return self.ask(
            f"send to rank {peer}, tag {tag}",
            lambda after: [self.world.start_send(bytes_of(one.detach().contiguous()), peer, tag) for one in tensors],
            tensors, peer,
        )  # fmt: skip

    def recv(self, tensors: list[torch.Tensor], peer: int | None, tag: int) -> Operation:
        source = "any rank" if peer is None else f"rank {peer}"
        return self.ask(
            f"recv from {source}, tag {tag}",
            lambda after: [self.world.start_recv(bytes_of(dense(one, after)), peer, tag) for one in tensors],
            tensors, ANYBODY if peer is None else peer,
        )  # fmt: skip

    def recv_anysource(self, tensors: list[torch.Tensor], tag: int) -> Operation:
        return self.recv(tensors, None, tag)


def nbytes(tensor: torch.Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def bytes_tensor(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().contiguous().view(-1).view(torch.uint8)


def put(tensor: torch.Tensor, content: torch.Tensor) -> None:
    """Its bytes."""
    tensor.detach().copy_(content.view(tensor.dtype).view(tensor.shape))


def fits(name: str, whole: torch.Tensor, part: torch.Tensor, size: int) -> None:
    """`ValueError` unless a rank's part is as large as its share of the whole, and of the same type."""
    if whole.numel() != size * part.numel() or whole.dtype != part.dtype:
        raise ValueError(
            f"{name}: {whole.numel()} x {whole.dtype} for {size} ranks with {part.numel()} x {part.dtype} each: "
            f"expected {size * part.numel()} x {part.dtype}"
        )


def even_rows(tensor: torch.Tensor, size: int) -> list[int]:
    if tensor.shape[0] % size:
        raise ValueError(f"all_to_all: {tensor.shape[0]} rows: expected a multiple of the {size} ranks, or split sizes")
    return [tensor.shape[0] // size] * size


def rows_in_bytes(tensor: torch.Tensor, rows: Sequence[int]) -> list[int]:
    return [number * nbytes(tensor) // max(tensor.shape[0], 1) for number in rows]


def spread(whole: torch.Tensor, parts: Sequence[torch.Tensor]) -> None:
    """`whole` has equal parts."""
    for part, found in zip(parts, whole.chunk(len(parts)), strict=True):
        part.detach().copy_(found.view(part.shape))


# To begin: the ranks of the job are those of PyTorch.


def begin() -> None:
    """Tell PyTorch, and programs written for torchrun, who and where they are."""
    address = np.zeros(256, np.uint8)
    if WORLD.rank == 0:
        with socket.create_server(("", 0)) as free:
            text = f"{socket.gethostname()}:{free.getsockname()[1]}"
        address[: len(text)] = np.frombuffer(text.encode(), np.uint8)
    host, port = bytes(WORLD.bcast(address)).rstrip(b"\0").decode().split(":")
    os.environ.update(
        RANK=str(WORLD.rank), WORLD_SIZE=str(WORLD.size), MASTER_ADDR=host, MASTER_PORT=port,
        LOCAL_RANK=str(WORLD.node_rank), LOCAL_WORLD_SIZE=str(WORLD.node_size), GROUP_RANK=str(WORLD.node),
    )  # fmt: skip
    dist.Backend.register_backend("mpitrain", create, extended_api=True, devices=["cpu"])


def create(options: Any, _: Any) -> Group:
    """A group. Its ranks alone call this."""
    ranks = list(options.global_ranks_in_group) or list(range(WORLD.size))
    if ranks == list(range(WORLD.size)) and (options.group_rank, options.group_size) != (WORLD.rank, WORLD.size):
        raise UsageError(
            f"init_process_group(rank={options.group_rank}, world_size={options.group_size}): this is rank "
            f"{WORLD.rank} of {WORLD.size}, as the launcher says; omit both"
        )
    if WORLD.size == 1 or not WORLDS:
        WORLDS.append(WORLD)
        return Group(WORLD, options)
    with ENGINE.lock, WORKS.blocked():
        return Group(world_of(ranks, options.group_id), options)


def world_of(ranks: Sequence[int], name: str) -> World:
    """One of its own for each group, so that their messages never meet."""
    group = MPI.COMM_WORLD.Get_group().Incl(ranks)
    world = MPIWorld(MPI.Intracomm(MPI.COMM_WORLD.Create_group(group, zlib.crc32(name.encode()) % 30_000)))
    WORLDS.append(without_library(world))
    return world


WORLDS: list[World] = []
"""Of all groups there were, beginning with the job's own. They stay: a rank destroys its group alone, while others may
still look at memory of its world."""


def instead_of_gloo() -> None:
    """From now on programs that ask for gloo get such a group, which says that it is gloo. What they ask of NCCL stays
    with it."""
    make, known = distributed_c10d._new_process_group_helper, distributed_c10d._world.pg_map

    def made(size: int, rank: int, ranks: list[int], asked: str, *rest: Any, **others: Any) -> Any:
        devices = distributed_c10d.BackendConfig(dist.Backend(asked)).get_device_backend_map()
        if devices.get("cpu") != "gloo" or ("nccl" in devices.values() and torch.cuda.is_available()):
            return make(size, rank, ranks, asked, *rest, **others)
        group, store = make(size, rank, ranks, "mpitrain", *rest, **others)
        if isinstance(group, Group):
            known[group] = ("gloo", store)
        return group, store

    distributed_c10d._new_process_group_helper = made
