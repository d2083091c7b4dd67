"""torch.distributed over our backend computes what it computes over gloo: DDP, FSDP2, tensor parallel, messages, ..."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

pytestmark = pytest.mark.torch

SUPPORT = Path(__file__).parents[1] / "support"
BIN = Path(sys.executable).parent


def run(folder, *command, **environment):
    known = {
        "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1", "TMPDIR": str(folder),
        "GLOO_SOCKET_IFNAME": "lo",
    }  # fmt: skip
    return subprocess.run(command, env=os.environ | known | environment, text=True, capture_output=True, timeout=240)


def results(ranks, program, folder, *arguments):
    done = run(folder, BIN / "mpirun", "-n", str(ranks), sys.executable, SUPPORT / program, *arguments)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=pytest.mark.gate), 4])
def test_it_computes_what_gloo_does(ranks, tmp_path_factory):
    found, expected = (
        results(ranks, "torch_program.py", tmp_path_factory.mktemp("t"), backend) for backend in ("mpitrain", "gloo")
    )
    for own, other in zip(found, expected, strict=True):
        for name, values in other.items():
            if name in ("messages", "collectives"):
                assert own[name] == values, name
            else:
                tolerance = 0.02 if "bfloat16" in name else 1e-6
                np.testing.assert_allclose(own[name], values, rtol=tolerance, err_msg=name)


def test_a_script_for_torchrun_runs_as_it_is(tmp_path):
    script = SUPPORT / "torchrun_program.py"
    expected = run(tmp_path, BIN / "torchrun", "--standalone", "--nproc-per-node", "2", script)
    found = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, "-m", "mpitrain", "exec", "--torch", script)
    assert found.returncode == expected.returncode == 0, found.stderr + expected.stderr
    assert found.stdout == expected.stdout


def test_a_report_names_the_line_that_waits_for_ddp(tmp_path):
    command = "-m", "mpitrain", "exec", "--torch", SUPPORT / "torchrun_program.py", "late"
    done = run(
        tmp_path, BIN / "mpirun", "-n", "2", sys.executable, *command, MPITRAIN_STALL_WARN="2", MPITRAIN_STALL_ABORT="4"
    )
    assert done.returncode
    assert "in allreduce; rank 1 has not arrived" in done.stderr
    assert re.search(r"rank 0: waiting in allreduce, .* called at \S*torchrun_program.py:22\n", done.stderr)
    assert re.search(r"rank 1: now at \S*torchrun_program.py:20 ", done.stderr)


FAULTS = {
    "differ": "the 2 ranks make different calls",
    "late": "allreduce: Timed out after 3 seconds",
    "ended": "the job ends: rank 1 of 2 has ended, and rank 0 waits for it",
    "uneven": "allgather: 5 x torch.float32 for 2 ranks with 2 x torch.float32 each: expected 4 x torch.float32",
    "cut": "all_to_all: 3 rows: expected a multiple of the 2 ranks, or split sizes",
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_ends_the_job_and_says_why(tmp_path, fault):
    done = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, SUPPORT / "torch_faults.py", fault)
    assert done.returncode
    assert FAULTS[fault] in done.stderr
    assert "Segmentation" not in done.stderr


def test_unusual_programs(tmp_path):
    done = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, SUPPORT / "torch_faults.py", "none")
    assert (done.returncode, done.stdout) == (0, "2.0 [0.5, 0.5, 0.0, 0.0, 0.0]\n"), done.stderr
