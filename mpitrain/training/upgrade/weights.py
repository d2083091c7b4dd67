"""Brings the weights of earlier releases into today's form.

Up to format 10, the projections of a weight shared one A of LoRA. Up to format 13, weights had no marks (nn/marks.py),
and up to format 15 only recurrent layers had any.
"""

from collections.abc import Collection, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain import models, nn
from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.container import joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.lora import shared_adapters
from mpitrain.nn.marks import ALL_COUNT_PADDING, COUNTS_PADDING, MARK, UNKNOWN_RULE, has_new_rule, is_mark
from mpitrain.training.store.export_metadata import RUN_FORMAT, exported_schema

NEVER_PADDED = ("images", "features", "table", "text")
"""The kinds of samples that have no padding; or, for the next token of a text, none that a prediction sees."""


def with_own_adapters(model: Layer, weights: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `weights` of a stored run with a copy of each shared A for each projection. Outputs stay the same."""
    copies = {
        name: np.tile(np.asarray(weights[name]), len(adapter.adapted))
        for name, _, adapter in shared_adapters(model, weights)
    }
    return {**weights, **copies} if copies else weights


def implied_marks(
    names: Collection[str], rules: str, description: Mapping[str, Any] | None = None
) -> dict[str, np.ndarray]:
    """Return the marks for weights that were stored without them.

    Args:
        names: Those of the parameters and buffers.
        rules: The rules that they were trained by, with spaces between them.
        description: That of their run, which may list its layers.
    """
    recurrent = [path for path, _, name in (one.rpartition(".") for one in names) if name == "state_weight"]
    marks = [joined(path, rule) for rule in rules.split() if rule != COUNTS_PADDING for path in recurrent]
    if COUNTS_PADDING in rules.split():
        learners = (description or {}).get("learners") or [{}]
        are_states_marked = bool(marks) or any(map(is_mark, names))
        changed = (one for one in learners if _may_have_changed(one, are_states_marked))
        marks += [joined(one.get("name", ""), ALL_COUNT_PADDING) for one in changed]
    return dict.fromkeys(marks, MARK)


def _may_have_changed(learner: Mapping[str, Any], are_states_marked: bool) -> bool:
    """Return whether a learner's description lists no layers, or some that may treat padding by a new rule.

    If its recurrent layers have older marks, they need no further one.
    """
    if "network" not in learner:
        return True
    import_module("mpitrain.models.forecast")  # so that its layers are known as ours
    for package in (nn, models):
        for name in package.__all__:
            getattr(package, name)  # likewise, also those of pretrained models
    ours = {kind.__name__: kind for kind in _classes_from(Layer) if is_ours(kind)}
    layers = [(ours.get(one["kind"]), "layers" in one.get("settings", {})) for one in learner["network"].values()]
    if any(kind is None and not is_container for kind, is_container in layers):
        return True  # it may derive from any of ours
    kinds = {kind or object for kind, _ in layers}
    if any(getattr(kind, "_is_of_published_family", False) for kind in kinds):
        kinds.discard(nn.LearnedPositions)  # those of a pretrained model still count the padding
    from mpitrain.nn.layers.recurrent import Recurrent

    return has_new_rule({kind for kind in kinds if not (are_states_marked and issubclass(kind, Recurrent))})


def _classes_from(base: type) -> Iterator[type]:
    yield base
    derived: list[type] = base.__subclasses__()
    for kind in derived:
        yield from _classes_from(kind)


def with_marks(weights: Mapping[str, Any], marks: Mapping[str, np.ndarray]) -> Mapping[str, Any]:
    """Add `marks` to the `weights` of a file that was written before there were marks."""
    return {**weights, **marks} if marks else weights


def with_marks_of_export(weights: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """Return the `weights` of an exported file, with marks that its release did not store."""
    stored_as, schema = map_safetensors(path).about.get(RUN_FORMAT, ""), exported_schema(path)
    rules = [] if stored_as else [UNKNOWN_RULE]
    is_unpadded = schema is not None and bool(schema.shape) and schema.kind in NEVER_PADDED
    if stored_as in ("", "14", "15") and not is_unpadded:
        rules.append(COUNTS_PADDING)
    return with_marks(weights, implied_marks(weights, " ".join(rules)))
