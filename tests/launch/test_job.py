"""Whole jobs under the launcher, watched from outside: who speaks, and what is on disk."""

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest
from deadlines import LIMIT, read_until, wait_until
from patient_launcher import patient_launcher

from mpitrain import __version__
from mpitrain.launch.launcher import survey

pytestmark = pytest.mark.jobs

QUICK = ("--epochs", "1", "--batch", "100", "--hidden", "8", "--progress", "plain")


def by_open_mpi():
    launcher = survey(os.environ).launcher
    return launcher is not None and launcher.family == "openmpi"


def runs_of(folder):
    return sorted((folder / "runs").iterdir())


@pytest.mark.gate
def test_rank_0_alone_speaks_and_writes_a_whole_run(mpitrain, tmp_path):
    code, out, err = mpitrain(*QUICK, ranks=3)
    assert code == 0, err
    (run,) = runs_of(tmp_path)
    assert out.startswith(f"mlp on fashion, ranks: 3, in runs/{run.name}\nepoch 1/1") and out.count("epoch 1/1") == 1
    assert out.count("held-out accuracy │") == 1
    files = {str(path.relative_to(run)) for path in run.rglob("*") if path.is_file()}
    (state,) = {name for name in files if re.fullmatch(r"checkpoints/17/0-[0-9a-f]{8}\.safetensors", name)}
    assert files - {state} == {
        "config.toml", "metrics.jsonl", "timeline.json", "weights.safetensors", "best.safetensors", "summary.json",
        "mpitrain.json", "checkpoints/17/manifest.json",
        "checkpoints/17/schema.json",
    }  # fmt: skip
    summary = json.loads((run / "summary.json").read_text())
    assert {"test_accuracy", "train_loss", "samples_per_second", "step_seconds", "communication_share"} < summary.keys()
    assert (summary["ranks"], summary["engine"], summary["steps"]) == (3, "shared", 17)
    assert len(summary["parameters_sha256"]) == 64
    assert summary["replicas_alike"] is True
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert [line["kind"] for line in lines] == ["step"] * 17 + ["epoch"]
    assert sum(line["samples"] for line in lines[:-1]) == 5000


@pytest.mark.gate
def test_a_wrong_option_is_one_line_of_rank_0(mpitrain):
    code, out, err = mpitrain("--batch", "0", ranks=3)
    assert code == 2
    assert (out + err).count("mpitrain: --batch 0: expected 1 or more") == 1
    assert "Traceback" not in out + err


@pytest.mark.parametrize("command", [("--steps", 2), ("bench", "step", "--steps", 1)], ids=["train", "bench"])
def test_an_algorithm_that_does_not_fit_the_ranks_is_one_line_of_rank_0(mpitrain, tmp_path, command):
    code, out, err = mpitrain(*command, "--algorithm", "hierarchical(ranks_per_node=3+3)", ranks=2)
    assert code == 2
    fault = (
        "mpitrain: --algorithm hierarchical(ranks_per_node=3+3): ranks_per_node=3+3 at size 2: expected numbers of 1 "
        "or more with the sum 2\n"
    )
    assert (out + err).count(fault) == (out + err).count("mpitrain: ") == 1
    assert "Traceback" not in out + err
    assert not list(tmp_path.glob("runs/*"))


def test_a_learning_rate_that_is_too_high_ends_in_one_line(mpitrain, tmp_path):
    code, out, err = mpitrain("--lr", "1e30", "--hidden", "8", "--batch", "100", "--progress", "plain", ranks=2)
    assert code == 1
    line = next(line for line in (out + err).splitlines() if line.startswith("mpitrain: step "))
    assert "; the training has diverged: " in line
    assert line.endswith("try a smaller learning rate (--lr), or a warm-up (--warmup-steps)")
    assert "Traceback" not in out + err
    assert "Warning" not in out + err


@pytest.mark.any_library
def test_another_mpis_launcher_is_named(launch):
    """As MPICH's mpiexec would start us, with Open MPI's library: each process alone, believing it is rank 0 of 1."""
    if not by_open_mpi():
        pytest.skip("MPICH's library understands MPICH's launcher")
    process = launch(0, "-m", "mpitrain", *QUICK, PMI_RANK="0", PMI_SIZE="4")
    out, err = process.communicate(timeout=LIMIT)
    assert (process.returncode, out) == (2, "")
    assert err.splitlines()[-1] == (
        "mpitrain: a launcher like MPICH's mpiexec started 4 processes, but in each of them Open MPI sees only itself "
        "(rank 0 of 1): launch with Open MPI's own mpirun, or with `mpitrain run -n 4`, which finds the right one"
    )
    communicator = "from mpi4py import MPI; import mpitrain; mpitrain.Communicator(MPI.COMM_WORLD)"
    _, err = launch(0, "-c", communicator, PMI_RANK="0", PMI_SIZE="4").communicate(timeout=LIMIT)
    assert "WrongLauncher: a launcher like MPICH's mpiexec started 4 processes, but in each" in err
    process = launch(0, "-m", "mpitrain", *QUICK, PMI_RANK="2", PMI_SIZE="4")
    assert process.communicate(timeout=LIMIT) == ("", "")
    assert process.returncode == 2


@pytest.mark.gate
def test_mpitrain_run_finds_the_launcher(mpitrain):
    code, out, err = mpitrain("run", "-n", "2", *QUICK)
    assert code == 0, err
    assert "ranks             │ 2, global batch 200" in out


def test_a_fault_that_one_rank_sees_is_told_once_and_ends_all(launch, tmp_path):
    """Rank 1 finds another working directory, without the file; the others would wait for it."""
    (tmp_path / "run.toml").write_text("epochs = 1\n")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "start.py").write_text(
        "import os\nfrom mpitrain.cli import main\n"
        "os.environ['OMPI_COMM_WORLD_RANK'] == '1' and os.chdir('elsewhere')\n"
        "main(['--config', 'run.toml', '--hidden', '8', '--progress', 'plain'])\n"
    )
    process = launch(3, "start.py")
    out, err = process.communicate(timeout=LIMIT)
    told = out + err
    if "KeyError" in told:
        pytest.skip("tells ranks apart by a variable of Open MPI's")
    assert process.returncode == 2
    fault = "mpitrain: --config run.toml: cannot read run.toml: No such file or directory (on rank 1 of 3)"
    assert told.count("cannot read run.toml") == told.count(fault) == 1


def test_a_rank_alone_may_not_pretend_to_be_the_world(mpitrain, tmp_path):
    code, out, err = mpitrain("--engine", "solo", *QUICK, ranks=2)
    assert code == 2
    assert (out + err).count("mpitrain: engine solo is for one process: expected no launcher, found that ") == 1
    assert not (tmp_path / "runs").exists()


def test_commands_without_mpi_speak_once_under_a_launcher(mpitrain):
    code, out, _ = mpitrain("--version", ranks=3)
    assert (code, out.split()) == (0, [__version__])


def test_a_run_that_goes_on_cannot_be_resumed(launch, mpitrain, tmp_path):
    process = launch(0, "-m", "mpitrain", "--epochs", "2000", "--progress", "plain", "--hidden", "8", "--batch", "500")
    assert wait_until(lambda: any(tmp_path.glob("runs/*/checkpoints/*/manifest.json")))
    (run,) = runs_of(tmp_path)
    code, out, err = mpitrain("--resume", run)
    assert (code, out) == (2, "")
    remedy = f"wait until it ends, or stop it first; if its node has failed, remove {run}/.lock"
    assert err == f"mpitrain: {run} is still running: {remedy}\n"
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 130
    step = re.fullmatch(rf"mpitrain: saved at step (\d+); continue with --resume runs/{run.name}\n", err)
    assert step is not None, err
    code, out, _ = mpitrain("--resume", run, "--steps", int(step[1]) + 1)
    assert (code, out.splitlines()[0]) == (0, f"{run} continues at step {step[1]} of {int(step[1]) + 1}")


def test_a_signal_that_comes_while_python_starts_is_not_lost(launch):
    process = launch(0, "-m", "mpitrain", "--global-batch", "1", "--progress", "plain")
    status = Path(f"/proc/{process.pid}/status")
    assert wait_until(lambda: int(re.search(r"SigCgt:\s*(\w+)", status.read_text())[1], 16) >> signal.SIGUSR1 - 1 & 1)
    process.send_signal(signal.SIGUSR1)
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 75
    assert re.match("mpitrain: (saved at step 1;|interrupted while the run was prepared)", err)  # on a busy machine


@pytest.mark.parametrize("ranks", [0, pytest.param(2, marks=pytest.mark.any_library)])
def test_a_signal_that_comes_after_the_end_changes_nothing(launch, ranks):
    process = launch(ranks, "-m", "mpitrain", *QUICK)
    while "run folder" not in process.stdout.readline():
        assert process.poll() is None
    while process.poll() is None:
        process.send_signal(signal.SIGUSR1)
        time.sleep(0.01)
    errors = process.communicate()[1].replace("mpirun: Forwarding signal 10 to job\n", "")  # of Open MPI 4.1
    # A launcher may die of the signal in its own last moments. If a rank did, it would say so and exit with 138.
    assert process.returncode in ((0, -signal.SIGUSR1) if ranks else (0,)) and errors == ""


@pytest.mark.gate
def test_sigterm_may_come_twice(launch, tmp_path):
    """As from SLURM, which sends it to the script of a job and to its ranks."""
    process = launch(0, "-m", "mpitrain", "--global-batch", "1", "--progress", "plain")
    assert wait_until(lambda: any(path.read_text() for path in tmp_path.glob("runs/*/metrics.jsonl")))
    for _ in range(5):
        process.send_signal(signal.SIGTERM)
    _, err = process.communicate(timeout=LIMIT)
    assert (process.returncode, err[:23]) == (143, "mpitrain: saved at step")


ON_A_TERMINAL = """
import os, pty, signal, sys, time
from pathlib import Path

signal.signal(signal.SIGINT, signal.SIG_DFL)  # tests that run in the background ignore it
process, terminal = pty.fork()
if process == 0:
    os.execv(sys.executable, [sys.executable, "-m", "mpitrain", "run", "-n", "2", *sys.argv[1:]])
metrics = Path("it/metrics.jsonl")
while not metrics.exists():
    time.sleep(0.01)
os.write(terminal, b"\\x1a")
_, status = os.waitpid(process, os.WUNTRACED)
steps = None
while steps != (steps := metrics.read_text()):  # ranks that were not stopped take all their steps meanwhile
    time.sleep(3)
print("stopped:", os.WIFSTOPPED(status) and not Path("it/summary.json").exists(), flush=True)
os.kill(process, signal.SIGCONT)
os.write(terminal, b"\\x03")
try:
    while told := os.read(terminal, 1024):
        os.write(1, told)
except OSError:  # the terminal's other end is closed
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
"""


def test_ctrl_z_stops_a_run_on_a_terminal_and_ctrl_c_saves_it(launch, tmp_path):
    """Its steps take longer than the 0.2 s that Open MPI's mpirun would leave it."""
    if not by_open_mpi():
        pytest.skip("other launchers wait for their ranks")
    (tmp_path / "terminal.py").write_text(ON_A_TERMINAL)
    process = launch(0, "terminal.py", "--model", "gpt", "--global-batch", "128", "--folder", "it")
    out, _ = process.communicate(timeout=LIMIT)
    assert "stopped: True" in out
    assert out.count("asked the ranks to save the run and to end") == 1
    assert re.search(r"mpitrain: saved at step \d+; continue with --resume it", out)
    assert process.returncode == 130


IN_THE_BACKGROUND = """
import os, pty, sys

process, terminal = pty.fork()
if process == 0:
    if (job := os.fork()) == 0:
        os.setpgid(0, 0)  # as a shell does for `&`
        os.execv(sys.executable, [sys.executable, "-m", "mpitrain", "run", "-n", "1", "empty.py"])
    status = os.waitpid(job, os.WUNTRACED)[1]
    os._exit(99 if os.WIFSTOPPED(status) else os.waitstatus_to_exitcode(status))
sys.exit(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
"""


def test_a_job_in_the_background_of_a_terminal_is_not_stopped(launch, tmp_path):
    (tmp_path / "empty.py").touch()
    assert launch(0, "-c", IN_THE_BACKGROUND).wait(LIMIT) == 0


OWN = f"""
import runpy, time
from mpitrain.training.trainer import Trainer

step = Trainer.step
Trainer.step = lambda self, *asked: (time.sleep(1), step(self, *asked))[1]
runpy.run_path("{Path(__file__).parents[2] / "examples" / "own_network.py"}", run_name="__main__")
"""


@pytest.mark.parametrize(
    ("ending", "program"),
    [
        pytest.param(signal.SIGINT, "own.py", marks=pytest.mark.any_library),
        (signal.SIGTERM, "--model gpt --global-batch 128"),
        (signal.SIGHUP, "own.py"),
    ],
)
def test_what_mpitrain_has_launched_is_saved_on_any_signal(launch, tmp_path, ending, program):
    """Whatever its steps take, and without a terminal, too."""
    if not by_open_mpi():
        pytest.skip("other launchers pass signals on, and wait for their ranks")
    (tmp_path / "own.py").write_text(OWN)
    process = launch(0, "-m", "mpitrain", "run", "-n", "2", *program.split())
    assert wait_until(lambda: any(path.read_text() for path in tmp_path.glob("runs/*/metrics.jsonl")))
    process.send_signal(ending)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 128 + ending, out + err
    assert re.search(r"mpitrain: saved at step \d+", out + err)
    assert "non-zero status" not in out + err
    assert any(tmp_path.glob("runs/*/checkpoints/*/manifest.json"))


SAVES = """
import os, signal, sys, time
from mpi4py import MPI

def save(number, frame):
    open(f"saved{MPI.COMM_WORLD.rank}", "w").write("all")
    sys.exit()
signal.signal(signal.Signals[sys.argv[1]], save)
open(f"ready{MPI.COMM_WORLD.rank}", "w").close()
while True:
    time.sleep(0.02)
"""


@pytest.mark.parametrize(
    ("ending", "own"),
    [(signal.SIGTERM, "SIGTERM"), (signal.SIGINT, "SIGTERM"), (signal.SIGINT, "SIGINT"), (signal.SIGUSR1, "SIGTERM")],
)
def test_a_program_that_saves_itself_on_a_signal_does_so(launch, tmp_path, ending, own):
    if not by_open_mpi():
        pytest.skip("other launchers pass signals on")
    (tmp_path / "saves.py").write_text(SAVES)
    process = launch(0, "-m", "mpitrain", "run", "-n", "2", "saves.py", own)
    assert wait_until(lambda: len([*tmp_path.glob("ready*")]) == 2)
    process.send_signal(ending)
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == (130 if ending == signal.SIGINT else 143) and "exit code 0 does not say" in err, err
    assert [(tmp_path / f"saved{rank}").read_text() for rank in range(2)] == ["all"] * 2


ASYNCIO = """
import asyncio, os, signal

async def main():
    asked = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asked.set)
    os.kill(os.getpid(), signal.SIGUSR1)  # as `mpitrain run` does
    await asked.wait()
    print("saved")
asyncio.run(main())
"""


def test_an_event_loop_hears_that_it_is_asked_to_end(launch, tmp_path):
    (tmp_path / "loop.py").write_text(ASYNCIO)
    process = launch(1, "-m", "mpitrain", "exec", "loop.py")
    assert (process.communicate(timeout=LIMIT)[0], process.returncode) == ("saved\n", 143)


SLOW = """
import os, signal, sys, time
from mpitrain.cli import main
from mpitrain.training.trainer import Trainer

evaluate = Trainer.evaluate
def slow(self):
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(7 * (self.world.rank == 0))
    return evaluate(self)
Trainer.evaluate = slow
main(["--batch", "500", "--hidden", "8", "--progress", "plain"])
"""


@pytest.mark.any_library
def test_a_run_saves_itself_though_one_rank_is_slow(launch, tmp_path):
    """The others wait for it inside the MPI library, where no handler runs, for longer than Ctrl-C would grant them."""
    (tmp_path / "slow.py").write_text(SLOW)
    out, err = launch(2, "slow.py").communicate(timeout=LIMIT)
    assert re.search(r"mpitrain: saved at step \d+; continue with --resume", out + err)


@pytest.mark.parametrize(
    "ending", [signal.SIGUSR1, signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.any_library)]
)
def test_a_job_that_is_told_to_end_saves_itself_and_is_found_again(launch, tmp_path, ending):
    """Before its first epoch is over."""
    options = ("-m", "mpitrain", "--global-batch", 1, "--hidden", 8, "--progress", "plain", "--folder", "runs/it")
    with patient_launcher(tmp_path) as variables:
        process = launch(2, *map(str, options), **variables)
        assert wait_until(lambda: any(len(path.read_text()) > 999 for path in tmp_path.glob("runs/*/metrics.jsonl")))
        process.send_signal(ending)
        said = read_until(process.stderr, "continue with --resume")
    said += process.communicate(timeout=LIMIT)[1]
    (run,) = runs_of(tmp_path)
    told = re.search(rf"mpitrain: saved at step (\d+); continue with --resume runs/{run.name}\n", said)
    assert told is not None, said
    assert (process.returncode == 75) == (ending == signal.SIGUSR1)
    out, err = launch(3, *map(str, options), "--steps", str(int(told[1]) + 1)).communicate(timeout=LIMIT)
    assert f"runs/{run.name} continues at step {told[1]} of {int(told[1]) + 1}\n" in out + err
    assert runs_of(tmp_path) == [run]


def test_run_passes_on_what_is_for_python(launch, tmp_path):
    """The line is one write: with -u, the pieces of two ranks' `print` may mix."""
    (tmp_path / "program.py").write_text("import sys\nsys.stdout.write(f'{sys.flags.optimize} {sys.argv}\\n')\n")
    process = launch(0, "-m", "mpitrain", "run", "-n", "2", "python", "-u", "-O", "program.py", "-x")
    assert process.communicate(timeout=LIMIT)[0].splitlines() == ["1 ['program.py', '-x']"] * 2
    process = launch(0, "-m", "mpitrain", "run", "-n", "2", "python", "-c", "1")
    assert (
        process.communicate(timeout=LIMIT)[1] == "mpitrain: python: expected a program in a file, or -m and a module\n"
    )


def test_a_python_that_was_built_for_an_old_linux(launch, tmp_path):
    """As conda-forge's, which lacks some of the system's calls."""
    (tmp_path / "sitecustomize.py").write_text("import os\ndel os.memfd_create, os.pidfd_open\n")
    process = launch(2, "-m", "mpitrain", "--steps", "1", "--hidden", "8", PYTHONPATH=str(tmp_path))
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 0 and "│ engine            │ shared" in out, out + err
