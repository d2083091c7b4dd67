"""Hugging Face's Trainer, Accelerate and Lightning learn over MPI what they learn under torchrun."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.trainers

SCRIPT = Path(__file__).parents[1] / "support/torch_trainers.py"
BIN = Path(sys.executable).parent


def learnt(folder, *command):
    root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    environment = os.environ | root | {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
    folder.mkdir()
    done = subprocess.run(command, cwd=folder, env=environment, text=True, capture_output=True, timeout=LIMIT)
    assert done.returncode == 0, done.stderr
    (line,) = (line for line in done.stdout.splitlines() if line.startswith('["'))
    return json.loads(line)


@pytest.mark.parametrize("name", ["trainer", "accelerate", "lightning", "lightning_by_name"])
def test_it_learns_what_it_learns_over_gloo(name, tmp_path):
    script = shutil.copy(SCRIPT, tmp_path)  # transformers would import the `kernels` beside it
    torchrun = BIN / "torchrun", "--standalone", "--nproc-per-node", "2", script, name.removesuffix("_by_name")
    through = () if name.endswith("_by_name") else ("-m", "mpitrain", "exec", "--torch")
    theirs, their_ranks, expected = learnt(tmp_path / "gloo", *torchrun)
    ours, ranks, found = learnt(tmp_path / "mpi", BIN / "mpirun", "-n", "2", sys.executable, *through, script, name)
    assert (theirs.partition(".")[0], their_ranks, ours, ranks) == ("torch", 2, "mpitrain.torch.group", 2)
    assert found == pytest.approx(expected, abs=1e-6)
