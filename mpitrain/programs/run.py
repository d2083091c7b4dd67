"""Run a program that was written for mpi4py on virtual ranks, as it is."""

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import mpi4py

from mpitrain.base.scalars import native
from mpitrain.engines import init
from mpitrain.engines.virtual.fabric import Message
from mpitrain.engines.virtual.job import Job
from mpitrain.engines.virtual.run import Outcome
from mpitrain.engines.virtual.run import run as run_virtual
from mpitrain.engines.virtual.world import VirtualWorld
from mpitrain.engines.watch.debugger import keeping_input
from mpitrain.errors import UsageError
from mpitrain.interconnect import Network
from mpitrain.programs.mpi import place
from mpitrain.programs.mpi.communicators import settle
from mpitrain.programs.mpi.module import module, processor_of
from mpitrain.programs.mpi.report import Report
from mpitrain.programs.process import Processes
from mpitrain.programs.spawned import Parent
from mpitrain.programs.starting import own_start
from mpitrain.programs.workers import Workers
from mpitrain.world import World


@dataclass
class Finished:
    """A run, what its calls cost, the messages that nobody received, and the receives and collectives that nobody
    waited for: by which rank, their names, and where."""

    outcome: Outcome
    report: Report | None
    waiting: list[float]  # seconds of each rank
    left_over: list[Message]
    unwaited: list[tuple[int, str, tuple[str, int] | None]]


def run(
    program: Callable[[], Any],
    ranks: int,
    network: Network | str = "flat",
    *,
    arguments: Sequence[str] = ("",),
    seed: int = 0,
    trace: bool = False,
    eager: int = -1,
    label: bool = False,
    report: bool = False,
    timed: bool = False,
) -> Finished:
    """Call `program` on so many virtual ranks; what it imports as mpi4py has these behind it.

    `arguments`: its `sys.argv`. Messages of up to `eager` bytes are sent without their receivers, as MPI libraries send
    short ones; by default none are. `label`: each printed line begins with its rank. `timed`: computing takes the time
    that it really takes, else none.
    """
    ranks, seed, eager = native((ranks, seed, eager))
    names = module()
    jobs: list[Job] = []

    def begin(job: Job) -> None:
        found = Report() if report else None
        place.begin(place.Running(job, eager, report=found, timed=timed, entered=lambda: workers.rank))
        job.kernel.entering = workers.entering
        job.kernel.moved = partial(setattr, place.running(), "thread")
        jobs.append(job)

    def parent(rank: int) -> Parent:
        return Parent(rank, ranks, processor_of(jobs[0], rank))

    def main(world: World) -> Any:
        assert isinstance(world, VirtualWorld)
        settle(names.COMM_WORLD, world)
        settle(names.COMM_SELF, place.world_of(("self", world.rank), [world.rank]))
        place.running().resumed()
        found = None
        try:
            found = program()
        except SystemExit as end:
            if end.code not in (None, 0):
                raise
        processes.end_rank()
        place.running().charge()
        return found

    with (
        keeping_input(),
        standing_in(names),
        (processes := Processes(ranks, arguments, seed, label)).in_place(),
        (workers := Workers(processes, parent)).in_place(),
        own_start(),
    ):
        try:
            outcome = run_virtual(main, ranks, network, seed, trace, begin)
            workers.finish()
            job = place.running()
            waiting = [float(rank.waiting) for rank in job.job.ranks]
            left_over = list(job.job.fabric.left_over())
            return Finished(outcome, job.report, waiting, left_over, list(job.open.values()))
        finally:
            place.end()


def on_ranks(function: Callable[[Any], Any], ranks: int = 4, **options: Any) -> list[Any]:
    """Run a function that is written for mpi4py on virtual ranks, in this process.

        >>> mpitrain.on_ranks(lambda comm: comm.allreduce(comm.rank), 4)
        [6, 6, 6, 6]

    Args:
        function: called on every rank with its MPI.COMM_WORLD.
        ranks: the number of ranks.
        **options: those of `mpitrain.programs.run.run`, such as `network` and `seed` (as in `virtual.run`), `eager`
            (bytes up to which a send does not wait for its receiver) and `label` (begin each printed line with its
            rank).

    Returns:
        The function's result on each rank, in rank order.
    """
    if not callable(function):
        raise TypeError(f"on_ranks: expected a function first, then the number of ranks, not {function!r}")
    return run(with_comm(function), ranks, **options).outcome.results


def with_comm(function: Callable[[Any], Any]) -> Callable[[], Any]:
    """A program that calls `function(MPI.COMM_WORLD)`."""

    def program() -> Any:
        from mpi4py import MPI

        return function(MPI.COMM_WORLD)

    return program


@contextmanager
def standing_in(names: ModuleType) -> Iterator[None]:
    """Who imports mpi4py gets these names, and `mpitrain.init()` gives worlds of theirs. Sleep stands for
    work, which takes a slow rank longer."""
    if init.own_world is not None:
        raise RuntimeError("virtual ranks of another program are at work in this process: expected one after the other")
    real = mpi4py.MPI
    sleep = time.sleep
    process = os.getpid()

    def work(seconds: Any) -> None:
        if os.getpid() == process and place.is_running():
            place.running().charge()
            place.here().compute(seconds)
            place.running().resumed()
        else:
            sleep(seconds)  # threads and child processes have real time only

    others = [name for name, found in sys.modules.items() if name.startswith("mpi4py.") and hasattr(found, "MPI")]
    aside = {name: sys.modules.pop(name) for name in others}  # they have the library's names
    mpi4py.MPI = sys.modules["mpi4py.MPI"] = names
    time.sleep = work
    init.own_world = lambda: place.place_of(names.COMM_WORLD).world
    try:
        yield
    finally:
        mpi4py.MPI, time.sleep, init.own_world = real, sleep, None
        for name in [name for name, found in sys.modules.items() if getattr(found, "MPI", None) is names]:
            del sys.modules[name]
        sys.modules.update(aside)
        sys.modules["mpi4py.MPI"] = real


def program_of(command: Sequence[str]) -> tuple[Callable[[], Any], list[str]]:
    """What `python` would run with these arguments, a script or `-m` and a module, and its `sys.argv`."""
    if command[0] == "-m":
        if len(command) == 1:
            raise UsageError("exec -m: expected a module, as in exec --virtual 8 -m package.module")
        _, name, *arguments = command
        sys.path.insert(0, "")
        return partial(_run_module, name), [name, *arguments]
    script, *arguments = command
    if not Path(script).is_file():
        raise UsageError(f"exec {script}: expected a Python script, found no such file")
    path = Path(script).absolute()
    sys.path.insert(0, str(path.resolve().parent))

    def main() -> None:
        _run_as_main(compile(path.read_bytes(), path, "exec", dont_inherit=True), __file__=str(path))

    return main, [script, *arguments]


def _run_module(name: str) -> None:
    """Run a module, or a package's `__main__`, as `python -m` does. `ImportError` if there is none."""
    spec: Any = find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = find_spec(f"{name}.__main__")
    if spec is None:
        raise ImportError(f"No module named {name}")
    sys.argv[0] = spec.origin
    _run_as_main(spec.loader.get_code(spec.name), __file__=spec.origin, __spec__=spec, __package__=spec.parent)


def _run_as_main(code: CodeType, **names: Any) -> None:
    module = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")  # multiprocessing's name
    vars(module).update(names)
    exec(code, vars(module))
