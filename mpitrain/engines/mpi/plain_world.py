"""The world of `init("plain")`: real ranks whose collectives go through engines/plain.py.

This file adds what a training needs around the definition: calls that only start, tags that keep them apart, and the
division of a mean. As on every engine, the ranks compare their calls, so that calls that differ never meet.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import Space
from mpitrain.engines import plain
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.call import Call
from mpitrain.engines.execute import BoundStep, Messages, Requests, StagedPlan, StagedWork
from mpitrain.engines.mpi.messages import as_bytes
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.scheduled_world import PLAIN
from mpitrain.tuning import Choice, choose
from mpitrain.world import Operation


class ByteComm(MPI.Intracomm):
    """A communicator that also moves what MPI has no type or no count for: bfloat16, records, and 2 GiB or more."""

    def Isend(self, values: Any, *envelope: int) -> MPI.Request:
        return super().Isend(as_bytes(values), *envelope)

    def Irecv(self, values: Any, *envelope: int) -> MPI.Request:
        return super().Irecv(as_bytes(values), *envelope)


class Posted(Messages):
    """The messages of a step, which `plain.execute` has posted."""

    def __init__(self, requests: Requests):
        self._requests = requests

    def post(self) -> Requests:
        return self._requests


class PlainPlan(StagedPlan):
    """A plan that gets its steps from `execute()`, anew in each run.

    The messenger waits for them, and not MPI's Waitall. So other calls move on meanwhile, and a stall can be ended.
    """

    execute: Callable[[], Iterator[BoundStep]]

    def replay(self) -> None:
        self.steps = self.execute()
        super().replay()

    def begin(self) -> StagedWork:
        self.check_may_start()
        self.steps = self.execute()
        return super().begin()

    def free(self) -> None:
        super().free()
        self.execute = partial(iter, ())  # which lets go of the arrays


class PlainWorld(MPIWorld):
    """An `MPIWorld` that runs every schedule by `plain.execute`. Only a plan that names another engine gets that."""

    def __init__(self, comm: MPI.Intracomm, clock_offset: float = 0.0, engine: str = PLAIN, *rest: Any, **named: Any):
        super().__init__(comm, clock_offset, "mpi", *rest, **named)
        self.engine = PLAIN
        self.engines = (PLAIN,)
        self._call_numbers = count()
        with self.progress.works.blocked():
            self._plain_comm = ByteComm(self._comm.Dup())

    def _release(self) -> None:
        self._plain_comm.Free()
        super()._release()

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        if engine not in ("auto", PLAIN):
            return super()._choose(collective, nbytes, engine, **call)
        choice = choose(collective, nbytes, self.tuning, engines=("mpi",), **call | {"library": False})
        return choice._replace(engine=PLAIN, runner_up=choice.runner_up.replace("mpi ", f"{PLAIN} "))

    def _compares_first(self, call: Call, operation: Operation, kept: bool) -> bool:
        return not kept or super()._compares_first(call, operation, kept)

    def _plan(self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool) -> EnginePlan:
        if operation.engine != PLAIN:
            return super()._plan(call, algorithm, operation, choice, kept)
        plan = PlainPlan(self.messenger, (), operation, choice.reason, call.result)
        plan.execute = partial(self._execute, call, algorithm, self.tags.of_plan() if kept else None)
        return plan

    def _execute(self, call: Call, algorithm: Algorithm, tag: int | None) -> Iterator[BoundStep]:
        """Make one call, and yield wherever it must wait. A call without a plan has no `tag` yet."""
        if tag is None:  # calls begin in the same order on all ranks; the tags of plans are higher than these
            tag = next(self._call_numbers) % (self._transport.most_tag // 4)
        program = tuple(self._program(algorithm, call.root))
        layout = call.layout(schedule_of(algorithm, self.size, call.root).chunks)
        is_bystander = call.collective == "reduce" and self.rank != call.root  # whose buffer stays as it is, as in MPI
        output = call.array.copy() if is_bystander else call.received
        memory = plain.lay_out(program, call.array, output, {space: layout.of(self.rank, space) for space in Space})
        for requests in plain.execute(program, memory, self._plain_comm, call.op.combine, tag):
            yield BoundStep((), Posted(requests), ())
        yield BoundStep(call.epilogue(), None, ())
