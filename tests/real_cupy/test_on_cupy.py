"""Training on the real CuPy wheel, over a mock of CUDA: what CuPy, cuBLAS and NCCL are told. No numbers."""

import json
import os
import re
import shutil
import sys

import pytest

from mpitrain.models import MODELS
from mpitrain.optim import OPTIMISERS
from mpitrain.parallel.compressors import COMPRESSORS
from mpitrain.parallel.pipeline_schedules import SCHEDULES

pytestmark = pytest.mark.cuda
gate = pytest.mark.gate

SMALL = "--hidden 6"
ALONE = [
    *(f"--model {model} --precision {precision}" for model in MODELS if model not in ("textcnn", "unet", "resnet56")
      for precision in ("fp32", "bf16", "fp16")),
    *(f"--model {model} --precision bf16 --graphs" for model in ("mlp", "cnn", "resnet20", "gpt", "wav", "dlrm")),
    *(f"{SMALL} --optimiser {name} --average 0.9 --clip 1 --precision bf16" for name in OPTIMISERS),
    *(f"--model {model} --precision tf32" for model in ("mlp", "gpt")),  # last: it stays on
]  # fmt: skip
STRATEGIES = ("sync", "local(every=2)", "diloco(every=2)", "dpsgd", "sgp", "median", "trimmed_mean")
TOGETHER = [
    *(f"{SMALL} --strategy {name} --precision {precision}" for name in STRATEGIES for precision in ("fp32", "bf16")),
    *(f"{SMALL} --compress {name}" for name in COMPRESSORS),
    *(f"{SMALL} --strategy {name} --compress topk" for name in ("diloco(every=2)", "dpsgd")),
    *(f"--model gpt --shard {what} --precision bf16" for what in ("optimiser", "gradients", "parameters")),
    *(f"--model gpt --mesh pipeline=2 --microbatches 2 --pipeline {name}" for name in SCHEDULES),
    "--model gpt --mesh tensor=2 --precision bf16 --recompute",
    "--model wav --batch-norm sync",
    "--model wav --batch-norm local --graphs",
    f"{SMALL} --algorithm ring --precision fp16",
]
MESHES = [
    "--model gpt --mesh data=2,tensor=2 --shard parameters",
    "--model gpt --mesh data=2,pipeline=2 --microbatches 2 --shard optimiser --precision bf16",
    "--model gpt --mesh pipeline=2,tensor=2 --microbatches 2",
    "--model gpt --experts 3 --dropout 0.1 --mesh expert=2,sequence=2 --precision bf16",
]

NOTES = ("run", "input: ", "target: ", "not used: ", "a sample: ")


def said(done):
    code, out, errors = done
    assert (code, "Traceback" in errors) == (0, False), errors[-3000:]
    return [json.loads(line) for line in out.splitlines() if not line.startswith(NOTES)]


@pytest.mark.parametrize(
    ("ranks", "runs", "engine", "environment"),
    [
        pytest.param(0, ALONE, "device", {}, marks=gate, id="alone"),
        pytest.param(2, TOGETHER, "nccl", {}, marks=gate, id="nccl"),
        pytest.param(4, MESHES, "nccl", {}, id="meshes"),
        pytest.param(2, TOGETHER[:1], "staged", {"WITHOUT_NCCL": "1"}, marks=gate, id="without nccl"),
        pytest.param(2, TOGETHER, "staged", {"WITHOUT_NCCL": "1"}, id="staged"),
        pytest.param(0, ALONE, "device", {"COMPILING": "1"}, id="alone, compiled"),
        pytest.param(2, TOGETHER, "nccl", {"COMPILING": "1"}, id="nccl, compiled"),
    ],
)
def test_runs_step_evaluate_save_and_resume(on_cupy, ranks, runs, engine, environment):
    assert said(on_cupy(ranks, "runs", *runs, **environment)) == [[options, 4, engine] for options in runs]


@gate
def test_cublas_is_told_what_cupy_tells_it(on_cupy):
    ((theirs, ours, tf32),) = said(on_cupy(0, "products"))
    assert ours[:-1] == theirs[:-1] == [[0, 0], [7, 2, 3, 5], [7, 3, 7], [21, 6, 14], [0, 0, 0]]
    assert (ours[-1], tf32[-1]) == (68, 77)  # CUBLAS_COMPUTE_32F and CUBLAS_COMPUTE_32F_FAST_TF32 in cublas_api.h


@gate
def test_the_rules_of_the_tape_run(on_cupy):
    assert said(on_cupy(0, "tape_rules")) == [[]]


@gate
def test_the_emulated_device_refuses_what_cupy_refuses(on_cupy):
    (found,) = said(on_cupy(0, "refusals"))
    assert {name: emulated for name, (_, emulated) in found.items()} == {
        name: real for name, (real, _) in found.items()
    }
    assert [name for name, (real, _) in found.items() if real] == ["stacks", "sort", "record a sum"]


@pytest.mark.parametrize(
    ("ranks", "program", "expected"),
    [
        (0, "many_classes", 5),
        pytest.param(0, "recording", "waits for stream 0", marks=gate),
        pytest.param(0, "alignment", [0, True], marks=gate),
        pytest.param(2, "thread_moves", [True, True], marks=gate),
        (4, "mesh", [1, True, 4]),
        (2, "message_with_gaps", [3, 2]),
        pytest.param(2, "reduce_keeps", 1 << 20, marks=gate),
        (2, "time_of_the_gpu nccl", [True]),
        (2, "time_of_the_gpu staged", [True]),
    ],
)
def test_what_the_gpu_is_given(on_cupy, ranks, program, expected):
    compiling = {"COMPILING": "1"} if program == "many_classes" else {}  # for the kernel's static shared memory
    assert said(on_cupy(ranks, *program.split(), **compiling)) == [expected]


@gate
def test_a_hang_in_nccl_is_reported_recorded_and_ended(on_cupy, mpitrain):
    limits = {"MPITRAIN_STALL_WARN": "1", "MPITRAIN_STALL_ABORT": "2", "MPITRAIN_CHECK": "0"}
    code, out, errors = on_cupy(2, "hang", "late", MPITRAIN_RECORD="calls", **limits)
    assert (code, out) == (1, "the mock's NCCL is aborted\n"), errors
    assert "in allreduce of 4,000 bytes on the GPU (algorithm library, engine nccl); rank 1 has not arrived" in errors
    assert re.search(
        r"rank 0: .*allreduce\(count=1000.*engine=nccl\) at \S*programs.py", mpitrain("autopsy", "calls")[1]
    )


@gate
def test_an_error_of_nccl_ends_the_job(on_cupy):
    code, out, errors = on_cupy(2, "hang", "error", MPITRAIN_CHECK="0")
    assert (code, out) == (1, "the mock's NCCL is aborted\n"), errors
    assert "mpitrain: rank 0 of 2: NCCL has failed: NCCL_ERROR_REMOTE_ERROR: remote process exited" in errors


@gate
@pytest.mark.parametrize(("nccl", "found"), [(True, (22707, "")), (False, (None, "libnccl.so.2 cannot be loaded"))])
def test_doctor_asks_the_real_cupy(launch, libraries, nccl, found):
    from mpitrain.doctor.facts import ASK_CUPY

    program = f"import mock_cuda\nmock_cuda.install({str(libraries)!r}, {nccl})\n{ASK_CUPY}\nmock_cuda.leave()"
    job = launch(0, "-c", program.replace("== 3", "== 0"), PYTHONPATH=os.pathsep.join(sys.path))  # nothing is computed
    out, errors = job.communicate(timeout=60)
    facts = json.loads(out or errors)
    assert (facts["names"], (facts["nccl"], facts["nccl_fault"])) == (["Mock"], found)


@gate
@pytest.mark.skipif(shutil.which("nvidia-smi") is not None, reason="this machine has a GPU")
def test_doctor_is_content_with_cupy_on_a_login_node(mpitrain, libraries):
    code, out, _ = mpitrain("doctor")
    assert code == 0 and "CuPy is installed, but this machine has no GPU" in out, out
