"""The network's forward and backward as CUDA graphs: each is recorded once, and then launched with one call.

A small network is done with its kernels sooner than Python can launch them one by one. A graph works on the memory of
when it was recorded, and its kernels keep their arguments. So all that differs from step to step is copied into place
first: the inputs, the mask, and the step and samples from which dropout draws. All memory in between comes from a pool
that only the graphs use.

    inputs -> forward graph -> output -> loss, launched as usual -> gradient -> backward graph -> exchange

The loss stays outside, so it may have another scale and other labels in each step. A batch of another shape, or a
microbatch that adds to the gradients, has its own pair of graphs.

    CUDA C++ Programming Guide, "CUDA Graphs"
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from mpitrain.array import namespace
from mpitrain.device import Device
from mpitrain.errors import UsageError
from mpitrain.nn.container import Wrapper
from mpitrain.nn.layer import Call, Finished, Layer
from mpitrain.nn.logits import DeferredLogits
from mpitrain.ops.dropout import counters_on_device, counting_from
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.tape.traced import flattened, mapped
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.terms import Summands, Terms

KEPT = 16
"""Kinds of batches at most. Usual are two shapes, in an epoch's last step and before, each of two microbatches."""


class GraphedPasses(Passes):
    """Passes whose forward and backward are graphs. Buckets go out after the backward."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self.graphs = Graphed(self.partition.stage.parts[0], self.replica.device, self.replica.terms)

    def deal(self, samples: Any, ignored: int | None) -> Batches:
        batches = super().deal(samples, ignored)
        batches.keep_padding()  # else nearly every batch would have another shape
        return batches

    def _run(self, microbatches: list[Microbatch], counted: Totals) -> None:
        stage = self.partition.stage
        self.graphs.begin(one.accumulate for one in microbatches)
        parts, stage.parts = stage.parts, [self.graphs]
        try:
            super()._run(microbatches, counted)
        finally:
            stage.parts = parts


@dataclass
class Recorded:
    """The graphs of one kind of batch, the arrays that they read, and what they leave.

    Attributes:
        given: The inputs, the mask, and the result of `counters_on_device`.
        call: The one with which they were recorded.
        summands: What modules add to the loss.
        context: That of the forward, until the backward is recorded.
        dy: The gradient of the output; for `DeferredLogits`, that of the head's input.
        units: The units that the backward finishes, in its order.
    """

    given: Any
    call: Call
    forward: Any = None
    output: Any = None
    summands: Summands = field(default_factory=list)
    context: Any = None
    dy: Any = None
    backward: Any = None
    units: list[str] = field(default_factory=list)


class Graphed(Wrapper):
    """Runs a whole network in training. The first batch of a kind runs as it is, which compiles the kernels and fills
    their caches. The second is recorded."""

    def __init__(self, layer: Layer, device: Device, terms: Terms):
        super().__init__(layer)
        self._device, self._terms = device, terms
        self._pool, self._stream = device.xp.cuda.MemoryPool(), device.xp.cuda.Stream(non_blocking=True)
        self._kinds: dict[Any, Recorded | None] = {}
        self.begin(iter(()))

    def begin(self, accumulating: Iterator[bool]) -> None:
        """Prepare for the microbatches of a step. `accumulating` says for each whether it adds to the gradients."""
        self._accumulating, self._is_in_use = accumulating, False

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        kind = _kind((x, call.mask)), call.sample_weight, next(self._accumulating)
        if self._is_in_use or kind not in self._kinds:  # the graphs share their memory: one microbatch at a time
            self._kinds.setdefault(kind, None)
            if len(self._kinds) > KEPT:
                del self._kinds[next(iter(self._kinds))]
            # No padding is skipped by a copy of the mask, as in a graph. So a resumed run has the same bits.
            y, context = self.layer.forward(x, call._replace(mask=_copied(call.mask)))
            return y, (None, context)
        self._is_in_use = True
        counters = counters_on_device(self._device.xp, call.samples, call.step)
        if (recorded := self._kinds[kind]) is None or recorded.backward is None:
            given = _copied((x, call.mask, counters))
            recorded = self._kinds[kind] = Recorded(given, call._replace(mask=given[1]))
            self._record_forward(recorded)
        else:
            _copy_into(recorded.given, (x, call.mask, counters))
            recorded.forward.launch()
        self._terms.summands += [(name, _copied(total)) for name, total in recorded.summands]
        y = recorded.output.anew() if isinstance(recorded.output, DeferredLogits) else _copied(recorded.output)
        return y, (recorded, y if isinstance(y, DeferredLogits) else None)

    def backward(
        self,
        context: Any,
        dy: Any,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Any = None,
    ) -> None:
        """Write the gradients of the parameters, at once. Arguments: see `Layer.backward`."""
        recorded, own = context
        if recorded is None:
            self.layer.backward(own, dy, accumulate, finished, False)
            return
        if own is not None:
            dy = own.backward(accumulate, None, own.head.input_gradient, None)
        if recorded.backward is None:
            self._record_backward(recorded, dy, accumulate)
        elif _kind(dy) == _kind(recorded.dy):
            _copy_into(recorded.dy, dy)
            recorded.backward.launch()
        else:
            raise UsageError("graphs: the loss reads other outputs than before, expected the same in each step")
        self._is_in_use = False
        if finished is not None:
            for unit in recorded.units:
                finished(unit)

    def _record_forward(self, recorded: Recorded) -> None:
        before = len(self._terms.summands)
        recorded.forward, result = self._record(recorded, self.layer.forward, recorded.given[0], recorded.call)
        recorded.output, recorded.context = result
        recorded.summands, self._terms.summands = self._terms.summands[before:], self._terms.summands[:before]

    def _record_backward(self, recorded: Recorded, dy: Any, accumulate: bool) -> None:
        recorded.dy = dy = _copied(dy)
        if isinstance(recorded.output, DeferredLogits):
            recorded.output.skip_backward(dy)
            dy = None
        context, recorded.context = recorded.context, None
        arguments = context, dy, accumulate, recorded.units.append, False
        recorded.backward, _ = self._record(recorded, self.layer.backward, *arguments)

    def _record(self, recorded: Recorded, work: Callable[..., Any], *arguments: Any) -> tuple[Any, Any]:
        """Record `work(*arguments)`, and launch it. Return the graph, and the work's result."""
        counting = counting_from(recorded.given[2], recorded.call.samples, recorded.call.step)
        with counting, self._device.xp.cuda.using_allocator(self._pool.malloc), self._stream:
            self._stream.begin_capture()
            try:
                result = work(*arguments)
            except BaseException as error:
                with suppress(RuntimeError):  # a refused call spoils the capture
                    self._stream.end_capture()
                if not isinstance(error, RuntimeError):
                    raise
                raise UsageError(
                    f"graphs: a layer cannot be recorded ({' '.join(str(error).split())}): expected layers that "
                    f"neither read numbers from the device nor take arrays from the host; omit graphs"
                ) from error
            graph = self._stream.end_capture()
        if self._device.name != "emulated":  # which does the work while it records
            graph.launch()
        return graph, result


def _kind(arrays: Any) -> tuple[Any, ...]:
    """Return the shapes and types of nested arrays, any of which may be None."""
    return tuple(None if one is None else (one.shape, one.dtype) for one in flattened(arrays)[0])


def _copied(arrays: Any) -> Any:
    return mapped(lambda one: one if namespace(one) is np else one.copy(), arrays)


def _copy_into(targets: Any, sources: Any) -> None:
    for target, source in zip(flattened(targets)[0], flattened(sources)[0], strict=True):
        if target is not None:
            target[...] = source
