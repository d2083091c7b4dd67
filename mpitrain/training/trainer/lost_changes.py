"""Warn of what a program changes in vain while a trainer exists: loaded weights, and the trainer's arguments.

In PyTorch, all of these take effect. Here the trainer has its own vector of weights, and has read its arguments once.
"""

import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from mpitrain.array import Array, to_host
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Guarded
from mpitrain.process.assignments import CheckedAttributes

RATE = "to change the rate, give a function as `lr` that reads a variable of yours"

LOADED_IN_VAIN = (
    "the model was given other weights after the trainer was made, but the trainer goes on with its own: to start "
    'from those, give it initial=; to change them in a run, write into them, as in values["weight"][...] = new'
)

Replaced = Sequence[tuple[Mapping[str, Array], Mapping[str, Array]]]
"""For some layers: the `values` of the trainer, and those that the layer had instead."""


def are_other_weights(replaced: Replaced, may_be_gathered: bool, gathers_exactly: bool) -> bool:
    """Return whether the program has given a trainer's model weights that differ from the trainer's.

    Args:
        replaced: The layers whose values it has replaced.
        may_be_gathered: It has asked for `trainer.weights()` since the last step, as one does to predict with them.
        gathers_exactly: Those are the numbers that the layers train with: no moving average, nor a mean of replicas.
    """
    if not gathers_exactly or any(isinstance(own, Guarded) for own, _ in replaced):
        is_loaded = any(getattr(getattr(other, "notes", None), "loaded", False) for _, other in replaced)
        return is_loaded and not may_be_gathered
    return any(
        not np.array_equal(to_host(other[name]).astype(array.dtype), to_host(array), equal_nan=True)
        for own, other in replaced
        if not isinstance(other, Guarded)
        for name, array in own.items()
        if name in other and other[name] is not array
    )


class FixedArguments(CheckedAttributes):
    """The base class of trainers. It warns if a program sets what only their constructors read."""

    _reads_records = False

    def _takes_argument(self, name: str) -> bool:
        return name in ("model", "task", "samples", "lr", "global_batch", "epochs", "steps")

    def _why_in_vain(self, name: str) -> str:
        if name == "samples":
            return "the trainer has made its batches from the old ones; call trainer.use(samples)"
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
