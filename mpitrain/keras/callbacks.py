"""Horovod's callbacks for `model.fit`."""

from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from mpitrain.engines.agreement import rows
from mpitrain.errors import UsageError
from mpitrain.keras.gradients import exchange_before_scaling
from mpitrain.keras.ranks import rank, size, world
from mpitrain.keras.tensors import broadcast_variables


class _Callback(keras.callbacks.Callback):
    def set_model(self, model: Any) -> None:
        super().set_model(model)
        model.jit_compile = False
        exchange_before_scaling(getattr(model, "optimizer", None))


class BroadcastGlobalVariablesCallback(_Callback):
    """A Keras callback that gives all ranks the root's weights and its optimiser's state.

    That happens before the first step. A model without an `Input` is only built in that step, and an optimiser may be
    built on some ranks only: then it happens after the step, as it always does in Horovod.

    Args:
        root_rank: the rank that has the data.
        device: has no effect; Horovod takes it.
        local_variables: the variables that keep each rank's own values.
    """

    def __init__(self, root_rank: int = 0, device: str = "", local_variables: Any = None):
        super().__init__()
        self._root = root_rank
        self._local = {id(variable) for variable in tf.nest.flatten(local_variables)}
        self._first_step, self._sent = False, -1  # how many of the model's variables went before that step

    def register_local_var(self, var: Any) -> None:
        """Let the variable `var` keep each rank's own value."""
        self._local.add(id(var))

    def _variables(self) -> tuple[list[Any], list[Any]]:
        return [one for one in self.model.variables if id(one) not in self._local], self.model.optimizer.variables

    def on_train_begin(self, logs: Any = None) -> None:
        variables = self._variables()
        counts = rows(world(), np.array([len(part) for part in variables]))
        alike = (counts == counts[0]).all(axis=0)
        for part, on_all_ranks in zip(variables, alike, strict=True):
            if on_all_ranks:
                broadcast_variables(part, self._root)
        self._first_step, self._sent = True, len(variables[0]) if alike.all() else -1

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        if self._first_step:
            self._first_step = False
            weights, state = self._variables()
            if len(weights) != self._sent:
                broadcast_variables([*weights, *state], self._root)


class MetricAverageCallback(_Callback):
    """A Keras callback that averages an epoch's metrics over all ranks. Put it before those that use them.

    Args:
        device: has no effect; Horovod takes it.
    """

    def __init__(self, device: str = ""):
        super().__init__()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        for name in sorted(logs or ()):
            mean = world().allreduce(np.array(logs[name], np.float64), "mean")  # type: ignore[index]
            logs[name] = mean if mean.ndim else float(mean)  # type: ignore[index]


class LearningRateScheduleCallback(_Callback):
    """A Keras callback that sets the learning rate to `initial_lr` times `multiplier(epoch)`.

    Args:
        initial_lr: the learning rate that is multiplied.
        multiplier: a function of the epoch; or a number, for the decay `multiplier ** (epoch - start_epoch)`.
        start_epoch: the first epoch in which it acts.
        end_epoch: the first epoch in which it no longer acts. None: it acts to the end.
        staircase: set the rate when an epoch begins. Else it is set at each step, and the epoch has a fraction.
        momentum_correction: scale the velocity of SGD and RMSprop with the learning rate (Goyal et al. 2017, section
            3).
        steps_per_epoch: the number of steps in an epoch. None: what Keras knows of the data.
    """

    def __init__(
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
    ):
        super().__init__()
        self._lr, self._end, self._staircase, self._steps = initial_lr, end_epoch, staircase, steps_per_epoch
        self._start, self._epoch, self._correction = start_epoch, 0, momentum_correction
        self._multiplier = multiplier if callable(multiplier) else lambda epoch: multiplier ** (epoch - start_epoch)

    def _steps_an_epoch(self) -> int:
        steps = self._steps or self.params["steps"]
        if not steps:
            raise UsageError("mpitrain.keras: the data do not tell their length: expected steps_per_epoch")
        return int(steps)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        if self._epoch < self._start or (self._end is not None and self._epoch >= self._end):
            return
        if not self._staircase:
            self._set_rate(self._epoch + batch / self._steps_an_epoch())
        elif batch == 0:
            self._set_rate(self._epoch)

    def _set_rate(self, epoch: float) -> None:
        optimizer = self.model.optimizer
        before = float(optimizer.learning_rate)
        optimizer.learning_rate = self._lr * self._multiplier(epoch)
        if self._correction and before and (factor := float(optimizer.learning_rate) / before) != 1:
            for velocity in _velocities(getattr(optimizer, "inner_optimizer", optimizer)):
                velocity.assign(velocity * factor)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        if logs is not None:
            logs["lr"] = float(self.model.optimizer.learning_rate)


def _velocities(optimizer: Any) -> list[Any]:
    """Return the optimiser's sums of earlier steps, which have the learning rate in them.

    Horovod scales `momentum` for one step instead, which Keras 3 has compiled into the step as a constant.
    """
    name = "momentums" if isinstance(optimizer, keras.optimizers.SGD) else "_momentums"
    if not isinstance(optimizer, keras.optimizers.SGD | keras.optimizers.RMSprop):
        return []
    return [velocity for velocity in getattr(optimizer, name, ()) if velocity is not None]


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """A Keras callback that raises the learning rate in the first epochs (Goyal et al. 2017).

    Args:
        initial_lr: the learning rate at the end. It starts at `initial_lr` / size.
        warmup_epochs: the number of epochs in which it grows.
        momentum_correction: scale the velocity of SGD and RMSprop with the learning rate (Goyal et al. 2017, section
            3).
        steps_per_epoch: the number of steps in an epoch. None: what Keras knows of the data.
        verbose: if not 0, rank 0 prints a line at the end of the warm-up.
    """

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: int = 5,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ):
        def multiplier(epoch: float) -> float:
            done = epoch + 1 / self._steps_an_epoch()  # at the end of the step
            return (1 + done * (size() - 1) / warmup_epochs) / size()

        super().__init__(initial_lr, multiplier, 0, warmup_epochs, False, bool(momentum_correction), steps_per_epoch)
        self._verbose = verbose

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        super().on_epoch_end(epoch, logs)
        if self._verbose and epoch + 1 == self._end and rank() == 0:
            print(f"\nEpoch {epoch + 1}: the learning rate has grown to {float(self.model.optimizer.learning_rate):g}")
