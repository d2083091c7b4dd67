"""Find the fastest schedule for a network and a size: plan several, time them on virtual ranks, and keep the best.

A plan has two free numbers: the pieces that each block is cut into, and the length of a round. More pieces fill the
links more evenly, but make a longer file. Longer rounds save latency, and let slow and fast links work side by side.

A reduce-scatter is an allgather run backwards, in which each copy becomes a sum. An allreduce is one after the other.
The work is limited by counting, never by a clock, so the result is the same on every machine.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from math import ceil, inf
from typing import NamedTuple

from mpitrain.analysis.price import bound, estimate
from mpitrain.analysis.price.curve import schedule_for
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.collectives.dimensions import as_ranges
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.step_table import StepTable
from mpitrain.collectives.steps import Copy, Reduce, Send, Step, backwards
from mpitrain.engines.virtual.dry_run import simulate
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network
from mpitrain.tools.synthesis.connections import SLACK, Connections, connections_of
from mpitrain.tools.synthesis.rounds import Round, spread

PHASES = {"allgather": (False,), "reduce_scatter": (True,), "allreduce": (True, False)}
"""For each phase of a collective: whether it runs backwards."""

NAME = "synthesised"

PIECES = (1, 2, 4, 8, 16, 32)

MOST_HELD = 1 << 15
"""Chunks on all ranks together, if blocks are cut at all. The length of the file follows from it."""

LENGTHS = (1, 2, 3, 4, 6, 8, 12, 16, 32, 128)
"""Of a round, in chunks on the slowest connection that is needed."""

TRIED = 3
"""The most lengths that are planned for one number of pieces."""

PROMISED, KEPT = 1.02, 1.01
"""By what factor a plan must promise to beat the best one, to be made; and must beat it, to be kept."""

PATIENCE = 6
"""After so many plans in a row that were not kept, the search ends."""

WORK = 2_000_000
"""The limit of `_work` for all plans together, but for the first: about 15 seconds."""


class TimedSchedule(NamedTuple):
    """A schedule, and the seconds that virtual ranks take for it."""

    schedule: Schedule
    seconds: float


class Synthesis(NamedTuple):
    """The fastest schedule that was `made`, the `catalogue`'s fastest, and the lower `bound` in seconds."""

    made: TimedSchedule
    catalogue: TimedSchedule
    bound: float

    @property
    def best(self) -> TimedSchedule:
        """Return the faster one. Of two equal ones that is the catalogue's, which works for any number of ranks."""
        return self.made if self.made.seconds * SLACK < self.catalogue.seconds else self.catalogue


def synthesise(collective: str, ranks: int, network: Network, nbytes: int) -> Synthesis:
    """Make a collective of `PHASES` for data of `nbytes` bytes in all. Stragglers and faults are ignored."""
    network = replace(network, stragglers=(), faults=())
    least = bound(collective, ranks, network)
    assert least is not None
    catalogue = _fastest_of_catalogue(collective, ranks, network, nbytes)
    made = _fastest_plan(collective, ranks, network, nbytes, least.at(nbytes), catalogue.seconds)
    return Synthesis(made, catalogue, least.at(nbytes))


def _fastest_of_catalogue(collective: str, ranks: int, network: Network, nbytes: int) -> TimedSchedule:
    """Return the catalogue's best. Virtual ranks run only those whose price leaves them a chance."""
    priced = []
    for algorithm in CATALOGUE[collective].values():
        with suppress(ScheduleError):  # not for so many ranks
            schedule = schedule_for(algorithm, ranks, nbytes, network)
            priced.append(TimedSchedule(schedule, float(estimate(schedule, network).lower.at(nbytes))))
    best = TimedSchedule(priced[0].schedule, inf)
    for schedule, lower in sorted(priced, key=lambda one: one.seconds):
        if lower * SLACK < best.seconds and (timed := _timed(schedule, nbytes, network)).seconds * SLACK < best.seconds:
            best = timed
    return best


def _timed(schedule: Schedule, nbytes: int, network: Network) -> TimedSchedule:
    return TimedSchedule(schedule, float(simulate(schedule, nbytes, network)))


def _fastest_plan(
    collective: str, ranks: int, network: Network, nbytes: int, least: float, rival: float
) -> TimedSchedule:
    """Return the best of the plans that promise most. None can take under `least` seconds, or helps above `rival`."""
    best = TimedSchedule(StepTable(collective, NAME, 1, [()]).schedule, inf if ranks > 1 else 0.0)
    if ranks == 1:
        return best
    phases = {back: connections_of(network, ranks, back) for back in PHASES[collective]}
    narrowest = {
        limit: [(phase, phase.least_rounds(limit)) for phase in phases.values()] for limit in _limits(phases.values())
    }
    sums = float(network.gamma) * nbytes * (ranks - 1) / ranks if collective != "allgather" else 0
    work = failures = 0
    for pieces in (count for count in PIECES if count == 1 or count * ranks**2 <= MOST_HELD):
        chunk_bytes = nbytes / (ranks * pieces)
        hopes = {
            limit: sums + sum(_hope(phase, rounds * pieces, limit * chunk_bytes) for phase, rounds in own)
            for limit, own in narrowest.items()
        }
        before = inf
        # The first and the last round of a phase leave links idle, which costs the more the longer they are.
        for limit in sorted(hopes, key=lambda limit: hopes[limit] + len(phases) * limit * chunk_bytes / 2)[:TRIED]:
            if best.seconds < inf and max(hopes[limit], least) * PROMISED >= min(best.seconds, rival):
                continue
            work += pieces * sum(map(_work, phases.values()))
            if best.seconds < inf and (work > WORK or failures == PATIENCE):
                return best
            plans = {back: spread(phase, pieces, limit, chunk_bytes) for back, phase in phases.items()}
            timed = _timed(_table(collective, ranks, pieces, plans).schedule, nbytes, network)
            best, failures = (timed, 0) if timed.seconds * KEPT < best.seconds else (best, failures + 1)
            if timed.seconds > before:
                break
            before = timed.seconds
    return best


def _limits(phases: Collection[Connections]) -> list[float]:
    """Return lengths of a round, in seconds for each byte of a chunk. Each is a multiple of a common link's beta."""
    needed = max(phase.needed_beta for phase in phases)
    common = Counter(beta for phase in phases for _, _, one in phase for _, beta in one.uses if beta).most_common(2)
    limits = {ceil(needed * length / beta / SLACK) * beta for length in LENGTHS for beta, _ in common}
    return sorted({max(limit, needed) for limit in limits} or {needed})


def _hope(connections: Connections, rounds: float, seconds: float) -> float:
    """Return the time of a phase that needs so many `rounds`, if each takes `seconds` for its bytes."""
    alpha = min(one.alpha for _, _, one in connections)
    return max(rounds * alpha, connections.latency) + rounds * seconds


def _work(connections: Connections) -> int:
    """Return a measure of the work to plan and to time a phase with one piece: the more senders, the more to choose."""
    return connections.ranks * sum(8 + len(senders) for senders in connections.into)


def _table(collective: str, ranks: int, pieces: int, plans: dict[bool, list[Round]]) -> StepTable:
    programs: list[list[Step]] = [[] for _ in range(ranks)]
    for back, rounds in plans.items():
        for program, steps in zip(programs, _steps(ranks, rounds), strict=True):
            program += backwards(steps, Reduce) if back else steps
    return StepTable(collective, NAME, ranks * pieces, tuple(map(tuple, programs)))


def _steps(ranks: int, rounds: Sequence[Round]) -> list[list[Step]]:
    """Return each rank's steps in an allgather."""
    programs: list[list[Step]] = [[] for _ in range(ranks)]
    for messages in rounds:
        sends: list[list[Send]] = [[] for _ in range(ranks)]
        copies: list[list[Copy]] = [[] for _ in range(ranks)]
        for (source, target), chunks in messages.items():
            ranges = as_ranges(chunks)
            sends[source].append(Send(target, ranges))
            copies[target].append(Copy(source, ranges))
        for program, send, recv in zip(programs, sends, copies, strict=True):
            if send or recv:
                program.append(Step(send, recv))
    return programs
