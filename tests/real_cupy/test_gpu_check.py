"""`make gpu-check` and `make test-gpu`, as far as the mock of CUDA can show them."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.cuda

ROOT = Path(__file__).parents[2]
CHECK = ROOT / "benchmarks" / "gpu_check"
PAGE = ROOT / "docs/explanation/gpu-results.md"
REPORT = """<testsuites><testsuite errors="0" failures="{failures}" skipped="0" tests="7" time="61.4"><testcase>
<properties><property name="8 --algorithm ring" value="83.3 %"/></properties></testcase></testsuite></testsuites>"""


@pytest.fixture
def check(python, tmp_path):
    """Runs the check on a copy of the page; gives the exit code, the errors, and the copy."""

    def run(*arguments, failures=0):
        (tmp_path / "page.md").write_text(PAGE.read_text())
        (tmp_path / "report.xml").write_text(REPORT.format(failures=failures))
        files = "--page", "page.md", "--report", "report.xml"
        code, _, errors = python(0, "-m", "mock_cuda", CHECK, *arguments, *files, MOCK_CUDA="computes=0")
        return code, errors, (tmp_path / "page.md").read_text()

    return run


def test_each_part_replaces_its_block_and_leaves_the_text_around_it(check):
    code, errors, page = check("--steps", "lstm")
    assert code == 0, errors
    old, new = (re.split(r"<!-- gpu-check: \w+ -->", text) for text in (PAGE.read_text(), page))
    assert new[::2] == old[::2] and all(": Mock, " in block for block in new[1::2])
    assert "| 8 | `--algorithm ring` | 83.3 % |\n\nAll 7 tests of `make test-gpu` passed, in 61 s." in page
    assert re.search(r"\| LSTM of 512, 64 x 100 \| [\d.]+ \| [\d.]+ \|", page) and "| layer norm, backward |" in page


def test_no_score_of_a_failed_suite_reaches_the_page(check):
    line = "gpu-check: report.xml: expected a report in which all tests have passed; run make test-gpu\n"
    assert check("scores", failures=1) == (2, line, PAGE.read_text())


@pytest.mark.gate
def test_both_fail_without_a_gpu(python):
    for arguments in ((CHECK,), ("-m", "pytest", ROOT / "tests/gpu", "--suite=gpu")):
        code, _, errors = python(0, *arguments, CUDA_VISIBLE_DEVICES="")
        assert code and "device cuda finds no GPU" in errors and "Traceback" not in errors, errors


def test_the_suite_for_a_gpu_runs_over_the_mock(python):
    chosen = "rounding_of_products or message_with_gaps or (test_one_rank and mlp) or (test_one_process and sgd)"
    arguments = "-m", "pytest", ROOT / "tests/gpu", "--suite=gpu", "-k", chosen, "-pno:cacheprovider"
    code, out, errors = python(0, "-m", "mock_cuda", *arguments, MOCK_CUDA="gpus=1")
    assert code == 0 and " 4 passed" in out, out + errors


def test_a_full_gpu_gets_one_line(python):
    arguments = "-m", "mock_cuda", "-m", "mpitrain", "--device", "cuda", "--batch", 4000, "--steps", 1
    code, _, errors = python(0, *arguments, MOCK_CUDA="computes=0", CUPY_GPU_MEMORY_LIMIT=str(8 << 20))
    assert code == 2 and "Traceback" not in errors, errors
    assert re.fullmatch(r"mpitrain: the GPU is out of memory \(.*\); use more --micro.*", errors.splitlines()[-1])
