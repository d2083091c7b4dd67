"""The backward of a gossip: its program from the end, with each message going the other way.

A gossip computes y = W x, where x has one array for each rank. The gradient is W^T dy. On a directed graph W is not
symmetric. With push-sum W^T does not even keep the sum over the ranks, so it is no gossip that a world would run. So
each action of this rank's steps is transposed here, and an alltoall carries the messages of each step.

    action                               transposed
    send w own                           own += w (what comes back)
    own = (1 - w) own + w incoming       send back w own;  own *= 1 - w
    target = w source                    source += w target;  target = 0
"""

from itertools import pairwise

from mpitrain.base.array import Array, namespace
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Chunks, Combine, Copy, Move, Reduce, scratch_chunks
from mpitrain.engines.binding import Piece, program_of
from mpitrain.engines.chunks import cuts_of, even_lengths, scratch_cuts
from mpitrain.engines.scheduled_world import fitted
from mpitrain.ops.cast import wide_type
from mpitrain.ops.tape.primitive import zeros
from mpitrain.world import World

Message = tuple[int, Array]
"""The other rank, and the flat array that goes there or comes from there."""


def transposed_gossip(world: World, dy: Array, algorithm: Algorithm) -> Array:
    """Return this rank's part of W^T dy, where `world.gossip(x, algorithm=algorithm)` computes W x. Collective."""
    algorithm = fitted(algorithm, dy.nbytes, getattr(world, "host", world).node_sizes)  # type: ignore[union-attr]
    program = program_of(algorithm, world.rank, world.size, 0)
    lengths = even_lengths(dy.size, algorithm.schedule(world.size).chunks)
    xp, dtype, cuts = namespace(dy), wide_type(dy.dtype), scratch_cuts(lengths, scratch_chunks(program))
    dx = zeros(dy.shape, dtype, xp)
    dx[...] = dy
    data = Piece(dx.reshape(-1), cuts_of(lengths))
    pieces = {INPUT: data, OUTPUT: data, SCRATCH: Piece(zeros((cuts[-1],), dtype, xp), cuts)}

    def view(chunks: Chunks) -> Array:
        return pieces[chunks.space].view(chunks)

    def take(chunks: Chunks, action: Copy | Reduce | Move | Combine) -> Array:
        """Return the gradient of what an action has put into these chunks. Leave that of their value before it."""
        own, weight = view(chunks), getattr(action, "weight", None)
        taken = own * (1.0 if weight is None else float(weight))
        if isinstance(action, Copy | Move):
            own[...] = 0
        elif weight is not None:
            own *= float(1 - weight)
        return taken

    for step in reversed(program):
        for action in reversed(step.local):
            taken = take(action.target, action)
            view(action.source)[...] += taken
        going = [(receive.peer, take(receive.chunks, receive)) for receive in reversed(step.recv)][::-1]
        coming = [(send.peer, xp.empty_like(view(send.chunks))) for send in step.send]
        _exchange(world, going, coming, data.array[:0])
        for send, (_, part) in zip(step.send, coming, strict=True):
            view(send.chunks)[...] += part if send.weight is None else part * float(send.weight)
    return dx.astype(dy.dtype, copy=False)


def _exchange(world: World, going: list[Message], coming: list[Message], nothing: Array) -> None:
    """Send some messages and fill others. Those between two ranks keep their order. `nothing` has no elements."""
    xp = namespace(nothing)
    sent, wanted = ([array for _, array in sorted(side, key=lambda one: one[0])] for side in (going, coming))
    counts = [
        [sum(a.size for peer, a in side if peer == rank) for rank in range(world.size)] for side in (going, coming)
    ]
    received = world.alltoall(xp.concatenate([nothing, *sent]), None, *counts)
    for array, (start, stop) in zip(wanted, pairwise(cuts_of([array.size for array in wanted])), strict=True):
        array[...] = received[start:stop]
