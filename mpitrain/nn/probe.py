"""A copy of a model for trial passes, which leave the attributes of the original as they are."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np

from mpitrain.nn.container import copied, descendants
from mpitrain.nn.layer import BOUND_ARRAYS, UNBOUND, Layer
from mpitrain.nn.layout import Layout


def probe_of(model: Layer, is_random: Callable[[str], bool] = lambda unit: False, dtype: Any = np.float64) -> Layer:
    """Return a copy of a model on the host. Its weights are zero, unless their unit `is_random`.

    Zeros that nobody writes take no memory.
    """
    bound = (vars(layer).get(name) for _, layer in descendants(model) for name in BOUND_ARRAYS)
    left_out: dict[int, Any] = {id(arrays): UNBOUND for arrays in bound if hasattr(arrays, "keys")}
    try:
        probe = deepcopy(model, left_out)
    except Exception:  # it holds something like an open file or a lock, and each fails in its own way
        probe = copied(model)
    layout, generator = Layout.of(probe), np.random.default_rng(0)
    values = np.zeros(layout.count, dtype)
    for slot in layout.slots:
        if is_random(slot.unit):
            values[slot.span] = generator.standard_normal(slot.shape).ravel() / np.sqrt(max((1, *slot.shape[:1])))
    layout.bind(probe, values, np.zeros(layout.count, dtype))
    return probe
