"""A world of one, without MPI: every schedule of size 1 is local."""

import time
from typing import Any

import numpy as np

from mpitrain.engines.buffers import flat
from mpitrain.engines.call import Call
from mpitrain.engines.execute import NoMessages, StagedPlan
from mpitrain.engines.progress import Progress, Works
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.engines.window_checks import check_access, check_number, operation
from mpitrain.errors import Deadlock, ScheduleError
from mpitrain.tuning import Choice, JobShape, Tuning, choose
from mpitrain.world import AlgorithmLike, Array, Envelope, Operation, Window, Work, World

# One-sided access in a world of one: to its own memory, at once.


class LocalWindow(Window):
    """Every access has ended when its call returns."""

    def __init__(self, memory: np.ndarray):
        self.local = memory

    def reach(self, peer: int) -> np.ndarray:
        return self.local

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        array = flat("put", data, written=False)
        self._part(peer, offset, array)[...] = array

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        array = flat("get", buffer)
        array[...] = self._part(peer, offset, array)

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        array = flat("accumulate", data, written=False)
        target = self._part(peer, offset, array)
        operation(op, target.dtype).combine(target, array, out=target)

    def fetch_add(self, number: float, peer: int, offset: int = 0) -> Any:
        check_number(self.local.dtype, number)
        place = self._part(peer, offset, np.empty(1, self.local.dtype))
        before = place[0].item()
        place += place.dtype.type(number)
        return before

    def flush(self, peer: int | None = None) -> None:
        pass

    def free(self) -> None:
        self.local = np.empty(0, self.local.dtype)

    def _part(self, peer: int, offset: int, array: np.ndarray) -> np.ndarray:
        offset = check_access(1, self.local.size, self.local.dtype, peer, offset, array)
        return self.local[offset : offset + array.size]


# Messages in a world of one: from its rank to itself. What is sent is copied at once, so that nobody has to wait.


class Taken(Work):
    """A message that is to be received."""

    _envelope: Envelope | None = None

    def __init__(self, buffer: Array, tag: int | None):
        self.buffer, self.tag = buffer, tag

    @property
    def envelope(self) -> Envelope | None:
        return self._envelope

    def fits(self, sent: Envelope) -> bool:
        return self.tag in (None, sent.tag)

    def take(self, sent: Envelope, data: np.ndarray) -> None:
        room = flat("recv", self.buffer).view("u1")
        if room.size < data.size:
            raise ValueError(f"recv: room for {room.size:,} bytes, but the message has {data.size:,}")
        room[: data.size], self._envelope = data, sent

    def test(self) -> bool:
        return self._envelope is not None

    def wait(self) -> Array:
        if self._envelope is None:
            tag = "" if self.tag is None else f" with tag {self.tag}"
            raise Deadlock(f"the only rank waits for a message{tag} from itself, and has sent none")
        return self.buffer


class Sent(Work):
    def test(self) -> bool:
        return True

    def wait(self) -> Array:
        return None


class SoloWorld(ScheduledWorld):
    """What `mpitrain.init()` gives a process that no launcher started."""

    rank, size = 0, 1
    node, node_rank, node_size = 0, 0, 1
    engine = "solo"
    engines = (engine,)
    tuning = Tuning(JobShape("none", ranks=1, nodes=1, ranks_per_node=1, crowded=False))

    def __init__(self, works: Works | None = None) -> None:
        super().__init__(NoMessages(Progress(time.perf_counter, works or Works())))
        self._sent: list[tuple[Envelope, np.ndarray]] = []
        self._awaited: list[Taken] = []

    def barrier(self, *, algorithm: AlgorithmLike = "auto") -> None:
        self._check_open()

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        peer, tag = self._check_peer("send", peer, tag)
        data = flat("send", buffer, written=False).view("u1").copy()
        sent = Envelope(0, tag, data.size)
        taker = next((work for work in self._awaited if work.fits(sent)), None)
        if taker is None:
            self._sent.append((sent, data))
        else:
            self._awaited.remove(taker)
            taker.take(sent, data)
        return Sent()

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        peer, tag = self._check_peer("recv", peer, tag)
        work = Taken(buffer, tag)
        place = next((place for place, (sent, _) in enumerate(self._sent) if work.fits(sent)), None)
        if place is None:
            self._awaited.append(work)
        else:
            work.take(*self._sent.pop(place))
        return work

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        peer, tag = self._check_peer("probe", peer, tag)
        return next((sent for sent, _ in self._sent if tag in (None, sent.tag)), None)

    def window(self, count: int, dtype: Any = "float32") -> Window:
        self._check_open()
        memory = self.empty(count, dtype)
        memory[...] = 0
        return LocalWindow(memory)

    def reach(self, buffer: Array) -> list[Array]:
        self._check_open()
        return [flat("reach", buffer)]

    def split(self, color: int | None, key: int = 0) -> World | None:
        self._check_color(color)
        return None if color is None else SoloWorld(self.progress.works)

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        choice = choose(collective, nbytes, self.tuning, engines=("mpi",), **call | {"library": False, "once": False})
        return choice._replace(engine=self.engine, runner_up="none")

    def _opaque(self, call: Call, operation: Operation, why: str) -> StagedPlan:
        raise ScheduleError(f"the MPI library cannot run {call.collective} in a process without MPI: use engine mpi")
