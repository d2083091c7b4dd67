"""A world whose data may lie on the ranks' devices.

Arrays of the host go to the world that was there before; arrays of the device to a world that reaches devices, which
has been chosen for all ranks (`transport`). All calls of a collective give arrays of the same side on all ranks.
"""

import os
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias, cast

from mpitrain.base.array import as_array, is_traced, namespace
from mpitrain.engines.devices.messages import DeviceMessages, StagedWindow
from mpitrain.engines.devices.pinned import PinnedWorld
from mpitrain.engines.devices.streams import StreamWorld, is_reached
from mpitrain.engines.execute import call_each
from mpitrain.world import AlgorithmLike, Array, Envelope, Event, Window, Work, World

if TYPE_CHECKING:
    from mpitrain.engines.devices.cuda_aware import AwareWorld

ForDevices: TypeAlias = "StreamWorld | AwareWorld | PinnedWorld"


class DeviceWorld(World):
    """`host` is the world of the same ranks, and remains its owner's. What `make` makes of a copy of it reaches their
    devices; `why` says why that way. Collective to make and close."""

    shared_gpus = ""  # if ranks share GPUs: a sentence that says so

    def __init__(self, host: World, xp: ModuleType, make: Callable[[World], ForDevices], why: str):
        own = host.split(0, host.rank)
        assert own is not None
        self.host, self.xp, self.devices, self.why = host, xp, make(own), why
        self._make = make
        self._owned: World | None = None  # the host's part, of a world that was split off
        self.rank, self.size, self.crowded, self.tuning = host.rank, host.size, host.crowded, host.tuning
        self.node, self.node_rank, self.node_size = host.node, host.node_rank, host.node_size
        self.engine, self.engines = self.devices.engine, self.devices.engines
        self.is_guest = host.is_guest
        self.orders_messages = self.devices.orders_messages
        self._messages = DeviceMessages(host, xp, direct=self.engine == "cuda_aware")

    def empty(self, count: int, dtype: Any = "float32") -> Array:
        """Memory of the device, as its pool gives it: aligned to 512 bytes."""
        return self.xp.empty(count, dtype)

    def explain(self, collective: str, nbytes: int, once: bool = False) -> Any:
        """For data on devices."""
        return self.devices.explain(collective, nbytes, once)

    def observe(self, observer: Callable[[Event], None]) -> Callable[[], None]:
        """Of both sides; of works on devices the host hears when it looks, at the latest in `settle`."""
        ends = self.host.observe(observer), self.devices.observe(observer)
        return partial(call_each, ends)

    def move_on(self) -> None:
        self.devices.move_on()
        self.host.move_on()

    def settle(self) -> None:
        """Return once everything that was started on devices is done: then all events have their times."""
        self.devices.settle()

    def barrier(self, *, algorithm: AlgorithmLike = "auto") -> None:
        """Of the hosts, once this rank's device has done what it was given."""
        self.settle()
        self.host.barrier(algorithm=algorithm)

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        return (self._messages if namespace(buffer) is self.xp else self.host).start_send(buffer, peer, tag)

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        return (self._messages if namespace(buffer) is self.xp else self.host).start_recv(buffer, peer, tag)

    def recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Array:
        if namespace(buffer) is self.xp:
            return super().recv(buffer, peer, tag)
        return self.host.recv(buffer, peer, tag)

    def start_send_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        if self.orders_messages and namespace(buffer) is self.xp:
            return self.devices.start_send_in_order(buffer, peer, tag)
        return self.start_send(buffer, peer, tag)

    def start_recv_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        if self.orders_messages and namespace(buffer) is self.xp:
            return self.devices.start_recv_in_order(buffer, peer, tag)
        return self.start_recv(buffer, peer, tag)

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        return self.host.probe(peer, tag)

    def window(self, count: int, dtype: Any = "float32") -> Window:
        """Return a window of host memory, whose calls also take arrays of the device."""
        return cast(Window, StagedWindow(self.host.window(count, dtype)))

    def _window_of_some(self, count: int, dtype: Any, holds: bool) -> Window:
        return cast(Window, StagedWindow(self.host._window_of_some(count, dtype, holds)))

    def now(self) -> float:
        return self.host.now()

    def sleep(self, seconds: float) -> None:
        self.host.sleep(seconds)

    def background(self, function: Callable[[], Any]) -> Work:
        def on_device() -> Any:
            self.devices.queue.device.use()  # a new thread has GPU 0
            return function()

        return self.host.background(on_device)

    def wait_for_compute(self) -> None:
        mark, works = self.xp.cuda.get_current_stream().record(), self.devices.progress.works
        while works.under_way and not self.orders_messages and not is_reached(self.xp, mark):  # NCCL needs no host
            works.move_on()
            os.sched_yield()
        mark.synchronize()
        works.move_on()

    def split(self, color: int | None, key: int = 0) -> "DeviceWorld | None":
        """The same transport, among fewer."""
        self.devices.set_out()
        part = self.host.split(color, key)
        if part is None:
            return None
        world = DeviceWorld(part, self.xp, self._make, self.why)
        world._owned = part
        return world

    def close(self) -> None:
        """The part that reaches devices. `host` stays open."""
        self.devices.close()
        if self._owned is not None:
            self._owned.close()

    def abort(self, code: int = 1) -> NoReturn:
        self.host.abort(code)

    def _run(self, collective: str, *arguments: Any) -> Any:
        return self._side(arguments[0], *arguments[2:])._run(collective, *arguments)

    def _bound(self, collective: str, buffer: Array | None, algorithm: AlgorithmLike, *rest: Any, **others: Any) -> Any:
        return self._side(buffer, *rest, **others)._bound(collective, buffer, algorithm, *rest, **others)

    def _side(
        self,
        buffer: Array | None,
        op: Any = None,
        root: int = 0,
        counts: Any = None,
        received: Array | None = None,
        *rest: Any,
        **others: Any,
    ) -> World:
        """Whose arrays these are. Calls of the host block, so what was started on devices sets out first."""
        array = received if buffer is None else buffer
        if array is not None and not is_traced(array) and namespace(as_array(array)) is self.xp:
            return self.devices
        self.devices.set_out()
        return self.host
