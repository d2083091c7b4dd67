"""Refuse what a program sets in vain on a trainer, which has read its arguments once."""

import inspect
from typing import TYPE_CHECKING, Any

from mpitrain.base.process.assignments import CheckedAttributes
from mpitrain.errors import UsageError
from mpitrain.training.trainer.keywords import KEYWORDS

ARGUMENTS = {"model", "task", "samples", "optimiser", "strategy", "lr", "global_batch", "epochs", "steps", *KEYWORDS}
ARGUMENTS -= {"slowdown", "seed", "weights"}  # which steps read, and a method

RATE = "to change the rate, give a function as `lr` that reads a variable of yours"


class FixedArguments(CheckedAttributes):
    """The base class of trainers. It raises if a program sets what only their constructors read."""

    _reads_records = False

    def _takes_argument(self, name: str) -> bool:
        return name in ARGUMENTS

    def _why_in_vain(self, name: str) -> str:
        if name == "samples":
            return "the trainer has made its batches from the old ones; call trainer.use(samples), also after a resume"
        return (
            ""
            if name == "lr"
            else "its steps use what the constructor got; make a new trainer, which starts from the model's weights"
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

    if not TYPE_CHECKING:  # mypy would allow any attribute

        def __setattr__(self, name: str, value: Any) -> None:
            # Only for an argument does it matter who sets it, and to look at the caller is slow.
            super(FixedArguments if name in ARGUMENTS else CheckedAttributes, self).__setattr__(name, value)
