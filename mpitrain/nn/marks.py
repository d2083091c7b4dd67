"""Marks among the weights, by which a stored model keeps the rule for padding that it was trained with.

    reads_padding      up to 0.5.0: the state passes through all padding
    unreversed_mask    0.6.0: a reversed input gets the batch's mask as it is
    unknown_rule       of an old export or pickle: that of 0.6.0, with a warning; it is stored as `unreversed_mask`

The rule travels with the weights, as an array of one zero such as `lstm.reads_padding`: a mark. So it reaches
checkpoints, exports and `trainer.weights()`. Layers that follow today's rule have none.
"""

from collections.abc import Collection, Iterator
from typing import Any

import numpy as np

from mpitrain.nn.container import descendants, joined, owners_of
from mpitrain.nn.layer import Layer

RULES = READS_PADDING, UNREVERSED_MASK, UNKNOWN_RULE = "reads_padding", "unreversed_mask", "unknown_rule"

MARK = np.zeros(1, np.float32)  # not empty, since programs take the maximum or the mean of each array

STATE_WEIGHT = "state_weight"
"""The parameter beside which the mark of a recurrent layer is stored."""


def is_mark(name: str) -> bool:
    """Return whether a name among those of some weights is that of a mark."""
    return name.rpartition(".")[2] in RULES


def marks_of(model: Layer) -> dict[str, np.ndarray]:
    """Return, by name, a mark for each recurrent layer of a model that follows the rule of an earlier release."""
    rules = ((path, layer._old_rule) for path, layer in _recurrent_layers(model) if layer._old_rule)
    return {joined(path, UNREVERSED_MASK if rule == UNKNOWN_RULE else rule): MARK.copy() for path, rule in rules}


def take_marks(model: Layer, weights: Collection[str]) -> None:
    """Give each recurrent layer the rule that is marked among the names of its `weights`; else today's."""
    layers = dict(_recurrent_layers(model))
    owners = owners_of(model) if layers else {}
    for path, layer in layers.items():
        name = joined(path, STATE_WEIGHT)
        stored_as = owners.get(name, name)
        marked = (rule for rule in RULES if joined(stored_as.rpartition(".")[0], rule) in weights)
        layer._old_rule = next(marked, "") if stored_as in weights else ""


def copy_marks(source: Layer, target: Layer) -> None:
    """Give the recurrent layers of `target` the rules of those that have the same paths in `source`."""
    rules = {path: layer._old_rule for path, layer in _recurrent_layers(source)}
    for path, layer in _recurrent_layers(target):
        layer._old_rule = rules.get(path, layer._old_rule)


def _recurrent_layers(model: Layer) -> Iterator[tuple[str, Any]]:
    return ((path, layer) for path, layer in descendants(model) if hasattr(type(layer), "_old_rule"))
