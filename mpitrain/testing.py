"""Checks for models of your own: are the gradients right, and do many ranks compute what one rank computes?

>>> from mpitrain.data import Features
>>> points = np.random.default_rng(0).standard_normal((40, 3)).astype(np.float32)
>>> samples = Features("signs", 2, points, (points[:, 0] > 0) * 1, points[:8], (points[:8, 0] > 0) * 1)
>>> model = Sequential(a=Linear(3, 6), b=ReLU(), c=Linear(6, 2))
>>> mpitrain.testing.check_gradients(model, points[:4])
>>> mpitrain.testing.assert_equals_serial(model, samples, mesh="data=2,tensor=2")
"""

import math
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np

from mpitrain import virtual
from mpitrain.data.samples.protocols import Samples
from mpitrain.models.task import CLASSES, Task
from mpitrain.nn.gradient_check import check_gradients
from mpitrain.nn.layer import Layer
from mpitrain.optim import Optimiser
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh, sides_of
from mpitrain.training.checks.first_difference import StepRecord, explain_difference
from mpitrain.training.trainer import Trainer
from mpitrain.world import World

__all__ = ["assert_equals_serial", "check_count", "check_gradients"]

ROUNDING = {"fp32": 1e-5}
"""Relative differences that a few steps may have from rounding alone. Shorter types have 0.02."""


def assert_equals_serial(
    model: Layer,
    samples: Samples,
    task: Task = CLASSES,
    *,
    mesh: str,
    optimiser: Callable[..., Optimiser] | str = "sgd",
    steps: int = 5,
    tolerance: float = 1e-10,
    **options: Any,
) -> None:
    """Check that training on a mesh of virtual ranks computes what training on one rank computes.

    Both runs use float64 and the same batches. Their losses, last gradients and final parameters are compared.

    Args:
        model: The model. Copies of it are trained. A world that it holds becomes the ranks with other samples.
        samples: The data set.
        task: The loss and the score. By default, classification.
        mesh: The sizes of the mesh, such as "data=2,tensor=2". Their product is the number of ranks.
        optimiser: The optimiser's name or class.
        steps: How many steps to train.
        tolerance: The largest difference that passes, relative to the array's largest element, or to 1 if that is
            smaller.
        **options: Further arguments of `Trainer`, such as `strategy`. By default `lr` is 0.01 and `global_batch` is at
            most 12.

    Raises:
        AssertionError: For the first loss, gradient or parameter that differs. It names the rank, the first layer
            and line whose output or gradient differs in the first step, and the likely cause.
    """
    given: dict[str, Any] = {"lr": 0.01, "global_batch": min(12, samples.count), "precision": "fp64"} | options
    sides = sides_of(mesh)

    def on_ranks(use: Callable[[Trainer], Any], sides: Mapping[str, int]) -> list[Any]:
        def program(world: World) -> Any:
            ranks = Mesh(world, **sides)
            own = deepcopy(model, {id(World): ranks[OWN_SAMPLES]})
            trainer = Trainer(world, own, task, samples, optimiser, mesh=ranks, **given)
            trainer.passes.probe.cancel()  # the comparison says where samples are coupled
            return use(trainer)

        return list(virtual.run(program, math.prod(sides.values())).results)

    (alone,) = on_ranks(partial(_results, steps), {})
    for rank, found in enumerate(on_ranks(partial(_results, steps), sides)):
        for what, expected in alone.items():
            with np.errstate(invalid="ignore"):  # a mask may be infinite
                difference = float(np.abs(found[what] - expected).max(initial=0, where=found[what] != expected))
            size = max(1.0, float(np.abs(expected).max(initial=0, where=np.isfinite(expected))))
            if not difference <= tolerance * size:
                error = AssertionError(
                    f"{what} differs from one rank's by {difference:.3g}, on rank {rank} of mesh {mesh}"
                )
                if given["precision"] != "fp64" and difference <= ROUNDING.get(given["precision"], 0.02) * size:
                    raise AssertionError(
                        f"{error}. Likely cause: rounding in {given['precision']}; raise the tolerance"
                    )
                try:
                    (first,), (again,), ranks = (on_ranks(_first_step, one) for one in ({}, {}, sides))
                except Exception as failure:
                    raise error from failure
                raise AssertionError(f"{error}. {explain_difference(first, again, ranks, sides, tolerance)}")


def check_count(
    model: Any,
    loss: Callable[[Any], Any],
    dataset: Any,
    *,
    collate: Callable[[Any], Any] | None = None,
    samples: int = 8,
    tolerance: float = 1e-4,
) -> None:
    """Check the `count` of a PyTorch loop: a batch must have the gradient that its halves have together.

    It runs in this process and in eval mode, and changes nothing. Use float32 or float64, without autocast.

    Args:
        model: The PyTorch module.
        loss: Takes a batch, and returns what `step.backward` gets: the loss and the count, or the loss alone.
        dataset: The data set. Its samples should differ in their lengths or classes.
        collate: As for `State.steps`.
        samples: The size of the batch.
        tolerance: The largest difference that passes, relative to the length of the gradient.

    Raises:
        AssertionError: The count is not what the loss divides by, or the loss couples samples.
    """

    from mpitrain.torch.loop.count_check import compare_with_halves

    compare_with_halves(model, loss, dataset, collate, samples, tolerance)


def _first_step(trainer: Trainer) -> StepRecord:
    return StepRecord(trainer.main_learner, trainer.step, trainer.gradients)


def _results(steps: int, trainer: Trainer) -> dict[str, np.ndarray]:
    found = {f"the loss of step {step + 1}": np.array(trainer.step().loss) for step in range(steps)}
    found["the held-out loss"] = np.array(trainer.evaluate().loss)
    found |= {f"the gradient of {name}": array for name, array in trainer.gradients().items()}
    return found | dict(trainer.weights())
