"""Brings the weights of earlier releases into today's form.

Up to format 10, the projections of a weight shared one A of LoRA. Up to format 13, weights had no marks (nn/marks.py),
and up to format 15 only recurrent layers had any.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.nn.container import joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.lora import shared_adapters
from mpitrain.nn.marks import (
    ALL_COUNT_PADDING,
    COUNTS_PADDING,
    MARK,
    READS_PADDING,
    UNKNOWN_RULE,
    UNREVERSED_MASK,
)
from mpitrain.training.store.export_metadata import RUN_FORMAT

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
    names: Collection[str], rules: str, description: Mapping[str, Any] | None = None
) -> dict[str, np.ndarray]:
    """Return the marks for weights that were stored without them.

    Args:
        names: Those of the parameters and buffers.
        rules: The rules that they were trained by, with spaces between them.
        description: That of their run, which may list its layers.
    """
    learners = (description or {}).get("learners") or [{}]
    marks = list[str]()
    for rule in rules.split():
        if rule in (READS_PADDING, UNREVERSED_MASK, UNKNOWN_RULE):
            marks += [joined(path, rule) for path in _layers_with(names, "state_weight")]
        elif rule == COUNTS_PADDING and description is not None:
            marks += [joined(one.get("name", ""), ALL_COUNT_PADDING) for one in learners]
    return dict.fromkeys(marks, MARK)


def _layers_with(names: Collection[str], array: str) -> list[str]:
    """Return the paths of the layers that have an `array` of this name."""
    return [path for path, _, name in (name.rpartition(".") for name in names) if name == array]


def with_marks(weights: Mapping[str, Any], marks: Mapping[str, np.ndarray]) -> Mapping[str, Any]:
    """Add `marks` to the `weights` of a file that was written before there were marks."""
    return {**weights, **marks} if marks else weights


def with_marks_of_export(weights: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """Return the `weights` of an exported file, with marks if its release did not store any."""
    has_marks = RUN_FORMAT in map_safetensors(path).about
    return weights if has_marks else with_marks(weights, implied_marks(weights, UNKNOWN_RULE))
