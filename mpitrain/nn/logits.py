"""The head of a language model and its loss together, so that the logits never exist whole.

The head's forward only notes its input. The loss knows which positions count, and takes a chunk of those at a time:

    rows of x -> head -> logits -> loss -> their gradient, in the same memory -> the head's backward -> rows of dx

The head's backward can be in that loop only if its gradients may be written already: if it is frozen, or if the
network's backward is the next thing to happen. Else the backward computes the chunks again, unless there is only one.

On a device each row of a chunk begins on 16 bytes, which cuBLAS's fastest kernels need, whatever the vocabulary is.
"""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.container import Wrapper, with_layers
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.hooks import replaced
from mpitrain.nn.layer import Call, Finished, Later, Layer
from mpitrain.nn.layers.activation import SoftCap
from mpitrain.nn.layers.linear import Linear, VocabularyHead
from mpitrain.nn.loss import Scored, check_label_shape, softmax_cross_entropy, total
from mpitrain.nn.notes import is_built_in, notes_on
from mpitrain.ops.cast import cast, is_half, wide_type, widened
from mpitrain.ops.cross_entropy import check_labels
from mpitrain.ops.matmul import as_rows

CHUNK_BYTES = 128 << 20
"""The most bytes of logits in one chunk. Each chunk reads all of the head's weight, so smaller ones are slower."""

DEVICE_FACTOR = 8
"""Chunks on a device are so many times larger. There each costs launches, and a pass over the head's gradient."""

TILE_BYTES = 4 << 20
"""The most bytes of logits that a `SoftCap` takes at a time. It makes several arrays of that size."""

DEVICE_TILES = 16
"""On a device a `SoftCap` takes a whole chunk in so many parts instead."""

LEAST_VOCABULARY = 1000
"""On the host, a trainer computes the logits of fewer tokens whole: they are no larger than the other activations."""

LossOfRows = Callable[[Array, slice], Scored]
"""Takes the logits of some of the rows that count, which it may overwrite, and the place of these rows among those."""


def final_layers(network: Layer) -> dict[str, Layer]:
    """Return the last layer of a plain `Sequential` by name; if that is a cap, first the one before it. Else none."""
    if declaration_of(network).joins != "chain" or "backward" in declaration_of(network).overridden:
        return {}
    layers = list(network.children().items())
    return dict(layers[-2:] if layers and type(layers[-1][1]) is SoftCap else layers[-1:])


def has_large_head(network: Layer, on_host: bool = True) -> bool:
    """Return whether the first of the `final_layers` is a head that a trainer defers."""
    head = next(iter(final_layers(network).values()), None)
    return type(head) is VocabularyHead and (head.outputs >= LEAST_VOCABULARY or not on_host)


def chunk_bytes(on_host: bool, itemsize: int) -> float:
    """Return the most bytes of logits in one chunk. On the host, a half type has only one chunk."""
    if not on_host:
        return DEVICE_FACTOR * CHUNK_BYTES
    return CHUNK_BYTES if itemsize > 2 else math.inf


def sketched(network: Any) -> Layer:
    """Return a network for trial passes: the same shapes and operations, but logits of only one position."""
    final = final_layers(network)
    head = next(iter(final.values()), None)
    if not (isinstance(head, Linear) and head.transposed and is_built_in(head)):
        return network
    return with_layers(network, network.layers | {name: _Sketch(layer) for name, layer in final.items()})


class _Sketch(Wrapper):
    """Computes the first position of each sequence on the host, and returns a view that repeats it."""

    def __init__(self, layer: Layer):
        super().__init__(layer)
        self.values, self.path = layer.values, layer.path

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return self.layer.flops(x_shape, y_shape)

    def backward_flops(
        self, x_shape: tuple[int, ...], y_shape: tuple[int, ...], frozen: Collection[str]
    ) -> tuple[float, float]:
        return self.layer.backward_flops(x_shape, y_shape, frozen)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if not (isinstance(x, np.ndarray) and x.ndim == 3):
            return self.layer.forward(x, call)
        first, _ = self.layer.forward(x[:, :1].copy(), call)
        return np.broadcast_to(first, (*x.shape[:2], first.shape[2])), None


class DeferredHead(Wrapper):
    """A head whose forward returns `DeferredLogits`.

    Args:
        layer: The head, from (..., width) to (..., vocabulary).
        vocabulary: The number of tokens.
        cap: An elementwise layer without parameters that follows the head, or None.
        group_counts: If tensor ranks share the head: takes this rank's number of rows, and returns those of all.
        input_gradient: Whether a layer before the head learns.
    """

    def __init__(
        self,
        layer: Layer,
        vocabulary: int,
        cap: Layer | None = None,
        group_counts: Callable[[int], list[int]] | None = None,
        input_gradient: bool = True,
    ):
        super().__init__(layer)
        self.vocabulary, self.cap, self.group_counts = vocabulary, cap, group_counts
        self.input_gradient = input_gradient

    @property
    def linear(self) -> Layer:
        """The head itself, inside its wrappers."""
        layer = self.layer
        while isinstance(layer, Wrapper):
            layer = layer.layer
        return layer

    def forward(self, x: Array, call: Call) -> tuple[Any, Any]:
        logits = DeferredLogits(self, x, call)
        return logits, logits

    def backward(
        self,
        context: Any,
        dy: Array | None,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> Array | None:
        """Do what is left of the head's backward. `dy` is the gradient of `log_probabilities`; None after `scored`."""
        logits: DeferredLogits = context
        if dy is not None:
            logits.weigh(dy)
        return logits.backward(accumulate, finished, input_gradient, later)


class DeferredLogits:
    """The logits of a `head` for the input `x`, which are not computed yet. On tensor ranks all methods are collective.

    Attributes:
        shape: That of the whole logits.
        accumulate: The argument of the backward, if that follows the loss at once. Else None.
    """

    def __init__(self, head: DeferredHead, x: Array, call: Call):
        self.shape = (*x.shape[:-1], head.vocabulary)
        self.accumulate: bool | None = None
        self._head, self._x, self._call = head, x, call
        self._xp = namespace(x)
        self._is_done = False  # the loss has run the head's backward
        self._dx: Array | None = None
        self._kept: list[tuple[slice, Any, Array]] = []  # the only chunk: its place, context and gradient

    def whole(self) -> Array:
        """Return all logits, for a pass without a backward."""
        y = self._head.layer.forward(self._x, self._call)[0]
        return y if self._head.cap is None else self._head.cap.forward(y, self._call)[0]

    def scored(self, loss: Callable[..., Scored], labels: np.ndarray, scale: float, ignore: int | None) -> Scored:
        """Return the sums of a `loss` like `softmax_cross_entropy` over the labels that are not `ignore`.

        The gradient stays here, for the head's backward. If the labels are on a device, no row is skipped.
        """
        self._choose(labels, ignore)
        own = self._labels  # a closure over `self` would keep the arrays until the garbage collector runs
        self._loss: LossOfRows = lambda logits, rows: loss(logits, own[rows], scale, in_place=True)
        sums: list[Scored] = []
        if self._call.forgetting:
            self._forward(sums)
        elif self.accumulate is not None or not self._head.is_trainable():
            self._dx = self._back(self._chunks(sums), bool(self.accumulate), self._head.input_gradient)
            self._is_done = True
        elif len(self._turns) == 1:
            self._kept = list(self._chunks(sums))
        else:
            self._forward(sums)
        loss_sum, score_sum = (total([one[at] for one in sums]) for at in range(2))
        return Scored(loss_sum, score_sum, None)

    def log_probabilities(self, labels: np.ndarray, ignore: int | None) -> Array:
        """Return log softmax(logits)[label] in the shape of the `labels`, with 0 where the label is `ignore`."""
        self._choose(labels, ignore)
        xp, own = self._xp, self._labels
        found = xp.empty(len(own), wide_type(self._x.dtype))

        def note(logits: Array, rows: slice) -> Scored:
            wide = widened(logits)
            wide -= wide.max(axis=1, keepdims=True)
            found[rows] = wide[xp.arange(len(wide)), own[rows]]
            found[rows] -= xp.log(xp.exp(wide, out=wide).sum(axis=1))
            return Scored(0.0, 0, None)

        self._loss = note
        self._forward([])
        every = xp.zeros(labels.size, found.dtype)
        every[self._place(slice(None))] = found
        return every.reshape(labels.shape)

    def weigh(self, gradient: Array) -> None:
        """Take the gradient of the `log_probabilities`, for the backward."""
        own, factors = self._labels, gradient.reshape(-1, 1)[self._place(slice(None))]

        def weighted(logits: Array, rows: slice) -> Scored:
            scored = softmax_cross_entropy(logits, own[rows], -1.0, in_place=True)
            np.multiply(scored.gradient, factors[rows], out=scored.gradient, casting="unsafe")
            return scored

        self._loss = weighted

    def backward(
        self, accumulate: bool, finished: Finished | None, input_gradient: bool, later: Later | None
    ) -> Array | None:
        """Do the head's backward, unless the loss has done it. Arguments: see `Layer.backward`."""
        learns = self._head.is_trainable()
        if self._is_done:
            dx = self._dx
        elif later is None or not learns:
            dx = self._back(self._again(), accumulate, input_gradient)
        else:
            later.append(partial(self.backward, accumulate, finished, input_gradient=False, later=None))
            return self._back(self._again(), accumulate, True, weights=False) if input_gradient else None
        if learns and finished is not None:
            finished("")
        return dx

    def _choose(self, labels: np.ndarray, ignore: int | None) -> None:
        """Find the rows that count, and cut them into chunks: equally many on all ranks that share the head."""
        check_label_shape(self.shape, labels.shape)
        flat, head = labels.reshape(-1), self._head
        rows, own = None, flat
        if namespace(labels) is np:
            if ignore is not None and ignore in flat:
                own = flat[rows := np.flatnonzero(flat != ignore)]
            check_labels(own, head.vocabulary)
        self._rows = None if rows is None else self._xp.asarray(rows)
        self._labels, count = self._xp.asarray(own), len(own)
        counts, copies = ([count], 1) if head.group_counts is None else (head.group_counts(count), 3)
        most = chunk_bytes(self._xp is np, self._x.itemsize)
        row = copies * head.vocabulary * self._x.itemsize
        turns = 1 if math.isinf(most) else max(1, math.ceil(max(counts) / max(1, most // row)))

        def chunk(rows: int, turn: int) -> range:  # none is larger than the one before, whose memory it gets
            size = math.ceil(rows / turns)
            return range(min(rows, turn * size), min(rows, (turn + 1) * size))

        self._turns = [
            (slice(chunk(count, turn).start, chunk(count, turn).stop), tuple(len(chunk(one, turn)) for one in counts))
            for turn in range(turns)
        ]

    def _place(self, rows: slice) -> Any:
        """Return the index among all rows of some of the `rows` that count."""
        return rows if self._rows is None else self._rows[rows]

    def _chunks(self, sums: list[Scored]) -> Iterator[tuple[slice, Any, Array]]:
        """Yield each chunk's place, the head's context and the gradient of its logits. Append its loss to `sums`."""
        x = as_rows(self._x)
        for rows, counts in self._turns:
            yield rows, *self._chunk(x[self._place(rows)], rows, counts, sums)

    def _chunk(self, x: Array, rows: slice, counts: tuple[int, ...], sums: list[Scored]) -> tuple[Any, Array]:
        with replaced(self._head.linear, "_aligns_rows", True):
            logits, context = self._head.layer.forward(x, self._call._replace(counts=counts))
        if (cap := self._head.cap) is None:
            scored = self._loss(logits, rows)
            sums.append(scored._replace(gradient=None))
            return context, scored.gradient
        most = TILE_BYTES if self._xp is np else chunk_bytes(False, logits.itemsize) / DEVICE_TILES
        step = max(1, int(most // (logits.shape[1] * logits.itemsize)))
        for start in range(0, len(logits), step):
            tile = logits[start : start + step]
            capped, kept = cap.forward(tile, self._call)
            scored = self._loss(capped.copy(), slice(rows.start + start, rows.start + start + len(tile)))
            sums.append(scored._replace(gradient=None))
            if scored.gradient is not None and not self._call.forgetting:
                tile[...] = cap.backward_input(kept, scored.gradient)
        return context, logits

    def _forward(self, sums: list[Scored]) -> None:
        for chunk in self._chunks(sums):
            del chunk  # before the next one is made

    def _again(self) -> Iterator[tuple[slice, Any, Array]]:
        return iter(self._kept) if self._kept else self._chunks([])

    def _back(
        self, chunks: Iterator[tuple[slice, Any, Array]], accumulate: bool, input_gradient: bool, weights: bool = True
    ) -> Array | None:
        """Run the head's backward for each chunk, and return the gradient of the whole input."""
        head, shape = self._head.layer, self._x.shape
        dx = empty(shape, self._x.dtype, self._xp) if input_gradient else None
        if dx is not None and self._rows is not None:
            dx[...] = 0
        sums_wide = weights and len(self._turns) > 1 and is_half(self._x.dtype)
        with _summing_in_float32(self._head.linear, accumulate) if sums_wide else nullcontext():
            for rows, context, gradient in chunks:
                own = head.backward(context, gradient, accumulate, None, input_gradient, None if weights else [])
                if dx is not None:
                    as_rows(dx)[self._place(rows)] = own
                accumulate = True
                del context, gradient  # before the next chunk is made
        return dx


@contextmanager
def _summing_in_float32(layer: Layer, accumulate: bool) -> Iterator[None]:
    """Let a layer's backward add up its gradients in float32 within the block, and round them once at its end."""
    frozen = notes_on(layer).frozen
    learning = {one.name: layer.gradients[one.name] for one in layer.parameters() if one.name not in frozen}
    sums = {name: empty(stored.shape, np.float32, namespace(stored)) for name, stored in learning.items()}
    for name, stored in learning.items():
        if layer.adds(name, accumulate):
            cast(stored, sums[name])
    with replaced(layer, "gradients", sums):
        yield
    for name, stored in learning.items():
        cast(sums[name], stored)
