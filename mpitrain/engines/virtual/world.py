"""What a virtual rank sees of its world: a World like any other."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count, islice
from os import environ
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import Step
from mpitrain.engines.binding import Stage, pack, schedule_of
from mpitrain.engines.buffers import address, flat
from mpitrain.engines.call import Call
from mpitrain.engines.execute import BoundStep
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.progress import Progress, mode_of
from mpitrain.engines.reductions import HOST, Action, Arithmetic
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.engines.virtual.fabric import Own
from mpitrain.engines.virtual.job import Group, Job
from mpitrain.engines.virtual.messages import VirtualMessageWork, VirtualMessenger
from mpitrain.engines.virtual.rank import BackgroundWork
from mpitrain.engines.virtual.window import VirtualWindow
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.sites import call_site
from mpitrain.engines.watch.tally import VIRTUAL
from mpitrain.errors import Deadlock, ScheduleError, UsageError
from mpitrain.tuning import Choice
from mpitrain.world import Activity, Array, Envelope, Event, Operation, Window, Work

if TYPE_CHECKING:
    from mpitrain.engines.virtual.lossy_gossip import RunningSums

ENGINE = "virtual"

KEPT_STEPS = 1 << 17
"""Bound steps that the plans of one call may keep on all ranks together; a step takes about a kilobyte."""


class BoundAnew:
    """Steps that are bound again whenever they are gone through."""

    def __init__(self, bound: Callable[[], Iterator[BoundStep]]):
        self._bound = bound

    def __iter__(self) -> Iterator[BoundStep]:
        return self._bound()


def _place_of(array: np.ndarray) -> tuple[int, int]:
    return address(array), array.nbytes


class VirtualWorld(ScheduledWorld):
    """The `rank`-th of a group of the job's ranks; made alike on all of them."""

    engine = ENGINE
    engines = (ENGINE,)

    def __init__(self, job: Job, group: Group, rank: int):
        self._job, self._group, self.members, self._context = job, group, group.members, group.context
        self._rank = job.ranks[group.members[rank]]
        progress = Progress(self._rank.now, self._rank.works)
        self.messenger: VirtualMessenger
        super().__init__(VirtualMessenger(self._rank, job.fabric, group.members, group.context, progress))
        self.rank, self.size = rank, len(group.members)
        self.node, self.node_rank, self.node_size, self.node_sizes, _ = group.placements[rank]
        self.tuning, self.sides = group.tuning, group.sides
        progress.tally.name = (VIRTUAL, group.context)
        progress.mode = mode_of(environ, self.node_size < self.size, threads=True)
        self._call_tags, self._plan_tags, self._parts = count(), count(-1, -1), count()
        self._sums: dict[tuple[int, int], RunningSums] = {}  # by the address and the bytes of their arrays
        if job.activities is not None:
            self.observe(self._record)

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        array = self._noted(flat("send", buffer, written=False)).view("u1")
        request = self._job.fabric.send(self._rank.number, *self._address("send", peer, tag), array)
        return VirtualMessageWork(self.messenger, request, None)

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        array = self._noted(flat("recv", buffer))
        request = self._job.fabric.recv(self._rank.number, *self._address("recv", peer, tag), array.view("u1"))
        request.hide(array.dtype)
        return VirtualMessageWork(self.messenger, request, buffer)

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        address = self._address("probe", peer, tag)
        self._rank.works.poll()
        found = self._job.fabric.probe(self._rank.number, *address)
        if found is not None:
            return self.messenger.envelope(found)
        self._rank.works.polled()
        return None

    def window(self, count: int, dtype: Any = "float32") -> Window:
        self._check_open()
        return self._window_over(super().empty(count, dtype))

    def _window_over(self, memory: Array) -> Window:
        memory[...] = 0
        name = (self._context, next(self._parts))
        window = VirtualWindow(self.messenger, name, self._job, memory, self.barrier)
        self.barrier()
        return window

    def reach(self, buffer: Array) -> list[Array]:
        if self.node_size != self.size:
            raise UsageError(
                f"shared memory: expected {self.size} ranks on one node, found several; use larger nodes",
                agreed=True,
            )
        name, memories = (self._context, next(self._parts)), self._job.windows
        memories[name, self.rank] = flat("reach", buffer)
        self.barrier()
        found = [memories[name, rank] for rank in range(self.size)]
        self.barrier()
        del memories[name, self.rank]
        return found

    def now(self) -> float:
        return self._rank.now()

    def sleep(self, seconds: float) -> None:
        self._rank.idle(seconds)

    def until(self, holds: Callable[[], bool]) -> None:
        """Looks again when something was written where it has looked, in this rank's memory or another's."""
        rank, task = self._rank, self._rank.kernel.task
        task.looked = {rank: rank.written}
        while not holds():
            while all(other.written == before for other, before in task.looked.items()):
                seen = rank.finished
                self.move_on()
                if rank.finished == seen and not rank.watch():
                    what = "what others write to a window"
                    raise Deadlock(f"rank {self.rank} waits in vain for {what}, at {call_site()}")
            task.looked = {rank: rank.written}

    def compute(self, seconds: float | None = None, *, flops: float | None = None) -> None:
        """Lets so much time pass: seconds as they are on a rank that nothing slows down, operations at its speed."""
        if (seconds is None) is (flops is None):
            raise TypeError("compute: expected either seconds or flops")
        self._rank.compute(flops / self._rank.speed if seconds is None else seconds)  # type: ignore[operator]

    def background(self, function: Callable[[], Any]) -> Work:
        return BackgroundWork(self._rank, function, self.progress)

    def split(self, color: int | None, key: int = 0) -> "VirtualWorld | None":
        self._check_color(color)
        part = next(self._parts)
        table = np.zeros((self.size, 3), np.int64)
        table[self.rank] = color is not None, color or 0, key
        self.allgather(table)
        if color is None:
            return None
        chosen = [rank for rank, (takes_part, other, _) in enumerate(table.tolist()) if takes_part and other == color]
        chosen.sort(key=lambda rank: (table[rank, 2], rank))
        members = [self.members[rank] for rank in chosen]
        world = VirtualWorld(self._job, self._job.group((self._context, part, color), members), chosen.index(self.rank))
        world.is_guest = self.is_guest
        return world

    def on_device(self, xp: ModuleType) -> "VirtualDeviceWorld":
        """Return the same world with `empty` on a device. That exchanges nothing, so times stay those of the CPU."""
        world = object.__new__(VirtualDeviceWorld)
        vars(world).update(vars(self), xp=xp, host=self, gpu_bytes=self._job.fabric.transfers(xp).free_bytes)
        return world

    def abort(self, code: int = 1) -> NoReturn:
        end = SystemExit(code)
        end.add_note(f"by rank {self._rank.number}")
        self._job.kernel.stop(end)
        raise end

    @property
    def faulty_job(self) -> Job | None:
        """The job, if it has faults that keep messages from arriving."""
        return self._job if self._job.silence.faults else None

    def running_sums(self, array: np.ndarray) -> "RunningSums":
        """Return the running sums of a flat array, which all its gossips keep from the first such call on."""
        from mpitrain.engines.virtual.lossy_gossip import RunningSums

        if _place_of(array) not in self._sums:
            self._sums[_place_of(array)] = RunningSums(array, self._job.silence.lost_share(ever=True))
        return self._sums[_place_of(array)]

    def _steps(self, call: Call, algorithm: Algorithm, kept: bool) -> Iterable[BoundStep]:
        if call.collective != "gossip" or self._job.silence.wait is None:
            return super()._steps(call, algorithm, kept)
        from mpitrain.engines.virtual.lossy_gossip import lossy_steps

        self._noted(call.array)
        sums = self.running_sums(call.array) if kept else self._sums.get(_place_of(call.array))
        return list(lossy_steps(self.messenger, self._tag(call.called, kept), self.rank, algorithm, call.array, sums))

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        return self._cheapest(collective, nbytes, self._group.links, **call)

    def _program(self, algorithm: Algorithm, root: int) -> Iterable[Step]:
        """Step by step, so that the programs of many ranks are never in memory as a whole."""
        schedule = schedule_of(algorithm, self.size, root)
        return schedule.algorithm(self.rank, self.size, **schedule.parameters)

    def _replayed(self, bound: Callable[[], Iterator[BoundStep]], kept: bool) -> Iterable[BoundStep]:
        """A call binds each step as it comes to it. A plan keeps them, unless all ranks' would be too many."""
        if not kept:
            return bound()
        most = KEPT_STEPS // self.size
        steps = list(islice(bound(), most + 1))
        return steps if len(steps) <= most else BoundAnew(bound)

    def _bound_steps(
        self, prologue: Sequence[Action], stages: Callable[[], Iterator[Stage]], *rest: Any
    ) -> Iterator[BoundStep]:
        """Bind the steps so that the ranges of a message cross the network together, as its price assumes."""
        return super()._bound_steps(prologue, lambda: map(self._packed, stages()), *rest)

    def _packed(self, stage: Stage) -> Stage:
        if not (stage.joined_send or stage.joined_recv):
            return stage
        return pack(stage, self._arithmetic_for((stage.send or stage.recv)[0][1]))

    def _arithmetic_for(self, array: Array) -> Arithmetic:
        if isinstance(array, np.ndarray):
            return HOST
        transfers = self._job.fabric.transfers(namespace(array))
        transfers.check_stream()
        return transfers.arithmetic

    def _noted(self, array: Array) -> Array:
        """Return an array for a message, once the job knows its device."""
        self._arithmetic_for(array)
        return array

    def _after(self, stage: Stage) -> Sequence[Action]:
        if not (stage.combined and self._rank.gamma):
            return stage.after
        return (partial(self._rank.reduce, stage.combined), *stage.after)

    def _repeated_sum(self, array: Array) -> Callable[[], Array]:
        """Bind the steps only once: that takes longer than to simulate them."""
        plans: list[Any] = []

        def allreduce() -> Array:
            if plans:
                context = self.messenger.world, self._tag(plans[0].called, kept=False)
                for messages in filter(None, (step.messages for step in plans[0].steps)):
                    messages.context = context
            else:
                plans.append(self._bound("allreduce", array, "auto", "sum"))
                plans[0].steps = list(plans[0].steps)
            return plans[0].run()

        return allreduce

    def _tag(self, called: Signature | None, kept: bool) -> tuple[int, int]:
        assert called is not None
        return next(self._plan_tags if kept else self._call_tags), called.number

    def _opaque(self, call: Call, operation: Operation, why: str) -> EnginePlan:
        raise ScheduleError(
            f"the MPI library cannot run {call.collective} in a virtual world: choose another algorithm"
        )

    def _address(self, call: str, peer: int | None, tag: int | None) -> tuple[Any, Own]:
        """Return a peer's number in the whole job, or None for any, and the context of messages with this tag."""
        peer, tag = self._check_peer(call, peer, tag)
        return None if peer is None else self.members[peer], Own(self._context, tag)

    def _record(self, event: Event) -> None:
        operation = event.operation
        assert self._job.activities is not None and event.ended is not None
        what = f"{operation.collective} {operation.algorithm}"
        self._job.activities.append(
            Activity("collective", self._rank.number, event.begun, event.ended, None, operation.nbytes, what)
        )


class VirtualDeviceWorld(VirtualWorld):
    """What `reach_devices` makes of a virtual world, its `host`. Messages are copies on the device `xp`.

    Attributes:
        gpu_bytes: The device's memory that was free when the job first used it.
    """

    why = "virtual ranks copy on the device"
    xp: ModuleType
    host: VirtualWorld
    gpu_bytes: int
    _owns_host = False

    def empty(self, count: int, dtype: Any = "float32") -> Array:
        return self.xp.empty(count, dtype)

    def settle(self) -> None:
        """Return once all that was started has ended, on the device too."""
        self.progress.wait_for_all()
        self.xp.cuda.get_current_stream().synchronize()

    def _window_of_some(self, count: int, dtype: Any, holds: bool) -> Window:
        return self._window_over(self.empty(count, dtype))

    def split(self, color: int | None, key: int = 0) -> "VirtualDeviceWorld | None":
        if (part := self.host.split(color, key)) is None:
            return None
        world = part.on_device(self.xp)
        world._owns_host = True
        return world

    def close(self) -> None:
        """Close a part that was split off. The world from which this one was made stays open."""
        if self._owns_host:
            super().close()
