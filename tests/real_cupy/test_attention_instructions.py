"""Attention on tensor cores, as NVRTC compiles it: its error, and the instructions that the interpreter counts.

The test runs this file as a program, on the mock of CUDA.
"""

import json
import os
import platform
import sys
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT

from mpitrain.device import find
from mpitrain.ops.attention import attention, attention_backward

pytestmark = [
    pytest.mark.cuda,
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the mock of CUDA is for x86-64"),
]

SUPPORT = Path(__file__).parents[1] / "support"
TOKENS = 1024
PAIRS = TOKENS * (TOKENS + 64) // 2  # of queries and keys, in the squares of 64 x 64 that a causal head touches
PRODUCTS = {"forward": 2, "backward": 7}  # of matrices; both kernels of the backward compute q k and dy v


def measure(width):
    """Return the relative errors of y, dq, dk and dv in bfloat16, and the instructions and `mma` of both passes."""
    import mock_cuda
    from ml_dtypes import bfloat16

    cupy, results = find("cuda").xp, []
    given = np.random.default_rng(0).standard_normal((4, 1, TOKENS, 1, width)).astype(bfloat16)
    for q, k, v, dy in (given.astype(np.float64), cupy.asarray(given)):
        gradients = tuple(np.empty_like(q) for _ in range(3))
        y, logsumexp = attention(q, k, v, width**-0.5, causal=True)
        attention_backward(q, k, v, y, logsumexp, dy, gradients, width**-0.5, causal=True)
        results.append([cupy.asnumpy(x).astype(np.float64) for x in (y, *gradients)])
    errors = [np.linalg.norm(found - exact) / np.linalg.norm(exact) for exact, found in zip(*results, strict=True)]
    counts = {way: {"instructions": 0, "products": 0} for way in PRODUCTS}
    for (kernel, counter), count in mock_cuda.gpus.counters.items():
        if kernel.startswith("attention") and counter in ("instructions", "products"):
            counts["forward" if "forward" in kernel else "backward"][counter] += count
    return errors, counts


@pytest.mark.parametrize("width", [64, 128])
def test_a_causal_head_takes_ten_instructions_or_fewer_for_each_mma(launch, width):
    path = os.pathsep.join(filter(None, (str(SUPPORT), os.environ.get("PYTHONPATH"))))
    job = launch(0, "-m", "mock_cuda", __file__, str(width), PYTHONPATH=path)
    out, complaints = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, complaints
    errors, counts = json.loads(out)
    assert all(error < 0.0025 for error in errors), errors  # rounding the exact result to bfloat16 gives 0.0017
    for way, products in PRODUCTS.items():
        assert 0 < counts[way]["products"] <= products * PAIRS * width // (16 * 8 * 16)
        assert counts[way]["instructions"] <= 10 * counts[way]["products"]


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
