"""`mpitrain run -n 2 bench step --model mlp`: what exchanging gradients adds to a step of training."""

import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
from cyclopts import Parameter
from rich.table import Table

from mpitrain.base.files import write_json
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.messages.console import Console
from mpitrain.cli.inputs import training_files
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import Whole
from mpitrain.training.description.options import Engine
from mpitrain.world import World

MEASURED = {
    "mlp": Config(model="mlp", hidden=(1024, 1024), batch=64, weight_decay=5e-4),
    "cnn": Config(model="cnn", channels=(32, 64), hidden=(128,), batch=32, weight_decay=5e-4),
}
"""The jobs: large enough that a step is more than its calls, small enough that the exchange shows."""

TURN = 10
"""Counted steps of a side before the other has its turn."""


def step(
    *,
    model: Literal["mlp", "cnn"] = "mlp",
    steps: Whole = 200,
    algorithm: str = "auto",
    engine: Engine = "auto",
    bucket_bytes: Whole = 1 << 20,
    seed: Whole = 0,
    json: Annotated[Path | None, Parameter(negative="")] = None,
) -> None:
    """Time a training step with the exchange of gradients, and without it.

    Parameters
    ----------
    model
        mlp: 784-1024-1024-10, 64 images for each rank. cnn: 32 and 64 channels, 128 hidden, 32 images for each rank.
    steps
        Steps to measure with the exchange, and as many without; they alternate every 10 steps.
    algorithm
        Allreduce algorithm for the gradients, as in training.
    engine
        How data move, as in training.
    bucket_bytes
        Exchange gradients in buckets of at least this many bytes.
    seed
        Seed of the initial values and of the order of samples.
    json
        Write the numbers to this file.
    """
    options = lasting(MEASURED[model], steps, algorithm=algorithm, engine=engine, bucket_bytes=bucket_bytes, seed=seed)
    from mpitrain.engines.agreement import agreed, from_rank_0
    from mpitrain.engines.init import init

    with init(engine) as world:
        from_rank_0(world, lambda: check_outputs({"--json": json}, training_files(options)))
        measured = measure(world, options, steps)
        if world.rank == 0:
            Console().print(_table(measured))
        agreed(world, lambda: write_json(json, measured) if json is not None and world.rank == 0 else None)


def measure(world: World, options: Config, steps: int) -> dict[str, Any]:
    """The step with its exchange and alone, in seconds, and what was measured. Collective."""
    from mpitrain.data import load
    from mpitrain.engines.solo import SoloWorld
    from mpitrain.training.command.build import build

    dataset = load(options.recipe.data)
    together = build(world, options, dataset)
    alone = build(SoloWorld(), replace(options, algorithm="auto"), dataset)
    with together.driven_by_fit(), alone.driven_by_fit():
        seconds = in_turns(world, steps, {"exchange": together.step, "alone": alone.step})
    together.close()
    return {
        "model": options.model,
        "ranks": world.size,
        "batch": options.recipe.batch,
        "algorithm": together.strategy.algorithms,
        "engine": together.strategy.engines,
        "steps": steps,
        "step_seconds": seconds["exchange"],
        "step_seconds_alone": seconds["alone"],
        "ratio": seconds["exchange"] / seconds["alone"],
    }


def lasting(options: Config, steps: int, **changes: Any) -> Config:
    """The options, changed and checked, with epochs enough for as many counted steps, whatever the data."""
    turns = 1 + math.ceil(steps / TURN)  # the first is not counted
    return replace(options, steps=steps, epochs=turns * (TURN + 1), **changes).completed()


def in_turns(world: World, steps: int, sides: dict[str, Callable[[], object]]) -> dict[str, float]:
    """Seconds of a step of each side: the median of its turns, each as long as on the slowest rank. Collective."""
    rounds = math.ceil(steps / TURN)
    seconds = take_turns(world, list(sides.values()), rounds, TURN, uncounted=1)
    return dict(zip(sides, np.median(seconds, axis=0).tolist(), strict=True))


def _table(measured: dict[str, Any]) -> Table:
    exchange, alone = (f"{1e3 * measured[key]:.2f} ms" for key in ("step_seconds", "step_seconds_alone"))
    what = {key: str(measured[key]) for key in ("model", "ranks", "batch", "algorithm", "engine")}
    table = Table(*what, "with exchange", "alone", "ratio")
    table.add_row(*what.values(), exchange, alone, f"{measured['ratio']:.3f}")
    return table
