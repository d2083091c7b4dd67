"""One field in random layouts gives the same samples and the same forecast."""

import contextlib
import io
from itertools import product

import numpy as np
import pytest
from labelled_fields import WARNINGS, opened, waves

from mpitrain import data
from mpitrain.cli import main
from mpitrain.training.store.checkpoint import newest_in, read_schema

pytestmark = [pytest.mark.thorough, pytest.mark.filterwarnings(*WARNINGS)]
STEPS, LEVELS = 17, [300, 500, 850]
NAMES = {"time": ["time", "valid_time", "ocean_time", "record"], "lat": ["lat", "latitude", "j", "row"]}
NAMES |= {"lon": ["lon", "longitude", "i", "column"], "level": ["level", "pressure", "k"]}
UNITS = [f"{unit} since {year}-03-01" for unit in ("days", "hours", "seconds") for year in (1990, 2021)]


def field(calendar="standard"):
    """Whole eighths, so that packing loses nothing. t has levels, and u has land."""
    import xarray as xr

    found = waves(STEPS, "8h", calendar=calendar)
    level = xr.DataArray(LEVELS, dims="level", attrs={"units": "hPa"})
    found["t"] = (found.v * level / 500).assign_coords(level=level).transpose("time", "level", ...)
    found["u"] = found.u.where((found.lat > 40) | (found.lon > 2))
    return (np.round(8 * found[["u", "t"]]) / 8).astype(np.float32)


def run_quietly(*words):
    with pytest.raises(SystemExit) as ended, contextlib.redirect_stdout(io.StringIO()):
        main([*map(str, words)])
    assert ended.value.code == 0


def write_randomly(folder, random):
    """Write the field into files. Return it as they label it, and its new names."""
    whole = field(random.choice(["standard", "noleap", "360_day", "julian"]))
    names = {axis: str(random.choice(some)) for axis, some in NAMES.items()}
    form, is_packed = random.choice(["NETCDF4", "NETCDF3_CLASSIC", "zarr"]), random.random() < 0.5
    cuts = {"time": np.sort(random.choice(np.arange(1, STEPS), random.integers(3), replace=False)).tolist()}
    cuts |= {axis: [2] * (random.random() < 0.25) for axis in ("level", "lat", "lon")}
    parts = [[slice(*ends) for ends in zip([0, *own], [*own, None], strict=True)] for own in cuts.values()]
    variables = [["u"], ["t"]] if random.random() < 0.5 or cuts["level"] else [["u", "t"]]
    pieces = [
        whole[some].isel(dict(zip(cuts, at, strict=True)), missing_dims="ignore")
        for some, at in product(variables, product(*parts))
        if "t" in some or at[1].start == 0
    ]
    folder.mkdir()
    for number, piece in zip(random.permutation(len(pieces)), pieces, strict=True):
        piece = piece.isel({axis: slice(None, None, random.choice([1, -1])) for axis in piece.dims})
        piece = piece.transpose(*random.permutation(list(piece.dims)))
        piece = piece.rename({axis: names[axis] for axis in piece.dims if axis != names[axis]})
        packing = {"dtype": "i2", "scale_factor": 0.125, "add_offset": float(random.integers(9)), "_FillValue": -32000}
        encoding = dict.fromkeys(piece.data_vars, packing) if is_packed else {}
        encoding[names["time"]] = {"units": str(random.choice(UNITS)), "dtype": "f8"}
        if form == "zarr":
            piece.to_zarr(folder / f"{number}.zarr", encoding=encoding, consolidated=False)
        else:
            piece.to_netcdf(folder / f"{number}.nc", format=form, encoding=encoding)
    return whole, names


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("layouts")
    field().to_netcdf(folder / "plain.nc")
    options = "--target u,t --lead 2 --history 2 --axes level=channel --channels 2 --steps 2 --global-batch 2"
    run_quietly("--data", folder / "plain.nc", *options.split(), "--folder", folder / "run")
    run_quietly("predict", folder / "run", folder / "plain.nc", "--rollout", 2, "-o", folder / "forecast.nc")
    return folder


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("seed", range(40))
def test_any_layout_gives_the_same_samples_and_forecast(trained, tmp_path, seed):
    whole, names = write_randomly(tmp_path / "set", np.random.default_rng(seed))
    axes = {names["level"]: "channel"}
    samples = data.load(tmp_path / "set", schema=read_schema(newest_in(trained / "run")), axes=axes)
    steps = np.concatenate([whole.u.values[..., np.newaxis], np.moveaxis(whole.t.values, 1, -1)], axis=-1)
    np.testing.assert_array_equal(samples.test_inputs[:], np.concatenate([steps[:-4], steps[2:-2]], axis=-1))
    np.testing.assert_array_equal(samples.test_targets[:], steps[4:])

    own = data.load(tmp_path / "set", target="u,t", lead=2, history=2, axes=axes).schema
    scales = [dict(zip(one.targets, one.target_deviation, strict=True)) for one in (own, samples.schema)]
    assert scales[0] == pytest.approx(scales[1]) and own.forecast.lead_time() == "16 hours"

    more = "--rollout", 2, "--axes", f"{names['level']}=channel", "-o", tmp_path / "out.nc"
    run_quietly("predict", trained / "run", tmp_path / "set", *more)
    found, expected = opened(tmp_path / "out.nc"), opened(trained / "forecast.nc")
    found = found.rename({new: old for old, new in names.items() if old not in (new, "time")})
    for name in "ut":
        own = found[name].sortby([axis for axis in ("level", "lat", "lon") if axis in found[name].dims])
        np.testing.assert_allclose(own.transpose(*expected[name].dims), expected[name], rtol=1e-5, atol=1e-6)
        assert own.lat.equals(whole.lat) and own.lon.equals(whole.lon)
    assert whole.sel(time=found.time[:-4]).time.values.tolist() == [
        [*whole.time.values[at::2][:2]] for at in range(4, 15)
    ]
