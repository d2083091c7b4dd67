"""Collectives that have gradients. One rule gives them all: the gradient is that of the sum of all ranks' results.

    forward           backward
    allreduce         allreduce
    allgather         reduce_scatter, and the other way round
    bcast             reduce, and the other way round
    alltoall          alltoall, which returns each block to its sender
    shift             shift in the other direction
    gossip            gossip with the transposed weights (transposed_gossip.py)

Each is linear, so its backward is its transpose. They take plain or traced arrays, change nothing in place, and return
a new array. A forward begins with one small allreduce, which is the same call for all of them: there the ranks compare
their arguments, and learn each other's lengths if these differ. The backward needs no such call.
"""

import zlib
from collections.abc import Sequence
from itertools import accumulate, pairwise
from math import prod
from operator import index, ne
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.messages.rank_names import grouped, numbered
from mpitrain.base.process import set_to
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, GraphLike, catalogued, find
from mpitrain.engines.agreement import rows, texts
from mpitrain.engines.chunks import even_lengths
from mpitrain.nn.modules.recording import present_recording
from mpitrain.ops.tape.primitive import Function, Rule, copied, primitive, zeros
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.rules.reductions import shared_among
from mpitrain.ops.tape.rules.shapes import as_operand
from mpitrain.ops.tape.tape import OPEN, Pull
from mpitrain.ops.tape.traced import Operand, any_traced, constant, is_array, plain
from mpitrain.parallel.transposed_gossip import transposed_gossip
from mpitrain.world import AlgorithmLike, Counts, World

Shape = tuple[int, ...]
LINEAR = ("sum", "mean")


def allreduce(world: World, x: Array, op: str = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
    """Combine the arrays of all ranks, element by element, and return the result on every rank.

        >>> world = mpitrain.init("solo")
        >>> mpitrain.grad(lambda x: mpitrain.parallel.allreduce(world, x**2).sum())(np.array([1.0, 2.0]))
        array([2., 4.])

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: An array, with the same shape on all ranks.
        op: "sum", "mean", "max" or "min". Ranks that tie for a maximum or a minimum share its gradient evenly.
        algorithm: As for `World.allreduce`. The backward takes it, too.

    Raises:
        UsageError: The ranks differ in their arguments.
    """
    _check_op("allreduce", op, LINEAR if as_operand(x).dtype.kind == "c" else (*LINEAR, "max", "min"))
    return _meet("allreduce", world, x, op=op, algorithm=algorithm).run(_allreduce, op=op, algorithm=algorithm)


def reduce(world: World, x: Array, op: str = "sum", root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Array:
    """Combine the arrays of all ranks. Return the result on the root, and zeros of its shape on the other ranks.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: An array, with the same shape on all ranks.
        op: "sum" or "mean".
        root: The rank that gets the result.
        algorithm: As for `World.reduce`. The backward takes the bcast of that name if there is one, else "auto".

    Raises:
        UsageError: The ranks differ in their arguments.
    """
    _check_op("reduce", op, LINEAR)
    call = _meet("reduce", world, x, op=op, root=root, algorithm=algorithm)
    return call.run(_reduce, op=op, root=root, algorithm=algorithm)


def bcast(world: World, x: Array, root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Array:
    """Return the root's array on every rank.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: The data on the root. On other ranks any array of that shape and type; its gradient is zero.
        root: The rank that has the data.
        algorithm: As for `World.bcast`. The backward takes the reduce of that name if there is one, else "auto".

    Raises:
        UsageError: The ranks differ in their arguments.
    """
    return _meet("bcast", world, x, root=root, algorithm=algorithm).run(_bcast, root=root, algorithm=algorithm)


def allgather(world: World, x: Array, axis: int = 0, *, algorithm: AlgorithmLike = "auto") -> Array:
    """Return the arrays of all ranks, concatenated in rank order.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: This rank's share. Its length along `axis` may differ between ranks, and may be 0.
        axis: The axis along which the shares are joined.
        algorithm: As for `World.allgather`. The backward takes the reduce_scatter of that name if there is one, else
            "auto".

    Raises:
        UsageError: The ranks differ in their arguments, or in the length of another axis.
    """
    call = _meet("allgather", world, x, free=axis, algorithm=algorithm)
    return call.run(_allgather, axis=_axis_of("allgather", call.x, axis), counts=call.lengths, algorithm=algorithm)


def reduce_scatter(
    world: World, x: Array, op: str = "sum", axis: int = 0, counts: Counts = None, *, algorithm: AlgorithmLike = "auto"
) -> Array:
    """Combine the arrays of all ranks, and return this rank's share of the result.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: An array, with the same shape on all ranks.
        op: "sum" or "mean".
        axis: The axis along which the result is split.
        counts: The length of each rank's share, the same on all ranks. None: as equal as possible.
        algorithm: As for `World.reduce_scatter`. The backward takes the allgather of that name if there is one, else
            "auto".

    Raises:
        UsageError: The ranks differ in their arguments, or the counts do not fit.
    """
    counts = None if counts is None else [*map(index, counts)]
    _check_op("reduce_scatter", op, LINEAR)
    call = _meet("reduce_scatter", world, x, op=op, axis=axis, counts=counts, algorithm=algorithm)
    axis = _axis_of("reduce_scatter", call.x, axis)
    counts = _counts_of("reduce_scatter", world, call.x.shape[axis], counts)
    return call.run(_reduce_scatter, op=op, axis=axis, counts=counts, algorithm=algorithm)


def alltoall(
    world: World,
    x: Array,
    split_axis: int = 0,
    concat_axis: int = 0,
    counts: Counts = None,
    *,
    algorithm: AlgorithmLike = "auto",
) -> Array:
    """Split an array into a block for each rank. Return the blocks that this rank gets, concatenated in rank order.

    With two different axes, an array that the ranks share along `concat_axis` becomes one that they share along
    `split_axis`, as in a distributed transpose.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: This rank's array. Its length along `concat_axis` may differ between ranks, and may be 0.
        split_axis: The axis along which `x` is split.
        concat_axis: The axis along which the blocks that arrive are joined.
        counts: The length of the block for each rank. If the two axes are one, each rank may give other counts. None:
            as equal as possible.
        algorithm: As for `World.alltoall`. The backward takes it, too.

    Raises:
        UsageError: The ranks differ in their arguments or in the length of another axis, or the counts do not fit.
    """
    call = _meet("alltoall", world, x, free=concat_axis, split_axis=split_axis, algorithm=algorithm)
    split, concat = (_axis_of("alltoall", call.x, axis) for axis in (split_axis, concat_axis))
    sent = _counts_of("alltoall", world, call.x.shape[split], counts)
    table = rows(world, np.array(sent, np.int64))
    if split != concat and (table != table[0]).any():
        raise _disagreement(world, f"alltoall with counts {sent}", "the same counts, since the two axes differ")
    received = table[:, world.rank].tolist() if split == concat else call.lengths
    is_even = bool((table == table[0, 0]).all()) and len(set(call.lengths)) == 1
    return call.run(_alltoall, split=(split, sent), concat=(concat, received), is_even=is_even, algorithm=algorithm)


def shift(
    world: World, x: Array, distance: int = 1, periodic: bool = True, *, algorithm: AlgorithmLike = "auto"
) -> Array:
    """Send an array to rank `world.rank + distance`, and return that of rank `world.rank - distance`.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: This rank's array. The length of its first axis may differ between ranks, and may be 0.
        distance: Any integer. With 1 each rank gets the array of the rank before it, as in `np.roll`.
        periodic: The ranks form a ring. Else a rank to which nobody sends gets zeros in the shape of its own `x`.
        algorithm: That of the alltoall which carries the arrays; it must take blocks of unequal lengths.

    Raises:
        UsageError: The ranks differ in their arguments, or in the length of another axis.
    """
    distance, periodic = index(distance), bool(periodic)
    call = _meet("shift", world, x, free=0, distance=distance, periodic=periodic, algorithm=algorithm)
    source, shape = _neighbour(world, -distance, periodic), call.x.shape
    if source is not None and shape:
        shape = (call.lengths[source], *shape[1:])
    return call.run(_shift, distance=distance, periodic=periodic, shape=shape, algorithm=algorithm)


def gossip(world: World, x: Array, round: int | None = None, *, algorithm: GraphLike = "one_peer_exponential") -> Array:
    """Return a weighted mean of this rank's array and those of a few neighbours.

    Args:
        world: The ranks. All of them make this call, and later its backward.
        x: An array of floats, with the same shape on all ranks.
        round: The round of the algorithm, from 0, which decides the neighbours. None: all its rounds in turn.
        algorithm: As for `World.gossip`. The backward runs the same rounds transposed, on directed graphs too.

    Raises:
        UsageError: The ranks differ in their arguments.
    """
    name = algorithm if isinstance(algorithm, str | Algorithm) else "a graph"  # the gossip compares its weights
    call = _meet("gossip", world, x, round=round, algorithm=name)
    return call.run(_gossip, algorithm=world._round_of(algorithm, round), transposed=False)


# What the ranks agree on before any data move.


class AgreedCall(NamedTuple):
    """A call that all ranks of a `world` are about to make, this one with the array `x`.

    Attributes:
        lengths: The length of each rank's array along the axis in which they may differ.
        has_gradient: Whether the array of any rank has one. Then all ranks must take part in the backward.
    """

    world: World
    x: Array
    lengths: list[int]
    has_gradient: bool

    def run(self, collective: Function, **options: Any) -> Array:
        """Return the result of one of the primitives below. It is recorded on all ranks, or on none."""
        if self.has_gradient:
            return collective(self.x, world=self.world, **options)
        with set_to(OPEN, ()):
            y = collective(plain(self.x), world=self.world, **options)
        return constant(y) if isinstance(self.x, Operand) else y


def _meet(name: str, world: World, x: Any, free: int | None = None, **options: Any) -> AgreedCall:
    """Raise `UsageError` unless all ranks make this call, with arrays that differ only along the axis `free`."""
    if not isinstance(world, World):
        found = "an array" if is_array(world) else f"a {type(world).__name__}"
        raise refusal(f"parallel.{name}: the first argument is {found}, expected a World; write {name}(world, x)")
    x = np.array(None) if x is None else as_operand(x)  # as in MPI programs, where only the root has a value
    if x.dtype.kind not in "biufc" and x.dtype.name != "bfloat16":
        raise refusal(f"parallel.{name}: found {x.dtype}, expected an array of numbers on every rank")
    if (lockstep := present_recording().exchanges.lockstep) is not None:  # a rank that skips this call waits there
        lockstep.expect(f"parallel.{name}")
    sides, length = [*map(str, x.shape)], 0
    if free is not None and -x.ndim <= index(free) < x.ndim:
        sides[free], length = "any", x.shape[free]
    place = "the host" if namespace(plain(x)) is np else "a device"
    given = "".join(f", {key}={value}" for key, value in options.items())
    text = f"{name} of {x.dtype} ({', '.join(sides)}) on {place}{given}"
    has_gradient = any_traced(x)
    own = [zlib.crc32(text.encode(errors="replace")), length, len(OPEN.get()), has_gradient]
    highest, lowest = (world.allreduce(np.array([own, [-one for one in own]], np.int64), "max") * [[1], [-1]]).tolist()
    calls_differ, lengths_differ, depths_differ, _ = map(ne, highest, lowest)
    if calls_differ:
        raise _disagreement(world, text, "the same collective, shape, type and options on all ranks")
    if highest[-1] and depths_differ:
        inside = f"{name} inside {len(OPEN.get())} calls of grad or training forwards"
        raise _disagreement(world, inside, "equally many, since all ranks take part in each backward")
    lengths = rows(world, np.array([length]))[:, 0].tolist() if lengths_differ else [length] * world.size
    return AgreedCall(world, x, lengths, bool(highest[-1]))


def _disagreement(world: World, own: str, expected: str) -> Exception:
    """Return the error that says what each rank calls. Collective."""
    found = "; ".join(f"{numbered(ranks)}: {text}" for text, ranks in grouped(texts(world, own)).items())
    return refusal(f"the ranks differ in a collective: {found}; expected {expected}")


def _check_op(name: str, op: Any, known: Sequence[str]) -> None:
    if op not in known:
        raise refusal(
            f"parallel.{name}: op {op!r} has no gradient here, expected one of {', '.join(known)}; for another, "
            f"reduce the result of parallel.allgather(world, x[None]) with NumPy"
        )


def _axis_of(name: str, x: Array, axis: int) -> int:
    if not -x.ndim <= index(axis) < x.ndim:
        raise refusal(f"parallel.{name}: axis {axis}, expected an axis of the shape {x.shape}; x[None] has a new one")
    return axis % x.ndim


def _counts_of(name: str, world: World, length: int, counts: Counts) -> list[int]:
    """Return the length of each rank's share of an axis."""
    found = [*map(index, even_lengths(length, world.size) if counts is None else counts)]
    if len(found) != world.size or min(found) < 0 or sum(found) != length:
        raise refusal(
            f"parallel.{name}: counts {found}, expected a length of 0 or more for each of the {world.size} ranks, "
            f"with the sum {length}"
        )
    return found


# The primitives: what each computes on plain arrays, and its rule, which calls its transpose.


def _twin(algorithm: AlgorithmLike, forward: str, backward: str) -> AlgorithmLike:
    """Return the algorithm for the backward: the catalogue's of the same name, with the same parameters, or "auto"."""
    if algorithm in ("auto", LIBRARY):
        return algorithm
    found = find(forward, algorithm) if isinstance(algorithm, str) else algorithm
    if not (isinstance(found, Algorithm) and catalogued(found)):
        return "auto"
    twin = CATALOGUE[backward].get(found.name.partition("(")[0])
    if twin is None:
        return "auto"
    shared = found.given & dict(twin.parameters).keys()
    return twin.with_given(**{name: value for name, value in found.parameters if name in shared})


def _divided(dx: Array, op: str, world: World) -> Array:
    return dx / world.size if op == "mean" else dx


def _compute_allreduce(x: Array, world: World, op: str, algorithm: AlgorithmLike) -> Array:
    return world.allreduce(copied(x), op, algorithm=algorithm)


def _allreduce_rule(y: Array, x: Array, world: World, op: str, algorithm: AlgorithmLike) -> Pull:
    if op in LINEAR:
        return lambda dy: _allreduce(dy, world=world, op=op, algorithm=algorithm)
    wins = plain(x) == plain(y)

    def pull(dy: Array) -> Array:
        ties = _compute_allreduce(wins.astype(np.float32), world, "sum", algorithm)
        return shared_among(ties, wins, _allreduce(dy, world=world, op="sum", algorithm=algorithm))

    return pull


def _compute_reduce(x: Array, world: World, op: str, root: int, algorithm: AlgorithmLike) -> Array:
    y = world.reduce(copied(x), op, root, algorithm=algorithm)
    return zeros(x.shape, x.dtype, namespace(x)) if y is None else y


def _reduce_rule(y: Array, x: Array, world: World, op: str, root: int, algorithm: AlgorithmLike) -> Pull:
    twin = _twin(algorithm, "reduce", "bcast")
    return lambda dy: _divided(_bcast(dy, world=world, root=root, algorithm=twin), op, world)


def _compute_bcast(x: Array, world: World, root: int, algorithm: AlgorithmLike) -> Array:
    return world.bcast(copied(x), root, algorithm=algorithm)


def _bcast_rule(y: Array, x: Array, world: World, root: int, algorithm: AlgorithmLike) -> Pull:
    twin = _twin(algorithm, "bcast", "reduce")
    return lambda dy: _reduce(dy, world=world, op="sum", root=root, algorithm=twin)


def _compute_allgather(x: Array, world: World, axis: int, counts: list[int], algorithm: AlgorithmLike) -> Array:
    buffer, blocks = _blocks(x, x.shape, axis, counts)
    blocks[world.rank][...] = x
    world.allgather(buffer, [block.size for block in blocks], algorithm=algorithm)
    return _joined(buffer, blocks, axis)


def _allgather_rule(y: Array, x: Array, world: World, axis: int, counts: list[int], algorithm: AlgorithmLike) -> Pull:
    twin = _twin(algorithm, "allgather", "reduce_scatter")
    return lambda dy: _reduce_scatter(dy, world=world, op="sum", axis=axis, counts=counts, algorithm=twin)


def _compute_reduce_scatter(
    x: Array, world: World, op: str, axis: int, counts: list[int], algorithm: AlgorithmLike
) -> Array:
    buffer, blocks = _split(x, axis, counts)
    world.reduce_scatter(buffer, op, [block.size for block in blocks], algorithm=algorithm)
    return copied(blocks[world.rank])  # a view would keep the blocks of all ranks alive


def _reduce_scatter_rule(
    y: Array, x: Array, world: World, op: str, axis: int, counts: list[int], algorithm: AlgorithmLike
) -> Pull:
    twin = _twin(algorithm, "reduce_scatter", "allgather")
    return lambda dy: _allgather(_divided(dy, op, world), world=world, axis=axis, counts=counts, algorithm=twin)


def _compute_alltoall(
    x: Array,
    world: World,
    split: tuple[int, list[int]],
    concat: tuple[int, list[int]],
    is_even: bool,
    algorithm: AlgorithmLike,
) -> Array:
    """`split` and `concat` are an axis with the blocks' lengths. Some algorithms run only if it `is_even`."""
    sent, going = _split(x, *split)
    received, coming = _blocks(x, going[world.rank].shape, *concat)
    counts = [None if is_even else [block.size for block in blocks] for blocks in (going, coming)]
    world.alltoall(sent, received, *counts, algorithm=algorithm)
    return _joined(received, coming, concat[0])


def _alltoall_rule(y: Array, x: Array, split: Any, concat: Any, **options: Any) -> Pull:
    return lambda dy: _alltoall(dy, split=concat, concat=split, **options)


def _neighbour(world: World, distance: int, periodic: bool) -> int | None:
    rank = world.rank + distance
    return rank % world.size if periodic or 0 <= rank < world.size else None


def _compute_shift(
    x: Array, world: World, distance: int, periodic: bool, shape: Shape, algorithm: AlgorithmLike
) -> Array:
    target, source = _neighbour(world, distance, periodic), _neighbour(world, -distance, periodic)
    y = zeros(shape, x.dtype, namespace(x))
    counts = [x.size * (rank == target) for rank in range(world.size)]
    wanted = [y.size * (rank == source) for rank in range(world.size)]
    sent, received = copied(x).reshape(-1)[: sum(counts)], y.reshape(-1)[: sum(wanted)]
    world.alltoall(sent, received, counts, wanted, algorithm=algorithm)
    return y


def _shift_rule(y: Array, x: Array, distance: int, shape: Shape, **options: Any) -> Pull:
    own = x.shape
    return lambda dy: _shift(dy, distance=-distance, shape=own, **options)


def _compute_gossip(x: Array, world: World, algorithm: Algorithm, transposed: bool) -> Array:
    return transposed_gossip(world, x, algorithm) if transposed else world.gossip(copied(x), algorithm=algorithm)


def _gossip_rule(y: Array, x: Array, transposed: bool, **options: Any) -> Pull:
    return lambda dy: _gossip(dy, transposed=not transposed, **options)


def _collective(compute: Function, rule: Rule) -> Function:
    """Return a collective as a primitive. Devices reduce no complex numbers, so there it runs once for each part."""

    def in_parts(x: Array, **options: Any) -> Array:
        if x.dtype.kind != "c" or namespace(x) is np:
            return compute(x, **options)
        y = compute(x.real, **options).astype(x.dtype)
        y.imag[...] = compute(x.imag, **options)
        return y

    return primitive(in_parts, (rule,), shared=True)


_allreduce = _collective(_compute_allreduce, _allreduce_rule)
_reduce = _collective(_compute_reduce, _reduce_rule)
_bcast = _collective(_compute_bcast, _bcast_rule)
_allgather = _collective(_compute_allgather, _allgather_rule)
_reduce_scatter = _collective(_compute_reduce_scatter, _reduce_scatter_rule)
_alltoall = _collective(_compute_alltoall, _alltoall_rule)
_shift = _collective(_compute_shift, _shift_rule)
_gossip = _collective(_compute_gossip, _gossip_rule)


# A world moves flat buffers, in which the blocks of the ranks follow each other.


def _blocks(like: Array, shape: Shape, axis: int, counts: list[int]) -> tuple[Array, list[Array]]:
    """Return a new flat buffer, and its blocks. Each has this `shape`, but its own count along `axis`."""
    shapes = [(*shape[:axis], count, *shape[axis + 1 :]) for count in counts]
    cuts = [0, *accumulate(map(prod, shapes))]
    buffer = empty((cuts[-1],), like.dtype, namespace(like))
    return buffer, [buffer[start:stop].reshape(own) for (start, stop), own in zip(pairwise(cuts), shapes, strict=True)]


def _split(x: Array, axis: int, counts: list[int]) -> tuple[Array, list[Array]]:
    """Copy the parts of `x` along an axis into a new flat buffer. Return it, and its blocks."""
    buffer, blocks = _blocks(x, x.shape, axis, counts)
    for block, (start, stop) in zip(blocks, pairwise([0, *accumulate(counts)]), strict=True):
        block[...] = x[(*[slice(None)] * axis, slice(start, stop))]
    return buffer, blocks


def _joined(buffer: Array, blocks: list[Array], axis: int) -> Array:
    """Return the blocks of a buffer concatenated; along the first axis, without a copy."""
    if axis:
        return namespace(buffer).concatenate(blocks, axis)
    return buffer.reshape(sum(map(len, blocks)), *blocks[0].shape[1:])
