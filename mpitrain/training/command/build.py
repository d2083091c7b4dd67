"""Build the model that the command's options describe, and call `Trainer` as a program does."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeGuard

from mpitrain.base.array import Array
from mpitrain.base.messages.spelling import as_flags
from mpitrain.data.samples.protocols import DescribedSamples, Form
from mpitrain.data.samples.schema import schema_in
from mpitrain.device import Device
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, MODELS, NEXT_BYTE, NEXT_TOKEN, NUMBERS, Task
from mpitrain.models.catalogue import check_positions
from mpitrain.nn.declaration import is_pretrained
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.lora import share_adapters
from mpitrain.training.command.config import Config
from mpitrain.training.description import rules
from mpitrain.training.description.options import AUTO, OPTIONS
from mpitrain.training.description.run import TaskTraits
from mpitrain.training.trainer import Trainer
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.command.pretrained import PublishedConfig


@as_flags()
def build(
    world: World,
    config: Config,
    samples: DescribedSamples,
    device: Device | None = None,
    initial: Mapping[str, Array] | None = None,
    learns: bool = True,
) -> Trainer:
    """Make the trainer. Raise `UsageError` on all ranks if its parts do not fit together. Collective.

    `initial` are the weights of a run that goes on. Unless it `learns`, the trainer only evaluates.
    """
    config = config.completed() if config.model == "auto" and not config.has_path else config.suited(samples)
    # The trainer checks the rules. But it cannot know that a pretrained model is to start from other weights.
    is_replaced = config.is_published and (config.from_scratch or config.init_weights is not None)

    def model_and_task() -> tuple[Layer, Task]:
        (check_suited if is_replaced else _check_kind)(config, samples)
        schema = schema_in(samples)
        if schema and schema.forecast and (initial is None or not learns):  # a stored run goes on as it began
            from mpitrain.models.forecast import check_resolution

            check_resolution(schema.forecast, config.precision)
        return config.build_network(Form.of(samples), schema), _task(config, samples)

    model, task = agreed(world, model_and_task)
    share_adapters(model, initial or {})
    if initial is None and config.takes_weights and is_pretrained(model):
        agreed(world, partial(model.take_weights, schema_in(samples)))
    keywords = _keywords(config, config.global_batch_on(world.size, samples.count))
    if initial is not None:
        keywords |= {"initial": initial, "init_weights": None, "reinitialise": ()}
    if not learns:
        keywords |= {"optimiser": None, "momentum": None, "weight_decay": None}
    if device is not None:
        keywords["device"] = device
    trainer = Trainer(world, model, task, samples, **keywords)
    if config.virtual is not None:
        trainer.slowdown = 1.0  # their interconnect has the slow ranks
    return trainer


def _keywords(config: Config, global_batch: int) -> dict[str, Any]:
    """Return the keywords of `Trainer`: the options of the same names, with the recipe's rate scaled to the batch."""
    recipe = config.recipe
    keywords = {name: getattr(config, name) for name, declaration in OPTIONS.items() if declaration.keyword}
    keywords |= {name: getattr(recipe, name) for name in ("optimiser", "weight_decay", "schedule", "warmup_steps")}
    return keywords | {
        "lr": config.with_rate_for(global_batch).lr,
        "decays": recipe.decays,
        "global_batch": global_batch,
        "batch": None,
        "explain": False,  # the run does that, once it has said what starts
        "network": config.network if config.mesh == AUTO else None,
    }


def _task(config: Config, samples: DescribedSamples) -> Task:
    """Return the model's task, without class weights. A classifier learns numbers where the data have those."""
    task, schema = config.entry.task, schema_in(samples)
    if is_fetched(config):
        task = config.task_for(samples).objective(*((schema.classes, schema.samples_in_row) if schema else ((), 0)))
    if task is NEXT_BYTE and schema is not None and schema.vocabulary:
        return NEXT_TOKEN
    return NUMBERS if task is CLASSES and samples.classes is None else task


@as_flags()
def check_suited(config: Config, samples: DescribedSamples) -> None:
    """Raise `UsageError` if the data are not for the model, or their task breaks a rule. It needs no ranks."""
    _check_kind(config, samples)
    has_reference = is_fetched(config) and config.task_for(samples).has_reference
    rules.check(replace(config.described(), task=TaskTraits.of(_task(config, samples), samples, 0, has_reference)))


def _check_kind(config: Config, samples: DescribedSamples) -> None:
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


def is_fetched(config: Config) -> TypeGuard["PublishedConfig"]:
    """Return whether the options of a run have the pretrained model that they name."""
    return config.has_fetched_model
