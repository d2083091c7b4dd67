"""A process group of PyTorch whose operations a World makes: one method for each call of torch.distributed."""

import itertools
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from mpitrain.engines.watch.whereabouts import ANYBODY
from mpitrain.torch.engine import ENGINE, Operation
from mpitrain.torch.monitored_barrier import meet_in_store
from mpitrain.torch.order import CallOrder, Turn
from mpitrain.torch.reductions import SparseSum, op_of, operands
from mpitrain.torch.shared_buckets import asked_by_autograd, share
from mpitrain.torch.tensors import After, bytes_of, empty, flat, joined, plain, spread, writable, write
from mpitrain.world import Work

Tensors = list[torch.Tensor]


class Group(dist.ProcessGroup):
    """Some ranks of the job, and the World that they share.

    PyTorch 2.14 also lets Python extend the backend inside a group. But `gather_single` does not reach such a backend,
    and `recv` from any rank does not learn the sender. So this is a whole group.
    """

    _device_types = (torch.device("cpu"),)

    def __init__(self, world: Any, options: Any):
        super().__init__(world.rank, world.size)
        self.world, self._name, self._store = world, options.group_id, options.store
        self._limit = options.timeout.total_seconds()
        self._monitored = itertools.count()
        self._order = CallOrder(Turn())

    def ask(
        self,
        name: str,
        begin: Callable[[After], Sequence[Work]],
        result: Any,
        opts: Any = None,
        peer: int | None = None,
        prepare: Callable[[], Sequence[Work]] | None = None,
    ) -> Operation:
        """Hand an operation to the engine. Collectives begin in the order of their calls; messages at once."""
        own_limit = getattr(opts, "timeout", timedelta()).total_seconds()
        limit = own_limit if own_limit > 0 else self._limit
        if peer is not None:
            return ENGINE.ask(Operation(name, begin, result, limit, peer, self.world.progress))
        turn = self._order.turn
        operation = Operation(name, begin, result, limit, None, self.world.progress, prepare, turn.last, self._order)
        turn.last = None if ENGINE.ask(operation).begun else operation
        return operation

    def move_to(self, world: Any) -> None:
        """Go on in a new world of the same ranks, as if nothing had been called yet."""
        self.world, self._order, self._monitored = world, CallOrder(Turn()), itertools.count()
        self._store = dist.PrefixStore("moved", self._store)

    def rank(self) -> int:
        return self.world.rank

    def size(self) -> int:
        return self.world.size

    getRank, getSize = rank, size

    def _get_backend(self, device: Any) -> "Group":
        """There is none behind it."""
        return self

    get_backend = _get_backend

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

    def _set_default_timeout(self, timeout: timedelta) -> None:
        self._limit = timeout.total_seconds()

    set_timeout = _set_default_timeout

    def barrier(self, opts: Any = None) -> Operation:
        return self.ask("barrier", lambda after: [self.world.start_barrier()], [], opts)

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        key = f"monitored barrier {next(self._monitored)} of {self._name}"
        limit = dist.default_pg_timeout if timeout is None else timeout
        meet_in_store(self._store, key, self.rank(), self.size(), limit, wait_all_ranks)

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Operation:
        tensor = only("allreduce", tensors)
        op = op_of(opts, tensor)
        if tensor.is_sparse and op in ("sum", "mean"):
            rows = SparseSum(self.world, tensor, mean=op == "mean")
            return self.ask("allreduce", rows.start_entries, [tensor], opts, prepare=rows.start_counts)
        if self.world.engine == "shared" and asked_by_autograd(sys._getframe(1)):
            share(tensor)
        return self.ask("allreduce", lambda after: [self._start_allreduce(tensor, op, after)], [tensor], opts)

    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Operation:
        ops = [(plain(tensor), op_of(opts, tensor)) for tensor in tensors]
        return self.ask("allreduce", lambda after: [self._start_allreduce(*pair, after) for pair in ops], tensors, opts)

    def _start_allreduce(self, tensor: torch.Tensor, op: Any, after: After) -> Work:
        return self.world.start_allreduce(*operands(writable(tensor, after), op, self.world.size, after))

    def broadcast(self, tensors: Tensors, opts: Any = None) -> Operation:
        tensor, root = only("broadcast", tensors), root_of(opts)

        def begin(after: After) -> list[Work]:
            values = flat(tensor) if self.world.rank == root else writable(tensor, after)
            return [self.world.start_bcast(bytes_of(values), root)]

        return self.ask("broadcast", begin, [tensor], opts)

    def reduce(self, tensors: Tensors, opts: Any = None, op: Any = None) -> Operation:
        """Reduce into the root's tensor; the other ranks keep what they have."""
        tensor, root = only("reduce", tensors), root_of(opts)
        op = op_of(op if isinstance(opts, int) else opts, tensor)

        def begin(after: After) -> list[Work]:
            values = writable(tensor, after) if self.world.rank == root else joined([tensor])
            return [self.world.start_reduce(*operands(values, op, self.world.size, after), root)]

        return self.ask("reduce", begin, [tensor], opts)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Operation:
        parts = only_list(outputs)
        return self._gather_lists([parts], [only("allgather", inputs)], parts, opts)

    def allgather_coalesced(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Operation:
        """Gather several tensors; `outputs` are by rank, then by tensor."""
        by_tensor = [list(parts) for parts in zip(*outputs, strict=True)]
        return self._gather_lists(by_tensor, inputs, [part for parts in outputs for part in parts], opts)

    def _gather_lists(self, outputs: list[Tensors], inputs: Tensors, result: Tensors, opts: Any) -> Operation:
        """Gather each input into its list of outputs, whose sizes may differ from rank to rank."""
        pairs = [(self._parts("allgather", parts, own), plain(own)) for parts, own in zip(outputs, inputs, strict=True)]

        def begin(after: After) -> list[Work]:
            works = []
            for parts, own in pairs:
                counts = [part.numel() for part in parts]
                whole = empty(sum(counts), own.dtype)
                works.append(self._start_allgather(whole, own, counts))
                after.append(partial(spread, whole, parts))
            return works

        return self.ask("allgather", begin, result, opts)

    def all_gather_single(self, output: torch.Tensor, own: torch.Tensor, opts: Any = None) -> Operation:
        return self.all_gather_single_coalesced([output], [own], opts)

    _allgather_base = all_gather_single

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Operation:
        pairs = self._wholes_and_parts("allgather", outputs, inputs)

        def begin(after: After) -> list[Work]:
            return [
                self._start_allgather(writable(whole, after), own, [own.numel()] * self.world.size)
                for whole, own in pairs
            ]

        return self.ask("allgather", begin, outputs, opts)

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def _start_allgather(self, whole: torch.Tensor, own: torch.Tensor, counts: list[int]) -> Work:
        nbytes = [count * own.element_size() for count in counts]
        first, room = sum(nbytes[: self.world.rank]), bytes_of(whole)
        room[first : first + nbytes[self.world.rank]] = bytes_of(flat(own))  # which may lie anywhere in `whole`
        return self.world.start_allgather(room, unless_equal(nbytes))

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Operation:
        output = only("reduce_scatter", outputs)
        parts, op = self._parts("reduce_scatter", only_list(inputs), output), op_of(opts, output)
        counts = [part.numel() for part in parts]
        return self.ask(
            "reduce_scatter",
            lambda after: [self._start_reduce_scatter(output, joined(parts), counts, op, after)],
            [output],
            opts,
        )

    def reduce_scatter_single(self, output: torch.Tensor, whole: torch.Tensor, opts: Any = None) -> Operation:
        return self.reduce_scatter_single_coalesced([output], [whole], opts)

    _reduce_scatter_base = reduce_scatter_single

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Operation:
        pairs, size = self._wholes_and_parts("reduce_scatter", inputs, outputs), self.world.size
        ops = [op_of(opts, output) for output in outputs]

        def begin(after: After) -> list[Work]:
            return [
                self._start_reduce_scatter(output, joined([whole]), [output.numel()] * size, op, after)
                for (whole, output), op in zip(pairs, ops, strict=True)
            ]

        return self.ask("reduce_scatter", begin, outputs, opts)

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _start_reduce_scatter(
        self, output: torch.Tensor, whole: torch.Tensor, counts: list[int], op: Any, after: After
    ) -> Work:
        """Start to reduce `whole`, a flat copy that is overwritten."""
        after.append(partial(write, output, whole.split(counts)[self.world.rank]))
        numbers, op = operands(whole, op, self.world.size, after)
        each = numbers.size // max(whole.numel(), 1)  # a complex number may be two
        return self.world.start_reduce_scatter(numbers, op, unless_equal([each * count for count in counts]))

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Operation:
        own, root = only("gather", inputs), root_of(opts)
        parts = self._parts("gather", only_list(outputs), own, equal=True) if self.world.rank == root else []

        def begin(after: After) -> list[Work]:
            if not parts:
                return [self.world.start_gather(bytes_of(flat(own)), None, root)]
            whole = empty(self.world.size * own.numel(), own.dtype)
            after.append(partial(spread, whole, parts))
            return [self.world.start_gather(bytes_of(flat(own)), bytes_of(whole), root)]

        return self.ask("gather", begin, parts, opts)

    def gather_single(self, output: torch.Tensor, own: torch.Tensor, opts: Any = None) -> Operation:
        """Gather into the root's one tensor. The `output` of other ranks is not used."""
        if self.world.rank != root_of(opts):
            return self.gather([], [own], opts)
        ((whole, own),) = self._wholes_and_parts("gather", [output], [own])

        def begin(after: After) -> list[Work]:
            part = bytes_of(joined([own]))  # a copy, since it may be a part of `whole`
            return [self.world.start_gather(part, bytes_of(writable(whole, after)), self.world.rank)]

        return self.ask("gather", begin, [output], opts)

    gather_into_tensor = gather_single

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Operation:
        own, root = only("scatter", outputs), root_of(opts)
        parts = self._parts("scatter", only_list(inputs), own, equal=True) if self.world.rank == root else []

        def begin(after: After) -> list[Work]:
            whole = bytes_of(joined(parts)) if parts else None
            return [self.world.start_scatter(whole, bytes_of(writable(own, after)), root)]

        return self.ask("scatter", begin, [own], opts)

    def all_to_all_single(
        self, output: torch.Tensor, own: torch.Tensor, received: Sequence[int], sent: Sequence[int], opts: Any = None
    ) -> Operation:
        """Exchange rows; `received` and `sent` count those from and to each rank, equally many if they are empty."""
        result, output, own = [output], plain(output), plain(own)
        counts = bytes_by_rank(own, sent, self.world.size), bytes_by_rank(output, received, self.world.size)

        def begin(after: After) -> list[Work]:
            given, taken = bytes_of(flat(own)), bytes_of(writable(output, after))
            if np.may_share_memory(given, taken):
                given = given.copy()
            return [self.world.start_alltoall(given, taken, *counts)]

        return self.ask("alltoall", begin, result, opts)

    alltoall_base = all_to_all_single

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Operation:
        taken, given = (self._parts("alltoall", parts, outputs[self.world.rank]) for parts in (outputs, inputs))

        def begin(after: After) -> list[Work]:
            whole = empty(sum(part.numel() for part in taken), taken[0].dtype)
            after.append(partial(spread, whole, taken))
            counts = ([part.numel() * part.element_size() for part in parts] for parts in (given, taken))
            return [self.world.start_alltoall(bytes_of(joined(given)), bytes_of(whole), *counts)]

        return self.ask("alltoall", begin, outputs, opts)

    def send(self, tensors: Tensors, peer: int, tag: int) -> Operation:
        tensor = only("send", tensors)
        return self.ask(
            f"send to rank {peer}, tag {tag}",
            lambda after: [self.world.start_send(bytes_of(flat(tensor)), peer, tag)],
            tensors,
            peer=peer,
        )

    def recv(self, tensors: Tensors, peer: int | None, tag: int) -> Operation:
        tensor, source = only("recv", tensors), "any rank" if peer is None else f"rank {peer}"
        return self.ask(
            f"recv from {source}, tag {tag}",
            lambda after: [self.world.start_recv(bytes_of(writable(tensor, after)), peer, tag)],
            tensors,
            peer=ANYBODY if peer is None else peer,
        )

    def recv_anysource(self, tensors: Tensors, tag: int) -> Operation:
        return self.recv(tensors, None, tag)

    def _parts(self, name: str, parts: Tensors, own: torch.Tensor, equal: bool = False) -> Tensors:
        """Return a list with one tensor for each rank. `ValueError` unless ours, or all if `equal`, are like `own`."""
        if len(parts) != self.world.size:
            raise ValueError(f"{name}: {len(parts)} tensors: expected {self.world.size}, one for each rank")
        for rank, part in enumerate(parts):
            count = own.numel() if equal or rank == self.world.rank else part.numel()
            if (part.numel(), part.dtype) != (count, own.dtype):
                raise ValueError(
                    f"{name}: tensor {rank} has {part.numel()} x {part.dtype}: expected {count} x {own.dtype}"
                )
        return [plain(part) for part in parts]

    def _wholes_and_parts(self, name: str, wholes: Tensors, parts: Tensors) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return them in pairs. `ValueError` unless each part is a rank's share of its whole, and of the same type."""
        size = self.world.size
        for whole, part in zip(wholes, parts, strict=True):
            if whole.numel() != size * part.numel() or whole.dtype != part.dtype:
                raise ValueError(
                    f"{name}: {whole.numel()} x {whole.dtype} for {size} ranks with {part.numel()} x {part.dtype} "
                    f"each: expected {size * part.numel()} x {part.dtype}"
                )
        return [(plain(whole), plain(part)) for whole, part in zip(wholes, parts, strict=True)]


# A group's methods have two forms: PyTorch calls allreduce([tensor], options), and people allreduce(tensor, op).


def only(name: str, tensors: Any) -> torch.Tensor:
    """Return the one tensor of a call. PyTorch's lists are left from the time when a process drove several GPUs."""
    if isinstance(tensors, torch.Tensor):
        return plain(tensors)
    if len(tensors) != 1:
        raise ValueError(f"{name}: a list of {len(tensors)} tensors: expected one; make a call for each")
    return plain(tensors[0])


def only_list(lists: Sequence[Any]) -> Tensors:
    """Return the one list of a call, with a tensor for each rank."""
    return list(lists if isinstance(lists[0], torch.Tensor) else lists[0])


def root_of(opts: Any) -> int:
    return int(getattr(opts, "rootRank", opts or 0))


def unless_equal(counts: list[int]) -> list[int] | None:
    """Return the counts, or None if they are equal: a World repeats such calls faster."""
    return counts if len(set(counts)) > 1 else None


def bytes_by_rank(tensor: torch.Tensor, rows: Sequence[int], size: int) -> list[int]:
    """Return the bytes of each rank's `rows` of an all_to_all; no rows mean equally many."""
    length = tensor.shape[0]
    if not rows and length % size:
        raise ValueError(f"all_to_all: {length} rows: expected a multiple of the {size} ranks, or split sizes")
    if rows and (len(rows) != size or sum(rows) != length or min(rows) < 0):
        raise ValueError(f"all_to_all: split sizes {list(rows)}: expected {size} that add up to the {length} rows")
    row = tensor.shape[1:].numel() * tensor.element_size()
    return [count * row for count in rows or [length // size] * size]
