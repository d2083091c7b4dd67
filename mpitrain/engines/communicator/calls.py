"""Run the calls of one communicator that our engines make."""

from functools import lru_cache
from typing import Any

import numpy as np

from mpitrain.collectives.algorithm import Algorithm, Opaque
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.collectives.steps import INPUT, OUTPUT, Step
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.communicator.choice import AUTO, Choices, Selection
from mpitrain.engines.communicator.describe import Bound, Describe, Description, Member
from mpitrain.engines.communicator.requests import CollectiveRequest, started
from mpitrain.engines.execute import call_each
from mpitrain.engines.executor.rows import numbers_of
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.progress import NONE, THREAD
from mpitrain.engines.reductions import OPS
from mpitrain.engines.scheduled_world import SHARED, ScheduledWorld
from mpitrain.errors import ScheduleError
from mpitrain.world import AlgorithmLike, Plan

# Whether a rank can run its program while it knows the lengths of its own blocks only.


@lru_cache(maxsize=256)
def own_counts_suffice(algorithm: Algorithm, rank: int, size: int, root: int) -> bool:
    """The answer is alike on all ranks.

    Of a gather or scatter the root knows all lengths, and every other rank its own block's. Of an alltoall each rank
    knows what it gives to each peer and gets from it, and all ranks do the same.
    """
    schedule = schedule_of(algorithm, size, root)
    if algorithm.collective == "alltoall":
        return all(_direct(step) for step in schedule.program(rank))
    others = (peer for peer in range(size) if peer != root)
    return all(
        (chunks.start, chunks.stop) == (peer, peer + 1)
        for peer in others
        for step in schedule.program(peer)
        for chunks in step.named
    )


def _direct(step: Step) -> bool:
    """Each block goes straight from where its sender has it to where its receiver wants it."""
    sent = all(send.chunks == INPUT[send.peer] for send in step.send)
    received = all(receive.chunks == OUTPUT[receive.peer] for receive in step.recv)
    return sent and received and all(move.source.space is INPUT and move.target.space is OUTPUT for move in step.local)


class Calls:
    """Of the ranks of `world`; `comm` is the communicator on which they are made."""

    def __init__(self, world: ScheduledWorld, comm: MPI.Intracomm, algorithms: dict[str, AlgorithmLike]):
        self.world = world
        self.choices = Choices(world, algorithms)
        self._place = Member(world.rank, world.size, comm)
        if world.progress.mode != NONE:
            world.progress.mode = THREAD  # MPI's own waiting functions know nothing of our engine

    def described(self, name: str, describe: Describe, args: Any, named: Any) -> Description:
        """An error that is MPI's goes to the communicator's error handler first."""
        try:
            return describe(self._place, *args, **named)
        except Exception as error:
            if self.world.check is not None:
                self.world.check.failed(name, error)
            if isinstance(error, MPI.Exception):
                self._place.comm.Call_errhandler(error.Get_error_code())
            raise

    def run(self, description: Description) -> None:
        bound = description.bind()
        self._run(bound, self._arguments(description, self._way(description), bound, self._told(description)))

    def _run(self, bound: Bound, arguments: tuple[Any, ...]) -> None:
        call_each(bound.before)
        self.world._run(*arguments)
        call_each(bound.after)

    def start(self, description: Description) -> CollectiveRequest:
        return CollectiveRequest(started(*self.bound(description), self.world.progress))

    def bound(self, description: Description) -> tuple[Plan, Bound]:
        """For a call that returns before it is done."""
        way, bound = self._way(description, started=True), description.bind()
        counts = description.counts
        if description.nbytes is None:
            way = self._where_own_counts_suffice(description, way)
            counts = self._own_counts(description, bound.buffer if bound.received is None else bound.received)
        arguments = self._arguments(description, way, bound, counts)
        plan = self.world._bound(
            *arguments,
            started=True,
            engine=way.engine,
            own_counts=description.nbytes is None,
            element=description.element,
        )
        return plan, bound

    def kept(self, description: Description) -> tuple[Plan, Bound]:
        """For a call that is made again and again. Collective."""
        way, bound = self._way(description, kept=True), description.bind()
        arguments = self._arguments(description, way, bound, self._told(description))
        return self.world._bound(*arguments, kept=True, element=description.element), bound

    @staticmethod
    def _arguments(description: Description, way: Selection, bound: Bound, counts: list[int] | None) -> tuple[Any, ...]:
        """Of the world's call."""
        op = "sum" if description.combination is None else description.combination.op
        return (
            description.collective, bound.buffer, way.algorithm, op, description.root, counts, bound.received,
            description.received_counts,
        )  # fmt: skip

    def _way(self, description: Description, kept: bool = False, started: bool = False) -> Selection:
        combination = description.combination
        ours = combination is None or isinstance(combination.op, str)
        return self.choices.way(
            description.collective,
            description.nbytes,
            description.commutative,
            description.library,
            kept,
            started,
            ours,
            ours and combination is not None and numbers_of(combination.dtype, OPS[str(combination.op)])[0] > 0,
        )

    def _told(self, description: Description) -> list[int] | None:
        """The blocks' lengths; those that the root alone knows, once it has told them. Collective then."""
        if description.nbytes is not None or description.received_counts is not None:
            return description.counts
        counts = np.array(description.counts or [0] * self._place.size, np.int64)
        self._place.comm.Bcast(counts, description.root)
        return counts.tolist()

    def _where_own_counts_suffice(self, description: Description, way: Selection) -> Selection:
        """A nonblocking call cannot first ask the others for their counts."""
        named, (rank, size, _), root = way.algorithm, self._place, description.root
        if named == AUTO:
            family = CATALOGUE[description.collective].values()
            return Selection(next(one for one in family if own_counts_suffice(one, rank, size, root)))
        found = find(description.collective, named) if isinstance(named, str) else named
        by_messages = self.world.engines != (SHARED,)
        if not by_messages or isinstance(found, Opaque) or not own_counts_suffice(found, rank, size, root):
            raise ScheduleError(
                f"{found} by a nonblocking call needs all ranks' counts, which not all ranks know: expected the "
                f"blocking or the persistent call, or another algorithm"
            )
        return way._replace(engine=self.world.engines[-1])

    def _own_counts(self, description: Description, own: np.ndarray | None) -> list[int]:
        if description.counts is not None:
            return description.counts
        counts = [0] * self._place.size
        counts[self._place.rank] = 0 if own is None else own.size
        return counts
