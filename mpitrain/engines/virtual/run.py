"""Run a program on virtual ranks: `mpitrain.virtual.run(main, ranks=64)` calls `main(world)` for each.

every rank      a task, which runs its program until it must wait
the clock       moves on from event to event; what takes time is what the network says, and what the program
                says by `world.compute`; nothing is ever measured
the end         when all programs have ended, one has failed, or none can move any more
"""

import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

from greenlet import GreenletExit

from mpitrain.base.scalars import native
from mpitrain.engines.virtual.deadlock import check_all_ended
from mpitrain.engines.virtual.job import Job
from mpitrain.engines.virtual.kernel import RankCrashed
from mpitrain.engines.virtual.rank import Rank
from mpitrain.engines.virtual.world import VirtualWorld
from mpitrain.engines.watch.debugger import VIRTUAL_RANK, take_breakpoints
from mpitrain.engines.watch.endings import report_errors_briefly
from mpitrain.interconnect import Network, read
from mpitrain.world import Activity, World


@dataclass
class Outcome:
    """The results and the statistics of a run on virtual ranks.

    Args:
        results: what `main` returned on each rank; None for a rank that crashed, unless a training outlived that.
        seconds: the virtual time at which the last rank was done.
        messages: the number of messages that were sent.
        nbytes: their total size in bytes.
        events: the number of events that were simulated.
        host_seconds: the real time that the run took.
        crashed: the ranks that a fault ended, each with its virtual time.
        activities: what the ranks did, if the run was traced.
    """

    results: list[Any]
    seconds: float = 0.0
    messages: int = 0
    nbytes: int = 0
    events: int = 0
    host_seconds: float = 0.0
    crashed: dict[int, float] = field(default_factory=dict)
    activities: list[Activity] = field(default_factory=list)

    def __str__(self) -> str:
        return (
            f"{len(self.results)} virtual ranks, {float(self.seconds):.6g} s of virtual time: "
            f"{self.messages:,} messages, {self.nbytes:,} bytes, {self.events:,} events in {self.host_seconds:.2f} s "
            f"({self.events / max(self.host_seconds, 1e-9):,.0f} a second)"
        )


def run(
    main: Callable[[World], Any],
    ranks: int = 64,
    network: Network | str = "flat",
    seed: int = 0,
    trace: bool = False,
    begin: Callable[[Job], None] | None = None,
) -> Outcome:
    """Run a function on virtual ranks in this process, and wait until all have ended.

    An exception that `main` does not catch ends the run and is raised, with a note on which rank it was.

    Args:
        main: called on every rank with its `World`.
        ranks: the number of ranks.
        network: a `Network`, a TOML file, or the name of a preset.
        seed: decides the order of simultaneous events, and how slow stragglers are when. One seed gives one run.
        trace: keep all that the ranks did in the outcome, for `write_trace`.
        begin: called with the job before any rank runs.

    Returns:
        The `Outcome`, with each rank's result and the virtual time.

    Raises:
        Deadlock: no rank can go on. The text says what every rank waits for, and where.
        ValueError: the interconnect is too small for the ranks.
    """
    ranks, seed = native((ranks, seed))
    if ranks < 1:
        raise ValueError(f"{ranks} ranks: expected 1 or more")
    if not isinstance(network, Network):
        network = read(network)
    take_breakpoints()
    report_errors_briefly()
    started = time.perf_counter()
    job = Job(ranks, network, seed, trace)
    outcome = Outcome([None] * ranks)
    if begin is not None:
        begin(job)
    mains = [rank.spawn(_program(main, job, rank, outcome)) for rank in job.ranks]
    with closing(job):
        job.kernel.run()
        check_all_ended(job, mains)
    for rank, main_task in zip(job.ranks, mains, strict=True):
        if rank.crashed is not None and main_task.ending is not None:
            outcome.crashed[rank.number] = rank.crashed  # type: ignore[assignment]
        elif rank.retired is not None:
            outcome.crashed[rank.number] = rank.retired  # type: ignore[assignment]
    outcome.messages, outcome.nbytes = job.fabric.messages, job.fabric.nbytes
    outcome.events, outcome.host_seconds = job.kernel.events, time.perf_counter() - started
    outcome.activities = [activity for activity in job.activities or () if activity.ended > activity.begun]
    return outcome


def _program(main: Callable[[World], Any], job: Job, rank: Rank, outcome: Outcome) -> Callable[[], None]:
    everybody = job.group("everybody", range(len(job.ranks)))

    def program() -> None:
        VIRTUAL_RANK.set(rank.number)
        try:
            outcome.results[rank.number] = main(VirtualWorld(job, everybody, rank.number))
            outcome.seconds = max(outcome.seconds, job.kernel.now)  # type: ignore[assignment]
            rank.works.raise_unheard()
        except (RankCrashed, GreenletExit):
            pass
        except BaseException as error:
            error.add_note(f"on virtual rank {rank.number} of {len(job.ranks)}, at {float(job.kernel.now):g} s")
            job.kernel.stop(error)

    return program
