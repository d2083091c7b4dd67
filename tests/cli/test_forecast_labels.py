"""What `predict` writes for labelled fields, as xarray and pandas read it."""

import json

import h5py
import numpy as np
import pytest
from labelled_fields import WARNINGS, opened, waves

import mpitrain

pytestmark = [pytest.mark.thorough, pytest.mark.filterwarnings(*WARNINGS)]


@pytest.fixture
def forecast(here):
    """Trains on a dataset with some options, and returns a function that forecasts from others."""

    def train(dataset, options="--target u --lead 1"):
        dataset.to_netcdf("a.nc")
        code, _, error = here(
            "--data", "a.nc", *f"{options} --channels 2 --steps 2 --global-batch 2 --folder run".split()
        )
        assert code == 0, error
        return predict

    def predict(*datasets, options="", output="out.nc"):
        for number, dataset in enumerate(datasets):
            dataset.to_netcdf(f"new{number}.nc")
        code, _, error = here("predict", "run", f"new[0-{len(datasets) - 1}].nc", "-o", output, *options.split())
        assert code == 0, error
        return opened(output) if output.endswith(".nc") else None

    return train


@pytest.mark.parametrize("calendar", ["standard", "noleap", "360_day"])
@pytest.mark.parametrize("stamp", ["MS", "ME", "QS", "YS", "middle"])
def test_dates_go_on_in_the_calendar(forecast, calendar, stamp):
    whole = waves(30, "MS" if stamp == "middle" else stamp, "1999-01-01", calendar)
    if stamp == "middle":
        begins = waves(31, "MS", "1999-01-01", calendar).time.values
        whole["time"] = begins[:-1] + np.diff(begins) / 2
    predict = forecast(whole.isel(time=slice(24)))
    for given in (slice(20, 24), [23]):
        assert predict(whole.isel(time=given), options="--rollout 6").time.values[-1].tolist() == [
            *whole.time.values[24:]
        ]


@pytest.mark.parametrize("units", ["days since 0000-01-01", "days since 2000"])
def test_a_fixed_day_of_the_month_stays_in_any_spelling_of_the_units(here, units):
    days = (np.arange("2000-01", "2002-06", dtype="M8[M]").astype("M8[D]") + 14 - np.datetime64("2000-01-01")).astype(
        int
    )
    whole = waves(len(days)).assign_coords(time=("time", days, {"units": units, "calendar": "proleptic_gregorian"}))
    whole.isel(time=slice(24)).to_netcdf("a.nc")
    whole.isel(time=[25]).to_netcdf("february.nc")
    assert (
        here("--data", "a.nc", "--target", "u", "--lead", 1, "--channels", 2, "--steps", 1, "--folder", "run")[0] == 0
    )
    assert here("predict", "run", "february.nc", "--rollout", 3, "-o", "out.nc")[0] == 0
    with h5py.File("out.nc") as file:
        assert file["time"][0].tolist() == days[26:].tolist()


def test_weights_of_a_forecast_need_its_inputs_in_their_order(forecast, here):
    forecast(waves(), "--inputs u v --lead 1")
    code, _, error = here("--data", "a.nc", "--inputs", "v", "u", "--lead", 1, "--channels", 2, "--init-weights", "run")
    assert code == 2 and "the starting weights have the inputs u, v, expected them in that order" in error


def test_the_forecast_is_a_file_like_its_input(forecast, here, tmp_path):
    import xarray as xr

    members = xr.concat([waves(phase=phase) for phase in (0, 1)], "realization").assign_coords(realization=[4, 7])
    members.u.attrs |= {"long_name": "wind \N{DEGREE SIGN}", "grid_mapping": "crs", "valid_range": [-9.0, 9.0]}
    members["crs"] = (), 0, {"grid_mapping_name": "mercator"}
    members["lat_bnds"] = ("lat", "nv"), members.lat.values[:, np.newaxis] + [-0.5, 0.5]
    members.lat.attrs["bounds"], members.attrs["title"] = "lat_bnds", "waves"
    fixed = (members.lat * members.lon).expand_dims(time=members.time)
    members = members.assign_coords(height=2.0, area=(fixed.dims, fixed.values), month=members.time.dt.month)
    found = forecast(members)(members, options="--rollout 2")
    assert found.u.dims == ("sample", "lead", "lat", "lon") and found.title == "waves"
    assert found.u.attrs == {"units": "m/s", "long_name": "wind \N{DEGREE SIGN}", "grid_mapping": "crs"}
    assert found.crs.attrs == members.crs.attrs and found.height == 2 and "month" not in found.variables
    np.testing.assert_array_equal(found[found.lat.bounds], members.lat_bnds)
    np.testing.assert_array_equal(found.area, fixed[0])
    assert found.member.values.tolist() == found.realization.values.tolist() == [4] * 24 + [7] * 24
    early = found.isel(sample=[0, 30])
    np.testing.assert_array_equal(members.u.sel(time=early.time, realization=early.member)[1], members.u[1, 7:9])

    for name in ("new0.nc", "out.nc"):
        (tmp_path / "set").mkdir(exist_ok=True)
        (tmp_path / name).rename(tmp_path / "set" / name)
    said = here("data", "set", "--target", "u", "--lead", 1)[1]
    assert "1 file with 48 steps" in said and "out.nc: written by mpitrain predict, and not used" in said


def test_each_region_keeps_its_place(forecast):
    def region(south):
        place = ("y", "x"), south + np.arange(24.0).reshape(4, 6), {"units": "degrees_north"}
        return waves(12, phase=south).drop_vars(["lat", "lon"]).rename(lat="y", lon="x").assign_coords(lat=place)

    assert forecast(region(0))(region(0), region(50)).lat[:, 0, 0].values.tolist() == [0] * 12 + [50] * 12


def test_entries_have_their_scores_and_their_axis(forecast, tmp_path):
    state = waves().to_dataarray("feature").rename("state").transpose("time", "lat", "lon", "feature").drop_attrs()
    predict = forecast(state, "--target state --lead 1")
    found, turned = predict(state), predict(state.isel(feature=[1, 0], lat=slice(None, None, -1)))
    assert found.state.dims == state.dims and found.feature.values.tolist() == ["u", "v"]
    assert abs(found.state - state.shift(time=-1).assign_coords(time=found.time)).sel(feature="u").max() < 1
    assert turned.lat[0] == 43 and turned.state.sortby("lat").equals(found.state)
    scores = json.loads((tmp_path / "run" / "summary.json").read_text())["details"]["forecast"]["variables"]
    assert [one["name"] for one in scores] == ["state[u]", "state[v]"]


def test_one_state_and_its_forcings_are_enough(forecast, here, tmp_path):
    import onnxruntime

    whole = waves(40)
    whole["u"] = whole.u.where(whole.lon > 0)
    predict = forecast(whole, "--inputs u v --target u --lead 2 --history 2 --rollout 3")
    expected = predict(whole)
    found = predict(whole[["u"]].isel(time=[8, 10]), whole[["v"]].isel(time=slice(5, 15)))
    assert found.start == whole.time[10] and len(expected.start) == 40 - 2 - 4
    np.testing.assert_allclose(found.u, expected.u.sel(start=found.start), atol=1e-6)
    code, _, error = here("predict", "run", "new[01].nc", "--rollout", 4)
    assert code == 2 and "the forcing v has 10 steps in 1 simulation, and lacks some for the sample" in error

    raw = np.stack([whole[name][at] for name, at in zip("uvuvvv", (8, 8, 10, 10, 12, 14), strict=True)], axis=-1)
    assert here("checkpoint", "export", "run", "-o", "a.onnx")[0] == 0
    exported = onnxruntime.InferenceSession(tmp_path / "a.onnx").run(None, {"input": raw[np.newaxis].astype("f4")})[0]
    np.testing.assert_allclose(np.moveaxis(exported[..., 0], -1, 1), found.u, atol=1e-5)
    one_step = mpitrain.load(tmp_path / "run").predict(raw[np.newaxis, ..., :4])
    np.testing.assert_allclose(one_step[..., 1:, 0], found.u[:, 0, :, 1:], atol=1e-5)


@pytest.mark.parametrize("options", ["--target u,v --lead 1 --inputs u", "--inputs u --target v"])
def test_a_target_is_missing_only_where_it_always_was(forecast, options):
    whole = waves().where(lambda one: one.lat > 40)
    found = forecast(whole, options)(whole.isel(lat=slice(None, None, -1)))
    assert found.v.isnull().all(["time", "lon"]).values.tolist() == [False, False, False, True] == [*(found.lat == 40)]


def test_a_table_has_times_and_coordinates(forecast):
    import pandas as pd

    whole = waves(12, calendar="noleap", start="2020-02-27")
    predict = forecast(whole)
    expected = predict(whole, options="--rollout 2").u.to_dataframe().reset_index()
    predict(whole, options="--rollout 2", output="out.csv")
    table = pd.read_csv("out.csv")
    assert [*table.columns[:5]] == ["sample", "row", "column", "lead", "u"]
    table = table.sort_values(["sample", "lead", "row", "column"], ignore_index=True)
    assert table.time.tolist() == [date.isoformat() for date in expected.time]
    np.testing.assert_allclose(table[["lat", "lon", "u"]], expected[["lat", "lon", "u"]], rtol=1e-5)


def test_a_slow_small_field_starts_near_persistence_and_shows_its_digits(forecast, here, tmp_path):
    slow = waves(60)[["u"]]
    forecast(1e-6 * (slow.isel(time=0, drop=True) + 0.002 * slow).transpose("time", ...))
    scores = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert scores["test_rmse"] < 1.2 * scores["details"]["forecast"]["persistence"]
    assert f"RMSE {scores['test_rmse']:.3e}" in here("eval", "run")[1]
