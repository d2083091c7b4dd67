"""Go on without ranks that have died: User-Level Failure Mitigation (Bland et al. 2013).

    a rank dies      its peers find an error in their next message from it
    revoke           whoever has found it wakes all others, wherever they wait
    shrink           those that are left agree on who they are, and get a communicator of their own

Open MPI 5 has it, under `mpirun --with-ft ulfm`.
"""

import os
import signal
import sys
import time
import traceback
from collections.abc import Sequence
from types import TracebackType
from typing import NoReturn

from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.watch.endings import TELLING, say_last
from mpitrain.launch.lifeline import tell


def survivors_of(error: BaseException, comms: Sequence[MPI.Intracomm]) -> MPI.Intracomm | None:
    """The ranks that are left of these communicators, if the error comes from the death of others. Collective."""
    if not isinstance(error, MPI.Exception):
        return None
    job = MPI.COMM_WORLD
    for comm in (*comms, job):
        comm.Revoke()
    WORKS.under_way.clear()  # whose messages will never come
    left = MPI.Intracomm(job.Shrink())
    if left.rank == 0:
        sys.stdout = sys.__stdout__  # it speaks for all now
    return None if left.size == comms[0].size else left


def leave(code: int) -> NoReturn:
    """End this rank: MPI_Finalize would wait for those that have died. All are done when they come here; a moment, so
    that none takes the end of another for its death."""
    tell(f"exit {code}")
    time.sleep(TELLING)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def end_rank_on_failure(rank: int, size: int) -> None:
    """From now on an exception that nobody catches kills this rank, which the others see; an exit they would not."""

    def end(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        text = "".join(traceback.format_exception(kind, error, trace)).rstrip()
        say_last(f"mpitrain: rank {rank} of {size} failed:\n{text}")
        os.kill(os.getpid(), signal.SIGKILL)

    sys.excepthook = end
