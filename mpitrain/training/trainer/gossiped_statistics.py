"""Batch norm under `gossip`: a replica normalises by its own batch, and by what it has heard of the others' batches.

    sums = own sums + KEEP * heard;      heard = mix(sums)                  forward and backward, for each layer

On unequal data, a replica's own statistics would take out just what tells its classes from the others. The heard sums
are a few steps old, but of all ranks, and no layer waits for them. They travel beside the model, with the running
statistics. Since they are sums of real batches, with their count, the variance is never negative.

A layer that is called several times for one microbatch gets inputs of several kinds, such as real and generated images.
Their statistics must not mix, so such a layer sends zeros, and keeps to its own batch.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.engines.buffers import address
from mpitrain.nn import BatchNorm
from mpitrain.nn.container import leaves
from mpitrain.nn.layer import Layer

KEEP = 0.8
"""With less, the own batch biases the statistics. With more, they lag behind the weights."""


class Places(NamedTuple):
    """Where the numbers of one layer are in the message."""

    forward: slice
    backward: slice
    mean: slice
    variance: slice


def summing_layers(model: Layer) -> list[BatchNorm]:
    """Return the batch norms of a model that take the statistics of several ranks."""
    return [layer for _, layer in leaves(model) if isinstance(layer, BatchNorm) and layer._sums_over_ranks]


class GossipedStatistics:
    """The statistics of some `layers`, in a message that a `CorrectedGossip` mixes and saves.

    A layer has a `path`, `channels` and `running` statistics, like a `BatchNorm`. Those are parts of the vector
    `buffers`. A step has so many `microbatches`.
    """

    def __init__(self, layers: Sequence[Any], strategy: Any, microbatches: int, buffers: Array):
        self._update = strategy.update
        self._places = dict[str, Places]()
        end = 0
        for layer in layers:
            edges = (end + np.cumsum([0, 1 + 2 * layer.channels, *np.multiply(layer.channels, [2, 1, 1])])).tolist()
            self._places[layer.path] = Places(*map(slice, edges, edges[1:]))
            end = edges[-1]
        self._message = strategy.carry_statistics(end)
        self._heard = self._message.copy()  # it keeps its memory, which a CUDA graph reads
        in_message = list[int]()
        in_buffers = list[int]()
        for layer, name in product(layers, ("mean", "variance")):
            place = getattr(self._places[layer.path], name)
            first = (address(layer.running[name]) - address(buffers)) // buffers.itemsize
            in_message += range(place.start, place.stop)
            in_buffers += range(first, first + layer.channels)
        self._in_message, self._in_buffers = namespace(buffers).asarray([in_message, in_buffers], np.int64)
        self._buffers = buffers
        self._microbatches = microbatches
        self._calls = Counter[tuple[str, bool]]()  # in this step, by layer and direction

    def begin(self) -> None:
        """Set aside what has been heard, so that all passes of a step get the same."""
        self._heard[...] = KEEP * self._message
        self._calls.clear()

    def add_heard(self, layer: Any, is_backward: bool, sums: Array, recomputing: bool = False) -> Array:
        """Return a layer's `sums` plus those that have been heard, and keep the result for the next message."""
        self.count_calls([(layer, is_backward, recomputing)])
        return self.with_heard(layer, is_backward, sums, self._update.scale)

    def with_heard(self, layer: Any, is_backward: bool, sums: Array, loss_scale: float) -> Array:
        """Do the device's part of `add_heard`, which a CUDA graph can record, in a pass with this scale of the loss."""
        places = self._places[layer.path]
        xp = namespace(sums)
        place, scale = (places.backward, loss_scale) if is_backward else (places.forward, 1.0)
        total = sums + scale * self._heard[place]
        self._message[place] = xp.where(xp.isfinite(total), total / scale, self._message[place])  # fp16 overflows
        return total

    @contextmanager
    def message_kept(self) -> Iterator[None]:
        """Let the passes within a block leave no trace in the message."""
        message = self._message.copy()
        try:
            yield
        finally:
            self._message[...] = message

    def count_calls(self, calls: Sequence[tuple[Any, bool, bool]]) -> None:
        """Count calls in this step: each has its layer, whether it is a backward, and whether it is recomputed."""
        for layer, is_backward, recomputing in calls:
            self._calls[layer.path, is_backward] += not recomputing

    @contextmanager
    def with_running(self) -> Iterator[None]:
        """Let the message carry the running statistics, for a `with` block that mixes it."""
        self._message[self._in_message] = self._buffers[self._in_buffers]
        for (path, _), calls in self._calls.items():
            if calls > self._microbatches:
                self._message[self._places[path].forward.start : self._places[path].backward.stop] = 0
        yield
        self._buffers[self._in_buffers] = self._message[self._in_message]
