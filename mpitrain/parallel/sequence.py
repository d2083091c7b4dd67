"""Sequence parallelism by ring attention: each rank holds a part of every sequence.

Only attention mixes positions. Its queries stay on their rank, and keys and values travel around the ring. While a rank
attends to the keys that it holds, the next ones arrive. The results of two blocks of keys are merged by the logarithms
of their softmax's denominators, so no rank ever holds more than three parts' keys:

    l = log(exp l1 + exp l2)        y = y1 exp(l1 - l) + y2 exp(l2 - l)

In the backward the keys and values go round again, and behind them the sums of their gradients, which end at home. The
messages are the steps of `ring.allgather` and `ring.reduce_scatter`.

Under a causal mask late queries have more work than early ones. So a sequence is cut into 2 p pieces, and each rank
gets an early and a late one (zigzag). Then all ranks have the same work in every step:

    piece   0 1 2 3 4 5 6 7
    rank    0 1 2 3 3 2 1 0

For each attention layer a rank sends 3 (p - 1) / p times the keys and values of the whole sequences.

    Liu, Zaharia and Abbeel, Ring attention with blockwise transformers for near-infinite context, ICLR 2024
    Grattafiori et al., The Llama 3 herd of models, 2024 (section 3.3.2: the 2 p pieces)
"""

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process.global_generators import seeded
from mpitrain.collectives import ring
from mpitrain.collectives.steps import Step
from mpitrain.data import share
from mpitrain.engines.agreement import first_rank
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, subclasses_in
from mpitrain.nn.cost import pass_flops, try_forward, watching
from mpitrain.nn.declaration import declaration_of, overridden_passes, says_positionwise
from mpitrain.nn.layer import INFERENCE, Call, Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.packing import is_divisible
from mpitrain.nn.positions import Heads, Positions, spans
from mpitrain.nn.probe import probe_of
from mpitrain.ops.attention import Variant, band_of, pairs_seen
from mpitrain.ops.cast import wide_type
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.world import Work, World

KEYS, GRADIENTS = 0, 1
"""The tags of the messages."""

PROBED_LENGTH = 512
"""The longest sequence on which a subclass is tried."""

UNSEEN = -1e30
"""The logsumexp of a query that has seen no key yet. It is finite, so that two of them can be subtracted."""


def pieces_of(rank: int, size: int, length: int) -> tuple[range, range]:
    """Return the positions that a rank holds: piece `rank` from the front, and the same from the back."""
    return share(length, rank, 2 * size), share(length, 2 * size - 1 - rank, 2 * size)


class Block(NamedTuple):
    """A piece of queries and a piece of keys that they see: the places of both on their ranks, and their positions."""

    rows: slice
    columns: slice
    queries: range
    keys: range
    causal: bool
    pairs: int  # the number of scores that count

    def placed(self, variant: Variant) -> Variant:
        """Return the variant with the positions of this block."""
        return variant._replace(starts=(self.queries.start, self.keys.start))


def blocks(rank: int, source: int, size: int, length: int, causal: bool, window: int | None = None) -> Iterator[Block]:
    """Yield what a rank computes while it holds the keys of the rank `source`: the blocks in which a key is seen."""
    for queries, rows in spans(pieces_of(rank, size, length)):
        for keys, columns in spans(pieces_of(source, size, length)):
            band = band_of(len(queries), len(keys), causal, Variant(window, starts=(queries.start, keys.start)))
            if pairs := pairs_seen(len(queries), len(keys), band):
                yield Block(rows, columns, queries, keys, causal and keys == queries, pairs)


class RingAttention(Positions):
    """This rank's part of sequences of some `length`, whose other parts are on the other ranks of `world`.

    `computed` is told the operations of each block, and `wait` waits for a message.
    """

    def __init__(self, world: World, length: int, computed: Callable[[float], None], wait: Callable[[Work], Array]):
        super().__init__(length, pieces_of(world.rank, world.size, length))
        self.world, self._computed, self._wait = world, computed, wait

    def sum(self, own: Array) -> Array:
        return self.world.allreduce(own)

    def attend(self, layer: Attention, heads: Heads, mask: Array | None, variant: Variant) -> tuple[Array, Array]:
        q, k, v = heads
        xp, wide = namespace(q), wide_type(q.dtype)
        y, logsumexp = _filled(0, q.shape, wide, q), _filled(UNSEEN, (len(q), q.shape[2], q.shape[1]), wide, q)
        for source, held in self._around(k, v):
            for block in self._blocks(source, q, layer, passes=1):
                found, own = layer.attend(*_inputs(block, q, held, mask), block.causal, block.placed(variant))
                own = xp.where(xp.isinf(own), wide.type(UNSEEN), own)
                before = logsumexp[:, :, block.rows]
                merged = xp.logaddexp(before, own)
                y[:, block.rows] *= xp.exp(before - merged).transpose(0, 2, 1)[..., None]
                y[:, block.rows] += found * xp.exp(own - merged).transpose(0, 2, 1)[..., None]
                before[...] = merged
        return y.astype(q.dtype, copy=False), xp.where(logsumexp <= UNSEEN, wide.type(np.inf), logsumexp)

    def attend_backward(
        self, layer: Attention, heads: Heads, mask: Array | None, variant: Variant, result: Heads, gradients: Heads
    ) -> None:
        (q, k, v), (y, logsumexp, dy) = heads, result
        xp, wide = namespace(q), wide_type(q.dtype)
        dq = _filled(0, q.shape, wide, q)

        def gradient_of(source: int, held: Array) -> Array:
            """Add to `dq`, and return what the own queries give to the gradient of the keys and values `held`."""
            total = _filled(0, held.shape, held.dtype, held)
            for block in self._blocks(source, q, layer, passes=2):
                inputs, seen = _inputs(block, q, held, mask)
                own = tuple(
                    map(xp.ascontiguousarray, (y[:, block.rows], logsumexp[..., block.rows], dy[:, block.rows]))
                )
                dqs, dks, dvs = (empty(part.shape, part.dtype, xp) for part in inputs)
                layer.attend_backward(inputs, seen, block.causal, block.placed(variant), own, (dqs, dks, dvs))
                dq[:, block.rows] += dqs.astype(wide, copy=False)
                total[0][:, block.columns] += dks
                total[1][:, block.columns] += dvs
            return total

        around = self._around(k, v)
        home, under_way = gradient_of(*next(around)), None
        for (source, held), step in zip(around, ring.reduce_scatter(self.world.rank, self.world.size), strict=True):
            total = gradient_of(source, held)
            if under_way is not None:  # the sum of the ranks that have had these keys before
                total += self._finish(under_way)
            under_way = self._start(step, total, GRADIENTS)
        if under_way is not None:
            home += self._finish(under_way)
        for gradient, found in zip(gradients, (dq, home[0], home[1]), strict=True):
            gradient[...] = found

    def _around(self, k: Array, v: Array) -> Iterator[tuple[int, Array]]:
        """Yield each rank with its keys and values in one array, the own first. Meanwhile the next ones travel."""
        source, held = self.world.rank, empty((2, *k.shape), k.dtype, namespace(k))
        held[0], held[1] = k, v
        for step in ring.allgather(self.world.rank, self.world.size):
            under_way = self._start(step, held, KEYS)
            yield source, held
            source, held = step.recv[0].chunks.start, self._finish(under_way)
        yield source, held

    def _start(self, step: Step, own: Array, tag: int) -> tuple[Work, Work]:
        """Start a step of the ring: send `own`, and receive the like for the part that the step names."""
        (send,), (recv,) = step.send, step.recv
        positions = sum(map(len, pieces_of(recv.chunks.start, self.world.size, self.length)))
        buffer = empty((*own.shape[:2], positions, *own.shape[3:]), own.dtype, namespace(own))
        return self.world.start_recv(buffer, recv.peer, tag), self.world.start_send(own, send.peer, tag)

    def _finish(self, under_way: tuple[Work, Work]) -> Array:
        arrived, _ = map(self._wait, under_way)
        return arrived

    def _blocks(self, source: int, q: Array, layer: Attention, passes: int) -> Iterator[Block]:
        """Yield the blocks of one step. Before each, let messages move on; after it, count its operations."""
        batch, _, heads, width = q.shape
        for block in blocks(self.world.rank, source, self.world.size, self.length, layer.causal, layer.window):
            self.world.move_on()
            yield block
            self._computed(passes * 4 * batch * heads * width * block.pairs)


def _inputs(block: Block, q: Array, held: Array, mask: Array | None) -> tuple[Heads, Array | None]:
    """Return the queries, keys and values of a block, and the mask of its keys."""
    xp = namespace(q)
    q, k, v = q[:, block.rows], held[0][:, block.columns], held[1][:, block.columns]
    if xp is not np:  # its kernels take no gaps between samples
        q, k, v = map(xp.ascontiguousarray, (q, k, v))
    return (q, k, v), None if mask is None else xp.ascontiguousarray(mask[:, block.keys.start : block.keys.stop])


def _filled(value: float, shape: tuple[int, ...], dtype: np.dtype, like: Array) -> Array:
    array = empty(shape, dtype, namespace(like))
    array[...] = value
    return array


def flops_in_ring(layer: Any, x_shape: tuple[int, ...]) -> float:
    """Return the operations of a layer's forward between the ring's messages. The backward has twice as many."""
    return layer.attending_flops(x_shape) if declaration_of(layer).role == "attention" else 0.0


def flops_beside_ring(
    layer: Layer, x_shape: tuple[int, ...], y_shape: tuple[int, ...], frozen: Collection[str]
) -> tuple[float, float, float]:
    """Return what `pass_flops` does, without the operations that the ring counts itself."""
    (forward, back, weights), in_ring = pass_flops(layer, x_shape, y_shape, frozen), flops_in_ring(layer, x_shape)
    return forward - in_ring, back - 2 * in_ring, weights


def check_divisible(model: Layer) -> None:
    """Raise `UsageError` unless the network has attention, and no other layer that mixes positions."""
    layers = dict(descendants(model))
    if not any(declaration_of(layer).role == "attention" for layer in layers.values()):
        raise UsageError("sequence: this model has no attention, expected a transformer such as gpt", agreed=True)
    for path, layer in layers.items():
        if not is_divisible(layer):
            raise UsageError(
                f"sequence: {path or 'the model'} is a {type(layer).__name__}, which may mix positions, expected "
                f"layers that take each position alone (Layer.positionwise) and attention; if it mixes none, give its "
                f"class positionwise = True; else use a mesh without sequence",
                agreed=True,
            )


def check_subclasses(model: Layer, inputs: Any, world: World) -> None:
    """Raise `UsageError` if a subclass computes something else on the pieces of a sequence than on all. Collective.

    Its code may well suit pieces, as an `attend` that scales the queries does. So a copy tries it, in both passes.
    `inputs` are those of one sample.
    """
    found = subclasses_in(model) if world.size > 1 else {}
    paths = [path for path, layer in found.items() if overridden_passes(layer) and not says_positionwise(layer)]
    if not paths:
        return
    length = min(flattened(inputs)[0][0].shape[1], PROBED_LENGTH)
    probe, seen = probe_of(model), dict[str, Any]()
    layers = {path: layer for path, layer in descendants(probe) if path in paths}
    with seeded(()), np.errstate(all="ignore"), watching(layers, lambda path, x, *_: seen.update({path: x})):
        x = mapped(lambda one: one[:, :2].astype(float if one.dtype.kind == "f" else one.dtype), inputs)
        try_forward(probe, x, INFERENCE._replace(samples=np.arange(1)))
    for path, x in seen.items():
        if (
            isinstance(x, np.ndarray)
            and x.dtype.kind == "f"
            and x.ndim > 2
            and first_rank(world, _differs_in_pieces(found[path], (1, length, *x.shape[2:]), world)) is not None
        ):
            raise UsageError(
                f"sequence: {path} is a {type(found[path]).__name__}, whose code gives other results on pieces of a "
                f"sequence, expected code that finds its positions in call.positions or variant.starts; or use a mesh "
                f"without sequence",
                agreed=True,
            )


def _differs_in_pieces(layer: Layer, shape: tuple[int, ...], world: World) -> bool:
    """Return whether a layer's result or gradient on this rank's pieces is not that of the whole. Collective."""
    positions = RingAttention(world, shape[1], lambda flops: None, lambda work: work.wait())
    x = np.random.default_rng(0).standard_normal(shape)
    probe = probe_of(layer, lambda unit: True)

    def passes(x: np.ndarray, positions: Positions | None) -> tuple[Array, Array]:
        y, context = probe.forward(x.copy(), Call(True, samples=np.arange(1), recomputing=True, positions=positions))
        return y, probe.backward(context, np.cos(y))

    with seeded(()):
        whole, again = passes(x, None), passes(x, None)
    if first_rank(world, not all(map(np.array_equal, whole, again))) is not None:  # it draws numbers of its own
        return False
    pairs = zip(positions.take(whole), passes(positions.take(x), positions), strict=True)
    return not all(a is None or np.allclose(a, b, rtol=1e-4, atol=1e-5, equal_nan=True) for a, b in pairs)


def drawn(size: int) -> str:
    """Return a table of what each rank computes in each step under a causal mask."""
    rows = [["", "pieces", *(f"step {number}" for number in range(size))]]
    for rank in range(size):
        sources = [rank, *(step.recv[0].chunks.start for step in ring.allgather(rank, size))]
        steps = [blocks(rank, source, size, 2 * size, causal=True) for source in sources]
        cells = [" ".join(f"{block.queries.start}:{block.keys.start}" for block in step) for step in steps]
        rows.append([f"rank {rank}", " ".join(str(piece.start) for piece in pieces_of(rank, size, 2 * size)), *cells])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join([
        f"ring attention, {size} rank{'s' * (size > 1)}, {2 * size} pieces: each computes 2 blocks in each step",
        "  1:0  the queries of piece 1 attend to the keys of piece 0. 1:1 is half a block, under the causal mask",
        "",
        *("   ".join(map(str.ljust, row, widths)).rstrip() for row in rows),
    ])  # fmt: skip
