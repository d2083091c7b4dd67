"""`monitored_barrier`, which names the ranks that are late. PyTorch before 2.14 has it for gloo alone."""

import time
from datetime import timedelta
from functools import wraps
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d


def allow_monitored_barrier() -> None:
    """Let `dist.monitored_barrier` take groups of the backend "mpitrain": it refuses them by their name."""
    theirs = distributed_c10d.monitored_barrier

    @wraps(theirs)
    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        if group == dist.GroupMember.NON_GROUP_MEMBER or dist.get_backend(group) != "mpitrain":
            return theirs(group, timeout, wait_all_ranks)
        limit = timedelta(seconds=timeout) if isinstance(timeout, float) else timeout or dist.default_pg_timeout
        return (group or dist.group.WORLD).monitored_barrier(limit, wait_all_ranks=wait_all_ranks)

    dist.monitored_barrier = distributed_c10d.monitored_barrier = monitored_barrier


def meet_in_store(store: dist.Store, key: str, rank: int, size: int, limit: timedelta, wait_all_ranks: bool) -> None:
    """Write to the store that this rank is here; rank 0 raises for those that are not, or lets all go on.

    The texts of the errors are gloo's, since programs look for them.
    """
    if rank:
        store.set(f"{key}, {rank}", "")
        try:
            store.wait([key], limit)
        except RuntimeError as error:
            reached = f"[Rank {rank}]: Rank {rank} successfully reached monitoredBarrier"
            raise RuntimeError(
                f"{reached}, but received errors while waiting for send/recv from rank 0, which says who is late"
            ) from error
        return
    end, late = time.monotonic() + limit.total_seconds(), []
    for other in range(1, size):
        try:
            store.wait([f"{key}, {other}"], timedelta(seconds=max(end - time.monotonic(), 1e-3)))
        except RuntimeError:
            late.append(other)
            if not wait_all_ranks:
                break
    if late:
        ranks = f"Ranks {', '.join(map(str, late))}" if wait_all_ranks else f"Rank {late[0]}"
        milliseconds = round(1e3 * limit.total_seconds())
        raise RuntimeError(f"[Rank 0]: {ranks} failed to pass monitoredBarrier in {milliseconds} ms")
    store.set(key, "")
