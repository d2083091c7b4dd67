"""Hierarchical algorithms on several nodes: their first and last steps stay within a node, and run in shared memory.

    rank 0   | reduce-scatter in the node | allreduce between nodes | allgather in the node |
    rank 1   |        the executor        |        messages         |     the executor      |

The three parts are found in the schedule itself, so this serves any algorithm with the parameter `ranks_per_node`.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import NamedTuple

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import Program, Step, scratch_chunks
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.call import Call
from mpitrain.engines.execute import BoundStep, Messages, Requests
from mpitrain.engines.reductions import OPS
from mpitrain.engines.shared.channel import Channel, Run, announcement_of
from mpitrain.engines.shared.engine import DEPTH, PLAN_DEPTH, RunRequest, SharedEngine
from mpitrain.engines.shared.staging import staged_listing
from mpitrain.engines.shared.tables import Shape, staged_table
from mpitrain.engines.watch.recorder import RECORDER
from mpitrain.errors import ScheduleError
from mpitrain.tuning.candidates import NODES


class Phases(NamedTuple):
    """A rank's program in three parts. `first` and `last` are algorithms for the ranks of its node."""

    first: Algorithm
    between: Program
    last: Algorithm


@lru_cache(maxsize=64)
def phases_of(algorithm: Algorithm, rank: int, size: int, root: int, node: range) -> Phases | None:
    """Return the parts, or None if steps within the node depend on steps between nodes. Alike on the node's ranks."""
    schedule = schedule_of(algorithm, size, root)

    def inside(step: Step) -> bool:
        return all(message.peer in node for message in (*step.send, *step.recv))

    def within_node(programs: Sequence[Sequence[Step]]) -> Algorithm:
        def steps(rank: int, size: int) -> Iterator[Step]:
            for step in programs[rank]:
                send = [each._replace(peer=each.peer - node.start) for each in step.send]
                yield Step(send, [each._replace(peer=each.peer - node.start) for each in step.recv], step.local)

        return Algorithm("allreduce", algorithm.name, steps, lambda size: schedule.chunks)

    firsts, betweens, lasts = [], [], []
    for program in map(schedule.program, node):
        firsts.append(first := [*takewhile(inside, program)])
        lasts.append(last := [*takewhile(inside, reversed(program[len(first) :]))][::-1])
        betweens.append(program[len(first) : len(program) - len(last)])
    if any(map(scratch_chunks, firsts + lasts)):
        return None
    phases = Phases(within_node(firsts), betweens[rank - node.start], within_node(lasts))
    try:
        for part in (phases.first, phases.last):
            staged_listing(part, len(node), 0, rank - node.start)
    except ScheduleError:
        return None
    return phases


class _Request(RunRequest):
    def Test(self) -> bool:
        if super().Test() and self.run.error is not None:
            raise self.run.error
        return self.run.done


class _Phase(Messages):
    """Steps within the node, in the place of a stage's messages. They may be queued before they may begin."""

    def __init__(self, engine: SharedEngine, channel: Channel, shape: Shape, call: Call):
        assert call.called is not None
        self._engine, self._channel, self._array = engine, channel, call.array
        self._table, self._reduction = staged_table(shape, engine.buffer_bytes), (shape.dtype, shape.op)
        self._announcement = announcement_of(call.called, engine.size)
        self._request: _Request | None = None

    def queue(self) -> None:
        run = Run(self._table, self._announcement, RECORDER.caller(), self._array, self._array, self._reduction)
        run.ready, self._request = False, _Request(self._engine, self._channel, run)
        self._request.queue()

    def post(self) -> Requests:
        assert self._request is not None
        self._request.run.ready = True
        return [self._request]

    def give_up(self) -> None:
        if self._request is not None:
            self._channel.give_up(self._request.run)


class _OwnChannel(_Phase):
    """The last phase of a plan, which gives the plan's channel back."""

    def free(self) -> None:
        self._engine.free(self._channel)


class Node:
    """The `ranks` of a world that share this rank's node. Collective for them to make.

    Calls pass through a channel in the order in which they were made. The last phases have a channel of their own, so
    that a later call need not wait for the network before it can begin.
    """

    def __init__(self, engine: SharedEngine, ranks: range):
        self.engine, self._ranks = engine, ranks
        self._last = engine.new_channel(DEPTH, engine.buffer_bytes)

    def around(self, call: Call, algorithm: Algorithm, kept: bool) -> tuple[BoundStep, Program, BoundStep] | None:
        """Return a call's first step, its steps by messages, and its last step; None if all go by messages.

        Collective for the node's ranks if the call is `kept`.
        """
        own_op = call.op is not OPS.get(call.op.name)  # whose errors the other nodes would not hear of
        if NODES not in dict(algorithm.parameters) or not call.kind.in_place or call.kind.rooted or own_op:
            return None
        engine, phases = self.engine, phases_of(algorithm, call.rank, call.size, call.root, self._ranks)
        if phases is None:
            return None
        lengths = call.layout(schedule_of(algorithm, call.size, call.root).chunks)._replace(root=0)
        shape = Shape(phases.first, engine.rank, engine.size, lengths, call.dtype, call.op, meets=True)
        own = engine.new_channel(PLAN_DEPTH, engine.buffer_bytes) if kept else None
        first = _Phase(engine, own or engine.channel, shape, call)
        last = (_OwnChannel if kept else _Phase)(engine, own or self._last, shape._replace(algorithm=phases.last), call)
        return BoundStep((first.queue, last.queue), first, ()), phases.between, BoundStep((), last, ())
