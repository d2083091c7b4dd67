"""Brings the weights of earlier releases into today's form.

Up to format 10, the projections of a weight shared one A of LoRA. Up to format 13, weights had no marks (nn/marks.py),
and up to format 15 only recurrent layers had any.
"""

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.nn.container import joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.lora import shared_adapters
from mpitrain.nn.marks import ALL_COUNT_PADDING, COUNTS_PADDING, MARK, UNKNOWN_RULE, has_new_rule
from mpitrain.training.store.export_metadata import RUN_FORMAT, exported_schema

NEVER_PADDED = ("images", "features", "table")
"""The kinds of samples that have no padding mask."""


def with_own_adapters(model: Layer, weights: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `weights` of a stored run with a copy of each shared A for each projection. Outputs stay the same."""
    copies = {
        name: np.tile(np.asarray(weights[name]), len(adapter.adapted))
        for name, _, adapter in shared_adapters(model, weights)
    }
    return {**weights, **copies} if copies else weights


def implied_marks(
    parameters: Collection[str], rules: str, description: Mapping[str, Any] | None = None
) -> dict[str, np.ndarray]:
    """Return the marks for weights that were stored without them.

    Args:
        parameters: The names of the parameters.
        rules: The rules that they were trained by, with spaces between them.
        description: That of their run, which may list its layers.
    """
    recurrent = [path for path, _, name in (one.rpartition(".") for one in parameters) if name == "state_weight"]
    marks = [joined(path, rule) for rule in rules.split() if rule != COUNTS_PADDING for path in recurrent]
    if COUNTS_PADDING in rules.split():
        learners = (description or {}).get("learners") or [{}]
        marks += [joined(one.get("name", ""), ALL_COUNT_PADDING) for one in learners if _may_have_changed(one)]
    return dict.fromkeys(marks, MARK)


def _may_have_changed(learner: Mapping[str, Any]) -> bool:
    """Return whether a learner's description lists no layers, or one that may treat padding by a new rule."""
    same = {kind.__name__ for kind in _classes_from(Layer) if not has_new_rule(kind)}
    return "network" not in learner or not same.issuperset(layer["kind"] for layer in learner["network"].values())


def _classes_from(base: type) -> Iterator[type]:
    yield base
    for kind in base.__subclasses__():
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
