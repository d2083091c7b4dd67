"""Group normalisation."""

import numpy as np
import pytest

from mpitrain.nn import Call
from mpitrain.nn.layers.group_norm import GroupNorm
from mpitrain.testing import check_gradients


@pytest.mark.parametrize("groups", [1, 2, 6])
def test_each_group_of_each_sample_is_normalised(bench, groups):
    one = bench(GroupNorm(groups, 6, 1e-3))
    x = one.draw(2, 3, 5, 6)
    grouped = x.reshape(2, 15, groups, -1)
    normal = (grouped - grouped.mean((1, 3), keepdims=True)) / np.sqrt(grouped.var((1, 3), keepdims=True) + 1e-3)
    one.close(one.forward(x)[0], normal.reshape(x.shape) * one.layer.values["gain"] + one.layer.values["bias"], 1e-12)
    check_gradients(GroupNorm(groups, 6), x)


def test_what_does_not_fit_is_refused():
    with pytest.raises(ValueError, match=r"^groups must divide channels, found 4 for 6$"):
        GroupNorm(4, 6)
    with pytest.raises(ValueError, match=r"^GroupNorm: expected \(batch, \.\.\., 6\), found \(2, 5\)$"):
        GroupNorm(3, 6).forward(np.ones((2, 5)), Call(True))
