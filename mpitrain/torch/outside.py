"""Processes that are no ranks of an MPI job: those that torchrun or `multiprocessing` has started. MPI stays off.

They may have inherited the variables of mpirun or srun, as under `srun torchrun`, but MPI cannot connect them. A script
that names our backend still runs there, over gloo, and says so.
"""

import multiprocessing
import os
import signal
import sys
from collections.abc import Callable
from functools import cache
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from mpitrain.launch.environment import environment_rank

OWN_RANKS = signal.SIGRTMIN + 1
"""Tells a rank that its child has tried to become a rank itself."""

BEFORE_MEETING: list[Callable[[], None]] = []
"""Called before a group or a `State` meets the other ranks, which may still wait for a spawn."""


def starter() -> str | None:
    """Return who has started this process, unless it is a rank of an MPI job or a process on its own."""
    process = multiprocessing.current_process()
    if multiprocessing.parent_process() is not None or getattr(process, "_inheriting", False):  # imports the script
        return "multiprocessing"
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return "torchrun"
    if environment_rank(os.environ) is None and os.environ.get("WORLD_SIZE", "1") != "1":
        return "a launcher that sets WORLD_SIZE"
    return None


STARTER = starter()
"""Who had started this process when `mpitrain.torch` was imported."""


def register_gloo(started_by: str) -> None:
    """Make gloo's groups for whoever asks for the backend "mpitrain"."""

    def create(store: dist.Store, rank: int, size: int, timeout: Any) -> Any:
        if rank == 0 and not dist.is_initialized():
            _say_once(started_by)
        return dist.ProcessGroupGloo(store, rank, size, timeout)

    dist.Backend.register_backend("mpitrain", create, devices=["cpu"])


def say_gloo(started_by: str) -> None:
    """Say on the first process that gloo is not replaced. Children of `multiprocessing` may be data loaders."""
    if started_by != "multiprocessing" and os.environ.get("RANK", "0") == "0":
        _say_once(started_by)


@cache
def _say_once(started_by: str) -> None:
    print(
        f"mpitrain: {started_by} started these processes, and MPI cannot connect them, so they use gloo; "
        "for MPI: mpitrain run -n 4 exec --torch script.py",
        file=sys.stderr,
        flush=True,
    )


def refuse_groups(rank_process: int) -> None:
    """Make this child of a rank end, and signal that rank, if it asks for a group of several processes."""
    meet = distributed_c10d.rendezvous

    def rendezvous(url: str, rank: int = -1, world_size: int = -1, **options: Any) -> Any:
        if world_size != 1:
            os.kill(rank_process, OWN_RANKS)
            os._exit(2)
        return meet(url, rank, world_size, **options)

    distributed_c10d.rendezvous = rendezvous
