"""What `run --survive` decides, on simulated hosts; its table of times; and which errors are a machine's."""

import errno
import math
import os

import pytest
from python_steps import steps_of_python
from simulated_job import Fault, History

from mpitrain.errors import UsageError
from mpitrain.launch.machine_faults import cause_of
from mpitrain.launch.times import ORDER, Times, check_scale

NEVER = math.inf


@pytest.mark.thorough(except_for=["0"])
@pytest.mark.parametrize("first", range(0, 3000, 300))
def test_seeded_histories_keep_the_four_rules_and_end(first):
    assert {History(seed).play().verdict.code for seed in range(first, first + 300)} >= {0, 1, 69, 130}


@pytest.mark.parametrize(
    ("faults", "multiple", "code", "starts", "line"),
    [
        ([("kill", 9, 290, "h1")], 3, 0, 2, "it waits up to 300 s"),
        ([("kill", 9, 320, "h1")], 3, 69, 1, "it waits up to 300 s"),
        ([("own link", 9, 200, "")], 3, 0, 2, "it goes on with 3 ranks"),
        ([("cut", 9, NEVER, "h0", "h1"), ("cut", 9, NEVER, "h0", "h2")], 1, 0, 2, "does without host h0 until"),
        ([("cut", 9, 200, "h0", "h1")], 3, 0, 2, "the link between the hosts h0 and h1 is cut"),
        ([("idle link", 9, NEVER, "h0", "h1")], 1, 0, 1, ""),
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


def raised_from(cause):
    error = KeyError("sample 7")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (OSError(errno.ESTALE, ""), "here"),
        (raised_from(OSError(errno.EIO, "")), "here"),
        (OSError(errno.EDQUOT, ""), "disk"),
        (UsageError(f"cannot read a: {os.strerror(errno.EIO)}; try again", agreed=True), "elsewhere"),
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
