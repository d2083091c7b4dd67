"""LoRA in runs of format 10 and before: the projections of a weight share one A."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from mpitrain.nn.container import joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.lora import USUAL_SCALE, A, Adapter, layers_and_parts


def share_adapters(model: Layer, weights: Mapping[str, Any]) -> bool:
    """Let projections share their A where the `weights` of a stored run do. Return True if the model has changed."""
    found = list(_stored_as_shared(model, weights))
    for _, leaf, adapter in found:
        leaf.adapter = Adapter(adapter.rank, adapter.scale)
    return bool(found)


def with_own_adapters(model: Layer, weights: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `weights` of a stored run with a copy of each shared A for each projection. Outputs stay the same."""
    copies = {
        name: np.tile(np.asarray(weights[name]), len(adapter.adapted))
        for name, _, adapter in _stored_as_shared(model, weights)
    }
    return {**weights, **copies} if copies else weights


def _stored_as_shared(model: Layer, weights: Mapping[str, Any]) -> Iterator[tuple[str, Any, Adapter]]:
    """Yield the name of each A that the `weights` have once for all projections, its leaf, and today's adapter."""
    for path, leaf, layer in layers_and_parts(model):
        adapter, name = getattr(layer, "adapter", None), joined(path, A)
        if not isinstance(adapter, Adapter) or adapter.scale != USUAL_SCALE or name not in weights:
            continue
        if 1 < len(adapter.adapted) == len(adapter.shares) and weights[name].shape[1:] == (adapter.rank,):
            yield name, leaf, adapter
