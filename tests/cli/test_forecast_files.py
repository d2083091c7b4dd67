"""The commands on data with a time axis; xarray reads what `predict` writes."""

import h5py
import numpy as np
import pytest

import mpitrain

pytestmark = pytest.mark.filterwarnings("ignore:numpy.ndarray size changed", "ignore:Setting the shape on a NumPy")
TINY = ("--channels", 4, "--epochs", 1, "--folder", "run")


def simulation(steps=40, shift=0):
    import xarray as xr

    time, y, x = np.ogrid[:steps, :6, :8]
    h = np.where((y == 1) & (x == 2), np.nan, 100 + 10 * np.sin(x - time / 3 + shift) * np.cos(y))
    return xr.Dataset(
        {
            "h": (("time", "y", "x"), h, {"units": "m"}),
            "u": (("time", "y", "x"), np.cos(x + y - time), {"units": "m/s"}),
        },
        {
            "time": xr.date_range("2000-02-25", periods=steps, freq="6h", calendar="noleap", use_cftime=True),
            "y": ("y", np.arange(6) / 2, {"units": "km"}),
            "lat": (("y", "x"), (y + x / 10)[0]),
        },
    )


def test_data_describes_a_forecast(here, tmp_path):
    with h5py.File(tmp_path / "wave.h5", "w") as file:
        file["t"], file["h"], file["bed"] = np.arange(30) / 4, np.ones((30, 5)) * [1, 1, 2, 3, 3], np.zeros(5)
        file["t"].attrs["units"], file["h"].attrs["units"] = "days since 2000-01-01", "m"
    options = ["--inputs", "h", "bed", "--target", "h", "--lead", 2, "--history", 2, "--rollout", 3]
    assert here("data", "w*.h5", *options)[1].splitlines()[1:] == [
        "samples   12 to train on, 2 held out (the end of the time)",
        "grid      5 (dim_1)",
        "time step 6 hours",
        "inputs    h at 2 steps, 12 hours apart; constant: bed",
        "target    h after 12 hours, and on to 36 hours in 3 predictions",
        "            h    mean 2, deviation 0.894427, in m",
        "            bed  mean 0, deviation 1",
        "axes      time (dim_0), space (dim_1)",
        "model     unet",
    ]


@pytest.mark.thorough
def test_a_forecast_is_written_with_its_coordinates(here, tmp_path):
    import xarray as xr

    truth = simulation()
    for name, part in (("b", slice(0, 25)), ("a", slice(25, 40))):
        truth.isel(time=part).to_netcdf(tmp_path / f"part_{name}.nc")
    options = ["--inputs", "u", "h", "--target", "h,u", "--lead", 2, "--history", 2]
    assert here("--data", "part_*.nc", *options, *TINY)[0] == 0
    assert here("predict", "run", "part_*.nc", "-o", "one.nc")[0] == 0
    assert here("predict", "run", "part_*.nc", "-o", "three.nc", "--rollout", 3)[0] == 0
    one, three = (xr.load_dataset(tmp_path / name, decode_timedelta=False) for name in ("one.nc", "three.nc"))
    assert one.h.dims == ("time", "y", "x") and three.u.dims == ("start", "lead", "y", "x")
    assert (one.h.units, three.u.units, three.y.units, three.lead.units) == ("m", "m/s", "km", "hours")
    np.testing.assert_array_equal(one.time, simulation(42).time[4:])
    np.testing.assert_array_equal(three.start, truth.time[2:])
    np.testing.assert_array_equal(three.time[:, 2], simulation(46).time[8:])
    np.testing.assert_array_equal(three.lead, [12, 24, 36])
    np.testing.assert_array_equal(three.lat, truth.lat)
    network, land = mpitrain.load(tmp_path / "run"), np.isnan(truth.h.values[0])
    steps = [np.stack([truth.u[part], truth.h[part]], axis=-1) for part in (slice(0, -2), slice(2, None))]
    for lead in range(3):
        predicted = network.predict(np.concatenate(steps[-2:], axis=-1))[..., ::-1]
        steps.append(np.where(np.isnan(steps[-1]), np.nan, predicted))  # land stays missing
        np.testing.assert_allclose(three.u[:, lead], steps[-1][..., 0], atol=1e-4)
        np.testing.assert_allclose(three.h[:, lead], np.where(land, np.nan, steps[-1][..., 1]), atol=1e-3)
    np.testing.assert_allclose(one.h, three.h[:, 0], atol=1e-3)

    assert here("predict", "run", "part_*.nc", "-o", "part_a.nc")[0] == 2
    assert "run has held out fewer than 15 steps" in here("eval", "run", "--rollout", 6)[2]
    assert ", 1 held-out samples" in here("eval", "run", "--rollout", 2)[1]  # the steps 33 to 39
    assert here("--resume", "run", "--epochs", 2)[0] == 0

    xr.concat([simulation(4), simulation(4, shift=1)], "member").to_zarr(tmp_path / "two.zarr", consolidated=False)
    simulation(3, shift=2).to_zarr(tmp_path / "other.zarr", consolidated=False)
    assert here("predict", "run", "two.zarr", "-o", "two.nc")[0] == 0
    two = xr.load_dataset(tmp_path / "two.nc")
    assert two.h.dims == ("sample", "y", "x") and two.member.values.tolist() == [0, 0, 1, 1]
    assert here("predict", "run", "*.zarr", "-o", "all.nc")[0] == 0
    assert xr.load_dataset(tmp_path / "all.nc").file.values.tolist() == ["other.zarr"] + ["two.zarr"] * 4


@pytest.mark.thorough
def test_other_fields_are_written_with_their_coordinates(here, tmp_path):
    import xarray as xr

    truth = simulation()
    truth.assign(labels=(truth.u > 0).astype("i1")).to_netcdf(tmp_path / "all.nc")
    assert here("--data", "all.nc", "--inputs", "h", "u", "--target", "labels", *TINY)[0] == 0
    for inputs in ("all.nc", "a*.nc"):
        assert here("predict", "run", inputs, "-o", "p.nc")[0] == here("predict", "run", inputs, "-o", "p.npy")[0] == 0
        found, logits = xr.load_dataset(tmp_path / "p.nc"), np.load(tmp_path / "p.npy")
        assert found.coords.to_dataset().equals(truth.coords.to_dataset())
        np.testing.assert_array_equal(found["class"], logits.argmax(axis=-1))
        np.testing.assert_allclose(found.probability, np.exp(logits).max(-1) / np.exp(logits).sum(-1), rtol=1e-5)
