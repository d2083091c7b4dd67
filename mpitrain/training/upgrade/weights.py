"""Brings the weights of earlier releases into today's form.

Up to format 10, the projections of a weight shared one A of LoRA. Up to format 13, weights had no marks (nn/marks.py).
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.nn.container import joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.lora import shared_adapters
from mpitrain.nn.marks import MARK, STATE_WEIGHT, UNKNOWN_RULE
from mpitrain.training.store.export_metadata import RUN_FORMAT


def with_own_adapters(model: Layer, weights: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `weights` of a stored run with a copy of each shared A for each projection. Outputs stay the same."""
    copies = {
        name: np.tile(np.asarray(weights[name]), len(adapter.adapted))
        for name, _, adapter in shared_adapters(model, weights)
    }
    return {**weights, **copies} if copies else weights


def implied_marks(parameters: Collection[str], rule: str) -> dict[str, np.ndarray]:
    """Return the marks for weights that were stored without any, and trained by a `rule`; none if that is empty."""
    names = (name.rpartition(".") for name in parameters)
    return {joined(path, rule): MARK for path, _, name in names if rule and name == STATE_WEIGHT}


def with_marks(weights: Mapping[str, Any], marks: Mapping[str, np.ndarray]) -> Mapping[str, Any]:
    """Add `marks` to the `weights` of a file that was written before there were marks."""
    return {**weights, **marks} if marks else weights


def with_marks_of_export(weights: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """Return the `weights` of an exported file, with marks if its release did not store any."""
    has_marks = RUN_FORMAT in map_safetensors(path).about
    return weights if has_marks else with_marks(weights, implied_marks(weights, UNKNOWN_RULE))
