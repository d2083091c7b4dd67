"""Warn of what a program changes in vain while a trainer exists: loaded weights, and the trainer's arguments.

In PyTorch, all of these take effect. Here the trainer has its own vector of weights, and has read its arguments once.
"""

import inspect
from collections.abc import Collection
from typing import Any

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.process.assignments import CheckedAttributes
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Guarded
from mpitrain.ops.changes import checksum
from mpitrain.training.trainer.keywords import KEYWORDS
from mpitrain.training.trainer.replica import Replaced

ARGUMENTS = {"model", "task", "samples", "optimiser", "strategy", "lr", "global_batch", "epochs", "steps", *KEYWORDS}
ARGUMENTS -= {"slowdown", "seed", "weights"}  # which steps read, and a method

RATE = "to change the rate, give a function as `lr` that reads a variable of yours"

LOADED_IN_VAIN = (
    "the model was given other weights after the trainer was made, but the trainer goes on with its own: to start "
    'from those, give it initial=; to change them in a run, write into them, as in values["weight"][...] = new'
)


def checksum_of(weight: Array) -> int:
    """Return a checksum of a weight, by which it is known again after `load_weights`."""
    return checksum([np.ascontiguousarray(to_host(weight), np.float32)])


def are_other_weights(replaced: Replaced, gathered: Collection[int]) -> bool:
    """Return whether the program has given a trainer's model weights that are not the trainer's.

    Args:
        replaced: The layers whose values it has replaced.
        gathered: The checksums of what `trainer.weights()` has given since the last step, as one loads it to predict.
            That may be a moving average, or the mean of replicas.
    """
    for own, other in replaced:
        for name, array in other.items() if isinstance(other, dict) else ():
            trained = None if isinstance(own, Guarded) else own.get(name)
            if trained is array or checksum_of(array) in gathered:
                continue
            if trained is None or not np.array_equal(to_host(array).astype(trained.dtype), to_host(trained), True):
                return True
    return False


class FixedArguments(CheckedAttributes):
    """The base class of trainers. It warns if a program sets what only their constructors read."""

    _reads_records = False

    def _takes_argument(self, name: str) -> bool:
        return name in ARGUMENTS

    def _why_in_vain(self, name: str) -> str:
        if name == "samples":
            return "the trainer has made its batches from the old ones; call trainer.use(samples), also after a resume"
        return (
            ""
            if name == "lr"
            else "its steps use what the constructor got; make a new trainer, with initial= for the weights"
        )

    def _set_argument(self, name: str, value: Any) -> None:
        if name == "lr":  # a function of the step replaces the method
            try:
                inspect.signature(value).bind(0)
            except TypeError:
                raise UsageError(f"trainer.lr is a method, and cannot be set to {value!r:.40}: {RATE}") from None
            except ValueError:  # it is compiled, and has no signature
                pass
        super()._set_argument(name, value)
