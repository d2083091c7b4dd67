"""The parts of `run --survive` that need no launcher: keepers, the hub, the pool of hosts, and the lock of a folder."""

import os
import signal
import socket
import subprocess
import sys
import zlib
from contextlib import ExitStack, closing

import numpy as np
import pytest
from deadlines import LIMIT, wait_until
from python_steps import steps_of_python

from mpitrain.launch.attempt import Attempt
from mpitrain.launch.handshake import Address
from mpitrain.launch.hosts import hosts_of
from mpitrain.launch.survive.hub import Hub, neighbours
from mpitrain.launch.survive.keeper import Keeper, KeeperConnection, Name
from mpitrain.launch.survive.pool import HostPool
from mpitrain.training.survive.snapshots import homes_of


@pytest.fixture
def keepers():
    """Two keepers, and a connection to each."""
    with ExitStack() as stack:
        both = [stack.enter_context(closing(Keeper("key", other_hosts=False))) for _ in range(2)]
        yield both, [stack.enter_context(closing(KeeperConnection.to(one.address, "key"))) for one in both]


def put(connection, snapshot, content, attempt=1, kept="", copy_to=None, run="run"):
    connection.start_put(Name(run, snapshot, "0"), len(content), [content[:3], content[3:]], attempt, kept, copy_to)
    return connection.finish_put()[0]


@pytest.mark.parametrize("count", [0, 1, 7, 1_000_003])
def test_both_keepers_serve_any_range_of_a_file(keepers, count):
    (_, other), connections = keepers
    content, name = np.random.default_rng(count).bytes(count), Name("run", "a", "0")
    assert (checksum := put(connections[0], "a", content, copy_to=other.address)) == zlib.crc32(content)
    for connection in connections:
        assert connection.get(name, checksum=checksum) == content
        assert connection.get(name, count // 3, count + 9) == content[count // 3 :]
        assert connection.get(name, checksum=checksum ^ 1) is None


def test_a_keeper_holds_two_snapshots_of_each_run(keepers):
    connection = keepers[1][0]
    put(connection, "a", b"of another", run="other")
    for snapshot, kept in ("a", ""), ("b", "a"), ("c", "a"), ("d", "c"):
        put(connection, snapshot, b"bytes", kept=kept)
    assert [one for one in "abcd" if connection.get(Name("run", one, "0"))] == ["c", "d"]
    assert connection.get(Name("other", "a", "0")) == b"of another"


def test_ranks_of_an_earlier_attempt_change_nothing(keepers):
    (keeper, _), (connection, _) = keepers
    put(connection, "new", b"bytes", attempt=2)
    with closing(KeeperConnection.to(keeper.address, "key")) as late, pytest.raises(OSError):
        put(late, "old", b"bytes", attempt=1)
    assert connection.get(Name("run", "new", "0")) == b"bytes" and connection.get(Name("run", "old", "0")) is None


def test_a_copy_that_does_not_arrive_is_reported(keepers):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        gone = Address("b", unused.getsockname()[1], ["127.0.0.1"])
    with pytest.raises(OSError, match="no copy for host b: host b does not answer at TCP port"):
        put(keepers[1][0], "a", b"bytes", copy_to=gone)


@pytest.mark.parametrize("fault", [None, signal.SIGKILL, signal.SIGSTOP])
def test_the_hub_knows_whether_a_keeper_lives_and_ends_it(fault):
    with closing(Hub("key", other_hosts=False)) as hub:
        variables, here = Attempt("job", 1, 1, "key", hub.address, 30, True).variables, socket.gethostname()
        keeper = subprocess.Popen(
            [sys.executable, "-m", "mpitrain.launch.survive.host_keeper"], env=os.environ | variables
        )
        try:
            assert wait_until(lambda: here in hub)
            if fault:
                keeper.send_signal(fault)
                os.waitid(os.P_PID, keeper.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
            answers = hub.roll_call(0.2 if fault == signal.SIGSTOP else LIMIT)
            assert answers == ([here] * (fault == signal.SIGKILL), [here] * (fault == signal.SIGSTOP))
        finally:
            keeper.send_signal(signal.SIGCONT)
        assert fault == signal.SIGKILL or wait_until(lambda: here in hub)  # one that was silent joins again
    assert keeper.wait(LIMIT) == (-signal.SIGKILL if fault == signal.SIGKILL else 0)


@pytest.mark.parametrize("hosts", [1, 2, 3, 5, 8])
def test_each_host_keeps_its_own_files_and_those_of_one_other(hosts):
    known = [(Address(f"h{number}", 0, []), number < hosts) for number in range(hosts + (hosts > 1))]
    homes = homes_of([f"h{rank // 2}" for rank in range(2 * hosts)], known)
    assert [own for own, _ in homes] == [rank // 2 for rank in range(2 * hosts)]
    assert sorted(other for _, other in homes[::2]) == list(range(hosts))
    assert hosts == 1 or all(own != other for own, other in homes)


def test_the_work_for_a_restart_grows_with_the_hosts_and_no_faster():
    def steps(count):
        pool = HostPool(
            hosts_of(",".join(f"h{number}:8" for number in range(count))), (), lambda ranks: ranks % 16 == 0
        )
        known = [(Address(name, 0, []), True) for name in pool.ready]
        names = [name for name in pool.ready for _ in range(8)]
        return steps_of_python(lambda: (pool.lose("h1"), pool.chosen(), homes_of(names, known)))

    assert steps(4096) < 9 * steps(512) < 81 * steps(64)


@pytest.mark.parametrize(
    ("multiple", "script", "chosen"),
    [
        (1, "", "a:2,b:2,c:2"),
        (1, "lose b", "a:2,c:2,e:1,f:1"),
        (1, "lose b, lose a, lose c", "e:1,f:4"),
        (2, "lose b, lose a, lose c", "e:1,f:3"),
        (6, "lose b, lose a, lose c", ""),
        (1, "lose b, take_back b", "a:2,c:2,e:1,f:1"),
        (1, "lose f, lose b, take_back b", "a:2,c:2,e:1,b:1"),
        (1, "lose f, lose b, take_back b, lose b, take_back b", "a:2,c:2,e:1"),
        (1, "lose f, lose b, take_back b, confirm b, lose b, take_back b", "a:2,c:2,e:1,b:1"),
        (1, "lose f, leave_out a, take_back a", "b:2,c:2,e:1"),
        (1, "move a", "b:2,c:2,e:1,f:1"),
    ],
)
def test_which_hosts_get_ranks(multiple, script, chosen):
    pool = HostPool(hosts_of("a:2,b:2,c:2"), hosts_of("e,f:4"), lambda ranks: ranks % multiple == 0)
    for verb, name in map(str.split, filter(None, script.split(", "))):
        getattr(pool, verb)(hosts_of(name) if verb == "confirm" else name)
    assert pool.chosen() == (hosts_of(chosen) if chosen else ()) and pool.least == multiple


WRITER = """
import sys
from pathlib import Path
from mpitrain.training.store.folder_lock import watch_lock
from mpitrain.training.store.run_folder import RunFolder

folder = RunFolder.at(Path("run"))
watch_lock(folder.path)
print("locked", flush=True)
folder.write_summary({"by": sys.stdin.readline().strip()})
folder.close()
"""


@pytest.mark.thorough
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_later_attempt_takes_the_folder_and_the_earlier_one_writes_no_more(tmp_path, has_ended):
    def start(job, number):
        variables = Attempt(job, number, 1, "key", Address("", 0, []), 30, True).variables
        process = subprocess.Popen(
            [sys.executable, "-c", WRITER], env=os.environ | variables, cwd=tmp_path, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        process.stdout.readline()
        return process

    first, second, stranger = start("job", 1), start("job", 2), start("other", 3)
    assert "run is still running" in stranger.communicate("stranger")[1]
    for process in (second, first) if has_ended else (first, second):
        process.communicate("first" if process is first else "second")
    assert (first.returncode, second.returncode) == (-signal.SIGKILL, 0)
    assert os.listdir(tmp_path / "run") == ["summary.json"] and "second" in (tmp_path / "run/summary.json").read_text()


@pytest.mark.parametrize("hosts", [1, 2, 3, 5, 8, 17, 101, 4096])
def test_the_links_of_rings_and_of_recursive_doubling_are_watched(hosts):
    for place in {0, hosts // 3, hosts - 1}:
        watched = neighbours(place, hosts)
        used = set(range(hosts)) if hosts <= 17 else {(place + 1) % hosts, *(place ^ 1 << bit for bit in range(12))}
        assert used & set(range(hosts)) - {place} <= watched and len(watched) <= 2 * (4 + hosts.bit_length())
        assert all(place in neighbours(other, hosts) for other in watched)
