"""Start MPI: importing this module does, after telling the library what it must know before.

`UsageError` if there is no library, or if another MPI's launcher started us: some libraries then die in MPI_Init with a
text that helps nobody, so the question is asked before.
"""

import atexit
import ctypes
import os
import sys
import threading
import warnings
from collections.abc import Callable

import mpi4py

from mpitrain.base.process.children import only_here
from mpitrain.base.process.resource_limits import is_crowded
from mpitrain.engines.watch.endings import unlink_startup_segments
from mpitrain.engines.watch.starting import starting
from mpitrain.launch.environment import environment_rank, rank_above, ranks_on_host
from mpitrain.launch.library import MissingLibrary, loaded_file, settings_of_wheel
from mpitrain.launch.wrong_launcher import WrongLauncher, wrong_launcher

launched = environment_rank(os.environ)
CROWDED = is_crowded(ranks_on_host(os.environ))

FINALIZED_HERE = "mpi4py.MPI" not in sys.modules  # else mpi4py does so by itself, whatever we tell it now
mpi4py.rc.initialize = mpi4py.rc.finalize = False
try:
    from mpi4py import MPI
except (ImportError, RuntimeError) as error:  # of an mpi4py that was compiled here, and of its wheel
    raise MissingLibrary(str(error)) from error

THREAD_LEVELS = {"single": MPI.THREAD_SINGLE, "funneled": MPI.THREAD_FUNNELED, "serialized": MPI.THREAD_SERIALIZED}
"""By their names in `mpi4py.rc`. Any other name means MPI_THREAD_MULTIPLE; mpi4py warns of an unknown one."""

if not MPI.Is_initialized():
    if rank_above(os.environ):
        from mpitrain.engines.child_world import child_world  # late: ranks get the collectives' code from rank 0

        if (of_child := child_world()) is not None:
            of_child.refuse()
    trap = wrong_launcher(os.environ, MPI.Get_library_version(), None)
    if trap:
        raise WrongLauncher(trap, agreed=True)
    if CROWDED:
        os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")  # more ranks than cores: let the others run
    one_host = launched is None or launched.size == ranks_on_host(os.environ)
    os.environ.update(settings_of_wheel(loaded_file(), os.environ, one_host))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # mpi4py suspects the trap too; of_job() names it and the way out, once
        with starting(launched):
            if mpi4py.rc.threads in (False, "no"):  # mpi4py has copied its variables, MPI4PY_RC_*, into `rc`
                MPI.Init()
            else:
                MPI.Init_thread(THREAD_LEVELS.get(mpi4py.rc.thread_level, MPI.THREAD_MULTIPLE))
    if "Open MPI" not in MPI.Get_library_version():
        MPI.COMM_WORLD.Barrier()
    unlink_startup_segments(MPI.COMM_WORLD.Get_size())

HOGGING = CROWDED and "Open MPI" not in MPI.Get_library_version()
"""Whether a rank that asks MPI again and again keeps others from its core: Open MPI's yield, as told above."""

LEAVING = threading.Event()
"""Set if this process is to end without MPI_Finalize."""

LEAVING_ENDS_THE_JOB = FINALIZED_HERE and "OMPI_COMM_WORLD_RANK" in os.environ
"""Open MPI's mpirun then ends the job with this process's exit code, or with 1 if that is 0. MPICH's mpiexec ends it,
too, but the code is a matter of chance, and may be 0."""


@atexit.register
@only_here
def _finalize() -> None:
    """When all of Python has ended, which is when mpi4py would do it: arrays lie in MPI's memory until then."""
    if FINALIZED_HERE and not LEAVING.is_set() and not MPI.Is_finalized():
        ctypes.CDLL(None).__cxa_atexit(ctypes.CDLL(MPI.__file__).MPI_Finalize, None, None)


_ENDINGS: list[Callable[[], object]] = []


def before_finalize(ending: Callable[[], object]) -> None:
    """Call `ending` while MPI still runs: at the program's exit, or in `run_endings`. The last is called first."""
    _ENDINGS.append(only_here(ending))
    atexit.register(_ENDINGS[-1])


def run_endings() -> None:
    """Make the calls of `before_finalize` now, since the program is about to call MPI_Finalize itself."""
    while _ENDINGS:
        atexit.unregister(ending := _ENDINGS.pop())
        ending()


MANY_THREADS = MPI.Query_thread() == MPI.THREAD_MULTIPLE  # a site may ask for less, and a library may grant less

__all__ = ["CROWDED", "HOGGING", "LEAVING", "LEAVING_ENDS_THE_JOB", "MANY_THREADS", "MPI"]
