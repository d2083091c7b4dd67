"""Run a schedule on virtual ranks without data: its time on any network, for any number of bytes, in little memory."""

from collections.abc import Callable
from contextlib import closing
from fractions import Fraction
from typing import Any, NamedTuple

from mpitrain.analysis.price.walk import program_cost
from mpitrain.base.scalars import native_arguments
from mpitrain.collectives.schedule import Schedule, check_schedule
from mpitrain.engines.progress import Progress
from mpitrain.engines.virtual.deadlock import check_all_ended
from mpitrain.engines.virtual.job import Job
from mpitrain.engines.virtual.kernel import RankCrashed
from mpitrain.engines.virtual.messages import VirtualMessenger
from mpitrain.engines.virtual.rank import Rank
from mpitrain.interconnect import Network, Number, read


class Blank(NamedTuple):
    """Stands for an array of `nbytes` bytes whose values do not matter."""

    nbytes: Number

    def copy(self) -> "Blank":
        return self


@native_arguments
def simulate(schedule: Schedule, nbytes: Number, network: Network | str = "flat", seed: int = 0) -> Number:
    """Return the seconds that virtual ranks take for a schedule, without moving any data.

    Args:
        schedule: an algorithm at one size, such as `ring.allreduce.schedule(4)`.
        nbytes: the size of the data in bytes. They are cut evenly into the schedule's chunks, as for its price.
        network: a `Network`, a TOML file, or the name of a preset. Its stragglers and faults count.
        seed: decides the order of simultaneous events, and how slow stragglers are when.

    Raises:
        Deadlock: no rank can go on, for example behind a link that is cut.
        RankFailed: a fault has ended a rank.
    """
    check_schedule(schedule)
    job = Job(schedule.size, read(network) if isinstance(network, str) else network, seed, trace=False)
    chunk = Fraction(nbytes) / schedule.chunks if isinstance(job.kernel.now, Fraction) else nbytes / schedule.chunks
    ends: list[Number] = []
    mains = [rank.spawn(_program(job, rank, schedule, chunk, ends)) for rank in job.ranks]
    with closing(job):
        job.kernel.run()
        check_all_ended(job, mains)
    return max(ends, default=0)


def _program(job: Job, rank: Rank, schedule: Schedule, chunk: Number, ends: list[Number]) -> Callable[[], None]:
    def program() -> None:
        messenger = VirtualMessenger(rank, job.fabric, range(schedule.size), 0, Progress(rank.now, rank.works))
        try:
            for step in program_cost(schedule, rank.number):
                requests = [job.fabric.recv(rank.number, peer, None, None) for peer, _ in step.receives]
                for peer, chunks in step.sends:
                    blank: Any = Blank(chunks * chunk)
                    requests.append(job.fabric.send(rank.number, peer, None, blank))
                messenger.wait_for(requests)
                rank.reduce(step.sums * chunk)
            ends.append(job.kernel.now)
        except RankCrashed:
            pass
        except Exception as error:
            job.kernel.stop(error)

    return program
