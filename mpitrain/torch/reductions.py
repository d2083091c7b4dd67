"""PyTorch's reductions in the terms of a World, and the sum of sparse tensors."""

import zlib
from functools import partial
from typing import Any

import numpy as np
import torch
from torch._C._distributed_c10d import ReduceOp

from mpitrain.torch.tensors import After, bytes_of, empty, flat, numbers_of, write
from mpitrain.world import Work, World

OPS = {
    ReduceOp.SUM: "sum",
    ReduceOp.AVG: "mean",
    ReduceOp.MAX: "max",
    ReduceOp.MIN: "min",
    ReduceOp.PRODUCT: "prod",
    ReduceOp.BAND: np.bitwise_and,
    ReduceOp.BOR: np.bitwise_or,
    ReduceOp.BXOR: np.bitwise_xor,
}


def op_of(options: Any, tensor: torch.Tensor) -> Any:
    """Return the World's op for PyTorch's options or op of a call on `tensor`; None means a sum."""
    if options is None:
        return "sum"
    asked = getattr(options, "reduceOp", options)
    for known, op in OPS.items():
        if asked == known:
            if callable(op) and not is_integer(tensor):
                raise ValueError(f"{known} of {tensor.dtype}: expected integers or booleans")
            return op
    raise NotImplementedError(f"{getattr(asked, 'op', asked)}: expected {', '.join(str(known) for known in OPS)}")


def is_integer(tensor: torch.Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex())


def operands(values: torch.Tensor, op: Any, ranks: int, after: After) -> tuple[np.ndarray, Any]:
    """Return the array and the op that reduce the flat `values` in place.

    The mean of integers is rounded towards zero, as NCCL's is; it is summed in 64 bits. What this needs is put in
    front of `after`.
    """
    if values.is_complex() and op in ("sum", "mean"):
        values = flat(torch.view_as_real(values))
    numbers = numbers_of(values)
    if op != "mean" or not is_integer(values):
        return numbers, op
    sums = numbers.astype(np.uint64 if numbers.dtype.kind == "u" else np.int64)
    after.insert(0, lambda: np.copyto(numbers, (sums - np.fmod(sums, ranks)) // ranks, casting="unsafe"))
    return sums, "sum"


class SparseSum:
    """Sums a sparse tensor over the ranks by the entries that they have, in two steps: how many, then which.

    Entries that are zero stay in the result, since optimisers such as SparseAdam update exactly those that are there.
    """

    def __init__(self, world: World, tensor: torch.Tensor, mean: bool):
        self._world, self._tensor, self._mean = world, tensor, mean
        self._headers = np.zeros((world.size, 2), np.int64)

    def start_counts(self) -> list[Work]:
        """Start to tell all ranks the number of our entries, and a hash of what must be the same everywhere."""
        self._own = own = self._tensor.detach().coalesce()
        self._kind = f"{own.dtype} of shape {tuple(own.shape)} with {own.sparse_dim()} sparse dimensions"
        self._headers[self._world.rank] = own._nnz(), zlib.crc32(self._kind.encode())
        return [self._world.start_allgather(self._headers.reshape(-1))]

    def start_entries(self, after: After) -> list[Work]:
        """Start to gather all ranks' indices and values; `after` that they are summed into the tensor."""
        counts, kinds = self._headers.T.tolist()
        if others := [rank for rank, kind in enumerate(kinds) if kind != kinds[self._world.rank]]:
            raise ValueError(f"allreduce of a sparse {self._kind}: rank {others[0]} has another; expected the same")
        indices, first = self._start_gather(self._own._indices().T, counts)
        values, second = self._start_gather(self._own._values(), counts)
        after.append(partial(self._finish, indices, values))
        return [first, second]

    def _start_gather(self, rows: torch.Tensor, counts: list[int]) -> tuple[torch.Tensor, Work]:
        """Start to gather `counts` rows of each rank; return where they arrive, and the work."""
        width, rank = rows.shape[1:].numel(), self._world.rank
        whole = empty(sum(counts) * width, rows.dtype)
        whole.split([count * width for count in counts])[rank].copy_(flat(rows))
        nbytes = [count * width * rows.element_size() for count in counts]
        return whole.view(sum(counts), *rows.shape[1:]), self._world.start_allgather(bytes_of(whole), nbytes)

    def _finish(self, indices: torch.Tensor, values: torch.Tensor) -> None:
        total = torch.sparse_coo_tensor(indices.T, values, self._own.shape, device="cpu", check_invariants=False)
        total = total.coalesce()
        if self._mean:
            total._values().div_(self._world.size, rounding_mode="trunc" if is_integer(total) else None)
        write(self._tensor, total)
