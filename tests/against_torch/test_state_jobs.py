"""`mpitrain.torch.State` on real ranks, which are killed, signalled, requeued and resized."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT
from failing_hosts import SurvivingJob, has_namespaces
from safetensors.numpy import load_file
from slurm_cluster import Cluster
from suites import FULL

pytestmark = pytest.mark.torch

ROOT = Path(__file__).parents[2]
SUPPORT = ROOT / "tests/support"
LOOPS, OWN_EXCHANGE = (SUPPORT / name for name in ("torch_loops.py", "torch_own_exchange.py"))


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def run(ranks, *words, codes=(0,)):
    """Run a program on so many ranks; on 0, without a launcher."""
    command = [sys.executable, *["-m", "mpitrain", "run", "-n", ranks] * bool(ranks), *words]
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode in codes, done.stdout + done.stderr
    return done


def digest(folder):
    """Return the hash of a run, whose metrics must have each step once."""
    summary = json.loads(Path(folder, "summary.json").read_text())
    lines = map(json.loads, Path(folder, "metrics.jsonl").read_text().splitlines())
    assert [line["step"] for line in lines if line["kind"] == "step"] == list(range(1, summary["steps"] + 1))
    return summary["parameters_sha256"]


def undisturbed(names, epochs):
    run(0, LOOPS, ",".join(names), epochs)
    found = [digest(name) for name in names]
    for name in names:
        shutil.rmtree(name)
    return found


@pytest.mark.parametrize(
    ("name", "count"), [("cnn", 7), *[("graph", 7), ("t5", 2), ("whisper", 1), ("lora", 1)] * FULL]
)
def test_a_model_ends_with_its_hash_through_seeded_faults(name, count):
    expected, draw = undisturbed([name], 12), random.Random(name)
    for step in draw.sample(range(5, 36, 5), count):
        number = draw.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGUSR1, signal.SIGTERM])
        Path(f"fault-{name}-{step}").write_text(f"{draw.randrange(5)} {number}")
    sizes = [draw.choice([1, 2, 3, 5] if count > 2 else [1, 2]) for _ in range(count + 1)]
    assert any(run(size, "--survive", LOOPS, name, 12, codes=(0, 75, 143)).returncode == 0 for size in sizes)
    assert not [*Path().glob("fault-*")]
    assert [digest(name)] == expected


@pytest.mark.skipif(not has_namespaces(), reason="needs namespaces")
def test_a_lost_host_changes_no_bit(tmp_path):
    expected = undisturbed(["cnn"], 20)
    Path("slow").touch()
    with SurvivingJob(tmp_path, LOOPS, "cnn", 20, hosts=(1, 1, 1), faults=False) as job:
        job.wait(lambda: len(job.metrics(tmp_path / "cnn")) > 9)
        job.kill("h3")
        assert job.outcome() == 0 and "it goes on with 2 of 3 ranks" in job.output, job.output
    assert [digest("cnn")] == expected


@pytest.mark.skipif(os.geteuid() or not shutil.which("slurmd", path="/usr/sbin"), reason="after make test-slurm")
def test_a_requeue_changes_no_bit(tmp_path, tmp_path_factory):
    expected, metrics = undisturbed(["cnn"], 20), Path("cnn/metrics.jsonl")
    Path("slow").touch()
    cluster = Cluster(tmp_path_factory.mktemp("slurm"))
    try:
        said = cluster(
            sys.executable,
            "-m",
            "mpitrain",
            "submit",
            "--ranks-per-node",
            "2",
            str(LOOPS),
            "cnn",
            "20",
            PWD=str(tmp_path),
        )
        job, log = re.fullmatch(r"job (\d+): its output is (.*)\n", said).groups()
        cluster.wait(lambda: metrics.exists() and metrics.read_text(), Path(log))
        cluster("scancel", "--batch", "--signal=USR1", job)
        cluster.wait(lambda: "saved at step" in Path(log).read_text(), Path(log))
        Path("slow").unlink()
        cluster.wait(lambda: not cluster("squeue", "-h"), Path(log))
    finally:
        cluster.close()
    assert [digest("cnn")] == expected


def test_distributed_data_parallel_with_a_stateful_loader_survives():
    run(2, OWN_EXCHANGE, "ddp", "whole", 14)
    Path("fault-run-9").write_text(f"1 {signal.SIGKILL}")
    assert "continues at step" in run(2, "--survive", OWN_EXCHANGE, "ddp", "run", 14).stdout
    assert digest("run") == digest("whole")


def test_the_shards_of_fsdp2_resume_on_other_ranks():
    run(0, OWN_EXCHANGE, "plain", "whole", 12)
    for ranks, way, steps in (3, "fsdp", 3), (4, "hsdp", 6), (0, "plain", 9), (2, "fsdp", 12):
        run(ranks, OWN_EXCHANGE, way, "run", steps)
    files = sorted(Path("run/checkpoints/12").glob("*.safetensors"))
    assert [load_file(file)["state.optimiser/state/0/exp_avg"].size for file in files] == [16, 12]
    found = load_file("run/weights.safetensors")
    for name, expected in load_file("whole/weights.safetensors").items():
        np.testing.assert_allclose(found[name], expected, atol=1e-10, rtol=0)


@pytest.mark.torch(one_in=2)
@pytest.mark.parametrize(("way", "ranks"), [("ddp", 2), ("fsdp", 2), ("fsdp", 3), *[("ddp", 3)] * FULL])
def test_random_programs_with_their_own_exchange_resume_as_with_torch_save(way, ranks):
    said = run(ranks, SUPPORT / "torch_resumes.py", way, *range(40 if FULL else 8)).stderr
    assert "mpitrain:" not in said, said


FROZEN_SHARDS = """
import sys, torch, torch.distributed as dist, mpitrain.torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("mpitrain")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(601, 601).requires_grad_(False), torch.nn.Linear(601, 1)).double()
if dist.get_world_size() > 1:
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
optimiser = torch.optim.SGD(model.parameters(), 0.001)
for step in mpitrain.torch.State(sys.argv[1], model=model, optimiser=optimiser).steps(int(sys.argv[2])):
    optimiser.zero_grad()
    model(torch.ones(1, 601).double()).square().sum().backward()
    optimiser.step()
"""


def test_frozen_shards_are_written_once():
    Path("frozen.py").write_text(FROZEN_SHARDS)
    for ranks, folder, steps in (0, "whole", 6), (3, "run", 2), (2, "run", 4), (0, "run", 5), (2, "run", 6):
        run(ranks, "frozen.py", folder, steps)
    assert len([*Path("run/frozen").iterdir()]) == 3
    assert max(file.stat().st_size for file in Path("run/checkpoints").rglob("*.safetensors")) < 50_000
    found = load_file("run/weights.safetensors")
    for name, expected in load_file("whole/weights.safetensors").items():
        np.testing.assert_allclose(found[name], expected, atol=1e-12, rtol=0)


@pytest.mark.parametrize("ranks", [2, 3, *[5] * FULL])
def test_gradients_that_travel_during_the_backward_change_only_the_rounding(ranks, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", "1")
    run(ranks, SUPPORT / "torch_overlap.py")
    assert json.loads(Path("thawing1/summary.json").read_text())["resumed_at"] == 3


def test_gradients_are_summed_on_their_device_and_a_resume_uses_no_other(tmp_path):
    torch_folder = Path(find_spec("torch").origin).parent
    flags = f"-std=c++20 -shared -fPIC -I{torch_folder}/include -L{torch_folder}/lib -o device.so".split()
    subprocess.run(["g++", *flags, SUPPORT / "counting_device.cpp", "-lc10", "-ltorch_cpu"], check=True)
    counts = json.loads(run(2, SUPPORT / "torch_on_device.py", tmp_path / "device.so").stdout.splitlines()[-1])
    assert counts["copies"] <= 10 and counts["models_copied"] < 0.3 and counts["sums"] == 1, counts
    assert counts["on_device_0"] == 0 and counts["named"]["sums"] == 0 and counts["named"]["models_copied"] > 2, counts
    assert json.loads(Path("run/summary.json").read_text())["algorithm"] == "direct of torch.distributed"


WORKERS = """
import multiprocessing, os, pathlib, sys, time, torch, mpitrain.torch


def signal_family(pid):
    children = " ".join(file.read_text() for file in pathlib.Path(f"/proc/{pid}").glob("task/*/children")).split()
    os.kill(pid, int(sys.argv[3]))
    return 1 + sum(signal_family(int(one)) for one in children)


class Signalling:
    def __len__(self):
        return 99

    def __getitem__(self, index):
        if os.path.exists("now") and torch.utils.data.get_worker_info():
            os.remove("now")
            assert signal_family(multiprocessing.parent_process().pid) > 1
            time.sleep(0.5)
        return torch.ones(1)


if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    state = mpitrain.torch.State("run", model=torch.nn.Linear(1, 1))
    other = multiprocessing.Process(target=time.sleep, args=(999,))
    other.start()
    other.terminate()
    other.join()
    if sys.argv[2] == "ours":
        for step in state.steps(Signalling(), global_batch=1, workers=1):
            if step.number == 1:
                open("now", "w")
            list(step)
    else:
        for step in state.steps(9):
            batches = iter(torch.utils.data.DataLoader(Signalling(), num_workers=1))
            assert signal_family(os.getpid()) > 1  # while the worker starts
            assert len(list(batches)) == 99
"""


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
@pytest.mark.parametrize(("loader", "number", "code"), [("ours", signal.SIGTERM, 143), ("own", signal.SIGUSR1, 75)])
def test_workers_outlive_a_signal_to_all_processes(method, loader, number, code):
    Path("workers.py").write_text(WORKERS)
    command = [sys.executable, "workers.py", method, loader, str(int(number))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == code and "saved at step" in done.stderr, done.stderr
    assert "Traceback" not in done.stderr and "Warning" not in done.stderr, done.stderr


LARGE = """
import sys, time, torch, mpitrain.torch
from mpitrain.base.process.resource_limits import Limit
from mpitrain.training.checks import capacity

capacity.limits = lambda: [Limit("host", "on this host", int(sys.argv[1]), True)]
model = torch.nn.Sequential(torch.nn.Linear(1000, 1000).requires_grad_(False), torch.nn.Linear(1000, 1000))
state = mpitrain.torch.State("run", model=model)
for step in state.steps(40):
    time.sleep(0.1)
"""


def test_snapshots_that_do_not_fit_into_memory_are_not_taken():
    Path("large.py").write_text(LARGE)
    said = run(1, "--survive", "large.py", 7_000_000).stderr
    assert re.search(r"the snapshots of --survive need 7\.\d+ MiB, and 6\.\d+ MiB are free on this host; so none", said)
    assert json.loads(Path("run/summary.json").read_text())["snapshot_seconds"] is None


LEAVING = """
import sys, time, torch, mpitrain.torch

model = torch.nn.Linear(2, 1)
state = mpitrain.torch.State("run", model=model, optimiser=(optimiser := torch.optim.SGD(model.parameters())))
steps = state.steps(torch.ones(99, 2), global_batch=4, workers=1)
for step in steps:
    for batch in step:
        step.backward(model(batch).mean())
    optimiser.step()
    if step.number == 3 and str(state.world.rank) in sys.argv[1]:
        break
exec(sys.argv[2])
"""


@pytest.mark.parametrize(
    ("ranks", "then", "code", "line"),
    [
        ("01", "state.world.barrier()", 1, "has left the loop in step 3, which is not saved"),
        ("1", "time.sleep(999)", 1, "rank 1 of 2 has left the loop in step 3"),
        ("1", "1 / 0", 1, "ZeroDivisionError"),
        ("0", "pass", 1, "has left the loop in step 3"),
    ],
)
def test_leaving_the_loop_saves_no_half_step_and_does_not_hang(ranks, then, code, line):
    Path("leaving.py").write_text(LEAVING)
    assert line in run(2, "leaving.py", ranks, then, codes=(code,)).stderr
    assert not [*Path("run").rglob("manifest.json")]


ENDINGS = """
import pathlib, torch, tqdm, mpitrain.torch

def loop(action, wrap=iter):
    state = mpitrain.torch.State("run", model=torch.nn.Linear(2, 1))
    for step in wrap(state.steps(5)):
        try:
            if step.number == 3 and eval(action):
                return
        finally:
            pass

def caught(*given):
    try:
        loop(*given)
    except ZeroDivisionError:
        pass

{}
unclosed = open("after", "w")
unclosed.write("written")
"""


@pytest.mark.parametrize(
    ("ranks", "line", "code"),
    [
        ((0,), "loop('True', tqdm.tqdm)", 1),
        ((0,), "next(held := iter(mpitrain.torch.State('run', model=torch.nn.Linear(2, 1)).steps(5)))", 1),
        ((2, "--survive"), "loop('True')", 1),
        ((0,), "loop('True'); loop('state.stop()')", 0),
        ((0,), "caught('1 / 0', tqdm.tqdm)", 0),
        ((0,), "loop('state.stop() or True')", 1),  # before any update
    ],
)
def test_a_program_that_has_left_its_loop_without_an_exception_does_not_end_with_0(ranks, line, code):
    Path("endings.py").write_text(ENDINGS.format(line))
    said = run(*ranks, "endings.py", codes=(code,)).stderr
    assert said.count("run has not ended") == bool(code) and Path("after").read_text() == "written", said


BREAKS = """
import sys, torch, mpitrain.torch

try:
    1 / 0
except ZeroDivisionError as error:
    kept = error
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
state = mpitrain.torch.State("run", model=model, optimiser=(optimiser := torch.optim.SGD(model.parameters())))
for number, step in zip(range(1, 6), state.steps(torch.ones(20, 2), global_batch=4)):
    for batch in step:
        step.backward(model(batch).mean())
    optimiser.step()
    if number == 3:
        {}
{}
"""


@pytest.mark.parametrize(
    ("ranks", "inside", "after", "code", "steps"),
    [
        (0, "pass", "", 0, 5),
        (2, "state.stop(); break", "", 0, 3),
        (0, "state.stop(); sys.exit()", "", 0, 3),
        (0, "break", "", 1, 0),
        (0, "break", "sys.exit(75)", 75, 0),
        (0, "sys.exit(0)", "", 1, 0),
        (0, "state.stop(); sys.exit(3)", "", 3, 0),
    ],
)
def test_the_exit_code_is_0_only_if_the_run_has_ended(ranks, inside, after, code, steps):
    Path("breaks.py").write_text(BREAKS.format(inside, after))
    run(ranks, "breaks.py", codes=(code,))
    assert [one.name for one in Path().glob("run/checkpoints/*")] == [str(steps)] * bool(steps)
    assert Path("run/weights.safetensors").exists() == bool(steps)


def test_a_rank_that_leaves_while_the_others_wait_in_gloo_ends_the_job(monkeypatch):
    monkeypatch.setenv("MPITRAIN_STALL_WARN", "3")
    waits = "    torch.distributed.barrier()\n"
    Path("leaving.py").write_text(
        LEAVING.replace("exec(", waits + "exec(").replace(
            "model =", "torch.distributed.init_process_group('gloo')\nmodel ="
        )
    )
    assert "rank 1 of 2 has left the loop in step 3" in run(2, "leaving.py", "1", "pass", codes=(1,)).stderr


def test_a_refusal_without_a_launcher_gets_one_line_and_its_place():
    Path("wrong.py").write_text("import mpitrain.torch\nmpitrain.torch.State('run', best=3)")
    told = run(0, "wrong.py", codes=(2,)).stderr
    assert re.fullmatch(r"mpitrain: State: best= is of type int, .*\n  at .*wrong.py:2: .*\n", told)


def test_nccl_without_a_gpu_gets_one_line():
    Path("nccl.py").write_text("import torch\ntorch.distributed.init_process_group('nccl')")
    said = run(2, "exec", "--torch", "nccl.py", codes=(2,)).stderr
    assert said.count("PyTorch finds no GPU here") == 1 and "Traceback" not in said, said


def test_the_example_of_the_guide_learns():
    run(2, ROOT / "examples/pytorch_loop.py")
    assert json.loads(Path("runs/spirals/summary.json").read_text())["test_accuracy"] > 0.9


def test_the_breakpoint_of_torch_distributed_stops_the_rank_that_it_names():
    Path("job.py").write_text(
        "import torch.distributed as dist\ndist.init_process_group('gloo')\nvalue = 41000 + dist.get_rank()\n"
        "dist.breakpoint(rank=1)\nprint('ended')\n"
    )
    command = [sys.executable, "-m", "mpitrain", "run", "-n", "2", "exec", "--torch", "job.py"]
    done = subprocess.run(command, input="p value\nc\n", capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0 and re.search(r"\(Pdb rank 1\)\s+41001", done.stdout), done.stdout + done.stderr
    assert done.stdout.count("ended") == 2


def hashes_of_the_guide(name):
    """Run a program of the guide by the commands that follow it."""
    page = (ROOT / "docs/guides/bring-your-pytorch-training.md").read_text("utf-8")
    program, commands = re.search(rf"`{name}`:\s+```python\n(.*?)```\s+```\n(.*?)```", page, re.DOTALL).groups()
    Path(name).write_text(program)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(["bash", "-ec", commands], env=environment, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stderr
    return re.findall(r"SHA-256 of its weights: (\w+)", done.stdout + done.stderr)


def test_the_guides_loop_for_ddp_goes_through_epochs_and_resumes():
    whole, part, resumed = hashes_of_the_guide("ddp.py")
    assert whole == resumed != part


def test_the_loop_of_the_guide_outlives_a_rank():
    alone, killed = hashes_of_the_guide("loop.py")
    assert alone == killed and Path("runs/once").exists()


HIDDEN_WRAPPER = """
import copy, numpy, torch, mpitrain.torch
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.functional import cross_entropy

numpy.random.default_rng(0).spawn(2)  # which looks as if the script started ranks
if {has_group}:
    init_device_mesh("cpu", (2,))
torch.manual_seed(0)
x, y = torch.randn(8, 4).double(), torch.tensor([0, 1, 2, -100, -100, -100, 1, 1])
plain = torch.nn.Linear(4, 3).double()
cross_entropy((expected := copy.deepcopy(plain))(x), y).backward()
model = torch.nn.parallel.DistributedDataParallel(plain, static_graph={is_static}) if {has_group} else plain
for step in mpitrain.torch.State("run", model=plain).steps(torch.utils.data.TensorDataset(x, y), global_batch=8):
    for inputs, labels in step:
        step.backward(cross_entropy(model(inputs), labels), count=(labels != -100).sum())
    torch.testing.assert_close(plain.weight.grad, expected.weight.grad)
"""


@pytest.mark.parametrize("has_group", [False, True])
def test_a_wrapper_that_state_does_not_get_leaves_the_sum_to_it_and_no_rank_waits_for_a_spawn(has_group):
    Path("hidden.py").write_text(HIDDEN_WRAPPER.format(has_group=has_group, is_static=False))
    run(2, "exec", "--torch", "hidden.py")
    assert json.loads(Path("run/summary.json").read_text())["ranks"] == 2


def test_a_wrapper_that_must_sum_is_refused_only_for_uneven_counts():
    text = HIDDEN_WRAPPER.format(has_group=True, is_static=True)
    Path("uneven.py").write_text(text)
    assert "whose counts differ" in run(2, "exec", "--torch", "uneven.py", codes=(2,)).stderr
    Path("even.py").write_text(text.replace("-100, -100, -100", "0, 0, 0").replace('"run"', '"even"'))
    run(2, "exec", "--torch", "even.py")
