"""All times by which a job decides who is alive, in whole seconds, and which of them must exceed which.

`MPITRAIN_TIME_SCALE` multiplies all of them, for tests with real processes. Needs nothing but Python.
"""

import math
import os
from typing import NamedTuple

from mpitrain.errors import UsageError

SCALE, KILL_AFTER = "MPITRAIN_TIME_SCALE", "MPITRAIN_KILL_AFTER"


class Times(NamedTuple):
    """The table of times."""

    # Connections
    handshake: int = 10  # for a listener to prove the key, in a small job
    stranger: int = 60  # for a caller to prove it
    crowded_stranger: int = 3  # the same, while other callers wait for its place
    request: int = 120  # for the next bytes of a keeper's request or answer
    keepalive: int = 5  # between two probes that a kernel sends on an idle connection
    redial: int = 2  # between two calls over a link that is cut
    hub_retry: int = 600  # between two calls of a rank to a hub that has never answered
    login: int = 30  # for a host to answer by ssh or srun

    # One start of the ranks
    start: int = 30  # for the next rank of a small job to report
    silence: int = 30  # without an answer, until a host is lost or a link is cut
    silence_under_srun: int = 330  # the same without --survive; SLURM's default is 300, and it requeues the job
    ending: int = 5  # the same once a rank has failed
    frozen: int = 60  # without time on a CPU, until a rank is frozen
    stalled: int = 25  # in one call, until a rank says that it waits
    survey: int = 3  # for the watch of another rank to answer
    echo: int = 5  # after a signal, in which another one only repeats it
    rank_exit: int = 2  # for a rank or its daemon to end by itself
    launcher_exit: int = 3  # for each step of ending a launcher
    lingering: int = 15  # that a launcher may go on after its last rank
    grace: int = 20  # for the ranks to end after a signal, beyond what they have said that they need
    verdict: int = 30  # for `run` to kill ranks that have reported wrong numbers

    # Between two starts
    next_login: int = 3  # between two logins to a host that is away
    next_step: int = 60  # the same by srun, since SLURM limits the steps of a job
    wait_for_hosts: int = 300  # the default of --wait-for-hosts
    settle: int = 10  # after that wait, for further hosts and their keepers to come back
    cut_report: int = 15  # for which the report of a cut link holds
    disk: int = 600  # without a disk, until the job gives up
    disk_retry: int = 5  # between two tries to write
    last_save: int = 25  # for a save after a signal; SLURM's default is to kill after 30

    # The first node of a SLURM job
    heartbeat: int = 5  # between two signs of life from `run`
    first_node: int = 45  # without one, until the node is tried


ORDER = (
    ("stranger", ("handshake",), "a rank that still waits for its answer is not dropped"),
    ("request", ("silence", "keepalive"), "`run` finds a lost host before a snapshot fails over it"),
    ("login", ("handshake",), "a host behind a firewall has the time to say so"),
    ("silence", ("ending", "ending"), "a failure that follows another one is found sooner"),
    ("silence", ("stalled",), "ranks say that they wait before their link counts as cut"),
    ("frozen", ("silence",), "a frozen host is lost, and not taken for frozen ranks"),
    ("grace", ("echo", "ending"), "a second signal, and a rank that ends itself, come before the deadline"),
    ("launcher_exit", ("rank_exit",), "ranks remove their files before their launcher is killed"),
    ("verdict", ("launcher_exit", "ending"), "ranks that are about to be killed raise no error"),
    ("wait_for_hosts", ("next_step", "login"), "a host that is awaited is tried more than once"),
    ("settle", ("keepalive", "redial"), "keepers are back before ranks look for their snapshot"),
    ("cut_report", ("keepalive", "keepalive"), "a link stays cut from one report to the next"),
    ("last_save", ("launcher_exit", "launcher_exit", "ending"), "keepers outlive the ranks"),
    ("first_node", ("silence", "heartbeat"), "a job that can heal itself is not requeued first"),
)
"""Each time, those whose sum it must exceed, and what that ensures."""


def _factor() -> float:
    """Return the factor in the environment; 0 if it is no fit number."""
    try:
        factor = float(os.environ.get(SCALE) or 1)
    except ValueError:
        return 0
    return factor if 0 < factor <= 1000 else 0


def check_scale() -> None:
    """Raise `UsageError` if the environment has a factor or a time that cannot be used."""
    if not (os.environ.get(KILL_AFTER) or "0").isdecimal():
        raise UsageError(f"{KILL_AFTER}={os.environ[KILL_AFTER]}: expected whole seconds, such as 300")
    if not _factor():
        raise UsageError(f"{SCALE}={os.environ[SCALE]}: expected a number above 0, up to 1000, such as 0.5")


TIMES = Times._make(math.ceil(seconds * (_factor() or 1)) for seconds in Times())


def seconds_to_end(needed: int) -> int:
    """Return the time from a signal until ranks are killed that have said that so many seconds are `needed`."""
    chosen = os.environ.get(KILL_AFTER, "")
    return int(chosen) if chosen.isdecimal() else TIMES.grace + needed


def pause_for_disk(seconds: float) -> float:
    """Return the time until the next try of a disk that has failed for so many `seconds`. Each try may fill it."""
    return min(max(TIMES.disk_retry, seconds / 8), TIMES.disk - seconds)
