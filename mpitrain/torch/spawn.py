"""`torch.multiprocessing.spawn` on the ranks of a job, which are there already.

    before the first spawn   every rank runs the script
    in a spawn               rank r calls function(r, *arguments), with rank 0's arguments and environment
    after it                 rank 0 goes on as the parent; the others wait for its next spawn, or for its end

So what follows the spawn happens once, as it does without MPI. On one node the arguments travel as they would to child
processes: queues and tensors stay shared.
"""

import io
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from multiprocessing import context, reduction, resource_sharer
from multiprocessing import spawn as child_start
from types import SimpleNamespace
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from mpitrain.engines.mpi.start import MPI, before_finalize
from mpitrain.errors import UsageError
from mpitrain.torch import outside
from mpitrain.torch.engine import WORLD

PAUSE = 0.01
"""Seconds between two looks of a rank that waits for the parent, or of the parent that waits for a rank."""


def spawn_on_ranks() -> None:
    """Let `spawn` and `start_processes` use the job's ranks, and refuse ranks that a script starts in other ways."""
    start = Spawner().start_processes
    torch.multiprocessing.start_processes = start
    import_module("torch.multiprocessing.spawn").start_processes = start  # type: ignore[attr-defined]
    _refuse_own_ranks()


class Spawner:
    """This rank's part in every spawn of the script. Collective to make."""

    def __init__(self) -> None:
        self._comm = MPI.Intracomm(MPI.COMM_WORLD).Dup()
        self._environment = dict(os.environ)
        self._workers_wait = False

    def start_processes(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] = (),
        nprocs: int = 1,
        join: bool = True,
        daemon: bool = False,
        start_method: str = "spawn",
    ) -> "Started | None":
        """Call `fn(rank, *args)` on every rank. Only rank 0 returns."""
        if nprocs != WORLD.size:
            raise UsageError(
                f"mp.spawn(nprocs={nprocs}): the job has {WORLD.size} rank{'s' * (WORLD.size > 1)}: expected as many; "
                f'pass nprocs=int(os.environ["WORLD_SIZE"]), or start it with mpitrain run -n {max(nprocs, 1)}'
            )
        if WORLD.rank:
            self._serve()
        calls = [_pickled(fn, args) for _ in range(WORLD.size)]  # a shared descriptor can be fetched once
        changed = {name: value for name, value in os.environ.items() if self._environment.get(name) != value}
        self._tell([(bytes(multiprocessing.current_process().authkey), changed, os.getcwd(), call) for call in calls])
        if not self._workers_wait:
            self._workers_wait = True
            before_finalize(partial(self._tell, [None] * WORLD.size))
        if join:
            self._run_first(calls[0])
            return None
        return Started(partial(self._run_first, calls[0]))

    def _tell(self, orders: Sequence[Any]) -> None:
        for rank in range(1, WORLD.size):
            self._comm.send(orders[rank], rank)

    def _run_first(self, call: bytes) -> None:
        _run(call)
        for rank in range(1, WORLD.size):
            self._receive(rank)

    def _serve(self) -> NoReturn:
        """Make the calls that rank 0 orders, then end the process. The script's handlers are for the parent."""
        try:
            while order := self._receive(0):
                multiprocessing.current_process().authkey, changed, folder, call = order
                os.environ.update(changed)
                if os.path.isdir(folder):  # on another node it may be missing
                    os.chdir(folder)
                _run(call)
                self._comm.send(None, 0)
        except Exception as error:
            sys.excepthook(type(error), error, error.__traceback__)  # ours ends the job
            raise SystemExit(1) from error
        raise SystemExit(0)

    def _receive(self, rank: int) -> Any:
        """Return that rank's next message. This may take as long as the script likes: it is no stall."""
        while not self._comm.Iprobe(rank):
            time.sleep(PAUSE)
        return self._comm.recv(source=rank)


def _run(call: bytes) -> None:
    """Call the function, and end its groups, as the end of a child process would."""
    function, arguments = pickle.loads(call)
    try:
        function(WORLD.rank, *arguments)
    except SystemExit as end:
        if end.code not in (None, 0):
            raise RuntimeError(f"process {WORLD.rank} terminated with exit code {end.code}") from None
    if dist.is_initialized():
        dist.destroy_process_group()


class Started:
    """What `spawn(join=False)` returns. Rank 0's call runs in a thread, beside the parent's code."""

    def __init__(self, run: Callable[[], None]):
        self._thread = threading.Thread(target=run, name="spawned")
        self._thread.start()
        self.processes: list[Any] = []

    def pids(self) -> list[int]:
        return []

    def join(self, timeout: float | None = None, grace_period: float | None = None) -> bool:
        """Wait at most `timeout` seconds; return whether all ranks' calls have returned."""
        self._thread.join(timeout)
        return not self._thread.is_alive()


def _pickled(function: Callable[..., Any], arguments: Sequence[Any]) -> bytes:
    """Return the call as bytes for one rank. `UsageError` if it cannot be sent."""
    one_node = WORLD.size == 1 or WORLD.engine == "shared"
    file = io.BytesIO()
    try:
        if one_node:  # queues and locks let themselves be pickled only while a child starts
            child: Any = SimpleNamespace(duplicate_for_child=int, DupFd=resource_sharer.DupFd)
            context.set_spawning_popen(child)
        (reduction.ForkingPickler if one_node else _BetweenNodes)(file).dump((function, tuple(arguments)))
    except (pickle.PicklingError, AttributeError, RuntimeError, TypeError) as error:
        shared = "" if one_node else ", and on several nodes no queues, locks or shared tensors"
        raise UsageError(f"mp.spawn: {error}: expected a function and arguments that pickle takes{shared}") from error
    finally:
        context.set_spawning_popen(None)
    return file.getvalue()


class _BetweenNodes(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, torch.Tensor) and obj.is_shared():
            raise pickle.PicklingError("a tensor is in shared memory")
        return NotImplemented


def _refuse_own_ranks() -> None:
    """End the job if a child process makes a group: each rank would run a whole job of its own, over gloo."""
    guard, prepare = _Guard(os.getpid()), child_start.get_preparation_data

    def refuse(number: int, frame: object) -> None:
        for child in multiprocessing.active_children():
            child.kill()
        error = UsageError(
            "a child process calls init_process_group, but the ranks are started already: replace the script's "
            "Process objects by torch.multiprocessing.spawn, or call its function with the environment's RANK"
        )
        sys.excepthook(UsageError, error, None)  # ours ends the job; a signal may come where errors are ignored

    signal.signal(outside.OWN_RANKS, refuse)
    os.register_at_fork(after_in_child=partial(outside.refuse_groups, guard.rank_process))
    child_start.get_preparation_data = lambda name: {**prepare(name), "mpitrain": guard}


class _Guard:
    """Calls `refuse_groups` in the child that unpickles it."""

    def __init__(self, rank_process: int):
        self.rank_process = rank_process

    def __reduce__(self) -> tuple[Any, ...]:
        return outside.refuse_groups, (self.rank_process,)
