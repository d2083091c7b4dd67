"""A pass of the network as one CUDA graph: recorded once, then launched as a whole.

A small network is done with its kernels sooner than Python can launch them one by one. A graph of all of them costs
one launch. It works on the memory of when it was recorded, so that batches are copied to one place first, and all
that lies between comes from a pool of its own, which nobody else gets memory from. The numbers that are arguments of
kernels stay what they were: a batch of another shape, or another scale of the loss, is another graph.

    CUDA C++ Programming Guide, "CUDA Graphs"
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.array import Array
from mpitrain.device import Device
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Call
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.terms import Summands

Batch = tuple[Any, Any]
Compute = Callable[[Any, Any, Any], Any]

KEPT = 4
"""Graphs at most: the usual batch, an epoch's last one, and a scale before."""


class GraphedPasses(Passes):
    """Passes of one microbatch, each as one launch. Buckets go out after it."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self.graphs = Graphs(self.replica.device, self._whole_pass, self.replica.buffers)

    def forward_and_backward(self, batches: Batches, step: int, counted: Totals) -> None:
        batch = batches.take(step, 0)
        if batch.mask is not None or batch.target_mask is not None:
            raise UsageError("graphs: expected batches without masks or ignored labels; omit graphs")
        if batch.targets.dtype.names:
            raise UsageError("graphs: expected batches with one array of targets; omit graphs")
        scales = tuple(self.strategy.update.scale / (count or 1) for count in (counted.targets, counted.samples))
        self.own_sums, self.replica.terms.summands = self.graphs(batch.inputs, batch.targets, scales)
        self.strategy.scored(*self.own_sums)
        for unit in self.partition.layout.units:
            self._finished(len(batch.targets), 0, unit)

    def _whole_pass(self, inputs: Any, targets: Any, scales: tuple[float, float]) -> tuple[tuple[Any, Any], Summands]:
        """Do all that happens on the device between a batch and its gradients. `scales`: of the loss, and of terms."""
        self.replica.terms.begin()
        call = Call(True, self.options.seed, sample_weight=scales[1])
        scored = self.replica.pass_placed(inputs, targets, scales[0], call)
        return (scored.loss_sum, scored.score_sum), self.replica.terms.summands


class Graphs:
    """`compute(inputs, targets, scale)` reads a batch on the device, writes gradients, and gives the sums of the
    loss on the device; it may not look at any number. `moved` is memory that it moves on, rather than overwrites.

    The first call for a kind of batch runs it as it is, which compiles the kernels; the second records it.
    """

    def __init__(self, device: Device, compute: Compute, moved: Array):
        self.device, self.compute, self.moved = device, compute, moved
        self._pool = device.xp.cuda.MemoryPool()
        self._stream = device.xp.cuda.Stream(non_blocking=True)
        self._recorded: dict[Any, Recorded | None] = {}

    def __call__(self, inputs: Any, targets: np.ndarray, scale: Any) -> Any:
        """Of a batch on the host."""
        kind = (*_kinds(inputs), *_kinds(targets), scale)
        if kind not in self._recorded:
            while len(self._recorded) >= KEPT:
                del self._recorded[next(iter(self._recorded))]
            self._recorded[kind] = None
            return self.compute(self._placed(inputs), self._placed(targets), scale)
        recorded = self._recorded[kind]
        if recorded is None:
            recorded = self._recorded[kind] = self._record(inputs, targets, scale)
        recorded.take(inputs, targets)
        recorded.graph.launch(self.device.xp.cuda.get_current_stream())
        return recorded.sums

    def _record(self, inputs: Any, targets: np.ndarray, scale: Any) -> "Recorded":
        xp, before = self.device.xp, self.moved.copy()
        self._stream.wait_event(xp.cuda.get_current_stream().record())  # the last update, and that copy
        with xp.cuda.using_allocator(self._pool.malloc), self._stream:
            batch = self._placed(inputs), self._placed(targets)
            self.compute(*batch, scale)  # so that the pool has all the memory: none can be had while recording
            self._stream.begin_capture()
            try:
                sums = self.compute(*batch, scale)
            finally:
                graph = self._stream.end_capture()
        self._stream.synchronize()
        self.moved[...] = before
        return Recorded(graph, batch, sums)

    def _placed(self, host: Any) -> Any:
        return tuple(map(self._placed, host)) if isinstance(host, tuple) else self.device.array(host)


class Recorded:
    """A graph, where it finds its batch, and where it leaves the sums."""

    def __init__(self, graph: Any, batch: Batch, sums: Any):
        self.graph, self.batch, self.sums = graph, batch, sums

    def take(self, inputs: Any, targets: np.ndarray) -> None:
        for place, host in zip(_arrays(self.batch), _arrays((inputs, targets)), strict=True):
            place.set(np.ascontiguousarray(host))


def _arrays(batch: Any) -> list[Any]:
    return [array for part in batch for array in _arrays(part)] if isinstance(batch, tuple) else [batch]


def _kinds(arrays: Any) -> list[tuple[Any, ...]]:
    return [(array.shape, array.dtype) for array in _arrays(arrays)]
