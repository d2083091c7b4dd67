"""Programs that start MPI themselves: it runs already, but to them it must look as if it did not."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import mpi4py


def starts_at_import() -> bool:
    """Return whether the program leaves the start of MPI to mpi4py, as `mpi4py.rc` or its variable says."""
    asked = os.environ.get("MPI4PY_RC_INITIALIZE", mpi4py.rc.initialize)
    return str(asked).lower() not in ("false", "no", "off", "n", "0")


@contextmanager
def own_start() -> Iterator[None]:
    """Give the program mpi4py's default settings, to change as it likes, and restore ours afterwards."""
    ours = mpi4py.rc.initialize, mpi4py.rc.finalize
    mpi4py.rc(initialize=True, finalize=None)
    try:
        yield
    finally:
        mpi4py.rc(initialize=ours[0], finalize=ours[1])
