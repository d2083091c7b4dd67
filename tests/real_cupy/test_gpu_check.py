"""`make gpu-check` over the mock of CUDA, as on a machine with one GPU."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.cuda

ROOT = Path(__file__).parents[2]
CHECK = ROOT / "benchmarks" / "gpu_check"


def test_all_of_it_runs_and_leaves_the_manual_alone(python):
    manual = (ROOT / "docs/guides/train-on-gpus.md").read_bytes()
    code, out, errors = python(0, "-m", "mock_cuda", CHECK, MOCK_CUDA="gpus=1")
    rows = out.split("\n\n")[0].splitlines()
    assert [row for row in rows if not row.startswith(("ok ", "below goal ", "skipped  step: "))] == [
        "skipped  training: time on the GPU: no times"
    ]
    assert (code, errors) == (0, "")
    for what in ("compile: all others", "by ring, ranks: 4", "a hang in NCCL", "several communicators", "step: resnet"):
        assert any(what in row for row in rows if row.startswith("ok ")), what
    assert (ROOT / "docs/guides/train-on-gpus.md").read_bytes() == manual
