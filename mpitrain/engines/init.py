"""How it begins: `init` picks the world of this process, and the engine that moves its data."""

import atexit
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpitrain.engines.child_world import child_world, expect_children
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank, forget_launcher, rank_above
from mpitrain.launch.lifeline import tell
from mpitrain.world import World

if TYPE_CHECKING:
    from mpi4py import MPI

    from mpitrain.engines.mpi.world import MPIWorld

own_world: Callable[[], World] | None = None
"""While virtual ranks run a program that was written for real ones: gives each its own."""


def init(
    comm: "MPI.Intracomm | str | None" = None,
    engine: str = "auto",
    *,
    stall_warn: float = 30.0,
    stall_abort: float | None = None,
    tuning: str | Path | None = None,
) -> World:
    """Join the job, and return this process's world; or return a guest world of a communicator's ranks. Collective.

    Under a launcher (mpirun, srun) the world has all ranks. Else it has one, and MPI does not start. BLAS is limited to
    the cores that a rank has.

    An exception that nobody catches, in any thread, ends the job on all ranks. So does Ctrl-C, the end of the launcher,
    and the end of a rank for which others wait. `breakpoint()` on any rank gives a debugger in the user's terminal.

    The environment variables MPITRAIN_STALL_WARN and MPITRAIN_STALL_ABORT override the two limits below.
    MPITRAIN_RECORD names a folder for the last 1,000 calls of each rank, which `mpitrain autopsy` compares if the job
    dies.

    A guest does none of this: the job, its signals, its threads and the end of MPI stay with your program. It sends on
    duplicates of `comm`, which `close` frees.

        >>> mpitrain.init("solo").size  # mpitrain.init() under mpirun: all ranks
        1

    Args:
        comm: an intracommunicator of mpi4py, for a guest. A string in this place is the `engine`.
        engine: "mpi" for messages, "shared" for memory that the ranks of one node share, "plain" for the slow and
            readable engines/plain.py, "solo" for one process without MPI, or "auto".
        stall_warn: seconds that a rank waits in one call before a report says who is missing and where every rank is.
        stall_abort: seconds after which the job ends with that report. None: never.
        tuning: the file of `mpitrain tune` by which `auto` chooses; rank 0 reads it. None: the file that
            MPITRAIN_TUNING names, if any.

    Raises:
        UsageError: no MPI library can be loaded, the launcher belongs to another one, or (on all ranks) the tuning file
            or the communicator cannot be used.
    """
    if isinstance(comm, str):
        engine, comm = comm, None
    if own_world is not None and comm is None:
        return own_world()
    if engine not in ("auto", "mpi", "shared", "plain", "solo"):
        raise ValueError(f"engine {engine!r}: expected auto, mpi, shared, plain or solo")
    if comm is not None:
        if engine == "solo" or stall_abort is not None:
            option = "engine solo" if engine == "solo" else "stall_abort"
            raise UsageError(f"init(comm): {option} does not apply to a guest: omit it, or the communicator")
        return _guest_world(comm, engine, tuning)
    if engine != "solo" and rank_above(os.environ):
        if (of_child := child_world()) is not None:
            return of_child
        engine = "solo"  # a separate program, which a rank has started
        forget_launcher(os.environ)
    launched = environment_rank(os.environ)
    if engine == "solo" and launched is not None and launched.size != 1:
        raise UsageError(
            f"engine solo is for one process: expected no launcher, found that {launched.launcher} started this "
            f"process; omit the launcher or the engine",
            agreed=True,
        )
    if engine == "solo" or (engine == "auto" and launched is None):
        from mpitrain.engines.cores import limit_threads_of_process
        from mpitrain.engines.solo import SoloWorld
        from mpitrain.engines.watch.debugger import take_breakpoints
        from mpitrain.engines.watch.endings import report_errors_briefly
        from mpitrain.tuning.measured import read_tables

        take_breakpoints()
        report_errors_briefly()
        read_tables(tuning)  # nothing to choose from it here, but what is wrong with it is said
        limit_threads_of_process()
        solo = SoloWorld()
        atexit.register(_as_uncaught, solo.progress.works.raise_unheard)
        return solo
    from mpitrain.engines.watch import starting

    limits = starting.limits_of(os.environ, stall_warn, stall_abort)
    starting.asked[:] = [limits]  # before the next line starts MPI
    from mpitrain.engines.code_broadcast import LOADING
    from mpitrain.engines.cores import cores_of_rank, limit_threads
    from mpitrain.engines.mpi.nodes import gather_on_host
    from mpitrain.engines.mpi.start import before_finalize
    from mpitrain.engines.mpi.watchdog import watch
    from mpitrain.engines.watch.endings import (
        end_job_on_failure,
        end_waits_on_interrupt,
        end_with_launcher,
        unlink_startup_segments,
    )
    from mpitrain.engines.watch.recorder import RECORDER

    kind = _class_of(engine)
    with starting.starting(launched if LOADING.is_set() else None):  # if MPI has started early, the ranks meet here
        world = kind.of_job(engine, tuning)
    LOADING.clear()
    unlink_startup_segments(world.size)  # which the program's own start of MPI has left
    limit_threads(cores_of_rank(world, gather_on_host))
    tell("started")
    expect_children(world)
    end_job_on_failure(world)
    end_waits_on_interrupt(world)
    end_with_launcher()
    before_finalize(partial(tell, "finalized"))  # called after the watch, which waits for all ranks
    watch(limits)
    before_finalize(partial(_as_uncaught, world.progress.works.raise_unheard))
    RECORDER.of(world.rank, world.size)
    if folder := os.environ.get("MPITRAIN_RECORD"):
        RECORDER.keep(Path(folder), world.rank, world.size, world)
    world.progress.tally.count_anew()
    return world


def _class_of(engine: str) -> "type[MPIWorld]":
    """Return the class of the real worlds with this engine. Importing it starts MPI."""
    if engine == "plain":
        from mpitrain.engines.mpi.plain_world import PlainWorld

        return PlainWorld
    from mpitrain.engines.mpi.world import MPIWorld

    return MPIWorld


def _guest_world(comm: Any, engine: str, tuning: str | Path | None) -> World:
    """Return a world of a communicator's ranks, real or virtual, and change nothing else in the process. Collective."""
    comm = _intracommunicator(comm)
    of_virtual_ranks = getattr(comm, "new_world", None)
    world: World = of_virtual_ranks() if of_virtual_ranks else _class_of(engine).of_communicator(comm, engine, tuning)
    world.is_guest = True
    return world


def _intracommunicator(comm: Any) -> Any:
    """Return `comm` as a plain `MPI.Intracomm`, without what a subclass adds. Raise `UsageError` if it is none."""
    mpi = sys.modules.get("mpi4py.MPI")  # an import would start MPI; whoever has a communicator has imported it
    if mpi is None or not isinstance(comm, mpi.Comm):
        fault = f"found {type(comm).__name__}: expected a communicator of mpi4py, such as MPI.COMM_WORLD"
    elif comm == mpi.COMM_NULL:
        fault = "the communicator is COMM_NULL, or was freed: call this only on the ranks that belong to one"
    elif not mpi.Is_initialized() or mpi.Is_finalized():
        fault = "MPI is not running: call this between MPI.Init and MPI.Finalize"
    elif comm.Is_inter():
        fault = "found an intercommunicator: expected an intracommunicator, such as comm.Merge()"
    else:
        return mpi.Intracomm(comm)
    raise UsageError(f"init(comm): {fault}")


def _as_uncaught(check: Callable[[], None]) -> None:
    """What it raises goes to the hook that ends the job, which `atexit` would not call."""
    try:
        check()
    except Exception as error:
        sys.excepthook(type(error), error, error.__traceback__)
