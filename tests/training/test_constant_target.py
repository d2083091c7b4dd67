"""R squared of a target that varies only by rounding."""

import numpy as np
import pytest

from mpitrain.data.samples.batch import Batch
from mpitrain.training.scoring.details import _of_numbers
from mpitrain.training.scoring.tallies import Numbers, Origin


def test_it_is_0_as_for_a_constant_and_tiny_units_keep_theirs():
    truth = np.array([[0.3, 0], [0.1 + 0.2, 4e-20]] * 3)
    rows = Numbers.rows(truth + np.array([0.1, 1e-20]), Batch(None, truth), Origin(np.arange(6), 0, np.arange(0)))
    with np.errstate(all="ignore"):
        found = _of_numbers(Numbers.of(*rows), 1.0, "ab")["targets"]
    assert [one["r2"] for one in found] == pytest.approx([0, 0.75])
