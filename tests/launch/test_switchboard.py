"""The lifelines between `mpitrain run` and its ranks, on real sockets of the loopback address."""

import os
import resource
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest
from deadlines import LIMIT

from mpitrain.launch import slurm, supervisor
from mpitrain.launch.handshake import Address, connect
from mpitrain.launch.hosts import Host
from mpitrain.launch.logins import Logins
from mpitrain.launch.roll import Expected, Roll
from mpitrain.launch.supervisor import Switchboard

HERE = "127.0.0.1"


def say_hello(variable, rank):
    """Return the connection of a rank to the board with this variable."""
    _, key, _, port, identity, *addresses = variable.split(",")
    line = connect(Address("", int(port), addresses, identity), key, LIMIT)
    line.sendall(f"hello {rank} a 1\n".encode())
    return line


def joined(board, rank):
    """Do the same, and serve the board until its roll has the rank."""
    with ThreadPoolExecutor() as threads:
        call = threads.submit(say_hello, board.variable, rank)
        while rank not in board.roll.members and not (call.done() and call.exception()):
            board.listener.serve(0.01)
        return call.result()


def test_all_addresses_of_an_interface_are_offered():
    added = ("192.0.2.1/24", "198.51.100.1/24", "169.254.0.1/16")
    private = ["unshare", "--map-root-user", "--net", "sh", "-c"]
    setup = " && ".join(["ip link set lo up", *(f"ip address add {address} dev lo" for address in added)])
    if subprocess.run([*private, setup], capture_output=True).returncode:
        pytest.skip("needs namespaces and iproute2")
    ask = f'{setup} && "$0" -c "from mpitrain.launch.listener import own_addresses; print(*own_addresses())"'
    offered = subprocess.check_output([*private, ask, sys.executable], text=True).split()
    assert sorted(offered) == sorted(address.partition("/")[0] for address in added)


SERVING = """
import resource, select, sys
from mpitrain.launch.roll import Expected, Roll
from mpitrain.launch.supervisor import Switchboard

resource.setrlimit(resource.RLIMIT_NOFILE, (40, int(sys.argv[1])))
board = Switchboard(roll := Roll(Expected(60)), other_hosts=False)
print(board.variable, flush=True)
wakeups = 0
while not select.select([0], [], [], 0)[0]:
    board.listen()
    wakeups += 1
while board.selector.select(0):  # the last hello, which was sent before that line
    board.listener.serve(0)
for rank in roll.members:
    for line in ("exit 0", "ended"):
        roll.hear(rank, line)
print(len(roll.members), wakeups, roll.conclude(0).code)
"""


@pytest.mark.thorough
@pytest.mark.parametrize(("hard", "watched"), [(100, 60), (40, 16)])
def test_more_ranks_than_files(hard, watched):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", SERVING, str(hard)], text=True, **pipes) as run, ExitStack() as ranks:
        variable = run.stdout.readline().strip()
        for rank in range(60):
            with suppress(ConnectionError):
                ranks.enter_context(say_hello(variable, rank))
        out, err = run.communicate("\n", timeout=LIMIT)
    members, wakeups, code = map(int, out.split())
    assert (members, code) == (watched, 0) and wakeups < 5 * 60
    assert err == (watched < 60) * (
        "mpitrain: `run` may open 40 files (ulimit -Hn), so it watches only 16 of 60 ranks; the job goes on, but only "
        "the launcher can notice a loss of the others\n"
    )


FILE_LIMIT = (
    "import resource, mpitrain\nmpitrain.init().barrier()\nprint(resource.getrlimit(resource.RLIMIT_NOFILE)[0])"
)


@pytest.mark.jobs
@pytest.mark.parametrize(
    "spare",
    [pytest.param(0, marks=pytest.mark.any_library), 198, 1 << 30],
    ids=["soft limit", "hard limit", "no room at all"],
)
def test_a_job_near_the_limit_of_files_ends_well_and_its_ranks_keep_the_limit(tmp_path, spare):
    """`run` is made to keep most of its files for itself, since launchers need several for each rank."""
    (tmp_path / "limit.py").write_text(FILE_LIMIT)
    run = f"from mpitrain import cli; import mpitrain.launch.listener as s; s.SPARE_FILES = {spare or 150}; cli.main()"
    done = subprocess.run(
        [sys.executable, "-c", run, "run", "-n", "3", "limit.py"], cwd=tmp_path, capture_output=True, text=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (150, 200)), timeout=LIMIT, input="",
        env=os.environ,  # without what Open MPI 4 has set behind Python's back, if a test has started it here
    )  # fmt: skip
    assert done.returncode == 0 and done.stdout.count("150") == 3, done.stderr
    assert ("watches only" in done.stderr) == bool(spare), done.stderr


@pytest.mark.parametrize(("state", "lost"), [("SUSPENDED", False), ("RUNNING", True)])
def test_the_silence_of_a_suspended_job_does_not_count(monkeypatch, state, lost):
    asked, clock = [], iter(range(0, 10000, 2))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm, "answer", lambda *command: asked.append(command) or (0, f"8 SUSPENDED\n7 {state}\n"))
    monkeypatch.setattr(supervisor, "time", type("Clock", (), {"monotonic": lambda: next(clock)}))
    board = Switchboard(roll := Roll(Expected(1, scheduler="srun", silence=40)), other_hosts=False)
    with closing(board), joined(board, 0):
        while roll.now < 100:
            board.listen()
    assert (roll.verdict is not None) == lost and 0 < len(asked) < 20


def test_sigterm_is_passed_on_only_after_the_half_second_that_open_mpi_leaves_its_ranks(monkeypatch):
    """Its launcher may have got the signal, too. Another one would cut that time short."""
    events = []
    monkeypatch.setattr(supervisor, "time", SimpleNamespace(monotonic=float, sleep=events.append))
    launcher = SimpleNamespace(returncode=None, send_signal=events.append)
    supervisor.Relay()._hear(signal.SIGTERM, launcher, "save")
    pause, number = events
    assert pause > 0.5 and number == signal.SIGUSR1


SSH = """#!/bin/sh
touch "$0.$1"
ls "$0".* | wc -l >> "${0%/*}/running"
sleep 0.05
rm "$0.$1"
echo '{"hostname": "'$1'", "reaches run": true}'
"""


def test_only_so_many_logins_run_at_a_time(tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setattr("mpitrain.launch.logins.PROBE", """print('{"hostname": "a", "reaches run": true}')""")
    monkeypatch.setattr("mpitrain.launch.logins.LOGINS", 3)
    names = [f"n{number}" for number in range(12)]
    with closing(Logins(str(tmp_path / "ssh"))) as logins:
        logins.check(names)
    assert [logins.known[name].hostname for name in names] == names
    assert max(map(int, (tmp_path / "running").read_text().split())) <= 3


def test_a_host_that_never_starts_is_lost_though_strangers_once_took_all_files(monkeypatch):
    roll = Roll(Expected(4, [Host("a", 2), Host("b", 2)], {"a": "a", "b": "b"}))
    with closing(Switchboard(roll, other_hosts=False)) as board, ExitStack() as lines:
        monkeypatch.setattr(board.listener, "_most_strangers", lambda: 3)
        strangers = [socket.create_connection((HERE, board.listener.address.port)) for _ in range(4)]
        while not board.listener.was_full:
            board.listener.serve(0.1)
        for stranger in strangers:
            stranger.close()
        for rank in (0, 1):
            lines.enter_context(joined(board, rank))
        for _ in range(600):
            roll.tick()
            roll.hear(0, "here")
        assert "host b was lost" in str(roll.verdict)
