"""From a configuration to the trainer that it describes: names become networks, data, optimisers and schedules."""

import inspect
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from mpitrain.analysis.prove import proved
from mpitrain.array import Array
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import find
from mpitrain.data.samples import DescribedSamples, Form
from mpitrain.data.schema import schema_in
from mpitrain.device import Device
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, MODELS, NEXT_BYTE, NEXT_TOKEN, NUMBERS, Pretrained, Task, balanced_weights
from mpitrain.optim import OPTIMISERS, SCALINGS, SCHEDULES, Optimiser
from mpitrain.parallel.mesh import Mesh, sides_of
from mpitrain.planning.job import Arrangement
from mpitrain.training.command.auto_mesh import applied, global_batch_of, with_choice
from mpitrain.training.command.config import AUTO, Config, algorithm_faults
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.initial import start_of
from mpitrain.training.trainer.options import Parallelism
from mpitrain.world import World


def build(
    world: World,
    config: Config,
    samples: DescribedSamples,
    device: Device | None = None,
    initial: Mapping[str, Array] | None = None,
) -> Trainer:
    """`UsageError` on all ranks if its parts do not fit together. `initial`: the weights of a run that goes on.
    Collective."""
    config = config.completed() if config.model == "auto" and not config.has_path else config.suited(samples)
    if config.mesh == AUTO:
        config = applied(
            config, Arrangement.of(config.chosen or str(with_choice(world, config, samples, device).chosen))
        )
    agreed(world, lambda: _check(config, samples, world))
    recipe = config.recipe
    model, task = (
        agreed(world, lambda: config.build_network(Form.of(samples), schema_in(samples))),
        _task(config, samples),
    )
    if initial is None and config.takes_weights and isinstance(model, Pretrained):
        agreed(world, partial(model.take_weights, schema_in(samples)))
    fresh = (config.reinitialise or ()) if initial is None else ()
    if initial is None and (file := config.init_weights) is not None:
        initial = agreed(world, lambda: start_of(model, file, fresh).weights)
    global_batch = global_batch_of(config, world.size, samples.count)
    highest = SCALINGS[recipe.scaling](recipe.lr, global_batch, recipe.base_batch)
    schedule = SCHEDULES[recipe.schedule]

    def lr(step: int, steps: int) -> float:
        return schedule(highest, step, steps, min(recipe.warmup_steps, steps // 2))

    return Trainer(
        world, model, task, samples, _optimiser(config),
        fitting(config.making, algorithm=config.algorithm, bucket_bytes=config.bucket_bytes),
        lr=lr, global_batch=global_batch, epochs=recipe.epochs, steps=config.steps,
        microbatches=config.microbatches or 1, decays=recipe.decays, clip=recipe.clip or math.inf,
        average=config.average, precision=config.precision, graphs=config.graphs, seed=config.seed, device=device,
        mesh=None if config.mesh is None else Mesh(world, **sides_of(config.mesh)), pipeline=config.pipeline or "1f1b",
        recompute=config.recompute, slowdown=1.0 if config.virtual else config.slowdowns.get(world.rank, 1.0),
        initial=initial, reinitialise=fresh, freeze=config.freeze or (),
        reproducible=bool(config.parts), reproducible_parts=config.parts or Parallelism.reproducible_parts,
    )  # fmt: skip


def fitting(kind: Callable[..., Any], **options: Any) -> Callable[..., Any]:
    """With those of the options that it has."""
    known = inspect.signature(kind).parameters
    return partial(kind, **{name: value for name, value in options.items() if name in known and value is not None})


def _optimiser(config: Config) -> Callable[..., Optimiser]:
    kind, recipe = OPTIMISERS[config.recipe.optimiser], config.recipe
    return fitting(kind, momentum=config.momentum, nesterov=config.nesterov, weight_decay=recipe.weight_decay)


def _task(config: Config, samples: DescribedSamples) -> Task:
    """The model's; one that tells classes apart learns numbers where the data have those."""
    task, schema = config.entry.task, schema_in(samples)
    if config.class_weights is not None:
        if task is not CLASSES or samples.classes is None or samples.kind == "text":
            raise UsageError(
                f"--class-weights {config.class_weights}: expected classes to predict, but {samples.name} has "
                f"{'text' if samples.kind == 'text' else 'numbers'}; omit --class-weights",
                agreed=True,
            )
        return task.with_class_weights(balanced_weights(samples))
    if config.is_published and samples.kind == "text":
        return NEXT_TOKEN
    if task is NEXT_BYTE and schema is not None and schema.vocabulary:
        return NEXT_TOKEN
    return NUMBERS if task is CLASSES and samples.classes is None else task


def check_suited(config: Config, samples: DescribedSamples) -> None:
    """Raise `UsageError` if the data are not for the model."""
    model = config.entry
    if samples.kind not in model.kinds:
        fitting = ", ".join(name for name, other in MODELS.items() if samples.kind in other.kinds)
        raise UsageError(
            f"--data {samples.name}: {samples.kind}, expected {' or '.join(model.kinds)} for model {config.model}; "
            f"use other data, or a model for {samples.kind} ({fitting})"
        )
    if samples.classes is not None and model.task.targets == "numbers":
        raise UsageError(
            f"--data {samples.name}: classes to predict, expected numbers for model {config.model}; "
            f"`mpitrain models` lists what each model takes"
        )


def _check(config: Config, samples: DescribedSamples, world: World) -> None:
    """`UsageError` where the data are not for the model, or the algorithm, with its parameters, for so many ranks."""
    check_suited(config, samples)
    model = config.entry
    summing = config.graphs and world.size > 1 and config.recipe.batch_norm == "sync"
    if summing and model.build(Form.of(samples), config.recipe).buffers():
        raise UsageError(
            "--batch-norm sync: expected local with --graphs: a graph cannot sum over ranks between its layers"
        )
    for rank in config.slowdowns:
        if rank >= world.size:
            raise UsageError(f"--slow {config.slow}: expected ranks below {world.size}, found {rank}")
    for collective in () if config.algorithm == "auto" else config.strategy_kind.collectives:
        algorithm = find(collective, config.algorithm)
        if isinstance(algorithm, Algorithm):
            with algorithm_faults(config.algorithm):
                proved(algorithm, world.size)
                algorithm.schedule(world.size).program(world.rank)
