"""The moving average of the weights."""

import numpy as np
from refusals import refused

from mpitrain.optim import Average


def test_it_starts_as_the_values_and_soon_forgets_the_start():
    """The first decays are 2/11, 3/12, 4/13, which keep 24/1716 of it."""
    values = np.ones(1)
    average = Average(values, decay=0.9)
    np.testing.assert_array_equal(average.average, 1)
    values[...] = 0.0
    for _ in range(3):
        average.update()
    np.testing.assert_allclose(average.average, 2 / 11 * 3 / 12 * 4 / 13)
    values[...] = 1.0
    for _ in range(200):
        average.update()
    values[...] = 0.0
    average.update()
    np.testing.assert_allclose(average.average, 0.9, rtol=1e-6)
    np.testing.assert_array_equal(values, 0)


def test_going_on_from_a_saved_state_is_never_having_stopped():
    values = np.random.default_rng(0).standard_normal((6, 5)).astype(np.float32)
    vector = np.zeros(5, np.float32)
    through, stopped = Average(vector, 0.9), Average(vector, 0.9)
    for number, row in enumerate(values):
        vector[...] = row
        through.update()
        if number == 3:
            resumed = Average(vector, 0.9)
            resumed.load_state({name: array.copy() for name, array in stopped.state().items()})
            stopped = resumed
        stopped.update()
    np.testing.assert_array_equal(stopped.average, through.average)


def test_a_decay_of_one_would_never_move():
    assert refused(Average, np.zeros(3), decay=1.0) == "decay must be at least 0 and less than 1, found 1.0"
