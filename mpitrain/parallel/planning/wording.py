"""What the planner has found, in words."""

import math
from collections.abc import Sequence

from mpitrain.base.messages.sizes import format_limit, format_size
from mpitrain.base.messages.spelling import spelled, worded
from mpitrain.parallel.planning.job import Arrangement, Sides
from mpitrain.parallel.planning.search import Forecast, Planner

MOST_RANKS = 4096
"""Up to so many, more ranks are tried for a training that does not fit."""


def time_of(seconds: float) -> str:
    """Return seconds with three digits and a unit, such as 12.5 ms."""
    if seconds >= 99.95:
        return f"{seconds:,.0f} s"
    return f"{seconds:.3g} s" if seconds >= 0.9995 else f"{seconds * 1e3:.3g} ms"


def reason(planner: Planner, found: Sequence[Forecast], limit: float) -> str:
    """Return why the first of the forecasts is taken: beside the second, and beside plain data parallelism."""
    first, *others = found
    within = f" of {format_size(limit)}" if math.isfinite(limit) else ""
    parts = [
        f"the {'fastest' if others else 'only'} choice that fits, {time_of(first.timing.seconds)} a step and "
        f"{format_size(first.memory.total)}{within} on a rank"
    ]
    parts += [f"next is {one.arrangement.options}, {time_of(one.timing.seconds)}" for one in others[:1]]
    plain = Arrangement(Sides(first.arrangement.sides.size()))
    if planner.permits(plain) and plain not in (one.arrangement for one in found[:2]):
        forecast = planner.forecast(plain)
        fits = forecast.memory.total <= limit
        costs = f"take {time_of(forecast.timing.seconds)}" if fits else f"need {format_size(forecast.memory.total)}"
        parts.append(f"plain data parallelism would {costs}")
    return "; ".join(parts)


def nothing_fits(planner: Planner, ranks: int, limit: float, limited_by: str) -> str:
    """Return the message for a training that does not fit: the least memory that would, and the fewest ranks."""
    counted = f"{ranks:,} rank{'s' * (ranks > 1)}"
    if (smallest := planner.smallest(ranks)) is None:
        fewer = next((count for count in range(ranks - 1, 0, -1) if next(planner.arrangements(count), None)), None)
        remedy = "omit options that limit the mesh, such as --mesh, --shard, --pipeline or --reproducible" + (
            f", or use -n {fewer}" if fewer else ""
        )
        return f"no mesh of {counted} suits this model with these options; {remedy}"
    arrangement, needed = smallest
    most = min(MOST_RANKS, planner.machine.network.topology.ranks or MOST_RANKS)
    more = (ranks << doubled for doubled in range(1, (most // ranks).bit_length()))
    enough = next((count for count in more if planner.any_fits(count, limit)), None)
    remedy = f"use that much, or {worded(f'-n {enough}', f'{enough} ranks')}"
    if enough is None:
        remedy = "more ranks do not help: use that much, or a smaller model, batch or --sequence"
    return (
        f"{limited_by}: nothing fits into {format_size(limit)} on each of {counted}, expected "
        f"{spelled('memory', format_limit(needed.total))} or more ({arrangement.options}); {remedy}"
    )
