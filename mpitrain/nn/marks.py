"""Marks among the weights, by which a stored model keeps the rules that it was trained with.

    reads_padding      a recurrent layer up to 0.5.0: the state passes through all padding
    unreversed_mask    a recurrent layer of 0.6.0: a reversed input gets the batch's mask as it is
    unknown_rule       of an old export: that of 0.6.0, with a warning; it is stored as `unreversed_mask`
    counts_padding     up to 0.7.0: windows and statistics take in the padding, and the mask does not follow the layer
    behind_custom_code a recurrent layer of 0.7.0 whose module stands behind custom code: it reverses only a stated mask

A rule travels with the weights, as an array of one zero such as `lstm.reads_padding`: a mark. So it reaches
checkpoints, exports and `trainer.weights()`. A layer may have several marks, and has none if it follows today's rules.

Old files do not list the layers that have no weights. They get `all_count_padding`, which stands for `counts_padding`
on every layer below its path, unless the model has only layers whose results are still the same.
"""

from collections.abc import Collection, Iterator
from typing import ClassVar

import numpy as np

from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.container import descendants, joined, owners_of
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in

READS_PADDING = "reads_padding"
UNREVERSED_MASK = "unreversed_mask"
UNKNOWN_RULE = "unknown_rule"
COUNTS_PADDING = "counts_padding"
ALL_COUNT_PADDING = "all_count_padding"
BEHIND_CUSTOM_CODE = "behind_custom_code"
RULES = READS_PADDING, UNREVERSED_MASK, UNKNOWN_RULE, COUNTS_PADDING, BEHIND_CUSTOM_CODE, ALL_COUNT_PADDING

MARK = np.zeros(1, np.float32)  # not empty, since programs take the maximum or the mean of each array


class Marked(Layer):
    """A layer that earlier releases have computed by other rules. Its code asks `rule in self._marks`."""

    _old_rules: ClassVar[tuple[str, ...]] = (COUNTS_PADDING,)  # those that it can follow
    _counted_padding: ClassVar[bool] = True  # False if 0.7.0 left out the padding that a fitting mask marked
    _marks: frozenset[str] = frozenset()  # those that its present weights were trained with
    _hears_padding = False  # it takes in the padding with any weights, as a pretrained model's reference does

    @property
    def _needs_mask(self) -> bool:
        """Whether it must have the mask of its own input, and so refuses one that does not fit."""
        return not (self._hears_padding or self._marks)


def is_mark(name: str) -> bool:
    """Return whether a name among those of some weights is that of a mark."""
    return name.rpartition(".")[2] in RULES


def has_new_rule(kinds: Collection[type]) -> bool:
    """Return whether a model of layers of these classes may give a padded batch other results than in 0.7.0."""
    marked = [kind for kind in kinds if issubclass(kind, Marked)]
    return any(kind._counted_padding for kind in marked) or (bool(marked) and not all(map(is_ours, kinds)))


def marks_of(model: Layer) -> dict[str, np.ndarray]:
    """Return, by name, a mark for each old rule that a layer of a model follows."""
    rules = ((path, rule) for path, layer in _marked_layers(model) for rule in sorted(layer._marks))
    return {joined(path, UNREVERSED_MASK if rule == UNKNOWN_RULE else rule): MARK.copy() for path, rule in rules}


def take_marks(model: Layer, weights: Collection[str]) -> None:
    """Give each layer the rules that are marked among the names of its `weights`; else today's.

    A layer whose parameters are not among the `weights` will be drawn anew, and so follows today's rules.
    """
    marks = {name for name in weights if is_mark(name)}
    owners = owners_of(model) if marks else {}
    has_changed = bool(marks) and has_new_rule(_kinds_in(model))
    for path, layer in _marked_layers(model):
        names = [joined(path, parameter.name) for parameter in layer.parameters()] if marks else []
        stored_as = [owners.get(name, name) for name in names]
        is_drawn = bool(names) and not any(name in weights for name in stored_as)
        # The old marks of tied layers are implied by the names of the parameters, which only the first layer has.
        paths = {path} if layer.children() else {path, *(name.rpartition(".")[0] for name in stored_as)}
        rules = {rule for rule in layer._old_rules for one in paths if joined(one, rule) in marks}
        if has_changed and any(joined(above, ALL_COUNT_PADDING) in marks for above in _paths_down_to(path)):
            implied = {COUNTS_PADDING, BEHIND_CUSTOM_CODE if _is_behind_custom_code(model, path) else ""}
            rules |= implied.intersection(layer._old_rules)
        _set_marks(layer, frozenset(() if is_drawn else rules))


def copy_marks(source: Layer, target: Layer) -> None:
    """Give the layers of `target` the rules of those that have the same paths in `source`."""
    marks = {path: layer._marks for path, layer in _marked_layers(source)}
    for path, layer in _marked_layers(target):
        _set_marks(layer, marks.get(path, layer._marks))
    if (whole := getattr(target, "_cut_from", None)) is not None:  # a stage asks the others' layers for their masks
        copy_marks(source, whole)


def _kinds_in(model: Layer) -> set[type]:
    """Return the classes of a model's layers, but not of those that take in the padding with any weights."""
    return {type(layer) for _, layer in descendants(model) if not getattr(layer, "_hears_padding", False)}


def _is_behind_custom_code(model: Layer, path: str) -> bool:
    """Return whether the layer at `path` is in a module that has its own tape, and stands in or behind custom code."""
    around, has_custom, is_behind, is_on_tape = set(_paths_down_to(path)), False, False, False
    for own, layer in descendants(model):
        if own in around and layer._runs_on_tape and not is_on_tape:
            is_behind, is_on_tape = has_custom, True
        elif own in around and declaration_of(layer).joins in ("branches", "skip"):
            is_on_tape = False
        has_custom |= not is_built_in(layer)
    return is_behind


def _set_marks(layer: Marked, marks: frozenset[str]) -> None:
    if marks != layer._marks:
        layer._marks = marks


def _paths_down_to(path: str) -> Iterator[str]:
    """Yield the paths of all containers around a layer, and its own."""
    names = path.split(".")
    return (joined(*names[:count]) for count in range(len(names) + 1))


def _marked_layers(model: Layer) -> Iterator[tuple[str, Marked]]:
    return (
        (path, layer) for path, layer in descendants(model) if isinstance(layer, Marked) and not layer._hears_padding
    )
