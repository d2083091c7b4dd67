"""The simulations in C and in Fortran of examples/coupling get the numbers of `predict` from an ONNX file.

`make test-coupling` installs ONNX Runtime, Open MPI and the compilers from conda-forge.
"""

import os
import runpy
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT

import mpitrain

pytestmark = pytest.mark.coupling

ROOT = Path(__file__).parents[3]
TOOLS = ROOT / ".venv-conda"


def test_both_simulations_get_the_numbers_of_predict(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "examples" / "coupling", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    network = mpitrain.load("runs/closure", runpy.run_path("train.py")["model"])
    environment = os.environ | {"PATH": f"{TOOLS}/bin:{os.environ['PATH']}"}
    subprocess.run(["make", f"ONNXRUNTIME={TOOLS}"], env=environment, check=True)
    found = []
    for program in ("./rod_c", "./rod_fortran"):
        command = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "3", program]
        printed = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True, timeout=LIMIT)
        found.append(cells := np.array(sorted(np.loadtxt(printed.stdout.splitlines()).tolist()), np.float32))
        np.testing.assert_allclose(cells[:, 3:], network.predict(cells[:, 1:3]), rtol=1e-5)
        assert cells[:, 0].tolist() == list(range(24)) and cells[:, 1].min() > 301  # the heat has reached all ranks
        assert cells[:, 1].sum() == pytest.approx(24 * 300 + 480)  # and none is lost
    np.testing.assert_allclose(*found, atol=1e-3)
