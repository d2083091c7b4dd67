"""What a rank computes, sends and keeps in one layer, for each sample that it has.

The rules of the inner sides are those of their files in `parallel/`:

    tensor     a shared layer does 1 / t of the work for t times the samples, which it gathers and scatters
    sequence   a rank has 1 / s of the positions; keys and values go round the ring
    expert     k copies of each token go to their experts and back, forward and backward
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from mpitrain.nn.attention import Attention
from mpitrain.nn.batch_norm import SyncBatchNorm
from mpitrain.nn.convolution import Conv2d
from mpitrain.nn.experts import MixtureOfExperts
from mpitrain.nn.layer import Layer
from mpitrain.nn.linear import Linear
from mpitrain.nn.module import Weight
from mpitrain.parallel.mesh import OWN_SAMPLES
from mpitrain.parallel.pipeline_timeline import Costs
from mpitrain.parallel.tensor import (
    ColumnParallelLinear,
    HeadParallelAttention,
    RowParallelLinear,
    VocabParallelEmbedding,
    VocabParallelHead,
)
from mpitrain.planning.job import Job, Sides
from mpitrain.planning.survey import Surveyed

BUSIEST = 1.25
"""The busiest expert rank is taken to get so many times the mean load: the usual capacity factor."""


class Transfer(NamedTuple):
    """A blocking collective `along` some sides. Its buffer has bytes for `each` sample, and `fixed` ones."""

    collective: str
    along: tuple[str, ...]
    each: float = 0.0
    fixed: int = 0


class Work(NamedTuple):
    """A layer on one rank. Operations and bytes are for one sample, unless they say otherwise.

    Attributes:
        flops: The operations of each pass, without those of the ring.
        weight_bytes: The size of its parameters, which each pass reads once for all samples.
        forward: The exchanges of the forward.
        backward: Those of the backward.
        ring_flops: The operations of the forward between the steps of ring attention.
        ring_bytes: The size of the keys and values that travel in a step.
        kept: What it holds from the forward to the backward.
        deferred: What it holds between the two halves of a split backward.
        scratch: What it needs besides, while it works.
        widened: The same for all samples together, as where a CPU multiplies half types in float32.
        fixed_flops: The operations of each pass that do not depend on the samples.
        fixed_kept: The same for what it holds.
    """

    flops: Costs
    weight_bytes: int
    forward: tuple[Transfer, ...]
    backward: tuple[Transfer, ...]
    ring_flops: float
    ring_bytes: float
    kept: float
    deferred: float
    scratch: float
    widened: int
    fixed_flops: Costs
    fixed_kept: float


def work_of(whole: Layer, cut: Layer, seen: Surveyed, job: Job, sides: Sides, passes: Costs, real: bool) -> Work:
    """Return the work of the layer `whole`, of which a rank has the part `cut`.

    `passes` says how many forwards each pass costs.
    """
    if seen.x_shape is None:
        return _work_of_code(whole, seen, job, sides, passes)
    held = [math.prod(parameter.held) for parameter in cut.parameters()]
    is_shared = any(parameter.cut for parameter in cut.parameters())
    # Where heads or columns do not divide evenly, this rank has more than its share.
    uneven = sides.tensor * sum(held) / sum(math.prod(one.shape) for one in whole.parameters()) if is_shared else 1.0
    total = seen.flops * (uneven if real else 1.0)
    if real and isinstance(whole, MixtureOfExperts) and sides.expert > 1:
        total *= BUSIEST
    attending = keys = 0.0
    if isinstance(whole, Attention) and sides.sequence > 1:
        attending = whole.attending_flops(seen.x_shape)
        keys = 2 * seen.y_shape[1] * whole.key_heads * whole.each * job.dtype.itemsize * uneven
    own = 1 / sides.sequence
    flops = Costs(*(times * (total - attending) * own for times in passes))
    forward, backward = _transfers(cut, seen.taken * own, seen.given * own, sides)
    if not passes.input:  # nothing of the input's gradient is summed
        backward = tuple(
            one for one in backward if passes.weights and one.collective not in ("reduce_scatter", "allreduce")
        )
    kept, deferred, scratch = _memory(whole, cut, seen, sides, uneven)
    is_widened = job.on_host and job.dtype.itemsize < 4 and isinstance(whole, Linear | Attention | Conv2d)
    if is_widened:
        scratch += 2 * (scratch if isinstance(whole, Attention) else seen.taken + seen.given)
    return Work(
        flops,
        sum(held) * job.dtype.itemsize,
        forward,
        backward,
        attending * own,
        keys * own,
        kept * own if passes.input or passes.weights else 0.0,
        deferred * own if passes.weights else 0.0,
        (scratch + 6 * keys) * own,
        4 * max(held) if is_widened else 0,
        Costs(*(times * seen.fixed_flops for times in passes)),
        seen.fixed_kept if passes.input or passes.weights else 0.0,
    )


def _work_of_code(layer: Layer, seen: Surveyed, job: Job, sides: Sides, passes: Costs) -> Work:
    """Return the work of a module's own code; or of parameters that no forward of a layer uses, which have none.

    A product has a gradient for both factors. A rule gets one array, and makes about two, of which one is summed. The
    gradient of a `Weight` is an array of its own before it is stored.
    """
    own, times = 1 / sides.sequence, (1.0, 2 * passes.input, 0.0)
    return Work(
        flops=Costs(*(count * seen.flops * own for count in times)),
        weight_bytes=0,
        forward=(),
        backward=(),
        ring_flops=0.0,
        ring_bytes=0.0,
        kept=passes.input * seen.kept * own,
        deferred=0.0,
        scratch=passes.input * 2 * seen.largest * own,
        widened=round(passes.weights * layer.size) * job.dtype.itemsize if isinstance(layer, Weight) else 0,
        fixed_flops=Costs(*(count * seen.fixed_flops for count in times)),
        fixed_kept=passes.input * seen.fixed_kept,
    )


def passes_of(layer: Layer, learning: Collection[str], is_unit: bool, reached: bool, real: bool) -> Costs:
    """Return how many times the operations of its forward each pass of a layer costs.

    Args:
        layer: The layer.
        learning: The names of its parameters that learn.
        is_unit: Whether some of these are its own, and not tied to those of an earlier layer.
        reached: Whether an earlier layer learns, so that the input needs a gradient.
        real: If False, count as virtual ranks do: a whole gradient for every unit, and none for other layers.
    """
    if not real:
        return Costs(1.0, float(reached), float(is_unit))
    sizes = {parameter.name: math.prod(parameter.shape) for parameter in layer.parameters()}
    return Costs(1.0, float(reached), sum(sizes[name] for name in learning) / max(1, sum(sizes.values())))


def _transfers(cut: Layer, taken: float, given: float, sides: Sides) -> tuple[tuple[Transfer, ...], ...]:
    """Return the exchanges of a layer's forward, and those of its backward."""

    def both_ways(nbytes: float) -> list[Transfer]:
        return [Transfer(name, ("tensor",), sides.tensor * nbytes) for name in ("allgather", "reduce_scatter")]

    if isinstance(cut, SyncBatchNorm):
        sums = (Transfer("allreduce", OWN_SAMPLES, fixed=16 * cut.channels),)
        return sums, sums
    if isinstance(cut, MixtureOfExperts):
        rows = (Transfer("alltoall", ("expert",), cut.per_token * taken),) * 2
        counts = (
            Transfer("alltoall", ("expert",), fixed=8 * cut.experts),
            Transfer("allreduce", ("sequence",), 8 * cut.experts),
        )
        return (*counts, *rows), rows
    (gather_x, scatter_x), (gather_y, scatter_y) = both_ways(taken), both_ways(given)
    logits = Transfer("alltoall", ("tensor",), given)
    exchanges: dict[type, tuple[tuple[Transfer, ...], ...]] = {
        ColumnParallelLinear: ((gather_x,), (scatter_x,)),
        RowParallelLinear: ((scatter_y,), (gather_y,)),
        HeadParallelAttention: ((gather_x, scatter_y), (gather_y, scatter_x)),
        VocabParallelEmbedding: ((gather_x, scatter_y), (gather_y,)),
        VocabParallelHead: ((gather_x, logits), (logits, scatter_x)),
    }
    return exchanges.get(type(cut), ((), ()))


def _memory(whole: Layer, cut: Layer, seen: Surveyed, sides: Sides, uneven: float) -> tuple[float, float, float]:
    """Return the bytes that a layer keeps, defers, and needs while it works, for a whole sample."""
    gathers_x = isinstance(cut, ColumnParallelLinear | HeadParallelAttention)
    gathers_dy = isinstance(cut, RowParallelLinear | HeadParallelAttention | VocabParallelEmbedding)
    x = seen.taken * (sides.tensor if gathers_x else uneven)
    dy = seen.given * (sides.tensor + 1 if gathers_dy else uneven)
    kept = (seen.kept - seen.taken) * uneven + x if gathers_x else seen.kept * uneven
    if isinstance(whole, Attention):
        mixed = seen.given * whole.heads * whole.each / whole.width * uneven
        qkv = mixed * (1 + 2 / whole.queries_a_key)
        repeated = 4 * mixed if whole.queries_a_key > 1 and sides.sequence == 1 else 0.0
        return kept, x + mixed + qkv + dy, dy + qkv + max(mixed + repeated, x)
    if isinstance(whole, MixtureOfExperts):
        rows = whole.per_token * seen.taken
        arrived = rows * (BUSIEST if sides.expert > 1 else 1.0)
        hidden = arrived * whole.hidden / whole.width
        kept = x + rows + arrived + 2 * hidden
        return kept, kept, dy + x + hidden + 2 * rows + 2 * arrived * (sides.expert > 1)
    if isinstance(whole, Linear):
        before_activation = seen.given * uneven * (whole.activation != "identity")
        exchanged = 2 * seen.given * isinstance(cut, VocabParallelHead)
        return kept, x + dy, dy + x + before_activation + exchanged
    is_product = any(len(parameter.shape) > 1 for parameter in whole.parameters())
    return kept, x + dy if is_product else dy, dy + x * seen.fresh
