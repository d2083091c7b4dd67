"""Tensor parallelism: several ranks share a large layer, and each holds some of its columns or rows.

Between such layers every rank has samples of its own, as in data parallelism. Two linear layers, y = f(x A) B, become

    own samples, all features       x             allgather
    all samples, own features       f(x A)        own columns of A; f works on single elements
    all samples, parts of a sum     f(x A) B      own rows of B
    own samples, all features       y             reduce-scatter

Nothing else changes: norms, dropout and convolutions see a smaller batch. Attention is shared by its heads in the same
way, an embedding and a language model's head by their tokens. The backward pass goes the same way back, with the same
exchanges. Of a LoRA adapter, the matrix on the side of the cut is cut alike; the other one is on all ranks.

    Shoeybi et al., Megatron-LM: training multi-billion parameter language models using model parallelism, 2019
    Korthikanti et al., Reducing activation recomputation in large transformer models, 2022 (section 4.2.2; they cut
    sequences where we cut the batch, and exchange as many bytes)
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.data import share
from mpitrain.errors import UsageError
from mpitrain.nn.container import Container, descendants, subclasses_in, with_layers
from mpitrain.nn.declaration import Declaration, declaration_of
from mpitrain.nn.layer import Call, Cut, Layer, Parameter, Transfer, named
from mpitrain.nn.layers.activation import activated
from mpitrain.nn.layers.attention import NORMS, Attention
from mpitrain.nn.layers.embedding import Embedding
from mpitrain.nn.layers.layer_norm import RMSNorm
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.lora import A, B
from mpitrain.nn.modules.outline import Inlined
from mpitrain.ops.cast import wide_type
from mpitrain.ops.dropout import counters_on_device
from mpitrain.ops.embedding import check_ids
from mpitrain.ops.launch import PACK
from mpitrain.ops.matmul import as_rows, empty_aligned
from mpitrain.world import World


class TensorParallelGroup:
    """Megatron-LM's tensor parallel group: the ranks of `world` that share layers, and their exchanges.

    In its methods, `counts` is the number of samples on each rank.
    """

    def __init__(self, world: World):
        self.world = world

    def own(self, count: int, unit: int = 1) -> tuple[int, int]:
        """Return the start and the stop of this rank's part of `count` columns or rows, in whole `unit`s."""
        part = share(count // unit, self.world.rank, self.world.size)
        return part.start * unit, part.stop * unit

    def gather(self, own: Array, counts: tuple[int, ...]) -> Array:
        """Return the samples of all ranks, given this rank's `own` (allgather)."""
        every = self.empty((sum(counts), *own.shape[1:]), own.dtype)
        start = sum(counts[: self.world.rank])
        every[start : start + len(own)] = own
        self.world.allgather(every, self._elements(counts, own))
        return every

    def scatter(self, parts: Array, counts: tuple[int, ...]) -> Array:
        """Sum `parts` over the ranks, and return this rank's samples (reduce-scatter). `parts` is overwritten."""
        own = self.world.reduce_scatter(parts, counts=self._elements(counts, parts))
        return own.reshape(counts[self.world.rank], *parts.shape[1:])

    def transfer(self, when: str, collective: str, own_bytes: float) -> Transfer:
        """Describe an exchange of the samples of all ranks, of which each has `own_bytes`."""
        return Transfer(when, collective, ("tensor",), self.world.size * own_bytes)

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Array:
        """Allocate an array that the other ranks can read without a copy, if the world allows that."""
        return self.world.empty(math.prod(shape), dtype).reshape(shape)

    @staticmethod
    def _elements(counts: tuple[int, ...], like: Array) -> list[int] | None:
        """Return the elements of each rank, or None if they are equal: the world caches such calls."""
        each = math.prod(like.shape[1:])
        return [count * each for count in counts] if len(set(counts)) > 1 else None


class ColumnParallelLinear(Linear):
    """Megatron-LM's column parallel linear layer: each rank holds some columns of the weight.

    It gathers the samples of all ranks, and computes its own outputs for them. A `RowParallelLinear` follows it. The
    outputs may be several `groups`, such as the two halves before SwiGLU. The rank holds the same columns of each, in
    whole multiples of `unit`.
    """

    def __init__(self, layer: Linear, group: TensorParallelGroup, groups: int = 1, unit: int = 1):
        vars(self).update(vars(layer))
        start, stop = group.own(layer.outputs // groups, unit)
        self.outputs = groups * (stop - start)
        self._whole, self._own, self._group = layer, (start, stop, groups), group

    def parameters(self) -> tuple[Parameter, ...]:
        cuts = {"weight": Cut(0 if self.transposed else 1, *self._own), "bias": Cut(0, *self._own)}
        return _cut(self._whole, cuts if self.adapter is None else cuts | {B: self.adapter.cut(Cut(1, *self._own))})

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self._group.world.size * math.prod(x_shape) * self.outputs

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        return self._group.transfer("forward", "allgather", taken), self._group.transfer(
            "input", "reduce_scatter", taken
        )

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, context = super().forward(self._group.gather(x, call.counts), call)
        return y, (*context, call.counts)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        x, kept, counts = context
        dz = self._before_activation(kept, dy)
        return (self._prepared_input(x, dz), None, counts), dz

    def backward_input(self, context: Any, dy: Array) -> Array:
        return self._group.scatter(super().backward_input(context, dy), context[2])

    def _declare(self) -> Declaration:
        return Declaration(cut="columns", role="linear")


class RowParallelLinear(Linear):
    """Megatron-LM's row parallel linear layer: each rank holds some rows of the weight.

    It takes its own inputs for all samples. A reduce-scatter then gives it all outputs for its own samples. `groups`
    and `unit` are as in `ColumnParallelLinear`.
    """

    def __init__(self, layer: Linear, group: TensorParallelGroup, groups: int = 1, unit: int = 1):
        vars(self).update(vars(layer))
        start, stop = group.own(layer.inputs // groups, unit)
        self.inputs = groups * (stop - start)
        self._whole, self._own, self._group = layer, (start, stop, groups), group

    def parameters(self) -> tuple[Parameter, ...]:
        return _cut(self._whole, {"weight": Cut(1 if self.transposed else 0, *self._own), A: Cut(0, *self._own)})

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self._group.world.size * self.inputs * math.prod(y_shape)

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        return self._group.transfer("forward", "reduce_scatter", given), self._group.transfer(
            "backward", "allgather", given
        )

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        parts = self._group.empty((*x.shape[:-1], self.outputs), x.dtype)
        of_input = self._product(x, as_rows(parts))
        y, kept = empty((call.counts[self._group.world.rank], *parts.shape[1:]), x.dtype, namespace(x)), None
        y[...] = self._group.scatter(parts, call.counts)  # a norm that kept a view would keep all parts
        if self.bias or self.activation != "identity":
            y, kept = activated(y, self.values["bias"] if self.bias else None, self.activation, call, out=y)
        return y, (of_input, None if self.activation == "identity" else kept, call.counts)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Gather the gradient of all samples. That of the own ones stays in the context, for the bias."""
        x, kept, counts = context
        own = self._before_activation(kept, dy)
        every = self._group.gather(own, counts)
        return (self._prepared_input(x, every), None, own), every

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        x, _, own = context
        self._store_weight_gradient(x, dy, accumulate)
        self._store_bias_gradient(own, accumulate)

    def _declare(self) -> Declaration:
        return Declaration(cut="rows", role="linear")


class HeadParallelAttention(Attention):
    """Megatron-LM's parallel self-attention: each rank computes some of the heads, for the samples of all ranks.

    The projection to queries, keys and values is column parallel, and the output projection is row parallel.
    """

    def __init__(self, layer: Attention, group: TensorParallelGroup):
        vars(self).update(vars(layer))
        start, stop = group.own(layer.key_heads)
        if layer.key_heads < group.world.size:
            heads = f"{layer.key_heads} heads{' of keys' * (layer.queries_a_key > 1)}"
            raise UsageError(f"tensor: {group.world.size} ranks cannot share {heads}", agreed=True)
        self.heads, self._ranks = (stop - start) * layer.queries_a_key, group.world.size
        self.parts = layer.parts | {
            "qkv": ColumnParallelLinear(layer.parts["qkv"], group, layer.queries_a_key + 2, layer.each),
            "out": RowParallelLinear(layer.parts["out"], group, layer.queries_a_key, layer.each),
        }
        if layer.norm_all_heads:
            for name, groups in zip(NORMS, (layer.queries_a_key, 1), strict=True):
                self.parts[name] = ColumnParallelRMSNorm(layer.parts[name], group, groups, layer.each)
        self._whole, self._group, self._own = layer, group, (start, stop)

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        norms = [self.parts[name] for name in NORMS if self.norm_all_heads]
        sums = [one for norm in norms for one in norm.transfers(*[taken / self.width * norm.width] * 2)]
        return (*self.parts["qkv"].transfers(taken, 0), *sums, *self.parts["out"].transfers(0, given))

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if call.mask is not None:
            call = call._replace(mask=self._group.gather(call.mask, call.counts))
        if call.training and self.dropout and call.samples is not None:
            xp, own = namespace(x), call.samples
            own = np.asarray(own, np.int64) if xp is np else counters_on_device(xp, own, call.step)[1:]
            call = call._replace(samples=self._group.gather(own, call.counts))
        return super().forward(x, call)

    def _head_numbers(self) -> tuple[int, ...]:
        firsts = range(0, self._whole.heads, self._whole.key_heads)
        return tuple(first + own for first in firsts for own in range(*self._own))


class ColumnParallelRMSNorm(Layer):
    """An `RMSNorm` over features of which each rank has some, as a `ColumnParallelLinear` leaves them.

    The ranks sum one number for each row in the forward, and one in the backward.
    """

    def __init__(self, layer: Layer, group: TensorParallelGroup, groups: int, unit: int):
        if type(layer) is not RMSNorm or layer.with_bias or layer.offset:
            raise UsageError(
                f"tensor: a norm over all heads must be a plain RMSNorm, found {layer}; use a mesh without tensor",
                agreed=True,
            )
        self._whole, self._group, self._own = layer, group, (*group.own(layer.width // groups, unit), groups)
        self.width = layer.width  # of all ranks

    def parameters(self) -> tuple[Parameter, ...]:
        return _cut(self._whole, {"gain": Cut(0, *self._own)})

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        return tuple(self._group.transfer(when, "allreduce", taken / self.width) for when in ("forward", "backward"))

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        wide = x.astype(wide_type(x.dtype), copy=False)
        rstd = 1 / namespace(x).sqrt(self._row_means(wide * wide) + self._whole.eps)
        return (wide * rstd * self.values["gain"].astype(wide.dtype)).astype(x.dtype, copy=False), (x, rstd)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Return the gradient of the gain, and that of the input."""
        x, rstd = context
        normal, wide = x.astype(rstd.dtype, copy=False) * rstd, dy.astype(rstd.dtype, copy=False)
        scaled = wide * self.values["gain"].astype(rstd.dtype)
        dx = (scaled - normal * self._row_means(scaled * normal)) * rstd
        return as_rows(wide * normal).sum(axis=0), dx.astype(dy.dtype, copy=False)

    def backward_input(self, context: Any, dy: Array) -> Array:
        return dy

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        if self.is_trainable():
            self.store_gradient("gain", context, accumulate)

    def _row_means(self, own: Array) -> Array:
        """Return the mean over the features of all ranks, on a last axis of length 1."""
        sums = self._group.world.allreduce(own.sum(axis=-1).reshape(-1))
        return sums.reshape(*own.shape[:-1], 1) / self.width


class VocabParallelEmbedding(Embedding):
    """Megatron-LM's vocabulary parallel embedding: each rank holds some rows of the table.

    It looks up the ids of all ranks, with zeros for rows that others hold. A reduce-scatter sums the results.
    """

    def __init__(self, layer: Embedding, group: TensorParallelGroup):
        start, stop = own = group.own(layer.count)
        padding = None if layer.padding is None else layer.padding - start
        super().__init__(stop - start, layer.width, layer.initialise, padding)
        self._whole, self._own, self._group = layer, own, group

    def parameters(self) -> tuple[Parameter, ...]:
        (weight,) = self._whole.parameters()
        return (weight._replace(cut=Cut(0, *self._own)),)

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        return (
            self._group.transfer("forward", "allgather", taken),
            self._group.transfer("forward", "reduce_scatter", given),
            self._group.transfer("backward", "allgather", given),
        )

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        every = self._group.gather(x, call.counts)
        check_ids(every, self._whole.count, f"embedding {self.path}")
        start, stop = self._own
        here = (every >= start) & (every < stop)
        ids = (every - start) * here
        parts, _ = super().forward(ids, call)
        parts *= here[..., np.newaxis]
        return self._group.scatter(parts, call.counts), (ids, here, call.counts)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        ids, here, counts = context
        every = self._group.gather(dy, counts)
        every *= here[..., np.newaxis]
        super().backward_weights(ids, every, accumulate)


class VocabParallelHead(ColumnParallelLinear):
    """A language model's head of which each rank holds some tokens, the same as of a `VocabParallelEmbedding`.

    It computes the logits of its own tokens for the samples of all ranks. An alltoall then gives it all logits for its
    own samples, so that any loss and metric can follow.
    """

    _splits_vocabulary = True

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        logits = (Transfer(when, "alltoall", ("tensor",), given) for when in ("forward", "backward"))
        return (*super().transfers(taken, given), *logits)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        every, context = super().forward(x, call)
        y = empty((*x.shape[:-1], self._whole.outputs), x.dtype, namespace(x))
        blocks = empty((y.size,), y.dtype, namespace(y))
        by_rank, by_token = self._elements(y.shape, call.counts)
        self._group.world.alltoall(every.reshape(-1), blocks, by_rank, by_token)
        for columns, block in self._blocks(y, blocks):
            columns[...] = block
        return y, context

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Exchange the gradient of the own samples for that of the own tokens."""
        x, _, counts = context
        blocks = empty((dy.size,), dy.dtype, namespace(dy))
        for columns, block in self._blocks(dy, blocks):
            block[...] = columns
        every = empty((*x.shape[:-1], self.outputs), dy.dtype, namespace(dy))
        by_rank, by_token = self._elements(dy.shape, counts)
        self._group.world.alltoall(blocks, every.reshape(-1), by_token, by_rank)
        if every.ndim == 2 and namespace(every) is not np and every.strides[0] % PACK:  # a copy, for faster products
            every, contiguous = empty_aligned(every.shape, every), every
            every[...] = contiguous
        return context, every

    def _tokens(self) -> list[range]:
        """Return the tokens of each rank."""
        size = self._group.world.size
        return [share(self._whole.outputs, rank, size) for rank in range(size)]

    def _elements(self, shape: tuple[int, ...], counts: tuple[int, ...]) -> tuple[list[int], list[int]]:
        """Return the number of logits of own tokens for each rank's samples, and of own samples for its tokens."""
        positions = math.prod(shape[1:-1])
        by_rank = [count * positions * self.outputs for count in counts]
        return by_rank, [shape[0] * positions * len(tokens) for tokens in self._tokens()]

    def _blocks(self, logits: Array, blocks: Array) -> Iterator[tuple[Array, Array]]:
        """Yield, for each rank's tokens, their columns of `logits` and their place in the flat `blocks`."""
        rows = math.prod(logits.shape[:-1])
        for tokens in self._tokens():
            columns = logits[..., tokens.start : tokens.stop]
            yield columns, blocks[rows * tokens.start : rows * tokens.stop].reshape(columns.shape)


def _cut(layer: Layer, cuts: Mapping[str, Cut]) -> tuple[Parameter, ...]:
    """Return the parameters of a layer, with a cut for those that `cuts` name."""
    return tuple(parameter._replace(cut=cuts.get(parameter.name)) for parameter in layer.parameters())


def tensor(model: Layer, world: World) -> Layer:
    """Return the network with its large layers shared among the ranks of `world`.

    These are attention, embeddings, a `VocabularyHead`, and pairs of linear layers with only elementwise functions
    between them. Layers with tied parameters stay whole, except for such a head and its embedding. So does a
    subclass with code of its own.
    """
    return _shared(model, TensorParallelGroup(world))


def check_shared(model: Layer) -> None:
    """Raise `UsageError` if no layer of the model is shared, unless a subclass may be the reason."""
    if all(parameter.cut is None for parameter in model.parameters()) and not subclasses_in(model):
        modules = [named(layer) for _, layer in descendants(model) if isinstance(layer, Inlined)]
        remedy = f"; the code of {modules[0]} cannot be shared, so put such pairs into a Sequential" if modules else ""
        raise UsageError(
            "tensor: this model has no layer to share: expected attention, an embedding, or two linear layers with "
            f"only an activation between them{remedy}",
            agreed=True,
        )


def _shared(layer: Any, group: TensorParallelGroup) -> Layer:
    declared = declaration_of(layer)
    if declared.cut == "heads":
        return HeadParallelAttention(layer, group)
    if (declared.cut, declared.role) == ("tokens", "table") and layer.count >= group.world.size:
        return VocabParallelEmbedding(layer, group)
    if (declared.cut, declared.role) == ("tokens", "linear") and layer.outputs >= group.world.size:
        return VocabParallelHead(layer, group)
    if not isinstance(layer, Container):
        return layer
    tied = {name.partition(".")[0] for tie in layer.ties.items() if not _is_vocabulary(layer, tie) for name in tie}
    layers = {name: child if name in tied else _shared(child, group) for name, child in layer.children().items()}
    return with_layers(layer, _paired(layers, tied, group) if declared.cut == "layers" else layers)


def _is_vocabulary(container: Container, tie: tuple[str, str]) -> bool:
    """Return whether this is the only tie, and joins a head and an embedding, which are cut alike."""
    try:
        user, owner = (declaration_of(container.at(name.rpartition(".")[0])) for name in tie)
    except KeyError:  # a parameter with a dot in its name
        return False
    return len(container.ties) == 1 and user.cut == owner.cut == "tokens" and user.role != owner.role == "table"


def _paired(layers: Mapping[str, Any], tied: set[str], group: TensorParallelGroup) -> dict[str, Layer]:
    """Return the layers with the first of each pair of linear layers cut by columns, and the second by rows."""
    found, first, halves = dict(layers), "", 1
    for name, layer in layers.items():
        cut = declaration_of(layer).cut
        if cut == "features" and name not in tied:
            before = layers.get(first)
            if before is not None and before.outputs // halves == layer.inputs >= group.world.size:
                found[first] = ColumnParallelLinear(before, group, halves)
                found[name] = RowParallelLinear(layer, group)
                first = ""
            else:
                first = name
            halves = 1
        elif cut == "halves" and halves == 1:
            halves = 2
        elif cut != "elements":
            first = ""
    return found
