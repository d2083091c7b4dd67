"""What a rank computes, sends and keeps in one layer, for each sample that it has.

Each layer states its operations and transfers itself (`Layer.flops`, `backward_flops`, `transfers`), also one that
tensor or expert ranks share. Virtual ranks count by the same statements. On s sequence ranks, each has 1 / s of it all.
On space ranks, the one with the thickest slab counts.
"""

import math
from collections.abc import Collection
from typing import Any, NamedTuple

from mpitrain.nn.cost import pass_flops
from mpitrain.nn.declaration import SampleBytes, declaration_of
from mpitrain.nn.layer import Layer, Transfer
from mpitrain.parallel.pipeline_timeline import Costs
from mpitrain.parallel.planning.job import Job, Sides
from mpitrain.parallel.sequence import flops_beside_ring, flops_in_ring
from mpitrain.parallel.space.edges import has_thick_slabs
from mpitrain.parallel.space.windows import geometry_of, most_halo_rows
from mpitrain.parallel.survey import Surveyed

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


def work_of(whole: Layer, cut: Any, seen: Surveyed, job: Job, sides: Sides, needed: Gradients, busiest: float) -> Work:
    """Return the work of the layer `whole`, of which a rank has the part `cut`.

    An expert rank computes `busiest` times the mean load.
    """
    if seen.x_shape is None:
        return _work_of_code(whole, seen, job, sides, needed)
    declared = declaration_of(whole)
    held = [math.prod(parameter.held) for parameter in cut.parameters()]
    is_shared = any(parameter.cut for parameter in cut.parameters())
    # Where heads or columns do not divide evenly, this rank has more than its share.
    uneven = sides.tensor * sum(held) / sum(math.prod(one.shape) for one in whole.parameters()) if is_shared else 1.0
    shapes, learns = (seen.x_shape, seen.y_shape), needed.input or needed.weights
    own = slab_share(seen.y_shape if len(seen.y_shape) > 2 else seen.x_shape, sides.space) / sides.sequence
    forward, back, weights = (flops_beside_ring if sides.sequence > 1 else pass_flops)(cut, *shapes, needed.frozen)
    load = busiest if declared.cut == "experts" and sides.expert > 1 else 1.0
    # As multiples of the surveyed forward, of which a module may do some once for all samples.
    passes = [load * flops / (whole.flops(*shapes) or 1) for flops in (forward, back * needed.input, weights)]
    attending = keys = 0.0
    if declared.role == "attention" and sides.sequence > 1:
        attending = flops_in_ring(cut, seen.x_shape)
        keys = 2 * seen.y_shape[1] * cut.key_heads * cut.each * job.dtype.itemsize * (sides.tensor if is_shared else 1)
    transfers = cut.transfers(seen.taken * own, seen.given * own)
    transfers += _between_slabs(whole, seen, sides.space) if sides.space > 1 else ()
    in_backward = {"forward": False, "backward": learns, "input": needed.input}
    kept, deferred, scratch = _memory(whole, cut, seen, sides, uneven)
    if any(one.collective == HALOS for one in transfers) and not has_thick_slabs(whole, seen.x_shape[1], sides.space):
        scratch += 2 * seen.taken  # the slab joined with its halos, and the gradient of that
    is_widened = job.on_host and job.dtype.itemsize < 4 and declared.role in ("linear", "attention", "convolution")
    if is_widened:
        scratch += 2 * (scratch if declared.role == "attention" else seen.taken + seen.given)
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


def _between_slabs(layer: Any, seen: Surveyed, ranks: int) -> tuple[Transfer, ...]:
    """Return what a layer exchanges with the other space ranks, as parallel/space/layers.py does it."""
    shape, along = seen.x_shape, ("space",)
    if len(shape) < 3:
        return ()
    declared = declaration_of(layer)
    if declared.mixes == "window":
        rows = most_halo_rows(geometry_of(layer), shape[1], ranks)
        collective, each, fixed = HALOS, rows * seen.taken / shape[1], 0
    elif declared.mixes == "field":
        return Transfer("forward", "allgather", along, seen.taken), Transfer("input", "allreduce", along, seen.taken)
    else:
        collective = "allreduce"
        each, fixed = (shape[-1] * size for size in declared.summed_bytes)
    return tuple(Transfer(when, collective, along, each, fixed) for when in ("forward", "input") if each or fixed)


def _work_of_code(layer: Any, seen: Surveyed, job: Job, sides: Sides, needed: Gradients) -> Work:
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
        widened=needed.weights * layer.size * job.dtype.itemsize if declaration_of(layer).role == "weight" else 0,
        fixed_flops=Costs(*(count * seen.fixed_flops for count in times)),
        fixed_kept=needed.input * seen.fixed_kept,
    )


def _memory(whole: Layer, cut: Layer, seen: Surveyed, sides: Sides, uneven: float) -> tuple[float, float, float]:
    """Return the bytes that a layer keeps, defers, and needs while it works, for a whole sample."""
    exchanges = {one[:2] for one in cut.transfers(seen.taken, seen.given) if one.along == ("tensor",)}
    gathers_x = ("input", "reduce_scatter") in exchanges
    x = seen.taken * (sides.tensor if gathers_x else uneven)
    dy = seen.given * (sides.tensor + 1 if ("backward", "allgather") in exchanges else uneven)
    kept = (seen.kept - seen.taken) * uneven + x if gathers_x else seen.kept * uneven
    if (memory := declaration_of(whole).memory) is None:
        is_product = any(len(parameter.shape) > 1 for parameter in whole.parameters())
        return kept, x + dy if is_product else dy, dy + x * seen.fresh
    arriving = BUSIEST * (sides.expert > 1)
    kept, deferred, scratch = memory(
        SampleBytes(seen.taken, seen.given, x, dy, kept, uneven, sides.sequence > 1, arriving)
    )
    return kept, deferred, scratch + 2 * seen.given * (("forward", "alltoall") in exchanges)
