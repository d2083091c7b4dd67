"""A PyTorch loop with `State` on a GPU learns what it does on the CPU, resumes to the bit, and ends."""

import json
from pathlib import Path

import numpy as np
import pytest

pytestmark = pytest.mark.gpu


@pytest.fixture
def weights(python):
    """Runs torch_loop.py with a line of arguments; gives the weights."""

    def run(ranks, line, **environment):
        code, out, errors = python(ranks, Path(__file__).with_name("torch_loop.py"), *line.split(), **environment)
        assert code == 0 and "Traceback" not in errors, out + errors
        return json.loads(next(line for line in out.splitlines() if line.startswith("[")))

    return run


@pytest.mark.parametrize(
    ("ranks", "words", "polls"),
    [
        (1, "", False),
        (2, "", False),
        (2, "nccl", False),
        (2, "nccl destroy", False),
        (2, "nccl ddp", False),
        (3, "nccl", True),
        (3, "nccl ddp destroy", True),
    ],
)
def test_it_learns_as_on_one_cpu_and_ends(weights, ranks, words, polls):
    """With that variable, as by PyTorch's own default, a thread of C++ polls the store."""
    found = weights(ranks, f"gpu cuda 6 {words}", **({"TORCH_NCCL_DUMP_ON_TIMEOUT": "1"} if polls else {}))
    np.testing.assert_allclose(found, weights(1, "cpu cpu 6"), atol=1e-5)


@pytest.mark.parametrize(("ranks", "words"), [(2, "nccl"), (2, "nccl ddp")])
def test_a_resume_draws_the_same_dropout(weights, ranks, words):
    weights(ranks, f"parts cuda 3 dropout {words}")
    assert weights(ranks, f"parts cuda 6 dropout {words}") == weights(ranks, f"whole cuda 6 dropout {words}")
