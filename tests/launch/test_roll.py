"""What `mpitrain run` concludes from the lines of its ranks: every case as data, no launcher needed."""

import signal
from signal import SIGHUP, SIGINT, SIGTERM, SIGUSR1
from types import SimpleNamespace

import pytest
from python_steps import steps_of_python

from mpitrain.launch import supervisor
from mpitrain.launch.hosts import Host, hosts_of
from mpitrain.launch.roll import Cause, Expected, Node, Roll

THREE = Expected(3, hosts_of("a,b,c"), {"a": "a", "b": "b.site", "c": "c"})
KILLED = "host b was lost, with rank 1: its processes were killed"


def roll_of(expected, hostnames=("a", "b.site", "c")):
    """Return a roll whose ranks have said hello from these hosts. The launcher runs on a."""
    roll = Roll(expected)
    roll.launcher = Node("a", 1)
    for rank, hostname in enumerate(hostnames):
        roll.join(rank, Node(hostname, 1))
    return roll


def play(roll, script):
    """`01 exit 0` is a line of ranks 0 and 1; in `02 answer 9` they answer for 9 seconds."""
    for ranks, _, line in (step.partition(" ") for step in script.split(", ")):
        seconds = int(line.split()[1]) if line.startswith("answer") else 0
        for _ in range(seconds or 1):
            for rank in ranks:
                roll.hear(int(rank), "here" if seconds else line)
            if seconds:
                roll.tick()


@pytest.mark.parametrize(
    ("options", "script", "launcher", "code", "line"),
    [
        ({}, "012 exit 0, 012 ended", 0, 0, ""),
        ({}, "012 exit 0, 012 dropped", None, 0, ""),
        ({}, "012 finalized, 012 ended", 0, 0, ""),
        ({}, "012 finalized, 012 ended", None, 1, "the launcher has ended before the end of ranks 0-2"),
        ({}, "012 finalized, 02 exit 0, 1 swept", 0, 69, KILLED),
        ({}, "02 exit 0, 1 exit 3", 0, 3, ""),
        ({}, "012 saved, 012 exit 0", 0, 75, ""),
        ({}, "0 saved, 0 finalized, 0 exit 0, 012 ended", 1, 75, ""),
        ({}, "0 saved, 102 ended", 1, 1, ""),
        ({}, "102 ended", 137, 137, "a rank was killed on host b"),
        ({}, "012 ended", 0, 1, "the launcher has ended before the end of ranks 0-2"),
        ({}, "012 swept", 7, 7, ""),
        ({}, "12 dropped, 0 ended", 0, 69, KILLED),
        ({}, "12 orphaned", 0, 69, "host b was lost, with rank 1: the launcher's daemon there has ended"),
        ({}, "02 answer 30, 012 answer 1, 012 exit 0", 0, 0, ""),
        ({}, "02 answer 31", None, 69, "host b was lost, with rank 1: it has not answered for 30 s"),
        ({}, "0 ended, 2 answer 6", None, 69, "host b was lost, with rank 1: it has not answered for 5 s"),
        ({}, "0 ended, 12 answer 11", None, 1, "rank 0 on host a has died, so the job ends"),
        ({"scheduler": "srun"}, "120 dropped", 1, 1, ""),
        ({"scheduler": "srun"}, "1 dropped, 02 answer 11", None, 69, KILLED),
        ({"scheduler": "srun"}, "1 dropped, 02 ended", 14, 69, KILLED),
        ({"scheduler": "srun"}, "1 dropped, 0 exit 3, 02 ended", 3, 69, KILLED),
        ({"scheduler": "srun"}, "1 dropped, 0 ended, 2 dropped", 14, 14, ""),
        ({"scheduler": "srun"}, "02 ended, 1 dropped", 14, 14, ""),
        ({"scheduler": "srun"}, "012 finalized, 012 dropped", 0, 0, ""),
    ],
)
def test_outcome(options, script, launcher, code, line):
    roll = roll_of(THREE._replace(**options))
    play(roll, f"0 started, {script}")
    assert roll.conclude(launcher) == (code, line)


@pytest.mark.parametrize(
    ("script", "verdict"),
    [("1 failed, 1 exit 2", (2, "")), ("1 exit 2", None), ("0 started, 1 failed, 1 exit 2", None)],
)
def test_a_rank_may_ask_to_end_the_job_before_mpi_has_started(script, verdict):
    roll = roll_of(THREE._replace(scheduler="srun"))
    play(roll, script)
    assert roll.verdict == verdict


@pytest.mark.parametrize(
    ("script", "launcher", "failure"),
    [
        ("1 ended, 02 ended", 137, (Cause.DIED, "rank 1 on host b has died", ["b"])),
        ("1 ended, 2 orphaned, 0 ended", 137, (Cause.DIED, "rank 1 on host b has died", ["b"])),
        ("1 dropped, 02 ended", 0, (Cause.LOST, KILLED, ["b"])),
        ("0 failed, 1 dropped", 1, (Cause.LOST, KILLED, ["b"])),
        ("1 failed, 102 ended", 1, None),
        ("1 exit 2, 102 ended", 2, None),
        ("1 exit 0, 102 ended", 1, None),
        ("012 finalized, 012 exit 143, 012 ended", 143, (Cause.DIED, "the ranks have got SIGTERM", ())),
        ("2 still, 012 answer 60", None, (Cause.DIED, "rank 2 on host c has been frozen for 60 s", ["c"])),
        ("2 still, 012 answer 59, 2 moves, 2 still, 012 answer 59", None, None),
        ("1 broken here ECC, 1 failed, 2 dropped", 1, (Cause.BROKEN, "rank 1 on host b has failed: ECC", ["b"])),
        ("1 failed, 2 broken elsewhere NCCL, 012 ended", 1, None),
        ("2 wrong core 0,2 they differ", None, (Cause.WRONG_CORE, "they differ", ["a", "c"])),
    ],
)
def test_a_failure_of_the_machine_is_told_from_an_error_of_the_program(script, launcher, failure):
    roll = roll_of(THREE._replace(frozen=60))
    play(roll, f"0 started, 0 fit 1, {script}")
    roll.conclude(launcher)
    assert (roll.failure and roll.failure[:3]) == failure


@pytest.mark.parametrize(
    ("script", "verdict"),
    [
        ("0 started, 0 answer 99, 0 finalized, 0 exit 0", (0, "")),
        ("0 answer 31", (69, "one of the hosts b, c was lost: no rank has started there within 30 s")),
    ],
)
def test_ranks_that_never_call_count_only_if_another_has_met_them(script, verdict):
    roll = roll_of(THREE, ["a"])
    play(roll, script)
    assert roll.conclude(0) == verdict


@pytest.mark.parametrize("launcher", [0, 3, 75])
def test_hosts_that_cannot_call_are_left_to_the_launcher(launcher):
    roll = roll_of(THREE._replace(unwatched=["a", "b", "c"]), [])
    play(roll, " answer 99")
    assert roll.conclude(launcher) == (launcher, "")


def test_ranks_that_cannot_call_may_work_longer_than_the_others():
    roll = roll_of(THREE._replace(unwatched=["b", "c"]), ["a"])
    play(roll, "0 answer 99, 0 exit 0, 0 ended")
    assert not roll.is_over and roll.conclude(0) == (0, "")


def test_a_host_that_can_call_has_to():
    assert roll_of(THREE._replace(unwatched=["b", "c"]), []).conclude(0).code == 69


@pytest.mark.parametrize(
    ("scheduler", "outside", "code"),
    [("srun", True, 0), ("slurm", True, 0), ("srun", False, 0), ("slurm", False, 1), ("", False, 1)],
)
def test_a_job_without_any_call_is_finished_only_if_its_ranks_may_have_run(scheduler, outside, code):
    lines = (
        "no rank has reached `mpitrain run`, so exit code 0 is only the word of the launcher",
        "the launcher has ended, but no rank has reported its start",
    )
    assert Roll(Expected(4, scheduler=scheduler, outside=outside)).conclude(0) == (code, lines[code])


@pytest.mark.parametrize(
    ("hosts", "found", "placed"),
    [
        ("a:2,b:2", "aabb", ""),
        ("b:1,a:3", "aaab", ""),
        ("a:1,b:1,a:1", "aab", ""),
        ("a:1,alias:1", "aa", ""),
        ("a:2,b:1", "xxy", ""),
        ("a:2,b:2", "aaaa", "4 on a"),
        ("a:1,b:3", "aaab", "3 on a, 1 on b"),
    ],
)
def test_placement(hosts, found, placed):
    verdict = roll_of(Expected(len(found), hosts_of(hosts), {"a": "a", "alias": "a", "b": "b"}), found).verdict
    start = f"--hosts {hosts}: the launcher has placed the ranks otherwise ({placed}); "
    assert verdict.code == 2 and verdict.line.startswith(start) if placed else verdict is None


def test_placement_of_so_many_ranks_on_each_node():
    assert roll_of(Expected(4, per_node=2), "abab").verdict is None
    assert roll_of(Expected(4, per_node=2), "aaab").verdict.line.startswith("--ranks-per-node 2: the launcher has ")


def large_roll(ranks, joined=None):
    """Return the roll of a job with 8 ranks on each host, of which so many have said hello."""
    hosts = [Host(f"n{number}", 8) for number in range(ranks // 8)]
    roll = Roll(Expected(ranks, hosts, {host.name: host.name for host in hosts}))
    for rank in range(ranks if joined is None else joined):
        roll.join(rank, Node(f"n{rank // 8}", 1))
    return roll


def test_a_second_and_the_loss_of_a_host_cost_the_same_in_a_larger_job():
    def costs(ranks):
        roll = large_roll(ranks, ranks - 1)
        second = steps_of_python(lambda: [roll.hear(rank, "here") for rank in roll.tick()] and roll.is_over)
        loss = steps_of_python(lambda: [roll.hear(rank, "dropped") for rank in range(8)])
        assert roll.verdict.line == "host n0 was lost, with ranks 0-7: its processes were killed"
        return second, loss

    assert costs(2048) == costs(8192) == costs(32768)


@pytest.mark.parametrize("script", ["dropped", "orphaned", "never"])
def test_the_end_of_all_ranks_costs_the_same_for_each(script):
    def cost(ranks):
        roll = large_roll(ranks, ranks - 8)
        ending = range(0 if script == "never" else ranks - 8)
        return steps_of_python(lambda: ([roll.hear(rank, script) for rank in ending], roll.conclude(1))) / ranks

    assert max(cost(256), cost(1024)) < 1.2 * cost(64)


@pytest.mark.thorough
@pytest.mark.parametrize(("ranks", "within"), [(8, 31), (2048, 31), (32768, 31 + 2 * 16)])
def test_hosts_answer_in_turns_and_a_silent_one_is_found(ranks, within):
    roll, silent = large_roll(ranks), range(ranks - 8, ranks)
    while roll.verdict is None:
        asked = roll.tick()
        assert len(asked) == min(ranks // 8, 256) and roll.now <= within
        for rank in set(asked) - set(silent):
            roll.hear(rank, "here")
    assert roll.verdict.line.startswith(
        f"host n{ranks // 8 - 1} was lost, with ranks {silent[0]}-{silent[-1]}: it has "
    )


def test_one_sentry_that_is_stopped_does_not_lose_its_host():
    roll = large_roll(8)
    for _ in range(99):
        for rank in set(roll.tick()) - {0}:
            roll.hear(rank, "here")
    assert roll.verdict is None


@pytest.mark.parametrize(("ranks", "seconds"), [(64, 50), (1024, 140), (32768, 670)])
def test_a_larger_job_may_take_longer_to_start(ranks, seconds):
    roll = large_roll(ranks, 0)
    while roll.verdict is None:
        roll.tick()
    assert roll.verdict.line.endswith(f"no rank has started there within {seconds} s")


def test_each_rank_that_starts_gives_the_others_more_time():
    roll = roll_of(THREE, ["a"])
    play(roll, "0 answer 29")
    roll.join(1, Node("b.site", 1))
    play(roll, "01 answer 29")
    assert roll.verdict is None


@pytest.mark.parametrize(
    ("arrivals", "passed_on"),
    [
        ({0: SIGTERM, 0.05: SIGTERM, 4: SIGHUP}, [SIGUSR1]),
        ({0: SIGHUP, 4: SIGTERM, 6: SIGTERM}, [SIGUSR1, SIGTERM]),
        ({0: SIGINT, 0.3: SIGINT}, [SIGUSR1, SIGTERM]),
        ({0: SIGTERM, 0.3: SIGINT}, [SIGUSR1, SIGTERM]),
    ],
)
def test_a_signal_that_is_repeated_soon_lets_the_ranks_save(monkeypatch, capsys, arrivals, passed_on):
    handlers, sent = {}, []
    monkeypatch.setattr(signal, "signal", handlers.__setitem__)
    monkeypatch.setattr(signal, "getsignal", lambda _: signal.SIG_DFL)
    supervisor.Relay().pass_on_to(SimpleNamespace(send_signal=sent.append, returncode=None), "save")
    for second, number in arrivals.items():
        monkeypatch.setattr(supervisor, "time", SimpleNamespace(monotonic=lambda now=second: now, sleep=float))
        handlers[number](number, None)
    monkeypatch.undo()
    told = "mpitrain: asked the ranks to save; Ctrl-C, or a signal after 5 s, ends them at once\n"
    assert (sent, capsys.readouterr().err) == (passed_on, told)
