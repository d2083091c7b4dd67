"""Keras and JAX learn the same from the same global batches, on any number of ranks."""

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.frameworks

ROOT = Path(__file__).parents[2]


def run(ranks, *command):
    environment = os.environ | {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    launch = Path(sys.executable).parent / "mpirun", "-n", str(ranks), sys.executable, *command
    done = subprocess.run(launch, cwd=ROOT, env=environment, text=True, capture_output=True, timeout=LIMIT)
    assert done.returncode == 0, done.stderr
    return done.stdout


@cache
def results(program, ranks):
    return json.loads(run(ranks, f"tests/support/{program}"))


@pytest.mark.parametrize("ranks", [2, 4])
def test_keras(ranks):
    found, expected = results("keras_program.py", ranks), results("keras_program.py", 1)
    np.testing.assert_allclose(found["fit"], expected["fit"], rtol=1e-5)
    np.testing.assert_allclose(found["tape"], expected["tape"], rtol=1e-5)


@pytest.mark.parametrize("ranks", [2, 4])
def test_jax(ranks):
    np.testing.assert_allclose(results("jax_program.py", ranks), results("jax_program.py", 1), rtol=1e-5)


@pytest.mark.parametrize("ranks", [1, 2, 3, 5])
def test_jax_transforms_collectives_as_its_own(ranks):
    run(ranks, "tests/support/jax_transformations.py")


def test_the_example_learns():
    """On 2 ranks, what one rank learns."""
    one, two = (run(ranks, "examples/jax_training.py").splitlines() for ranks in (1, 2))
    assert len(one) == 5
    assert float(two[-1].split()[-2]) > 75  # percent of ten kinds of clothes
    assert abs(float(one[-1].split()[-2]) - float(two[-1].split()[-2])) < 2


def test_an_old_jax_is_named():
    program = "import jax; jax.__version__, jax.__version_info__ = '0.6.2', (0, 6, 2); import mpitrain.jax"
    errors = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr
    assert "mpitrain.jax: JAX 0.6.2, expected 0.10.2 or later" in errors
