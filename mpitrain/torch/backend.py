"""The backend "mpitrain": the ranks of the job are PyTorch's, and each of its groups has a World of its own."""

import inspect
import os
import socket
import sys
import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial, wraps
from importlib import import_module
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MANY_THREADS, MPI
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.watch.debugger import VIRTUAL_RANK, stop_at
from mpitrain.engines.watch.sites import place
from mpitrain.errors import UsageError
from mpitrain.torch.engine import ENGINE, WORLD
from mpitrain.torch.group import Group
from mpitrain.torch.order import order_callbacks
from mpitrain.torch.outside import BEFORE_MEETING
from mpitrain.torch.store import JobStore, add_queues_and_list_keys
from mpitrain.torch.versions import HAS_BACKEND_REGISTRY

_SERVED = {"mpitrain"}
"""The backends for the CPU whose groups are ours."""


class NoGPU(UsageError, RuntimeError, ValueError):
    """NCCL cannot be used. Programs that then try gloo catch one of PyTorch's two errors for that."""


@dataclass
class History:
    """What this rank has made: how many `starts` of torch.distributed, and the `worlds` of groups.

    `took_world`: a group has the job's own world. `before_world` is called with the ranks of each further one.
    """

    starts: int = 0
    worlds: weakref.WeakSet[MPIWorld] = field(default_factory=weakref.WeakSet)
    took_world: bool = False
    before_world: Callable[[Sequence[int]], None] = lambda ranks: None


HISTORY = History()
STORE = JobStore()


def register() -> None:
    """Tell PyTorch of the backend, and programs written for torchrun who and where they are."""
    address = np.zeros(256, np.uint8)
    if WORLD.rank == 0:
        with socket.socket() as free:  # for programs that open a store of their own; nothing of ours listens there
            free.bind(("", 0))
            text = f"{socket.gethostname()}:{free.getsockname()[1]}"
        address[: len(text)] = np.frombuffer(text.encode(), np.uint8)
    host, port = bytes(WORLD.bcast(address)).rstrip(b"\0").decode().split(":")
    os.environ.update(
        RANK=str(WORLD.rank), WORLD_SIZE=str(WORLD.size), MASTER_ADDR=host, MASTER_PORT=port,
        LOCAL_RANK=str(WORLD.node_rank), LOCAL_WORLD_SIZE=str(WORLD.node_size), GROUP_RANK=str(WORLD.node),
    )  # fmt: skip
    # Else each rank of NCCL asks the store once a second, from a thread that outlives Python.
    os.environ.setdefault("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")
    dist.Backend.register_backend("mpitrain", create, extended_api=True, devices=["cpu"])
    _meet_over_mpi()
    add_queues_and_list_keys()
    order_callbacks(ENGINE.soon)
    vars(dist)["breakpoint"] = partial(_breakpoint, Counter())


def _breakpoint(passed: Counter[str], /, rank: int = 0, skip: int = 0, timeout_s: float | None = None) -> None:
    """Do as `torch.distributed.breakpoint`, whose pdb reads an input that only rank 0 has. No time limit runs."""
    passed[where := place(sys._getframe(1))] += 1
    if passed[where] > skip:
        own = WORLD.rank if (virtual := VIRTUAL_RANK.get()) is None else virtual  # a `State` needs no process group
        if (dist.get_rank() if dist.is_initialized() else own) == rank:
            stop_at(sys._getframe(1))
        if dist.is_initialized():
            dist.barrier()


def _meet_over_mpi() -> None:
    """Let the job's ranks meet in our store, whatever address the program names.

    PyTorch's store listens on all interfaces, without a key. Programs also name "localhost", and ports that another job
    may hold. And with our backend they would wait there for ever for ranks that the job does not have.
    """
    init, process = distributed_c10d.init_process_group, os.getpid()
    rendezvous: Any = import_module("torch.distributed.rendezvous")
    open_store = rendezvous._create_c10d_store  # of env:// and tcp://
    signature = inspect.signature(init)

    @wraps(init)
    def init_process_group(*arguments: Any, **keywords: Any) -> None:
        given = signature.bind(*arguments, **keywords).arguments
        if "gloo" in _SERVED and str(given.get("backend")).lower() == "nccl" and not torch.cuda.is_available():
            raise NoGPU('init_process_group("nccl"): PyTorch finds no GPU here; expected "gloo", which goes over MPI')
        if os.getpid() == process and is_ours(given.get("backend") or "undefined") and given.get("store") is None:
            check_place(given.get("rank", -1), given.get("world_size", -1))
            store = _next_store(given.get("timeout") or dist.default_pg_timeout)
            given.update(init_method=None, store=store, rank=WORLD.rank, world_size=WORLD.size)
        init(**given)

    def create_store(host: str, port: int, rank: int, world_size: int, timeout: timedelta, *rest: Any) -> dist.Store:
        if world_size == 1:
            return dist.HashStore()
        if os.getpid() != process or world_size != WORLD.size:  # other processes than the job's ranks meet
            return open_store(host, port, rank, world_size, timeout, *rest)
        if not MANY_THREADS:  # rank 0 could not answer while it waits inside NCCL or gloo
            raise UsageError(
                "init_process_group: the ranks meet over MPI, from a second thread, which this thread level does not "
                "allow: expected MPI4PY_RC_THREAD_LEVEL=multiple, or a store of your own as store=",
                agreed=True,
            )
        return _next_store(timeout)

    dist.init_process_group = distributed_c10d.init_process_group = init_process_group
    rendezvous._create_c10d_store = create_store


def _next_store(timeout: timedelta) -> dist.Store:
    """Return a part of the job's store that has no keys of earlier starts."""
    for prepare in BEFORE_MEETING:
        prepare()
    HISTORY.starts += 1
    STORE.set_timeout(timeout)
    return dist.PrefixStore(str(HISTORY.starts), STORE)


def is_ours(backend: str) -> bool:
    """Return whether a group of that backend, such as "gloo" or "cpu:gloo,cuda:nccl", goes over MPI."""
    if backend.lower() in _SERVED:
        return True
    devices = distributed_c10d.BackendConfig(dist.Backend(backend)).get_device_backend_map()
    return devices.get("cpu") in _SERVED and not ("nccl" in devices.values() and torch.cuda.is_available())


def check_place(rank: int, size: int) -> None:
    """Raise `UsageError` unless the program's rank and size are the launcher's, or -1."""
    if rank not in (-1, WORLD.rank) or size not in (-1, WORLD.size):
        more = "" if size in (-1, WORLD.size) else f", or start {size} ranks: mpitrain run -n {size}"
        raise UsageError(
            f"init_process_group(rank={rank}, world_size={size}): this is rank {WORLD.rank} of {WORLD.size}, as the "
            f"launcher says; omit both{more}"
        )


def create(options: Any, _: Any) -> Group:
    """Return a new group; only its own ranks call this. Its world is closed when nobody holds the group any more."""
    everyone = list(range(WORLD.size))
    ranks = list(options.global_ranks_in_group) or everyone
    if ranks == everyone:
        check_place(options.group_rank, options.group_size)
        if not HISTORY.took_world or WORLD.size == 1:
            HISTORY.took_world = True
            return Group(WORLD, options)
    HISTORY.before_world(ranks)
    world = world_of(ranks, options.group_id)
    group = Group(world, options)
    weakref.finalize(group, ENGINE.unused.append, world)
    return group


def world_of(ranks: Sequence[int], name: str) -> MPIWorld:
    """Return a new world of these ranks of the job, so that the messages of two groups never meet."""
    everyone = MPI.COMM_WORLD.Get_group()
    members = everyone.Incl(ranks)
    comm = MPI.Intracomm(MPI.COMM_WORLD.Create_group(members, zlib.crc32(name.encode()) % 30_000))
    comm.Barrier()  # without the engine's lock: a rank may first wait for an operation that ours must move on
    with ENGINE.lock, WORKS.blocked():
        ENGINE.close_unused()
        world = MPIWorld(comm)
    for handle in (comm, members, everyone):
        handle.Free()
    HISTORY.worlds.add(world)
    return world


def replace_gloo() -> None:
    """Make our groups for programs that ask for gloo; the groups say that they are gloo's."""
    _SERVED.add("gloo")
    if not HAS_BACKEND_REGISTRY:
        return _replace_gloo_in_helper()
    process = os.getpid()

    def create_for_gloo(options: Any, more: Any) -> Any:
        is_beside_nccl = options.process_group.name() == "nccl" and torch.cuda.is_available()
        if os.getpid() != process or is_beside_nccl:
            return dist.ProcessGroupGloo(options.store, options.group_rank, options.group_size, options.timeout)
        return create(options, more)

    dist.Backend.register_backend("gloo", create_for_gloo, extended_api=True, devices=["cpu", "cuda"])


def _replace_gloo_in_helper() -> None:
    """Do the same where PyTorch makes gloo's groups in a private function."""
    make, known, process = distributed_c10d._new_process_group_helper, distributed_c10d._world.pg_map, os.getpid()

    def make_ours(size: int, rank: int, ranks: list[int], asked: str, *rest: Any, **others: Any) -> Any:
        if "mpitrain" in asked or not is_ours(asked) or os.getpid() != process:
            return make(size, rank, ranks, asked, *rest, **others)
        group, store = make(size, rank, ranks, "mpitrain", *rest, **others)
        if isinstance(group, Group):
            known[group] = ("gloo", store)
        return group, store

    distributed_c10d._new_process_group_helper = make_ours
