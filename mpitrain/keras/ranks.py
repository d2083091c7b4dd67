"""The world of this process, under Horovod's names."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import keras
import tensorflow as tf

import mpitrain
from mpitrain.engines.mpi.start import MANY_THREADS
from mpitrain.engines.watch.sites import LIBRARIES
from mpitrain.errors import UsageError
from mpitrain.world import World

LIBRARIES += [str(Path(module.__file__).parent) for module in (keras, tf)]

_worlds: list[World] = []  # the one of this process, once there is one


def init(comm: Any = None, process_sets: Any = None) -> None:
    """Join the job. Call this first, on all ranks.

    Args:
        comm: must be None: subsets of the ranks are not supported.
        process_sets: must be None or empty, for the same reason.

    Raises:
        UsageError: a subset is asked for, or Keras does not run on TensorFlow.
    """
    if keras.backend.backend() != "tensorflow":
        raise UsageError(f"mpitrain.keras: Keras runs on {keras.backend.backend()}: expected KERAS_BACKEND=tensorflow")
    if comm is not None or process_sets:
        raise UsageError("mpitrain.keras.init: subsets of the ranks are not supported: omit comm and process_sets")
    if not _worlds:
        _worlds.append(mpitrain.init())


def is_initialized() -> bool:
    """Return True after `init` and before `shutdown`."""
    return bool(_worlds)


def shutdown() -> None:
    """Leave the job. Collective."""
    while _worlds:
        _worlds.pop().close()


def world() -> World:
    """Return the world that `init` has made."""
    if not _worlds:
        raise UsageError("mpitrain.keras: call init() first")
    return _worlds[0]


def rank() -> int:
    """Return the number of this rank, from 0."""
    return world().rank


def size() -> int:
    """Return the number of ranks."""
    return world().size


def local_rank() -> int:
    """Return the rank among those of this host."""
    return world().node_rank


def local_size() -> int:
    """Return the number of ranks on this host."""
    return world().node_size


def cross_rank() -> int:
    """Return the number of this host."""
    return world().node


def cross_size() -> int:
    """Return the number of hosts."""
    return world().tuning.place.nodes


global_process_set = SimpleNamespace(process_set_id=0, rank=rank, size=size, included=lambda: True)
"""All ranks: the only process set."""


def check_process_set(process_set: Any) -> None:
    if process_set is not global_process_set:
        raise UsageError("mpitrain.keras: subsets of the ranks are not supported: omit process_set")


def mpi_threads_supported() -> bool:
    """Return True if several threads may call the MPI library at the same time."""
    return MANY_THREADS


def mpi_built(verbose: bool = False) -> bool:
    """Return True: data travel by MPI. `verbose` has no effect."""
    return True


def nccl_built(verbose: bool = False) -> bool:
    """Return False: data travel by no other library, and not from GPUs. `verbose` has no effect."""
    return False


mpi_enabled = mpi_built
"""Return True, as `mpi_built` does."""
ccl_built = cuda_built = ddl_built = gloo_built = gloo_enabled = rocm_built = nccl_built
"""Return False, as `nccl_built` does: data travel only by MPI, and not from GPUs."""
