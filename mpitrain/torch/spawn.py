"""`torch.multiprocessing.spawn` on the ranks of a job, which are there already.

    rank 0    is the parent: it runs the script, and in each spawn it is child 0, too
    rank r    waits for rank 0's spawns; for each it imports the script anew, and calls function(r, *arguments)

So the parent's code runs once. All ranks run the script after all if rank 0 turns out to be one of many: it makes a
group or a `State`, uses MPI, or ends without a spawn. If the user's code names no spawn, they all begin at once. A
later spawn, as inside a library, turns the other ranks into children. On one node the arguments travel as they would to
child processes: queues and tensors stay shared.

A window or a file of MPI does not count as such a use: before those, a parent must call `MPI.COMM_WORLD.barrier()`.
"""

import ast
import io
import multiprocessing
import os
import pickle
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from modulefinder import ModuleFinder
from multiprocessing import context, reduction, resource_sharer
from multiprocessing import spawn as child_start
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
import torch.distributed as dist

from mpitrain.engines.agreement import from_rank_0
from mpitrain.engines.mpi.start import MPI, before_finalize
from mpitrain.engines.mpi.watchdog import LOOK, SERVICES
from mpitrain.engines.watch.tally import stamp
from mpitrain.errors import UsageError
from mpitrain.launch.lifeline import for_launcher
from mpitrain.torch import outside
from mpitrain.torch.engine import WORLD
from mpitrain.training.loop.signals import TRY_AGAIN

PAUSE = 0.01
"""Seconds between two looks of a rank that waits for the parent, or of the parent that waits for a rank."""

SPAWNS = {"spawn", "start_processes"}


def run_script(script: Callable[[], Any], command: Sequence[str]) -> None:
    """Run the `script` that a `command` names, with the job's ranks in the place of the processes that it spawns."""
    spawner, may_be_parent = Spawner(), from_rank_0(WORLD, lambda: _names_spawn(command))
    replace_spawn(spawner.start_processes)
    if may_be_parent and WORLD.rank == 0:
        spawner.hold_others()
    elif may_be_parent and spawner.serve():
        return
    try:
        script()
    finally:
        if sys.exc_info()[0] in (None, SystemExit):
            spawner.release_others()


def _names_spawn(command: Sequence[str]) -> bool:
    """Return whether a script, or a module that it imports from its own folder, names one of the `SPAWNS` in its code.

    To hold the other ranks is right for any script, but they would import and prepare only after rank 0.
    """
    finder = ModuleFinder(sys.path[:1])
    with suppress(ImportError, OSError, SyntaxError, ValueError):  # the script itself meets that, if it matters
        if command[0] == "-m":
            finder.import_hook(command[1], fromlist=["__main__"])
        else:
            finder.run_script(command[0])
    for module in finder.modules.values():
        with suppress(OSError, SyntaxError, TypeError, ValueError):  # it is compiled
            nodes = ast.walk(ast.parse(Path(vars(module)["__file__"]).read_bytes()))
            if any(getattr(node, field, None) in SPAWNS for node in nodes for field in ("id", "attr", "name")):
                return True
    return False


def replace_spawn(start_processes: Callable[..., Any]) -> None:
    """Let `mp.spawn` call this function, and refuse other ways to start ranks."""
    torch.multiprocessing.start_processes = start_processes
    import_module("torch.multiprocessing.spawn").start_processes = start_processes  # type: ignore[attr-defined]
    _refuse_own_ranks()


class Call(NamedTuple):
    """What a child gets: a function and its arguments, pickled; and the parent's script, unless the child is forked."""

    pickled: bytes
    script: tuple[str, str | None] | None  # file and package


class Order(NamedTuple):
    """What rank 0 sends for a spawn: the call, and the parent's key, changed variables, folder and `sys.path`."""

    call: Call
    key: bytes
    changed: dict[str, str | None]
    folder: str
    path: list[str]

    @classmethod
    def of(cls, call: Call, environment: Mapping[str, str]) -> "Order":
        """Return the order for a call; `environment` is that with which this rank has started."""
        changed = {name: os.environ.get(name) for name, _ in os.environ.items() ^ environment.items()}
        return cls(call, bytes(multiprocessing.current_process().authkey), changed, os.getcwd(), sys.path)

    def adopt(self, environment: Mapping[str, str]) -> None:
        """Give this rank, which has started with `environment`, what a child inherits from its parent."""
        multiprocessing.current_process().authkey = self.key
        _set_environment({**environment, **self.changed})
        sys.path[:] = self.path
        if os.path.isdir(self.folder):  # on another node it may be missing
            os.chdir(self.folder)


RUN_SCRIPT, END = "run the script", "end"
"""The other things that rank 0 sends."""


class Spawner:
    """This rank's part in every spawn of the script. Collective to make."""

    def __init__(self) -> None:
        self._comm = MPI.Intracomm(MPI.COMM_WORLD).Dup()
        self._environment = dict(os.environ)
        self._holding = self._spawned = False
        self._lock = threading.RLock()  # the watch's thread releases the others, too

    def hold_others(self) -> None:
        """Note on rank 0 that the others have not begun the script; they do so before it needs them itself."""
        self._holding, self._process = True, os.getpid()
        self._stamp = stamp()
        outside.BEFORE_MEETING.append(self.release_others)
        before_finalize(self.release_others)
        SERVICES.append(self._release_if_needed)

    def _release_if_needed(self, waited: float) -> None:
        """Release the others if this rank has used MPI, or has `waited` in it."""
        if self._holding and (waited > 3 * LOOK or stamp() != self._stamp):
            self.release_others()

    def release_others(self) -> None:
        """Let the other ranks run the script, unless they do, or have become children."""
        if self._holding and os.getpid() == self._process and self._end_hold():
            self._tell([RUN_SCRIPT] * WORLD.size)

    def _end_hold(self) -> bool:
        """Hold the others no more. Return whether they were held."""
        with self._lock:
            was_holding, self._holding = self._holding, False
            return was_holding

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
        check_processes(nprocs)
        if WORLD.rank:
            self.serve()
            _end_process()
        with self._lock:
            self._release_if_needed(0.0)
            if start_method == "fork":  # its children have all that the script has made until here
                self.release_others()
            self._end_hold()
        main = sys.modules["__main__"]
        script = None if start_method == "fork" else (str(main.__file__), main.__package__)
        calls = [Call(pickled(fn, args), script) for _ in range(WORLD.size)]  # each has descriptors of its own
        self._tell([Order.of(call, self._environment) for call in calls])
        if not self._spawned:
            self._spawned = True
            before_finalize(partial(self._tell, [END] * WORLD.size))
        if join:
            with settings_kept():
                self._run_first(calls[0])
            return None
        return Started(partial(self._run_first, calls[0]))

    def _tell(self, orders: Sequence[Order | str]) -> None:
        for rank in range(1, WORLD.size):
            self._comm.send(orders[rank], rank)

    def _run_first(self, call: Call) -> None:
        _run(call)
        for rank in range(1, WORLD.size):
            self._receive(rank)

    def serve(self) -> bool:
        """Make the calls that rank 0 orders. Return True at its end, and False if this rank is to run the script."""
        while isinstance(order := self._receive(0), Order):
            order.adopt(self._environment)
            _run(order.call)
            self._comm.send(None, 0)
        return bool(order == END)

    def _receive(self, rank: int) -> Any:
        """Return that rank's next message. This may take as long as the script likes: it is no stall."""
        while not self._comm.Iprobe(rank):
            time.sleep(PAUSE)
        return self._comm.recv(source=rank)


def check_processes(nprocs: int) -> None:
    """Raise `UsageError` unless the job has as many ranks as a spawn asks for."""
    if nprocs != WORLD.size:
        raise UsageError(
            f"mp.spawn(nprocs={nprocs}): the job has {WORLD.size} rank{'s' * (WORLD.size > 1)}: expected as many; "
            f'pass nprocs=int(os.environ["WORLD_SIZE"]), or start it with mpitrain run -n {max(nprocs, 1)}'
        )


def _set_environment(variables: Mapping[str, str | None]) -> None:
    for name in [name for name in os.environ if variables.get(name) is None]:
        del os.environ[name]
    os.environ.update({name: value for name, value in variables.items() if value is not None})


class _InChild(pickle.Unpickler):
    """Finds what the script defines in the child's own copy of it."""

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class("__mp_main__" if module == "__main__" else module, name)


def reset_settings() -> None:
    """Draw new seeds, and take PyTorch's defaults, as a new child has them."""
    torch.seed()
    random.seed()
    np.random.seed()
    torch.set_grad_enabled(True)
    torch.set_default_dtype(torch.float32)


def _start_anew(path: str, package: str | None) -> None:
    """Do what a new child does: import the script, so that nothing of an earlier call is left."""
    reset_settings()
    child = sys.modules["__mp_main__"] = ModuleType("__mp_main__")
    child.__file__, child.__package__ = path, package
    if WORLD.rank:  # where children of its own, such as data loaders, look for the script
        sys.modules["__main__"] = child
    exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(child))


@contextmanager
def settings_kept() -> Iterator[None]:
    """Restore the settings of this process afterwards: a real child could not have changed them."""
    environment, seeds = dict(os.environ), (random.getstate(), np.random.get_state())
    dtype, folder = torch.get_default_dtype(), os.getcwd()
    with torch.random.fork_rng([]), torch.set_grad_enabled(torch.is_grad_enabled()):
        yield
    _set_environment(environment)
    random.setstate(seeds[0])
    np.random.set_state(seeds[1])
    torch.set_default_dtype(dtype)
    os.chdir(folder)


def _run(call: Call) -> None:
    """Call the function, and end its groups, as the end of a child process would. An exception ends the job."""
    try:
        if call.script is not None:
            _start_anew(*call.script)
        function, arguments = (_InChild if call.script else pickle.Unpickler)(io.BytesIO(call.pickled)).load()
        try:
            function(WORLD.rank, *arguments)
        except SystemExit as end:
            if end.code == TRY_AGAIN:  # it has saved its work; the other ranks may still be saving theirs
                _end_process(for_launcher(TRY_AGAIN))
            if end.code not in (None, 0):
                raise RuntimeError(f"process {WORLD.rank} terminated with exit code {end.code}") from None
    except Exception as error:  # a parent that caught it would leave the other ranks waiting
        sys.excepthook(type(error), error, error.__traceback__)
        raise
    if dist.is_initialized():
        dist.destroy_process_group()


def _end_process(code: int = 0) -> NoReturn:
    """End a rank that has become a child in the midst of the script, without the parent's `finally` and `atexit`."""
    sys.stdout.flush()
    sys.stderr.flush()
    MPI.Finalize()
    os._exit(code)


class Started:
    """What `spawn(join=False)` returns. Rank 0's call runs in a thread, beside the parent's code."""

    def __init__(self, run: Callable[[], None]):
        self.ended: Future[None] = Future()
        threading.Thread(target=self._run, args=(run,), name="spawned").start()
        self.processes: list[Any] = []

    def _run(self, run: Callable[[], None]) -> None:
        try:
            run()
            self.ended.set_result(None)
        except BaseException as error:
            self.ended.set_exception(error)

    def pids(self) -> list[int]:
        return []

    def join(self, timeout: float | None = None, grace_period: float | None = None) -> bool:
        """Wait at most `timeout` seconds; return whether all calls have returned. Raise the error of a failed one."""
        if done := bool(wait([self.ended], timeout).done):
            self.ended.result()
        return done


def pickled(function: Callable[..., Any], arguments: Sequence[Any]) -> bytes:
    """Return the call as bytes for one rank. `UsageError` if it cannot be sent."""
    one_node = WORLD.size == 1 or WORLD.engine == "shared"
    file = io.BytesIO()
    try:
        if one_node:  # queues and locks let themselves be pickled only while a child starts
            child: Any = SimpleNamespace(duplicate_for_child=int, DupFd=resource_sharer.DupFd)
            context.set_spawning_popen(child)
        (reduction.ForkingPickler if one_node else _BetweenNodes)(file).dump((function, tuple(arguments)))
    except (pickle.PicklingError, AttributeError, RuntimeError, TypeError, ValueError) as error:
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
        signal.signal(number, signal.SIG_IGN)  # of the other children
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


@dataclass
class _Guard:
    """Calls `refuse_groups` in the child that unpickles it."""

    rank_process: int

    def __reduce__(self) -> tuple[Any, ...]:
        return outside.refuse_groups, (self.rank_process,)
