"""Whole jobs in settings other than ours: containers, MPI that the program has started, and data of 2 GiB."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from deadlines import LIMIT

UNSHARE = "unshare", "--pid", "--fork", "--kill-child"

SUMS = """
import numpy as np, mpitrain
for _ in range(2):
    with mpitrain.init() as world:
        arrays = world.empty(10), world.empty(100_000), np.empty(100_000, np.float32)
        for array in arrays:
            array[:] = 10 ** world.rank
        sums = {total for array in arrays for total in world.allreduce(array).tolist()}
        assert sums == {111}, sums
if world.rank == 0:
    print(world.engine)
"""


@pytest.mark.any_library
@pytest.mark.jobs
@pytest.mark.gate
@pytest.mark.parametrize(("options", "engine"), [(("--mount-proc",), "mpi"), ((), "shared")])
def test_ranks_in_pid_namespaces_of_their_own(launch, options, engine):
    """Each is process 1. With the host's /proc they can still find each other."""
    if subprocess.run([*UNSHARE, *options, "true"], capture_output=True).returncode:
        pytest.skip("may not make namespaces")
    program = f"import os; os.execvp('unshare', {[*UNSHARE, *options, sys.executable, '-c', SUMS]})"
    libraries = {"OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo", "UCX_TLS": "tcp,self"}
    job = launch(3, "-c", program, **libraries, MPIR_CVAR_CH4_CMA_ENABLE="0")
    out, err = job.communicate(timeout=LIMIT)
    assert (job.returncode, out) == (0, f"{engine}\n"), err
    assert err.count("the ranks cannot share memory, so they send messages") == (engine == "mpi")


@pytest.mark.jobs
@pytest.mark.gate
def test_a_communicator_prints_nothing_without_our_settings_of_the_library(launch):
    program = "from mpi4py import MPI; import mpitrain; mpitrain.Communicator(MPI.COMM_WORLD).Barrier()"
    job = launch(
        2, "-c", f"import os; os.environ.pop('OMPI_MCA_osc', 0); {program}", OMPI_MCA_mca_base_param_files=os.devnull
    )
    assert (*job.communicate(timeout=LIMIT), job.returncode) == ("", "", 0)


@pytest.mark.thorough
@pytest.mark.skipif(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < 20 << 30, reason="needs 20 GiB")
def test_every_call_takes_more_than_2_gib(launch):
    job = launch(2, Path(__file__).parents[1] / "support/any_size.py")
    _, err = job.communicate(timeout=3 * LIMIT)
    assert job.returncode == 0, err


@pytest.mark.jobs
@pytest.mark.parametrize("has_extension", [True, False])
def test_collectives_on_arm_need_no_shared_window(launch, has_extension):
    """Open MPI's component rdma makes none. The ranks only believe that they are on ARM."""
    program = "import platform, sys; platform.machine = lambda: 'aarch64'"
    program += "" if has_extension else "; sys.modules['mpitrain.kernels._native'] = None"
    job = launch(3, "-c", program + SUMS, OMPI_MCA_osc="rdma", MPITRAIN_KERNELS="auto")
    out, err = job.communicate(timeout=LIMIT)
    assert (job.returncode, out) == (0, "shared\n"), err
