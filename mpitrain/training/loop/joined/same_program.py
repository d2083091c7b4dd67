"""Whether a member's program computes what the founder's does: a description knows its layers, but not its code.

Members differ in their data and their first weights. So the trials (checks/trial.py) get seeded inputs, targets and
weights, in the forms of the founder's.
"""

import json
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.engines.agreement import text_of
from mpitrain.nn.container import has_custom_code
from mpitrain.ops.changes import checksum
from mpitrain.training.checks.readings import is_same
from mpitrain.training.checks.trial import PERIOD, Trial, first_reading, form_of_packed
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.bound_learner import BoundLearner

DIFFERENCES = {
    "outputs": "a model that computes other outputs",
    "training": "a model that computes other outputs or terms in training",
    "loss": "a task that gives other losses or scores",
    "rates": "a function as lr that gives other rates",
    "optimiser": "an optimiser that takes other steps",
}

OF_THE_MODEL = ("outputs", "training")
"""The readings that depend on the attributes of custom layers, which steps or loaded weights may have changed."""


def readings_of(trainer: BaseTrainer, founders: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return what a program computes, in plain values; with the forms of the `founders` readings. Collective."""
    learner = trainer.main_learner
    world = trainer.world
    steps = (founders or {}).get("steps", trainer.batches.steps)
    trial = Trial(learner)
    if founders is None:
        targets = None
        if learner.samples.test_count and "graph" not in trial.form:
            targets = json.loads(text_of(world, json.dumps(form_of_packed(trial.first_held_out.targets))))
    else:
        trial.form = founders["inputs"]
        targets = founders["targets"]
    with _seeded_weights(learner):
        found = {"loss": trial.loss(targets), "rates": trial.rates(steps), "optimiser": trial.optimiser()}
        if has_custom_code(learner.model):
            found |= {"outputs": trial.outputs(), "training": trial.training()}
    state = learner.attribute_weights().values()
    return {
        "inputs": trial.form,
        "targets": targets,
        "steps": steps,
        "state": text_of(world, f"{trainer.done} {checksum(map(np.ascontiguousarray, state))}"),
        **{kind: first_reading(world, one) for kind, one in found.items()},
    }


def difference_from(founders: Mapping[str, Any], trainer: BaseTrainer) -> str:
    """Return in which way a program computes something else than by the `founders` readings, or "". Collective."""
    own = readings_of(trainer, founders)
    kinds = [kind for kind in DIFFERENCES if kind not in OF_THE_MODEL or own["state"] == founders["state"]]
    return next((DIFFERENCES[kind] for kind in kinds if is_same(founders.get(kind), own.get(kind)) is False), "")


@contextmanager
def _seeded_weights(learner: BoundLearner) -> Iterator[None]:
    """Give a model the same trainable weights and running statistics in every job, for a `with` block."""
    values = learner.strategy.values
    buffers = learner.replica.buffers
    before = values.copy(), buffers.copy()
    buffers[...] = 1
    numbers = np.random.RandomState(0).uniform(-1, 1, PERIOD).astype(np.float32)
    for view in learner.partition.layout.named(values).values():
        scale = 1 / math.sqrt(math.prod(view.shape[:-1]) or 1)  # so that deep models stay finite
        view[...] = namespace(values).asarray(np.resize((scale * numbers).astype(view.dtype), view.shape))
    try:
        yield
    finally:
        values[...], buffers[...] = before
