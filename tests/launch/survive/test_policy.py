"""What `run --survive` decides, on simulated hosts; its table of times; and which errors are a machine's."""

import errno
import math
import os
from itertools import count

import pytest
from python_steps import steps_of_python
from simulated_job import Fault, History

from mpitrain import virtual
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.launch.machine_faults import cause_of
from mpitrain.launch.progress import JobProgress
from mpitrain.launch.survive import first_node
from mpitrain.launch.survive.events import Answered
from mpitrain.launch.times import ORDER, Times, check_scale

NEVER = math.inf
TWO_OUTAGES = [("disk", 9, 300, ""), ("crash", 12, 13, "h0"), ("disk", 345, 800, ""), ("crash", 346, 347, "h1")]


@pytest.mark.thorough(except_for=["from 0"])
@pytest.mark.parametrize("first", range(0, 3000, 300), ids="from {}".format)
def test_seeded_histories_keep_the_four_rules_and_end(first):
    assert {History(seed).play().verdict.code for seed in range(first, first + 300)} >= {0, 1, 69, 130}


def test_one_failure_of_the_same_rank_elsewhere_does_not_clear_a_host_for_good():
    assert History(14439).play().verdict.code == 0


@pytest.mark.parametrize(
    ("faults", "multiple", "code", "starts", "line"),
    [
        ([("kill", 9, 290, "h1")], 3, 0, 2, "it waits up to 300 s"),
        ([("kill", 9, 320, "h1")], 3, 69, 1, "it waits up to 300 s"),
        ([("own link", 9, 200, "")], 3, 0, 2, "it goes on with 3 ranks"),
        ([("cut", 9, NEVER, "h0", "h1"), ("cut", 9, NEVER, "h0", "h2")], 1, 0, 2, "does without host h0 until"),
        ([("cut", 9, 200, "h0", "h1")], 3, 0, 2, "the link between the hosts h0 and h1 is cut"),
        ([("idle link", 9, NEVER, "h0", "h1")], 1, 0, 1, ""),
        ([("idle link", 3, NEVER, "h0", "h1"), ("slow rank", 40, 400, "h2")], 3, 0, 1, ""),
        ([("crash", 9 + 12 * at, NEVER, f"h{at % 3}") for at in range(5)], 3, 0, 6, ""),
        (TWO_OUTAGES, 1, 0, 3, ""),
        ([("slow rank", 9, 5000, "h0")], 1, 0, 1, ""),
        ([("bad memory", 12, NEVER, "h2")], 1, 0, 4, "h2 is left out, since ranks have failed there 3 times"),
        ([("bad memory", 12, NEVER, "h2")], 3, 137, 3, ""),
        ([("lost gpu", 12, NEVER, "h2")], 1, 0, 4, "the ranks cannot begin since the error on host h2"),
        ([("disk", 9, 590, ""), ("crash", 12, 13, "h0")], 1, 0, 2, "waits up to 600 s for the disk"),
        ([("disk", 9, 620, ""), ("crash", 12, 13, "h0")], 1, 2, 1, "waits up to 600 s for the disk"),
    ],
)
def test_what_follows_on_three_hosts(faults, multiple, code, starts, line):
    history = History(0, 3, 0, [Fault(*one) for one in faults], "sound", multiple).play()
    assert (history.verdict.code, len(history.starts)) == (code, starts) and line in "".join(history.lines), str(
        history
    )


@pytest.mark.parametrize("hosts", [3, 5, 8])
def test_a_model_that_uses_the_rank_keeps_its_hosts_and_a_wrong_core_does_not(hosts):
    for seed in range(8):
        history = History(seed, hosts, seed % 2, [], "uses the rank", 1).play()
        is_beyond_proof = history.keeps_order and history.odd_rank == hosts - 1 and not seed % 2
        assert history.verdict.code == 0 and len(history.on) == hosts - is_beyond_proof, str(history)
        history = History(seed, hosts, seed % 2, [Fault("wrong core", 9, NEVER, "h1")], "sound", 1).play()
        assert history.verdict.code == 0 and "h1" not in history.on, str(history)


def test_a_job_waits_for_the_link_of_run_and_then_for_all_hosts():
    """Its own host would do, but the snapshot is with the others."""
    faults = [Fault("freeze", 9, 100 + number, f"h{number}") for number in (1, 2, 3)]
    history = History(0, 4, 0, faults, "sound", 1, home={"h0"}).play()
    assert "the link of this host may be cut" in history.lines[0] and history.starts[1] > 101 + Times().settle


def test_a_job_does_not_wait_for_a_node_that_slurm_has_taken_away():
    history = History(0, 3, 0, [Fault("kill", 9, NEVER, "h1")], "sound", 3)
    history.due[15].append(Answered("h1", "down", is_final=True))
    history._check = lambda: None
    assert history.play().verdict.code == 69 and history.now < 20


@pytest.mark.parametrize("keeps_order", [False, True])
def test_a_rank_that_leaks_memory_costs_no_host(keeps_order):
    class Leaking(History):
        def _step(self, *given):
            return super()._step(*given) if next(steps) % 6 else self.roll.hear(0, "ended") or 137

    steps, history = count(1), Leaking(0, 4, 0, [], "leaks", 1)
    history.keeps_order = keeps_order
    assert history.play().verdict.code == 0 and len(history.on) == 4 and len(history.starts) > 9


@pytest.mark.parametrize(
    ("first", "second", "counts"),
    [
        ("a5", "a6", True),
        ("a5", "a5", False),  # it clears its folder
        ("a5", "b9", False),  # a date in the name
        ("a5.", "b5.", False),  # the same, and it fails after the training
        ("a5.", "a5. b1", True),
        ("t9. a5", "u9. a5", False),  # a trial in a temporary folder comes first
        ("t9. a5", "u9. a6", True),
    ],
)
def test_what_counts_as_progress(first, second, counts):
    """`a5` opens folder a and keeps step 5; a full stop closes it."""
    runs = JobProgress()
    for attempt in (first, second):
        runs.begin_attempt()
        for folder, step, *closes in attempt.split():
            runs.note_opened(folder)
            runs.note_kept(folder, int(step))
            runs.open -= {folder} if closes else set()
    assert runs.has_progressed == counts


@pytest.mark.parametrize(
    ("facts", "commands"),
    [
        ("JobState=RUNNING Requeue=1 Restarts=0", [("scontrol", "requeue", "5_2")]),
        ("JobState=COMPLETING ExitCode=0:9 Requeue=1 Restarts=0", [("scontrol", "requeue", "5_2")]),
        ("JobState=RUNNING Requeue=0 Restarts=0", [("scancel", "5_2")]),
        ("JobState=RUNNING Requeue=1 Restarts=1", []),
        ("JobState=CANCELLED ExitCode=0:9 Requeue=1 Restarts=0", []),
        ("JobState=SUSPENDED Requeue=0 Restarts=0", []),
        ("JobState=RUNNING Requeue=0 Restarts=0 BatchFlag=0", []),
    ],
)
def test_what_a_guard_does_to_a_job_without_its_first_node(monkeypatch, facts, commands):
    asked = []
    monkeypatch.setattr(first_node, "answer", lambda *command: asked.append(command) or (0, facts))
    for name, value in {"JOB_ID": "5", "ARRAY_JOB_ID": "5", "ARRAY_TASK_ID": "2", "RESTART_COUNT": "0"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert first_node._requeue() and asked[1:] == commands


@pytest.mark.thorough
def test_an_outage_of_all_hosts_costs_the_same_for_each():
    def cost(hosts):
        return steps_of_python(History(0, hosts, 1, [Fault("own link", 9, 150, "")], "sound", 1).play) / hosts

    assert cost(1024) < 1.5 * cost(128)


@pytest.mark.parametrize(("longer", "shorter", "why"), ORDER)
def test_the_order_of_times(longer, shorter, why):
    assert getattr(Times(), longer) > sum(getattr(Times(), name) for name in shorter), why


@pytest.mark.parametrize("text", ["0", "-1", "nan", "inf", "half"])
def test_a_scale_that_cannot_be(monkeypatch, text):
    monkeypatch.setenv("MPITRAIN_TIME_SCALE", text)
    with pytest.raises(UsageError, match=f"MPITRAIN_TIME_SCALE={text}: expected a number above 0"):
        check_scale()


def on_another_rank(fault):
    """Return what rank 0 raises if rank 2 has met an error of the system, and has put it into words."""

    def read(rank):
        try:
            if rank == 2:
                raise fault
        except OSError:
            raise UsageError("it has failed") from None

    def program(world):
        try:
            agreed(world, lambda: read(world.rank))
        except UsageError as error:
            return error

    return virtual.run(program, 3).results[0]


def raised_from(cause, link="__cause__"):
    error = KeyError("sample 7")
    setattr(error, link, cause)
    return error


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (OSError(errno.ESTALE, ""), "here"),
        (raised_from(OSError(errno.EIO, "")), "here"),
        (raised_from(OSError(errno.ENOSPC, ""), "__context__"), ""),  # a bug in a handler
        (OSError("500000 requested and 282608 written"), "disk"),
        (OSError(errno.EROFS, ""), ""),
        (OSError(errno.EDQUOT, ""), "disk"),
        (on_another_rank(OSError(errno.EIO, "")), "elsewhere"),
        (on_another_rank(OSError(errno.EROFS, "")), "disk"),
        (on_another_rank(OSError(errno.EACCES, "")), ""),
        (UsageError(f"label {os.strerror(errno.EIO)!r} is unknown: {os.strerror(errno.EIO)}", agreed=True), ""),
        (RuntimeError("cudaErrorECCUncorrectable: uncorrectable ECC error encountered"), "here"),
        (RuntimeError("CUDA_ERROR_UNKNOWN: unknown error"), "here"),
        (RuntimeError("NCCL_ERROR_REMOTE_ERROR: remote process exited or there was a network error"), "elsewhere"),
        (RuntimeError("cudaErrorIllegalAddress: an illegal memory access was encountered"), ""),
        (RuntimeError("NCCL_ERROR_INVALID_USAGE: invalid usage"), ""),
        (ValueError("the label 'uncorrectable ECC error' is unknown"), ""),
        (FileNotFoundError(errno.ENOENT, ""), ""),
        (MemoryError(), ""),
    ],
)
def test_errors_that_only_a_machine_causes(error, cause):
    assert cause_of(error) == cause


@pytest.mark.parametrize(("mode", "cause"), [("Exclusive_Process", ""), ("Default", "here"), (None, "here")])
def test_a_busy_gpu_is_no_fault_of_its_machine_in_exclusive_mode(mode, cause, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    if mode:
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho {mode}\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
    assert cause_of(RuntimeError("cudaErrorDevicesUnavailable: CUDA-capable device(s) is/are busy")) == cause
