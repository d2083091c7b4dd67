"""What all worlds that run schedules share: choose an algorithm and bind its program to memory.

A subclass brings a `Messenger`, tags for its messages, and what to do for algorithms that are not ours.
"""

import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from operator import index
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import numpy as np

from mpitrain.base.scalars import native
from mpitrain.collectives.algorithm import KINDS, Algorithm, Opaque, segments_of
from mpitrain.collectives.catalogue import GraphLike, catalogued, find
from mpitrain.collectives.load import how
from mpitrain.collectives.steps import INPUT, OUTPUT, Step
from mpitrain.engines.binding import Piece, Stage, bind, check_weights, program_of, schedule_of
from mpitrain.engines.call import Call
from mpitrain.engines.check import Check, ComparedPlan
from mpitrain.engines.execute import BoundStep, Messenger, StagedPlan
from mpitrain.engines.gossip_rounds import GossipRounds
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.progress import Observer
from mpitrain.engines.reductions import HOST, Action, Arithmetic
from mpitrain.engines.thread_work import ThreadWork
from mpitrain.engines.watch.signature import Signature, Size
from mpitrain.errors import ScheduleError
from mpitrain.tuning import Choice
from mpitrain.tuning.candidates import Allowed
from mpitrain.world import AlgorithmLike, Array, Operation, Work, World

if TYPE_CHECKING:
    from mpitrain.analysis.price.quick import Links
    from mpitrain.base.packing import Packing


def fitted(
    algorithm: Algorithm, nbytes: int, node_sizes: tuple[int, ...] | None, sides: tuple[int, ...] = ()
) -> Algorithm:
    """With parameters that fit the data and the machine, where nobody has asked for others. Alike on all ranks.

    `nbytes` are those of the whole; `node_sizes` as in `Placement`; `sides` of the torus that the ranks fill.
    `ScheduleError` for an algorithm of nodes where a node's ranks do not follow each other.
    """
    if node_sizes is None and "ranks_per_node" in dict(algorithm.parameters).keys() - algorithm.given:
        raise ScheduleError(
            f"{algorithm}: the ranks of a node do not have consecutive numbers: start with mpirun --map-by slot"
        )
    return algorithm.fitted(segments=segments_of(nbytes), ranks_per_node=node_sizes or (), sides=sides)


SHARED = "shared"
"""The engine that works in memory of all ranks, and needs no tags."""

PLAIN = "plain"
"""The engine that defines what a schedule computes: engines/plain.py."""

ROUND_TYPES = int, np.integer, type(None)


class ScheduledWorld(World):
    """A world whose collectives run the catalogue's schedules."""

    node_sizes: tuple[int, ...] | None = (1,)
    sides: tuple[int, ...] = ()  # of the torus that its ranks fill, if that is known
    crowded = False
    check: Check | None = None  # None where no rank could differ, or messages tell
    has_library = False  # an MPI library that can make calls, too
    arithmetic = HOST  # where its programs are bound, and what they compute with

    def __init__(self, messenger: Messenger):
        self.messenger = messenger
        self.progress = messenger.progress
        self.closed = False
        self._plans: WeakValueDictionary[int, EnginePlan] = WeakValueDictionary()  # a program may drop them
        self._plan_numbers = itertools.count(1)

    def close(self) -> None:
        self.progress.wait_for_all()
        for plan in list(self._plans.values()):
            if not plan.freed:
                plan.free()
        self._plans.clear()
        self.closed = True

    def observe(self, observer: Observer) -> Callable[[], None]:
        return self.progress.observe(observer)

    def move_on(self) -> None:
        self.progress.between_layers()

    def now(self) -> float:
        return time.perf_counter()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def background(self, function: Callable[[], Any]) -> Work:
        return ThreadWork(function, self.progress)

    def explain(self, collective: str, nbytes: int, once: bool = False) -> Choice:
        if collective not in KINDS or nbytes < 0:
            raise ScheduleError(
                f"explain {collective!r}, {nbytes} bytes: expected one of {', '.join(KINDS)}, 0 or more"
            )
        return self._choose(collective, native(nbytes), once=once)

    def empty(self, count: int, dtype: Any = "float32") -> np.ndarray:
        """Aligned to 64 bytes, a cache line."""
        self._check_open()
        count, kind = index(count), np.dtype(dtype)
        room = np.empty(count * kind.itemsize + 64, np.uint8)
        start = -room.ctypes.data % 64
        return room[start : start + count * kind.itemsize].view(kind)

    def _bound(
        self,
        collective: str,
        buffer: Array | None,
        algorithm: AlgorithmLike,
        *arguments: Any,
        kept: bool = False,
        started: bool = False,
        engine: str = "auto",
        own_counts: bool = False,
        element: str | None = None,
        **named: Any,
    ) -> EnginePlan | ComparedPlan:
        """Return the plan of a call.

        With `own_counts` this rank knows no counts but its own. `element` is the type of data that are given as bytes.
        """
        with self._telling(f"plan of {collective}" if kept else collective):
            self._check_open()
            if engine not in ("auto", "mpi", SHARED, self.engine):
                raise ValueError(f"engine {engine!r}: expected auto, mpi or shared; plain needs init('plain')")
            call = Call(collective, self.rank, self.size, buffer, *arguments, **named)
            found, choice = self._chosen(call, algorithm, engine, once=not kept)
            if isinstance(found, Algorithm):
                check_weights(partial(self._program, found, call.root), call.dtype)
        operation = Operation(
            collective, choice.algorithm, choice.engine, call.op.name if call.reduces else None,
            call.dtype.name, call.count, call.nbytes, call.root if call.kind.rooted else None,
        )  # fmt: skip
        call.own_counts = own_counts
        call.called = replace(_called(call, operation, started), element=element)
        if kept:
            if self.check is not None:
                self.check.agree(replace(call.called, call=f"plan of {collective}"))
            self.progress.tally.collectives += 1
        if isinstance(found, Opaque):
            plan = self._opaque(call, operation, choice.reason)
        else:
            plan = self._plan(call, found, operation, choice, kept)
        plan.called, plan.found = call.called, found
        number = next(self._plan_numbers) if kept else None
        if number is not None:  # by its number the watch tells a plan from others that are alike
            plan.called = Signature.of(collective, {**call.called.arguments, "plan": number})
            self._plans[number], plan = plan, plan.for_program()
        if self.check is not None and self._compares_first(call, operation, kept):
            return self.check.plan(plan, call.called, number)
        return plan

    def _compares_first(self, call: Call, operation: Operation, kept: bool) -> bool:
        """Return True if the ranks compare this call before they make it, or each run of this plan."""
        assert self.check is not None
        return self.check.every

    @contextmanager
    def _telling(self, call: str) -> Iterator[None]:
        """An error of this rank alone, before its call, reaches the others if they compare theirs."""
        try:
            yield
        except Exception as error:
            if self.check is not None:
                self.check.failed(call, error)
            raise

    def _packing(self, collective: str, container: Any) -> "Packing":
        """Compare the ranks' containers in checked mode: once packed, other keys or sizes can make the same calls."""
        if self.check is None or not self.check.every:
            return super()._packing(collective, container)
        with self._telling(collective):
            packing = super()._packing(collective, container)
        self.check.agree(Signature.of(collective, {"arrays": packing.outline(container)}))
        return packing

    @cached_property
    def _gossips(self) -> GossipRounds:
        return GossipRounds(self.size)

    def _round_of(self, algorithm: GraphLike, number: int | None) -> Algorithm:
        if isinstance(number, ROUND_TYPES) and (found := self._gossips.find(algorithm, number)):
            return found
        with self._telling("gossip"):
            found = super()._round_of(algorithm, number)
        self._gossips.remember(algorithm, number if number is None else index(number), found)
        return found

    def _chosen(
        self, call: Call, algorithm: AlgorithmLike, engine: str, once: bool
    ) -> tuple[Algorithm | Opaque, Choice]:
        """What runs, and why. `ScheduleError` if it cannot, or if an algorithm from outside the catalogue is wrong."""
        collective, commutative = call.collective, call.op.commutative or not call.reduces
        if algorithm == "auto":
            choice = self._choose(
                collective, call.nbytes, engine, library=self._library_can(call), commutative=commutative,
                equal_blocks=call.exchanged is None, once=once,
            )  # fmt: skip
            found = find(collective, choice.algorithm)
            if isinstance(found, Algorithm):
                found = fitted(found, call.nbytes, self.node_sizes, self.sides)
            return found, choice
        found = find(collective, algorithm) if isinstance(algorithm, str) else algorithm
        if not isinstance(found, Algorithm | Opaque):
            raise ScheduleError(f"algorithm {found!r}: expected a name, or {how(collective)}")
        if isinstance(found, Algorithm):
            found = fitted(found, call.nbytes, self.node_sizes, self.sides)
        if found.collective != collective:
            raise ScheduleError(f"{found} is for {found.collective}: expected an algorithm for {collective}")
        if isinstance(found, Algorithm) and found.equal_blocks and call.exchanged is not None:
            raise ScheduleError(f"{found} moves equal blocks only: expected no counts, or another algorithm")
        if isinstance(found, Algorithm) and not (commutative or found.ordered):
            raise ScheduleError(
                f"{found} does not keep rank order, which op {call.op.name!r} needs since it does not commute"
            )
        proof = ""
        if isinstance(found, Algorithm) and not catalogued(found):
            from mpitrain.analysis.prove import proved

            proof = proved(found, self.size, call.root)
        reason = f"requested{proof and f', {proof}'}"
        return found, Choice(collective, found.name, self._engine_for(found, engine), reason, "none")

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("this world is closed: expected calls before close() only")

    def _check_color(self, color: int | None) -> None:
        self._check_open()
        if color is not None and color < 0:
            raise ValueError(f"split: color {color}: expected 0 or more, or None to take no part")

    def _check_peer(self, call: str, peer: int | None, tag: int | None = None) -> tuple[Any, Any]:
        """Return peer and tag as Python's integers, or None for any. `ValueError` for wrong ones, or if closed."""
        self._check_open()
        if peer is not None and not 0 <= peer < self.size:
            raise ValueError(f"{call}: rank {peer}: expected a rank below {self.size}")
        if tag is not None and tag < 0:
            raise ValueError(f"{call}: tag {tag}: expected 0 or more")
        return peer if peer is None else index(peer), tag if tag is None else index(tag)

    def _plan(self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool) -> EnginePlan:
        """Return the plan of an algorithm of ours, whose messages Python posts."""
        return StagedPlan(self.messenger, self._steps(call, algorithm, kept), operation, choice.reason, call.result)

    def _steps(self, call: Call, algorithm: Algorithm, kept: bool) -> Iterable[BoundStep]:
        steps = partial(self._program, algorithm, call.root)
        layout = call.layout(schedule_of(algorithm, self.size, call.root).chunks)
        output, prologue, does = call.received, list[Action](), self._arithmetic_for(call.array)
        if call.collective == "reduce" and self.rank != call.root and any(step.recv for step in steps()):
            output = does.empty(call.array.size, call.dtype)  # MPI leaves other ranks' buffers as they are
            prologue.append(does.copying(call.array, output))
        given = output if call.kind.in_place else call.array
        read, written = (
            Piece(array, layout.cuts(self.rank, space)) for array, space in ((given, INPUT), (output, OUTPUT))
        )
        stages = partial(bind, steps, read, written, layout.lengths, call.op, does)
        tag, epilogue = self._tag(call.called, kept), [*call.epilogue(does), *does.at_end]
        return self._replayed(partial(self._bound_steps, prologue, stages, epilogue, tag, kept), kept)

    def _arithmetic_for(self, array: Array) -> Arithmetic:
        """Return what computes on such an array between messages."""
        return self.arithmetic

    def _program(self, algorithm: Algorithm, root: int) -> Iterable[Step]:
        """This rank's steps."""
        return program_of(algorithm, self.rank, self.size, root)

    def _replayed(self, bound: Callable[[], Iterator[BoundStep]], kept: bool) -> Iterable[BoundStep]:
        """What is replayed: the bound steps, for calls that are `kept` many times."""
        return list(bound())

    def _bound_steps(
        self,
        prologue: Sequence[Action],
        stages: Callable[[], Iterator[Stage]],
        epilogue: Sequence[Action],
        tag: Any,
        kept: bool,
    ) -> Iterator[BoundStep]:
        if prologue:
            yield BoundStep(prologue, None, ())
        for stage in stages():
            messages = self.messenger.prepare(stage, tag, kept) if stage.send or stage.recv else None
            yield BoundStep(stage.before, messages, self._after(stage))
        if epilogue:
            yield BoundStep(epilogue, None, ())

    def _after(self, stage: Stage) -> Sequence[Action]:
        """What follows a stage's messages."""
        return stage.after

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        """What `auto` takes, on one engine or any; `call` says more, as `tuning.choose` takes it."""
        raise NotImplementedError

    def _cheapest(
        self,
        collective: str,
        nbytes: int,
        links: "Links",
        commutative: bool = True,
        equal_blocks: bool = True,
        **_: bool,
    ) -> Choice:
        """What `_choose` gives where nobody has measured, and no library is."""
        equal = equal_blocks and collective == "alltoall"
        allowed = Allowed(("mpi",), False, commutative, self.node_sizes is not None, equal)
        return _priced(collective, nbytes, self.tuning.place, self.node_sizes, allowed, links)._replace(
            engine=self.engine
        )

    def _engine_for(self, algorithm: Algorithm | Opaque, engine: str) -> str:
        """Where an algorithm runs that was asked for by name."""
        return self.engine

    def _library_can(self, call: Call) -> bool:
        """Whether the MPI library, if there is one, can do this call too."""
        return False

    def _tag(self, called: Signature | None, kept: bool) -> Any:
        """The tag of a call's messages, which holds what must be alike on all ranks, so that calls that differ never
        meet; that of a plan, which is kept, belongs to it alone. A world of one rank needs none, nor does a stream."""
        return 0

    def _opaque(self, call: Call, operation: Operation, why: str) -> EnginePlan:
        """The plan of an algorithm that is not ours."""
        raise NotImplementedError


@lru_cache(maxsize=4096)  # calls without a plan ask each time
def _priced(*arguments: Any) -> Choice:
    from mpitrain.tuning.cheapest import priced

    return priced(*arguments)


def _called(call: Call, operation: Operation, started: bool) -> Signature:
    """What must be alike on all ranks."""
    called = Signature.of_operation(operation)
    if call.dtype.names is not None or not call.dtype.isnative:  # which the type's name does not tell
        called = replace(called, arguments={**called.arguments, "dtype": str(call.dtype)})
    if started:  # as in MPI, it does not meet a call that waits
        called = replace(called, call=f"start_{called.call}")
    if call.own_counts:
        called = replace(called, arguments={k: v for k, v in called.arguments.items() if k != "count"})
    elif call.given_counts is not None and call.exchanged is None:
        called = replace(called, arguments={**called.arguments, "counts": Size(call.given_counts)})
    return replace(called, exchanged=call.exchanged, rank=call.rank)
