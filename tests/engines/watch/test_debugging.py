"""`breakpoint()` on any rank, and uncaught errors, as a user sees them."""

import fcntl
import os
import pty
import re
import select
import subprocess
import sys
import termios
import time

import pytest
from deadlines import LIMIT
from failing_hosts import SETTINGS, SSH, has_namespaces

pytestmark = pytest.mark.jobs

STOPS = """
import sys, mpitrain
with mpitrain.init() as world:
    value = 41000 + world.rank
    for _ in range(int(sys.argv[2])):
        if str(world.rank) in sys.argv[1]:
            breakpoint()
        world.barrier()
    print("ended")
"""

WAYS = {
    "mpirun": (3, "job.py"),
    "run": (0, "-m", "mpitrain", "run", "-n", "3", "job.py"),
    "survive": (0, "-m", "mpitrain", "run", "--survive", "-n", "3", "job.py"),
    "virtual": (0, "-m", "mpitrain", "exec", "--virtual", "3", "job.py"),
}


class Terminal:
    """A pseudo-terminal with a command in it."""

    def __init__(self, command, folder, first=None):
        self.fd, own = pty.openpty()
        self.process = subprocess.Popen(
            command, cwd=folder, stdin=own, stdout=own, stderr=own, start_new_session=True, preexec_fn=first
        )
        os.close(own)
        self.seen, self._read = "", 0

    def expect(self, pattern):
        while not (found := re.compile(pattern).search(self.seen, self._read)):
            assert select.select([self.fd], [], [], LIMIT)[0], self.seen
            try:
                self.seen += os.read(self.fd, 4096).decode()
            except OSError:
                pytest.fail(f"it ended without {pattern}:\n{self.seen}")
        self._read = found.end()
        return found

    def type(self, line):
        os.write(self.fd, f"{line}\n".encode())

    def close(self):
        self.process.terminate()
        self.process.wait(LIMIT)
        os.close(self.fd)


@pytest.fixture
def terminal(tmp_path):
    opened = []
    yield lambda *words: opened.append(Terminal([sys.executable, *words], tmp_path)) or opened[-1]
    for one in opened:
        one.close()


@pytest.mark.parametrize("way", ["run", "survive", "virtual"])
def test_ranks_take_turns_in_a_terminal_and_nothing_stalls(terminal, tmp_path, way):
    (tmp_path / "job.py").write_text(STOPS.replace("init()", "init(stall_warn=1, stall_abort=2)"))
    screen, seen = terminal(*WAYS[way][1:], "12", "1"), set()
    for pause in 4, 0:
        rank = screen.expect(r"\(Pdb rank (\d)\)")[1]
        time.sleep(pause)  # beyond both limits for stalls
        screen.type("p value")
        seen.add(screen.expect(rf"(4100{rank})\s+\(Pdb rank {rank}\)")[1])
        screen.type("c")
    screen.expect(r"(?s)ended.*ended.*ended")
    assert screen.process.wait(LIMIT) == 0 and seen == {"41001", "41002"} and "mpitrain:" not in screen.seen


@pytest.mark.skipif(not has_namespaces(), reason="needs namespaces")
def test_a_rank_on_another_host_gets_the_terminal(terminal, tmp_path, monkeypatch):
    (tmp_path / "job.py").write_text(STOPS)
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    for name, value in (SETTINGS | {"TEMPORARY": str(tmp_path), "OMPI_MCA_btl_tcp_if_include": "lo"}).items():
        monkeypatch.setenv(name, value)
    hosts = "--ssh", str(tmp_path / "ssh"), "--hosts", "127.0.0.2,127.0.0.3"
    screen = terminal("-m", "mpitrain", "run", *hosts, "job.py", "1", "1")
    screen.expect(r"\(Pdb rank 1\)")
    screen.type("p value, __import__('socket').gethostname()")
    screen.expect(r"\(41001, 'h3'\)")
    screen.type("c")
    screen.expect(r"(?s)ended.*ended")
    assert screen.process.wait(LIMIT) == 0


def test_a_step_over_a_collective_lets_the_next_rank_have_its_turn(terminal, tmp_path):
    (tmp_path / "job.py").write_text(STOPS)
    screen = terminal(*WAYS["run"][1:], "02", "1")
    first = screen.expect(r"\(Pdb rank (\d)\)")[1]
    screen.type("n")
    screen.expect(rf"\(Pdb rank {2 - int(first)}\)")
    screen.type("c")
    screen.expect(rf"\(Pdb rank {first}\)")
    screen.type("q")
    screen.expect(f"rank {first} of 3 has quit the debugger")
    assert screen.process.wait(LIMIT) == 1 and "Traceback" not in screen.seen


@pytest.mark.parametrize("way", ["mpirun", "run", "virtual"])
def test_commands_may_come_from_a_pipe_and_without_input_one_line_is_printed(launch, tmp_path, way):
    (tmp_path / "job.py").write_text(STOPS)
    job = launch(*WAYS[way], "2", "1", stdin=subprocess.PIPE)
    out, err = job.communicate("p value\nc\n", timeout=LIMIT)
    assert job.returncode == 0 and "41002" in out and out.count("ended") == 3, err
    job = launch(*WAYS[way], "012", "5")
    out, err = job.communicate(timeout=LIMIT)
    assert (job.returncode, out) == (0, "ended\n" * 3)
    assert re.fullmatch(r"mpitrain: rank \d: the breakpoint at job.py:7 is skipped, since the job has no input\n", err)


def test_commands_that_the_program_has_read_ahead_reach_the_debugger(launch, tmp_path):
    (tmp_path / "job.py").write_text("import mpitrain\nmpitrain.init()\nname = input()\nbreakpoint()\nprint('ended')")
    out, _ = launch(0, "job.py", stdin=subprocess.PIPE).communicate("bob\np name * 2\nc\n", timeout=LIMIT)
    assert "'bobbob'" in out and "ended" in out


def test_a_forked_worker_says_that_it_skips_its_breakpoint(launch, tmp_path):
    worker = "multiprocessing.get_context('fork').Process(target=lambda: breakpoint())"
    program = f"import mpitrain, multiprocessing\nmpitrain.init()\n(worker := {worker}).start()\nworker.join()"
    (tmp_path / "job.py").write_text(program)
    assert "job.py:3 is skipped in a worker process" in launch(0, "job.py").communicate(timeout=LIMIT)[1]


def test_a_bare_mpirun_in_a_terminal_warns_of_the_end_of_input(tmp_path):
    (tmp_path / "job.py").write_text(STOPS)
    mpirun = os.path.join(os.path.dirname(sys.executable), "mpirun")
    if not os.path.exists(os.path.join(os.path.dirname(mpirun), "prterun")):
        pytest.skip("needs Open MPI 5 in this environment")
    screen = Terminal(
        [mpirun, "--allow-run-as-root", "-n", "2", sys.executable, "job.py", "1", "1"],
        tmp_path,
        lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    try:
        screen.expect(r"(?s)After Ctrl-D, mpirun passes on no input.*\(Pdb rank 1\)")
        screen.type("c")
        assert screen.process.wait(LIMIT) == 0
    finally:
        screen.close()


FAILS = """
import sys, numpy as np, mpitrain
from mpitrain import data, models, nn

class Net(nn.Module):
    def __init__(self):
        self.head = nn.Linear(2, 2)

    def __call__(self, x):
        if self.training:
            np.asarray(x + self.head(x)) if sys.argv[1] == "refused" else {}[world.rank]
        return self.head(x)

world, points = mpitrain.init(), np.ones((8, 2), np.float32)
samples = data.Features("ones", 2, points, np.arange(8) % 2, points, np.arange(8) % 2)
mpitrain.fit(mpitrain.Trainer(world, Net(), models.CLASSES, samples, lr=0.1, global_batch=8), "run")
"""


@pytest.mark.parametrize("ranks", [0, 5])
def test_an_error_of_all_ranks_is_printed_once_and_without_our_frames(launch, tmp_path, ranks):
    (tmp_path / "job.py").write_text(FAILS)
    job = launch(ranks, "job.py", "bug")
    err = job.communicate(timeout=LIMIT)[1]
    assert job.returncode == 1 and err.count("KeyError") == 1 and " frames in mpitrain]" in err
    assert re.findall(r'File ".*/(.*)", line (\d+)', err) == [("job.py", "16"), ("job.py", "11")]


def test_a_refusal_takes_three_lines_without_a_launcher(launch, tmp_path):
    (tmp_path / "job.py").write_text(FAILS)
    job = launch(0, "job.py", "refused")
    first, *others = job.communicate(timeout=LIMIT)[1].splitlines()
    assert job.returncode == 2 and re.match(r"mpitrain: .*job.py:11: np.asarray\(x\)", first)
    assert [re.match(r"  at .*job.py:(\d+): ", line)[1] for line in others] == ["11", "16"]
