"""Mean and deviation of each channel against NumPy, whole or looked at in part."""

from contextlib import suppress
from itertools import product

import numpy as np
import pytest
from refusals import refused

from mpitrain.data import Features, Images, load
from mpitrain.data.samples import normalise
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.scaling import Scaling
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


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("shape", [(200, 1), (20, 6, 5, 1)], ids=["rows", "fields"])
def test_another_value_of_a_nearly_constant_input_is_small_or_refused(shape, dtype):
    for size, noise in product([0, 0.1, 300, 101_325], [0, 1e-15, 1e-7, 1e-6, 1e-5, 1e-4]):
        rows = (size + noise * (size or 0.01) * np.random.default_rng(0).normal(size=shape)).astype(dtype)
        samples = (Features if len(shape) == 2 else Images)("a", None, rows, rows, rows[:9], rows[:9])
        scaling = Scaling(samples.statistics, None, len(shape) - 1)
        assert abs(scaling.inputs(rows)).max() < 5
        with suppress(UsageError):
            assert abs(scaling.inputs(rows + (size or 0.1))).max() < 1.01


def test_a_stored_rounding_error_normalises_as_in_training_and_refuses_other_values():
    rows = np.full((1003, 2), 0.1)
    stored = Scaling(Statistics(rows.mean(axis=0), rows.std(axis=0)), None, 1)
    assert abs(stored.inputs(rows)) == pytest.approx(1)
    line = refused(stored.inputs, rows + np.array([0, 0.1]))
    assert line.startswith("predict: input channel 1 is 0.2, expected about 0.1")


def test_a_pulse_on_a_steady_field_and_a_rare_row_of_the_training_are_accepted():
    field = np.full((4, 256, 256, 1), 1e5)
    field[:, 7, 7] += 10
    rows = np.full((200_000, 1), 0.1)
    rows[77] = 0.05
    for inputs in (field, rows):
        statistics = Statistics.of(inputs).for_inputs(inputs)
        statistics.check(inputs, "predict")
        assert statistics.normalised(inputs).std() > 0.1


def test_a_far_value_among_the_held_out_is_refused_when_it_is_read(tmp_path):
    x = np.random.default_rng(0).normal([0, 0.1], [1, 1e-6], (100, 2))
    x[-1, 1] = 0.05
    np.savez(path := tmp_path / "a.npz", x=x, y=x[:, 0] / 3)
    assert "held out: input channel 1 is 0.05, expected about 0.1" in refused(load, path)
    assert load(path, edition=3).count == 90


def test_new_data_in_a_far_unit_are_refused_but_not_an_outlier(tmp_path):
    x = np.random.default_rng(0).normal(9, 2, (100, 2))
    for name, factor in (("kg", 1), ("g", [1, 1000]), ("outlier", np.where(x == x.max(), 1000, 1))):
        np.savez(tmp_path / name, x=x * factor, y=x[:, 0] / 3)
    schema = load(tmp_path / "kg.npz").schema
    assert "convert it to the run's unit" in refused(load, tmp_path / "g.npz", schema=schema)
    assert load(tmp_path / "outlier.npz", schema=schema).test_count == 100
