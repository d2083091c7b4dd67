"""PyTorch's tensors as flat NumPy arrays over the same memory, whatever their strides and autograd's mode.

As with gloo, a collective is invisible to autograd: it records nothing, and changes no tensor's version.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np
import torch
from torch._C import _functorch
from torch.utils.dlpack import to_dlpack

After = list[Callable[[], Any]]
"""What is to be done once an operation's works are done."""


def plain(tensor: torch.Tensor) -> torch.Tensor:
    """Return the ordinary tensor behind one of `torch.func.grad`, or behind the result of a functional collective."""
    if _functorch.is_gradtrackingtensor(tensor):
        return plain(_functorch.get_unwrapped(tensor))
    if type(tensor).__name__ == "AsyncCollectiveTensor":
        return plain(tensor.trigger_wait())
    if not tensor.is_cpu:
        raise ValueError(f"a tensor on {tensor.device}: the backend mpitrain expects the CPU; use NCCL for GPUs")
    return tensor


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """Return the values in one dimension with stride 1, for reading: a view if possible, else a copy."""
    own = tensor.data.to_dense() if tensor.layout != torch.strided else tensor.data
    own = own.resolve_conj().resolve_neg().contiguous()
    if own.stride() == (1,):
        return own
    return own.as_strided((own.numel(),), (1,))  # PyTorch calls 0 or 1 elements contiguous at any stride


def writable(tensor: torch.Tensor, after: After) -> torch.Tensor:
    """Return the values as `flat` does, for writing: a copy is written back `after` the works."""
    found = flat(tensor)
    if tensor.layout != torch.strided or found.data_ptr() != tensor.data_ptr():
        after.append(partial(write, tensor, found))
    return found


def write(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Replace the values of `tensor`. `values` has as many elements, or is sparse and has its shape."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        if tensor.is_sparse:  # `data` would have indices of its own
            tensor.copy_(values if values.is_sparse else values.view(tensor.shape).to_sparse(tensor.sparse_dim()))
        else:
            tensor.data.copy_(values.view(tensor.shape))


def spread(whole: torch.Tensor, parts: Sequence[torch.Tensor]) -> None:
    """Write consecutive pieces of the flat `whole` into `parts`."""
    for part, values in zip(parts, whole.split([part.numel() for part in parts]), strict=True):
        write(part, values)


def joined(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a new flat tensor with the values of `parts`, which have one dtype, one after the other."""
    whole = empty(sum(part.numel() for part in parts), parts[0].dtype)
    for part, room in zip(parts, whole.split([part.numel() for part in parts]), strict=True):
        np.copyto(bytes_of(room), bytes_of(flat(part)))
    return whole


def empty(count: int, dtype: torch.dtype) -> torch.Tensor:
    """Return a new flat tensor on the CPU, whatever the program's default device."""
    return torch.empty(count, dtype=dtype, device="cpu")


def numbers_of(values: torch.Tensor) -> np.ndarray:
    """Return a flat tensor as an array to compute with. Booleans are bytes, as they are for gloo."""
    if values.dtype == torch.bfloat16:
        return as_numpy(values.view(torch.int16)).view(ml_dtypes.bfloat16)
    return as_numpy(values.view(torch.uint8) if values.dtype == torch.bool else values)


def bytes_of(values: torch.Tensor) -> np.ndarray:
    """Return a flat tensor as an array of bytes."""
    return as_numpy(values.view(torch.uint8))


def as_numpy(values: torch.Tensor) -> np.ndarray:
    """Return an array over a tensor's memory. Drop it before the program goes on, which may resize the tensor.

    `Tensor.numpy` would forbid that for good, so it is called on another tensor over the same memory.
    """
    return torch._C._from_dlpack(to_dlpack(values)).numpy()
