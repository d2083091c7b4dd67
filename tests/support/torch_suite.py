"""PyTorch's own tests of torch.distributed, over our backend: mpirun -n 3 python torch_suite.py [TEST ...]

Each line of the output is a test, and what came of it.
"""

import os
import sys
import tempfile
import threading
import unittest
import warnings

import numpy as np
import torch
import torch.distributed as dist
from deadlines import LIMIT
from mpi4py import MPI

import mpitrain.torch
from mpitrain.torch.engine import WORLD

folder = np.zeros(100, np.uint8)
if WORLD.rank == 0:
    name = tempfile.mkdtemp().encode()
    folder[: len(name)] = np.frombuffer(name, np.uint8)
os.environ.update(BACKEND="gloo", TEMP_DIR=bytes(WORLD.bcast(folder)).rstrip(b"\0").decode())

from torch.testing._internal.common_utils import TestCase  # noqa: E402
from torch.testing._internal.distributed import distributed_test as theirs  # noqa: E402 - reads the environment


class Test(theirs.DistributedTest._DistTestBase, TestCase):
    rank, world_size = WORLD.rank, WORLD.size


def main() -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    mpitrain.torch.instead_of_gloo()
    for name in ("barrier", "test_dir", "init_dir"):
        os.makedirs(os.path.join(os.environ["TEMP_DIR"], name), exist_ok=True)
    theirs.PROFILING_SUPPORTED_BACKENDS.clear()
    theirs.SEND_RECV_PROFILING_SUPPORTED_BACKENDS.clear()
    asked = sys.argv[1:] or [name for name in dir(Test) if name.startswith("test_")]
    for name in asked:
        alarm = threading.Timer(LIMIT, lambda name=name: (print(f"{name}: hangs", flush=True), os._exit(3)))
        alarm.start()
        store = dist.FileStore(os.path.join(os.environ["TEMP_DIR"], name), WORLD.size)
        limit = theirs.timedelta(seconds=theirs.CUSTOM_PG_TIMEOUT.get(name, LIMIT))
        dist.init_process_group("gloo", store=store, rank=WORLD.rank, world_size=WORLD.size, timeout=limit)
        dist.barrier()
        theirs.Barrier.barrier_id = 0
        if WORLD.rank == 0:
            theirs.Barrier.init()
        dist.barrier()
        found = outcome(name)
        every = MPI.COMM_WORLD.allgather(found)
        dist.destroy_process_group()
        alarm.cancel()
        if WORLD.rank == 0:
            failed = (f"failed on rank {rank}: {one}" for rank, one in enumerate(every) if not one.startswith(FINE))
            print(f"{name}: {next(failed, every[0])}", flush=True)


FINE = ("passed", "skipped")


def outcome(name: str) -> str:
    try:
        test = Test(name)
        test.setUp()
        getattr(test, name)()
    except unittest.SkipTest as skipped:
        return f"skipped: {skipped}"
    except SystemExit as end:
        return f"skipped: {next(skip.message for skip in theirs.TEST_SKIPS.values() if skip.exit_code == end.code)}"
    except BaseException as error:
        return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
    return "passed"


if __name__ == "__main__":
    main()
