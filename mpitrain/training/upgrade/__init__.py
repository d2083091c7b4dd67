"""Adapts a trainer or a model to a stored run that began otherwise. A run that fits as it is never loads this."""

from typing import TYPE_CHECKING

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.training.upgrade.best import best_without_loss as best_without_loss
    from mpitrain.training.upgrade.runs import rolls_out_otherwise as rolls_out_otherwise
    from mpitrain.training.upgrade.runs import upgrade as upgrade
    from mpitrain.training.upgrade.runs import without_random_checksum as without_random_checksum

offer_lazily(
    __name__,
    {
        "training.upgrade.best": "best_without_loss",
        "training.upgrade.runs": "rolls_out_otherwise upgrade without_random_checksum",
    },
)
