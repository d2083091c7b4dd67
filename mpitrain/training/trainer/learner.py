"""`Learner`: one network of a run that has a step of its own, as that step sees it. own_step.py runs the step."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import fields
from os import PathLike
from typing import Any, Protocol

from mpitrain.base.array import Array
from mpitrain.base.process.assignments import CLOSE_IT, is_in_training
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.nn.modules.random_numbers import RandomNumbers
from mpitrain.nn.modules.recording import present_recording
from mpitrain.ops.tape.refusals import refusal
from mpitrain.optim import Optimiser
from mpitrain.training.trainer.keywords import initial_weights, refuse_keyword, refuse_torch_module
from mpitrain.training.trainer.lost_changes import RATE
from mpitrain.training.trainer.option_groups import Optimisation
from mpitrain.training.weights.initial import Initial

OF_A_LEARNER = tuple(field.name for field in fields(Optimisation))
"""The options that each learner has for itself."""


class Step(Protocol):
    """The step that runs now. It does the work of a learner's methods."""

    def learn(self, learner: "Learner", loss: Callable[..., Array], arguments: tuple[Any, ...]) -> float: ...

    def follow(self, learner: "Learner", leader: "Learner", decay: float) -> None: ...


STEP: ContextVar[Step | None] = ContextVar("step", default=None)
"""Set while the code of a step runs, but not within its losses. Each virtual rank has its own."""


class Learner:
    """A model with its optimiser, for a `StepTrainer`. Call it as you would call the model.

    Args:
        network: Any layer or module. It must share no layer with another learner.
        optimiser: A name such as "adam", or a class such as those of `mpitrain.optim`. Omit it for a model that takes
            no gradients, such as a teacher: that one always computes as in an evaluation.
        lr: The learning rate; or a function of the run's step, from 0, and of the number of steps.
        init_weights: The weights to start from, as for `Trainer`.
        initial: The same; it also takes arrays by name, or an earlier learner, whose first weights are copied.
        reinitialise: Patterns of parameters that start from random values all the same.
        **options: The fields of `Optimisation`, such as `weight_decay`, `schedule`, `clip` or `freeze`.

    Attributes:
        network: The model.

    Raises:
        TypeError: An argument is unknown, missing, or has no effect without an optimiser.
    """

    def __init__(
        self,
        network: Layer,
        optimiser: Callable[..., Optimiser] | str | None = None,
        *,
        lr: float | Callable[[int, int], float] | None = None,
        init_weights: str | PathLike[str] | None = None,
        initial: "Initial | Learner" = None,
        reinitialise: str | Sequence[str] = (),
        **options: Any,
    ):
        refuse_torch_module(network)
        if not isinstance(network, Layer):
            raise TypeError(f"Learner({network!r}): expected a model, such as an instance of an nn.Module")
        for name in options.keys() - OF_A_LEARNER:
            refuse_keyword(Learner, OF_A_LEARNER, name, options[name])
        if optimiser is None and (unused := [*["lr"] * (lr is not None), *options]):
            raise TypeError(f"Learner({unused[0]}=...): expected an optimiser with it, such as 'adam'")
        if optimiser is not None and lr is None:
            raise TypeError("Learner() needs the argument lr with an optimiser: a number, or a function of the step")
        self.network = network
        self.optimiser = optimiser
        self.lr = lr
        self.initial = initial_weights(initial, init_weights)
        self.reinitialise = reinitialise
        self.optimisation = Optimisation(**options)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in vars(self) and value is not vars(self)[name] and is_in_training(self):
            raise UsageError(f"Learner.{name} = ... has no effect: {RATE if name == 'lr' else CLOSE_IT}")
        if name in OF_A_LEARNER:
            raise UsageError(f"Learner.{name} = ... has no effect: only the constructor reads it; make a new Learner")
        super().__setattr__(name, value)

    def __call__(self, *inputs: Any, **options: Any) -> Any:
        """Call the network with these `inputs` and `options`."""
        return self.network(*inputs, **options)

    @property
    def random(self) -> RandomNumbers:
        """Random numbers as those of a module. They are new in each `learn`, and do not depend on the ranks."""
        return present_recording().random_numbers(self.network)

    def learn(self, loss: Callable[..., Array], *arguments: Any) -> float:
        """Update this model once, by the gradient of a loss. Call it in the step, on all ranks.

        Args:
            loss: Returns a number for each sample of this rank's batch. It may call all models of the run. Gradients
                pass through the others, but only this one learns.
            *arguments: What `loss` is called with, such as the batch. They are constants.

        Returns:
            The mean loss over the global batch before the update, with the terms that this model has added.

        Raises:
            Diverged: The loss or the gradient is not finite.
            UsageError: The loss has another shape, or does not depend on this model.
        """
        return _present_step("learn").learn(self, loss, arguments)

    def follow(self, leader: "Learner", decay: float) -> None:
        """Move the weights and running statistics towards those of another model. Call it in the step, on all ranks.

        Args:
            leader: A learner whose model has the same parameters, such as this teacher's student.
            decay: Each number becomes `decay * own + (1 - decay) * leader's`. So 0 makes a copy.

        Raises:
            UsageError: This learner has an optimiser, or the models differ.
        """
        if not isinstance(leader, Learner):
            raise UsageError(f"follow({type(leader).__name__}): expected a Learner")
        if not 0 <= decay <= 1:
            raise refusal(f"follow(..., decay={decay}): expected 0 to 1")
        _present_step("follow").follow(self, leader, float(decay))


def _present_step(method: str) -> Step:
    if (step := STEP.get()) is None:
        raise refusal(f"{method}: expected a call in the step of a StepTrainer, not in a loss or in an evaluation")
    return step
