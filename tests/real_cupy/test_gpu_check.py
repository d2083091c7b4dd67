"""`make gpu-check` over the mock of CUDA, as on a machine with one GPU."""

import re
from ast import literal_eval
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


def test_the_manual_has_the_estimates_that_the_counters_give(python):
    """Within 5 %: they depend on the version of NVRTC."""
    program = "import clone; clone.use(); from estimates import stated; print(stated())"
    stated = literal_eval(python(0, "-c", f"import sys; sys.path.insert(0, {str(CHECK)!r}); {program}")[1])
    code, out, errors = python(0, ROOT / "benchmarks" / "gpu_steps.py", "--kernels", *stated)
    assert code == 0, errors
    assert list(map(float, re.findall(r"an estimated ([\d.]+) ms", out))) == pytest.approx(list(stated.values()), 0.05)
