"""A program with PyTorch gives the same numbers on virtual ranks as under mpirun, or is refused in one line."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.torch
torch = pytest.importorskip("torch")

from mpitrain import on_ranks, virtual  # noqa: E402

PROGRAM = Path(__file__).parents[1] / "support" / "torch_on_ranks.py"
BIN = Path(sys.executable).parent
REAL = BIN / "mpirun", "--oversubscribe", "-n", "2", sys.executable
VIRTUAL = BIN / "mpitrain", "exec", "--virtual", "2"
FIRST_MESSAGE = "from mpi4py import MPI\ncomm = MPI.COMM_WORLD\ncomm.Barrier()\n"


def run(command, folder, text):
    """Run a `text` as the script job.py."""
    (folder / "job.py").write_text(text)
    known = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    return subprocess.run(
        [*command, "job.py"], cwd=folder, env=os.environ | known, text=True, capture_output=True, timeout=LIMIT
    )


def printed(command, folder, text):
    done = run(command, folder, text)
    assert done.returncode == 0 and "Traceback" not in done.stderr and "mpitrain" not in done.stderr, done.stderr
    return done.stdout


def is_refused(done, words):
    lines = done.stderr.splitlines()
    return done.returncode == 2 and len(lines) == 1 and words in lines[0] and "mpitrain run" in lines[0]


@pytest.fixture(scope="module")
def under_mpirun(tmp_path_factory):
    return json.loads(printed(REAL, tmp_path_factory.mktemp("real"), PROGRAM.read_text()))


@pytest.mark.parametrize(
    "script",
    ["import torch_on_ranks", FIRST_MESSAGE + "def main():\n    import torch, torch_on_ranks\nmain()"],
    ids=["at the top", "after a message"],
)
def test_no_state_of_a_rank_reaches_another(tmp_path, under_mpirun, script):
    shutil.copy(PROGRAM, tmp_path)
    assert json.loads(printed(VIRTUAL, tmp_path, script)) == under_mpirun


def test_an_import_that_no_caller_shows_works_outside_modes(tmp_path):
    late = """
import torch
from mpi4py import MPI
comm = MPI.COMM_WORLD
torch.manual_seed(0)
with MODE if comm.rank else torch.enable_grad():
    comm.Barrier()
    found = comm.gather((torch.is_grad_enabled(), torch.rand(()).item()))
if comm.rank == 0:
    print(found)
"""
    (tmp_path / "late.py").write_text(late.replace("MODE", "torch.no_grad()"))
    drawn = torch.rand((), generator=torch.Generator().manual_seed(0)).item()
    assert printed(VIRTUAL, tmp_path, FIRST_MESSAGE + "import late") == f"{[(True, drawn), (False, drawn)]}\n"
    (tmp_path / "late.py").write_text(late.replace("MODE", "torch.autocast('cpu')"))
    done = run(VIRTUAL, tmp_path, FIRST_MESSAGE + "import late")
    assert is_refused(done, "import torch at the top of the script"), done.stderr


def test_process_groups_are_refused(tmp_path):
    done = run(VIRTUAL, tmp_path, "import torch, mpitrain.torch\ntorch.distributed.init_process_group('mpitrain')")
    assert is_refused(done, "torch.distributed needs a process for each rank"), done.stderr


def test_a_profiler_runs_on_one_rank_and_is_refused_on_two(tmp_path):
    program = """
import contextlib, torch
from mpi4py import MPI
with torch.profiler.profile() if MPI.COMM_WORLD.rank < RANKS else contextlib.nullcontext():
    print("sum", MPI.COMM_WORLD.allreduce(torch.ones(2).sum().item()))
"""
    assert printed(VIRTUAL, tmp_path, program.replace("RANKS", "1")).count("sum 4.0") == 2
    done = run(VIRTUAL, tmp_path, program.replace("RANKS", "2"))
    assert done.returncode == 2, done.stderr
    assert done.stderr.splitlines()[-1].startswith("mpitrain: torch.profiler: a process has one")


def test_a_loop_with_state_trains_as_on_real_ranks(tmp_path):
    loop = """
import torch, mpitrain.torch
torch.manual_seed(0)
rows, model = torch.randn(64, 4), torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1))
optimiser = torch.optim.SGD(model.parameters(), lr=0.1)
state = mpitrain.torch.State("FOLDER", model=model, optimiser=optimiser, progress="none")
with torch.autocast("cpu", cache_enabled=False):
    for step in state.steps(rows, global_batch=16):
        optimiser.zero_grad()
        for x in step:
            step.backward(model(x + torch.rand(())).float().square().mean())
        optimiser.step()
if state.world.rank == 1:
    print("weights", model[1].weight.tolist(), torch.rand(()).item())
"""
    real = printed(REAL, tmp_path, loop.replace("FOLDER", "real")).partition("weights")[2].splitlines()[0]
    assert real in printed(VIRTUAL, tmp_path, loop.replace("FOLDER", "virtual"))


def test_ranks_without_a_seed_differ_and_leave_the_callers_state_alone():
    def draw(comm):
        torch.set_default_dtype(torch.float64)
        comm.Barrier()
        return torch.rand(()).item()

    before = torch.get_rng_state()
    drawn = on_ranks(draw, 3)
    assert on_ranks(draw, 3) == drawn and len({*drawn, *on_ranks(draw, 3, seed=1)}) == 6
    assert torch.equal(torch.get_rng_state(), before) and torch.get_default_dtype() == torch.float32


def test_each_rank_has_its_generators_of_gpus_whoever_starts_cuda(monkeypatch):
    """A generator of the CPU stands in for that of a GPU. PyTorch puts off its seeding until CUDA starts."""
    gpu, cuda = torch.Generator(), SimpleNamespace(has_started=False)
    for module in (torch.cuda, torch.cuda.random):
        monkeypatch.setattr(module, "is_initialized", lambda: cuda.has_started)
        monkeypatch.setattr(module, "device_count", lambda: 1)
        monkeypatch.setattr(module, "_lazy_init", lambda: None)
    monkeypatch.setattr(torch.cuda, "default_generators", (gpu,))

    def draw(comm):
        torch.manual_seed(comm.rank)
        comm.Barrier()
        if not cuda.has_started:
            cuda.has_started = True
            gpu.manual_seed(comm.rank)
        first = torch.rand((), generator=gpu).item()
        comm.Barrier()
        return [first, torch.rand((), generator=gpu).item()]

    alone = [torch.Generator().manual_seed(rank) for rank in range(3)]
    assert on_ranks(draw, 3) == [[torch.rand((), generator=one).item() for _ in range(2)] for one in alone]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_compiled_function_may_communicate():
    def program(comm):
        @torch.compile(backend="eager")
        def scaled(x):
            return x.sum() * comm.allreduce(comm.rank + 1)

        return scaled(torch.ones(2)).item()

    assert on_ranks(program, 2) == [6, 6]


def test_modes_stay_with_their_rank_of_a_virtual_world():
    def program(world):
        with torch.autocast("cpu", enabled=world.rank == 1), torch.inference_mode(world.rank == 2):
            world.barrier()
            product = torch.ones(2, 2) @ torch.ones(2, 2)
            world.barrier()
        return product.dtype, product.is_inference()

    assert virtual.run(program, 3).results == [(torch.float32, False), (torch.bfloat16, False), (torch.float32, True)]
