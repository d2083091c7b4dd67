"""What CuPy, cuBLAS and NCCL are told, and how a job ends if they fail. programs.py has the programs."""

import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from cupy_trainings import MLP, write_tiny_data

pytestmark = pytest.mark.cuda
gate = pytest.mark.gate

COUNTING = {"MOCK_CUDA": "computes=0"}  # where numbers do not matter, nothing needs to be compiled
T4 = {"MOCK_CUDA": "capability=75"}


@pytest.fixture
def on_cupy(python):
    """Runs a function of programs.py on some ranks."""
    program = Path(__file__).with_name("programs.py")
    return lambda ranks, *arguments, **environment: python(ranks, "-m", "mock_cuda", program, *arguments, **environment)


def said(done):
    code, out, errors = done
    assert (code, "Traceback" in errors) == (0, False), errors[-3000:]
    return [json.loads(line) for line in out.splitlines()]


@gate
def test_cublas_is_told_what_cupy_tells_it(on_cupy):
    ((theirs, ours, tf32),) = said(on_cupy(0, "products", **COUNTING))
    assert ours[:-1] == theirs[:-1] == [[0, 0], [7, 2, 3, 5], [7, 3, 7], [21, 6, 14], [0, 0, 0]]
    assert (ours[-1], tf32[-1]) == (68, 77)  # CUBLAS_COMPUTE_32F and CUBLAS_COMPUTE_32F_FAST_TF32 in cublas_api.h


@gate
def test_the_emulated_device_refuses_what_cupy_refuses(on_cupy):
    (found,) = said(on_cupy(0, "refusals", **COUNTING))
    since_14_3 = ["stacks of bfloat16", "sort bfloat16"]  # the emulated device refuses these, as CuPy 14.0 does
    assert [name for name, (real, emulated) in found.items() if real != emulated] == since_14_3
    assert [name for name, (_, emulated) in found.items() if emulated] == [
        "stacks",
        "sort",
        "record a sum",
        "record a number of the host",
    ]


@pytest.mark.parametrize(
    ("ranks", "program", "mock", "expected"),
    [
        (0, "many_classes", {}, [True] * 7),
        (0, "many_classes", T4, [True] * 7),
        (0, "widest_heads", T4, True),
        (0, "graphs_make_room", COUNTING, 3),
        (0, "plain_passes_beside_graphs profile", {}, "finished"),
        (0, "plain_passes_beside_graphs evaluation", COUNTING, "finished"),
        (0, "plain_passes_beside_graphs search", {}, ["step 6", "NaN first in the data"]),
        (0, "graphs_end_with_their_trainer", COUNTING, 32 << 20),  # cuBLAS's workspace for the default stream
        (0, "graphs_survive_a_full_gpu", {}, ["graphs: cannot allocate 9,437,184 more bytes", [2]]),
        (0, "graphs_keep_their_plans", {}, [[True] * 3, 16]),
        pytest.param(0, "recording", COUNTING, [0], marks=gate),
        (0, "arithmetic", COUNTING, "Mock with cuBLAS 13.1.0"),  # the mock's runtime is 13.0
        pytest.param(0, "alignment", COUNTING, [0, True], marks=gate),
        pytest.param(2, "thread_moves", {}, [True, True], marks=gate),
        (2, "by_name 1", {}, [[0, 1], "nccl", True]),
        (2, "by_name 2", {}, [[0, 1], "device", True]),
        (4, "mesh", COUNTING, [1, True, 4]),
        (2, "message_with_gaps", {}, [[10, 11], [13, 14], [16, 17]]),
        pytest.param(2, "reduce_keeps", {}, 1 << 20, marks=gate),
        (0, "virtual_step --strategy=gossip", COUNTING, [9, 8]),  # and the first rank's graph that measures
        pytest.param(0, "virtual_step --algorithm=ring", COUNTING, [8, 8], marks=gate),
        (0, "virtual_stream", COUNTING, "a virtual rank communicates or waits in a stream of its own, "),
        (0, "omitted_wait none", {}, True),
        *((0, f"omitted_wait {which}", {}, False) for which in ("results", "batch", "pinned")),
        (2, "time_of_the_gpu nccl", {}, [True]),
        (2, "time_of_the_gpu staged", {}, [True]),
    ],
)
def test_what_the_gpu_is_given(on_cupy, ranks, program, mock, expected):
    assert said(on_cupy(ranks, *program.split(), **mock)) == [expected]


SLOWER = "the ranks take a slower transport than NCCL, since it "


@pytest.mark.parametrize(
    ("how", "gpus", "taken", "transport", "line"),
    [
        ("all", 1, [0] * 8, "staged", ""),
        ("all", 2, [0, 1, 0, 1, 0], "staged", ""),
        ("pairs", 2, [0, 3, 1, 2], "nccl", ""),
        ("mig", 2, [0, 1], "staged", f"{SLOWER}refuses two MIG instances of one GPU; install NCCL 2.31 or later, .*"),
        ("bound", 1, [0, 1, 2], "staged", rf"{SLOWER}does not start \(rank 1: NCCL_ERROR.*by --gpus-per-node"),
    ],
)
def test_ranks_get_their_gpus_and_a_transport_that_works(on_cupy, how, gpus, taken, transport, line):
    code, out, errors = on_cupy(len(taken), "placed", how, MOCK_CUDA=f"gpus={gpus}", SLURM_JOB_ID="1")
    *printed, found = (errors + out).replace("the mock's NCCL is aborted\n", "").splitlines()
    assert (code, found) == (0, json.dumps([taken, transport])) and re.fullmatch(line, "\n".join(printed)), errors + out


def test_a_training_says_that_ranks_share_a_gpu_and_predictions_stay_clean(python, tmp_path):
    write_tiny_data(tmp_path)

    def run(*arguments):
        code, out, errors = python(3, "-m", "mock_cuda", "-m", "mpitrain", *arguments, MOCK_CUDA="gpus=1")
        assert (code, errors) == (0, ""), errors
        return out.splitlines()

    trained = run(*MLP.split(), "--steps", 1, "--device", "cuda", "--folder", "run")
    assert trained.count("3 ranks share 1 GPU, and take turns there") == 1
    assert all(map(str.isdigit, run("predict", "run", "images.npz", "--device", "cuda")))


ONE_STEP = (*MLP.split(), "--steps", 1, "--device", "cuda")


@pytest.mark.parametrize(
    ("mock", "words"),
    [
        pytest.param(
            "cuda=129 driver=129", "NVRTC 13 and cuBLAS 13, but the driver supports only CUDA 12.9", marks=gate
        ),
        ("cuda=129 capability=70", "NVRTC 13 and cuBLAS 13, but GPU 0 has compute capability 7.0"),
        ("driver=124", "the driver supports only CUDA 12.4, and is too old"),
    ],
)
def test_versions_that_do_not_fit_get_one_line(python, tmp_path, mock, words):
    write_tiny_data(tmp_path)
    code, _, errors = python(0, "-m", "mock_cuda", "-m", "mpitrain", *ONE_STEP, MOCK_CUDA=f"computes=0 {mock}")
    assert (code, errors.count("\n")) == (2, 1) and words in errors and "mpitrain[cuda12]" in errors, errors


@pytest.mark.parametrize("options", [(), ("--survive",)])
def test_ranks_that_share_an_exclusive_gpu_get_one_line(python, tmp_path, options):
    write_tiny_data(tmp_path)
    command = "-m", "mock_cuda", "-m", "mpitrain", "run", "-n", 2, *options, *ONE_STEP, "--folder", "run"
    code, out, errors = python(0, *command, MOCK_CUDA="computes=0 gpus=1 exclusive=1")
    assert (code, errors.count("GPU 0 is in exclusive mode"), "Traceback" in errors) == (2, 1, False), errors
    assert "again" not in out + errors


@pytest.mark.parametrize(
    ("ranks", "mock", "options"), [(2, "gpus=2", ()), (2, "gpus=1 mps=1", ()), (0, "gpus=1", ("--virtual", 2))]
)
def test_each_remedy_for_exclusive_gpus_trains(python, tmp_path, ranks, mock, options):
    write_tiny_data(tmp_path)
    command = "-m", "mock_cuda", "-m", "mpitrain", *ONE_STEP, *options
    code, _, errors = python(ranks, *command, MOCK_CUDA=f"exclusive=1 {mock}")
    assert (code, errors) == (0, "")


def test_the_ranks_of_the_doctor_ask_different_gpus(python, tmp_path):
    from mpitrain.tools.doctor.facts import ASK_CUPY

    code, _, errors = python(2, "-m", "mock_cuda", "-c", ASK_CUPY, MOCK_CUDA="exclusive=1 gpus=2")
    assert (code, sorted(path.name for path in tmp_path.glob("*.lock"))) == (0, ["gpu0.lock", "gpu1.lock"]), errors


def test_pretended_nodes_share_the_gpus_of_their_host(on_cupy):
    placed = on_cupy(3, "placed", "all", MOCK_CUDA="gpus=2", MPITRAIN_RANKS_PER_NODE="1")
    assert said(placed) == [[[0, 1, 0], "staged"]]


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


@pytest.mark.parametrize(("ranks", "transport"), [(0, "device"), (2, "staged"), (2, "cuda_aware")])
def test_a_failed_kernel_ends_the_job(on_cupy, ranks, transport):
    code, _, errors = on_cupy(ranks, "fault", transport, MOCK_CUDA="aware=1")
    assert code == 1 and "cudaErrorLaunchFailure" in errors, errors


@gate
@pytest.mark.parametrize(("nccl", "found"), [(True, (22707, "")), (False, (None, "libnccl.so.2 cannot be loaded"))])
def test_doctor_asks_the_real_cupy(python, nccl, found):
    from mpitrain.tools.doctor.facts import ASK_CUPY

    _, out, errors = python(0, "-m", "mock_cuda", "-c", ASK_CUPY, MOCK_CUDA=f"nccl={nccl:d}")
    facts = json.loads(out or errors)
    assert (facts["names"], (facts["nccl"], facts["nccl_fault"])) == (["Mock"], found)


def test_doctor_names_the_extra_for_a_v100(python):
    from mpitrain.tools.doctor.checks import gpu
    from mpitrain.tools.doctor.facts import ASK_CUPY

    _, _, errors = python(0, "-m", "mock_cuda", "-c", ASK_CUPY, MOCK_CUDA="capability=70")
    facts = {"gpu": "Tesla V100", "cupy": None, "faults": {"cupy": errors.splitlines()[-1]}}
    assert gpu(SimpleNamespace(here=facts)) == (
        "FAIL",
        "GPU 0 has compute capability 7.0, but CUDA 13 needs 7.5 or later",
        "pip uninstall cupy-cuda13x nvidia-nccl-cu13, then pip install 'mpitrain[cuda12]'",
    )


def test_doctor_says_that_a_driver_is_too_old(python):
    from mpitrain.tools.doctor.checks import gpu
    from mpitrain.tools.doctor.facts import ASK_CUPY

    _, _, errors = python(0, "-m", "mock_cuda", "-c", ASK_CUPY, MOCK_CUDA="driver=124")
    facts = {"gpu": "NVIDIA A100", "cupy": None, "faults": {"cupy": errors.splitlines()[-1]}}
    verdict, text, remedy = gpu(SimpleNamespace(here=facts))
    assert verdict == "FAIL" and "CUDA 12.4, and is too old" in text and remedy.startswith("update the driver")


@pytest.mark.skipif(shutil.which("nvidia-smi") is not None, reason="this machine has a GPU")
def test_doctor_is_content_with_cupy_on_a_login_node(mpitrain, python):
    code, out, _ = mpitrain("doctor")
    assert code == 0 and "CuPy is installed, but this machine has no GPU" in out, out


REPORT = """
from mpitrain.cli import main
from mpitrain.tools.doctor import communication, evidence, trainings
communication.SIZES, trainings.TIMED, trainings.TIMED_STEPS = (64, 1024), trainings.COMPARED["data"], 3
evidence.GRACE = 900.0  # the mock compiles and interprets every kernel
main(["doctor", "--report", "it.html"])
"""


def test_the_report_of_the_doctor_compares_the_gpus_with_the_cpu(python, tmp_path):
    code, out, errors = python(2, "-m", "mock_cuda", "-c", REPORT)
    assert code == 0, out + errors
    (part,) = (part for part in json.loads((tmp_path / "it.json").read_text())["parts"] if part["name"] == "GPUs")
    record, timed = part["records"]
    assert (part["verdict"], record["gpus"], record["transport"]) == ("OK", 2, "nccl")
    assert 0 < record["difference"] < 1e-4 and timed["step_seconds"] > 0


@pytest.mark.parametrize("model", [pytest.param("mlp", marks=gate), "resnet20", "gpt", "dlrm"])
def test_a_step_in_fit_is_one_launch_and_the_host_waits_for_an_earlier_one(on_cupy, model):
    expected = [["transfer", "graph", "transfer", "host waits"], 2]
    assert said(on_cupy(0, "in_fit", f"--model {model} --precision bf16", **COUNTING)) == [expected]


def test_an_allreduce_starts_before_the_rest_of_the_backward(on_cupy):
    ((given, ahead),) = said(
        on_cupy(2, "in_fit", "--model mlp --hidden 8 8 --bucket-bytes 64", MPITRAIN_CHECK="0", **COUNTING)
    )
    assert (given, ahead) == (["transfer", *["graph", "nccl collective"] * 3, "graph", "transfer", "host waits"], 2)


@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (1, "--model mlp"),
        (2, "--model mlp --hidden 8"),
        (2, "--model gpt --size nano --optimiser adamw"),
        (3, "--model mlp --hidden 8 --optimiser lion"),
    ],
)
def test_a_step_of_gossip_is_three_graphs_and_one_wait(on_cupy, ranks, options):
    passes, measure, update = ["transfer", "graph", "cupy"], ["graph", "transfer", "host waits"], ["transfer", "graph"]
    found = said(on_cupy(ranks, "gossip_step", options, MPITRAIN_CHECK="0", **COUNTING))
    assert found == [[*passes, *measure, *update, "add"]]
