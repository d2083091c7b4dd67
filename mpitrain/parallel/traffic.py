"""Count the bytes that a strategy sends. Its world is a `CountedWorld`, so the strategy itself reports nothing.

| what                              | counts, for the rank from which the data leave                       |
| --------------------------------- | -------------------------------------------------------------------- |
| a collective by an algorithm      | the messages of that rank's program, on any engine                   |
| a collective of MPI's own or NCCL | the least that it must send, shared evenly: its steps cannot be seen |
| a send; put and accumulate        | the array                                                            |
| get                               | the array, for the rank that is read                                 |
| memory from `reach`               | what the code tells `note_transfer`                                  |
"""

from collections import Counter
from collections.abc import Hashable, Sequence
from operator import attrgetter
from typing import Any, cast

import numpy as np

from mpitrain.collectives.algorithm import KINDS, Algorithm, in_family
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH
from mpitrain.engines.agreement import combined, rows
from mpitrain.engines.arguments import outcome_of
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.buffers import flat
from mpitrain.engines.cache import REMEMBERED, key_of
from mpitrain.engines.call import Call
from mpitrain.world import AlgorithmLike, Array, Plan, Window, Work, World


class Traffic:
    """The bytes that one rank has moved within `with` blocks, and the number of `steps` that they belong to.

    `sent` has them by their sender's rank in the whole world: what this rank reads from another one, that one sends.
    """

    def __init__(self) -> None:
        self.sent = Counter[int]()
        self.steps = 0
        self._is_on = False

    def __enter__(self) -> None:
        self._is_on = True

    def __exit__(self, *_: object) -> None:
        self._is_on = False

    def add(self, nbytes: int, sender: int) -> None:
        """Count bytes that leave the rank `sender`, if a `with` block is open."""
        if self._is_on:
            self.sent[sender] += nbytes

    def around(self, world: World, members: Sequence[int] | None = None) -> World:
        """Return a world that counts here. `members` are its ranks in the whole world, unless it is that itself."""
        return world if world.size == 1 else CountedWorld(world, self, members or range(world.size))


def count_bytes(world: World, traffics: Sequence[Traffic]) -> dict[str, float | None]:
    """Return the bytes that the ranks of the whole `world` send in a step: their mean, and the most. Collective.

    Both are None if no step was taken. Ranks of their own pace count the mean number of steps.
    """
    sent = sum((one.sent for one in traffics), Counter[int]())
    own, steps = sent.pop(world.rank, 0), max((one.steps for one in traffics), default=0)
    total, steps, fetched = combined(world, [own, steps, sent.total()])
    if not steps:
        return {"bytes_a_step": None, "most_bytes_a_step": None}
    if fetched:
        by_sender = np.zeros(world.size, np.int64)
        by_sender[list(sent)] = list(sent.values())
        own += world.reduce_scatter(by_sender).item()
    most = combined(world, own, "max")
    return {"bytes_a_step": (total + fetched) / steps, "most_bytes_a_step": most * world.size / steps}


def least_bytes(collective: str, nbytes: int, size: int) -> int:
    """Return the least that each of `size` ranks must send, in the mean, for a collective in place on `nbytes`."""
    return (2 if collective == "allreduce" else 1) * nbytes * (size - 1) // size


def _bytes_of(call: Call, algorithm: object) -> int:
    """Return the bytes that this rank sends in a call by an algorithm of ours, or by a library's."""
    if not isinstance(algorithm, Algorithm):
        if call.kind.in_place:
            return least_bytes(call.collective, call.nbytes, call.size)
        algorithm = cast(Algorithm, in_family("linear", call.collective))  # each block goes straight to its rank
    schedule = schedule_of(algorithm, call.size, call.root)
    layout = call.layout(schedule.chunks)
    cuts = {space: layout.cuts(call.rank, space) for space in (INPUT, OUTPUT, SCRATCH)}
    count = 0
    for step in algorithm(call.rank, call.size, **schedule.parameters):
        for space, start, stop in (send.chunks for send in step.send):
            (laps, first), (more, last) = divmod(start, schedule.chunks), divmod(stop, schedule.chunks)
            count += (more - laps) * cuts[space][-1] + cuts[space][last] - cuts[space][first]  # scratch may be longer
    return count * call.dtype.itemsize


class CountedWorld(World):
    """Stands for a `world`, and adds what it sends to a `traffic`. So do its plans, its windows and its parts."""

    def __init__(self, world: World, traffic: Traffic, members: Sequence[int]):
        self._world, self.traffic, self._members = world, traffic, members
        self.rank, self.size = world.rank, world.size
        self._known: dict[Hashable, int] = {}  # the bytes of calls without a plan, by their arguments

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    def note_transfer(self, nbytes: int, sender: int, receiver: int) -> None:
        if sender != receiver:
            self.traffic.add(int(nbytes), self._members[sender])

    def _run(self, collective: str, *arguments: Any) -> Any:
        return self._call(False, collective, arguments)

    def _start(self, collective: str, *arguments: Any) -> Work:
        return self._call(True, collective, arguments)

    def _call(self, started: bool, collective: str, arguments: tuple[Any, ...]) -> Any:
        """Make a call without a plan. Once its bytes are known, it takes the world's fast way for repeated calls."""
        key, arrays = key_of((started, collective, *arguments), {})
        if key in self._known:
            self.traffic.add(self._known[key], self._members[self.rank])
            return (self._world._start if started else self._world._run)(collective, *arguments)
        plan = self._bound(collective, *arguments, started=started)
        if key is not None and outcome_of(self, plan.operation, arrays, arguments):
            if len(self._known) >= REMEMBERED:
                self._known.clear()
            self._known[key] = plan.nbytes
        return plan.start() if started else plan.run()

    def _bound(
        self, collective: str, buffer: Array | None, algorithm: AlgorithmLike, *arguments: Any, **how: Any
    ) -> "CountedPlan":
        plan = self._world._bound(collective, buffer, algorithm, *arguments, **how)
        nbytes = _bytes_of(Call(collective, self.rank, self.size, buffer, *arguments), cast(Any, plan).found)
        return CountedPlan(plan, nbytes, self.traffic, self._members[self.rank])

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        work = self._world.start_send(buffer, peer, tag)
        self.note_transfer(_nbytes_of(buffer), self.rank, peer)
        return work

    def start_send_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        work = self._world.start_send_in_order(buffer, peer, tag)
        self.note_transfer(_nbytes_of(buffer), self.rank, peer)
        return work

    def window(self, count: int, dtype: Any = "float32") -> Window:
        return cast(Window, CountedWindow(self._world.window(count, dtype), self))

    def _window_of_some(self, count: int, dtype: Any, holds: bool) -> Window:
        return cast(Window, CountedWindow(self._world._window_of_some(count, dtype, holds), self))

    def split(self, color: int | None, key: int = 0) -> World | None:
        if (part := self._world.split(color, key)) is None:
            return None
        return self.traffic.around(part, rows(part, np.array([self._members[self.rank]]))[:, 0].tolist())


_SENDING = {"plan", "send", *(verb + name for name in KINDS.keys() - {"barrier"} for verb in ("", "start_"))}
"""The methods of `World` that end in those of `CountedWorld`. All others are those of the world that it stands for."""

for _name in vars(World).keys() - vars(CountedWorld).keys() - _SENDING:
    if not _name.startswith("__"):
        setattr(CountedWorld, _name, property(attrgetter(f"_world.{_name}")))


def _nbytes_of(buffer: Array) -> int:
    """Return the size of whatever a world takes as an array."""
    return int(buffer.nbytes if hasattr(buffer, "nbytes") else flat("send", buffer, written=False).nbytes)


class CountedPlan(Plan):
    """Stands for a `plan` in each run of which the rank `sender` sends `nbytes`."""

    def __init__(self, plan: Plan, nbytes: int, traffic: Traffic, sender: int):
        self._plan, self.nbytes, self._traffic, self._sender = plan, nbytes, traffic, sender

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plan, name)

    def start(self) -> Work:
        self._traffic.add(self.nbytes, self._sender)
        return self._plan.start()

    def run(self) -> Array:
        self._traffic.add(self.nbytes, self._sender)
        return self._plan.run()

    def free(self) -> None:
        self._plan.free()


class CountedWindow:
    """Stands for a `window` of a `world`, and has the calls of `Window`."""

    def __init__(self, window: Window, world: CountedWorld):
        self._window, self._world = window, world

    def __getattr__(self, name: str) -> Any:
        return getattr(self._window, name)

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        self._window.put(data, peer, offset)
        self._world.note_transfer(_nbytes_of(data), self._world.rank, peer)

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        self._window.accumulate(data, peer, offset, op)
        self._world.note_transfer(_nbytes_of(data), self._world.rank, peer)

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        self._window.get(buffer, peer, offset)
        self._world.note_transfer(_nbytes_of(buffer), peer, self._world.rank)

    def fetch_add(self, number: float, peer: int, offset: int = 0) -> Any:
        before = self._window.fetch_add(number, peer, offset)
        self._world.note_transfer(self._window.local.itemsize, self._world.rank, peer)
        self._world.note_transfer(self._window.local.itemsize, peer, self._world.rank)
        return before
