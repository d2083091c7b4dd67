"""`python -m mpitrain bench memory --model gpt`: what a step must keep in memory, and the most that it takes."""

import gc
import tracemalloc
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter
from rich.table import Table

from mpitrain.base.array import Array, base_of
from mpitrain.base.files import write_json
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.memory import Loan, give_back, pool
from mpitrain.base.messages.console import Console
from mpitrain.cli.inputs import training_files
from mpitrain.data.samples.protocols import DescribedSamples
from mpitrain.errors import UsageError
from mpitrain.nn.cost import counting, owned
from mpitrain.parallel.strategies.buckets import BucketBuffers
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import Whole
from mpitrain.training.trainer import Trainer
from mpitrain.world import World

# What a step must keep in memory, and the most that it takes.
#
# Kept are the numbers without which the step could not go on, at the moment when the forward is done: parameters,
# gradients, the optimiser's state, the batch and what the layers keep for the backward. On top come the arrays under
# way and scratch.
#
# The most that it takes is counted, not sampled: by Python's `tracemalloc`, which hears of every array of NumPy's and
# every object, and by the pool of base/memory.py, which counts all it lent, free or not. Runs differ by some hundred
# bytes.

STEPS = 3
"""Of which the last is measured: what is made once is there by then."""


def footprint(world: World, config: Config, dataset: DescribedSamples) -> dict[str, Any]:
    """Bytes on this rank: what a step keeps, by what it is; of that, what layers keep for the backward; and the peak,
    beyond what there was before. Trains twice for a few steps. Collective."""
    with closing(build(world, config, dataset)) as trainer:
        samples, (parts, layers) = trainer.global_batch, _kept(trainer)
    gc.collect()  # leave nothing of the first training
    give_back()
    tracemalloc.start()
    try:
        before = _traced()
        with closing(build(world, config, dataset)) as trainer:
            for _ in range(STEPS - 1):
                trainer.step()
            tracemalloc.reset_peak()
            trainer.step()
            peak = _traced() + sum(_windows(trainer))
    finally:
        tracemalloc.stop()
    kept, most = sum(parts.values()), peak - before
    return {
        "model": config.model, "ranks": world.size, "global_batch": samples, "precision": config.precision,
        "kept": parts, "kept_total": kept, "peak": most, "ratio": most / kept, "layers": dict(layers),
    }  # fmt: skip


def _kept(trainer: Trainer) -> tuple[dict[str, int], Mapping[str, int]]:
    replica, strategy = trainer.replica, trainer.strategy
    values, gradients = _arrays(strategy.values), _arrays(strategy.gradients)
    (part, *_) = trainer.partition.stage.parts
    with counting(part, (strategy.masters, values, replica.buffers)) as forwards:
        trainer.step()
    found = max(forwards, key=lambda forward: forward.total)  # of the microbatches
    target = trainer.samples.test_batch(slice(0, 1))[1]
    state = [array for array in trainer.update.state().values() if array.ndim]
    parts = {
        "parameters": strategy.masters.nbytes,
        "working copy of the parameters": sum(a.nbytes for a in values if owned(a) != owned(strategy.masters)),
        "gradients": sum(array.nbytes for array in gradients),
        "sums of the microbatches": 0 if (sums := trainer.passes.gradients.sums) is None else sums.nbytes,
        "state of the optimiser": sum(owned(state).values()),
        "buffers": replica.buffers.nbytes,
        "order of the samples": np.dtype(np.int64).itemsize * trainer.samples.count,
        "batch": found.inputs + found.samples * target.nbytes,
        "for the backward": found.total,
    }
    return {name: size for name, size in parts.items() if size}, found.contexts


def _arrays(vector: Any) -> list[Array]:
    """Of which a vector is made."""
    return list(vector.rooms.values()) if isinstance(vector, BucketBuffers) else [vector]


def _windows(trainer: Trainer) -> Iterator[int]:
    """Arrays in memory that ranks share, which NumPy does not hear of."""
    strategy, found = trainer.strategy, dict[int, int]()
    for array in (strategy.masters, *_arrays(strategy.values), *_arrays(strategy.gradients)):
        array = base_of(array)
        if isinstance(array.base, Loan):
            found[id(array)] = array.nbytes
    yield from found.values()


def _traced() -> int:
    """The most that was in use since the last reset."""
    return tracemalloc.get_traced_memory()[1] + pool.figures().total


DEFAULTS = Config()


def memory(
    *,
    top: Whole = 5,
    json: Annotated[Path | None, Parameter(negative="")] = None,
    options: Annotated[Config, Parameter(name="*")] = DEFAULTS,
) -> None:
    """Count what a step of training keeps in memory, and the most that it takes.

    It prints a table for rank 0.

    Parameters
    ----------
    top
        Number of layers to list, those that keep most first.
    json
        Write the bytes of all layers to this file.
    """
    config = options.completed()
    if config.device != "cpu":
        raise UsageError(f"bench memory --device {config.device}: expected none: the summary of a run has the device's")
    from mpitrain.engines.agreement import agreed, from_rank_0
    from mpitrain.engines.init import init
    from mpitrain.training.command.pretrained import with_model
    from mpitrain.training.command.reading import samples_for

    with init(config.engine, tuning=config.tuning) as world:
        config = with_model(world, config)
        dataset = samples_for(world, config)
        from_rank_0(world, lambda: check_outputs({"--json": json}, training_files(options, dataset)))
        measured = footprint(world, config.suited(dataset), dataset)
        if world.rank == 0:
            Console().print(table(measured, top))
        agreed(world, lambda: write_json(json, measured) if json is not None and world.rank == 0 else None)


def table(measured: dict[str, Any], top: int) -> Table:
    """Bytes of each kind, the layers that keep most, their sum, the peak and the ratio."""
    ranks = f", {measured['ranks']} ranks" if measured["ranks"] > 1 else ""
    found = Table(
        title=f"{measured['model']}, batch {measured['global_batch']}{ranks}, {measured['precision']}: bytes of rank 0",
        title_justify="left",
    )
    found.add_column("kept during a step")
    found.add_column("bytes", justify="right")
    found.add_column("of the sum", justify="right")
    whole = measured["kept_total"]

    def row(name: str, size: int) -> None:
        found.add_row(name, f"{size:,}", f"{size / whole:.1%}")

    for name, size in measured["kept"].items():
        row(name, size)
        if name == "for the backward":
            most = sorted(measured["layers"].items(), key=lambda layer: -layer[1])
            for path, of_layer in most[:top]:
                row(f"    {path}", of_layer)
            if len(most) > top:
                row(f"    {len(most) - top} others", sum(of_layer for _, of_layer in most[top:]))
    found.add_section()
    row("sum", whole)
    row("peak of a step", measured["peak"])
    found.add_section()
    found.add_row("peak / sum", "", f"{measured['ratio']:.2f}")
    return found
