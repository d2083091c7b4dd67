"""What a run's summary says of the precision int16: how much faster it would be, or that it has changed nothing."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Any

import numpy as np

from mpitrain.base.messages.spelling import spelled
from mpitrain.base.native import compiled
from mpitrain.ops.product_precision import LEAST_SIDE, lack_of_integers
from mpitrain.training.description.rules import INT16, broken
from mpitrain.training.trainer.base import BaseTrainer

WORTH_A_HINT = 1.25
"""How many times as fast the steps must promise to be, for the summary to name the option."""


def about_integers(trainer: BaseTrainer, seconds: float) -> dict[str, Any]:
    """Return the summary's entries about int16, after steps of so many `seconds`; mostly none. Collective."""
    run, products, world = trainer.description, trainer._products, trainer.world
    if trainer.precision == "int16":
        has_any = world.allreduce(np.array([int(products.seconds > 0 or compiled() is None)]), "max")[0]
        return {} if has_any or not seconds else {"int16_unused": True}
    with_integers = replace(run, options=replace(run.options, precision="int16"))
    if trainer.precision != "fp32" or any(rule.blamed is INT16 for rule in broken(with_integers)):
        return {}
    needed, saved = 1 - 1 / WORTH_A_HINT, 0.0  # as shares of the steps' time
    if products.seconds > needed * seconds > 0 and not lack_of_integers():
        saved = products.seconds / seconds * (1 - 1 / _speed_up(round(products.side_seconds / products.seconds)))
    saved = float(world.allreduce(np.array([saved]), "mean")[0])
    if not needed <= saved < 1:
        return {}
    return {"gain_by_int16": {"faster": 1 / (1 - saved), "option": spelled("precision", "int16")}}


def _speed_up(side: int) -> float:
    """Measure how many times as fast integers are here, on a product whose shortest side is this, or 512."""
    side, kernels = min(side, 512), compiled()
    a, b, out = (np.ones((1, *shape), np.float32) for shape in ((512, side), (side, 768), (512, 768)))
    given = (a, b, out, None, None, 0, False)
    ways = (partial(kernels.matmul, *given, False), partial(kernels.integer_matmul, *given))
    of_floats, of_integers = np.min([[_seconds_of(way) for way in ways] for _ in range(5)], axis=0)
    return float(of_floats / of_integers)


def _seconds_of(work: Callable[[], object]) -> float:
    begun = perf_counter()
    work()
    return perf_counter() - begun


def describe_integers(summary: Mapping[str, Any]) -> str:
    """Return the summary's line about int16; "" if there is nothing to say."""
    if summary.get("int16_unused"):
        return f"no effect: no product of a step has {LEAST_SIDE} rows and columns, and that depth"
    if gain := summary.get("gain_by_int16"):
        return f"steps would be about {gain['faster']:.1f} times as fast with {gain['option']}, which rounds more"
    return ""
