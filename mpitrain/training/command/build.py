"""From a configuration to the trainer that it describes: names become networks, data, optimisers and schedules."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.samples.protocols import DescribedSamples, Form
from mpitrain.data.samples.schema import schema_in
from mpitrain.device import Device, find
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, MODELS, NEXT_BYTE, NEXT_TOKEN, NUMBERS, Task, balanced_weights
from mpitrain.models.catalogue import check_positions
from mpitrain.models.forecast import rollout_of
from mpitrain.models.published import is_pretrained
from mpitrain.nn.layers.lora import share_adapters
from mpitrain.optim import OPTIMISERS, SCALINGS, SCHEDULES, Optimiser
from mpitrain.training.command.config import Config, is_fetched
from mpitrain.training.description import rules
from mpitrain.training.description.options import AUTO
from mpitrain.training.description.run import TaskTraits
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.assembly import Ingredients, ranks_of
from mpitrain.world import World


def build(
    world: World,
    config: Config,
    samples: DescribedSamples,
    device: Device | None = None,
    initial: Mapping[str, Array] | None = None,
    learns: bool = True,
) -> Trainer:
    """Make the trainer. Raise `UsageError` on all ranks if its parts do not fit together. Collective.

    `initial` are the weights of a run that goes on. Unless it `learns`, all of them are frozen.
    """
    config = config.completed() if config.model == "auto" and not config.has_path else config.suited(samples)
    if config.mesh == AUTO:
        from mpitrain.training.command.auto_mesh import with_arrangement

        config = with_arrangement(world, config, samples, device)
    agreed(world, lambda: check_suited(config, samples))
    agreed(world, lambda: config.check(ranks_of(world)))
    recipe = config.recipe
    model = agreed(world, lambda: config.build_network(Form.of(samples), schema_in(samples)))
    task = agreed(world, lambda: _task(config, samples))
    if config.class_weights == "balanced":
        task = task.with_class_weights(agreed(world, lambda: balanced_weights(samples)))
    task = task if config.loss is None else task.with_loss(config.loss)
    share_adapters(model, initial or {})
    if initial is None and config.takes_weights and is_pretrained(model):
        agreed(world, partial(model.take_weights, schema_in(samples)))
    fresh = (config.reinitialise or ()) if initial is None else ()
    global_batch = config.global_batch_on(world.size, samples.count)
    highest = SCALINGS[recipe.scaling](recipe.lr, global_batch, recipe.base_batch)
    schedule = SCHEDULES[recipe.schedule]

    def lr(step: int, steps: int) -> float:
        return schedule(highest, step, steps, min(recipe.warmup_steps, steps // 2))

    given = Ingredients(
        model,
        task,
        samples,
        _optimiser(config),
        fitting(config.making, algorithm=config.algorithm, bucket_bytes=config.bucket_bytes),
        lr,
        device=device,
        initial=config.init_weights if initial is None else initial,
        reinitialise=fresh,
        decays=recipe.decays,
        slowdown=1.0 if config.virtual else config.slowdowns.get(world.rank, 1.0),
        frozen=None if learns else frozenset(one.name for one in model.parameters()),
    )
    return Trainer._of(world, replace(config, global_batch=global_batch).described(), given)


@contextmanager
def on_device(world: World, name: str, node_rank: int | None = None) -> Iterator[tuple[World, Device]]:
    """Yield a world that takes the arrays of this rank's device of this `name`, and the device. Collective."""
    with np.errstate(over="ignore", invalid="ignore"):  # as in `fit`
        if name == "cpu":
            yield world, find("cpu")
            return
        from mpitrain.engines.devices.transport import reach_devices

        index = world.node_rank if node_rank is None else node_rank
        device = agreed(world, lambda: find("cuda" if name == "gpu" else name, index))
        with reach_devices(world, device) as reaching:
            yield reaching, device


def fitting(kind: Callable[..., Any], **options: Any) -> Callable[..., Any]:
    """With those of the options that it has."""
    known = inspect.signature(kind).parameters
    return partial(kind, **{name: value for name, value in options.items() if name in known and value is not None})


def _optimiser(config: Config) -> Callable[..., Optimiser]:
    kind, recipe = OPTIMISERS[config.recipe.optimiser], config.recipe
    return fitting(kind, momentum=config.momentum, nesterov=config.nesterov, weight_decay=recipe.weight_decay)


def _task(config: Config, samples: DescribedSamples) -> Task:
    """Return the model's task, without class weights. A classifier learns numbers where the data have those."""
    task, schema = config.entry.task, schema_in(samples)
    if is_fetched(config):
        task = config.task_for(samples).objective(*((schema.classes, schema.samples_in_row) if schema else ((), 0)))
    if task is NEXT_BYTE and schema is not None and schema.vocabulary:
        return NEXT_TOKEN
    return NUMBERS if task is CLASSES and samples.classes is None else task


def check_suited(config: Config, samples: DescribedSamples) -> None:
    """Raise `UsageError` if the data are not for the model, or their task breaks a rule."""
    model = config.entry
    if samples.kind not in model.kinds:
        fitting = ", ".join(name for name, other in MODELS.items() if samples.kind in other.kinds)
        raise UsageError(
            f"--data {samples.name}: {samples.kind}, expected {' or '.join(model.kinds)} for model {config.model}; "
            f"use other data, or a model for {samples.kind} ({fitting})"
        )
    check_positions(config.model, samples)
    if samples.classes is not None and model.task.targets == "numbers":
        raise UsageError(
            f"--data {samples.name}: classes to predict, expected numbers for model {config.model}; "
            f"`mpitrain models` lists what each model takes"
        )
    task, schema = _task(config, samples), schema_in(samples)
    traits = TaskTraits(
        f"{(schema and schema.task) or ('text' if samples.kind == 'text' else 'numbers')} in {samples.name}",
        has_classes=task._loss.takes_labels and task.score is CLASSES.score,
        has_numbers=task.score is NUMBERS.score,
        rollout=rollout_of(schema),
        has_reference=is_fetched(config) and config.task_for(samples).has_reference,
    )
    rules.check(replace(config.described(), task=traits))
