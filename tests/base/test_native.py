"""Which path of the compiled kernels a process takes, with how many threads, and how it says so."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
from deadlines import LIMIT

from mpitrain import nn
from mpitrain.base.native import compiled, extension, kernel_path
from mpitrain.base.process.resource_limits import cores
from mpitrain.errors import UsageError
from mpitrain.optim import SGD

FASTEST = next(iter(extension().paths()))


@pytest.fixture
def choose(monkeypatch):
    def chosen(name):
        monkeypatch.setenv("MPITRAIN_KERNELS", name)
        kernel_path.cache_clear()

    yield chosen
    kernel_path.cache_clear()


def test_the_path_is_the_widest_that_the_processor_has(choose):
    features = np._core._multiarray_umath.__cpu_features__
    expected = "avx512" if features["AVX512_SKX"] else "avx2" if features["AVX2"] and features["FMA3"] else "portable"
    choose("")
    assert kernel_path().name == expected


def test_a_path_that_cannot_run_is_refused(choose, here):
    choose("sse9")
    paths = ", ".join([*extension().tiles(), *extension().paths()])
    message = f"MPITRAIN_KERNELS='sse9': expected one of auto, {paths}, numpy, on this processor"
    with pytest.raises(UsageError) as error:
        kernel_path()
    assert str(error.value) == message
    code, _, err = here("--steps", 1)
    assert (code, err) == (2, f"mpitrain: {message}\n")


def test_kernels_serve_aligned_float32_of_numpy(choose):
    choose("auto")
    x = np.ones((4, 4), np.float32)
    assert compiled(x, None) and compiled(x.T, strided=True) and compiled(x, halves=[x.astype(np.float16)])
    for other in (x.T, x.astype(np.float64), x.astype(">f4"), x.ravel().view(np.uint8)[1:9].view(np.float32), [1.0]):
        assert compiled(x, other) is None and compiled(halves=[other]) is None
    choose("numpy")
    assert compiled(x) is None


@pytest.mark.thorough
@pytest.mark.parametrize(("variable", "most"), [("1", 1), ("1,4", 1), ("", None), ("many", None), ("4096", None)])
def test_omp_num_threads_limits_the_threads(variable, most):
    program = "import mpitrain, mpitrain.base.native; mpitrain.init(); print(mpitrain.base.native.kernel_threads())"
    found = subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"OMP_NUM_THREADS": variable})
    assert int(found) == (most or cores())


def test_kernels_take_the_arguments_that_numpy_takes(choose):
    """Flags that are no bool, numbers in arrays, and integers behind a header of 4 bytes."""

    def compute():
        ids = np.frombuffer(b"head" + np.arange(4).tobytes(), np.int64, offset=4).reshape(1, 4)
        attention = nn.Attention(4, 1, causal=np.True_)
        model = nn.Sequential(nn.Embedding(4, 4), nn.Dropout(0.5), attention, nn.Conv1d(4, 4, 1), nn.Linear(4, 4))
        layout = nn.Layout.of(model)
        values, gradients = np.zeros((2, layout.count), np.float32)
        layout.initialise(values, 0)
        layout.bind(model, values, gradients)
        logits, context = model.forward(ids, nn.Call(True, step=1.0, samples=ids[0, :1]))
        model.backward(context, nn.softmax_cross_entropy(logits, ids, np.array([0.5])).gradient, np.True_)
        SGD(values, nesterov=None).step(gradients, np.array([0.1]))
        return values

    choose("numpy")
    expected = compute()
    choose("auto")
    np.testing.assert_allclose(compute(), expected, atol=1e-6)


def summary_in(folder):
    (path,) = folder.glob("runs/*/summary.json")
    return json.loads(path.read_text())


def test_the_summary_says_what_numpy_costs(choose, here, tmp_path):
    choose("numpy")
    _, out, _ = here("--steps", 3, "--batch", 100)
    summary = summary_in(tmp_path)
    assert summary["kernels"].startswith("numpy (MPITRAIN_KERNELS=numpy: steps take")
    assert summary["kernels"] in out and " GFlop/s a rank" in out
    # 784-128-10: forward and the weights' gradient of both layers, the input's gradient of the second, and SGD.
    flops = 3 * (100 * 2 * (2 * 784 * 128 + 3 * 128 * 10) + 6 * summary["parameters"])
    assert summary["flops_per_second"] * summary["computing_seconds"] == pytest.approx(flops, rel=0.002)


@pytest.mark.thorough
def test_one_rank_gets_all_cores_and_the_same_bits(mpitrain, tmp_path):
    summaries = []
    for threads in ("1", ""):
        options = ("--model", "cnn", "--steps", 3, "--run-dir", f"threads{threads}/runs")
        code, _, err = mpitrain("run", "-n", 1, *options, OMP_NUM_THREADS=threads, MPITRAIN_KERNELS="auto")
        assert code == 0, err
        summaries.append(summary_in(tmp_path / f"threads{threads}"))
    assert summaries[1]["kernels"].startswith(f"{FASTEST}, {cores()} thread")
    assert summaries[0]["parameters_sha256"] == summaries[1]["parameters_sha256"]


UNLIKE = """
import os, sys
from mpitrain.launch.environment import environment_rank
os.environ["MPITRAIN_KERNELS"] = sys.argv[1].split(",")[environment_rank(os.environ).rank]
from mpitrain.cli import main
main(["--steps", "5", "--clip", "0.1", *sys.argv[2:]])
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("paths", "options"),
    [
        ("auto,portable,numpy", ("--optimiser", "lamb")),
        ("auto,portable,auto", ("--optimiser", "muon", "--hidden", "64", "32")),
        ("auto,portable,auto", ("--compress", "powersgd")),
    ],
)
def test_replicas_on_unlike_paths_stay_identical(launch, tmp_path, paths, options):
    process = launch(3, "-c", UNLIKE, paths, *options)
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 0, err
    assert summary_in(tmp_path)["replicas_alike"] and "portable" in summary_in(tmp_path)["kernels"]


@pytest.mark.thorough
@pytest.mark.parametrize("option", ["--optimiser muon", "--compress powersgd"])
def test_ranks_that_multiply_in_different_ways_are_refused(launch, option):
    process = launch(2, "-c", UNLIKE, "auto,numpy", *option.split())
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 2
    named = option.replace("--optimiser muon", "the optimiser Muon")
    assert f"mpitrain: {named}: ranks multiply matrices in different ways (compiled kernels; " in err
