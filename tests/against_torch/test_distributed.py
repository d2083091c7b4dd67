"""torch.distributed over our backend computes what it computes over gloo: DDP, FSDP2, tensor parallel, messages, ..."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT
from suites import FULL

pytestmark = pytest.mark.torch

SUPPORT = Path(__file__).parents[1] / "support"
BIN = Path(sys.executable).parent


def run(folder, *command, **environment):
    known = {
        "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1", "TMPDIR": str(folder),
        "GLOO_SOCKET_IFNAME": "lo",
    }  # fmt: skip
    return subprocess.run(command, env=os.environ | known | environment, text=True, capture_output=True, timeout=LIMIT)


def results(ranks, program, folder, *arguments):
    done = run(folder, BIN / "mpirun", "-n", str(ranks), sys.executable, SUPPORT / program, *arguments)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=pytest.mark.gate), 4])
def test_it_computes_what_gloo_does(ranks, tmp_path_factory):
    found, expected = (
        results(ranks, "torch_program.py", tmp_path_factory.mktemp("t"), backend) for backend in ("mpitrain", "gloo")
    )
    for own, other in zip(found, expected, strict=True):
        for name, values in other.items():
            if name in ("messages", "collectives"):
                assert own[name] == values, name
            else:
                tolerance = 0.02 if "bfloat16" in name else 1e-6
                np.testing.assert_allclose(own[name], values, rtol=tolerance, err_msg=name)


def test_a_script_for_torchrun_runs_as_it_is(tmp_path):
    script = SUPPORT / "torchrun_program.py"
    expected = run(tmp_path, BIN / "torchrun", "--standalone", "--nproc-per-node", "2", script)
    found = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, "-m", "mpitrain", "exec", "--torch", script)
    assert found.returncode == expected.returncode == 0, found.stderr + expected.stderr
    assert found.stdout == expected.stdout


def test_a_report_names_the_line_that_waits_for_ddp(tmp_path):
    command = "-m", "mpitrain", "exec", "--torch", SUPPORT / "torchrun_program.py", "late"
    done = run(
        tmp_path, BIN / "mpirun", "-n", "2", sys.executable, *command, MPITRAIN_STALL_WARN="2", MPITRAIN_STALL_ABORT="4"
    )
    assert done.returncode
    assert "in allreduce; rank 1 has not arrived" in done.stderr
    assert re.search(r"rank 0: waiting in allreduce, .* called at \S*torchrun_program.py:22\n", done.stderr)
    assert re.search(r"rank 1: now at \S*torchrun_program.py:20 ", done.stderr)


FAULTS = {
    "differ": "the 2 ranks make different calls",
    "late": "allreduce: Timed out after 3 seconds",
    "ended": "the job ends: rank 1 of 2 has ended, and rank 0 waits for it",
    "uneven": "allgather: 5 x torch.float32 for 2 ranks with 2 x torch.float32 each: expected 4 x torch.float32",
    "cut": "all_to_all: 3 rows: expected a multiple of the 2 ranks, or split sizes",
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_ends_the_job_and_says_why(tmp_path, fault):
    done = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, SUPPORT / "torch_faults.py", fault)
    assert done.returncode
    assert FAULTS[fault] in done.stderr
    assert "Segmentation" not in done.stderr


def test_unusual_programs(tmp_path):
    done = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, SUPPORT / "torch_faults.py", "none")
    assert (done.returncode, done.stdout) == (0, "2.0 [0.5, 0.5, 0.0, 0.0, 0.0]\n"), done.stderr


@pytest.mark.parametrize(
    ("ranks", "per_node", "cases"),
    [(1, 1, 500), (2, 2, 2000), (5, 2, 500), *[(3, 3, 600), (8, 8, 500)] * FULL],
)
def test_random_calls_give_what_gloo_gives(ranks, per_node, cases, tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(per_node))
    found = results(ranks, "torch_against_gloo.py", tmp_path, str(cases), str(10_000 * ranks))
    assert found["differences"] == []
    assert min(found["answered"].values()) >= 3, found["answered"]


def test_memory_and_means_of_integers(tmp_path):
    found = results(3, "torch_limits.py", tmp_path)
    assert found["rows of a large table"] == [0, 1, 2]
    assert found["MiB for the table of 610"] < 100
    assert found["MiB for 30 destroyed groups"] < 12
    assert found["a destroyed group that is still held"] == 3
    assert found["sparse, beside a new group"] == [[3, 0], [0, 3]]
    assert (found["a receive that was posted long before"], found["at exit"]) == (7, 3)
    assert found["means"] == {"int64": [1, -1, 2**40 + 1], "uint8": [201], "int8": [-101]}
    assert found["SparseAdam"] == pytest.approx(found["SparseAdam in one process"], abs=1e-5)


def test_a_script_that_names_our_backend_runs_under_torchrun(tmp_path):
    script = tmp_path / "named.py"
    text = (SUPPORT / "torchrun_program.py").read_text().replace('"gloo"', '"mpitrain"')
    script.write_text(text.replace("import torch\n", "import torch\nimport mpitrain.torch\n"))
    found = run(tmp_path, BIN / "torchrun", "--standalone", "--nproc-per-node", "2", script.with_name("named.py"))
    expected = run(tmp_path, BIN / "mpirun", "-n", "2", sys.executable, script)
    assert (found.returncode, found.stdout) == (0, expected.stdout), found.stderr
    assert found.stderr.count("mpitrain: torchrun started these processes, and MPI cannot connect them, so they") == 1


def spawning(folder, ranks, *arguments, **environment):
    command = "-m", "mpitrain", "exec", "--torch", SUPPORT / "torch_spawning.py", *arguments
    return run(folder, BIN / "mpirun", "-n", str(ranks), sys.executable, *command, **environment)


SAVING = """
import sys, time, torch.multiprocessing as mp
def work(rank):
    if rank == 0:
        time.sleep(2)
        print("saved")
    sys.exit(75)
if __name__ == "__main__":
    mp.spawn(work, nprocs=2)
"""


def test_spawned_ranks_that_have_saved_end_the_job_with_75(tmp_path):
    (tmp_path / "saving.py").write_text(SAVING)
    done = run(tmp_path, BIN / "mpitrain", "run", "-n", "2", "exec", "--torch", tmp_path / "saving.py")
    assert (done.returncode, done.stdout, "Traceback" in done.stderr) == (75, "saved\n", False), done.stderr


def test_a_script_that_spawns_its_ranks_prints_what_it_prints_alone(tmp_path):
    expected = run(tmp_path, sys.executable, SUPPORT / "torch_spawning.py", "spawn", "2")
    found = spawning(tmp_path, 2, "spawn", "2")
    assert found.returncode == expected.returncode == 0, found.stderr + expected.stderr
    assert (found.stdout, expected.stdout.count("ProcessGroup")) == (
        expected.stdout.replace("ProcessGroup", "Group"),
        2,
    )


@pytest.mark.parametrize(
    ("arguments", "per_node", "code", "line"),
    [
        (("spawn", "3"), 2, 2, "mp.spawn(nprocs=3): the job has 2 ranks: expected as many"),
        (("spawn", "2"), 1, 2, "and on several nodes no queues, locks or shared tensors"),
        (("process spawn", "2"), 2, 2, "a child process calls init_process_group, but the ranks are started already"),
        (("process fork", "2"), 2, 2, "a child process calls init_process_group, but the ranks are started already"),
        (("size", "3"), 2, 2, "world_size=3): this is rank 0 of 2, as the launcher says; omit both, or start 3 ranks"),
        (("fail", "2"), 2, 1, "ZeroDivisionError"),
    ],
)
def test_ranks_that_the_job_does_not_have_are_refused(tmp_path, arguments, per_node, code, line):
    done = spawning(tmp_path, 2, *arguments, MPITRAIN_RANKS_PER_NODE=str(per_node))
    assert (done.returncode, done.stderr.count(line)) == (code, 1), done.stderr


def test_the_watch_passes_over_an_operation_that_is_still_being_built():
    code = "from mpitrain.torch.engine import Operation, waits; print(waits({'self': Operation.__new__(Operation)}))"
    assert (
        subprocess.run([sys.executable, "-c", code], text=True, capture_output=True, timeout=LIMIT).stdout == "None\n"
    )


@pytest.mark.parametrize(("ranks", "per_node"), [(2, 2), (3, 1), *[(1, 1), (5, 2)] * FULL])
def test_the_ranks_meet_without_a_port_in_a_store_like_pytorchs(ranks, per_node, tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(per_node))
    found = results(ranks, "torch_store.py", tmp_path)
    assert found["new ports"] == []
    assert (found["tickets"], found["winners"]) == (list(range(1, 20 * (ranks - 1) + 1)), 1)
    assert found["empty"] and found["work"] == list(range(ranks))
    assert found["late"].endswith("never']: wait timeout after 0.05 seconds")


@pytest.mark.parametrize(("ranks", "per_node"), [(2, 2), (3, 2), *[(1, 1), (5, 5)] * FULL])
def test_collectives_in_callbacks_keep_their_order_and_tensors_can_be_resized(ranks, per_node, tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(per_node))
    for hook, error in results(ranks, "torch_callbacks.py", tmp_path).items():
        assert error < (0.02 if "16" in hook else 1e-4), hook


PARENT = """
import os, time, torch, torch.multiprocessing as mp
from mpi4py import MPI
def work(rank):
    torch.distributed.init_process_group("gloo")
    torch.distributed.barrier()
def note():
    with open(os.environ["TMPDIR"] + "/ran", "a") as file:
        file.write(str(MPI.COMM_WORLD.rank))
start = mp.spawn
"""

SCRIPTS = {
    "a spawn by another name": ("note(); start(work, nprocs=2)", "0"),
    "a parent that reads its rank": ("os.getenv('RANK'); note(); start(work, nprocs=2)", "0"),
    "a spawn that is never made": ("note(); False and mp.spawn(work)", "01"),
    "a message before a spawn": ("MPI.COMM_WORLD.bcast(1); note(); start(work, nprocs=2)", "01"),
    "a new communicator": ("MPI.COMM_WORLD.Split(); note()", "01"),
    "a world": ("import mpitrain; mpitrain.init().barrier(); note()", "01"),
    "a fork": ("note(); mp.start_processes(work, nprocs=2, start_method='fork')", "01"),
}


def run_main(folder, main):
    (folder / "script.py").write_text(f"{PARENT}if __name__ == '__main__':\n    {main}\n")
    return run(folder, BIN / "mpitrain", "run", "-n", "2", "exec", "--torch", folder / "script.py")


@pytest.mark.parametrize("name", SCRIPTS)
def test_what_a_script_does_decides_which_ranks_run_it(name, tmp_path):
    main, ranks = SCRIPTS[name]
    done = run_main(tmp_path, main)
    assert done.returncode == 0, done.stderr
    assert "".join(sorted((tmp_path / "ran").read_text())) == ranks


MEET_IN_A_FILE = """
# This needs no mp.spawn(work), and no mpi4py.
import os, time
method = "spawn"
open(os.environ["TMPDIR"] + "/ran", "a").write("x")
while os.path.getsize(os.environ["TMPDIR"] + "/ran") < 2:
    time.sleep(0.1)
"""


@pytest.mark.parametrize(
    ("script", "ran"),
    [
        (MEET_IN_A_FILE, "xx"),
        ("import own\nif __name__ == '__main__':\n    own.note(); own.start(own.work, nprocs=2)", "0"),
    ],
    ids=["no spawn", "a spawn in a module"],
)
def test_ranks_begin_at_once_unless_the_users_code_spawns(tmp_path, script, ran):
    (tmp_path / "own.py").write_text(PARENT)
    (tmp_path / "script.py").write_text(script)
    done = run(tmp_path, BIN / "mpitrain", "run", "-n", "2", "exec", "--torch", tmp_path / "script.py")
    assert (done.returncode, (tmp_path / "ran").read_text()) == (0, ran), done.stderr
