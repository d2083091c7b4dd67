"""Mean and deviation of each channel against NumPy, whole or looked at in part."""

import numpy as np
import pytest

from mpitrain.data.samples import normalise
from mpitrain.data.samples.normalise import Statistics
from mpitrain.errors import UsageError


@pytest.mark.parametrize("dtype", ["u1", "i2", "f2", "f4", "f8"])
@pytest.mark.parametrize("shape", [(1, 1, 1), (700, 5, 3), (90, 6, 7, 2)])
def test_against_numpy(monkeypatch, dtype, shape):
    monkeypatch.setattr(normalise, "AT_ONCE", 1000)
    values = np.random.default_rng(0).integers(0, 200, shape) + np.arange(shape[-1])
    rows = values.astype(dtype)
    found = Statistics.of(rows)
    axes = tuple(range(len(shape) - 1))
    np.testing.assert_allclose(found.mean, values.mean(axes), rtol=1e-12)
    deviation = values.std(axes)
    np.testing.assert_allclose(found.deviation, np.where(deviation > 0, deviation, 1), rtol=1e-12)
    expected = (values - found.mean) / found.deviation
    np.testing.assert_allclose(found.normalised(rows), expected, rtol=1e-5, atol=2e-6)
    assert found.normalised(rows).dtype == np.float32


def test_numbers_far_from_zero_keep_their_deviation():
    rows = 1e9 + np.random.default_rng(0).normal(size=(5000, 4, 1))
    assert Statistics.of(rows).deviation == pytest.approx(rows.std(), rel=1e-9)


def test_what_is_missing_does_not_count():
    rows = np.random.default_rng(0).normal(3, 2, (50, 9, 2)).astype(np.float32)
    rows[:, 5:, 0] = rows[7] = np.nan
    found = Statistics.of(rows)
    np.testing.assert_allclose(found.mean, np.nanmean(rows.astype("f8"), (0, 1)), rtol=1e-9)
    np.testing.assert_allclose(found.deviation, np.nanstd(rows.astype("f8"), (0, 1)), rtol=1e-9)
    nothing = Statistics.of(np.full((3, 2, 1), np.nan))
    assert (nothing.mean, nothing.deviation) == (0, 1)


def test_a_large_part_is_looked_at_here_and_there(monkeypatch):
    monkeypatch.setattr(normalise, "LOOKED_AT", 10 * 4)
    rows = np.arange(1000, dtype=np.float32).reshape(1000, 1, 1)
    assert Statistics.of(rows).mean == np.mean(np.arange(0, 1000, 100))
    monkeypatch.setattr(normalise, "LOOKED_AT", 1)
    assert Statistics.of(rows).mean == 0


def test_a_large_offset_takes_no_digits():
    """Times since 1970 that differ by less than float32 can hold there."""
    seconds = np.random.default_rng(0).uniform(0, 100, (500, 1))
    found = Statistics.of(1.7e9 + seconds).normalised(1.7e9 + seconds)
    np.testing.assert_allclose(found, (seconds - seconds.mean()) / seconds.std(), atol=1e-5)


def test_numbers_that_are_not_finite_are_told():
    """NaN is a gap in series and tables, and a fault in images; infinity always is one."""
    statistics = Statistics(np.zeros(1), np.ones(1))
    gap, infinite = np.array([[1.0], [np.nan]]), np.array([[1.0], [np.inf]])
    assert statistics.normalised(gap, gaps=True).tolist() == [[1.0], [0.0]]
    for rows, gaps in ((gap, False), (infinite, False), (infinite, True)):
        with pytest.raises(UsageError, match="infinite: expected finite"):
            statistics.normalised(rows, gaps)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("values", [[0.1], [271.35, np.nan], [-1e-20], [1.1e30], [0.3, 0.1 + 0.2]])
def test_a_constant_has_the_deviation_1(values, dtype):
    rows = np.resize(np.array(values, dtype), (20011, 3))
    found = Statistics.of(rows)
    assert found.deviation.tolist() == [1, 1, 1] and (found.mean == rows[0, 0]).all()


@pytest.mark.parametrize(("mean", "deviation"), [(0, 1e-20), (3e-60, 1e-60), (1, 2.0**-43), (2.0**50, 0.5)])
def test_tiny_units_and_small_changes_keep_their_deviation(mean, deviation):
    signs = np.array([[-1], [1]] * 2)
    rows = mean + deviation * signs
    np.testing.assert_allclose(Statistics.of(rows).normalised(rows), signs, rtol=1e-6)


def test_a_stored_rounding_error_is_named_once_where_it_spoils_results(caplog):
    normalise._warn_once.cache_clear()
    rows = np.full((1003, 2), 0.1)
    stored = Statistics(rows.mean(axis=0), rows.std(axis=0))
    assert abs(stored.normalised(rows)) == pytest.approx(1) and not caplog.messages
    stored.normalised(rows + 0.1)
    assert len(caplog.messages) == 1 and "a variable that was 0.1 in training" in caplog.text


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("constant", [lambda x: (x + 0.1) - x, lambda x: (x + 0.1) - x - 0.1])
def test_so_is_the_noise_of_a_computed_constant(constant, dtype, caplog):
    normalise._warn_once.cache_clear()
    rows = constant(np.linspace(1, 20, 101, dtype=dtype))[:, None]
    statistics = Statistics.of(rows)
    statistics.normalised(rows)
    assert not caplog.messages
    statistics.normalised(rows + 0.01)
    assert "results for these samples are unreliable" in caplog.text
