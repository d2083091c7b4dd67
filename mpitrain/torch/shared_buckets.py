"""DDP's buckets, in memory that the other ranks of a node reach into.

The gradients of a model lie in a few tensors that DDP has made itself. PyTorch can move such a tensor to a file in
memory, under all who use it. But a NumPy array that somebody made of it before would be left behind, with memory that
is no longer there: so only what autograd itself asks for is moved, at its first time.
"""

import os
from types import FrameType
from typing import Any

import numpy as np
import torch

from mpitrain.engines.shared.arena import ForeignSegment
from mpitrain.engines.shared.forks import copied_at_fork, stop_copying
from mpitrain.torch.engine import WORLD
from mpitrain.torch.tensors import empty

SHARED_BYTES = 1 << 18
"""What is smaller is copied."""

MOST_SHARED = 64
"""Tensors: each costs a file descriptor, for ever."""

_shared: dict[Any, tuple[ForeignSegment, np.ndarray]] = {}  # by storage


def share(tensor: torch.Tensor) -> None:
    """Where that makes an allreduce faster. `tensor` comes from who asked for it."""
    if tensor.is_sparse or getattr(storage := tensor.untyped_storage(), "mpitrain_seen", False):
        return
    storage.mpitrain_seen = True
    if storage.is_shared() or storage.nbytes() < SHARED_BYTES or ForeignSegment.made == MOST_SHARED:
        return
    free = os.statvfs("/dev/shm")
    if free.f_bavail * free.f_frsize < 2 * WORLD.node_size * storage.nbytes():  # others take of it at the same time
        return
    for unused in [one for one in _shared if torch._C._storage_Use_Count(one._cdata) == 1]:
        segment, memory = _shared.pop(unused)
        stop_copying(memory)
        segment.leave()
    file, size = storage._share_fd_cpu_()[:2]
    empty(0, torch.uint8).set_(storage).numpy()  # makes a resize an error: PyTorch would crash in it
    segment = ForeignSegment(file, storage.data_ptr(), size)
    _shared[storage] = segment, copied_at_fork(np.frombuffer(segment.memory, np.uint8))


def asked_by_autograd(frame: FrameType) -> bool:
    """Rather than by Python code; `frame` is that which called us."""
    return frame.f_globals.get("__name__") == "torch.autograd.graph"
