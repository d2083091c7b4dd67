"""What a rank computes, sends and keeps in one layer, for each sample that it has.

Each layer states its operations and transfers itself (`Layer.flops`, `backward_flops`, `transfers`), also one that
tensor or expert ranks share. Virtual ranks count by the same statements. On s sequence ranks, each has 1 / s of it all.
On space ranks, the one with the thickest slab counts.
"""

import math
from collections.abc import Collection
from typing import Any, NamedTuple

from mpitrain.nn.cost import pass_flops
from mpitrain.nn.layer import Layer, Transfer
from mpitrain.nn.layers.attention import NORMS, Attention
from mpitrain.nn.layers.batch_norm import BatchNorm
from mpitrain.nn.layers.convolution import Conv2d, Convolution
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.layers.group_norm import GroupNorm
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.pooling import GlobalAveragePool
from mpitrain.nn.layers.shape import Flatten, Windowed
from mpitrain.nn.layers.upsample import Upsample
from mpitrain.nn.modules.module import Weight
from mpitrain.parallel.pipeline_timeline import Costs
from mpitrain.parallel.sequence import flops_beside_ring, flops_in_ring
from mpitrain.parallel.space.edges import has_thick_slabs
from mpitrain.parallel.space.windows import geometry_of, most_halo_rows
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

HALOS = "halos"
"""Stands for the collective of a `Transfer` whose bytes go to the neighbours."""


class Gradients(NamedTuple):
    """Which gradients a step needs of a layer: that of its `input`, and those of `weights` that are not `frozen`."""

    input: bool
    weights: bool
    frozen: Collection[str]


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


def work_of(
    whole: Layer, cut: Layer, seen: Surveyed, job: Job, sides: Sides, needed: Gradients, busiest: float
) -> Work:
    """Return the work of the layer `whole`, of which a rank has the part `cut`.

    An expert rank computes `busiest` times the mean load.
    """
    if seen.x_shape is None:
        return _work_of_code(whole, seen, job, sides, needed)
    held = [math.prod(parameter.held) for parameter in cut.parameters()]
    is_shared = any(parameter.cut for parameter in cut.parameters())
    # Where heads or columns do not divide evenly, this rank has more than its share.
    uneven = sides.tensor * sum(held) / sum(math.prod(one.shape) for one in whole.parameters()) if is_shared else 1.0
    shapes, learns = (seen.x_shape, seen.y_shape), needed.input or needed.weights
    own = slab_share(seen.y_shape if len(seen.y_shape) > 2 else seen.x_shape, sides.space) / sides.sequence
    forward, back, weights = (flops_beside_ring if sides.sequence > 1 else pass_flops)(cut, *shapes, needed.frozen)
    load = busiest if isinstance(whole, MixtureOfExperts) and sides.expert > 1 else 1.0
    # As multiples of the surveyed forward, of which a module may do some once for all samples.
    passes = [load * flops / (whole.flops(*shapes) or 1) for flops in (forward, back * needed.input, weights)]
    attending = keys = 0.0
    if isinstance(cut, Attention) and sides.sequence > 1:
        attending = flops_in_ring(cut, seen.x_shape)
        keys = 2 * seen.y_shape[1] * cut.key_heads * cut.each * job.dtype.itemsize * (sides.tensor if is_shared else 1)
    transfers = cut.transfers(seen.taken * own, seen.given * own)
    transfers += _between_slabs(whole, seen, sides.space) if sides.space > 1 else ()
    in_backward = {"forward": False, "backward": learns, "input": needed.input}
    kept, deferred, scratch = _memory(whole, cut, seen, sides, uneven)
    is_thick = isinstance(whole, Convolution) and has_thick_slabs(whole, seen.x_shape[1], sides.space)
    if any(one.collective == HALOS for one in transfers) and not is_thick:
        scratch += 2 * seen.taken  # the slab joined with its halos, and the gradient of that
    is_widened = job.on_host and job.dtype.itemsize < 4 and isinstance(whole, Linear | Attention | Conv2d)
    if is_widened:
        scratch += 2 * (scratch if isinstance(whole, Attention) else seen.taken + seen.given)
    return Work(
        Costs(*(times * seen.flops * own for times in passes)),
        sum(held) * job.dtype.itemsize,
        tuple(one for one in transfers if one.when == "forward"),
        tuple(one for one in transfers if in_backward[one.when]),
        attending * own,
        keys * own,
        kept * own if learns else 0.0,
        deferred * own if needed.weights else 0.0,
        (scratch + 6 * keys) * own,
        4 * max(held) if is_widened else 0,
        Costs(*(times * seen.fixed_flops for times in passes)),
        seen.fixed_kept if learns else 0.0,
    )


def slab_share(shape: Any, ranks: int) -> float:
    """Return the share of an array that the busiest of some space `ranks` has: all of one that is no field."""
    is_field = len(shape) > 2 and isinstance(shape[1], int) and shape[1] > 0
    return math.ceil(shape[1] / ranks) / shape[1] if is_field else 1.0


def _between_slabs(layer: Layer, seen: Surveyed, ranks: int) -> tuple[Transfer, ...]:
    """Return what a layer exchanges with the other space ranks, as parallel/space/layers.py does it."""
    shape, along = seen.x_shape, ("space",)
    if len(shape) < 3:
        return ()
    if isinstance(layer, Windowed | Upsample):
        rows = most_halo_rows(geometry_of(layer), shape[1], ranks)
        collective, each, fixed = HALOS, rows * seen.taken / shape[1], 0
    elif isinstance(layer, Flatten):
        return Transfer("forward", "allgather", along, seen.taken), Transfer("input", "allreduce", along, seen.taken)
    else:
        collective, fixed = "allreduce", 16 * shape[-1] * isinstance(layer, BatchNorm)
        each = shape[-1] * (16 * isinstance(layer, GroupNorm) + 8 * isinstance(layer, GlobalAveragePool))
    return tuple(Transfer(when, collective, along, each, fixed) for when in ("forward", "input") if each or fixed)


def _work_of_code(layer: Layer, seen: Surveyed, job: Job, sides: Sides, needed: Gradients) -> Work:
    """Return the work of a module's own code; or of parameters that no forward of a layer uses, which have none.

    A product has a gradient for both factors. A rule gets one array, and makes about two, of which one is summed. The
    gradient of a `Weight` is an array of its own before it is stored.
    """
    own, times = 1 / sides.size(("sequence", "space")), (1.0, 2 * needed.input, 0.0)
    return Work(
        flops=Costs(*(count * seen.flops * own for count in times)),
        weight_bytes=0,
        forward=(),
        backward=(),
        ring_flops=0.0,
        ring_bytes=0.0,
        kept=needed.input * seen.kept * own,
        deferred=0.0,
        scratch=needed.input * 2 * seen.largest * own,
        widened=needed.weights * layer.size * job.dtype.itemsize if isinstance(layer, Weight) else 0,
        fixed_flops=Costs(*(count * seen.fixed_flops for count in times)),
        fixed_kept=needed.input * seen.fixed_kept,
    )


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
        normalised = (qkv + mixed) / 2 * (NORMS[0] in whole.parts)  # the gradients of queries and keys, once more
        return kept, x + mixed + qkv + normalised + dy, dy + qkv + max(mixed + max(repeated, normalised), x)
    if isinstance(whole, MixtureOfExperts):
        rows = whole.per_token * seen.taken
        arrived = rows * (BUSIEST if sides.expert > 1 else 1.0)
        hidden = arrived * whole.hidden / whole.width
        up = arrived * whole.up_width / whole.width
        kept = x + rows + arrived + hidden + up
        return kept, kept, dy + x + up + 2 * rows + 2 * arrived * (sides.expert > 1)
    if isinstance(whole, Linear):
        before_activation = seen.given * uneven * (whole.activation != "identity")
        exchanged = 2 * seen.given * isinstance(cut, VocabParallelHead)
        return kept, x + dy, dy + x + before_activation + exchanged
    is_product = any(len(parameter.shape) > 1 for parameter in whole.parameters())
    return kept, x + dy if is_product else dy, dy + x * seen.fresh
