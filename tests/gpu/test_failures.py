"""How a job on a GPU ends if the GPU is full, a rank is killed or NCCL hangs; and that its run can go on."""

import json
import re
from contextlib import contextmanager, suppress

import pytest

pytestmark = pytest.mark.gpu

FULL_GPU = r"mpitrain: (rank \d of \d: )?the GPU is out of memory \(.*\); use more --microbatches, .*"

FAILING = """
import os, sys
import cupy, mpitrain
from mpitrain import data, models, nn
from mpitrain.callbacks import Callback

class Fail(Callback):
    def after_step(self, run, step):
        if (run.trainer.done, world.rank) == (7, world.size - 1):
            if sys.argv[1] == "kill":
                os.kill(os.getpid(), 9)
            if sys.argv[1] == "fill":
                cupy.empty(cupy.cuda.runtime.memGetInfo()[1], "uint8")

world, model = mpitrain.init(), nn.Sequential(nn.Flatten(), nn.Linear(784, 10))
options = {"lr": 0.05, "global_batch": 500, "epochs": 1, "device": "cuda"}
trainer = mpitrain.Trainer(world, model, models.CLASSES, data.load("fashion"), **options)
mpitrain.fit(trainer, sys.argv[2], callbacks=[Fail()], save_every=3)
"""

HANGING = """
import time
import cupy, mpitrain
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices

world = reach_devices(mpitrain.init(), find("cuda"), "nccl")
world.allreduce(gradients := cupy.zeros(1000, "float32")).get()
if world.rank == 0:
    world.allreduce(gradients).get()
time.sleep(3600)
"""


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.parametrize(("ranks", "how"), [(1, "fill"), (2, "fill"), (2, "kill")])
def test_a_failure_ends_the_job_and_the_run_goes_on_from_its_checkpoint(python, tmp_path, ranks, how):
    (tmp_path / "job.py").write_text(FAILING)
    code, _, errors = python(ranks, "job.py", how, "failed")
    if how == "fill":
        assert code == 2 and re.search(FULL_GPU, errors) and "Traceback" not in errors, errors
    assert code != 0
    for folder in ("failed", "whole"):
        code, _, errors = python(ranks, "job.py", "no more", folder)
        assert code == 0, errors
    resumed, whole = summary_of(tmp_path / "failed"), summary_of(tmp_path / "whole")
    assert resumed["resumed_at"] in (3, 6) and resumed["parameters_sha256"] == whole["parameters_sha256"]


@pytest.mark.parametrize("ranks", [2])
def test_a_hang_in_nccl_is_reported_and_ended(python, ranks):
    limits = {"MPITRAIN_STALL_WARN": "10", "MPITRAIN_STALL_ABORT": "15", "MPITRAIN_CHECK": "0"}
    code, _, errors = python(ranks, "-c", HANGING, **limits)
    assert code == 1 and "(algorithm library, engine nccl); rank 1 has not arrived" in errors, errors


@contextmanager
def gpu_filled_but_for(nbytes):
    """Take the GPU's memory, as another user's program might."""
    import cupy

    taken = []
    with suppress(cupy.cuda.runtime.CUDARuntimeError):
        while (left := cupy.cuda.runtime.memGetInfo()[0] - nbytes) > 4 << 20:
            taken.append(cupy.cuda.Memory(left // 2))
    try:
        yield
    finally:
        taken.clear()


def test_a_gpu_that_others_have_filled_gets_one_line_wherever_the_memory_ends(whole_gpu, python, tmp_path):
    """A context takes some hundred MiB. Then come our arrays, cuBLAS, and the code of each kernel."""
    command = "-m", "mpitrain", "--model", "cnn", "--device", "cuda", "--folder", "run", "--steps"
    assert python(1, *command, 2)[0] == 0
    ended = {}
    for mebibytes in (100, *range(500, 800, 30), 2000):
        with gpu_filled_but_for(mebibytes << 20):
            code, _, errors = python(1, *command, 4)
        print(mebibytes, code, errors[-1500:])
        ended[mebibytes] = code == 0 or (code == 2 and bool(re.fullmatch(FULL_GPU, errors.strip())))
        if code == 0:
            break
    assert len(ended) > 1 and all(ended.values()) and summary_of(tmp_path / "run")["resumed_at"] == 2, ended
